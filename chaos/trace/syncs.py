"""Relate a member's exit to the interception of its syncs, from the notes that agents trace for their sync gates."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Final

from chaos.trace.events import Event, Trace
from chaos.trace.members import job_of
from cluster.trace_codes import NoteCode

FAILURE_REACTION_S: Final = 2.5
"""How soon after a failed sync an exit can count as a reaction. The trace has at most two failures a second."""
INTERRUPTION_S: Final = 10.0
"""How long an interrupted sync casts doubt on an exit. Most are harmless, because the call is restarted."""
IO_ERROR: Final = re.compile(
    r"input/output error|i/o error|\bEIO\b|\b(errno|error|errcode)\W{1,3}5\b"
    r"|\b(f|fdata|m)?sync(\(\))?:? (failed|error|returned)|(cannot|can't|could not|failed to) (f|fdata|m)sync",
    re.IGNORECASE,
)
_INTERRUPTED: Final = re.compile(r"interrupted system call|\bEINTR\b", re.IGNORECASE)


class SyncErrors:
    """The errors that sync gates caused, on purpose or not."""

    def __init__(self, trace: Trace) -> None:
        self._notes: defaultdict[str, list[Event]] = defaultdict(list)
        for note in trace.kind("note"):
            self._notes[note.text("code")].append(note)
        self._exits = [event for event in trace.kind("run", "note") if event.has("exit")]

    def follows_failure(self, ending: Event, within_s: float = math.inf) -> bool:
        """Return whether the process that exited had got an injected error."""
        return self._follows(NoteCode.SYNC_FAILED, ending, within_s)

    def follows_interruption(self, ending: Event) -> bool:
        """Return whether an exit came soon after a signal had interrupted a sync, which a local disk never allows."""
        return self._follows(NoteCode.SYNC_INTERRUPTED, ending, INTERRUPTION_S)

    def _follows(self, code: NoteCode, ending: Event, within_s: float) -> bool:
        earlier = (
            event.t for event in self._exits if _container(event) == _container(ending) and event.hlc < ending.hlc
        )
        started_s = max(earlier, default=0)
        times_s = (note.get("at") or 0 for note in self._notes[code] if _is_about(note, ending))
        return any(max(started_s, ending.t - within_s) < at_s <= ending.t for at_s in times_s)

    def gate_death(self, jobs: Collection[str]) -> Event | None:
        """Return the death of a gate that served one of these jobs. Their syncs then fail with ENOSYS."""
        for start in self._notes[NoteCode.SYNCS_INTERCEPTED]:
            if job_of(start.text("allocation")) in jobs:
                for death in self._notes[NoteCode.SYNC_GATE_DIED]:
                    if death.n == start.n and death.hlc > start.hlc:
                        return death
        return None

    def may_be_interrupted(self, ending: Event, last_lines: Callable[[], list[str]]) -> bool:
        """Return whether the gate or the program's log says that an exit may be a reaction to EINTR."""
        is_intercepted = any(_is_about(note, ending) for note in self._notes[NoteCode.SYNCS_INTERCEPTED])
        return self.follows_interruption(ending) or (is_intercepted and any(map(_INTERRUPTED.search, last_lines())))


def _container(event: Event) -> tuple[str, str]:
    return event.text("allocation"), event.text("container")


def _is_about(note: Event, ending: Event) -> bool:
    """Return whether a note concerns the container that exited, or a container of the pod that did."""
    allocation, container = _container(ending)
    return note.text("allocation") == allocation and (not container or note.text("container") in ("", container))
