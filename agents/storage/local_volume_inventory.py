"""Create local volumes, hold back attempts whose volumes are missing, and keep the node's inventory.

The cluster says whether a volume was created before, because a node that has lost its disk cannot know. See
`scheduler.model.volumes` for the protocol. `agents.storage.volume_mounts` has the files on disk, and mounts them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final, Protocol

from agents.prestart.hooks import Launch, NodeFault, PrestartDelayed
from scheduler.model.agent_protocol import Key
from scheduler.model.containers.task import local_volume_name
from scheduler.model.volumes import ABSENT, ENTRIES_MAX, AssignedVolume, InventoryUpdate

SCAN_INTERVAL_S: Final = 5.0
SCAN_IDLE_FACTOR: Final = 9
"""Scanning takes at most a tenth of the time."""
RETRY_FIRST_S: Final = 0.1
RETRY_LONGEST_S: Final = 1.0


class VolumeFiles(Protocol):
    """The files of a node's local volumes, by volume ID. The simulator has its own implementation."""

    async def scan(self) -> dict[str, int]:
        """Return the index of every volume whose files are there."""

    async def read(self, volume: str) -> int:
        """Return the index of one volume, or `ABSENT`."""

    async def create(self, volume: str, index: int, launch: Launch) -> None:
        """Durably create an empty volume for the user of `launch`. Raises OSError."""

    def remove(self, volume: str, index: int) -> None:
        """Delete a volume if it has this index. Errors are logged, not raised."""


class LocalVolumes:
    """The prestart hook that creates an attempt's new local volumes, and delays it while one is missing.

    Args:
        node: The node's ID.
        files: Where the volumes are.
        emit: Records a trace event.
    """

    def __init__(self, node: str, files: VolumeFiles, emit: Callable[..., Any]) -> None:
        self._node = node
        self._files = files
        self._emit = emit
        self._creating = asyncio.Lock()
        self._inventory: dict[str, int] = {}
        self._unsent: dict[str, None] = {}
        self._seen_during_scan: dict[str, int] = {}
        self._has_scanned = False
        self._sent_all = False
        self._next_scan_s = 0.0

    async def prestart(self, launch: Launch) -> None:
        """Create the new volumes that the container mounts, and wait until all its volumes are usable."""
        assignment, mounted = launch.assignment, _mounted(launch)
        # An init container does not start either while a volume that only the main process mounts is missing.
        needed = [assigned for assigned in assignment.volumes if assigned.was_created or assigned.volume in mounted]
        reasons = [await self._prepare(assigned, launch) for assigned in needed]
        reasons += [
            f"volume {name} is not assigned" for name in mounted if all(name != assigned.volume for assigned in needed)
        ]
        if reason := next(filter(None, reasons), ""):
            raise PrestartDelayed(reason, first_s=RETRY_FIRST_S, longest_s=RETRY_LONGEST_S)
        for assigned in needed:
            self._emit(
                "mount", do="open", volume=assigned.volume, index=assigned.index, allocation=assignment.allocation
            )

    async def _prepare(self, wanted: AssignedVolume, launch: Launch) -> str:
        """Create a volume if it is new. Return why it cannot be used yet, or ""."""
        volume = wanted.volume
        found = await self._files.read(volume) if wanted.was_created else await self._create(wanted, launch)
        self._note(volume, found)
        if found == ABSENT:
            return f"the files of volume {volume} are missing on {self._node}; restore them, or use `skerry volume rm`"
        if found != wanted.index:
            return f"volume {volume} is missing on {self._node}, which has another of that name; see `skerry volume ls`"
        return "" if wanted.was_created else f"waiting for the cluster to accept the new volume {volume}"

    async def _create(self, wanted: AssignedVolume, launch: Launch) -> int:
        """Create a volume unless files of its name exist, and return the index on the disk."""
        async with self._creating:
            if (found := await self._files.read(wanted.volume)) != ABSENT:
                return found
            try:
                await self._files.create(wanted.volume, wanted.index, launch)
            except OSError as error:
                raise NodeFault(f"cannot create volume {wanted.volume}: {error}") from None
        self._emit("mount", do="create", volume=wanted.volume, index=wanted.index)
        return wanted.index

    def remove(self, removed: Iterable[tuple[str, int]]) -> None:
        """Delete volumes, given as (ID, index). Idempotent. Another volume of the same name is kept."""
        for volume, index in removed:
            self._files.remove(volume, index)
            if self._inventory.get(volume) == index:
                self._note(volume, ABSENT)

    async def collect(self, live: frozenset[Key]) -> None:
        """Scan the disk for volumes, if that is due."""
        now_s = asyncio.get_running_loop().time
        if (began_s := now_s()) < self._next_scan_s:
            return
        self._seen_during_scan = {}
        found = await self._files.scan() | self._seen_during_scan
        for volume in self._inventory | found:
            self._note(volume, found.get(volume, ABSENT))
        self._has_scanned = True
        self._next_scan_s = now_s() + max(SCAN_INTERVAL_S, SCAN_IDLE_FACTOR * (now_s() - began_s))

    def _note(self, volume: str, index: int) -> None:
        self._seen_during_scan[volume] = index
        if self._inventory.get(volume, ABSENT) == index:
            return
        self._unsent[volume] = None
        if index == ABSENT:
            del self._inventory[volume]
        else:
            self._inventory[volume] = index

    def session_started(self) -> None:
        """Begin to send the whole inventory again."""
        self._unsent, self._sent_all = dict.fromkeys(self._inventory), False

    def next_update(self) -> InventoryUpdate | None:
        """Return the update for the next heartbeat, or None if there is nothing to say."""
        if not self._has_scanned or (self._sent_all and not self._unsent):
            return None
        entries = tuple((volume, self._inventory.get(volume, ABSENT)) for volume in islice(self._unsent, ENTRIES_MAX))
        for volume, _ in entries:
            del self._unsent[volume]
        self._sent_all = not self._unsent
        return InventoryUpdate(entries, self._sent_all)


def volume_ids(launch: Launch) -> dict[str, str]:
    """Return the IDs of an attempt's local volumes, by their names in its `volumes`."""
    workload, ordinal = launch.assignment.workload, int(launch.assignment.allocation.rpartition(".")[2])
    return {
        volume.name: f"{workload.namespace}/{local_volume_name(volume.local, ordinal)}"
        for volume in workload.task.volumes
        if volume.local is not None
    }


def _mounted(launch: Launch) -> list[str]:
    ids = volume_ids(launch)
    names = [mount.name for mount in launch.container.volume_mounts]
    if own := launch.assignment.workload.task.container_volume:
        names.append(own)
    return [ids[name] for name in names if name in ids]
