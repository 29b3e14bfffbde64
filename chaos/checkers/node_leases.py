"""Checkers for node leases: renewal, expiry, fencing, and when a leader may declare a node lost.

Times are trace times: true time in the simulator, the host's clock otherwise. Lease guarantees assume bounded clock
drift and no machine pauses, so a case that overlaps such a fault is reported as unknown.
"""

from __future__ import annotations

from msgspec import Struct

from chaos.checkers.agent_processes import attempt_of, is_lease_granted, lifecycle_actions
from chaos.checkers.base import CLOCK_ERROR, Finding, Rule, Verdict
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import fault_intervals, separating_fault, timing_fault
from chaos.trace.raft_state import Configuration, ConfigurationTracker
from scheduler.model.provisional import is_provisional

TRACE_DELAY_S = 0.005
"""Maximum delay between an action and its trace event, including rounding to milliseconds."""

SPAWN_DELAY_S = 0.25
"""Time allowed between the last lease check and the start of the process."""

KERNEL_ACTIONS = ("began", "joined", "ended", "emptied", "harmed")
"""Actions of `run` events that come from the simulated kernel rather than the node."""

PERSIST_DELAY_S = 1.0
"""Time within which a sandboxer has either persisted a renewal or died."""

LOSS_WINDOW_S = 60.0 * 0.99
"""One minute, less the allowed clock error."""
LOST_NODES_MAX = 3
LOST_PERCENT_MAX = 20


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
            if event.get("do") == "confirm" and config is not None:
                confirms.append((event, config))
        else:
            voter_terms = terms.setdefault(event.n, [])
            # A `store` event marks a restart, the only point at which a voter's term may go back.
            if not voter_terms or event.k == "store" or event.number("term") > voter_terms[-1].number("term"):
                voter_terms.append(event)
    for confirm, config in confirms:
        since_s = received_s(confirm)
        active_faults = [fault for fault in found if fault.lasts_through(since_s - TRACE_DELAY_S, confirm.t)]
        reachable = {confirm.n}
        witnesses: list[Event] = []
        for voter in config.all_voters:
            # A voter cannot have confirmed the leader if it was already in a newer term, or cut off throughout.
            last_term = next((e for e in reversed(terms.get(voter, ())) if e.t < since_s - TRACE_DELAY_S), None)
            cut = separating_fault(trace, active_faults, confirm.n, voter) if voter != confirm.n else None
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
        if event.get("do") == "confirm":
            for key in renewals(event):
                self._confirmed[key] = event
        elif event.get("do") in ("grant", "renew") and event.number("lease_ms") > 0:
            self._check_deadline(event)

    def _check_deadline(self, event: Event) -> None:
        """Compare a new deadline with the renewal's send time, the previous renewal and the leader's receipt."""
        self.verdict.checked += 1
        lease_ms = event.number("lease_ms")
        if event.number("deadline_ns") > event.number("sent_ns") + lease_ms * 1_000_000:
            self._suspects.append(("measures its lease from after it sent the renewal", event, None))
        # A monotonic clock keeps its offset from trace time, apart from drift. A wall clock can jump.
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
            timing = timing_fault(trace, {cited.n for cited in evidence}, evidence[0].t - 1.0, event.t)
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


def no_start_after_lease_expiry(trace: Trace) -> Finding:
    """Check that an `on_disconnect: stop` workload starts or restarts only while its node's lease is valid."""
    verdict = Verdict("no-start-after-lease-expiry")
    begin, _ = trace.derive(lifecycle_actions)
    needs_lease = {attempt_of(event) for event in trace.kind("run") if event.get("on_disconnect") == "stop"}
    valid_until: dict[str, tuple[float, Event]] = {}
    for event in trace.kind("lease", "run"):
        if event.k == "lease":
            # If only a sample of the renewals is traced, a valid lease could look expired.
            if event.get("do") in ("grant", "renew") and event.get("one_in") == 1:
                until_s = event.t + event.number("left_ms") / 1000
                valid_until[event.n] = max(
                    (until_s, event), valid_until.get(event.n, (0.0, event)), key=lambda pair: pair[0]
                )
            continue
        attempt = attempt_of(event)
        if event.get("do") not in (begin, "joined") or attempt not in needs_lease or event.n not in valid_until:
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

    The wait starts at the node's latest renewal or, if there was none, at the leader's election. It also covers the
    longest lease that any leader granted to the node, because the duration changes with the cluster's size.
    """
    verdict = Verdict("no-early-node-loss")
    leaderships: dict[Incarnation, _Leadership] = {}
    longest: dict[str, Event] = {}
    for event in trace.kind("role", "lease"):
        incarnation = (event.n, event.inc)
        if event.k == "role":
            if event.get("role") == "leader":
                leaderships[incarnation] = _Leadership(event, {})
            else:
                leaderships.pop(incarnation, None)
            continue
        leadership = leaderships.get(incarnation)
        if leadership is None:
            continue
        if event.get("do") == "confirm":
            for node, _ in renewals(event):
                leadership.renewed[node] = event
                longest[node] = max(event, longest.get(node, event), key=_lease_end_s)
        elif event.get("do") == "lost" and event.number("lease_ms") > 0:
            _check_loss(verdict, trace, leadership, longest.get(event.text("node")), event)
    return verdict.finding("no node was declared lost")


def _lease_end_s(confirm: Event) -> float:
    return received_s(confirm) + confirm.number("lease_ms") / 1000


def _check_loss(verdict: Verdict, trace: Trace, leadership: _Leadership, longest: Event | None, lost: Event) -> None:
    """Check the wait before one loss. `longest` is the confirmation, by any leader, whose lease ends last."""
    node = lost.text("node")
    renewed = leadership.renewed.get(node)
    since, witness = (leadership.elected.t, leadership.elected) if renewed is None else (received_s(renewed), renewed)
    lease_ms = lost.number("lease_ms")
    if longest is not None and _lease_end_s(longest) > since + lease_ms / 1000:
        since, witness, lease_ms = received_s(longest), longest, longest.number("lease_ms")
    required_s = (lease_ms + max(0, lost.number("grace_ms")) + max(0, lost.number("delta_ms"))) / 1000
    verdict.checked += 1
    if lost.t - since >= required_s * (1 - CLOCK_ERROR) - TRACE_DELAY_S:
        return
    text = f"{lost.n} declared {node} lost {lost.t - since:.3f} s after "
    text += "its election" if witness is leadership.elected else f"{witness.n} had received its renewal"
    timing = timing_fault(trace, [lost.n, witness.n], since - 1.0, lost.t)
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
        if event.get("do") == "register":
            self._lost.pop(((event.n, event.inc), event.text("node")), None)

    def on_lease(self, event: Event) -> None:
        """Record a proposed loss, or check a confirmation."""
        incarnation = (event.n, event.inc)
        if event.get("do") == "lost":
            self._lost[incarnation, event.text("node")] = event
            self.verdict.checked += 1
        elif event.get("do") == "confirm":
            for node, number in renewals(event):
                lost = self._lost.get((incarnation, node))
                if lost is not None:
                    self.verdict.violated(
                        f"{event.n} confirmed renewal {number} of {node} after it had decided to declare it lost",
                        lost,
                        event,
                    )


class Fencing(Rule):
    """On a node, an allocation's fencing tokens only increase, and no attempt that needs a lease starts without one.

    A node with a new data directory has forgotten its tokens. An attempt that was admitted just before a deadline or a
    stop, and is already being terminated, may trace its start slightly later. A provisional epoch fences only itself.
    """

    name = "fencing"
    empty_reason = "nothing ran"

    def __init__(self) -> None:
        super().__init__()
        self._highest: dict[tuple[str, str, int], Event] = {}
        self._granted: dict[str, Event] = {}
        self._expired: dict[str, Event] = {}
        self._admitted: set[tuple[str, str, int]] = set()
        self._installed: dict[str, tuple[int, object]] = {}

    def on_lease(self, event: Event) -> None:
        """Track whether the node's lease has expired. Ignore a late expiry of an older lease."""
        if event.get("do") == "expire":
            granted = self._granted.get(event.n)
            if granted is None or granted.number("deadline_ns") <= event.number("deadline_ns"):
                self._expired[event.n] = event
        elif is_lease_granted(event):
            self._granted[event.n] = event
            self._expired.pop(event.n, None)

    def on_node(self, event: Event) -> None:
        """Forget the tokens of a node that registers with a new data directory. Every replica traces this event."""
        node, index, installation = event.text("node"), event.number("index"), event.get("installation")
        known = self._installed.get(node, (0, installation))
        if event.get("do") != "register" or installation is None or index <= known[0]:
            return
        self._installed[node] = (index, installation)
        if known[1] != installation:
            for key in [key for key in self._highest if key[0] == node]:
                del self._highest[key]

    def on_run(self, event: Event) -> None:
        """Check the token and the lease when an attempt starts."""
        do = event.get("do")
        if do in KERNEL_ACTIONS:
            return
        key, epoch = (event.n, event.text("allocation")), event.number("epoch")
        # An allocation's committed epochs share one highest token. Each provisional epoch has its own.
        floor = (*key, epoch if is_provisional(epoch) else 0)
        if do == "fenced":
            self._admitted.add((*key, epoch))
        elif do == "start":
            self.verdict.checked += 1
            self._check_token(floor, event)
            self._check_lease(key, event)
        if epoch >= self._highest.get(floor, event).number("epoch"):
            self._highest[floor] = event

    def _check_token(self, key: tuple[str, str, int], event: Event) -> None:
        before = self._highest.get(key)
        if before is None or before.number("epoch") < event.number("epoch") or _is_terminating(before, event):
            return
        # The container of the current attempt may restart. The event before that can be lost with its sandboxer.
        has_ended = before.get("do") in ("exit", "finish") and not before.has("awaits_restart")
        is_same_attempt = before.number("epoch") == event.number("epoch")
        is_next_run = is_same_attempt and event.number("restarts") > max(0, before.number("restarts"))
        if is_next_run and not has_ended:
            return
        self.verdict.violated(
            f"{event.n} started {key[1]} under token {event.number('epoch')} after it had seen "
            f"{before.number('epoch')}",
            before,
            event,
        )

    def _check_lease(self, key: tuple[str, str], event: Event) -> None:
        expired = self._expired.get(event.n)
        admitted = (*key, event.number("epoch")) in self._admitted
        if expired is not None and event.get("on_disconnect") == "stop" and not admitted:
            self.verdict.violated(f"{event.n} started {key[1]}, whose lease had expired", expired, event)


def _is_terminating(before: Event, start: Event) -> bool:
    """Return whether the earlier event shows that this same attempt is already being terminated."""
    return before.number("epoch") == start.number("epoch") and before.get("do") in ("stop", "fenced")


class LeaseSurvivesRestart(Rule):
    """A renewal survives a sandboxer restart: a lease never expires at a deadline that was already extended.

    The most recent renewals are exempt, because they may have been lost with the sandboxer.
    """

    name = "lease-survives-restart"
    empty_reason = "no lease expired"

    def __init__(self) -> None:
        super().__init__()
        self._persisted: dict[str, Event] = {}
        """By node, the latest renewal that is old enough to have been persisted."""
        self._last: dict[str, Event] = {}
        self._early: list[tuple[Event, Event]] = []

    def on_lease(self, event: Event) -> None:
        """Record a renewal or check an expiry."""
        last = self._last.get(event.n)
        if last is not None and last.t < event.t - PERSIST_DELAY_S:
            self._persisted[event.n] = last
        if event.get("do") == "expire":
            self.verdict.checked += 1
            renewal = self._persisted.get(event.n)
            if renewal is not None and _extension_ms(renewal, event) > renewal.number("lease_ms") / 2:
                self._early.append((renewal, event))
        elif is_lease_granted(event):
            if last is not None and last.number("registration") != event.number("registration"):
                self._persisted.pop(event.n, None)
            self._last[event.n] = event

    def finish(self, trace: Trace) -> None:
        """Report the violations, except after a pause, when a sandboxer may see the expiry before the renewal."""
        for renewal, expired in self._early:
            if timing_fault(trace, [expired.n], renewal.t, expired.t) is not None:
                self.verdict.retract(f"{expired.n} was paused, or its clock drifted out of bounds")
            else:
                self.verdict.violated(f"{expired.n} expired a lease that had already been renewed", renewal, expired)


def _extension_ms(renewal: Event, expired: Event) -> float:
    return (renewal.number("deadline_ns") - expired.number("deadline_ns")) / 1e6


class NodeLossRateLimit(Rule):
    """A leader declares at most 3 nodes or 20% of all nodes lost per minute, whichever is more.

    Many nodes going silent at once suggests a network fault. Nodes still silent a minute later are exempt from the
    limit.
    """

    name = "node-loss-rate-limit"
    empty_reason = "no node was declared lost"

    def __init__(self) -> None:
        super().__init__()
        self._known: set[str] = set()
        self._lost: dict[Incarnation, dict[str, Event]] = {}
        """By leader, the latest loss event of each node."""

    def on_role(self, event: Event) -> None:
        """Reset the count when the role changes."""
        self._lost.pop((event.n, event.inc), None)

    def on_node(self, event: Event) -> None:
        """Stop counting a node that registers again."""
        if event.get("do") == "register":
            self._known.add(event.text("node"))
            self._lost.get((event.n, event.inc), {}).pop(event.text("node"), None)

    def on_lease(self, event: Event) -> None:
        """Check the rate when a node is declared lost."""
        if event.get("do") != "lost":
            return
        losses = self._lost.setdefault((event.n, event.inc), {})
        losses[event.text("node")] = event
        recent = [lost for lost in losses.values() if _due_s(lost) > event.t - LOSS_WINDOW_S]
        self.verdict.checked += 1
        if len(recent) > LOST_NODES_MAX and 100 * len(recent) > LOST_PERCENT_MAX * len(self._known):
            self.verdict.violated(
                f"{event.n} declared {len(recent)} of {len(self._known)} nodes lost within a minute", *recent
            )


def _due_s(lost: Event) -> float:
    """Return the earliest time at which the node could have been declared lost."""
    required_ms = sum(max(0, lost.number(name)) for name in ("lease_ms", "grace_ms", "delta_ms"))
    return lost.t - (lost.number("silent_ms") - required_ms) / 1000
