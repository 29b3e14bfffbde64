"""Save a node's catalog, workloads and addresses whenever they change. `files` has the formats."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from agents.network import files, host
from agents.network.addresses import AddressPool
from agents.network.overlay import NodeCatalog
from agents.network.policy import LocalWorkload
from agents.network.problems import NetworkProblems
from agents.sandboxer.linux import firewall
from scheduler.model.networking.catalog import LISTS, CatalogUpdate


class SavedState:
    """The files that the DNS server and the next agent read."""

    def __init__(
        self, directory: Path, bridge_name: str, thread: host.NetworkThread, problems: NetworkProblems
    ) -> None:
        self._thread = thread
        self._problems = problems
        self.catalog_file = directory / "catalog"
        self.addresses_file = directory / "addresses"
        self.topics_file = directory / "topics"
        self._saved_topics: list[str] = []
        self.workloads_file = Path(firewall.state_path(bridge_name))
        self._writer = files.CatalogWriter(self.catalog_file)
        self._saved_workloads: tuple[LocalWorkload, ...] | None = None

    def invalidate(self) -> None:
        """Make the next `save_workloads` write its files even if nothing has changed."""
        self._saved_workloads = None

    async def save_workloads(self, workloads: tuple[LocalWorkload, ...], addresses: AddressPool) -> None:
        """Save the workloads and their addresses if they have changed.

        Replacing a file can take seconds on a busy disk, and the lease must be renewed meanwhile.
        """
        history = addresses.history()
        if workloads != self._saved_workloads:
            self._saved_workloads = None  # the thread goes on if this task is cancelled
            await self._thread.run(files.replace_file, self.workloads_file, msgspec.json.encode(workloads))
            self._saved_workloads = workloads
            with contextlib.suppress(OSError):  # without it, addresses are only reused sooner
                await self._thread.run(files.replace_file, self.addresses_file, msgspec.json.encode(history))

    async def save_topics(self, used: Iterable[str]) -> None:
        """Save the names and virtual IPs in use if they have changed."""
        topics = sorted(used)
        if topics != self._saved_topics:
            with contextlib.suppress(OSError):  # the next call tries again
                await self._thread.run(files.replace_file, self.topics_file, msgspec.json.encode(topics))
                self._saved_topics = topics

    async def save_catalog(self, catalogs: NodeCatalog, update: CatalogUpdate) -> None:
        """Save an update that has just been taken. A full disk must not keep dead endpoints in the rules."""
        problem = ""
        try:
            if not update.since or self._writer.needs_snapshot:
                snapshot = files.Snapshot(catalogs.committed.full(), catalogs.overlay, catalogs.unreachable)
                await self._thread.run(self._writer.write_snapshot, snapshot)
            elif any(getattr(update, name) for name in LISTS):
                await self._thread.run(self._writer.append, update)
        except OSError as error:
            problem = f"names resolve to outdated addresses, because the catalog cannot be saved: {error.strerror}"
        self._problems.warn("catalog", problem)
