from __future__ import annotations

from collections.abc import Collection

from chaos.trace.checkers.base import Finding, Rule, Verdict
from chaos.trace.checkers.members import Roster, Rosters
from chaos.trace.events import FLUSH_MS, Event, Life, Trace
from chaos.trace.faults import STILL, Affliction, afflictions


class _Durable:
    """Every log prefix that one replica has traced as durable."""

    def __init__(self) -> None:
        self.top = 0
        self.latest: Event | None = None
        self._pairs: set[tuple[int, str]] = set()
        self._known: set[int] = set()
        """Indexes in the current log whose prefix hash is known."""
        self._untold: list[tuple[int, int]] = []
        """Index ranges whose `append` event is missing."""

    def take(self, event: Event) -> None:
        """Process an append or a snapshot install."""
        found, first = event.marks, event.number("first")
        if 0 < first <= self.top and not event.f.get("recovered"):
            self._known = {index for index in self._known if index < first}  # overwritten
        self._pairs.update(found)
        self._known.update([index for index, _ in found])
        if first > self.top + 1 and event.number("snapshot") < 0:
            self._untold.append((self.top + 1, first - 1))
        self.top = max(self.top, event.number("index"))
        self.latest = event

    def has(self, index: int, ph: str) -> bool:
        """Return whether this prefix was durable. If no hash is known for `index`, check only the log's length."""
        if (index, ph) in self._pairs:
            return True
        if index in self._known or index > self.top:
            return False
        return not any(first <= index <= last for first, last in self._untold)


class CommitByQuorum(Rule):
    """An entry is durable on a majority of voters before it is committed (§5.3, §5.4.2).

    A replica traces an append before acknowledging it, so hybrid clock order is enough. Incomplete traces get a
    tolerance of `FLUSH_MS`.
    """

    name = "commit-by-quorum"
    nothing = "no commit in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._rosters = Rosters()
        self._durable: dict[str, _Durable] = {}
        self._highest = 0
        self._short: list[tuple[Event, Roster | None, frozenset[str]]] = []
        self._replicas: set[str] = set()
        self._leads: dict[Life, bool] = {}

    def on_note(self, event: Event) -> None:
        """Track configuration changes."""
        self._rosters.note(event)

    def on_role(self, event: Event) -> None:
        """Track the replicas and which of them are leaders."""
        self._replicas.add(event.n)
        self._leads[event.n, event.inc] = event.f.get("role") == "leader"

    def on_append(self, event: Event) -> None:
        """Record the durable entries."""
        durable = self._durable.get(event.n)
        if durable is None:
            durable = self._durable[event.n] = _Durable()
        durable.take(event)

    def on_commit(self, event: Event) -> None:
        """Check the first commit of each index. A leader must use the newest configuration in its log (§6)."""
        index = event.number("index")
        if index <= self._highest:
            return
        self._highest = index
        self.verdict.checked += 1
        sure = self._holders(event)
        rosters = self._rosters.recent(event)[: 1 if self._leads.get((event.n, event.inc)) else None]
        if not rosters or not any(roster.majority_of(sure) for roster in rosters):
            self._short.append((event, rosters[0] if rosters else None, frozenset(sure)))

    def _holders(self, commit: Event) -> list[str]:
        index, ph = commit.number("index"), commit.text("ph")
        return [node for node, durable in self._durable.items() if durable.has(index, ph)]

    def finish(self, trace: Trace) -> None:
        """Recheck the commits that had no majority, allowing for late or missing `append` events."""
        late = _LateAppends(trace) if self._short else None
        for commit, roster, sure in self._short:
            assert late is not None, "there is something to decide"
            voters = roster.electorate if roster is not None else list(trace.voters)
            soon = [v for v in voters if v not in sure and late.had(v, commit)]
            blind = [v for v in voters if v not in {*sure, *soon} and trace.may_be_missing(v, commit.hlc)]
            if _enough(roster, voters, {*sure, *soon}):
                continue
            shown = ", ".join(sorted(sure & {*voters})) or "no replica"
            text = f"index {commit.number('index')} was committed by {commit.n} while durable on {shown}"
            if _enough(roster, voters, {*sure, *soon, *blind}):
                self.verdict.retract(f"{text}; the trace of {', '.join(blind)} may be truncated")
            else:
                latest = [d.latest for v, d in self._durable.items() if v in sure and d.latest is not None]
                told = [roster.told] if roster is not None else []
                self.verdict.violated(f"{text}: no majority of {len(voters)}", commit, *told, *latest)


class _LateAppends:
    """The appends of replicas with incomplete traces, which may be traced after the commit they support."""

    def __init__(self, trace: Trace) -> None:
        self._of: dict[str, list[Event]] = {}
        for event in trace.kind("append"):
            if not trace.is_whole(event.n):
                self._of.setdefault(event.n, []).append(event)

    def had(self, voter: str, commit: Event) -> bool:
        """Return whether the voter traced the committed prefix within `FLUSH_MS` of the commit."""
        index, ph = commit.number("index"), commit.text("ph")
        durable = _Durable()
        for event in self._of.get(voter, ()):
            if event.ms > commit.ms + FLUSH_MS:
                break
            durable.take(event)
        return durable.has(index, ph)


def _enough(roster: Roster | None, voters: list[str], nodes: Collection[str]) -> bool:
    if roster is not None:
        return roster.majority_of(nodes)
    return 2 * sum(voter in nodes for voter in voters) > len(voters)


PATIENCE = 3.0
"""Election timeouts within which a leader without a quorum must step down, allowing for a slow clock."""
TOLD_S = 0.1


def cut_off_leader_steps_down(trace: Trace) -> Finding:
    """Check that a leader partitioned from every majority steps down within a few election timeouts (CheckQuorum).

    Such a leader cannot renew leases or serve reads, so its clients would wait in vain.
    """
    verdict = Verdict("cut-off-leader-steps-down")
    found = trace.derive(afflictions)
    patience_s = _patience(trace)
    rosters = Rosters()
    terms: dict[Life, tuple[Event, list[Roster]]] = {}
    spans: list[tuple[Event, list[Roster], float]] = []
    for event in trace.kind("note", "role", "disk"):
        life = (event.n, event.inc)
        if event.k == "disk":
            if event.text("err") and life in terms:  # a disk error stops Raft before the process exits
                spans.append((*terms.pop(life), event.t))
            continue
        if event.k == "note":
            news = rosters.note(event)
            if news is not None and life in terms:
                terms[life][1].append(news)
            continue
        led = terms.pop(life, None)
        if led is not None:
            spans.append((*led, event.t))
        roster = rosters.of(event)
        if event.f.get("role") == "leader" and roster is not None:
            terms[life] = (event, [roster])
    for life, (event, known) in terms.items():
        spans.append((event, known, (trace.lives[life].last_hlc >> 16) / 1000))  # leads until its last event
    for leader, known, end_s in spans:
        patience = patience_s.get((leader.n, leader.inc), 0.0)
        if patience > TOLD_S:
            _check_reign(verdict, found, leader, known, end_s, patience)
    return verdict.finding("no leader was partitioned from its majority for long enough")


def _patience(trace: Trace) -> dict[Life, float]:
    """Return each incarnation's time limit for stepping down, based on its longest traced election timeout."""
    timeout_ms = {(e.n, e.inc): e.number("election_ms") for e in trace.kind("store")}
    for event in trace.kind("note"):
        life = (event.n, event.inc)
        if event.f.get("waits") == "election" and life in timeout_ms:
            timeout_ms[life] = max(timeout_ms[life], event.number("timeout_ms"))
    return {life: ms * PATIENCE / 1000 + TOLD_S for life, ms in timeout_ms.items()}


def _check_reign(
    verdict: Verdict, found: tuple[Affliction, ...], leader: Event, known: list[Roster], end_s: float, patience_s: float
) -> None:
    """Check one leadership against each fault that, with the other active faults, cuts the leader off.

    `known` lists the leader's configurations in order. Reaching a quorum of any one in use at the time is enough.
    """
    for each in found:
        start_s = max(each.whole_s[0], leader.t)
        if not each.overlaps(leader.t, end_s) or each.kind in STILL:
            continue
        until_s = start_s + patience_s
        if each.whole_s[1] < until_s:
            continue
        still = [f for f in found if f.kind in STILL and f.touches(leader.n)]
        if any(f.overlaps(start_s, until_s) for f in still):
            continue
        apart = [f for f in found if f.lasts_through(start_s, until_s)]
        then = [
            roster
            for roster, after in zip(known, [*known[1:], None], strict=True)
            if roster.told.t <= until_s and (after is None or after.told.t >= start_s)
        ]
        if any(roster.majority_of(_reached(leader.n, roster, apart)) for roster in then):
            continue
        verdict.checked += 1
        if end_s > until_s:
            verdict.violated(
                f"{leader.n} still led term {leader.number('term')}, {1000 * patience_s:.0f} ms after a "
                f"{each.kind} fault cut it off from every majority",
                each.fault,
                leader,
            )


def _reached(leader: str, roster: Roster, apart: list[Affliction]) -> set[str]:
    """Return the voters that no fault separates from the leader."""
    return {v for v in roster.electorate if v == leader or not any(f.parts(leader, v) for f in apart)}


class CommitsOwnTerm(Rule):
    """A leader commits by counting replicas only for entries of its own term (§5.4.2)."""

    name = "commits-own-term"
    nothing = "no leader committed anything"

    def __init__(self) -> None:
        super().__init__()
        self._leads: dict[Life, Event] = {}

    def on_role(self, event: Event) -> None:
        """Track which incarnations are leaders."""
        if event.f.get("role") == "leader":
            self._leads[event.n, event.inc] = event
        else:
            self._leads.pop((event.n, event.inc), None)

    def on_commit(self, event: Event) -> None:
        """Check a leader's commit. A follower's commit may end at an entry of an earlier term."""
        leads = self._leads.get((event.n, event.inc))
        if leads is None:
            return
        self.verdict.checked += 1
        if event.number("last_term") != leads.number("term"):
            self.verdict.violated(
                f"{event.n} leads term {leads.number('term')} and committed {event.number('index')}, an entry of term "
                f"{event.number('last_term')}",
                leads,
                event,
            )
