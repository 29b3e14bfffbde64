"""Decide when replaying the log after a restart would take long enough to justify a snapshot.

Both times are estimated from counts, so that a simulation stays reproducible and a busy machine does not take more
snapshots. The constants are CPU times on a 2 GHz Xeon, with jobs of 1 to 500 allocations. They need only be roughly
right. A short command that does much work, such as stopping a large job, is followed by a report for each allocation.
"""

from __future__ import annotations

from typing import Final

from scheduler.state.store import StateStore

REPLAY_NS_PER_ENTRY: Final = 300_000
REPLAY_NS_PER_BYTE: Final = 500
WRITE_NS_PER_ATTEMPT: Final = 700
WRITE_NS_PER_JOB: Final = 40_000
WRITE_NS_PER_BYTE: Final = 30
"""Per byte of the last snapshot. This covers all other content, such as large secrets."""

REPLAY_NS_MIN: Final = 4_000_000_000
REPLAY_PER_WRITE: Final = 10
"""Applying the log takes at least this many times as long as writing snapshots, however large the state is."""
QUICK_NS: Final = 50_000_000
"""An idle replica writes a snapshot that takes up to this long, however short its log is."""


def is_snapshot_due(store: StateStore, entries: int, log_bytes: int, snapshot_bytes: int) -> bool:
    """Return whether to take a snapshot. See `raft.protocols.StateMachine.is_snapshot_due` for the arguments."""
    replay_ns = entries * REPLAY_NS_PER_ENTRY + log_bytes * REPLAY_NS_PER_BYTE
    if replay_ns < REPLAY_NS_MIN:
        return False
    return replay_ns >= REPLAY_PER_WRITE * _write_ns(store, snapshot_bytes)


def is_quick(store: StateStore, snapshot_bytes: int) -> bool:
    """Return whether a snapshot costs so little that an idle replica should take one."""
    return _write_ns(store, snapshot_bytes) <= QUICK_NS


def _write_ns(store: StateStore, snapshot_bytes: int) -> int:
    return (
        store.attempts.table.rows * WRITE_NS_PER_ATTEMPT
        + len(store.jobs) * WRITE_NS_PER_JOB
        + snapshot_bytes * WRITE_NS_PER_BYTE
    )
