"""Defer the stop of a surplus copy while its replacement is not ready.

An attempt that is replaced on a lost node gets a stop order, but serves as a last known endpoint. If the node got that
order as soon as it returned, the end of a partition would take the service down.

Only the delivery of the order is deferred. For every other rule the copy is stopping: it holds its capacity, never
counts as ready, and never becomes the allocation's wanted attempt again. Any further stop order ends the deferral.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from scheduler.state.blame import WorkingOn
from scheduler.state.store import StateStore

DEFERRAL_MS_MAX: Final = 120_000
"""How long after its node's return a surplus copy is stopped even though its replacement is not ready."""


def defer_stops(store: StateStore, slot: int, now_ms: int) -> None:
    """Defer the stops of the copies that still serve on a returning node. Call it before its attempts are reset."""
    if store.is_fork:  # only a leader ends the wait
        return
    attempts = store.attempts
    for row in sorted(store.nodes.rows[slot]):
        if attempts.stop_index[row] and attempts.is_last_known(row) and _is_needed(store, row):
            attempts.deferred_ms[row] = now_ms


def defer_stop(store: StateStore, row: int, now_ms: int) -> None:
    """Defer the stop of a copy that has just become surplus, if it still serves."""
    if not store.is_fork and _is_needed(store, row):
        store.attempts.deferred_ms[row] = now_ms


def is_stop_due(store: StateStore, row: int, now_ms: int) -> bool:
    """Return whether a deferred stop must now be sent."""
    attempts = store.attempts
    deadline_ms = store.blind_time.deadline_ms(attempts.deferred_ms[row], DEFERRAL_MS_MAX)
    # If the node is lost again, the deadline could not stop the copy, but would take its traffic away.
    is_overdue = not attempts.lost_index[row] and now_ms >= deadline_ms
    return is_overdue or not _is_needed(store, row)


def send_due_stops(store: StateStore, slots: Collection[int], index: int, now_ms: int) -> None:
    """Send the deferred stops that are due on these nodes."""
    rows = [row for row, _ in store.attempts.deferred_ms.items() if store.attempts.node[row] in slots]
    store.end_deferral([row for row in rows if is_stop_due(store, row, now_ms)], index)


def _is_needed(store: StateStore, row: int) -> bool:
    """Return whether a copy can serve in place of a replacement that is not ready, and may run beside it."""
    attempts, job = store.attempts, store.job_of(row)
    with WorkingOn(job.id):
        slot, ordinal = attempts.node[row], attempts.ordinal[row]
        if not attempts.replaceable[row] or job.spec.workload.kind != "service" or job.spec.gang:
            return False
        if job.stopped or job.quarantine or not job.wants(ordinal):
            return False
        if slot in store.nodes.draining or slot in store.nodes.evicting:
            return False
        can_serve = attempts.address[row] and (attempts.ready_ms[row] or row in attempts.restarting)
        newest = job.newest_row(ordinal)
        # A node starts an attempt only after the allocation's previous one there has exited.
        if not can_serve or attempts.is_ready(newest) or attempts.node[newest] == slot or attempts.fence[newest]:
            return False
        version = attempts.version[row]
        if version >= job.revision_start:
            return True
        # An outdated copy needs its specification to be retained. `Recreate` forbids two revisions to run side by side.
        revisions = store.jobs.revisions.get(job.number) or ()
        is_retained = any(revision.version <= version <= revision.last_version for revision in revisions)
        return is_retained and not job.spec.recreates
