"""Check that a replay can be compared, and lay results out with a row per policy and a column per case."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec import Struct

from skerry.errors import UsageError
from skerry.replay.simulation import Replay
from skerry.replay.summary import Figures, summarise


class Cell(Struct, frozen=True):
    """One policy's result in one case, such as a day or a grid. `figure` says what `value` is, and names the table."""

    figure: str
    policy: str
    case: str
    value: float
    text: str


class Measured(NamedTuple):
    """A policy's figure, and a `note` on what it cost."""

    policy: str
    value: float
    note: str = ""


def against_first(figure: str, case: str, results: Iterable[Measured]) -> Iterator[Cell]:
    """Yield the first result as a value, and the others as changes from it. Raises UsageError if the first is zero."""
    first, *others = results
    if not first.value > 0:
        raise UsageError(f"{case}: '{figure}' is {first.value} for '{first.policy}'", hint="use a trace with load")
    texts = [f"{first.value:,.1f}", *(f"{other.value / first.value - 1:+.1%}" for other in others)]
    for (policy, value, note), text in zip((first, *others), texts, strict=True):
        yield Cell(figure, policy, case, value, f"{text} ({note})" if note else text)


def complete_figures(case: str, replay: Replay) -> Figures:
    """Return the figures of a finished replay.

    Raises:
        UsageError: A job did not start. Work that does not run would count as a saving.
    """
    figures = summarise(replay).figures
    if missing := sum(outcome.started_ms is None for outcome in replay.outcomes.values()):
        message = f"{case}: {missing} of {len(replay.outcomes)} jobs did not start, so policies cannot be compared"
        raise UsageError(message, hint="use a workload that fits on the benchmark's nodes")
    return figures


def markdown_tables(cells: Sequence[Cell]) -> str:
    """Return a table for each figure."""
    tables: dict[str, dict[str, dict[str, str]]] = {}
    for cell in cells:
        tables.setdefault(cell.figure, {}).setdefault(cell.policy, {})[cell.case] = cell.text
    lines = []
    for figure, rows in tables.items():
        cases = list(dict.fromkeys(case for row in rows.values() for case in row))
        lines += ["", f"| {figure} | {' | '.join(cases)} |", "| --- |" + " ---: |" * len(cases)]
        lines += [f"| {policy} | {' | '.join(row.get(case, '') for case in cases)} |" for policy, row in rows.items()]
    return "\n".join(lines[1:])
