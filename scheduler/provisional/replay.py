"""Rebuild a fork from its journal, which may be damaged. No I/O.

Commands after a gap are applied too. Apply checks every placement and report against the state, so one that depends on
a lost command is rejected. Its workload then runs on without a record, until the merge stops it. A submission
carries its whole specification, and a fork accepts none that expects a version.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Final

from msgspec.structs import replace

from scheduler.model.commands import Plan
from scheduler.provisional.fork import Entry, Fork, Ledger
from scheduler.state import ClusterState

FAILURES_MAX: Final = 8
"""Each command that raises an exception restarts the replay. After this many, the rest is given up."""


def replay(state: ClusterState, ledger: Ledger, entries: Sequence[Entry | None]) -> tuple[Fork, int]:
    """Apply a journal's commands, with None for a gap. Return the fork, and the number of records left out."""
    base, kept, failures = state.freeze(), list(entries), 0
    while True:
        fork, applied = Fork(state, deepcopy(ledger)), 0
        for position, entry in enumerate(kept):
            if entry is None or entry.index <= state.index:
                continue
            try:
                fork.apply(entry)
            except Exception:
                failures += 1
                kept[position] = None
                if failures >= FAILURES_MAX:
                    del kept[position:]
                break
            applied += 1
        else:
            return fork, len(entries) - applied
        state.thaw(base)  # the command may be half applied


def replay_without_checkpoint(fresh: Fork, entries: Sequence[Entry]) -> Fork:
    """Apply the commands that followed a damaged checkpoint to a new copy of the committed state."""
    jobs = fresh.state.store.jobs

    def without_committed_jobs(entry: Entry) -> Entry:
        if not isinstance(entry.command, Plan):
            return entry
        # The version number in a placement may have stood for another specification in the lost state.
        placements = entry.command.placements
        new = tuple(placed for placed in placements if jobs.get(placed.allocation.rpartition(".")[0]) is None)
        return replace(entry, command=replace(entry.command, placements=new))

    # The base is unknown. With 0, any committed edit of a job wins, and the merge records a conflict.
    ledger = replace(fresh.ledger, base=0)
    return replay(fresh.state, ledger, list(map(without_committed_jobs, entries)))[0]
