"""Compare guided and random search: ``python -m benchmarks.search [--searches N] [CASE ...]``.

Each search is an ordinary `skerry chaos search` in the simulator, stopped at its first failure. A search that finds
nothing counts as one trial more than the limit, so a median above the limit is a lower bound.
"""

from __future__ import annotations

import contextlib
import statistics
import tempfile
from pathlib import Path
from typing import Final

import click

from chaos.search.results import SearchOptions
from chaos.search.space import Space
from skerry.cli.output import print_table, progress
from skerry.lab.experiments.runs import Overrides, Runner, prepare
from skerry.lab.experiments.search import SearchDirectory, base_scenario

SCENARIO: Final = str(Path(__file__).parents[1] / "examples" / "search" / "availability.toml")
STAR: Final = "star"
"""The case without a deliberate bug: a stall while a majority is connected. The other cases are mutations."""
CASES: Final = (
    "vote-not-persisted",
    "commit-earlier-term-by-count",
    "commit-beyond-match",
    "lost-conflict-hint",
    "truncate-committed",
    "vote-by-log-length",
    STAR,
)
SMALL: Final = {"replicas": "3", "duration": "5s"}
"""Mutations need no more, and such a run takes a third of the time."""


class _Found(Exception):
    """Stops a search before it shrinks."""


def trials_to_failure(case: str, seed: int, trials_max: int, *, guided: bool) -> int:
    """Return the number of the first trial that fails, or `trials_max` + 1."""
    overrides = Overrides() if case == STAR else Overrides(params=SMALL, breaks=(case,))
    base = base_scenario(prepare(SCENARIO, overrides, "sim", without_faults=True), keep_majority=case == STAR)
    options = SearchOptions(backend="sim", seed=seed, guided=guided, trials=trials_max)

    def stop_at_failure(_: str) -> None:
        if search.state.finding is not None:
            raise _Found

    with tempfile.TemporaryDirectory() as directory, contextlib.suppress(_Found):
        space, runner = Space(base, options.limits, "sim"), Runner("sim", None, lambda _: None)
        search = SearchDirectory(Path(directory), base, options, space, runner, stop_at_failure)
        search.run(None)
    return search.state.trials + (search.state.finding is None)


@click.command()
@click.argument("cases", nargs=-1)
@click.option("--searches", type=click.IntRange(1), default=9, show_default=True, help="Per case and strategy.")
@click.option("--trials", type=click.IntRange(1), default=60, show_default=True, help="The limit of each search.")
@click.option("--seed", type=click.IntRange(0), default=1000, show_default=True, help="The first search's seed.")
def main(cases: tuple[str, ...], searches: int, trials: int, seed: int) -> None:
    """Print the median number of trials until the first failure, for each of CASES."""
    rows, ratios = [], []
    for case in cases or CASES:
        medians = []
        for guided in (False, True):
            counts = [trials_to_failure(case, seed + number, trials, guided=guided) for number in range(searches)]
            progress(f"{case}, {'guided' if guided else 'random'}: {sorted(counts)}")
            medians.append(statistics.median(counts))
        ratios.append(medians[1] / max(1, medians[0]))
        rows.append((case, *medians, f"{ratios[-1]:.2f}"))
    print_table(("case", "random", "guided", "ratio"), rows)
    print(f"median ratio: {statistics.median(ratios):.2f}")


if __name__ == "__main__":
    main()
