"""The codes in trace events. Readers decide from these, so the sentence beside a code can be reworded freely.

They are kept apart from `cluster.trace_events`, so that the sandboxer and Raft's core load no declarations.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

TRACE_VERSION: Final = 3
"""Raise it when a checker begins to rely on a new event, code or field, and say so in `chaos.checkers.needs`."""
TRACE_VERSION_MIN: Final = 2
"""The oldest format that is read: that of 0.3.0. Never raise it. `chaos.trace.old_formats` converts older events."""

TICK_MS: Final = 100
"""How often a process checks whether it was frozen."""
ALIVE_MS: Final = 1000
"""The interval of a process's `alive` events. Each can be one tick late."""


class NoteCode(StrEnum):
    """What a `note` event records."""

    LOAD_STARTED = "load-started"
    LOAD_STOPPED = "load-stopped"
    WATCH_BEGAN = "watch-began"
    """A run began to watch for the faults of other clients."""
    WATCH_ENDED = "watch-ended"
    FAULT_INCOMPLETE = "fault-incomplete"
    """The injection of `fault` failed or was interrupted, so it took effect in part or not at all."""
    STALLS_MEASURED = "stalls-measured"
    """How much time the harness's machine withheld from a run."""
    CUT_SHORT = "cut-short"
    """A run ends early, at a violation or an interruption. Its faults are healed, and it waits for nothing."""
    OBSERVATION_ENDED = "observation-ended"
    """The harness is about to remove the system under test."""
    SETTLED = "settled"
    """A fuzzer run has converged to its final state."""
    SANDBOXER_SHUTDOWN = "sandboxer-shutdown"
    """A sandboxer is about to stop all of its workloads."""
    SYNCS_INTERCEPTED = "syncs-intercepted"
    SYNC_GATE_DIED = "sync-gate-died"
    SYNC_FAILED = "sync-failed"
    SYNC_INTERRUPTED = "sync-interrupted"
    TRANSFER_REQUESTED = "transfer-requested"
    """A leader was asked to transfer its leadership."""
    SLOW_DISKS_CHANGED = "slow-disks-changed"
    STORE_RETIRED = "store-retired"
    STORE_REVERTED = "store-reverted"
    """A replica has given up its store, which lacks the acknowledged entry `index` or was replaced since."""
    LOG_REVERTED = "log-reverted"
    """The entry `index` halts writes, because the cluster has lost committed entries."""


class RoleCause(StrEnum):
    """Why a replica changed its Raft role."""

    TRANSFER = "transfer"
    """The leader of the previous term told it to become a candidate."""
    CHECK_QUORUM = "check-quorum"
    DISK_HUNG = "disk-hung"
    VOTE_REJECTED = "vote-rejected"
    OTHER = "other"


class WinningEdit(StrEnum):
    """The kind of edit to which a provisional edit lost in a merge."""

    COMMITTED = "committed"
    PROVISIONAL = "provisional"
