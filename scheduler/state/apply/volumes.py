"""Apply RemoveVolume."""

from __future__ import annotations

from scheduler.model.commands import RemoveVolume
from scheduler.state.results import Result, VolumeResult
from scheduler.state.store import StateStore
from scheduler.state.tables.volumes import claims_of


def remove_volume(store: StateStore, index: int, command: RemoveVolume) -> Result:
    """Remove a local volume, unless a live attempt uses it. The next placement that names it creates an empty one."""
    volume = f"{command.namespace}/{command.name}"
    row = store.volumes.named.get(volume)
    if row is None:
        message = f"there is no volume {volume}"
        return Result(index=index, code="no-such-volume", message=message, hint="see `skerry volume ls`")
    if users := store.volumes.users(row):
        return Result(
            index=index,
            code="volume-in-use",
            message=f"volume {volume} is in use by {users[0].allocation}",
            hint=f"stop the job and wait for it to exit; if {row.node} is gone for good, remove that node first",
        )
    if row.users and _will_return(store, row.users[-1].allocation, volume):
        allocation = row.users[-1].allocation
        message = f"volume {volume} is in use by {allocation}, which is waiting for its next attempt"
        return Result(index=index, code="volume-in-use", message=message, hint="stop the job first")
    store.volumes.remove(row, index)
    store.jobs.unblock_events += 1
    if (slot := store.nodes.slot_of.get(row.node)) is not None:
        store.nodes.touch(slot, index)
    fields = {"do": "remove", "index": index, "volume": volume, "node": row.node}
    return VolumeResult(index=index, outcome="removed", changes=(("volume", fields),))


def _will_return(store: StateStore, allocation: str, volume: str) -> bool:
    """Return whether the allocation is only between two attempts, as during a restart or an update."""
    job, ordinal = store.locate(allocation)
    return job is not None and ordinal in job.pending and volume in claims_of(job.spec.workload, ordinal)
