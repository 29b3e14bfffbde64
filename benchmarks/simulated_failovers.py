"""Measure leader failover in virtual time, on networks with round trips of 1, 10 and 100 ms.

``python -m benchmarks.simulated_failovers [SEEDS]`` makes the table in docs/component-benchmarks.md. It
measures the protocol and its timeouts: disk writes take 0.1 to 2 ms and computation takes no time.
`python -m benchmarks raft` measures real processes.
"""

from __future__ import annotations

import sys
from statistics import median

import click

from testbed.sim.failovers import Failover, FailoverCluster, failovers
from testbed.sim.settings import quiet

ROUND_TRIPS_MS = (1, 10, 100)
MINUTES = 10
QUIET_SEEDS = 3


def elections(round_trip_ms: int, seed: int) -> int:
    """Elections of an undisturbed cluster in ten minutes, the first one included."""
    trio = FailoverCluster(round_trip_ms, seed)
    with trio.world:
        trio.start()
        trio.world.run_for(60 * MINUTES)
        return len(trio.led)


def row(round_trip_ms: int, how: str, found: list[Failover]) -> str:
    """One line of the table."""
    elected = [failover.elected_ms for failover in found]
    acknowledged = [failover.acknowledged_ms for failover in found]
    return f"| {round_trip_ms} ms | {how} | {median(elected):.0f} | {max(elected):.0f} | {median(acknowledged):.0f} |"


@click.command()
@click.argument("seeds", type=click.IntRange(2), default=100)
def main(seeds: int) -> None:
    """Measure SEEDS failovers for each case, then count the elections of undisturbed clusters."""
    lines = [
        "| round trip | leader | elected, median ms | worst | then a write |",
        "| --- | --- | ---: | ---: | ---: |",
    ]
    with quiet():
        for power, how in ((False, "killed"), (True, "power lost")):
            for round_trip_ms in ROUND_TRIPS_MS:
                lines.append(row(round_trip_ms, how, failovers(round_trip_ms, range(seeds), power=power)))
        print("\n".join(lines), flush=True)
        for round_trip_ms in ROUND_TRIPS_MS:
            counts = [elections(round_trip_ms, seed) for seed in range(QUIET_SEEDS)]
            print(f"{round_trip_ms} ms: elections in {MINUTES} minutes: {counts}", file=sys.stderr)


if __name__ == "__main__":
    main()
