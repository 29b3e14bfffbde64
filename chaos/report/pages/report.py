"""Build the part of the page above the timeline: verdict, summary, network drawings, plots, metrics and invariants.

This module computes the values, and ``templates/report.html`` lays them out. The result is readable without scripts.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

from markupsafe import Markup
from msgspec import Struct
from msgspec.structs import replace

from chaos.checkers import CHECKERS, Finding
from chaos.history.wording import COLUMNS, operation_rows
from chaos.report.follow.allocations import allocation_lives
from chaos.report.follow.life import Life
from chaos.report.follow.lives import count_outcomes, writes_in_doubt
from chaos.report.pages.cluster_size import describe_size
from chaos.report.pages.markup import NOTHING, render_template
from chaos.report.pages.members import involved_members
from chaos.report.pages.moves import moved_allocations
from chaos.report.pages.network import Period, bands, describe, describe_members, drawing, periods
from chaos.report.pages.plot import COLOURS, Axis, Buckets, Plot, Point, Series, Span, figure, strips
from chaos.report.pages.system import SystemReport
from chaos.report.pages.timeline import Timeline, roles
from chaos.report.story.headlines import Headline, headlines
from chaos.report.story.system import describe_lasting_failures
from chaos.scenario.results import RunResult
from chaos.scenario.schema import MINIMUMS
from chaos.trace.clients.http_requests import http_requests
from chaos.trace.clients.outages import Outage, outages, outages_by_side
from chaos.trace.clients.writes import WRITES, Write, load_note, measured_writes, percentile_ms, writes
from chaos.trace.clock import never_started, run_clock, run_since_s
from chaos.trace.events import Event, Trace
from chaos.trace.members import member_roles, system_run
from chaos.trace.reachability import by_failed_direction, failed_direction
from chaos.trace.sentence import duration, pluralise, wall_time
from cluster.trace_codes import NoteCode

AFTER_LOAD_S = 5
DRAWINGS_MAX = 6
SIDES_MAX = 12
LISTED_MAX = 100
OUTAGE_LABELS_MAX = 3
PERIODS_MAX = 12
PERIOD_MIN_S = 0.1

_OUTCOMES = {False: "violated", True: "held", None: "not checked"}
_TILES = (
    ("client_availability_pct", "Operations that succeeded under load"),
    ("client_unavailable_ms", "Longest full write outage under load"),
    ("client_recovery_ms", "Writes resumed after heal"),
    ("http_failed", "HTTP failures"),
    ("http_p99_ms", "HTTP p99"),
    ("unavailable_ms", "Longest full outage"),
    ("recovery_ms", "Recovery after heal"),
    ("write_p50_ms", "Median write"),
    ("write_p99_ms", "p99 write"),
    ("elections", "Elections"),
    ("acked", "Writes acknowledged"),
    ("acked_lost", "Of those, lost"),
    ("acked_provisional", "Of those, provisional"),
)


class _Violation(Struct, frozen=True):
    finding: Finding
    invariant: str
    ref: str
    """The event at which the invariant was first violated, or ""."""
    at_s: float


class _Metric(Struct, frozen=True):
    """A metric and its budget with their unit. Each is "" if there is none."""

    name: str
    value: str
    budget: str
    is_missed: bool


class _Drawing(Struct, frozen=True):
    svg: Markup
    label: str
    caption: str
    start_s: float
    end_s: float
    extent: str


class _WriteCounts(Struct, frozen=True):
    sent: int
    acknowledged: int
    median: str


class _PeriodRow(Struct, frozen=True):
    start_s: float
    end_s: float
    faults: str
    groups: list[_WriteCounts]
    """All clients, and then each side."""


class _PeriodTable(Struct, frozen=True):
    columns: list[str]
    rows: list[_PeriodRow]
    total: int


def violations(timeline: Timeline, findings: Iterable[Finding]) -> list[tuple[Finding, Event | None]]:
    """Return the violated invariants, earliest first, each with the event at which it was first violated."""
    violated = [finding for finding in findings if finding.ok is False]
    events = {event.ref: event for event in timeline.trace.events} if violated else {}
    found = [(finding, events.get(finding.at or next(iter(finding.refs), ""))) for finding in violated]
    return sorted(found, key=lambda pair: math.inf if pair[1] is None else pair[1].hlc)


def run_headlines(trace: Trace, result: RunResult | None, findings: Sequence[Finding]) -> list[Headline]:
    """Summarise the run of `result`, or else the whole trace."""
    if result is None:
        return headlines(trace, findings, since_s=run_since_s(trace, "", None))
    since_s = run_since_s(trace, result.run, result.started_s)
    return headlines(trace, findings, since_s=since_s, run=result.run, history=result.history, follows_verdict=True)


class Report:
    """The report of one run. Times are seconds on the run's clock, as in the timeline and the story.

    Attributes:
        until_s: The end of the plots. They start at 0, although a long-lived cluster's trace holds earlier events.
    """

    def __init__(self, timeline: Timeline, result: RunResult | None, findings: Sequence[Finding]) -> None:
        self._timeline = timeline
        self._trace = timeline.trace
        self._result = result
        self._findings = findings
        self._violations = violations(timeline, findings)
        self._leaders = [bar for bar in roles(timeline) if bar.what == "leader"]
        self._run = result.run if result is not None else ""
        # The run's time 0 is needed twice: as an offset on the timeline, and as an event that gives the date.
        self._zero_us = timeline.zero_us(self._run)
        clock = run_clock(self._trace, self._run)
        first = [self._trace.first] if self._trace.events else []
        self._started = [clock.zero] if clock else first
        stopped = load_note(self._trace, self._run, NoteCode.LOAD_STOPPED) if self._run else None
        stopped_s = self._s(stopped) if stopped else self._seconds(timeline.end)
        self._writes = measured_writes(self._trace, self._run) if self._run else self._trace.derive(writes)
        # The ID of the run if it tested a `[system]`, or else "". Without a result, it is the last run that did.
        system = system_run(self._trace, self._run)
        history = result.history if result is not None else None
        self._system = SystemReport(timeline, system or self._run, history, self._zero_us)
        has_system = bool(system) or (result is not None and result.has_system)
        self._system_only = has_system and not any(write.run for write in self._writes)
        ends = [*(write.ended for write in self._writes), *(operation.ended for operation in self._system.operations)]
        self.until_s = max([stopped_s, *(self._s(end) for end in ends if end)])
        if self._system.operations:  # minutes of repeated final reads would squeeze the faults into a corner
            self.until_s = min(self.until_s, stopped_s + max(stopped_s, AFTER_LOAD_S))
        self._axis = Axis(low=0, high=self.until_s, unit="s")
        self._faults = self._visible(
            Span(self._seconds(band.start), self._seconds(band.end), band.label, "c4" if band.process else "warn")
            for band in bands(timeline)
        )

    def html(self, title: str) -> Markup:
        """Return the report."""
        result = self._result
        states, metrics = self._link_states(), self._metrics()
        network_remark = "Green: works. Amber: degraded, or works only along the arrow. Dotted: cut."
        if len(states) > DRAWINGS_MAX:
            network_remark += f" The timeline shows {pluralise(len(states) - DRAWINGS_MAX, 'more state')}."
        involved = involved_members(self._trace, self._run, result.history, result.claims) if result else []
        lanes, http_plot = self._system.lanes(self._axis, self._faults, involved), self._users()
        plots = [] if self._system_only else self._plots()
        picture = next(filter(None, (lanes, http_plot, *plots)), NOTHING)
        doubts = [] if self._system_only else writes_in_doubt(self._trace, self._run)
        moves = [] if self._system_only else self._moves()
        return render_template(
            "report.html",
            title=title,
            result=result,
            facts=self._facts(),
            lesson=result.lesson if result and not never_started(self._trace, self._run) else "",
            history_columns=("", *COLUMNS),
            history_rows=operation_rows(result.history.operations) if result and result.history else (),
            violations=[self._violation(finding, event) for finding, event in self._violations],
            tiles=_tiles(metrics, result, describe_lasting_failures(self._trace, self._run)) if result else (),
            headlines=run_headlines(self._trace, result, self._findings),
            network_states=len(states),
            drawings=[drawn for state in states[:DRAWINGS_MAX] for drawn in self._drawings(state)],
            network_remark=network_remark,
            has_members=bool(lanes),
            picture=picture,
            client_plots=self._system.plots(self._axis, self._faults),
            plots=[plot for plot in (http_plot, *plots) if plot and plot is not picture],
            origin="run" if self._zero_us else "trace",
            doubts=[(self._s(doubt.attempt.sent), doubt) for doubt in doubts[:LISTED_MAX]],
            doubts_total=len(doubts),
            doubt_outcomes=count_outcomes(doubts),
            moves=moves[:LISTED_MAX],
            moves_total=len(moves),
            periods=self._by_period(),
            metrics=list(metrics.values()),
            coverage=[name for name, is_reached in result.sometimes.items() if is_reached] if result else (),
            findings={
                word: [finding for finding in self._findings if finding.ok is ok] for ok, word in _OUTCOMES.items()
            },
        )

    def _moves(self) -> list[Life]:
        """Return the lives of the allocations that moved, unless they were over before the run."""
        lives = self._trace.derive(allocation_lives).values()
        return [life for life in lives if life.outcome and self._s(life.steps[-1].event) >= 0]

    def _s(self, event: Event) -> float:
        """Return an event's time in seconds on the run's clock."""
        return self._seconds(self._timeline.us(event))

    def _seconds(self, axis_us: int) -> float:
        return (axis_us - self._zero_us) / 1e6

    def _visible(self, spans: Iterable[Span]) -> list[Span]:
        return [span for span in spans if span.end >= 0 and span.start <= self.until_s]

    def _facts(self) -> list[str]:
        since = next(iter(self._started), None)
        facts = [describe_size(self._timeline, kind, since) for kind in ("replica", "agent")]
        if self._system.members or self._system_only:  # a system may have replicas of its own
            facts = [f"hosted by Skerry with {' and '.join(facts)}"]
        if (result := self._result) is not None:
            facts += [f"{result.backend} backend" if result.backend else "", f"seed {result.seed}"]
            facts += [f"{name} = {value}" for name, value in (result.params | result.settings).items()]
        facts += [wall_time(event) for event in self._started if not result or result.backend != "sim"]
        return list(filter(None, facts))

    def _violation(self, finding: Finding, event: Event | None) -> _Violation:
        ref, at_s = (event.ref, self._s(event)) if event else ("", 0.0)
        return _Violation(finding, _invariant(finding.name), ref, at_s)

    def _link_states(self) -> list[list[Period]]:
        """Group the periods of impaired links by their state, so that a repeated state is drawn once."""
        states: dict[str, list[Period]] = {}
        for period in periods(self._timeline):
            if period.end >= self._zero_us:
                states.setdefault(period.label, []).append(period)
        return list(states.values())

    def _drawings(self, occurrences: Sequence[Period]) -> list[_Drawing]:
        """Draw a state of the network: once for its control links, and once for the links between workloads."""
        period = occurrences[0]
        start_s, end_s = self._seconds(period.start), self._seconds(period.end)
        extent = duration(1000 * (end_s - start_s))
        if len(occurrences) > 1:
            extent += f", and {pluralise(len(occurrences) - 1, 'more time')}"
        views = []
        if period.members.links:
            views.append((period.members, describe_members(period.members), *self._roles(period)))
        if period.phase.links:
            views.append((period.phase, describe(self._timeline, period.phase), *self._leadership(period)))
        return [
            _Drawing(drawing(phase, filled, label), label, caption, start_s, end_s, extent)
            for phase, label, filled, caption in views
        ]

    def _roles(self, period: Period) -> tuple[list[str], str]:
        """Return the allocations that had the run's rarest role at the end of a period, and a caption."""
        holders: dict[str, list[str]] = {}
        for name, events in self._system.members.items():
            earlier = [event for event in events if self._timeline.us(event) <= period.end]
            for role in member_roles(earlier[-1]) if earlier else ():
                holders.setdefault(role, []).append(name)
        if not holders:
            return [], "Links between workloads."
        at = f"at {self._seconds(period.end):.1f} s"
        told = " ".join(f"Seen as {role} {at}: {', '.join(names)}." for role, names in holders.items())
        rarest = self._system.rarest_role
        return holders.get(rarest, []), f"Links between workloads. {told} Filled: {rarest}."

    def _leadership(self, period: Period) -> tuple[list[str], str]:
        """Return the leaders at the end of a period, and a caption."""
        phase = period.phase

        def leaders(us: int) -> list[str]:
            return [self._timeline.lanes[bar.lane].name for bar in self._leaders if bar.start < us <= bar.end]

        before, after = (" and ".join(leaders(us)) or "none" for us in (period.start, period.end))
        text = f"Leader: {before} at the start, {after} at the end."
        last_leaders = leaders(period.end)
        without = [name for name in phase.voters if not phase.reaches_majority(name)]
        apart = [
            name for name in phase.voters if not any(phase.connected(name, leader) for leader in last_leaders or [name])
        ]
        if without:
            for verb, names in by_failed_direction(without, lambda name: failed_direction(phase, name)).items():
                text += f" Cannot {verb} a majority: {', '.join(names)}."
        elif apart:
            text += " Every replica reaches a majority."
            groups = by_failed_direction(apart, lambda name: failed_direction(phase, name, last_leaders[-1]))
            for verb, names in groups.items():
                text += f" Cannot {verb} the leader: {', '.join(names)}."
        if phase.routes:
            text += (
                f" Traffic is relayed by {', '.join(sorted({name for via in phase.routes.values() for name in via}))}."
            )
        if filled := leaders(period.end):
            text += f" Filled: the leader at {self._seconds(period.end):.1f} s."
        return filled, text

    def _users(self) -> Markup:
        """Plot the HTTP requests that went through the gateway."""
        by_error: dict[str, list[Point]] = {}
        for request in self._trace.derive(http_requests):
            if self._result is None or request.run == self._result.run:
                sent_s = self._s(request.event) - request.latency_ms / 1000
                by_error.setdefault(request.error, []).append((sent_s, request.latency_ms))
        if not by_error:
            return NOTHING
        series = [
            Series(
                f"{error or 'succeeded'} ({len(points)})",
                points,
                "crosses" if error else "dots",
                "bad" if error else "good",
            )
            for error, points in sorted(by_error.items())
        ]
        note = "Each mark is one request through the gateway, at the time it was sent, with its latency. Log scale."
        return figure(Plot("HTTP requests", self._axis, Axis(log=True, unit="ms"), series, self._faults, note, 160))

    def _plots(self) -> list[Markup]:
        """Return the plots of Skerry's own clients and replicas. The one that best shows what happened is first."""
        rates = [figure(self._latency()), figure(self._throughput())] if self._writes else []
        has_outage = any(self._outages(found) for found in self._trace.derive(outages_by_side).values())
        has_election = any(0 < self._seconds(bar.start) <= self.until_s for bar in self._leaders)
        strip = self._availability()
        moves = moved_allocations(self._timeline, self._axis, self._marks(), self._seconds)
        plots = [strip, moves, *rates] if has_outage or has_election else [moves, *rates, strip]
        return list(filter(None, [*plots, self._election_timeout()]))

    def _marks(self) -> list[Span]:
        """Return the faults and the first violation, which are drawn behind a plot."""
        violation = [Span(self._s(at), self._s(at), "first violation", "bad") for _, at in self._violations[:1] if at]
        return [*self._faults, *self._visible(violation)]

    def _latency(self) -> Plot:
        """Plot the latency of every request over time, with the faults and the first violation behind it."""
        series = [
            self._failed_writes(phase="info", name="outcome unknown", colour="bad"),
            self._failed_writes(phase="fail", name="rejected", colour="soft"),
            *self._acknowledged_writes(),
            Series("read or lock", self._read_latencies(), style="dots", colour="c5"),
        ]
        note = "Each dot is one request, at the time it was first sent, and includes its retries. Log scale."
        # A latency near zero would stretch the logarithmic axis over many empty decades.
        fastest_ms = min((ms for line in series for _, ms in line.points if ms is not None), default=1)
        axis = Axis(log=True, unit="ms", low=0.1 if fastest_ms < 0.1 else None)
        return Plot("Latency", x=self._axis, y=axis, series=series, spans=self._marks(), note=note, height=200)

    def _write_latencies(self, sent: Iterable[Write]) -> list[Point]:
        return [(self._s(write.first), write.latency_ms) for write in sent]

    def _failed_writes(self, *, phase: str, name: str, colour: str) -> Series:
        failed = [write for write in self._first_attempts() if write.ended and write.ended.text("ph") == phase]
        return Series(f"{name} ({len(failed)})", self._write_latencies(failed), style="crosses", colour=colour)

    def _acknowledged_writes(self) -> list[Series]:
        """Return a series for each side's acknowledged writes, or a single one if the sides are not compared."""
        acknowledged = [write for write in self._writes if write.acknowledged]
        by_side = []
        for number, side in enumerate(_sides_to_compare(acknowledged)):
            points = self._write_latencies(write for write in acknowledged if write.side == side)
            by_side.append(Series(f"write via {side}", points, style="dots", colour=f"c{number}"))
        return by_side or [Series("write", self._write_latencies(acknowledged), style="dots")]

    def _read_latencies(self) -> list[Point]:
        """Return a point for each of the run's successful requests other than writes."""
        points: list[Point] = []
        for event in self._trace.kind("op"):
            if event.text("ph") != "ok" or event.text("op") in WRITES or not event.text("id").startswith(self._run):
                continue
            ended_s, latency_ms = self._s(event), event.get("latency_ms")
            if 0 <= ended_s <= self.until_s and isinstance(latency_ms, int | float):
                points.append((ended_s - latency_ms / 1000, latency_ms))
        return points

    def _first_attempts(self) -> list[Write]:
        return [write for write in self._writes if not write.is_retry]

    def _throughput(self) -> Plot:
        first_s = self._s(self._writes[0].sent)
        buckets = Buckets(first_s, self.until_s, len(self._writes))

        def rate(acknowledged: bool) -> list[Point]:
            ends = [write.ended for write in self._writes if write.ended and write.acknowledged == acknowledged]
            return buckets.rates([self._s(end) for end in ends])

        series = [Series("acknowledged", rate(True), "area", "good"), Series("failed", rate(False), "steps", "bad")]
        # The longest outages come first, and only they get labels.
        gaps = sorted(self._outages(self._trace.derive(outages), "outage"), key=lambda gap: gap.start - gap.end)
        spans = [
            *self._faults,
            *gaps[:OUTAGE_LABELS_MAX],
            *(replace(gap, label="") for gap in gaps[OUTAGE_LABELS_MAX:]),
        ]
        note = f"Writes per second from all clients, in steps of {buckets.width_s:.3g} s."
        if gaps:
            note += " An outage lasts from the first write that fails or stalls until the last one stops waiting."
        return Plot("Throughput", self._axis, Axis(unit="/s"), series, spans, note, 120)

    def _outages(self, found: Iterable[Outage], word: str = "") -> list[Span]:
        return self._visible(
            Span(self._s(outage.began), self._s(outage.ended), f"{word} {duration(outage.duration_ms)}".strip(), "bad")
            for outage in found
            if self._run in ("", outage.run)
        )

    def _availability(self) -> Markup:
        """Draw strips that show when each replica led, and when writes were served.

        A side is a group of clients that use the same replicas. Each gets a strip, because a partition can cause an
        outage for one side while the cluster as a whole stays available.
        """
        rows = [*self._leader_rows(), *self._service_rows()]
        legend = [("writes succeed", "good"), ("outage", "bad")] if self._writes else []
        groups = self._result.sides if self._result is not None else {}
        note = " ".join(f"Side {side} uses {', '.join(names)}." for side, names in groups.items() if names != (side,))
        if not rows and not self._faults:
            return NOTHING
        return strips("Leadership and availability", self._axis, rows, legend, note, self._marks())

    def _leader_rows(self) -> Iterator[tuple[str, Sequence[Span]]]:
        """Yield the label and the terms of each replica that led during the run."""
        for name in self._trace.voters:
            terms = self._visible(
                Span(self._seconds(bar.start), self._seconds(bar.end), f"term {bar.number}", "c0")
                for bar in self._leaders
                if bar.lane == self._timeline.number[name]
            )
            if terms:
                yield f"{name} leads", terms

    def _service_rows(self) -> Iterator[tuple[str, Sequence[Span]]]:
        """Yield the label and the periods of service and outage for all clients, and for each of several sides."""

        def periods(sent: Sequence[Write], down: list[Span]) -> Sequence[Span]:
            # Availability is known only while clients were writing.
            return _with_service(down, self._s(sent[0].sent), self._s(sent[-1].sent))

        if self._writes:
            yield "overall", periods(self._writes, self._outages(self._trace.derive(outages)))
        sides = sorted({write.side for write in self._writes if write.side})
        if len(sides) > 1:
            by_side = self._trace.derive(outages_by_side)
            for side in sides[:SIDES_MAX]:
                via_side = [write for write in self._writes if write.side == side]
                yield f"via {side}", periods(via_side, self._outages(by_side[side]))

    def _election_timeout(self) -> Markup:
        """Plot each replica's election timeout, if any of them changed during the run."""
        steps: dict[str, list[Point]] = {}
        changed = False
        for event in self._trace.kind("store", "note"):
            adapted = event.k == "note" and event.text("waits") == "election"
            if event.k == "note" and not adapted:
                continue
            ms = event.number("election_ms") if event.k == "store" else event.number("timeout_ms")
            if ms > 0 and self._s(event) <= self.until_s:
                # Of the values from before the run, only the last is kept.
                earlier = steps.get(event.n, []) if self._s(event) > 0 else []
                steps[event.n] = [*earlier, (self._s(event), ms)]
                changed |= adapted and self._s(event) >= 0
        if not changed:
            return NOTHING
        series = [Series(name, [*steps[name], (self.until_s, steps[name][-1][1])], "steps") for name in sorted(steps)]
        values = [ms for found in steps.values() for _, ms in found if ms is not None]
        note = (
            f"It ranged from {duration(min(values))} to {duration(max(values))}. "
            "A replica raises its timeout when responses are slow, "
            "so that it does not mistake a slow leader for a dead one."
        )
        shades = [replace(span, label="") for span in self._faults]
        return figure(Plot("Election timeout", self._axis, Axis(unit="ms"), series, shades, note, 110))

    def _by_period(self) -> _PeriodTable:
        """Tabulate each side's writes between consecutive faults and heals.

        The same faults are active throughout a period. A write counts once, in the period in which its first attempt
        ended, so that a successful retry does not hide a failure.
        """
        edges = {0, self.until_s, *(edge for span in self._faults for edge in (span.start, span.end))}
        inside = sorted(edge for edge in edges if 0 <= edge <= self.until_s)
        # Faults that begin together are traced a moment apart. Such a gap gets no row.
        spans = [(start, end) for start, end in pairwise(inside) if end - start >= PERIOD_MIN_S]
        sides = _sides_to_compare(self._writes)
        rows = []
        for start, end in spans[:PERIODS_MAX] if self._writes else ():
            ended = [write for write in self._first_attempts() if write.ended and start < self._s(write.ended) <= end]
            active = "; ".join(span.label for span in self._faults if span.start <= start and end <= span.end)
            groups = [ended, *([write for write in ended if write.side == side] for side in sides)]
            rows.append(_PeriodRow(start, end, active, list(map(_count_writes, groups))))
        columns = ["Period", "Fault", "All clients", *(f"Via {side}" for side in sides)]
        return _PeriodTable(columns, rows, len(spans))

    def _metrics(self) -> dict[str, _Metric]:
        """Return the metrics that were measured or have a budget, by name."""
        if (result := self._result) is None:
            return {}
        metrics = {}
        for name in result.metrics | result.budget:
            value, limit = result.metrics.get(name), result.budget.get(name)
            if value is not None or limit is not None:
                metrics[name] = _Metric(
                    name, _quantity(name, value), _quantity(name, limit), _misses(name, value, limit)
                )
        return metrics


def _tiles(metrics: dict[str, _Metric], result: RunResult, lasting_failures: str) -> list[tuple[str, _Metric, str]]:
    """Return the main metrics, each with its label and a remark, which may be empty."""
    hidden = ("write_p50_ms", "write_p99_ms") if result.metrics.get("http_requests") else ()  # keep to one row
    remarks = {"recovery_ms": "until everything caught up"}
    if result.slowest_member:
        remarks["client_recovery_ms"] = f"slowest member: {result.slowest_member}"
    if lost := result.metrics.get("client_writes_lost"):
        remarks["client_availability_pct"] = f"{pluralise(lost, 'lost write')} counted as failed"
    # A short outage of all clients must not hide a long one on one side of the partition.
    for name in ("unavailable_ms", "client_unavailable_ms"):
        by_side = {key: value or 0 for key, value in result.metrics.items() if key.startswith(f"{name}.")}
        worst = max(by_side, key=lambda key: by_side[key], default="")
        if worst and by_side[worst] > (result.metrics.get(name) or 0):
            remarks[name] = f"via {worst.partition('.')[2]}: {metrics[worst].value}"
    if lasting_failures:
        remarks["client_unavailable_ms"] = lasting_failures
    return [
        (label, metrics[name], remarks.get(name, ""))
        for name, label in _TILES
        if name in metrics and metrics[name].value and name not in hidden
    ]


def _invariant(name: str) -> str:
    """Return the first paragraph of a checker's docstring, which states its invariant."""
    checker = CHECKERS.get(name)
    text = inspect.getdoc(getattr(checker, "rule", checker)) if checker is not None else None
    summary = " ".join((text or "").partition("\n\n")[0].replace("`", "").split())
    return summary and f"Invariant: {summary.removeprefix('Check that ')}"


def _with_service(gaps: Sequence[Span], since_s: float, until_s: float) -> list[Span]:
    """Fill the time between outages with green spans."""
    starts = [since_s, *(gap.end for gap in gaps)]
    ends = [*(gap.start for gap in gaps), until_s]
    return [*(Span(start, end, "", "good") for start, end in zip(starts, ends, strict=True) if start < end), *gaps]


def _misses(metric: str, value: int | None, limit: int | None) -> bool:
    """Return whether a metric misses its budget, which is an upper limit unless the metric is in `MINIMUMS`."""
    if value is None or limit is None:
        return False
    return value < limit if metric.partition(".")[0] in MINIMUMS else value > limit


def _quantity(metric: str, value: int | None) -> str:
    unit = {"ms": " ms", "pct": " %"}.get(metric.partition(".")[0].rpartition("_")[2], "")
    return "" if value is None else f"{value:,}{unit}"


def _sides_to_compare(sent: Iterable[Write]) -> list[str]:
    """Return the sides of the writes, or [] if there is only one, there are too many to colour, or a write has none."""
    sides = sorted({write.side for write in sent})
    return sides if 1 < len(sides) < COLOURS and all(sides) else []


def _count_writes(sent: Sequence[Write]) -> _WriteCounts:
    median_ms = percentile_ms(sent, 50)
    median = "" if median_ms is None else duration(median_ms)
    return _WriteCounts(len(sent), sum(write.acknowledged for write in sent), median)
