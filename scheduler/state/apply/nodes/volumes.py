"""Apply ReportVolumes, RemoveVolume and AdoptVolume."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from msgspec.structs import replace

from scheduler.model.applications import Member
from scheduler.model.commands import AdoptVolume, RemoveVolume, ReportVolumes
from scheduler.model.types import AllocationState
from scheduler.model.volumes import ABSENT, VolumeState
from scheduler.state.blame import WorkingOn
from scheduler.state.results import Change, Result, VolumeResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import VolumeRow, claims_of, unknown_key


def report_volumes(store: StateStore, index: int, command: ReportVolumes) -> Result:
    """Apply part of a node's inventory. An earlier incarnation's inventory is ignored."""
    entry = store.nodes.entry(command.node)
    if entry is None or entry.incarnation != command.incarnation:
        return Result(index=index)
    store.volumes.drop_deletions(command.node, dict(command.entries))
    return Result(index=index, changes=tuple(_record(store, index, command.node, command.entries)))


def lose_volumes(store: StateStore, index: int, node: str) -> list[Change]:
    """Record that the files of a node that is being removed are gone. They count again if it returns with them."""
    return _record(store, index, node, [(volume, ABSENT) for volume in sorted(store.volumes.on_node(node))])


def _record(store: StateStore, index: int, node: str, entries: Iterable[tuple[str, int]]) -> list[Change]:
    volumes, changes = store.volumes, []
    for volume, found in entries:
        state, unknown = volumes.assess(node, volume, found)
        if state is not None and (row := volumes.named.get(volume)) is not None:
            volumes.put(replace(row, state=state))
            what = "missing" if state is VolumeState.MISSING else "found" if row.was_created else "create"
            changes.append(_event(what, index, volume, node, state))
        if unknown is not None:
            volumes.set_unknown(volume, node, unknown)
            changes.append(_event("gone" if unknown == ABSENT else "unknown", index, volume, node, VolumeState.UNKNOWN))
    if changes:
        _notify(store, index, node)
    return changes


def remove_volume(store: StateStore, index: int, command: RemoveVolume) -> Result:
    """Remove a local volume, unless an attempt uses it. The next placement that names it creates an empty one."""
    volume = f"{command.namespace}/{command.name}"
    if command.unknown_on:
        unknown = store.volumes.unknown.get(unknown_key(volume, command.unknown_on))
        if unknown is None:
            return _not_found(index, f"{command.unknown_on} has no unknown volume {volume}")
        store.volumes.set_unknown(volume, unknown.node, ABSENT)
        store.volumes.order_deletion(unknown, index)
        _notify(store, index, unknown.node)
        change = _event("remove", index, volume, unknown.node, VolumeState.UNKNOWN)
        return VolumeResult(index=index, outcome="removed", changes=(change,))
    row = store.volumes.named.get(volume)
    if row is None:
        return _not_found(index, f"there is no volume {volume}")
    rejected = _check_unused(store, index, row, stops_waiting=row.state is VolumeState.MISSING)
    return rejected or VolumeResult(index=index, outcome="removed", changes=(_remove(store, index, row),))


def remove_container_volumes(store: StateStore, index: int, job: JobRecord) -> list[Change]:
    """Remove the container volumes of a finished job. One that another job uses becomes an ordinary volume."""
    changes = []
    for row in sorted((row for row in store.volumes.named if row.job == job.id), key=lambda row: row.volume):
        if _check_unused(store, index, row, stops_waiting=False):
            store.volumes.put(replace(row, job=""))
        else:
            changes.append(_remove(store, index, row))
    return changes


def adopt_volume(store: StateStore, index: int, command: AdoptVolume) -> Result:
    """Turn an unknown volume into a known one. It replaces a volume of that name that is new or missing."""
    volume, node, changes = f"{command.namespace}/{command.name}", command.unknown_on, []
    unknown = store.volumes.unknown.get(unknown_key(volume, node))
    if unknown is None:
        return _not_found(index, f"{node} has no unknown volume {volume}")
    adopted = VolumeRow(volume, node, command.time_ms, (), unknown.index, VolumeState.READY)
    if excess := store.volumes.named.excess(adopted):
        return Result(index=index, **excess.error())
    if (row := store.volumes.named.get(volume)) is not None:
        if row.state is VolumeState.READY:
            message, hint = f"volume {volume} already exists on {row.node}", "remove one of the two first"
            return Result(index=index, code="volume-in-use", message=message, hint=hint)
        if rejected := _check_unused(store, index, row, stops_waiting=True):
            return rejected
        changes.append(_remove(store, index, row))
    store.volumes.set_unknown(volume, node, ABSENT)
    store.volumes.put(adopted)
    _notify(store, index, node)
    changes.append(_event("adopt", index, volume, node, VolumeState.READY))
    return VolumeResult(index=index, outcome="adopted", changes=tuple(changes))


def _check_unused(store: StateStore, index: int, row: VolumeRow, *, stops_waiting: bool) -> Result | None:
    """Reject the removal of a volume that is in use. With `stops_waiting`, waiting for its files is no use."""
    attempts = store.attempts
    for user in store.volumes.users(row):
        attempt = store.find(user.allocation, user.epoch)
        may_run = attempts.state(attempt) is AllocationState.RUNNING or attempts.lost_index[attempt] > 0
        if may_run or not stops_waiting:
            return Result(
                index=index,
                code="volume-in-use",
                message=f"volume {row.volume} is in use by {user.allocation}",
                hint=f"stop the job and wait for it to exit; if {row.node} is gone for good, remove that node first",
            )
    if not stops_waiting and row.users and _will_return(store, row.users[-1].allocation, row.volume):
        message = f"volume {row.volume} is in use by {row.users[-1].allocation}, which is waiting for its next attempt"
        return Result(index=index, code="volume-in-use", message=message, hint="stop the job first")
    return None


def _will_return(store: StateStore, allocation: str, volume: str) -> bool:
    """Return whether the allocation is only between two attempts, as during a restart or an update."""
    job, ordinal = store.locate_revision(allocation)
    with WorkingOn(allocation=allocation):
        return job is not None and ordinal in job.pending and volume in claims_of(job.spec.workload, ordinal)


def _remove(store: StateStore, index: int, row: VolumeRow) -> Change:
    """Forget a volume, and stop the attempts that wait for it so that they are placed again."""
    waiting = [store.find(user.allocation, user.epoch) for user in store.volumes.users(row)]
    store.attempts.note_cause(waiting, f"its volume {row.volume} was removed")
    store.order_stop_rows(np.array(waiting, dtype=np.int64), index)
    store.volumes.forget(row)
    store.applications.leave(Member("volume", *row.volume.split("/", 1)))
    # Missing files may only be on a disk that is not mounted. If they return, they are kept as an unknown volume.
    if row.state is not VolumeState.MISSING:
        store.volumes.order_deletion(row, index)
    _notify(store, index, row.node)
    return _event("remove", index, row.volume, row.node, row.state)


def _notify(store: StateStore, index: int, node: str) -> None:
    """Have the node's assignments sent again, and blocked allocations planned again."""
    store.jobs.unblock_events += 1
    if (slot := store.nodes.slot_of.get(node)) is not None:
        store.nodes.touch_stops(slot, index)


def _not_found(index: int, message: str) -> Result:
    return Result(index=index, code="no-such-volume", message=message, hint="see `skerry volume ls`")


def _event(do: str, index: int, volume: str, node: str, state: VolumeState) -> Change:
    return "volume", {"do": do, "index": index, "volume": volume, "node": node, "state": state.value}
