"""Checkers for the Raft log: replication, commitment, durability and state machine safety.

`append`, `commit` and `apply` events carry rolling hashes of the log prefix (`marks`, `ph`). Equal hashes at an index
mean equal logs up to that index. Section numbers refer to the Raft paper.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from chaos.checkers.base import ConfigurationRule, DurabilityRule, Finding, LeaderRule, Rule, Verdict
from chaos.trace.events import FLUSH_MS, Event, Incarnation, Trace
from chaos.trace.faults import FaultInterval, fault_intervals, known_faults, separating_fault
from chaos.trace.raft_state import (
    SNAPSHOT_INSTALL,
    SNAPSHOT_WRITE,
    STATE_REBUILD,
    STATE_REFETCH,
    STATE_REPLACED,
    Configuration,
    ConfigurationTracker,
    DurableLogs,
)

STEP_DOWN_TIMEOUTS = 3.0
"""Election timeouts within which a leader without a quorum must step down, allowing for a slow clock."""
TRACE_DELAY_S = 0.1

EXTRA_PROBES = 4
"""Probes allowed beyond one per term: the first, a duplicate, and one each for a snapshot and a restart."""


class _Durable:
    """Every log prefix that one replica has traced as durable."""

    def __init__(self) -> None:
        self.last_index = 0
        self.latest: Event | None = None
        self._pairs: set[tuple[int, str]] = set()
        self._known: set[int] = set()
        """Indexes in the current log whose prefix hash is known."""
        self._untraced: list[tuple[int, int]] = []
        """Index ranges whose `append` event is missing."""

    def update(self, event: Event) -> None:
        """Process an append or a snapshot install."""
        found, first = event.marks, event.number("first")
        if 0 < first <= self.last_index and not event.get("recovered"):
            self._known = {index for index in self._known if index < first}  # overwritten
        self._pairs.update(found)
        self._known.update([index for index, _ in found])
        if first > self.last_index + 1 and event.number("snapshot") < 0:
            self._untraced.append((self.last_index + 1, first - 1))
        self.last_index = max(self.last_index, event.number("index"))
        self.latest = event

    def has(self, index: int, ph: str) -> bool:
        """Return whether this prefix was durable. If no hash is known for `index`, check only the log's length."""
        if (index, ph) in self._pairs:
            return True
        if index in self._known or index > self.last_index:
            return False
        return not any(first <= index <= last for first, last in self._untraced)


class CommitByQuorum(ConfigurationRule):
    """An entry is durable on a majority of voters before it is committed (§5.3, §5.4.2).

    A replica traces an append before acknowledging it, so hybrid clock order is enough. Incomplete traces get a
    tolerance of `FLUSH_MS`.
    """

    name = "commit-by-quorum"
    empty_reason = "no commit in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._durable: defaultdict[str, _Durable] = defaultdict(_Durable)
        self._highest = 0
        self._suspects: list[tuple[Event, Configuration | None, frozenset[str]]] = []
        self._leaders: dict[Incarnation, bool] = {}

    def on_role(self, event: Event) -> None:
        """Track which incarnations are leaders."""
        self._leaders[event.n, event.inc] = event.get("role") == "leader"

    def on_append(self, event: Event) -> None:
        """Record the durable entries."""
        self._durable[event.n].update(event)

    def on_commit(self, event: Event) -> None:
        """Check the first commit of each index. A leader must use the newest configuration in its log (§6)."""
        index = event.number("index")
        if index <= self._highest:
            return
        self._highest = index
        if event.is_past:  # the appends that preceded it are omitted
            return
        self.verdict.checked += 1
        holders = self._holders(event)
        configs = self._configs.recent(event)  # newest first
        if self._leaders.get((event.n, event.inc)):
            configs = configs[:1]
        if not configs or not any(config.has_quorum(holders) for config in configs):
            self._suspects.append((event, configs[0] if configs else None, frozenset(holders)))

    def _holders(self, commit: Event) -> list[str]:
        index, ph = commit.number("index"), commit.text("ph")
        return [node for node, durable in self._durable.items() if durable.has(index, ph)]

    def finish(self, trace: Trace) -> None:
        """Recheck the commits that had no majority, allowing for late or missing `append` events."""
        if not self._suspects:
            return
        late = _LateAppends(trace)
        for commit, config, holders in self._suspects:
            voters = config.all_voters if config is not None else list(trace.voters)
            late_holders = [v for v in voters if v not in holders and late.had(v, commit)]
            incomplete = [
                v for v in voters if v not in {*holders, *late_holders} and trace.may_be_missing(v, commit.hlc)
            ]
            if _is_quorum(config, voters, {*holders, *late_holders}):
                continue
            shown = ", ".join(sorted(holders & {*voters})) or "no replica"
            text = f"index {commit.number('index')} was committed by {commit.n} while durable on {shown}"
            if _is_quorum(config, voters, {*holders, *late_holders, *incomplete}):
                self.verdict.retract(f"{text}; the trace of {', '.join(incomplete)} may be truncated")
            else:
                latest = [d.latest for v, d in self._durable.items() if v in holders and d.latest is not None]
                evidence = [config.event] if config is not None else []
                self.verdict.violated(f"{text}: no majority of {len(voters)}", commit, *evidence, *latest)


class _LateAppends:
    """The appends of replicas with incomplete traces, which may be traced after the commit they support."""

    def __init__(self, trace: Trace) -> None:
        self._of: dict[str, list[Event]] = {}
        for event in trace.kind("append"):
            if not trace.is_complete(event.n):
                self._of.setdefault(event.n, []).append(event)

    def had(self, voter: str, commit: Event) -> bool:
        """Return whether the voter traced the committed prefix within `FLUSH_MS` of the commit."""
        index, ph = commit.number("index"), commit.text("ph")
        durable = _Durable()
        for event in self._of.get(voter, ()):
            if event.ms > commit.ms + FLUSH_MS:
                break
            durable.update(event)
        return durable.has(index, ph)


def _is_quorum(config: Configuration | None, voters: list[str], nodes: Collection[str]) -> bool:
    if config is not None:
        return config.has_quorum(nodes)
    return 2 * sum(voter in nodes for voter in voters) > len(voters)


def cut_off_leader_steps_down(trace: Trace) -> Finding:
    """Check that a leader partitioned from every majority steps down within a few election timeouts (CheckQuorum).

    Such a leader cannot renew leases or serve reads, so its clients would wait in vain.
    """
    verdict = Verdict("cut-off-leader-steps-down")
    limit_s = _step_down_limits(trace)
    configs = ConfigurationTracker()
    # A leadership is its election and the configurations that it used. `terms` has the current leaderships, and `spans`
    # the finished ones with their end times.
    terms: dict[Incarnation, tuple[Event, list[Configuration]]] = {}
    spans: list[tuple[Event, list[Configuration], float]] = []
    for event in trace.kind("note", "role", "disk"):
        incarnation = (event.n, event.inc)
        if event.k == "disk":
            if event.text("err") and incarnation in terms:  # a disk error stops Raft before the process exits
                spans.append((*terms.pop(incarnation), event.t))
            continue
        if event.k == "note":
            changed = configs.note(event)
            if changed is not None and incarnation in terms:
                terms[incarnation][1].append(changed)
            continue
        led = terms.pop(incarnation, None)
        if led is not None:
            spans.append((*led, event.t))
        config = configs.of(event)
        if event.get("role") == "leader" and config is not None:
            terms[incarnation] = (event, [config])
    for incarnation, (event, known) in terms.items():
        last_event_s = (trace.incarnations[incarnation].last_hlc >> 16) / 1000
        spans.append((event, known, last_event_s))
    for leader, known, end_s in spans:
        own_limit_s = limit_s.get((leader.n, leader.inc), 0.0)
        if own_limit_s > TRACE_DELAY_S:
            _check_leadership(verdict, trace, leader, known, end_s=end_s, limit_s=own_limit_s)
    return verdict.finding("no leader was partitioned from its majority for long enough")


def _step_down_limits(trace: Trace) -> dict[Incarnation, float]:
    """Return each incarnation's time limit for stepping down, based on its longest traced election timeout."""
    timeout_ms = {(e.n, e.inc): e.number("election_ms") for e in trace.kind("store")}
    for event in trace.kind("note"):
        incarnation = (event.n, event.inc)
        if event.get("waits") == "election" and incarnation in timeout_ms:
            timeout_ms[incarnation] = max(timeout_ms[incarnation], event.number("timeout_ms"))
    return {incarnation: ms * STEP_DOWN_TIMEOUTS / 1000 + TRACE_DELAY_S for incarnation, ms in timeout_ms.items()}


def _check_leadership(
    verdict: Verdict, trace: Trace, leader: Event, configs: list[Configuration], *, end_s: float, limit_s: float
) -> None:
    """Check that a leader stepped down within `limit_s` of each fault that cut it off from every majority.

    The leadership lasted from the election `leader` until `end_s`, and `configs` are its configurations in order.
    """
    faults = trace.derive(fault_intervals)
    timing_faults = [fault for fault in trace.derive(known_faults) if _distorts_time(fault) and fault.touches(leader.n)]
    for cut in faults:
        if not cut.overlaps(leader.t, end_s) or _distorts_time(cut):
            continue
        cut_since_s, cut_until_s = cut.effective_s
        start_s = max(cut_since_s, leader.t)
        deadline_s = start_s + limit_s
        if cut_until_s < deadline_s:
            continue  # the fault was healed before the leader had to notice it
        if any(fault.overlaps(start_s, deadline_s) for fault in timing_faults):
            continue  # a leader that is paused, or whose clock drifts, cannot measure its timeout

        # Several faults may isolate the leader together. Each must last throughout, or responses could get through.
        lasting_faults = [fault for fault in faults if fault.lasts_through(start_s, deadline_s)]
        # If the membership changed meanwhile, a quorum of any configuration of that time may have confirmed the leader.
        in_use = [
            config
            for config, successor in zip(configs, [*configs[1:], None], strict=True)
            if config.event.t <= deadline_s and (successor is None or successor.event.t >= start_s)
        ]
        if any(config.has_quorum(_reachable(trace, leader.n, config, lasting_faults)) for config in in_use):
            continue
        verdict.checked += 1
        if end_s > deadline_s:
            overdue = next((event for event in trace.events if event.n == leader.n and event.t > deadline_s), leader)
            verdict.violated(
                f"{leader.n} still led term {leader.number('term')}, {1000 * limit_s:.0f} ms after a "
                f"{cut.kind} fault cut it off from every majority",
                cut.fault,
                leader,
                overdue,
            )


def _distorts_time(fault: FaultInterval) -> bool:
    """Return whether the fault keeps a process from measuring a timeout."""
    return fault.suspends or fault.node_effect.clock_drift_ppm != 0


def _reachable(trace: Trace, leader: str, config: Configuration, active_faults: list[FaultInterval]) -> set[str]:
    """Return the voters that no fault separates from the leader."""
    return {v for v in config.all_voters if v == leader or not separating_fault(trace, active_faults, leader, v)}


class CommitsOwnTerm(LeaderRule):
    """A leader commits by counting replicas only for entries of its own term (§5.4.2)."""

    name = "commits-own-term"
    empty_reason = "no leader committed anything"

    def on_commit(self, event: Event) -> None:
        """Check a leader's commit. A follower's commit may end at an entry of an earlier term."""
        election = self._leaders.get((event.n, event.inc))
        if election is None:
            return
        self.verdict.checked += 1
        if event.number("last_term") != election.number("term"):
            self.verdict.violated(
                f"{event.n} leads term {election.number('term')} and committed "
                f"{event.number('index')}, an entry of term "
                f"{event.number('last_term')}",
                election,
                event,
            )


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
                self._compare(index, known, ph, event)

    def on_apply(self, event: Event) -> None:
        """Compare the applied prefix with the committed one."""
        for index, ph in event.marks:
            self._check_committed(index, ph, event)

    def on_disk(self, event: Event) -> None:
        """Compare a snapshot's prefix with the committed one."""
        if event.get("op") in (*STATE_REPLACED, SNAPSHOT_WRITE):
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
        if event.get("op") in (STATE_REFETCH, STATE_REBUILD):
            self._last["apply", incarnation] = event
        if event.get("op") != SNAPSHOT_INSTALL:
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


class CommitDurability(DurabilityRule):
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
        """Check that no committed entry is among the `replaced` ones, unless the same entry was written again.

        `replaced` has the (index, prefix hash, event) of the old entries, and `now` the new prefix hashes by index.
        """
        for index, ph, before in replaced:
            committed = self._committed.get(index)
            if committed is None or committed[0] != ph or self._was_reverted(before, event):
                continue
            self.verdict.checked += 1
            if index > event.number("index") or now.get(index, ph) != ph:
                how = "restarted without" if event.k == "store" or event.get("recovered") else "replaced"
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
        """Compare the applied prefix with the prefixes of other replicas."""
        self._compare(event)

    def on_disk(self, event: Event) -> None:
        """Treat an installed snapshot as applied."""
        if event.get("op") in STATE_REPLACED:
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


class BoundedCatchUp(Rule):
    """A leader finds where a follower's log diverges with one probe per term, not one per entry (§5.3).

    Only rejections with a decreasing index count as probes. Appends that were already in flight have increasing
    indexes.
    """

    name = "bounded-catch-up"
    empty_reason = "no follower rejected an Append"
    types = {"recv": ("append-reply",)}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._terms: set[int] = set()
        self._past_terms = 0
        self._probes: dict[tuple[Incarnation, int, str], list[Event]] = {}

    def on_role(self, event: Event) -> None:
        """Count the terms that had a leader. Only they have entries."""
        if event.is_past:  # the elections before it are omitted
            self._past_terms = max(self._past_terms, event.number("term"))
        elif event.get("role") == "leader":
            self._terms.add(event.number("term"))

    def on_recv(self, event: Event) -> None:
        """Count a rejected Append as a probe."""
        key = ((event.n, event.inc), event.number("term"), event.text("fr"))
        if event.get("accepted") is not False:
            self._probes.pop(key, None)
            return
        probes = self._probes.setdefault(key, [])
        if probes and event.number("index") >= probes[-1].number("index"):
            return
        probes.append(event)
        self.verdict.checked += 1
        terms = self._past_terms + len(self._terms)
        bound = terms + EXTRA_PROBES
        if len(probes) == bound + 1:  # report each search only once
            self.verdict.violated(
                f"{event.n} needed {len(probes)} probes to find where the log of {key[2]} diverges, with only "
                f"{terms} terms",
                probes[0],
                *probes[-3:],
            )
