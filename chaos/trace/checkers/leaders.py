from __future__ import annotations

from collections import deque

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.marks import HeldLogs
from chaos.trace.checkers.members import Rosters
from chaos.trace.events import Event, Life, Trace


class LeaderAppendOnly(Rule):
    """Leader Append-Only: a leader never overwrites or deletes entries in its log (§5.3)."""

    name = "leader-append-only"
    nothing = "no leader appended twice"

    def __init__(self) -> None:
        super().__init__()
        self._leads: dict[Life, Event] = {}
        self._last: dict[Life, Event] = {}

    def on_role(self, event: Event) -> None:
        """Track which incarnations are leaders."""
        life = (event.n, event.inc)
        self._last.pop(life, None)
        if event.f.get("role") == "leader":
            self._leads[life] = event
        else:
            self._leads.pop(life, None)

    def on_append(self, event: Event) -> None:
        """Check that the append extends the log. The first one may still hold entries received as a follower."""
        life = (event.n, event.inc)
        if life not in self._leads:
            return
        before = self._last.get(life)
        self._last[life] = event
        if before is None:
            return
        self.verdict.checked += 1
        if event.number("first") <= before.number("index"):
            self.verdict.violated(
                f"{event.n} leads term {self._leads[life].number('term')} and replaced its own entries from "
                f"{event.number('first')} on",
                self._leads[life],
                before,
                event,
            )


class LeaderCompleteness(Rule):
    """Leader Completeness: a committed entry is in the log of every leader of a later term (§5.4.3)."""

    name = "leader-completeness"
    nothing = "no leader was elected after a commit"

    def __init__(self) -> None:
        super().__init__()
        self._logs = HeldLogs()
        self._chain: dict[int, tuple[str, Event]] = {}
        self._highest: dict[int, Event] = {}
        """The highest commit of each term."""
        self._elected: dict[Life, tuple[Event, Event]] = {}
        """Leaders not yet checked: (election, highest commit of the earlier terms)."""
        self._compared: set[tuple[str, int]] = set()

    def on_store(self, event: Event) -> None:
        """Record the start of an incarnation, possibly with an empty disk."""
        self._logs.store(event)

    def on_commit(self, event: Event) -> None:
        """Record the committed prefix hashes."""
        for index, ph in event.marks:
            self._chain.setdefault(index, (ph, event))
        term = event.number("term")
        known = self._highest.get(term)
        if known is None or event.number("index") > known.number("index"):
            self._highest[term] = event

    def on_role(self, event: Event) -> None:
        """Record an election. The log is checked at the leader's next event, as writes may still be in flight."""
        life = (event.n, event.inc)
        self._compare(life)
        if event.f.get("role") != "leader":
            return
        before = [commit for term, commit in self._highest.items() if term < event.number("term")]
        if before:
            self._elected[life] = (event, max(before, key=lambda commit: commit.number("index")))

    def on_append(self, event: Event) -> None:
        """Track the durable log, and check it if the replica was just elected."""
        self._logs.append(event)
        if self._elected:
            self._compare((event.n, event.inc))

    def finish(self, trace: Trace) -> None:
        """Check the leaders that traced nothing after their election."""
        for life in list(self._elected):
            leader, commit = self._elected[life]
            if self._logs.last(leader) >= commit.number("index") or not trace.may_be_missing(leader.n, leader.hlc):
                self._compare(life)
            else:
                self.verdict.unknown(f"the log with which {leader.n} was elected is not in the trace")

    def _compare(self, life: Life) -> None:
        if life not in self._elected:
            return
        leader, commit = self._elected.pop(life)
        index, last = commit.number("index"), self._logs.last(leader)
        self.verdict.checked += 1
        text = f"{leader.n} was elected in term {leader.number('term')}"
        if last < index:
            self.verdict.violated(f"{text} with a log up to {last}, but {index} was committed", commit, leader)
            return
        for at, ph in self._logs.down_from(leader, index):
            known = self._chain.get(at)
            if known is not None:
                if known[0] != ph:
                    self.verdict.violated(f"{text} with a different entry at committed index {at}", known[1], leader)
                return


class PreVoteQuorum(Rule):
    """A candidate starts a term only after winning a pre-vote, or by leadership transfer (dissertation §9.6, §3.10).

    A replica that rejoins therefore cannot depose a leader that still has a majority.
    """

    name = "no-healthy-leader-deposed"
    nothing = "no replica became a candidate"
    types = {"recv": ("vote-reply", "timeout-now")}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._rosters = Rosters()
        self._granted: dict[tuple[Life, int], dict[str, Event]] = {}
        self._handed: dict[Life, Event] = {}
        self._short: list[tuple[Event, str]] = []
        self._numbered = False

    def on_note(self, event: Event) -> None:
        """Track configuration changes."""
        self._rosters.note(event)

    def on_recv(self, event: Event) -> None:
        """Record a granted pre-vote or a TimeoutNow message."""
        kind = event.f.get("type")
        if kind == "vote-reply":
            if event.f.get("pre") is True and event.f.get("granted") is True:
                key = ((event.n, event.inc), event.number("term"))
                self._granted.setdefault(key, {})[event.text("fr")] = event
        elif kind == "timeout-now":
            self._handed[event.n, event.inc] = event

    def on_role(self, event: Event) -> None:
        """Check that a new candidate won its pre-vote."""
        roster = self._rosters.of(event)
        if event.f.get("role") != "candidate" or roster is None:
            return
        self.verdict.checked += 1
        life, term = (event.n, event.inc), event.number("term")
        if self._handed.pop(life, event) is not event:
            return
        willing = {event.n, *self._granted.get((life, term), ())}
        if not any(each.majority_of(willing) for each in self._rosters.recent(event)):
            self._short.append((event, f"{event.n} began term {term} with pre-votes from {', '.join(sorted(willing))}"))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the candidate's trace has gaps."""
        for candidate, text in self._short:
            if trace.lives[candidate.n, candidate.inc].gap:
                self.verdict.retract(f"{text}; its trace has gaps")
            else:
                self.verdict.violated(f"{text}, of {len(trace.voters)} replicas", candidate)


class SuccessorComplete(Rule):
    """Leadership is transferred only to a replica that has the leader's whole log (dissertation §3.10).

    Any other replica would depose the leader and could then lose the election.
    """

    name = "transfer-target-caught-up"
    nothing = "no leadership transfer in the trace"
    types = {"send": ("timeout-now",)}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._logs = HeldLogs()
        self._now: dict[str, Event] = {}
        """The `store` event of each replica's current incarnation."""
        self._short: list[tuple[Event, Event, str]] = []

    def on_store(self, event: Event) -> None:
        """Record the start of an incarnation."""
        self._logs.store(event)
        self._now[event.n] = event

    def on_append(self, event: Event) -> None:
        """Track the replica's durable log."""
        self._logs.append(event)

    def on_send(self, event: Event) -> None:
        """Compare the two logs when the leader sends TimeoutNow."""
        successor = self._now.get(event.text("to"))
        if successor is None:
            return
        self.verdict.checked += 1
        held, wanted = self._logs.last(successor), self._logs.last(event)
        if held < wanted:
            text = f"{event.n} (last index {wanted}) transferred leadership to {successor.n} (last index {held})"
            self._short.append((event, successor, text))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the target's trace has gaps."""
        for event, successor, text in self._short:
            if trace.lives[successor.n, successor.inc].gap:
                self.verdict.retract(f"{text}; its trace has gaps")
            else:
                self.verdict.violated(text, successor, event)


class SuccessorSupported(Rule):
    """Voters do not reject a transfer target because of leader stickiness (dissertation §4.2.3).

    Such a rejection is recognised by its term: a sticky voter stays in the old leader's term.
    """

    name = "transfer-overrides-stickiness"
    nothing = "no transfer target became a candidate"
    types = {"recv": ("timeout-now", "vote-reply")}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._chosen: dict[Life, Event] = {}
        self._stands: dict[Life, Event] = {}

    def on_recv(self, event: Event) -> None:
        """Record a TimeoutNow message, or check a vote response to the target."""
        life = (event.n, event.inc)
        if event.f.get("type") == "timeout-now":
            self._chosen[life] = event
            return
        stands = self._stands.get(life)
        refused = event.f.get("granted") is event.f.get("pre") is False
        if stands is not None and refused and event.number("term") == stands.number("term") - 1:
            text = f"{event.text('fr')} rejected {event.n}, the transfer target for term {stands.number('term')}"
            self.verdict.violated(text, stands, event)

    def on_role(self, event: Event) -> None:
        """Record that a transfer target started its campaign."""
        life = (event.n, event.inc)
        self._stands.pop(life, None)
        chosen = self._chosen.pop(life, None)
        if event.f.get("role") == "candidate" and chosen is not None:
            self.verdict.checked += 1
            self._stands[life] = event


class StickyVoters(Rule):
    """A follower that heard from its leader within the election timeout grants no pre-vote (dissertation §4.2.3).

    A response may wait for a disk write, and so predate a heartbeat received in the meantime. Responses for a term that
    the voter has already reached, or sent after a slow write, are therefore not checked.
    """

    name = "leader-stickiness"
    nothing = "no replica with a known election timeout granted a pre-vote"
    types = {"recv": ("append",), "send": ("vote-reply",)}  # noqa: RUF012
    MARGIN = 0.5
    """Fraction of the timeout that is checked, because the replica's clock may run fast."""
    TAKEN_S = 0.02
    """Maximum delay between tracing a received message and processing it."""

    def __init__(self) -> None:
        super().__init__()
        self._timeout_s: dict[Life, float] = {}
        self._heard: dict[Life, deque[Event]] = {}
        self._role: dict[Life, Event] = {}
        self._slow: dict[Life, list[tuple[float, float]]] = {}
        self._helped: list[tuple[Event, Event]] = []

    def on_disk(self, event: Event) -> None:
        """Record the time span of a slow write."""
        if event.f.get("op") == "append":
            span = (event.t - event.number("us") / 1e6, event.t)
            self._slow.setdefault((event.n, event.inc), []).append(span)

    def on_store(self, event: Event) -> None:
        """Record the incarnation's election timeout."""
        self._timeout_s[event.n, event.inc] = event.number("election_ms") / 1000

    def on_role(self, event: Event) -> None:
        """Track the replica's term and leader."""
        self._role[event.n, event.inc] = event

    def on_recv(self, event: Event) -> None:
        """Record an Append from a leader."""
        self._heard.setdefault((event.n, event.inc), deque(maxlen=16)).append(event)

    def on_send(self, event: Event) -> None:
        """Check a granted pre-vote against the most recent Appends."""
        if not (event.f.get("granted") is event.f.get("pre") is True):
            return
        life = (event.n, event.inc)
        patience_s, role = self._timeout_s.get(life, 0.0), self._role.get(life)
        if patience_s <= 0 or role is None or event.number("term") <= role.number("term"):
            return
        self.verdict.checked += 1
        for heard in reversed(self._heard.get(life, ())):
            age_s = event.t - heard.t
            if age_s > self.MARGIN * patience_s:
                return
            follows = (heard.text("fr"), heard.number("term")) == (role.text("leader"), role.number("term"))
            if follows and role.hlc < heard.hlc and age_s > self.TAKEN_S:
                self._helped.append((heard, event))
                return

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the response was delayed by a slow write."""
        for heard, event in self._helped:
            slow = self._slow.get((event.n, event.inc), ())
            if any(start_s <= heard.t <= end_s for start_s, end_s in slow):
                self.verdict.retract(f"{event.n} responded to {event.text('to')} after a slow write")
                continue
            self.verdict.violated(
                f"{event.n} granted a pre-vote to {event.text('to')} for term {event.number('term')}, "
                f"{1000 * (event.t - heard.t):.0f} ms after it heard from its leader {heard.text('fr')}",
                heard,
                event,
            )
