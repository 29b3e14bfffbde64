"""The service catalog of a fork, as an overlay on the committed one.

The overlay holds only the fork's changes to available jobs. Agents and gateways combine it with their last
committed catalog, which may be newer than the fork's base. See `Catalog.combined`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TypeVar

from msgspec.structs import replace

from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint, Service, paginate
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from scheduler.state.catalog.parts import PAGE_BYTES_MAX
from scheduler.state.cluster_state import ClusterState

T = TypeVar("T")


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
        self._lists_all = False  # the overlay has only available jobs, which `Listing` includes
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
            committed = self._committed()
            committed.refresh()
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
        """Return the entries of available jobs that differ between the fork's catalog and its base.

        Unchanged entries and other jobs are left out, because a receiver may have newer committed versions of them.
        """
        store, forked, base = self._state.store, self.catalog, self._base
        available = dict.fromkeys(store.jobs.by_number[number].id for number in store.jobs.available)
        endpoints, gone_endpoints = self._compare_endpoints(available)
        # The receiver may know a stopped job's service from a catalog that is newer than the base.
        may_have_had_service = [job for job in available if job in base.services or store.jobs.by_id[job].stopped]
        # A job without endpoints has no entry here either, but the receiver may keep endpoints of it.
        gone_jobs = tuple(
            job for job in available if job in base.jobs and job in forked.endpoints and job not in forked.jobs
        )
        return CatalogUpdate(
            generation=0,  # `updates` sets it
            index=forked.index,
            services=tuple(self._changed_services(available)),
            endpoints=endpoints,
            policies=_changed(forked.policies, base.policies, available),
            jobs=_changed(forked.jobs, base.jobs, available),
            gone_services=tuple(job for job in may_have_had_service if job not in forked.services),
            gone_endpoints=gone_endpoints,
            gone_policies=tuple(job for job in available if job in base.policies and job not in forked.policies),
            gone_jobs=gone_jobs,
        )

    def _changed_services(self, available: Collection[str]) -> Iterator[Service]:
        """Yield the new or changed services that select an available job, each with only its available jobs."""
        for service in self.catalog.services.values():
            if service != self._base.services.get(service.id):
                selected = tuple(job for job in service.jobs if job in available)
                if selected:
                    yield replace(service, jobs=selected)

    def _compare_endpoints(
        self, available: Collection[str]
    ) -> tuple[tuple[Endpoint, ...], tuple[tuple[str, int], ...]]:
        """Return the new or changed endpoints of available jobs, and the (allocation, epoch) of the removed ones."""
        forked, base = self.catalog.endpoints, self._base.endpoints
        has_ready_endpoint = {
            job: any(endpoint.ready for endpoint in forked.get(job, {}).values()) for job in available
        }

        def may_override(endpoint: Endpoint) -> bool:
            if endpoint.job not in available:
                return False
            # A node that only the fork has lost may still be reachable, which is better than no endpoint. So the
            # receiver keeps the endpoints on a lost node until their job has a ready one in the fork.
            node = self._state.store.nodes.entry(endpoint.node)
            is_node_live = node is not None and not node.lost_index
            return is_node_live or has_ready_endpoint[endpoint.job]

        changed = tuple(
            endpoint
            for job in available
            for key, endpoint in forked.get(job, {}).items()
            if may_override(endpoint) and endpoint != base.get(job, {}).get(key)
        )
        gone = tuple(
            key
            for key, endpoint in self._seen.items()
            if may_override(endpoint) and key not in forked.get(endpoint.job, {})
        )
        return changed, gone


def _changed(forked: Mapping[str, T], base: Mapping[str, T], jobs: Collection[str]) -> tuple[T, ...]:
    """Return the entries of `jobs` that are new in the fork or differ from the base. Both mappings are by job ID."""
    return tuple(entry for job, entry in forked.items() if job in jobs and entry != base.get(job))
