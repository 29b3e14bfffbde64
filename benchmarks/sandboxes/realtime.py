"""Count the missed periods of a periodic task beside busy neighbours, with and without a `realtime` reservation.

The task needs 2 ms of CPU time in every period of 10 ms. It misses a period if that work is not done when the period
ends. It then waits for the next one to begin, and every period in between counts as missed too. Without the
reservation it requests the same share of a CPU, so the baseline is what ordinary cgroup weights give.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from benchmarks.sandboxes.jitter import one_node, run_probe

PERIOD_US: Final = 10_000
WORK_US: Final = 2_000
RUNTIME_US: Final = 3_000
"""More than the work, because waking up and sleeping also use the reservation."""
SCHED_DEADLINE: Final = 6
PROBE: Final = """
import json, os, sys, time
periods, period, work = (int(argument) for argument in sys.argv[1:])
time.sleep(1)  # the cluster is still reporting this start
start, number, met = time.monotonic_ns(), 0, 0
while number < periods:
    time.sleep(max(0, start + number * period - time.monotonic_ns()) / 1e9)
    done = time.thread_time_ns() + work
    while time.thread_time_ns() < done:
        pass
    ended_in = (time.monotonic_ns() - start) // period
    met += ended_in == number
    number = ended_in + 1
print(json.dumps([periods - met, os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK]), flush=True)
time.sleep(3600)
"""


class Case(Struct, frozen=True):
    """The periods that each probe of one kind missed, out of `periods` each."""

    has_neighbours: bool
    is_realtime: bool
    periods: int
    missed: list[int]


def run_bench(runs: int, seconds: float, progress: Callable[[str], None]) -> list[Case]:
    """Run `runs` probes of each kind, alone and then beside the neighbours. Raises UsageError without root."""
    periods = round(seconds * 1e6 / PERIOD_US)
    command = ["/usr/bin/python3", "-c", PROBE, str(periods), str(1000 * PERIOD_US), str(1000 * WORK_US)]
    fields: dict[bool, dict[str, Any]] = {
        False: {"resources": {"requests": {"cpu": f"{1000 * RUNTIME_US // PERIOD_US}m"}}},
        True: {"realtime": {"runtime_us": RUNTIME_US, "period_us": PERIOD_US}},
    }
    cases = []
    for has_neighbours in (False, True):
        pair = [Case(has_neighbours, is_realtime, periods, []) for is_realtime in fields]
        with one_node("none", noisy=has_neighbours) as cluster:
            for number, case in enumerate(pair * runs):  # in turns, so that other load affects both alike
                job = {"name": f"probe{number}", "command": command, **fields[case.is_realtime]}
                missed, policy = run_probe(cluster, job, seconds + 2)
                assert policy == (SCHED_DEADLINE if case.is_realtime else os.SCHED_OTHER), f"it ran under {policy}"
                case.missed.append(missed)
                progress(str(case))
        cases += pair
    return cases


def markdown_table(cases: list[Case]) -> str:
    """Format the result of `run_bench`."""
    lines = ["| Neighbours | Task | Periods missed | Met | Met in the worst run |", "| --- | --- |" + " ---: |" * 3]
    for case in cases:
        missed, periods = sum(case.missed), case.periods * len(case.missed)
        cells = (
            "Busy" if case.has_neighbours else "None",
            "`realtime`" if case.is_realtime else "Ordinary",
            f"{missed:,} of {periods:,}",
            f"{1 - missed / periods:.2%}",
            f"{1 - max(case.missed) / case.periods:.2%}",
        )
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)
