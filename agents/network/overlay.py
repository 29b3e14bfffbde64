"""Combine the committed catalog with a fork's overlay, and phase the overlay out after the quorum returns. No I/O."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.catalog import Catalog, CatalogUpdate, join_pages


class NodeCatalog:
    """What a node knows about services. `current` is the catalog to use."""

    def __init__(self, committed: CatalogUpdate | None = None, overlay: CatalogUpdate | None = None) -> None:
        self.committed = Catalog()
        if committed is not None:
            self.committed.merge(committed)
        self.overlay = overlay
        self._pages: list[CatalogUpdate] = []
        self._combine()

    def on_committed(self, update: CatalogUpdate) -> bool:
        """Take a page from the quorum, and return whether `current` may have changed. Raises CatalogGap."""
        changed = self.committed.apply(update)
        if self.overlay is None or update.more:
            return changed
        self.overlay = _unmerged(self.overlay, self.committed)
        return self._combine()

    def on_provisional(self, update: CatalogUpdate) -> bool:
        """Take a page of a fork's overlay, and return whether `current` may have changed."""
        self._pages = [*self._pages[: update.page], update]
        if update.more:
            return False
        self.overlay, self._pages = join_pages(self._pages), []
        return self._combine()

    def drop_overlay(self) -> bool:
        """Go back to the committed catalog alone, and return whether `current` may have changed."""
        if self.overlay is None:
            return False
        self.overlay = None
        return self._combine()

    def _combine(self) -> bool:
        self.current = self.committed if self.overlay is None else self.committed.combined(self.overlay)
        return True


def _unmerged(overlay: CatalogUpdate, committed: Catalog) -> CatalogUpdate:
    """Keep only the entries that fill a gap in the committed catalog until the merge reaches it.

    Once a job has a ready committed endpoint, its other endpoints get no traffic. They stay listed so that their
    ingress rules still protect them.
    """
    endpoints = []
    for each in overlay.endpoints:
        known = committed.endpoints.get(each.job, {})
        if not any(other.ready for other in known.values()):
            endpoints.append(each)
        elif (each.allocation, each.epoch) not in known:
            endpoints.append(replace(each, ready=False, terminating=True))
    listed, serving = {each.job for each in endpoints}, {each.job for each in endpoints if each.ready}
    return CatalogUpdate(
        overlay.generation,
        overlay.index,
        services=tuple(
            each
            for each in overlay.services
            if each.id not in committed.services or (not each.is_own and not serving.isdisjoint(each.jobs))
        ),
        endpoints=tuple(endpoints),
        policies=tuple(each for each in overlay.policies if each.job in listed and each.job not in committed.policies),
        nodes=tuple(each for each in overlay.nodes if each[0] not in committed.nodes),
    )
