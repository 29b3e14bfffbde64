"""Checkers for logs that have gone back, as after a disk was reverted to a snapshot."""

from __future__ import annotations

from chaos.checkers.base import ConfigurationRule, Rule
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.raft_state import DurableLogs
from cluster.trace_codes import NoteCode


class NoFalseRevert(Rule):
    """A replica reports lost entries, and the cluster halts, only after a store has really gone back."""

    name = "no-false-revert"
    empty_reason = "no replica started"

    def __init__(self) -> None:
        super().__init__()
        self._logs = DurableLogs()
        self._reverted: set[str] = set()
        self._unfounded: list[Event] = []

    def on_store(self, event: Event) -> None:
        """Record whether the store has lost durable entries."""
        self.verdict.checked += 1
        if self._logs.store(event):
            self._reverted.add(event.n)

    def on_append(self, event: Event) -> None:
        """Track the replica's durable log."""
        self._logs.append(event)

    def on_note(self, event: Event) -> None:
        """Look for the cause of an alarm."""
        code = event.get("code")
        if code == NoteCode.LOG_REVERTED and not self._reverted:
            self._unfounded.append(event)
        if code == NoteCode.STORE_REVERTED and event.number("index") and event.n not in self._reverted:
            self._unfounded.append(event)

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the lost entries may be missing from the trace."""
        for alarm in self._unfounded:
            text = f"{alarm.n} reported that the log had gone back, but it had not"
            if any(info.gap for info in trace.incarnations.values()):
                self.verdict.unknown(f"{text}; the trace has gaps")
            else:
                self.verdict.violated(text, alarm)


class RevertedStoreRetired(ConfigurationRule):
    """A store that is known to have gone back never votes or starts again."""

    name = "reverted-store-retired"
    empty_reason = "no replica started"

    def __init__(self) -> None:
        super().__init__()
        self._given_up: dict[tuple[str, str], Event] = {}
        self._last_start: dict[str, Event] = {}

    def on_note(self, event: Event) -> None:
        """Record that a store was given up."""
        if event.get("code") == NoteCode.STORE_REVERTED:
            self._given_up[self._configs.store_key(event)] = event
            # A restart resets the logical clock, so an immediate one can come before this note in the trace.
            start = self._last_start.get(event.n)
            if start is not None and start.inc != event.inc:
                self._check_start(start)

    def on_store(self, event: Event) -> None:
        """Check the replica's next start. After that, only another revert can bring the old store back."""
        self._configs.store(event)
        self._last_start[event.n] = event
        self._check_start(event)

    def _check_start(self, event: Event) -> None:
        self._check(event, "started")
        self._given_up = {key: note for key, note in self._given_up.items() if note.n != event.n}

    def on_vote(self, event: Event) -> None:
        """Check the store that voted."""
        self._check(event, "voted")

    def _check(self, event: Event, verb: str) -> None:
        self.verdict.checked += 1
        note = self._given_up.get(self._configs.store_key(event))
        if note is not None:
            self.verdict.violated(f"{event.n} {verb} with a store that it knew to have gone back", note, event)


class NoTokenAfterRevert(Rule):
    """Once the log is known to have gone back, no epoch or lock token is issued in that generation."""

    name = "no-token-after-revert"
    empty_reason = "no epoch or lock token was issued"

    def __init__(self) -> None:
        super().__init__()
        self._halts: dict[Incarnation, Event] = {}  # a new generation needs a restart

    def on_note(self, event: Event) -> None:
        """Record a halt."""
        if event.get("code") == NoteCode.LOG_REVERTED:
            self._halts[event.n, event.inc] = event

    def on_place(self, event: Event) -> None:
        """Check a new epoch."""
        if event.get("do") == "bind":
            self._check(event)

    def on_lock(self, event: Event) -> None:
        """Check a new lock token."""
        if event.get("do") == "grant":
            self._check(event)

    def _check(self, event: Event) -> None:
        self.verdict.checked += 1
        halt = self._halts.get((event.n, event.inc))
        if halt is not None:
            text = f"{event.n} issued token {event.number('index')} although it knew that the log had gone back"
            self.verdict.violated(text, halt, event)
