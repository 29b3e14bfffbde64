"""Time a campaign with several numbers of workers.

    python -m benchmarks.campaigns --workers 1 --workers 2 -- sim --seeds 60 --compare 0
    python -m benchmarks.campaigns --workers 3 --seeds 5 -- chaos search redis-lost-writes --temporary

The time is that of the whole command. Searches with one seed take different paths, so compare several.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import click


def _measure(command: list[str]) -> tuple[float, int, str]:
    """Return the seconds that a campaign takes, its number of runs, and its outcome."""
    with TemporaryDirectory() as directory:
        began_s = time.monotonic()
        command = [*command, "--out", str(Path(directory, "out")), "-o", "json"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
        elapsed_s = time.monotonic() - began_s
    if done.returncode not in (0, 1, 6) or "error" in (result := json.loads(done.stdout)):
        raise click.ClickException(done.stderr[-2000:])
    if "seeds" in result:
        return elapsed_s, result["seeds"], f"{len(result['failures'])} failing"
    inconclusive = sum(result["unchecked"].values())
    return elapsed_s, result["runs"], f"{result['outcome']} in {result['trials']} trials, {inconclusive} inconclusive"


@click.command(help=__doc__)
@click.option("--workers", "counts", type=click.IntRange(0), multiple=True, required=True, help="0 omits the option.")
@click.option("--seeds", type=click.IntRange(0), default=0, help="Repeat a search with the seeds from 1 to this.")
@click.option("--python", default=sys.executable, help="The interpreter of another installation, to compare with.")
@click.argument("arguments", nargs=-1, required=True)
def main(counts: tuple[int, ...], seeds: int, python: str, arguments: tuple[str, ...]) -> None:
    print("| Seed | Workers | Time | Runs | Time per run | Outcome |\n| ---: | ---: | ---: | ---: | ---: | --- |")
    for seed in range(1, seeds + 1) or [0]:
        for count in counts:
            options = [f"--workers={count}"] * bool(count) + [f"--seed={seed}"] * bool(seed)
            elapsed_s, runs, outcome = _measure([python, "-P", "-m", "skerry", *arguments, *options])
            cells = (seed or "", count or "", f"{elapsed_s:.0f} s", runs, f"{elapsed_s / runs:.2f} s", outcome)
            print(f"| {' | '.join(map(str, cells))} |", flush=True)


if __name__ == "__main__":
    main()
