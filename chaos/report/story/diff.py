"""Compare two runs (`skerry trace diff`): where they diverge, and their faults, leaders, outages and metrics."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from difflib import SequenceMatcher
from itertools import zip_longest

import msgspec
from msgspec import Struct, field

from chaos.faults.descriptions import described_faults
from chaos.report.story.availability import partial_outages, side_name
from chaos.trace.clients.outages import outages
from chaos.trace.clients.writes import measured_writes, percentile_ms
from chaos.trace.events import Event, Trace
from chaos.trace.sentence import duration, elapsed
from chaos.verdict.causes import leaders

EVENT_CHARS_MAX = 300
SECTIONS = ("faults", "leaders", "outages")


class ComparedRun(Struct, frozen=True):
    """One side of a comparison.

    Attributes:
        since_s: When its load started, in Unix seconds, if known. Earlier faults, leaders and writes are ignored.
        results: Values from its ``result.json``, such as the verdict and the metrics.
    """

    trace: Trace
    since_s: float = 0
    results: Mapping[str, str | int | None] = field(default_factory=dict)


class Item(Struct, frozen=True):
    """Something that happened in one run, `time_s` after its load or trace began. `ref` is the ID of its event."""

    time_s: float
    text: str
    ref: str
    lasted: str = ""


class Difference(Struct, frozen=True):
    """The corresponding items of the two runs. None means that the run has no such item."""

    a: Item | None
    b: Item | None

    @property
    def same(self) -> bool:
        """Whether the same thing happened in both, whatever its time and duration."""
        return self.a is not None and self.b is not None and self.a.text == self.b.text


class TraceDiff(Struct, frozen=True):
    """The result of `skerry trace diff`.

    Attributes:
        identical: All events are the same, apart from the IDs of processes and the `meta` events.
        common_events: The number of events before `first_event`.
        first_event: The first events that differ. This is precise for simulations with the same seed.
        first_divergence: The earliest fault, leader or outage that differs in more than its timing.
        metrics: Both runs' values, by name.
    """

    identical: bool
    common_events: int
    first_event: Difference | None
    first_divergence: Difference | None
    faults: list[Difference]
    leaders: list[Difference]
    outages: list[Difference]
    metrics: dict[str, tuple[str | float | None, str | float | None]]


def diff_runs(a: ComparedRun, b: ComparedRun) -> TraceDiff:
    """Compare two runs. Neither trace may be empty."""
    common, first_event = 0, None
    for one, other in zip_longest(_events(a.trace), _events(b.trace)):
        if one is None or other is None or (one.time_s, one.text) != (other.time_s, other.text):
            first_event = Difference(*_excerpts(one, other))
            break
        common += 1
    faults, elected, down = (_align(list(items(a)), list(items(b))) for items in (_faults, _leaders, _outages))
    different = [difference for difference in (*faults, *elected, *down) if not difference.same]
    first = min(
        different,
        key=lambda difference: min(item.time_s for item in (difference.a, difference.b) if item),
        default=None,
    )
    metrics_a, metrics_b = _metrics(a), _metrics(b)
    metrics = {name: (value, metrics_b[name]) for name, value in metrics_a.items() if name in metrics_b}
    metrics = {name: pair for name, pair in metrics.items() if pair != (None, None)}
    return TraceDiff(first_event is None, common, first_event, first, faults, elected, down, metrics)


def _events(trace: Trace) -> Iterator[Item]:
    """Yield the events as text, without the random IDs of processes."""
    ids = re.compile("|".join(re.escape(inc) for _, inc in trace.incarnations if len(inc) >= 8) or "$^")
    for event in trace:
        if event.k != "meta":
            text = f"{event.n} {event.k} {msgspec.json.encode(event.raw, enc_hook=str).decode()}"
            yield Item((event.ms - trace.events[0].ms) / 1000, ids.sub("*", text), event.ref)


def _excerpts(one: Item | None, other: Item | None) -> list[Item | None]:
    """Shorten two long events to their names and the part where they start to differ."""
    texts = [item.text if item else "" for item in (one, other)]
    at = next((at for at, (x, y) in enumerate(zip(*texts, strict=False)) if x != y), 0)
    start = at - EVENT_CHARS_MAX // 2 if at > EVENT_CHARS_MAX - 40 else 0

    def excerpt(text: str) -> str:
        head = f"{text.partition('{')[0]}..." if start else ""
        return head + text[start : start + EVENT_CHARS_MAX] + ("..." if len(text) > start + EVENT_CHARS_MAX else "")

    return [item and msgspec.structs.replace(item, text=excerpt(item.text)) for item in (one, other)]


def _item(run: ComparedRun, event: Event, text: str, lasted: str = "") -> Item:
    return Item(round(event.t - max(run.since_s, run.trace.events[0].t), 3), text, event.ref, lasted)


def _faults(run: ComparedRun) -> Iterable[Item]:
    for fault in run.trace.derive(described_faults):
        if fault.began.t >= run.since_s:
            yield _item(
                run, fault.began, fault.text, elapsed(fault.began, fault.healed) if fault.healed else "not healed"
            )


def _leaders(run: ComparedRun) -> Iterable[Item]:
    elected = run.trace.derive(leaders)
    earlier = [event for event in elected if event.t < run.since_s]
    return [_item(run, event, f"{event.n} became leader") for event in elected[max(0, len(earlier) - 1) :]]


def _outages(run: ComparedRun) -> Iterable[Item]:
    found = [*run.trace.derive(outages), *run.trace.derive(partial_outages)]
    for outage in sorted(found, key=lambda outage: outage.since_ms):
        if outage.began.t >= run.since_s:
            clients = side_name(run.trace, outage.side) if outage.side else "all clients"
            yield _item(run, outage.began, f"Outage of {clients}", duration(outage.duration_ms))


def _align(a: list[Item], b: list[Item]) -> list[Difference]:
    """Pair equal items where possible, so that one extra item does not shift all later ones."""
    matcher = SequenceMatcher(None, [item.text for item in a], [item.text for item in b], autojunk=False)
    return [
        Difference(one, other)
        for _, a_from, a_to, b_from, b_to in matcher.get_opcodes()
        for one, other in zip_longest(a[a_from:a_to], b[b_from:b_to])
    ]


def _metrics(run: ComparedRun) -> dict[str, str | float | None]:
    """Return the metrics that any trace provides. A scenario's own results take precedence."""
    sent = measured_writes(run.trace, since_s=run.since_s)
    down_ms = [outage.duration_ms for outage in run.trace.derive(outages) if outage.began.t >= run.since_s]
    p50_ms, p99_ms = (percentile_ms(sent, percent) for percent in (50, 99))
    measured: dict[str, str | float | None] = {
        "events": len(run.trace.events),
        "write_attempts": len(sent),
        "write_attempts_acked": sum(write.acknowledged for write in sent),
        "write_p50_ms": p50_ms and round(p50_ms, 1),
        "write_p99_ms": p99_ms and round(p99_ms, 1),
        "outage_total_ms": sum(down_ms) if sent else None,
    }
    return {**run.results, **{name: value for name, value in measured.items() if name not in run.results}}


def format_diff(diff: TraceDiff) -> list[str]:
    """Return the comparison as lines of text, in the style of a unified diff: ``-`` is run A and ``+`` is run B."""
    if diff.first_event is None:
        return [f"The traces are identical ({diff.common_events} events)."]
    lines = ["First divergence"]
    lines += _lines(diff.first_divergence) if diff.first_divergence else ["  none in faults, leaders or outages"]
    lines += ["", f"First different event, after {diff.common_events} equal ones", *_lines(diff.first_event)]
    for name in SECTIONS:
        differences: list[Difference] = getattr(diff, name)
        lines += [
            "",
            name.capitalize(),
            *([line for difference in differences for line in _lines(difference)] or ["  none"]),
        ]
    rows = [(name, *("-" if value is None else str(value) for value in pair)) for name, pair in diff.metrics.items()]
    width = max(len(name) for name, _, _ in rows)
    lines += ["", f"{'Metrics':<{width + 2}} {'A':>10} {'B':>10}"]
    return lines + [f"{' ' if a == b else '!'} {name:<{width}} {a:>10} {b:>10}" for name, a, b in rows]


def _lines(difference: Difference) -> list[str]:
    a, b = (
        item and f"{item.time_s:8.3f} s  {item.text}{f' ({item.lasted})' if item.lasted else ''}"
        for item in (difference.a, difference.b)
    )
    return [f"  {a}"] if a == b else [f"{sign} {text}" for sign, text in (("-", a), ("+", b)) if text]
