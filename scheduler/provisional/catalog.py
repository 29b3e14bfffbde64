"""The service catalog of a fork, as an overlay on the committed one.

The overlay holds only the fork's changes to available jobs. Agents and gateways combine it with their last
committed catalog, which may be newer than the fork's base. See `Catalog.combined`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint, paginate
from scheduler.state.catalog import PAGE_BYTES_MAX, CatalogFeed, Cursor
from scheduler.state.cluster_state import ClusterState


class ForkFeed(CatalogFeed):
    """The feed of a fork's state. Every update is the whole overlay.

    Args:
        state: The fork's state, whose store is replaced for each new fork.
        committed: Returns the feed of the replicated state.
    """

    supports_subscriptions = False

    def __init__(
        self, state: ClusterState, committed: Callable[[], CatalogFeed], *, name_all_jobs: bool = True
    ) -> None:
        super().__init__(state, name_all_jobs=name_all_jobs)
        self._committed = committed
        self._base = Catalog()
        """The committed catalog when the fork was made or loaded."""
        self._seen: dict[tuple[str, int], Endpoint] = {}
        """The endpoints that a receiver may have from elsewhere: from the base, or from the loaded fork."""
        self._overlay = (0, CatalogUpdate(0, 0))

    def advance(self, entries: int) -> bool:
        """Bring `catalog` up to date with the fork. It takes one step, to compare with the base of the same moment."""
        is_new = self._state.store is not self._store
        super().advance(sys.maxsize)
        if is_new:
            (committed := self._committed()).refresh()
            self._base = committed.catalog.copy()
            endpoints = (*self.catalog.full().endpoints, *self._base.full().endpoints)
            self._seen = {(endpoint.allocation, endpoint.epoch): endpoint for endpoint in endpoints}
        return True

    def updates(self, generation: int, cursor: Cursor, until: int | None = None) -> Iterator[CatalogUpdate]:
        """Return the pages of the overlay, unless the reader already has them. See `CatalogFeed.updates`."""
        overlay = self.overlay()
        if cursor.index and cursor.version == self.version:
            return iter(())
        cursor.version, cursor.index = self.version, self._state.index
        return iter(paginate(replace(overlay, generation=generation, index=cursor.index), PAGE_BYTES_MAX))

    def overlay(self) -> CatalogUpdate:
        """Return what the fork has changed about available jobs."""
        self.refresh()
        if self._overlay[0] != self.version:
            self._overlay = self.version, self._compare()
        return self._overlay[1]

    def _compare(self) -> CatalogUpdate:
        store, now, base = self._state.store, self.catalog, self._base
        jobs = dict.fromkeys(store.jobs.by_number[number].id for number in store.jobs.available)
        served = {job: any(endpoint.ready for endpoint in now.endpoints.get(job, {}).values()) for job in jobs}

        def overrides(endpoint: Endpoint) -> bool:
            """A node that only the fork has lost may still be reachable, which is better than no endpoint."""
            node = store.nodes.entry(endpoint.node)
            return endpoint.job in jobs and (served[endpoint.job] or (node is not None and not node.lost_index))

        services = [service for service in now.services.values() if service != base.services.get(service.id)]
        known = {**base.services, **{job: None for job in jobs if store.jobs.by_id[job].stopped}}
        policies = tuple(
            policy for job, policy in now.policies.items() if job in jobs and policy != base.policies.get(job)
        )
        return CatalogUpdate(
            0,
            now.index,
            services=tuple(
                replace(service, jobs=selected)
                for service in services
                if (selected := tuple(job for job in service.jobs if job in jobs))
            ),
            endpoints=tuple(
                endpoint
                for job in jobs
                for key, endpoint in now.endpoints.get(job, {}).items()
                if overrides(endpoint) and endpoint != base.endpoints.get(job, {}).get(key)
            ),
            policies=policies,
            jobs=tuple(entry for job, entry in now.jobs.items() if job in jobs and entry != base.jobs.get(job)),
            gone_services=tuple(job for job in jobs if job in known and job not in now.services),
            gone_endpoints=tuple(
                key
                for key, endpoint in self._seen.items()
                if overrides(endpoint) and key not in now.endpoints.get(endpoint.job, {})
            ),
            gone_policies=tuple(job for job in jobs if job in base.policies and job not in now.policies),
            # A job without endpoints has no entry here, but the receiver may keep endpoints of it.
            gone_jobs=tuple(job for job in jobs if job in base.jobs and job in now.endpoints and job not in now.jobs),
        )
