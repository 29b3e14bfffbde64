"""Measure how many seeds the fuzzer needs to catch each mutation (deliberate bug).

Usage: ``python -m tools.mutation_score [MUTATION]... --docs docs/reference/mutations.md``.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from statistics import median
from typing import Final

import click
from msgspec import Struct

from chaos.simulation.fuzz.campaign import RunPlan, without_gc
from chaos.simulation.fuzz.report import SeedResult
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.seeds import plan_of_seed
from chaos.simulation.mutations import MUTATIONS
from chaos.simulation.mutations.registry import Mutation
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.cli.output import print_table, progress
from skerry.errors import FAILED, OK
from testbed.doc_tables import rewrite_table

STARTS: Final = (0, 1_000, 2_000, 3_000, 4_000)
"""The first seed of each campaign in a measurement."""
_ROW: Final = re.compile(r"^\| `([a-z-]+)` \|.*$", re.MULTILINE)
SEEDS_MAX: Final = 500

Runner = Callable[[Sequence[str]], AbstractContextManager[RunPlan]]
"""Returns a function that runs plans with the named mutations applied."""


class Detection(Struct, frozen=True):
    """The result of one campaign against one mutation.

    Attributes:
        start: The first seed.
        seed: The first seed that violated the expected invariant, or None.
        seeds: The number of seeds run.
        also: Other invariants that this seed violated.
        clean: Whether the seed passes without the mutation. None if no seed caught it.
    """

    start: int
    seed: int | None
    seeds: int
    also: tuple[str, ...] = ()
    clean: bool | None = None


class MutationScore(Struct, frozen=True):
    """The results of all campaigns against one mutation."""

    name: str
    checker: str
    lesson: str
    detections: tuple[Detection, ...]

    @property
    def caught(self) -> bool:
        """Whether every campaign caught the mutation with the expected checker, in a seed that otherwise passes."""
        return all(detection.seed is not None and detection.clean is not False for detection in self.detections)

    @property
    def seeds_median(self) -> int:
        """The median number of seeds needed to catch the mutation."""
        return int(median([detection.seeds for detection in self.detections]))


def run_until_caught(mutation: Mutation, start: int, runner: Runner, seeds_max: int) -> Detection:
    """Run seeds from `start` until the mutation is caught, then rerun that seed without the mutation."""
    with runner((mutation.name,)) as run:
        for seed in range(start, start + seeds_max):
            result = _run(run, mutation, seed)
            if mutation.checker in _violated(result):
                break
        else:
            return Detection(start, None, seeds_max)
    with runner(()) as run:
        clean = not _run(run, mutation, seed).failed
    also = tuple(sorted({name for name in _violated(result) if name != mutation.checker}))
    return Detection(start, seed, seed - start + 1, also, clean)


def _run(run: RunPlan, mutation: Mutation, seed: int) -> SeedResult:
    plan = plan_of_seed(seed, None, mutation.needs_available)
    return without_gc(lambda: run(plan, False))


def _violated(result: SeedResult) -> list[str]:
    return [failure.checker for failure in result.failures]


def score_mutations(
    names: Iterable[str], runner: Runner, say: Callable[[str], None], starts: Sequence[int] = STARTS
) -> list[MutationScore]:
    """Measure each of the named mutations."""
    found = []
    for name in names:
        mutation = MUTATIONS[name]
        detections = tuple([run_until_caught(mutation, start, runner, SEEDS_MAX) for start in starts])
        found.append(MutationScore(name, mutation.checker, mutation.lesson, detections))
        counts = [str(detection.seeds) if detection.seed is not None else "never" for detection in detections]
        say(f"{name}: {', '.join(counts)} seeds")
    return found


def markdown(scores: Sequence[MutationScore], before: str = "") -> str:
    """Render the table for the documentation, keeping the rows in `before` for mutations that were not measured."""
    rows = {found[1]: found[0] for found in _ROW.finditer(before) if found[1] in MUTATIONS}
    for score in scores:
        seeds = str(score.seeds_median) if score.caught else "not always caught"
        rows[score.name] = (
            f"| `{score.name}` | {score.lesson} | `{score.checker}` | {seeds} | {len(score.detections)} |"
        )
    head = [
        "| break | what it teaches | caught by | seeds until caught, median | campaigns |",
        "| --- | --- | --- | --- | --- |",
    ]
    return "\n".join([*head, *[row for _, row in sorted(rows.items())]])


def measured(document: str) -> list[str]:
    """Return the mutations that had a campaign. Most others need a fixed plan, and would use up `SEEDS_MAX`."""
    return [found[1] for found in _ROW.finditer(document) if found[1] in MUTATIONS and "not measured" not in found[0]]


@click.command()
@click.argument("names", nargs=-1, metavar="[MUTATION]...", type=click.Choice(sorted(MUTATIONS)))
@click.option(
    "--docs",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    required=True,
    help="Update the table in this document.",
)
@click.option(
    "--starts",
    type=click.IntRange(1, len(STARTS)),
    default=len(STARTS),
    show_default=True,
    help="Fuzz campaigns per mutation.",
)
def main(names: tuple[str, ...], docs: Path, starts: int) -> None:
    """Measure the named mutations, or those that the table has a figure for.

    Exits 1 if a mutation is missed, or if its seed also fails without it.
    """
    scores = []
    for name in names or measured(docs.read_text(encoding="utf-8")):
        scores += score_mutations([name], runner, progress, STARTS[:starts])
        # A full measurement takes hours, so every row is saved at once.
        rewrite_table(docs, "sim breaks", markdown(scores, docs.read_text(encoding="utf-8")))
    rows = [(score.name, score.checker, score.seeds_median, "yes" if score.caught else "no") for score in scores]
    print_table(("mutation", "caught by", "seeds (median)", "always"), rows)
    sys.exit(OK if all(score.caught for score in scores) else FAILED)


if __name__ == "__main__":
    patch_asyncio_timeout()
    main()
