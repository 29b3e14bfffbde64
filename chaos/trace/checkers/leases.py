"""Checkers for node leases: renewal, expiry, fencing, and when a leader may declare a node lost.

Times are trace times: true time in the simulator, the host's clock otherwise. Lease guarantees assume bounded clock
drift and no machine pauses, so a case that overlaps such a fault is reported as unknown.
"""

from __future__ import annotations

from msgspec import Struct

from chaos.trace.checkers.base import Finding, Rule, Verdict
from chaos.trace.checkers.members import Configuration, ConfigurationTracker
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import fault_intervals, timing_fault

CLOCK_ERROR = 0.01
"""A generous bound on the relative error of a healthy clock."""
TRACE_DELAY_S = 0.005
"""Maximum delay between an action and its trace event, including rounding to milliseconds."""


def renewals(event: Event) -> list[tuple[str, int]]:
    """Return (node, renewal number) for every renewal in a confirmation event."""
    return [(node, number) for node, number in event.rows("nodes", str, int)]


def received_s(confirm: Event) -> float:
    """Return the time at which the leader received the renewals that it confirms."""
    return confirm.t - confirm.number("waited_us") / 1e6


def lease_by_quorum(trace: Trace) -> Finding:
    """Check that a renewal is confirmed only by a quorum round that started after the leader received it.

    Between receipt and confirmation, a majority of voters must have been reachable and not in a newer term. A term that
    was not yet persisted is forgotten on restart.
    """
    verdict = Verdict("lease-by-quorum")
    found = trace.derive(fault_intervals)
    configs, terms = ConfigurationTracker(), dict[str, list[Event]]()
    confirms: list[tuple[Event, Configuration]] = []
    for event in trace.kind("note", "role", "vote", "lease", "store"):
        if event.k == "note":
            configs.note(event)
        elif event.k == "lease":
            config = configs.of(event)
            if event.f.get("do") == "confirm" and config is not None:
                confirms.append((event, config))
        else:
            voter_terms = terms.setdefault(event.n, [])
            if not voter_terms or event.k == "store" or event.number("term") > voter_terms[-1].number("term"):
                voter_terms.append(event)
    for confirm, config in confirms:
        since_s = received_s(confirm)
        active_faults = [each for each in found if each.lasts_through(since_s - TRACE_DELAY_S, confirm.t)]
        reachable = {confirm.n}
        witnesses: list[Event] = []
        for voter in config.all_voters:
            last_term = next((e for e in reversed(terms.get(voter, ())) if e.t < since_s - TRACE_DELAY_S), None)
            cut = (
                next((each for each in active_faults if each.separates(confirm.n, voter)), None)
                if voter != confirm.n
                else None
            )
            if last_term is not None and last_term.number("term") > confirm.number("term"):
                witnesses.append(last_term)
            elif cut is not None:
                witnesses.append(cut.fault)
            else:
                reachable.add(voter)
        if config.has_quorum(reachable & set(config.all_voters)):
            verdict.checked += 1
        elif timing_fault(trace, [confirm.n], since_s - 1.0, confirm.t) is not None:
            verdict.unknown(f"{confirm.n} measured its wait with a clock that was out of bounds")
        else:
            verdict.checked += 1
            verdict.violated(
                f"{confirm.n} confirmed leases in term {confirm.number('term')} while "
                f"only {', '.join(sorted(reachable))} could respond",
                confirm,
                *witnesses,
            )
    return verdict.finding("no confirmed lease in the trace")


class LeaseStartsAtSend(Rule):
    """A node measures its lease from the time it sent the renewal.

    The lease therefore ends at most one lease duration after the leader received the renewal.
    """

    name = "lease-starts-at-send"
    empty_reason = "no lease was granted"

    def __init__(self) -> None:
        super().__init__()
        self._confirmed: dict[tuple[str, int], Event] = {}
        self._suspects: list[tuple[str, Event, Event | None]] = []
        self._last_renewal: dict[Incarnation, Event] = {}
        self._jumped: list[tuple[Event, Event]] = []

    def on_lease(self, event: Event) -> None:
        """Record a leader's confirmation, or check a node's new deadline."""
        if event.f.get("do") == "confirm":
            for key in renewals(event):
                self._confirmed[key] = event
        elif event.f.get("do") in ("grant", "renew") and event.number("lease_ms") > 0:
            self._check_deadline(event)

    def _check_deadline(self, event: Event) -> None:
        self.verdict.checked += 1
        lease_ms = event.number("lease_ms")
        if event.number("deadline_ns") > event.number("sent_ns") + lease_ms * 1_000_000:
            self._suspects.append(("measures its lease from after it sent the renewal", event, None))
        before = self._last_renewal.get((event.n, event.inc))
        if (
            before is not None
            and abs(_ahead_s(event) - _ahead_s(before)) > CLOCK_ERROR * (event.t - before.t) + TRACE_DELAY_S
        ):
            self._jumped.append((before, event))
        self._last_renewal[event.n, event.inc] = event
        confirm = self._confirmed.get((event.n, event.number("number")))
        if confirm is None:
            return
        ends_s = event.t + event.number("left_ms") / 1000
        if ends_s > received_s(confirm) + lease_ms / 1000 * (1 + CLOCK_ERROR) + TRACE_DELAY_S:
            self._suspects.append(
                (f"holds its lease longer than one duration after {confirm.n} received the renewal", event, confirm)
            )

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless clock drift or an agent restart explains them."""
        for text, event, confirm in self._suspects:
            if confirm is not None and confirm.hlc < trace.incarnations[event.n, event.inc].first_hlc:
                continue  # a restarted agent reuses renewal numbers, and not every round is traced
            evidence = [event] if confirm is None else [confirm, event]
            timing = timing_fault(trace, {each.n for each in evidence}, evidence[0].t - 1.0, event.t)
            if confirm is not None and timing is not None:
                self.verdict.retract(f"{event.n} {text}, under {timing.kind}")
            else:
                self.verdict.violated(f"{event.n} {text}", *evidence)
        for before, event in self._jumped:
            if trace.is_complete(event.n) and timing_fault(trace, {event.n}, before.t - 1.0, event.t) is None:
                self.verdict.violated(
                    f"{event.n} times its lease on a clock that jumped by {_ahead_s(event) - _ahead_s(before):.3f} s",
                    before,
                    event,
                )


def _ahead_s(event: Event) -> float:
    """Return how far the node's lease clock is ahead of trace time."""
    return event.number("deadline_ns") / 1e9 - event.number("left_ms") / 1000 - event.t


SPAWN_DELAY_S = 0.25
"""Time allowed between the last lease check and the start of the process."""


def no_start_after_lease_expiry(trace: Trace) -> Finding:
    """Check that an `on_disconnect: stop` workload starts only while its node's lease is valid."""
    verdict = Verdict("no-start-after-lease-expiry")
    begin = "began" if any(event.f.get("do") == "began" for event in trace.kind("run")) else "start"
    needs_lease = {
        (event.text("allocation"), event.number("epoch"))
        for event in trace.kind("run")
        if event.f.get("on_disconnect") == "stop"
    }
    valid_until: dict[str, tuple[float, Event]] = {}
    for event in trace.kind("lease", "run"):
        if event.k == "lease":
            if event.f.get("do") in ("grant", "renew") and event.f.get("one_in") == 1:
                until_s = event.t + event.number("left_ms") / 1000
                valid_until[event.n] = max(
                    (until_s, event), valid_until.get(event.n, (0.0, event)), key=lambda pair: pair[0]
                )
            continue
        attempt = (event.text("allocation"), event.number("epoch"))
        if event.f.get("do") != begin or attempt not in needs_lease or event.n not in valid_until:
            continue
        until_s, renewal = valid_until[event.n]
        late_s = event.t - until_s
        if late_s <= SPAWN_DELAY_S:
            verdict.checked += 1
        elif timing_fault(trace, [event.n], renewal.t - 1.0, event.t) is not None:
            verdict.unknown(f"{event.n} was paused, or its clock drifted out of bounds")
        else:
            verdict.checked += 1
            verdict.violated(
                f"{attempt[0]} started on {event.n} {1000 * late_s:.0f} ms after lease expiry", renewal, event
            )
    return verdict.finding("no workload that needs a lease started on a node that traces every renewal")


class _Leadership(Struct):
    elected: Event
    renewed: dict[str, Event]
    """By node, the confirmation of its latest renewal."""


def no_early_node_loss(trace: Trace) -> Finding:
    """Check that a leader waits for lease + grace + fence margin before it declares a node lost.

    The wait starts at the node's latest renewal or, if there was none, at the leader's election.
    """
    verdict = Verdict("no-early-node-loss")
    leaderships: dict[Incarnation, _Leadership] = {}
    registered: dict[str, Event] = {}
    for event in trace.kind("role", "lease", "node"):
        incarnation = (event.n, event.inc)
        if event.k == "node":
            if event.f.get("do") == "register":
                registered.setdefault(event.text("node") + f"@{event.number('index')}", event)
            continue
        if event.k == "role":
            if event.f.get("role") == "leader":
                leaderships[incarnation] = _Leadership(event, {})
            else:
                leaderships.pop(incarnation, None)
            continue
        leadership = leaderships.get(incarnation)
        if leadership is None:
            continue
        if event.f.get("do") == "confirm":
            for node, _ in renewals(event):
                leadership.renewed[node] = event
        elif event.f.get("do") == "lost" and event.number("lease_ms") > 0:
            _check_loss(verdict, trace, leadership, event)
    return verdict.finding("no node was declared lost")


def _check_loss(verdict: Verdict, trace: Trace, leadership: _Leadership, lost: Event) -> None:
    node = lost.text("node")
    renewed = leadership.renewed.get(node)
    since, witness = (leadership.elected.t, leadership.elected) if renewed is None else (received_s(renewed), renewed)
    required_s = (lost.number("lease_ms") + max(0, lost.number("grace_ms")) + max(0, lost.number("delta_ms"))) / 1000
    verdict.checked += 1
    if lost.t - since >= required_s * (1 - CLOCK_ERROR) - TRACE_DELAY_S:
        return
    text = f"{lost.n} declared {node} lost {lost.t - since:.3f} s after "
    text += "its election" if renewed is None else "it had received its renewal"
    timing = timing_fault(trace, [lost.n], since - 1.0, lost.t)
    if timing is not None:
        verdict.retract(f"{text}, under {timing.kind}")
    else:
        verdict.violated(f"{text}, but must wait {required_s:.3f} s", witness, lost)


class NoRenewalAfterLoss(Rule):
    """After a leader proposes to declare a node lost, it confirms no more renewals from that node."""

    name = "no-renewal-after-loss"
    empty_reason = "no node was declared lost"

    def __init__(self) -> None:
        super().__init__()
        self._lost: dict[tuple[Incarnation, str], Event] = {}

    def on_role(self, event: Event) -> None:
        """Forget pending proposals when the role changes."""
        for key in [key for key in self._lost if key[0] == (event.n, event.inc)]:
            del self._lost[key]

    def on_node(self, event: Event) -> None:
        """Allow renewals again once the node registers."""
        if event.f.get("do") == "register":
            self._lost.pop(((event.n, event.inc), event.text("node")), None)

    def on_lease(self, event: Event) -> None:
        """Record a proposed loss, or check a confirmation."""
        incarnation = (event.n, event.inc)
        if event.f.get("do") == "lost":
            self._lost[incarnation, event.text("node")] = event
            self.verdict.checked += 1
        elif event.f.get("do") == "confirm":
            for node, number in renewals(event):
                lost = self._lost.get((incarnation, node))
                if lost is not None:
                    self.verdict.violated(
                        f"{event.n} confirmed renewal {number} of {node} after it had decided to declare it lost",
                        lost,
                        event,
                    )
