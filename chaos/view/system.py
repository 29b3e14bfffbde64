"""Build the parts of a report that show a system under test: its allocations, their logs and its clients."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest

from markupsafe import Markup

from chaos.explain.sentence import duration
from chaos.history.check import STDERR_SHOWN
from chaos.history.jepsen import Verdict
from chaos.history.wording import show
from chaos.trace.events import Event
from chaos.trace.members import member_histories, member_name, member_restarts, member_roles
from chaos.trace.operations import ClientOperation, by_client, client_operations, measured_outages
from chaos.view.markup import NOTHING
from chaos.view.members import cited_operations
from chaos.view.plot import Axis, Span, strips
from chaos.view.timeline import Timeline

LANES_MAX = 24
LINE_CHARACTERS_MAX = 300
ROLE_COLOURS = ("c0", "c2", "c3", "c5")
STATE_COLOURS = {"starting": "c1", "paused": "c4", "exited": "bad"}
OUTCOMES = {"ok": ("ok", "good", 0), "fail": ("fail", "soft", 1), "info": ("outcome unknown", "warn", 2)}
"""The name, colour and track of each outcome."""


class SystemReport:
    """The system of one run. Times are seconds on the run's clock.

    Attributes:
        operations: The clients' operations.
        members: The `member` events of each allocation, by its name.
    """

    def __init__(self, timeline: Timeline, run: str, verdict: Verdict | None, zero_us: int) -> None:
        trace = timeline.trace
        self._timeline = timeline
        self._zero_us = zero_us
        self.operations = trace.derive(client_operations).get(run, [])
        self._outages = trace.derive(measured_outages).get(run, {}).get("", [])
        self.members = {
            member_name(allocation): events
            for (own, allocation), events in trace.derive(member_histories).items()
            if own == run
        }
        self._restarts = trace.derive(member_restarts)
        self._logs: dict[str, list[tuple[float, str]]] = {}
        for event in trace.kind("output"):
            if event.text("run") == run and isinstance(at := event.get("at"), int | float) and 0 < at < 1e12:
                at_s = at - trace.first.ms / 1000 - self._zero_us / 1e6
                line = at_s, event.text("text")[:LINE_CHARACTERS_MAX]
                self._logs.setdefault(member_name(event.text("allocation")), []).append(line)
        self._cited = cited_operations(self.operations, verdict)

    def _s(self, event: Event) -> float:
        return (self._timeline.us(event) - self._zero_us) / 1e6

    def _names(self) -> list[str]:
        names = {*self.members, *by_client(self.operations), *self._logs}
        return sorted(names, key=lambda name: (len(name), name))

    def lanes(self, axis: Axis, faults: Sequence[Span]) -> Markup:
        """Draw each allocation's roles, log lines and client operations under the faults."""
        clients, names = by_client(self.operations), self._names()
        if not names:
            return NOTHING
        member_events = (event for events in self.members.values() for event in events)
        seen = {role for event in member_events for role in member_roles(event)}
        colours = {role: ROLE_COLOURS[number % len(ROLE_COLOURS)] for number, role in enumerate(sorted(seen))}
        rows: list[tuple[str, Sequence[Span]]] = []
        for name in names[:LANES_MAX]:
            ticks = [Span(at_s, at_s, text, "soft", track=1) for at_s, text in self._logs.get(name, ())]
            operations = [
                self._operation(operation) for operation in clients.get(name, ()) if self._s(operation.ended) >= 0
            ]
            rows.append((name, self._states(self.members.get(name, ()), colours, axis.high or 0)))
            rows += [("↳ log", ticks)] if ticks else []
            rows += [("↳ client", operations + self._violation(name, axis.high or 0))] if operations else []
        outages = [
            Span(self._s(outage.began), self._s(outage.ended), f"outage {duration(outage.duration_ms)}", "bad")
            for outage in self._outages
        ]
        rows += [("all clients", outages)] if outages else []
        legend = [*colours.items(), *((name, colour) for name, colour, _ in OUTCOMES.values() if clients)]
        legend += [("example of the violation", "bad")] if self._cited else []
        note = "Roles are probed about once per second. Point at an operation or a log line to read it."
        note += " A numbered operation outside the plot is drawn at its edge." if self._cited else ""
        if len(names) > LANES_MAX:
            note += f" Only the first {LANES_MAX} of {len(names)} allocations are shown."
        return strips("Allocations and clients", axis, rows, legend, note, faults)

    def _states(self, events: Sequence[Event], colours: dict[str, str], until_s: float) -> list[Span]:
        spans = []
        for event, following in zip_longest(events, events[1:]):
            roles, state = member_roles(event), event.text("state")
            label = ", ".join(roles) or state
            if event in self._restarts:
                label = f"restarted on {event.text('node')}: {label}"
            colour = colours[roles[0]] if roles else STATE_COLOURS.get(state, "soft")
            spans.append(Span(self._s(event), self._s(following) if following else until_s, label, colour))
        return spans

    def _operation(self, operation: ClientOperation) -> Span:
        sent, ended = operation.sent, operation.ended
        outcome, colour, track = OUTCOMES.get(operation.outcome, OUTCOMES["info"])
        value = (sent if operation.is_write else ended).get("value")
        label = f"{sent.text('f')} {show(value)} on {show(sent.get('key'))}: {outcome} {ended.text('error')}"
        if (stderr := ended.text("stderr")[-STDERR_SHOWN:]) not in label:
            label += f" (stderr: {stderr})"
        return Span(self._s(sent), self._s(ended), label[:LINE_CHARACTERS_MAX], colour, track)

    def _violation(self, client: str, until_s: float) -> list[Span]:
        def clamped(event: Event) -> float:
            return min(max(0, self._s(event)), until_s)

        return [
            Span(clamped(operation.sent), clamped(operation.ended), f"#{number}", "bad cited")
            for number, operation in enumerate(self._cited, 1)
            if operation is not None and operation.client == client
        ]
