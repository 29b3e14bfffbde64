"""Draw the nodes that were declared lost, and where their allocations ran before and after."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from markupsafe import Markup

from chaos.checkers.agent_processes import may_overlap
from chaos.report.pages.markup import NOTHING
from chaos.report.pages.plot import Axis, Span, strips
from chaos.report.pages.timeline import Timeline, absences
from chaos.trace.attempts import Attempt, overlap_ms, overlapped_while_frozen, relocations
from chaos.trace.sentence import duration

MOVES_MAX = 2


def moved_allocations(
    timeline: Timeline, axis: Axis, shades: Sequence[Span], seconds: Callable[[int], float]
) -> Markup:
    """Return the figure, or nothing if no node was lost. `seconds` converts a time on the timeline for `axis`."""
    until_s = axis.high or 0
    losses: dict[str, list[Span]] = {}
    for bar in absences(timeline):
        if bar.what == "lost" and 0 <= seconds(bar.start) <= until_s:
            span = Span(seconds(bar.start), seconds(bar.end), "declared lost", "c4")
            losses.setdefault(timeline.lanes[bar.lane].name, []).append(span)
    if not losses:
        return NOTHING

    def running(attempt: Attempt) -> Span:
        end_s = min(until_s, seconds(timeline.place(attempt.end_ms / 1000)))
        return Span(seconds(timeline.us(attempt.started)), end_s, f"{attempt.allocation} runs", "good")

    moves = [
        (older, newer)
        for older, newer in relocations(timeline.trace)
        if older.node in losses and 0 <= running(newer).start <= until_s
    ]
    moves.sort(key=lambda move: -overlap_ms(*move))
    rows: list[tuple[str, Sequence[Span]]] = [(f"node {node}", spans) for node, spans in losses.items()]
    for older, newer in moves[:MOVES_MAX]:
        rows += [(f"on {older.node}", [running(older)]), (f"on {newer.node}", [running(newer)])]
        if both_ms := overlap_ms(older, newer):
            start_s = running(newer).start
            label, colour = f"ran twice for {duration(both_ms)}", "bad"
            if overlapped_while_frozen(timeline.trace, older, newer):
                label, colour = f"{older.node} frozen for {duration(both_ms)}", "c0"
            elif may_overlap(timeline.trace, older, newer):  # red would look like a violation
                label, colour = f"{label} (allowed)", "c0"
            rows.append(("↳ both", [Span(start_s, start_s + both_ms / 1000, label, colour)]))
    note = f"Only {MOVES_MAX} of {len(moves)} moves are shown." if len(moves) > MOVES_MAX else ""
    return strips("Lost nodes and their allocations", axis, rows, (), note, shades)
