"""Run a long, resumable fuzzing campaign on all CPU cores.

``python -m tools.soak DIRECTORY SEEDS [FIRST]`` splits the seeds into parts and runs each in a
subprocess. Each part writes a log and a report to the directory, and parts that already have a report are skipped.
``report.txt`` holds the totals.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec

from chaos.simulation.fuzz.report import WEAK_FROM_SEEDS, DeterminismCheck, Report, format_report

PART_SEEDS: Final = 500
COMPLETED_CODES: Final = (0, 1, 6)
"""Exit codes of a campaign that ran to completion."""
_report_decoder = msgspec.json.Decoder(Report)
"""Created at import, because two threads that first decode a type at the same time can crash msgspec 0.22."""


def soak(directory: Path, seeds: int, first: int = 0, *, part_seeds: int = PART_SEEDS) -> Report:
    """Run the parts that have no report yet, and return the combined report."""
    directory.mkdir(parents=True, exist_ok=True)
    starts = range(first, first + seeds, part_seeds)
    sizes = [min(part_seeds, first + seeds - start) for start in starts]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        reports = list(pool.map(lambda start, size: _part(directory, start, size), starts, sizes))
    total = merge_reports(reports)
    (directory / "report.txt").write_text("\n".join(format_report(total)) + "\n")
    return total


def _part(directory: Path, start: int, seeds: int) -> Report:
    """Run one part unless its report exists, and return the report."""
    file = directory / f"{start}-{start + seeds - 1}.json"
    if not file.exists():
        command = [sys.executable, "-P", "-m", "skerry", "sim", f"--from={start}", f"--seeds={seeds}", "-o", "json"]
        with file.with_suffix(".log").open("wb") as progress:
            done = subprocess.run(command, stdout=subprocess.PIPE, stderr=progress, check=False)
        if done.returncode not in COMPLETED_CODES:
            raise SystemExit(f"the part starting at seed {start} exited with code {done.returncode}; rerun to resume")
        unfinished = file.with_suffix(".part")
        unfinished.write_bytes(done.stdout)
        unfinished.rename(file)
        sys.stderr.write(f"seeds {start} to {start + seeds - 1} are done\n")
    return _report_decoder.decode(file.read_bytes())


def merge_reports(parts: Sequence[Report]) -> Report:
    """Merge campaign reports. Each median is the median of the parts' medians, as reports keep no samples."""
    sometimes = _sums(part.sometimes for part in parts)
    compared = [part.compared for part in parts if part.compared is not None]
    differing_seeds = tuple(seed for check in compared for seed in check.differing)
    seeds = sum(part.seeds for part in parts)
    never_reached = tuple(name for name, count in sometimes.items() if not count)
    medians, ranges = {}, {}
    for name in parts[0].ranges:
        medians[name] = statistics.median(part.medians[name] for part in parts)
        lows, highs = zip(*(part.ranges[name] for part in parts), strict=True)
        ranges[name] = (min(lows), max(highs))
    return Report(
        seeds=seeds,
        failures=tuple(failed for part in parts for failed in part.failures),
        unknown=_sums(part.unknown for part in parts),
        sometimes=sometimes,
        weak=never_reached if seeds >= WEAK_FROM_SEEDS else (),  # a short campaign misses situations by chance
        events=sum(part.events for part in parts),
        steps=sum(part.steps for part in parts),
        virtual_s=sum(part.virtual_s for part in parts),
        wall_s=sum(part.wall_s for part in parts),
        medians=medians,
        ranges=ranges,
        transports=_sums(part.transports for part in parts),
        compared=DeterminismCheck(seeds=sum(check.seeds for check in compared), differing=differing_seeds),
    )


def _sums(counts: Iterable[dict[str, int]]) -> dict[str, int]:
    total = Counter[str]()
    for part_counts in counts:
        total.update(part_counts)
    return dict(sorted(total.items()))


def main(arguments: Sequence[str]) -> int:
    """Run a soak test. Return 1 if any seed failed."""
    directory, *numbers = arguments
    report = soak(Path(directory), *map(int, numbers))
    sys.stdout.write((Path(directory) / "report.txt").read_text())
    return 0 if report.ok else 1


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
