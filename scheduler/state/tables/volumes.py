"""Local volumes: the node that each is bound to, and the attempts that use it.

A volume is bound by the first placement that uses it, and stays bound until an operator removes it. It has at most one
live writer. An attempt counts until its exit is committed, so a writer on a lost node keeps the volume.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import Struct

from scheduler.engine.inputs import VolumeRule
from scheduler.model.task import local_volume_name, writes_volume
from scheduler.model.types import Workload
from scheduler.state.pages import NamedRows, Section
from scheduler.state.tables.usage import ChargedRows, LimitUsage, namespace_of

REMOVALS_MAX: Final = 256
"""Removals remembered per node. A node that misses more than this keeps the files of the older ones."""

Claims = dict[str, bool]
"""By volume ID, ``namespace/name``: whether the allocation writes to it."""


class VolumeUser(Struct, frozen=True, array_like=True):
    """An attempt that was placed with a volume."""

    allocation: str
    epoch: int
    writes: bool


class VolumeRow(Struct, frozen=True, array_like=True):
    """A volume's replicated record."""

    volume: str
    node: str
    created_ms: int
    users: tuple[VolumeUser, ...]
    """Includes ended attempts until the next placement."""


class Removals(Struct, frozen=True, array_like=True):
    """The volumes whose files a node must delete, as (volume ID, log index of the removal), oldest first."""

    node: str
    volumes: tuple[tuple[str, int], ...]


def claims_of(workload: Workload, ordinal: int) -> Claims:
    """Return the local volumes of one allocation."""
    return {
        f"{workload.namespace}/{local_volume_name(volume.local, ordinal)}": writes_volume(workload.task, volume.name)
        for volume in workload.task.volumes
        if volume.local is not None
    }


class VolumeTable:
    """All local volumes. `is_live` tells whether the attempt (allocation, epoch) still holds its capacity."""

    def __init__(self, usage: LimitUsage, is_live: Callable[[str, int], bool]) -> None:
        self.named: ChargedRows[VolumeRow] = ChargedRows(
            VolumeRow, lambda row: row.volume, usage, lambda row: (namespace_of(row.volume), {"volumes": 1})
        )
        self.removals: NamedRows[Removals] = NamedRows(Removals, lambda row: row.node)
        self._is_live = is_live

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {"volumes": self.named.rows, "volumes.removals": self.removals.rows}

    def rebuild(self) -> None:
        """Rebuild the indexes after loading."""
        self.named.rebuild()
        self.removals.rebuild()

    def users(self, row: VolumeRow) -> list[VolumeUser]:
        """Return the live attempts that use a volume."""
        return [user for user in row.users if self._is_live(user.allocation, user.epoch)]

    def rule(self, claims: Claims) -> VolumeRule:
        """Return where a new attempt with these volumes may run."""
        rows = [row for volume in claims if (row := self.named.get(volume)) is not None]
        new = len(claims) - len(rows)
        if new and (excess := self.named.usage.excess(namespace_of(next(iter(claims))), {"volumes": new})):
            return VolumeRule(conflict=f"{excess.message}; {excess.hint}")
        if not rows:
            return VolumeRule()
        first, conflict = rows[0], ""
        for row in rows:
            writer = next((user for user in self.users(row) if user.writes), None) if claims[row.volume] else None
            if row.node != first.node:
                conflict = f"volume {first.volume} is on {first.node}, but volume {row.volume} is on {row.node}"
            elif writer is not None:
                conflict = f"{writer.allocation} is writing to volume {row.volume}"
        return VolumeRule(first.volume, first.node, conflict)

    def attach(self, claims: Claims, node: str, allocation: str, epoch: int, time_ms: int) -> None:
        """Record a placement, and bind its new volumes to `node`."""
        for volume, writes in claims.items():
            row = self.named.get(volume) or VolumeRow(volume, node, time_ms, ())
            users = (*self.users(row), VolumeUser(allocation, epoch, writes))
            self.named.put(VolumeRow(volume, row.node, row.created_ms, users))

    def remove(self, row: VolumeRow, index: int) -> None:
        """Forget a volume, and order its node to delete the files."""
        self.named.remove(row.volume)
        earlier = [each for each in self.removed_on(row.node) if each[0] != row.volume]
        self.removals.put(Removals(row.node, (*earlier, (row.volume, index))[-REMOVALS_MAX:]))

    def removed_on(self, node: str, since: int = 0) -> tuple[tuple[str, int], ...]:
        """Return the node's removals after the log index `since`."""
        row = self.removals.get(node)
        if row is None or row.volumes[-1][1] <= since:
            return ()
        return tuple(each for each in row.volumes if each[1] > since)
