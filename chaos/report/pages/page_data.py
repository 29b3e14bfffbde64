"""Encode a trace as the compact, column-oriented JSON that the page's `data.js` reads (format version 1)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from chaos.checkers import Finding
from chaos.history.check import MODELS
from chaos.report.follow.life import Life
from chaos.report.follow.lives import followed_lives
from chaos.report.pages.columns import EXACT_MAX, Column, column, delta_encode
from chaos.report.pages.logs import Terms, log_states
from chaos.report.pages.members import MemberTimeline, fault_bars
from chaos.report.pages.network import Band, Matrix, bands, matrix
from chaos.report.pages.packets import TrafficTable, traffic_table
from chaos.report.pages.playback import Playback, cluster_playback, system_playback
from chaos.report.pages.report import violations
from chaos.report.pages.ring import RING_LANE, ring_bars
from chaos.report.pages.timeline import (
    DELIVERED,
    DROPPED,
    MESSAGE_CLASSES,
    UNSEEN,
    Bar,
    Message,
    Timeline,
    absences,
    message_class,
    messages_of,
    operations,
    roles,
    timeline_of,
    workloads,
)
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.packets.model import Traffic
from chaos.trace.sentence import Sentence, Tone, duration
from chaos.verdict.claims import Claim

VERSION = 1
AFFECTED_MOMENTS_MAX = 20
"""Packets are kept around this many affected operations, evenly spread, besides those that the verdict cites."""


class EventTable(Struct, frozen=True):
    """All events as columns. Events with the same field names share a "shape" and its columns.

    A "life" is the part of an incarnation that is on one lane.
    """

    count: int
    start: int
    kind: list[int]
    kinds: list[str]
    life: list[int]
    lives: list[tuple[int, str]]
    i: list[int]
    lc: list[int]
    x: list[int]
    ms: list[int]
    counter: list[int]
    t: list[int | None]
    """The wall time in microseconds past the hybrid clock's millisecond, or None if it is out of range."""
    shape: list[int]
    shapes: list[tuple[str, ...]]
    columns: list[list[Column]]


class MessageTable(Struct, frozen=True):
    """Messages as columns. `sent` is the position of an event, and `flight` the distance to the receiving event."""

    sent: list[int]
    flight: list[int]
    to: list[int]
    type: list[int]
    state: list[int]
    types: list[tuple[str, str]]
    classes: list[str]
    states: dict[str, int]


class BarTable(Struct, frozen=True):
    """Bars as columns. `what` and `label` are indexes into `words`."""

    lane: list[int]
    start: list[int]
    length: list[int]
    what: list[int]
    label: list[int]
    first: list[int]
    last: list[int]
    row: list[int]
    number: list[int]
    words: list[str]


class LogTable(Struct, frozen=True):
    """The states of one replica's log as delta-encoded columns. `version` selects one of the distinct `terms`."""

    lane: int
    terms: list[Terms]
    x: list[int]
    last: list[int]
    commit: list[int]
    version: list[int]


class Violation(Struct, frozen=True):
    """A violated invariant. `event` and `refs` are positions of events."""

    name: str
    detail: str
    event: int
    refs: list[int]


class ClaimMark(Struct, frozen=True):
    """A violated claim: its moment `x`, its member's lane or -1, and the period that has the affected operations."""

    name: str
    x: int
    lane: int
    since: int
    until: int


class SystemTables(Struct, frozen=True):
    """What only the timeline of a system under test has. `caveats` say what it lacks."""

    faults: BarTable
    restarts: list[int]
    traffic: TrafficTable | None
    caveats: list[str]
    assertions: list[int]


class StoryLine(Struct, frozen=True):
    """A summary sentence, at a position on the axis."""

    x: int
    timed: bool
    text: str
    tone: Tone
    refs: list[int]


class LifeTable(Struct, frozen=True):
    """Lives as columns. `steps` is the number of each life's rows in `event` and `text`.

    `kind`, `outcome` and `text` are indexes into `words`. `event` has the delta-encoded positions of events.
    """

    kind: list[int]
    id: list[str]
    outcome: list[int]
    steps: list[int]
    event: list[int]
    text: list[int]
    words: list[str]


class Summary(Struct, frozen=True):
    """The figures shown in the page header."""

    title: str
    scenarios: tuple[str, ...]
    events: int
    messages: int
    dropped: int
    unseen: int
    seconds: float


class PageData(Struct, frozen=True):
    """One timeline, as the page's script draws it."""

    v: int
    summary: Summary
    lanes: list[tuple[str, str]]
    zero: int
    end: int
    events: EventTable
    messages: MessageTable
    roles: BarTable
    absences: BarTable
    workloads: BarTable
    operations: BarTable
    bands: list[Band]
    network: Matrix
    logs: list[LogTable]
    violation: Violation | None
    story: list[StoryLine]
    claims: list[ClaimMark]
    playback: Playback
    lives: LifeTable
    system: SystemTables | None = None


def events_table(timeline: Timeline) -> EventTable:
    """Encode all events as columns."""
    kinds: dict[str, int] = {}
    trace = timeline.trace
    lives: dict[tuple[int, str, str], int] = {}
    shapes: dict[tuple[str, ...], int] = {}
    rows: list[list[list[Any]]] = []
    shape_of: list[int] = []
    latest: dict[int, Event] = {}
    life_of, i, lc = [], [], []
    for event in trace.events:
        shape = tuple(event.raw)
        life = lives.setdefault((timeline.lane(event), event.n, event.inc), len(lives))
        life_of.append(life)
        number = shapes.setdefault(shape, len(shapes))
        if number == len(rows):
            rows.append([[] for _ in shape])
        for values, value in zip(rows[number], event.raw.values(), strict=True):
            values.append(value)
        shape_of.append(number)
        # Sequence numbers and Lamport clocks are stored as differences within a life, which compress well.
        before = latest.get(life)
        i.append(event.i - (before.i + 1 if before is not None else 0))
        lc.append(event.lc - (before.lc if before is not None else 0))
        latest[life] = event
    start = trace.events[0].ms if trace.events else 0
    return EventTable(
        count=len(trace.events),
        start=start,
        kind=[kinds.setdefault(event.k, len(kinds)) for event in trace.events],
        kinds=list(kinds),
        life=life_of,
        lives=[(lane, f"{node}/{inc}") for lane, node, inc in lives],
        i=i,
        lc=lc,
        x=delta_encode(timeline.axis),
        ms=delta_encode([event.ms - start for event in trace.events]),
        counter=[event.hlc & 0xFFFF for event in trace.events],
        t=[_past_millisecond(event) for event in trace.events],
        shape=shape_of,
        shapes=list(shapes),
        columns=[[column(values) for values in table] for table in rows],
    )


def _past_millisecond(event: Event) -> int | None:
    offset_us = event.t * 1_000_000 - event.ms * 1000
    return round(offset_us) if abs(offset_us) < EXACT_MAX / 4 else None


def page_data(
    trace: Trace,
    story: Sequence[Sentence] = (),
    findings: Sequence[Finding] = (),
    *,
    title: str = "trace",
    run: str = "",
    claims: Sequence[Claim] = (),
) -> PageData:
    """Build the data for the timeline of Skerry's own processes.

    Args:
        trace: The trace. It may be empty, and its fields are untrusted.
        story: Summary sentences to show beside the diagram.
        findings: The checkers' results.
        title: The name of the run.
        run: The ID of the run whose clock the page shows, and the story uses.
        claims: The claims of the run's verdict.
    """
    timeline = trace.derive(timeline_of)
    lanes = timeline.lanes
    messages = messages_of(trace, lanes)
    zero_us = timeline.zero_us(run)
    ring = ring_bars(timeline, lane=len(lanes))
    if ring:
        lanes = [*lanes, RING_LANE]
    return PageData(
        v=VERSION,
        summary=_summary(trace, messages, timeline, title),
        lanes=[(lane.name, lane.kind) for lane in lanes],
        zero=zero_us,
        end=timeline.end,
        events=events_table(timeline),
        messages=_messages(messages),
        roles=_bars(roles(timeline)),
        absences=_bars(absences(timeline)),
        workloads=_bars(sorted([*workloads(timeline), *ring], key=lambda bar: bar.start)),
        operations=_bars(operations(timeline)),
        bands=[*_applying(timeline, timeline), *(band for band in bands(timeline) if not band.process)],
        network=matrix(timeline, zero_us),
        logs=_logs(timeline),
        violation=_first_violation(timeline, findings),
        story=_story(timeline, story, zero_us),
        claims=_claims(timeline, claims, ()),
        playback=cluster_playback(timeline),
        lives=_lives(timeline, followed_lives(trace, run)),
    )


def system_data(
    timeline: MemberTimeline, traffic: Traffic | None, story: Sequence[Sentence], claims: Sequence[Claim], run: str
) -> PageData:
    """Build the data for the timeline of a system under test. It leaves out the story of Skerry itself."""
    zero_us = timeline.host.zero_us(run)
    faults, states, restarts = timeline.bands(), timeline.states(), timeline.restarts()
    operation_bars = timeline.operations()
    affected = [bar for bar in operation_bars if bar.what == "affected"]
    marks = _claims(timeline, claims, affected)
    moments = [
        *(edge for fault in faults for edge in (fault.start, fault.end)),
        *(state.start for state in states),
        *(timeline.axis[position] for position in restarts),
        *(mark.x for mark in marks),
        *(bar.start for bar in operation_bars if bar.number),
        *(bar.start for bar in affected[:: 1 + len(affected) // AFFECTED_MOMENTS_MAX]),
    ]
    caveats = [f"The capture is damaged: {traffic.damage}"] if traffic and traffic.damage else []
    if timeline.omitted:
        caveats.append(f"The last {timeline.omitted:,} operation and log events are left out, except the evidence.")
    assertions = [timeline.at(event) for event in timeline.trace.kind("assertion")]
    fault_lane = fault_bars([*faults, *_applying(timeline.host, timeline)], timeline.test_steps())
    packets = traffic_table(traffic, timeline, moments) if traffic else None
    return PageData(
        v=VERSION,
        summary=_summary(timeline.trace, [], timeline, ""),
        lanes=[(lane.name, lane.kind) for lane in timeline.lanes],
        zero=zero_us,
        end=timeline.end,
        events=events_table(timeline),
        messages=_messages([]),
        roles=_bars(states),
        absences=_bars(timeline.absences()),
        workloads=_bars([]),
        operations=_bars(operation_bars),
        bands=faults,
        network=matrix(timeline.host, zero_us, only_workloads=True),
        logs=[],
        violation=None,
        story=_story(timeline, [sentence for sentence in story if not sentence.is_background], zero_us),
        claims=marks,
        playback=system_playback(timeline),
        lives=_lives(timeline, timeline.lives()),
        system=SystemTables(_bars(fault_lane), restarts, packets, caveats, assertions),
    )


def _applying(host: Timeline, shown: Timeline) -> list[Band]:
    """Build a band for the time that each slow fault of `host` took to apply, with positions in `shown`."""
    found: dict[str, Band] = {}
    for fault in host.trace.derive(fault_intervals):
        if fault.applying_ms:
            end = host.place(fault.effective_s[0])
            # Just after the start, so that the page gives the first row and its label to the fault itself.
            start = min(host.us(fault.fault) + 1, end)
            label = f"{fault.kind} took {duration(fault.applying_ms)} to apply"
            # A fault has an event for each target, whose name follows the colon.
            found.setdefault(fault.fault.text("id").partition(":")[0], Band(start, end, label, shown.at(fault.fault)))
    return list(found.values())


def _claims(timeline: Timeline, claims: Sequence[Claim], affected: Sequence[Bar]) -> list[ClaimMark]:
    """Return a mark for each violated claim that has a time. A claim about the history spans the `affected` bars."""
    marks = []
    for claim in claims:
        if claim.status == "violated" and claim.at_s is not None:
            x = timeline.place(claim.at_s)
            is_about_history = any(claim.name == model.claim for model in MODELS.values())
            times = [x, *(bar.start for bar in affected if is_about_history)]
            marks.append(ClaimMark(claim.name, x, timeline.number.get(claim.member, -1), min(times), max(times)))
    return sorted(marks, key=lambda mark: mark.x)


def _logs(timeline: Timeline) -> list[LogTable]:
    tables = []
    for name, states in log_states(timeline).items():
        versions: dict[Terms, int] = {}
        version = [versions.setdefault(state.terms, len(versions)) for state in states]
        table = LogTable(
            lane=timeline.number[name],
            terms=list(versions),
            x=delta_encode([state.since for state in states]),
            last=delta_encode([state.last for state in states]),
            commit=delta_encode([state.commit for state in states]),
            version=delta_encode(version),
        )
        tables.append(table)
    return tables


def _first_violation(timeline: Timeline, findings: Sequence[Finding]) -> Violation | None:
    for finding, event in violations(timeline, findings):
        if event is not None:
            refs = [at for at, cited in enumerate(timeline.trace.events) if cited.ref in finding.refs]
            return Violation(finding.name, finding.detail, timeline.at(event), refs)
    return None


def _summary(trace: Trace, messages: list[Message], timeline: Timeline, title: str) -> Summary:
    states = [message.state for message in messages]
    # The compacted past keeps the clock faults of earlier runs, and with them the runs' names.
    starts = [event for event in trace.kind("meta") if event.text("scenario") and not event.is_past]
    runs = [f"{event.text('scenario')} (seed {event.get('seed')})" for event in starts]
    return Summary(
        title=title,
        scenarios=tuple(dict.fromkeys(runs)),
        events=len(trace.events),
        messages=len(messages),
        dropped=states.count(DROPPED),
        unseen=states.count(UNSEEN),
        seconds=timeline.end / 1e6,
    )


def _messages(messages: list[Message]) -> MessageTable:
    types: dict[str, int] = {}
    rows = [(m.sent, m.received, m.to, types.setdefault(m.type, len(types)), m.state) for m in messages]
    sent, received, to, type_, state = zip(*rows, strict=True) if rows else ((), (), (), (), ())
    return MessageTable(
        sent=delta_encode(sent),
        flight=[r - s if r >= 0 else 0 for s, r in zip(sent, received, strict=True)],
        to=list(to),
        type=list(type_),
        state=list(state),
        types=[(name, message_class(name)) for name in types],
        classes=list(MESSAGE_CLASSES),
        states={"delivered": DELIVERED, "dropped": DROPPED, "unseen": UNSEEN},
    )


def _bars(bars: Sequence[Bar]) -> BarTable:
    words: dict[str, int] = {}
    return BarTable(
        lane=[bar.lane for bar in bars],
        start=delta_encode([bar.start for bar in bars]),
        length=[bar.end - bar.start for bar in bars],
        what=[words.setdefault(bar.what, len(words)) for bar in bars],
        label=[words.setdefault(bar.label, len(words)) for bar in bars],
        first=[bar.first for bar in bars],
        last=[bar.last for bar in bars],
        row=[bar.row for bar in bars],
        number=[bar.number for bar in bars],
        words=list(words),
    )


def _lives(timeline: Timeline, lives: Sequence[Life]) -> LifeTable:
    words: dict[str, int] = {}
    steps = [step for life in lives for step in life.steps]
    return LifeTable(
        kind=[words.setdefault(life.kind, len(words)) for life in lives],
        id=[life.id for life in lives],
        outcome=[words.setdefault(life.outcome, len(words)) for life in lives],
        steps=[len(life.steps) for life in lives],
        event=delta_encode([timeline.at(step.event) for step in steps]),
        text=[words.setdefault(step.text, len(words)) for step in steps],
        words=list(words),
    )


def _story(timeline: Timeline, sentences: Sequence[Sentence], zero_us: int) -> list[StoryLine]:
    """Encode the summary sentences, converting each time to a position on the axis."""
    positions = {event.ref: at for at, event in enumerate(timeline.trace.events)}
    found = []
    for sentence in sentences:
        refs = [positions[ref] for ref in sentence.refs if ref in positions]
        if sentence.offset_s is not None:
            at = zero_us + round(sentence.offset_s * 1e6)
        else:
            at = timeline.end if sentence.at_s is None else timeline.place(sentence.at_s)
        is_timed = sentence.offset_s is not None
        found.append(StoryLine(min(at, timeline.end), is_timed, sentence.text, sentence.tone, refs))
    return found
