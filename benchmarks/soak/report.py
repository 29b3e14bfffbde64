"""Present the result of a soak run as Markdown."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import astuple

from benchmarks.soak.run import Result

THIRDS = ("First third", "Middle third", "Last third")


def markdown_report(result: Result) -> str:
    """Return the verdict, the figures, the traffic and the settings that differ from the defaults."""
    verdict = f"**Failed**: {'; '.join(result.problems)}." if result.problems else "**Passed.**"
    parts = (
        f"{verdict} The run took {result.duration_s / 60:g} minutes, with the settings in the last table.",
        _table(("Metric", "Of", "Idle before", *THIRDS, "Peak", "Idle after", "Verdict"), map(astuple, result.figures)),
        _table(("Traffic", *THIRDS, "Attempts", "Verdict"), map(astuple, result.traffic)),
        f"Faults: {_counts(result.faults)}.\nErrors in rounds: {_counts(result.errors)}.",
        _table(("Setting", "In this run", "Default"), ((f"`{s.key}`", s.value, s.default) for s in result.settings)),
    )
    return "\n\n".join(parts)


def _counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name} ({count})" for name, count in counts.items()) or "none"


def _table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(f"| {' | '.join(map(_cell, row))} |" for row in (header, ["---"] * len(header), *rows))


def _cell(value: object) -> str:
    if isinstance(value, float):
        return f"{round(value, 2):g}"
    if isinstance(value, int):
        return f"{value:,}"
    return "" if value is None else str(value)
