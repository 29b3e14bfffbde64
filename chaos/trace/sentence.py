"""The sentence type and the formatting helpers that all narrators share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Literal, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from chaos.trace.events import Event
from chaos.trace.facts import Fact

REFS_MAX = 40
REPEATS_MIN = 3
REPEAT_GAP_MS = 60_000
"""Something that happens `REPEATS_MIN` times, with no longer break than this, is told once and with a count."""

T = TypeVar("T")
Tone = Literal["", "good", "bad"]


class Sentence(Struct, frozen=True):
    """One factual sentence and the events (``node/incarnation/number``) that support it.

    Attributes:
        refs: Empty if the sentence rests on captured packets.
        at_s: Its Unix time, unless it is about the whole run.
        is_background: It is about Skerry, in a run that tests another system.
        offset_s: Its time on the run's clock, if it belongs to the chronological part of the story.
        tone: `bad` if it states a violation, and `good` if it states that a guarantee held.
        until_offset_s: The time of its last event, if its events are spread over a period.
    """

    text: str
    refs: tuple[str, ...]
    at_s: float | None = None
    is_background: bool = False
    offset_s: float | None = None
    tone: Tone = ""
    until_offset_s: float | None = None

    @property
    def line(self) -> str:
        """The text, after its time if it has one."""
        return self.text if self.offset_s is None else f"{self.offset_s:8.3f} s  {self.text}"


class TimedSentence(Struct, frozen=True):
    """A sentence with its sort key: the hybrid clock, then `rank` to break ties.

    Attributes:
        topic: Equal in sentences that tell the same thing happening again. "" if it must be told every time.
        lasted_ms: How long that thing lasted, if the sentence says so.
        facts: What the sentence states, as far as the simulator can check it.
        until_ms: The time of its last event, or 0 if it is about one moment.
    """

    hlc: int
    rank: int
    sentence: Sentence
    topic: str = ""
    lasted_ms: int = 0
    facts: tuple[Fact, ...] = ()
    until_ms: int = 0

    @property
    def period_s(self) -> tuple[float, float]:
        """The Unix times of its first and last events."""
        since_ms = self.hlc >> 16  # the low 16 bits of a hybrid clock are its counter
        return since_ms / 1000, max(since_ms, self.until_ms) / 1000


def sentence_at(
    at: Event,
    text: str,
    events: Iterable[Event],
    *,
    rank: int = 0,
    topic: str = "",
    lasted_ms: int = 0,
    facts: Iterable[Fact] = (),
) -> TimedSentence:
    """Build a sentence that is placed at the time of event `at` and cites `events`."""
    refs: dict[str, None] = {}
    for event in events:
        if len(refs) < REFS_MAX:
            refs.setdefault(event.ref)
    return TimedSentence(at.hlc, rank, Sentence(text, tuple(refs)), topic, lasted_ms, tuple(facts))


def sentence_during(
    events: Sequence[Event], text: str, *, rank: int = 0, topic: str = "", facts: Iterable[Fact] = ()
) -> TimedSentence:
    """Build a sentence about many events. It is placed at the first one, and states their time range."""
    first = min(events, key=lambda event: event.hlc)
    sentence = sentence_at(first, text, events, rank=rank, topic=topic, facts=facts)
    return replace(sentence, until_ms=max(event.ms for event in events))


def series(items: Iterable[T], period: Callable[[T], tuple[int, int]], gap_ms: int) -> list[list[T]]:
    """Sort items by their (start, end), and split them wherever nothing happened for longer than `gap_ms`."""
    groups: list[list[T]] = []
    for item in sorted(items, key=period):
        if not groups or period(item)[0] - period(groups[-1][-1])[1] > gap_ms:
            groups.append([])
        groups[-1].append(item)
    return groups


def bursts(items: Iterable[T], time: Callable[[T], int], length: int) -> list[list[T]]:
    """Sort items by time, and group those that can share a sentence. No group spans more than `length`."""
    groups: list[list[T]] = []
    for item in sorted(items, key=time):
        if not groups or time(item) - time(groups[-1][0]) > length:
            groups.append([])
        groups[-1].append(item)
    return groups


def join_names(names: Sequence[str]) -> str:
    """Join names: ``a``, ``a and b``, ``a, b and c``."""
    if len(names) <= 1:
        return "".join(names)
    return f"{', '.join(names[:-1])} and {names[-1]}"


def elapsed(start: Event, end: Event) -> str:
    """Format the time between two events: ``340 ms`` or ``2.3 s``."""
    return duration(max(0, end.ms - start.ms))


def duration(ms: float) -> str:
    """Format a duration: ``0.4 ms``, ``340 ms`` or ``2.3 s``."""
    if 0 < ms < 1:
        return f"{ms:.1f} ms"
    return f"{ms:.0f} ms" if ms < 1000 else f"{ms / 1000:.1f} s"


def join_some(items: Sequence[str], limit: int, separator: str = "; ") -> str:
    """Join the first `limit` items and count the rest: ``a; b; and 3 more``."""
    rest = [f"and {len(items) - limit} more"] if len(items) > limit else []
    return separator.join([*items[:limit], *rest])


def wall_time(event: Event) -> str:
    """Format the event's wall time in UTC, or return "" if it is out of range."""
    try:
        return f"{datetime.fromtimestamp(event.t, UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (OverflowError, ValueError, OSError):
        return ""


def pluralise(number: int, one: str, many: str = "") -> str:
    """Format a count: ``1 write``, ``3 writes``, ``no writes``."""
    plural = many or one + "s"
    if number == 0:
        return f"no {plural}"
    return f"{number} {one if number == 1 else plural}"


def format_bytes(size_bytes: int) -> str:
    """Format a size: exact below 10 kB, otherwise rounded."""
    return f"{size_bytes} bytes" if size_bytes < 10_000 else f"{size_bytes / 1000:.0f} kB"
