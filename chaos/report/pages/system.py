"""Build the parts of a report that show a system under test: its allocations, their logs and its clients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest

from markupsafe import Markup

from chaos.history.check import STDERR_SHOWN
from chaos.history.client_operations import (
    ClientOperation,
    by_client,
    client_operations,
    measured_outages,
    numbered_operations,
)
from chaos.history.jepsen import Verdict
from chaos.history.wording import show
from chaos.report.pages.markup import NOTHING
from chaos.report.pages.members import cited_operations, in_lane_order
from chaos.report.pages.plot import (
    LEFT,
    RIGHT,
    WIDTH,
    Axis,
    Buckets,
    Plot,
    Point,
    Scale,
    Series,
    Span,
    figure,
    label_rows,
    strips,
)
from chaos.report.pages.timeline import Timeline
from chaos.report.story.system import member_updates
from chaos.trace.events import Event
from chaos.trace.members import (
    DOWN_STATES,
    member_histories,
    member_name,
    member_restarts,
    member_roles,
    member_state,
    state_changes,
    usual_holders,
)
from chaos.trace.sentence import duration

LANES_MAX = 24
LINE_CHARACTERS_MAX = 300
ROLE_COLOURS = ("c0", "c2", "c3", "c5")
STATE_COLOURS = {"starting": "c1", "paused": "c4"} | dict.fromkeys(DOWN_STATES, "bad")
OUTCOMES = {"ok": ("ok", "good", 0), "fail": ("fail", "soft", 1), "info": ("outcome unknown", "warn", 2)}
"""The name, colour and track of each outcome."""
OUTCOME_KEYS = (("operation succeeded", "good"), ("operation failed", "soft"), ("outcome unknown", "warn"))
"""The legend. A bare "fail" would seem to describe the grey lanes, or the verdict."""


class SystemReport:
    """The system of one run. Times are seconds on the run's clock.

    Attributes:
        operations: The clients' operations.
        members: The `member` events of each allocation, by its name.
        rarest_role: The role that the fewest members had before the faults, such as the leader's.
    """

    def __init__(self, timeline: Timeline, run: str, verdict: Verdict | None, zero_us: int) -> None:
        trace = timeline.trace
        self._timeline = timeline
        self._zero_us = zero_us
        self.operations = trace.derive(client_operations).get(run, [])
        self._outages = measured_outages(trace, run, verdict).get("", [])
        self.members = {
            member_name(allocation): events
            for (own, allocation), events in trace.derive(member_histories).items()
            if own == run
        }
        self._changes = {
            member_name(allocation): events
            for (own, allocation), events in trace.derive(state_changes).items()
            if own == run
        }
        usual = usual_holders(trace, run)
        self._roles = sorted(
            {role for events in self.members.values() for event in events for role in member_roles(event)}
        )
        self.rarest_role = min(self._roles, key=lambda role: (role not in usual, usual[role]), default="")
        self._affected = numbered_operations(trace, run, verdict.affected if verdict else ())
        updates = trace.derive(member_updates)
        self._restarts = {
            event: "updated" if event in updates else "restarted" for event in trace.derive(member_restarts)
        }
        self._logs: dict[str, list[tuple[float, str]]] = {}
        for event in trace.kind("output"):
            if event.text("run") == run and isinstance(at := event.get("at"), int | float) and 0 < at < 1e12:
                at_s = at - trace.first.ms / 1000 - self._zero_us / 1e6
                line = at_s, event.text("text")[:LINE_CHARACTERS_MAX]
                self._logs.setdefault(member_name(event.text("allocation")), []).append(line)
        self._cited = cited_operations(self.operations, verdict)

    def _s(self, event: Event) -> float:
        """Return an event's time in seconds on the run's clock."""
        return (self._timeline.us(event) - self._zero_us) / 1e6

    def lanes(self, axis: Axis, faults: Sequence[Span], involved: Sequence[str]) -> Markup:
        """Draw each allocation's roles, log lines and client operations under the faults, `involved` ones first."""
        clients = by_client(self.operations)
        names = in_lane_order({*self.members, *clients, *self._logs}, involved)
        if not names:
            return NOTHING
        affected = set(self._affected)
        colours = {role: ROLE_COLOURS[number % len(ROLE_COLOURS)] for number, role in enumerate(self._roles)}
        rows: list[tuple[str, Sequence[Span]]] = []
        for name in names[:LANES_MAX]:
            rows.append((name, self._states(self._changes.get(name, ()), colours, until_s=axis.high or 0)))
            rows += self._detail_rows(name, clients.get(name, []), affected, axis)
        outages = [
            Span(self._s(outage.began), self._s(outage.ended), f"outage {duration(outage.duration_ms)}", "bad")
            for outage in self._outages
        ]
        rows += [("all clients", outages)] if outages else []
        legend = [*colours.items(), *(OUTCOME_KEYS if clients else ())]
        legend += [("violation", "bad")] if self._cited else []
        note = "Roles are probed about once per second. " if self._roles else ""
        note += "Point at a mark to read it, or click to open that moment in the timeline."
        note += " A red operation outside the plot is drawn at its edge." if self._cited else ""
        if len(names) > LANES_MAX:
            note += f" Only the first {LANES_MAX} of {len(names)} allocations are shown."
        return strips("Allocations and clients", axis, rows, legend, note, faults)

    def _detail_rows(
        self, name: str, operations: Sequence[ClientOperation], affected: set[ClientOperation], axis: Axis
    ) -> list[tuple[str, Sequence[Span]]]:
        """Return the labelled rows under an allocation's lane.

        The operations that a violation `affected` get their own row, so that the others do not hide them. The examples
        that the verdict cites take as many rows as their labels need.
        """
        until_s = axis.high or 0
        rows: list[tuple[str, Sequence[Span]]] = []
        # Beside a client's row, the ticks would add little, and push other members off the first screen.
        if not operations and (log_lines := self._logs.get(name)):
            rows.append(("↳ log", [Span(at_s, at_s, text, "soft", track=1) for at_s, text in log_lines]))
        if operations:
            unaffected = [self._operation(operation) for operation in operations if operation not in affected]
            rows.append(("↳ client", unaffected))
        marks = [self._affected_mark(operation, until_s) for operation in operations if operation in affected]
        if marks:
            rows.append(("↳ affected", marks))
        examples = self._violation(name, until_s)
        rows += [("↳ examples", row) for row in label_rows(examples, Scale(axis, (), LEFT, WIDTH - RIGHT))]
        return rows

    def plots(self, axis: Axis, faults: Sequence[Span]) -> list[Markup]:
        """Plot the latency and throughput of the clients' operations, with one series for each outcome.

        An operation appears in the latency plot when it was sent, and counts towards the throughput when it ended.
        """
        until_s, affected = axis.high or 0, set(self._affected)
        visible = [operation for operation in self.operations if 0 <= self._s(operation.sent) <= until_s]
        if not visible or visible[0].is_test_command:
            return []

        def latencies(operations: Iterable[ClientOperation]) -> list[Point]:
            return [
                (self._s(operation.sent), 1000 * (operation.ended.t - operation.sent.t)) for operation in operations
            ]

        buckets = Buckets(0, until_s, len(visible))
        latency, throughput = [], []
        for label, colour, operations in _by_outcome(visible):
            has_succeeded = label in ("read", "write")
            latency.append(Series(label, latencies(operations), "dots" if has_succeeded else "crosses", colour))
            ends_s = [self._s(operation.ended) for operation in operations]
            rates = buckets.rates([end_s for end_s in ends_s if end_s <= until_s])
            throughput.append(Series(label, rates, "area" if label == "write" else "steps", colour))
        marked = latencies(operation for operation in visible if operation in affected)
        latency.append(Series("affected by the violation", marked, "dots", "bad"))
        latency_note = "Each mark is one operation, at the time it was sent. Log scale."
        rate_note = f"Completed operations per second, in steps of {buckets.width_s:.3g} s."
        return [
            figure(Plot("Latency", axis, Axis(log=True, unit="ms"), latency, faults, latency_note, height=160)),
            figure(Plot("Throughput", axis, Axis(unit="/s"), throughput, faults, rate_note, height=120)),
        ]

    def _affected_mark(self, operation: ClientOperation, until_s: float) -> Span:
        span = self._operation(operation)
        return Span(min(max(0, span.start), until_s), min(max(0, span.end), until_s), span.label, "bad", track=1)

    def _states(self, events: Sequence[Event], colours: dict[str, str], until_s: float) -> list[Span]:
        """Return a span for each state of an allocation, labelled with its roles and with any restart."""
        spans = []
        follows_start = False
        for event, following in zip_longest(events, events[1:]):
            roles, state = member_roles(event), member_state(self._timeline.trace, event)
            label = ", ".join(roles) or state
            is_start = event.k == "run" and state == "running"
            if is_start and event.number("restarts") > 0:
                label = f"{label}, restarted on {event.n}"
            elif is_start and following in self._restarts:
                label = f"{label}, {self._restarts[following]} on {event.n}"
            elif event in self._restarts and not follows_start:
                label = f"{label}, {self._restarts[event]} on {event.text('node')}"
            follows_start = is_start
            colour = colours[roles[0]] if roles else STATE_COLOURS.get(state, "soft")
            spans.append(Span(self._s(event), self._s(following) if following else until_s, label, colour))
        return spans

    def _operation(self, operation: ClientOperation) -> Span:
        sent, ended = operation.sent, operation.ended
        outcome, colour, track = OUTCOMES.get(operation.outcome, OUTCOMES["info"])
        key = "" if sent.get("key") is None else f" on {show(sent.get('key'))}"
        label = f"{sent.text('f')} {operation.shown_value}{key}: {outcome} {ended.text('error')}"
        if (stderr := ended.text("stderr")[-STDERR_SHOWN:]) not in label:
            label += f" (stderr: {stderr})"
        return Span(self._s(sent), self._s(ended), label[:LINE_CHARACTERS_MAX], colour, track)

    def _violation(self, client: str, until_s: float) -> list[Span]:
        """Return a numbered span for each of a client's operations that the verdict cites."""

        def clamped(event: Event) -> float:
            return min(max(0, self._s(event)), until_s)

        return [
            Span(clamped(operation.sent), clamped(operation.ended), f"#{number}", "bad cited")
            for number, operation in enumerate(self._cited, 1)
            if operation is not None and operation.client == client
        ]


def _by_outcome(operations: Sequence[ClientOperation]) -> Iterator[tuple[str, str, list[ClientOperation]]]:
    """Yield the label, colour and operations of each series."""
    for outcome, (name, colour, _) in OUTCOMES.items():
        group = [operation for operation in operations if operation.outcome == outcome]
        if outcome == "ok":  # reads that go on must not hide an outage of writes
            yield "read", "c0", [operation for operation in group if not operation.is_write]
            yield "write", colour, [operation for operation in group if operation.is_write]
        else:
            yield name, colour, group
