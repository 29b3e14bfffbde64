"""Local volumes: the node that each is bound to, and the attempts that use it.

A volume is bound by the first placement that uses it, and stays bound until an operator removes it. It has at most one
live writer. An attempt counts until its exit is committed, so a writer on a lost node keeps the volume. A job that
declares the volume as ``shared`` counts as a reader.

Each node's inventory says which files it has (see `scheduler.model.volumes`). Files that match no record are an
*unknown* volume. They are kept, and their name is not bound again until an operator adopts or removes them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.inputs import VolumeRule
from scheduler.model.containers.task import is_sole_writer, local_volume_name
from scheduler.model.limits import LIMITS
from scheduler.model.shares import namespace_of
from scheduler.model.types import Workload
from scheduler.model.volumes import ABSENT, AssignedVolume, VolumeState
from scheduler.state.pages import NamedRows, Section
from scheduler.state.tables.usage import ChargedRows, LimitUsage

UNKNOWN_MAX: Final = LIMITS["volumes"].cluster
"""Further unknown volumes are kept on their nodes, but are not listed until there is room."""
REMOVALS_MAX: Final = 256
"""Removals remembered per node. If a node misses more than this, the older ones become unknown volumes."""

Claims = dict[str, bool]
"""By volume ID, ``namespace/name``: whether the allocation writes to it without ``shared``."""
USERS_CHECKED = 4
"""How many earlier users of a volume a placement examines, to drop users that have ended."""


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
    index: int = 0
    """The log index of the placement that bound it."""
    state: VolumeState = VolumeState.NEW
    job: str = ""
    """The ID of the job whose ``container_volume`` it was created as. A purge of that job removes it."""

    @property
    def was_created(self) -> bool:
        """Whether its files have ever existed. If so, they are never created again."""
        return self.state is not VolumeState.NEW


class UnknownVolume(Struct, frozen=True, array_like=True):
    """Files on a node that belong to no `VolumeRow`."""

    volume: str
    node: str
    index: int


def unknown_key(volume: str, node: str) -> str:
    """Return the name of an `UnknownVolume` in its table."""
    return f"{volume}@{node}"


class Removals(Struct, frozen=True, array_like=True):
    """The volumes whose files a node must delete, as (volume ID, its index, log index of the removal), oldest first."""

    node: str
    volumes: tuple[tuple[str, int, int], ...]


def claims_of(workload: Workload, ordinal: int) -> Claims:
    """Return the local volumes of one allocation."""
    return {
        f"{workload.namespace}/{local_volume_name(volume.local, ordinal)}": is_sole_writer(workload.task, volume)
        for volume in workload.task.volumes
        if volume.local is not None
    }


def container_volume_of(workload: Workload, ordinal: int) -> str:
    """Return the ID of an allocation's ``container_volume``, or ""."""
    for volume in workload.task.volumes:
        if volume.local is not None and volume.name == workload.task.container_volume:
            return f"{workload.namespace}/{local_volume_name(volume.local, ordinal)}"
    return ""


class VolumeTable:
    """All local volumes. `is_live` tells whether the attempt (allocation, epoch) still holds its capacity."""

    def __init__(self, usage: LimitUsage, is_live: Callable[[str, int], bool]) -> None:
        self.named: ChargedRows[VolumeRow] = ChargedRows(
            VolumeRow, lambda row: row.volume, usage, lambda row: (namespace_of(row.volume), {"volumes": 1})
        )
        self.removals: NamedRows[Removals] = NamedRows(Removals, lambda row: row.node)
        self.unknown: NamedRows[UnknownVolume] = NamedRows(UnknownVolume, lambda row: unknown_key(row.volume, row.node))
        self.missing: dict[str, None] = {}
        self._is_live = is_live
        self._held: dict[str, Counter[str]] = {}
        """By volume and allocation, 1 for a placeholder that will write to it, or -1 for a writer that is ignored."""
        self._on_node: dict[str, dict[str, None]] = {}
        """By node, the IDs of its known and unknown volumes."""
        self._unknown_on: dict[str, dict[str, None]] = {}
        """By volume ID, the nodes that have an unknown volume of that name."""
        self._versions: dict[str, object] = {}
        self._first_version = object()

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {
            "volumes": self.named.rows,
            "volumes.removals": self.removals.rows,
            "volumes.unknown": self.unknown.rows,
        }

    def rebuild(self) -> None:
        """Rebuild the indexes after loading."""
        self.named.rebuild()
        self.removals.rebuild()
        self.unknown.rebuild()
        for table in (self.named, self.unknown):
            for row in table:
                self._reindex(row.volume, row.node)

    def _reindex(self, volume: str, node: str) -> None:
        row, is_unknown = self.named.get(volume), unknown_key(volume, node) in self.unknown
        _set_member(self._on_node, node, volume, is_member=is_unknown or (row is not None and row.node == node))
        _set_member(self._unknown_on, volume, node, is_member=is_unknown)
        if row is not None and row.state is VolumeState.MISSING:
            self.missing[volume] = None
        else:
            self.missing.pop(volume, None)
        for changed in (node, row.node if row else node):  # a new volume waits for unknown ones on other nodes
            self._versions[changed] = object()

    def version(self, node: str) -> object:
        """Return a token that changes whenever `assess` may give another result for the node. It is not replicated."""
        return self._versions.get(node, self._first_version)

    def on_node(self, node: str) -> list[str]:
        """Return the IDs of a node's known and unknown volumes, in no particular order."""
        return list(self._on_node.get(node, ()))

    def unknown_on(self, volume: str) -> list[str]:
        """Return the nodes that have an unknown volume of this name, sorted."""
        return sorted(self._unknown_on.get(volume, ()))

    def is_container_volume(self, volume: str) -> bool:
        """Return whether a volume exists, and holds a container's own files."""
        row = self.named.get(volume)
        return row is not None and bool(row.job)

    def assigned(self, claims: Claims) -> tuple[AssignedVolume, ...]:
        """Return the volumes of a live attempt, for its node."""
        rows = filter(None, map(self.named.get, claims))
        return tuple(AssignedVolume(row.volume, row.index, row.was_created) for row in rows)

    def users(self, row: VolumeRow) -> list[VolumeUser]:
        """Return the live attempts that use a volume."""
        return [user for user in row.users if self._is_live(user.allocation, user.epoch)]

    def rule(self, claims: Claims) -> VolumeRule:
        """Return where a new attempt with these volumes may run."""
        rows = [row for volume in claims if (row := self.named.get(volume)) is not None]
        new = len(claims) - len(rows)
        if new and (excess := self.named.usage.excess(namespace_of(next(iter(claims))), {"volumes": new})):
            return VolumeRule(conflict=f"{excess.message}; {excess.hint}")
        for volume in claims:
            if volume not in self.named and (nodes := self.unknown_on(volume)):
                remedy = "keep its data with `skerry volume adopt`, or delete it with `skerry volume rm`"
                return VolumeRule(conflict=f"{nodes[0]} has an unknown volume {volume}: {remedy}")
            if volume not in self.named and (writers := sorted(+self._held.get(volume, Counter()))):
                return VolumeRule(conflict=f"{writers[0]} will create volume {volume}")
        if not rows:
            return VolumeRule()
        first, conflict = rows[0], ""
        for row in rows:
            writer = self._writer(row) if claims[row.volume] else ""
            if row.node != first.node:
                conflict = f"volume {first.volume} is on {first.node}, but volume {row.volume} is on {row.node}"
            elif writer:
                is_held = self._held.get(row.volume, Counter())[writer] > 0
                conflict = f"{writer} {'will write' if is_held else 'is writing'} to volume {row.volume}"
        return VolumeRule(first.volume, first.node, conflict)

    def _writer(self, row: VolumeRow) -> str:
        live = (user for user in row.users if user.writes and self._is_live(user.allocation, user.epoch))
        writers = Counter(user.allocation for user in live)
        writers.update(self._held.get(row.volume, ()))
        return min(+writers, default="")

    def hold(self, volume: str, allocation: str, change: int) -> None:
        """Count an allocation as a writer of a volume without an attempt, or stop counting it if `change` is -1."""
        held = self._held.setdefault(volume, Counter())
        held[allocation] += change
        if not held[allocation]:
            del held[allocation]
        if not held:
            del self._held[volume]

    def attach(self, claims: Claims, node: str, allocation: str, epoch: int, time_ms: int) -> None:
        """Record a placement, and bind its new volumes to `node`."""
        for volume, writes in claims.items():
            row = self.named.get(volume) or VolumeRow(volume, node, time_ms, (), epoch)
            # A volume can have any number of readers. So only the first few are checked, and go to the back if live.
            checked = self.users(replace(row, users=row.users[:USERS_CHECKED]))
            users = (*row.users[USERS_CHECKED:], *checked, VolumeUser(allocation, epoch, writes))
            self.put(replace(row, users=users))

    def put(self, row: VolumeRow) -> None:
        """Add or change a volume. Its node must stay the same."""
        before = self.named.get(row.volume)
        self.named.put(row)
        if before is None or before.state is not row.state:
            self._reindex(row.volume, row.node)

    def forget(self, row: VolumeRow) -> None:
        """Drop the record of a volume."""
        self.named.remove(row.volume)
        self._reindex(row.volume, row.node)

    def set_unknown(self, volume: str, node: str, volume_index: int) -> None:
        """Record an unknown volume. With `ABSENT`, drop the one that is recorded."""
        if volume_index == ABSENT:
            self.unknown.remove(unknown_key(volume, node))
        else:
            self.unknown.put(UnknownVolume(volume, node, volume_index))
        self._reindex(volume, node)

    def assess(self, node: str, volume: str, found: int) -> tuple[VolumeState | None, int | None]:
        """Work out what follows if the node has files with the index `found` under this name, or none.

        Returns:
            The new state of the known volume, and the new argument for `set_unknown`. Each is None if it is unchanged.
        """
        row, state = self.named.get(volume), None
        if row is not None and row.node == node:
            if found == row.index:
                # After a restore, a job may be placed before the node that has its real data reports.
                has_rival = any(other != node for other in self._unknown_on.get(volume, ()))
                state = VolumeState.READY if row.was_created or not has_rival else None
                found = ABSENT
            elif row.was_created:
                state = VolumeState.MISSING
            state = None if state is row.state else state
        if found != ABSENT and (volume, found) in self.removed_on(node):
            found = ABSENT
        recorded = self.unknown.get(unknown_key(volume, node))
        if recorded is None:
            return state, None if found == ABSENT or len(self.unknown) >= UNKNOWN_MAX else found
        return state, None if found == recorded.index else found

    def order_deletion(self, row: VolumeRow | UnknownVolume, index: int) -> None:
        """Order a node to delete the files of a volume, by the decision at the log index `index`."""
        before = self.removals.get(row.node)
        orders = (*(before.volumes if before else ()), (row.volume, row.index, index))
        self.removals.put(Removals(row.node, orders[-REMOVALS_MAX:]))
        self._versions[row.node] = object()

    def drop_deletions(self, node: str, found: dict[str, int]) -> None:
        """Drop the orders that a node has carried out, so that they cannot hit a copy that is put back later.

        `found` has the index on the node's disk, or `ABSENT`, for some volume IDs.
        """
        if (row := self.removals.get(node)) is None:
            return
        if orders := tuple(order for order in row.volumes if found.get(order[0], order[1]) == order[1]):
            self.removals.put(Removals(node, orders))
        else:
            self.removals.remove(node)

    def removed_on(self, node: str, since: int = 0) -> tuple[tuple[str, int], ...]:
        """Return (volume ID, its index) for the node's removals after the log index `since`."""
        row = self.removals.get(node)
        if row is None or row.volumes[-1][2] <= since:
            return ()
        return tuple((volume, index) for volume, index, removed_at in row.volumes if removed_at > since)


def _set_member(groups: dict[str, dict[str, None]], group: str, member: str, *, is_member: bool) -> None:
    """Add a member to a group or take it out. Empty groups are dropped."""
    if is_member:
        groups.setdefault(group, {})[member] = None
    elif member in groups.get(group, ()):
        del groups[group][member]
        if not groups[group]:
            del groups[group]
