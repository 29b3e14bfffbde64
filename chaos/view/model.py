"""Encode a trace as the compact, column-oriented JSON that the page's `data.js` reads (format version 1)."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import Struct

from chaos.trace.events import Trace
from chaos.trace.story.sentence import Sentence
from chaos.view.bars import Bar, Timeline, absences, operations, roles, workloads
from chaos.view.columns import delta_encode, events_table
from chaos.view.faults import bands, toxic_bars, toxic_bursts
from chaos.view.lanes import time_axis, lanes_of
from chaos.view.messages import MESSAGE_CLASSES, DELIVERED, DROPPED, UNSEEN, Message, message_class, messages_of

VERSION = 1

_TIME = re.compile(r"^ *[0-9.]+ s {2}")


class Summary(Struct, frozen=True):
    """The figures shown in the page header."""

    title: str
    scenarios: tuple[str, ...]
    events: int
    messages: int
    dropped: int
    unseen: int
    seconds: float


def page_data(trace: Trace, story: Sequence[Sentence] = (), *, title: str = "trace") -> dict[str, Any]:
    """Build the data for a run's page.

    Args:
        trace: The trace. It may be empty, and its fields are untrusted.
        story: Summary sentences to show beside the diagram.
        title: The name of the run.
    """
    lanes = lanes_of(trace)
    placed = time_axis(trace)
    timeline = Timeline(trace, lanes, placed)
    messages = messages_of(trace, lanes)
    toxic = toxic_bursts(timeline)
    return {
        "v": VERSION,
        "summary": msgspec.to_builtins(_summary(trace, messages, timeline, title)),
        "lanes": [[lane.name, lane.kind] for lane in lanes],
        "end": timeline.end,
        "events": events_table(trace, timeline.number, placed),
        "messages": _messages(messages),
        "roles": _bars(roles(timeline)),
        "absences": _bars(absences(timeline)),
        "workloads": _bars(workloads(timeline)),
        "operations": _bars(operations(timeline)),
        "toxics": _bars(toxic_bars(timeline, toxic)),
        "bands": [msgspec.to_builtins(band) for band in bands(timeline, toxic)],
        "story": _story(timeline, story),
    }


def _summary(trace: Trace, messages: list[Message], timeline: Timeline, title: str) -> Summary:
    states = [message.state for message in messages]
    runs = [f"{e.text('scenario')} (seed {e.f.get('seed')})" for e in trace.kind("meta") if e.text("scenario")]
    return Summary(
        title=title,
        scenarios=tuple(dict.fromkeys(runs)),
        events=len(trace.events),
        messages=len(messages),
        dropped=states.count(DROPPED),
        unseen=states.count(UNSEEN),
        seconds=timeline.end / 1e6,
    )


def _messages(messages: list[Message]) -> dict[str, Any]:
    types: dict[str, int] = {}
    rows = [(m.sent, m.received, m.to, types.setdefault(m.type, len(types)), m.state) for m in messages]
    sent, received, to, type_, state = zip(*rows, strict=True) if rows else ((), (), (), (), ())
    return {
        "sent": delta_encode(sent),
        "flight": [r - s if r >= 0 else 0 for s, r in zip(sent, received, strict=True)],
        "to": list(to),
        "type": list(type_),
        "state": list(state),
        "types": [[name, message_class(name)] for name in types],
        "classes": list(MESSAGE_CLASSES),
        "states": {"delivered": DELIVERED, "dropped": DROPPED, "unseen": UNSEEN},
    }


def _bars(bars: Sequence[Bar]) -> dict[str, list[Any]]:
    """Encode bars as columns, with interned strings."""
    words: dict[str, int] = {}
    return {
        "lane": [bar.lane for bar in bars],
        "start": delta_encode([bar.start for bar in bars]),
        "length": [bar.end - bar.start for bar in bars],
        "what": [words.setdefault(bar.what, len(words)) for bar in bars],
        "label": [words.setdefault(bar.label, len(words)) for bar in bars],
        "first": [bar.first for bar in bars],
        "last": [bar.last for bar in bars],
        "row": [bar.row for bar in bars],
        "number": [bar.number for bar in bars],
        "words": list(words),
    }


def _story(timeline: Timeline, sentences: Sequence[Sentence]) -> list[dict[str, Any]]:
    """Encode the summary sentences, converting each time prefix to a position on the axis."""
    positions = {event.ref: at for at, event in enumerate(timeline.trace.events)}
    found = []
    for sentence in sentences:
        refs = [positions[ref] for ref in sentence.refs if ref in positions]
        head = _TIME.match(sentence.text)
        at = round(float(head[0].strip().split(" ")[0]) * 1e6) if head else timeline.end
        text = sentence.text[head.end() if head else 0 :]
        found.append({"x": min(at, timeline.end), "timed": head is not None, "text": text, "refs": refs})
    return found
