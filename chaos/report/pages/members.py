"""Lay out the timeline of a system under test: a lane for the faults, and one for each member.

It shares its axis with the timeline of the cluster that hosted the system, so a position means the same time in both.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import zip_longest

from msgspec.structs import replace

from chaos.history.client_operations import ClientOperation, client_operations, numbered_operations
from chaos.history.jepsen import Op, Verdict, pair_calls
from chaos.history.wording import show
from chaos.report.follow.life import Life, Step, life_of
from chaos.report.pages.network import Band, bands
from chaos.report.pages.timeline import OUTCOMES, Bar, Lane, Timeline, assign_rows, natural_key
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.members import (
    member_histories,
    member_name,
    member_restarts,
    member_roles,
    member_starts,
    member_state,
    members_at,
    state_changes,
)
from chaos.verdict.claims import Claim, objections

FAULT_LANE = 0
FAULT_LANE_KINDS = ("fault", "heal", "admin", "test-step")
BULK_KINDS = ("operation", "output")
"""The kinds of a system's events whose number grows with its load."""
LABEL_CHARACTERS_MAX = 300


def has_system(trace: Trace, run: str) -> bool:
    """Return whether a run deployed a system. One that never became ready may have left only logs."""
    return any(event.text("run") == run for event in trace.kind("member", "output"))


def involved_members(trace: Trace, run: str, verdict: Verdict | None, claims: Sequence[Claim]) -> list[str]:
    """Return the members that the violated claims name, and then those that ran the affected operations."""
    named = [claim.member for claim in objections(claims) if claim.status == "violated" and claim.member]
    affected = numbered_operations(trace, run, verdict.affected if verdict else ())
    return list(dict.fromkeys([*named, *(operation.client for operation in affected)]))


def in_lane_order(names: Collection[str], involved: Sequence[str]) -> list[str]:
    """Sort the names of members. Those in `involved` come first, in its order."""
    others = sorted((name for name in names if name not in involved), key=natural_key)
    return [*(name for name in involved if name in names), *others]


class MemberTimeline(Timeline):
    """The events of one run's system.

    Args:
        host: The timeline of the whole trace.
        verdict: The verdict on the clients' history.
        peers: The members that appear in the packet capture.
        events_max: The most operation and log events to keep. The evidence of a violation is kept in any case.
        claims: The run's claims. The members that their violations involve get the first lanes.

    Attributes:
        cited: See `cited_operations`.
        affected: Every operation that the violation affects.
        omitted: The number of events beyond `events_max`.
    """

    def __init__(
        self,
        host: Timeline,
        run: str,
        verdict: Verdict | None,
        peers: Collection[str],
        events_max: int,
        claims: Sequence[Claim] = (),
    ) -> None:
        self.host = host
        self._run = run
        self._operations = host.trace.derive(client_operations).get(run, [])
        histories = host.trace.derive(member_histories)
        self._histories = {allocation: events for (own, allocation), events in histories.items() if own == run}
        self.cited = cited_operations(self._operations, verdict)
        self.affected = numbered_operations(host.trace, run, verdict.affected if verdict else ())

        bulk = [event for event in host.trace.kind(*BULK_KINDS) if event.text("run") == run]
        kept = dict.fromkeys(sorted(bulk, key=self._place)[:events_max])
        for operation in filter(None, (*self.cited, *self.affected)):
            kept |= {operation.sent: None, operation.ended: None}
        self.omitted = len(bulk) - len(kept)
        assertions = [event for event in host.trace.kind("assertion") if event.text("run") == run]
        events = [*kept, *assertions, *self._process_events()]

        names = in_lane_order({*peers, *map(_member_of, events)}, involved_members(host.trace, run, verdict, claims))
        lanes = [Lane("faults", "faults"), *(Lane(name, "member") for name in names)]
        trace = Trace([*events, *host.trace.kind(*FAULT_LANE_KINDS)])
        super().__init__(trace, lanes, [self._place(event) for event in trace.events])
        self.end = host.end
        self.origin_us = host.origin_us

    def _process_events(self) -> Iterable[Event]:
        for events in self._histories.values():
            yield from events
        for event in self.host.trace.kind("run"):
            if event.text("allocation") in self._histories and event.text("do") in ("start", "exit"):
                yield event

    def _place(self, event: Event) -> int:
        """Return an event's position on the axis. Logs are traced when they are collected, long after the fact."""
        written_s = event.get("at") if event.k in ("output", "assertion") else None
        if isinstance(written_s, int | float) and 0 < written_s < 1e12:
            return self.host.place(written_s)
        return self.host.us(event)

    def lane(self, event: Event) -> int:
        """Return the lane of the member that the event is about."""
        return FAULT_LANE if event.k in FAULT_LANE_KINDS else self.number[_member_of(event)]

    def states(self) -> list[Bar]:
        """Build bars for the members' states. `label` has the roles, and `number` identifies that set of roles."""
        numbers = {"": 0}
        bars = []
        for allocation in self._histories:
            events = self.host.trace.derive(state_changes)[self._run, allocation]
            for event, following in zip_longest(events, events[1:]):
                state, roles = member_state(self.host.trace, event), ", ".join(member_roles(event))
                bar = Bar(
                    lane=self.lane(event),
                    start=self.us(event),
                    end=self.us(following) if following else self.end,
                    what=state,
                    first=self.at(event),
                    last=self.at(following),
                    label=roles,
                    number=numbers.setdefault(roles, len(numbers)),
                )
                bars.append(bar)
        return sorted(bars, key=lambda bar: bar.start)

    def lives(self) -> list[Life]:
        """Return the life of each member: its changes of state and role, and the faults that kept it from running."""
        steps: dict[int, list[Step]] = {}
        events = self.trace.events
        for bar in self.states():
            text = f"{self.lanes[bar.lane].name} was seen {bar.what}{f' as {bar.label}' if bar.label else ''}."
            steps.setdefault(bar.lane, []).append(Step(events[bar.first], text))
        for band in self.bands():
            for lane in dict.fromkeys(lane for link in band.links for lane in link) if band.first >= 0 else ():
                steps.setdefault(lane, []).append(Step(events[band.first], f"Its links changed: {band.label}."))
        for bar in self.absences():
            steps.setdefault(bar.lane, []).append(Step(events[bar.first], f"The fault {bar.what} hit it."))
        return [life_of("node", self.lanes[lane].name, own) for lane, own in steps.items()]

    def restarts(self) -> list[int]:
        """Return the positions of the events at which members restarted."""
        starts = self.host.trace.derive(member_starts)
        polled = [starts.get(event, event) for event in self.host.trace.derive(member_restarts)]
        # Polling misses the restarts of a member that crashes again at once.
        quick = [
            event for event in self.trace.kind("run") if event.text("do") == "start" and event.number("restarts") > 0
        ]
        return sorted({self.at(event) for event in (*polled, *quick) if id(event) in self.position})

    def absences(self) -> list[Bar]:
        """Build bars for the times in which a fault kept a member from running."""
        bars = []
        for fault in self.host.trace.derive(fault_intervals):
            effect = fault.node_effect
            if not (what := fault.absence):
                continue
            stopped = [allocation for allocation in self._histories if fault.touches(allocation)]
            if effect.powered_off or effect.frozen:  # workloads outlive a mere kill or pause of their agent
                members = members_at(self.host.trace, fault.fault, fault.fault.ms)
                stopped += [allocation for allocation, event in members.items() if fault.touches(event.text("node"))]
            start, end = self.us(fault.fault), self.us(fault.heal) if fault.heal else self.end
            lanes = [self.number[member_name(allocation)] for allocation in stopped if allocation in self._histories]
            bars += [Bar(lane, start, end, what, self.at(fault.fault), self.at(fault.heal)) for lane in lanes]
        return sorted(bars, key=lambda bar: bar.start)

    def bands(self) -> list[Band]:
        """Build a band for every fault, with the members' lanes as its sides and links."""
        events = self.host.trace.events
        return [
            replace(band, first=self.position.get(id(events[band.first]), -1)) for band in bands(self.host, self.number)
        ]

    def test_steps(self) -> list[Bar]:
        """Build a bar in the fault lane for the test that drove the run, and for each of its steps."""
        bars: dict[int, Bar] = {}
        for event in (event for event in self.trace.kind("test-step") if event.text("run") == self._run):
            step, status = event.number("step"), event.text("status")
            if status == "began":
                label = event.text("text")[:LABEL_CHARACTERS_MAX]
                bars[step] = Bar(FAULT_LANE, self.us(event), self.end, "step", self.at(event), -1, label)
            elif step in bars:
                what = "failed step" if status == "failed" else "step"
                bars[step] = replace(bars[step], end=self.us(event), last=self.at(event), what=what)
        return list(bars.values())

    def operations(self) -> list[Bar]:
        """Build a bar for each client operation. `number` is its number in the verdict's table, or 0."""
        numbers = {operation: number for number, operation in enumerate(self.cited, 1)}
        affected = set(self.affected)
        bars = [
            Bar(
                lane=self.lane(operation.sent),
                start=self.us(operation.sent),
                end=self.us(operation.ended),
                what="affected" if operation in affected else OUTCOMES.get(operation.outcome, "unknown"),
                first=self.at(operation.sent),
                last=self.at(operation.ended),
                label=_label(operation),
                number=numbers.get(operation, 0),
            )
            for operation in self._operations
            if id(operation.sent) in self.position and id(operation.ended) in self.position
        ]
        return assign_rows(bars)


def fault_bars(faults: Sequence[Band], steps: Sequence[Bar]) -> list[Bar]:
    """Build the bars of the fault lane. Concurrent faults get a row each, so that all their names can be read."""
    bars = [Bar(FAULT_LANE, band.start, band.end, "fault", band.first, -1, band.label) for band in faults]
    return assign_rows([*bars, *steps])


def _member_of(event: Event) -> str:
    return member_name(event.text("node" if event.k == "operation" else "allocation"))


def _label(operation: ClientOperation) -> str:
    value = (operation.sent if operation.is_write else operation.ended).get("value")
    function = operation.sent.text("f")
    return (function if value is None else f"{function} {operation.shown_value}")[:LABEL_CHARACTERS_MAX]


def cited_operations(operations: Sequence[ClientOperation], verdict: Verdict | None) -> list[ClientOperation | None]:
    """Return the operations that a verdict shows, in its order. None stands for one that the trace lacks."""
    if verdict is None:
        return []
    return [_find_operation(operations, call.invocation) for call in pair_calls(verdict.operations)]


def _find_operation(operations: Sequence[ClientOperation], invocation: Op) -> ClientOperation | None:
    """Return the traced operation that corresponds to an invocation in the clients' history, or None."""
    own = [operation for operation in operations if operation.sent.get("process") == invocation.process]
    exact = next((operation for operation in own if operation.sent.get("time") == invocation.time), None)
    if exact is not None or invocation.time is None:
        return exact
    # The warm-up is traced before the clients' clock starts, so its events have no time. Later ones reveal that clock.
    timed = (operation.sent for operation in operations if 0 <= operation.sent.number("time") < 1 << 63)
    origin_s = next((sent.t - sent.number("time") / 1e9 for sent in timed), 0)
    invoked_s = origin_s + invocation.time / 1e9
    alike = [
        operation
        for operation in own
        if operation.sent.get("time") is None and operation.sent.text("f") == invocation.f
        if show(operation.sent.get("value")) == show(invocation.value)
    ]
    return min(alike, key=lambda operation: abs(operation.sent.t - invoked_s), default=None)
