"""Checkers for the Raft log: replication, commitment, durability and state machine safety.

`append`, `commit` and `apply` events carry rolling hashes of the log prefix (`marks`, `ph`). Equal hashes at an index
mean equal logs up to that index. Section numbers refer to the Raft paper.
"""

from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.marks import DurableLogs
from chaos.trace.checkers.snapshots import SNAPSHOT_INSTALL, STATE_REFETCH, STATE_REPLACED, SNAPSHOT_WRITE
from chaos.trace.events import Event, Incarnation, Trace


class LogMatching(Rule):
    """Log Matching: logs with the same (index, term), or the same committed index, are identical up to it (§5.3)."""

    name = "log-matching"
    empty_reason = "no index was seen twice"

    def __init__(self) -> None:
        super().__init__()
        self._by_term: dict[tuple[int, int], tuple[str, Event]] = {}
        self._commits: dict[int, tuple[str, Event]] = {}
        self._early: dict[int, list[tuple[str, Event]]] = {}
        """Prefixes that were applied or installed before any commit of them was traced."""

    def on_append(self, event: Event) -> None:
        """Check the last entry of the durable log."""
        self._check_last_entry(event)

    def on_commit(self, event: Event) -> None:
        """Compare the committed prefix with earlier commits."""
        self._check_last_entry(event)
        commits = self._commits
        for index, ph in event.marks:
            known = commits.get(index)
            if known is None:
                commits[index] = (ph, event)
                for early_ph, early in self._early.pop(index, ()):
                    self._compare(index, (ph, event), early_ph, early)
            else:
                self.verdict.checked += 1
                if known[0] != ph:
                    self._report_mismatch(index, known[1], event)

    def on_apply(self, event: Event) -> None:
        """Compare the applied prefix with the committed one."""
        for index, ph in event.marks:
            self._check_committed(index, ph, event)

    def on_disk(self, event: Event) -> None:
        """Compare a snapshot's prefix with the committed one."""
        if event.f.get("op") in (*STATE_REPLACED, SNAPSHOT_WRITE):
            self._check_committed(event.number("index"), event.text("ph"), event)

    def _check_last_entry(self, event: Event) -> None:
        index, term, ph = event.number("index"), event.number("last_term"), event.text("ph")
        if index < 1 or term < 1 or not ph:
            return
        known, first = self._by_term.setdefault((index, term), (ph, event))
        self.verdict.checked += first is not event
        if known != ph:
            self.verdict.violated(
                f"{first.n} and {event.n} hold different logs up to index {index} of term {term}", first, event
            )

    def _check_committed(self, index: int, ph: str, event: Event) -> None:
        known = self._commits.get(index)
        if known is None:
            self._early.setdefault(index, []).append((ph, event))
        else:
            self._compare(index, known, ph, event)

    def _compare(self, index: int, known: tuple[str, Event], ph: str, event: Event) -> None:
        self.verdict.checked += 1
        if known[0] != ph:
            self._report_mismatch(index, known[1], event)

    def _report_mismatch(self, index: int, first: Event, event: Event) -> None:
        if event.k == "disk":
            self.verdict.violated(f"{event.n} has a snapshot of a different log at index {index}", first, event)
        else:
            self.verdict.violated(
                f"index {index} is committed with different logs on {first.n} and {event.n}", first, event
            )


class CommitContiguous(Rule):
    """An incarnation commits and applies every index once and in order, starting at 1 or at its snapshot."""

    name = "commit-contiguous"
    empty_reason = "no commit in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._last: dict[tuple[str, Incarnation], Event] = {}
        self._committed: dict[Incarnation, int] = {}
        self._holes: list[tuple[str, Event, Event | None]] = []
        self._early: list[tuple[Event, int]] = []

    def on_commit(self, event: Event) -> None:
        """Check that the commit continues from the previous one."""
        self._check_contiguous("commit", event)
        incarnation = (event.n, event.inc)
        self._committed[incarnation] = max(self._committed.get(incarnation, 0), event.number("index"))

    def on_apply(self, event: Event) -> None:
        """Check that the apply continues from the previous one and does not pass the commit index."""
        self._check_contiguous("apply", event)
        committed = self._committed.get((event.n, event.inc), 0)
        if event.number("index") > committed:
            self._early.append((event, committed))

    def on_disk(self, event: Event) -> None:
        """Continue from the index of an installed snapshot."""
        incarnation, index = (event.n, event.inc), event.number("index")
        if event.f.get("op") == STATE_REFETCH:
            self._last["apply", incarnation] = event
        if event.f.get("op") != SNAPSHOT_INSTALL:
            return
        self._committed[incarnation] = max(self._committed.get(incarnation, 0), index)
        for kind in ("commit", "apply"):
            before = self._last.get((kind, incarnation))
            if before is not None and index <= before.number("index"):
                self.verdict.violated(
                    f"{event.n} went back from {kind} {before.number('index')} to a snapshot", before, event
                )
            self._last[kind, incarnation] = event

    def _check_contiguous(self, kind: str, event: Event) -> None:
        key = (kind, (event.n, event.inc))
        before = self._last.get(key)
        self._last[key] = event
        self.verdict.checked += 1
        expected = before.number("index") + 1 if before is not None else 1
        if event.number("first") != expected or event.number("index") < expected:
            self._holes.append((kind, event, before))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the incarnation dropped trace events."""
        for kind, event, before in self._holes:
            expected = before.number("index") + 1 if before is not None else 1
            if trace.incarnations[event.n, event.inc].dropped:
                self.verdict.retract(f"{event.n} dropped trace events")
                continue
            witnesses = (event,) if before is None else (before, event)
            first = event.number("first")
            text = f"skipped the {kind} of {expected}..{first - 1}" if first > expected else f"{kind}s {first} again"
            self.verdict.violated(f"{event.n} {text}", *witnesses)
        for event, committed in self._early:
            if not trace.incarnations[event.n, event.inc].gap:
                self.verdict.violated(
                    f"{event.n} applied up to {event.number('index')} but committed only up to {committed}", event
                )


class CommitDurability(Rule):
    """A store never overwrites a committed entry that it has persisted, and still has it after a restart.

    A different entry at a committed index is no violation: a partitioned leader keeps its uncommitted entries until the
    new leader overwrites them (§5.3).
    """

    name = "commit-durability"
    empty_reason = "no committed entry was held"

    def __init__(self) -> None:
        super().__init__()
        self._logs = DurableLogs()
        self._committed: dict[int, tuple[str, Event]] = {}

    def on_commit(self, event: Event) -> None:
        """Record the committed prefix hashes."""
        for index, ph in event.marks:
            self._committed.setdefault(index, (ph, event))

    def on_store(self, event: Event) -> None:
        """Check the entries that are missing after a restart."""
        self._check_removed(event, self._logs.store(event), {})

    def on_append(self, event: Event) -> None:
        """Check the entries that an append overwrites."""
        replaced = self._logs.append(event)
        if replaced:
            self._check_removed(event, replaced, dict(event.marks))

    def _check_removed(self, event: Event, replaced: list[tuple[int, str, Event]], now: dict[int, str]) -> None:
        for index, ph, before in replaced:
            committed = self._committed.get(index)
            if committed is None or committed[0] != ph:
                continue
            self.verdict.checked += 1
            if index > event.number("index") or now.get(index, ph) != ph:
                how = "restarted without" if event.k == "store" or event.f.get("recovered") else "replaced"
                self.verdict.violated(f"{event.n} {how} the committed entry {index}", before, committed[1], event)

    def finish(self, trace: Trace) -> None:
        """Count the committed entries that are still stored."""
        committed = self._committed
        self.verdict.checked += sum(
            1 for index, ph, _ in self._logs.all() if index in committed and committed[index][0] == ph
        )


class StateMachineSafety(Rule):
    """State Machine Safety: all replicas apply the same entry at each index (§5.4.3)."""

    name = "state-machine-safety"
    empty_reason = "no index was applied twice"

    def __init__(self) -> None:
        super().__init__()
        self._applied: dict[int, tuple[str, Event]] = {}

    def on_apply(self, event: Event) -> None:
        """Compare the applied prefix with those of other replicas."""
        self._compare(event)

    def on_disk(self, event: Event) -> None:
        """Treat an installed snapshot as applied."""
        if event.f.get("op") in STATE_REPLACED:
            self._compare(event)

    def _compare(self, event: Event) -> None:
        index, ph = event.number("index"), event.text("ph")
        known, first = self._applied.setdefault(index, (ph, event))
        self.verdict.checked += first is not event
        if known != ph:
            self.verdict.violated(f"{first.n} and {event.n} applied different logs up to {index}", first, event)


class EqualDigests(Rule):
    """All replicas report the same state digest at the same index.

    Digests computed by different algorithms, as during an upgrade, are not compared.
    """

    name = "equal-digests"
    empty_reason = "no two digests at the same index"

    def __init__(self) -> None:
        super().__init__()
        self._digests: dict[tuple[int, str], Event] = {}

    def on_digest(self, event: Event) -> None:
        """Compare the digest with the first one at this index."""
        algorithm, _, _ = event.text("digest").rpartition(":")
        first = self._digests.setdefault((event.number("index"), algorithm), event)
        self.verdict.checked += first is not event
        if first.text("digest") != event.text("digest"):
            self.verdict.violated(
                f"the states of {first.n} and {event.n} differ at index {event.number('index')}", first, event
            )
