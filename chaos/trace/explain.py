"""Build the narrative summary that `skerry trace explain` prints.

Each narrator turns one kind of event into sentences that cite their events. This module sorts the sentences by time and
appends the checkers' results.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from chaos.trace.check import check_trace
from chaos.trace.checkers.acknowledged import acknowledged_writes
from chaos.trace.events import Trace
from chaos.trace.reader import read_trace
from chaos.trace.story.consensus import (
    candidacies,
    elections,
    memberships,
    opening,
    overwritten,
    restarts,
    step_downs,
    unknown_ends,
)
from chaos.trace.story.faults import link_faults, process_faults, simulated_faults
from chaos.trace.story.leases import expiries, losses, takeovers
from chaos.trace.story.sentence import Sentence, Told, tell
from chaos.trace.story.work import answers, cut_off_answers, moves, pauses, placements, workloads

NARRATORS: tuple[Callable[[Trace], list[Told]], ...] = (
    opening,
    elections,
    step_downs,
    candidacies,
    overwritten,
    memberships,
    restarts,
    unknown_ends,
    process_faults,
    link_faults,
    simulated_faults,
    pauses,
    cut_off_answers,
    placements,
    moves,
    workloads,
    expiries,
    losses,
    takeovers,
    answers,
)


def explain_trace(trace: Trace) -> list[Sentence]:
    """Return the summary in chronological order. Each sentence starts with its time."""
    if not trace.events:
        return []
    told = [sentence for narrator in NARRATORS for sentence in narrator(trace)]
    told.sort(key=lambda each: (each.hlc, each.rank))
    start = trace.events[0].hlc >> 16
    story = [_timed(each, start) for each in told]
    return story + [each.sentence for each in _closing(trace)]


def explain_directory(directory: Path) -> list[Sentence]:
    """Read and explain a trace directory. Raise TraceUnreadable if it cannot be read."""
    return explain_trace(read_trace(directory))


def _timed(told: Told, start_ms: int) -> Sentence:
    at = max(0, (told.hlc >> 16) - start_ms) / 1000
    return Sentence(f"{at:8.3f} s  {told.sentence.text}", told.sentence.refs)


def _closing(trace: Trace) -> list[Told]:
    """Return the closing sentences: any violations, and whether all acknowledged writes survived."""
    last = trace.events[-1]
    checked = check_trace(trace)
    told = []
    for finding in checked.invariants:
        if finding.ok is False:
            sentence = Sentence(f"VIOLATED {finding.name}: {finding.detail}.", finding.refs)
            told.append(Told(last.hlc, 2, sentence))
    lost = next(f for f in checked.invariants if f.name == "no-acknowledged-placement-lost")
    writes = acknowledged_writes(trace)
    if lost.ok and writes:
        undecided = f" ({lost.detail})" if lost.detail else ""
        text = (
            f"No acknowledged write was lost: of {lost.checked} writes, from {writes[0].text('id')} to "
            f"{writes[-1].text('id')}, none is missing on any replica that reached its index{undecided}."
        )
        told.append(tell(last, text, [writes[0], writes[-1]], rank=2))
    return told
