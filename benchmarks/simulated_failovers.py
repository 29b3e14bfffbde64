"""Measure leader failover in virtual time, on networks with round trips of 1, 10 and 100 ms.

``python -m benchmarks.simulated_failovers [SEEDS]`` prints the table in docs/component-benchmarks.md. It measures the
protocol and its timeouts: disk writes take 0.1 to 2 ms and computation takes no time. `python -m benchmarks raft`
measures real processes.
"""

from __future__ import annotations

import sys
from statistics import median, quantiles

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
    late = quantiles(elected, n=20)[-1]
    return (
        f"| {round_trip_ms} ms | {how} | {median(elected):.0f} | {late:.0f} | {max(elected):.0f} "
        f"| {median(acknowledged):.0f} | {max(acknowledged):.0f} |"
    )


def main(seeds: int) -> None:
    """Print everything."""
    with quiet():
        for round_trip_ms in ROUND_TRIPS_MS:
            counts = [elections(round_trip_ms, seed) for seed in range(QUIET_SEEDS)]
            print(f"{round_trip_ms} ms: elections in {MINUTES} minutes: {counts}", flush=True)
        print("| round trip | leader | elected, median ms | p95 | worst | next write, median ms | worst |")
        print("| --- | --- | ---: | ---: | ---: | ---: | ---: |")
        for power, how in ((False, "process killed"), (True, "power lost")):
            for round_trip_ms in ROUND_TRIPS_MS:
                print(row(round_trip_ms, how, failovers(round_trip_ms, range(seeds), power=power)), flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 100)
