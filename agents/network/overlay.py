"""Combine the committed catalog with a fork's overlay, and phase the overlay out after the quorum returns. No I/O."""

from __future__ import annotations

from msgspec.structs import replace

from agents.network.subscription import Subscription
from scheduler.model.agent_protocol import Key
from scheduler.model.networking.catalog import Catalog, CatalogChanges, CatalogGap, CatalogUpdate, join_pages
from scheduler.model.networking.catalog_stream import CatalogBatch, CatalogPage


class NodeCatalog:
    """What a node knows about services. `current` is the catalog to use."""

    def __init__(
        self,
        committed: CatalogUpdate | None = None,
        overlay: CatalogUpdate | None = None,
        unreachable: tuple[Key, ...] = (),
    ) -> None:
        self.committed = Catalog()
        if committed is not None:
            self.committed.merge(committed)
        self.overlay = overlay
        self.unreachable = unreachable
        """The endpoints that do not answer this node. There are none unless it is cut off."""
        self._pages: list[CatalogUpdate] = []
        self._changes: CatalogChanges | None = None
        """The changes to `current` since `take_update`. None if only a full set can tell."""
        self._needs_full = False
        self._kept_rules: list[str] = []
        """The jobs whose rules stay although they were withdrawn. Each partial update reviews them."""
        self.network_digest = 0
        """See `AgentHello.network_digest`."""
        self._combine()

    @property
    def position(self) -> tuple[int, int]:
        """The (generation, index) from which the next session can continue, or zeros."""
        if self.committed.is_partial:  # no delta of the whole catalog applies to it
            return self.committed.generation, 0
        return (0, 0) if self._needs_full else (self.committed.generation, self.committed.index)

    def take_update(self) -> CatalogUpdate:
        """Return the changes of `current` since the last call: a delta, or a full set if its `since` is 0."""
        changes, self._changes = self._changes, CatalogChanges()
        if changes is None:
            return self.current.full()
        return changes.as_update(self.current.index, self.current.generation, since=1)

    def start_over(self) -> None:
        """Make the next `take_update` return a full set."""
        self._changes = None

    def replay(self, delta: CatalogUpdate) -> None:
        """Apply a delta that an earlier `take_update` has returned."""
        self.committed.merge(delta)
        if self._changes is not None:
            self._changes.add(delta)

    def on_committed(self, page: CatalogPage, subscription: Subscription | None = None) -> bool:
        """Take a page from the quorum, and return whether `current` may have changed. Raises CatalogGap."""
        try:
            update, digest = (page.unpack(), page.digest) if isinstance(page, CatalogBatch) else (page, None)
            if isinstance(page, CatalogBatch) and page.network_digests is not None:
                applied = self._apply_partial(update, page, subscription, *page.network_digests)
            else:
                applied, self.network_digest = self.committed.apply(update, digest), 0
        except CatalogGap:
            self._needs_full, self.network_digest = True, 0
            raise
        if applied is not None:
            if not applied.since:
                self._changes, self._needs_full = None, False
            elif self._changes is not None:
                self._changes.add(applied)
        if self.current is self.committed or update.more:
            return applied is not None
        if self.overlay is not None:
            self.overlay = _unmerged(self.overlay, self.committed)
        return self._combine()

    def _apply_partial(
        self,
        page: CatalogUpdate,
        batch: CatalogBatch,
        subscription: Subscription | None,
        kept_digest: int,
        new_digest: int,
    ) -> CatalogUpdate | None:
        """Like `Catalog.apply`. A partial catalog also changes with the node's topics, so its index may stay equal."""
        catalog = self.committed
        pages, held = catalog.collect_pages(page), (catalog.generation, catalog.index)
        if not pages:
            return None
        if (page.generation, page.index) < held or (page.since and (page.generation, page.since) != held):
            raise CatalogGap(f"a partial catalog leads from {page.since} to {page.index}, but ours is at {held[1]}")
        if kept_digest not in (0, self.network_digest):
            raise CatalogGap(f"partial catalog {page.index} continues another list of nodes")
        withdrawn = batch.withdrawn
        if not page.since:
            withdrawn = (*catalog.services, *catalog.endpoints, *catalog.policies, *catalog.jobs)
        names = dict.fromkeys(withdrawn)
        sent = dict.fromkeys(policy.id for part in pages for policy in part.policies)
        in_doubt = names | dict.fromkeys(self._kept_rules)
        lost_rules = [name for name in in_doubt if name in catalog.policies and name not in sent]
        if subscription is not None:
            self._kept_rules = subscription.keep_rules(lost_rules, batch.subscription)
        removal = CatalogUpdate(
            page.generation,
            page.index,
            page.since,
            gone_services=tuple(name for name in names if name in catalog.services),
            gone_endpoints=tuple(key for name in names for key in catalog.endpoints.get(name, ())),
            gone_policies=tuple(name for name in lost_rules if name not in self._kept_rules),
            gone_jobs=tuple(name for name in names if name in catalog.jobs),
            gone_nodes=() if kept_digest else tuple(catalog.nodes),
            gone_gateways=() if kept_digest else tuple(catalog.gateways),
        )
        # Joined first, so that an entry that is withdrawn and sent again never leaves the rules.
        update = replace(join_pages([removal, *pages]), is_partial=True)
        catalog.merge(update)
        self.network_digest = new_digest
        return update

    def on_provisional(self, update: CatalogUpdate) -> bool:
        """Take a page of a fork's overlay, and return whether `current` may have changed."""
        self._pages = [*self._pages[: update.page], update]
        if update.more:
            return False
        self.overlay, self._pages = join_pages(self._pages), []
        return self._combine()

    def set_cut_off(self, is_cut_off: bool) -> bool:
        """Note that the node has lost or regained the quorum, and return whether `current` may have changed."""
        delta = self.committed.restarting_delta(is_cut_off=is_cut_off)
        has_changed = not is_cut_off and self.set_unreachable(())
        if not delta.endpoints:
            return has_changed
        self.replay(delta)
        return self.current is self.committed or self._combine()

    def set_unreachable(self, unreachable: tuple[Key, ...]) -> bool:
        """Replace the endpoints to avoid, and return whether `current` may have changed."""
        if sorted(unreachable) == sorted(self.unreachable):
            return False
        self.unreachable = unreachable
        return self._combine()

    def drop_overlay(self) -> bool:
        """Go back to the committed catalog alone, and return whether `current` may have changed."""
        if self.overlay is None:
            return False
        self.overlay = None
        return self._combine()

    def _combine(self) -> bool:
        """Recompute `current`. Always return True, which callers pass on as "may have changed"."""
        self._changes = None
        combined = self.committed if self.overlay is None else self.committed.combined(self.overlay)
        self.current = combined.avoiding(self.unreachable)
        return True


def _unmerged(overlay: CatalogUpdate, committed: Catalog) -> CatalogUpdate:
    """Keep only the entries that fill a gap in the committed catalog until the merge reaches it.

    Once a job has a ready committed endpoint, its other endpoints get no traffic. They stay listed so that their
    names resolve and policies know their addresses.
    """
    endpoints = []
    for endpoint in overlay.endpoints:
        known = committed.endpoints.get(endpoint.job, {})
        if not any(other.ready for other in known.values()):
            endpoints.append(endpoint)
        elif (endpoint.allocation, endpoint.epoch) not in known:
            endpoints.append(replace(endpoint, ready=False, terminating=True, last_known=False))
    listed = {endpoint.job for endpoint in endpoints}
    serving = {endpoint.job for endpoint in endpoints if endpoint.ready}
    services = tuple(
        service
        for service in overlay.services
        if service.id not in committed.services or (not service.is_own and not serving.isdisjoint(service.jobs))
    )
    policies = tuple(
        policy for policy in overlay.policies if policy.id in listed and policy.id not in committed.policies
    )
    jobs = tuple(job for job in overlay.jobs if job.id in listed and job.id not in committed.endpoints)
    return CatalogUpdate(
        overlay.generation, overlay.index, services=services, endpoints=tuple(endpoints), policies=policies, jobs=jobs
    )
