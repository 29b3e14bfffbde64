"""Replay the rebalancer's three strategies through the production planner and state machine, beside simple rules."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np
from msgspec.structs import replace

from benchmarks.policies.baselines import best_fit, hottest_to_coldest, noise_floor, vacate_nodes
from benchmarks.policies.planetlab import CLOUDSIM, demand_of, first_fit, read_days
from benchmarks.policies.results import Cell, Measured, against_first, complete_figures
from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.model.features.sites import HOUR_MS
from scheduler.model.resources import Overcommit
from skerry.errors import UsageError
from skerry.replay.description import Description, Node
from skerry.replay.meter import Meter
from skerry.replay.policies import Job, Policy
from skerry.replay.simulation import Replay
from skerry.replay.summary import mean
from skerry.replay.workloads import Arrival, Workload

MIB: Final = 1 << 20
GIB: Final = 1 << 30
BALANCE: Final = RebalancePolicy(strategies=("balance",))
CONSOLIDATE: Final = RebalancePolicy(strategies=("consolidate",))
DEFRAGMENT: Final = RebalancePolicy(strategies=("defragment",))
OVERCOMMIT: Final = Overcommit(cpu_percent=300)
EQUAL_NODES: Final = Description(nodes=(Node(4000, 64 * GIB),) * 100, overcommit=OVERCOMMIT)
VMS_PER_NODE: Final = 12
"""How many one-core VMs fit on one of `EQUAL_NODES` by their requests."""
MEAN_LIFE_MS: Final = 6 * HOUR_MS
FRAGMENTED_NODES: Final = 50
FILLS: Final = (0.6, 0.7, 0.8, 0.9)
SEEDS: Final = 5
LARGE_PER_SEED: Final = 20
PERIOD_MS: Final = 600_000
"""A large request arrives this often. It succeeds if it starts within half of that."""


def _once_per_sample(policy: RebalancePolicy, description: Description) -> RebalancePolicy:
    """Allow one round per sample. The load is constant within a sample, so a further round would know the future."""
    return replace(policy, cooldown_seconds=description.workload.sample_period // 1000)


def balance_day(day: str, description: Description, workload: Workload) -> Iterator[Measured]:
    """Yield each policy's deviation of the nodes' load, averaged after the first hour.

    Raises:
        UsageError: The VMs do not all start, or leave no room for a move, or the day has at most an hour.
    """
    nodes, demand = len(description.nodes), demand_of(workload)
    skipped = HOUR_MS // description.interval_ms
    if len(demand) <= skipped:
        raise UsageError(f"{day} ends within the first hour, which is not scored", hint="use a whole day")

    def deviation(replay: Replay) -> float:
        return mean(replay.samples[skipped:], "imbalance")

    still = Replay(description, workload, Policy(name="still")).run()
    complete_figures(day, still)
    if len(workload.arrivals) >= nodes * VMS_PER_NODE:
        raise UsageError(f"{day}: the VMs fill every node, so none can move", hint="use a day with fewer VMs")
    yield Measured("No rebalancing", deviation(still))

    policy = Policy(name="balance", rebalance=_once_per_sample(BALANCE, description))
    replay = Replay(description, workload, policy).run()
    yield Measured("`balance`", deviation(replay), f"{complete_figures(day, replay)['moves']:,.0f}")

    slots = {attempt.job: attempt.slot for attempt in still.cluster.running.values()}
    first, size = np.array([slots[job] for job in still.outcomes]), description.nodes[0].cpu_millicores
    for label, limit in (("Simple: hottest to coldest", VMS_PER_NODE), ("The same, ignoring requests", math.inf)):
        placements = hottest_to_coldest(demand, first, nodes, limit)
        loads = np.array([np.bincount(*step, nodes) for step in zip(placements, demand, strict=True)])
        deviations = 100 * np.minimum(loads / size, 1).std(axis=1)
        moves = np.count_nonzero(np.diff(placements, axis=0))
        yield Measured(label, float(deviations[skipped:].mean()), f"{moves:,}")
    yield Measured("The noise floor", 100 * noise_floor(demand, nodes, skipped) / size)


def balance(traces: Path) -> Iterator[Cell]:
    """Replay each day as one-core VMs on 100 four-core nodes."""
    for day, workload in read_days(traces, EQUAL_NODES).items():
        yield from against_first("Deviation, % of a node (moves)", day, balance_day(day, EQUAL_NODES, workload))


def consolidate_day(day: str, description: Description, workload: Workload) -> Iterator[Measured]:
    """Yield each policy's energy. Empty hosts are off. Raises UsageError if the VMs do not all start."""
    spread = Policy(name="spread", power_off_idle=True)
    for label, policy in (
        ("`spread`", spread),
        ("`spread` with `consolidate`", replace(spread, rebalance=_once_per_sample(CONSOLIDATE, description))),
        ("`binpack`", replace(spread, profile="binpack")),
    ):
        figures = complete_figures(day, Replay(description, workload, policy).run())
        yield Measured(label, figures["energy_kwh"] or 0, f"{figures['unserved_percent']:.2f}%")
    packed = min(first_fit(description, workload), key=lambda result: result.energy_kwh)
    unserved = max(0.0, 1 - packed.cpu_served / packed.cpu_demand) if packed.cpu_demand else 0.0
    yield Measured("Simple: first fit decreasing", packed.energy_kwh, f"{unserved:.2%}")


def consolidate(traces: Path) -> Iterator[Cell]:
    """Replay each day on CloudSim's 800 hosts. CPU is overcommitted under every policy, and memory under none."""
    description = replace(CLOUDSIM, overcommit=OVERCOMMIT)
    for day, workload in read_days(traces, description).items():
        yield from against_first("Energy, kWh (demand unserved)", day, consolidate_day(day, description, workload))


def with_lifetimes(workload: Workload, period_ms: int) -> Workload:
    """Let every second VM come and go, at sample boundaries: half of them at once, and the others at random times."""
    rng, steps, arrivals = random.Random(0), len(demand_of(workload)), list[Arrival]()  # noqa: S311
    for arrival in rng.sample(workload.arrivals[::2], len(workload.arrivals[::2])):
        first, length = rng.choice((0, rng.randrange(steps))), math.ceil(rng.expovariate(period_ms / MEAN_LIFE_MS))
        arrivals.append(replace(arrival, submit_ms=first * period_ms, run_ms=length * period_ms))
    return Workload(sorted(arrivals, key=lambda arrival: arrival.submit_ms))


def _best_fit_day(description: Description, workload: Workload, *, vacates: bool) -> Measured:
    """Place each VM by best fit on memory. If it `vacates`, the rule gets as many rounds as `consolidate`."""
    period_ms, arrivals, meter = description.workload.sample_period, workload.arrivals, Meter(description)
    requests = np.array([(arrival.job.cpu_millicores, arrival.job.memory_bytes) for arrival in arrivals], dtype=float)
    offered = [description.overcommit.scale(node.cpu_millicores, node.memory_bytes) for node in description.nodes]
    free, placement, moves = np.array(offered, dtype=float), np.full(len(arrivals), -1), 0
    round_ms, demand = 1000 * CONSOLIDATE.cooldown_seconds, demand_of(workload)
    for now_ms in range(0, len(demand) * period_ms, round_ms):
        moves += vacate_nodes(requests, free, placement) if vacates else 0
        for vm, arrival in enumerate(arrivals):  # in order of arrival, so departures come first
            if arrival.submit_ms == now_ms:
                if (node := best_fit(requests[vm], free, np.ones(len(free), dtype=bool))) is None:
                    raise UsageError("best fit cannot place every VM", hint="use a day with fewer VMs")
                placement[vm] = node
                free[node] -= requests[vm]
            elif arrival.submit_ms + (arrival.run_ms or 0) == now_ms:
                free[placement[vm]] += requests[vm]
                placement[vm] = -1
        runs = placement >= 0
        by_node = np.bincount(placement[runs], demand[now_ms // period_ms, runs], len(free)).astype(np.float64)
        on = np.bincount(placement[runs], minlength=len(free)) > 0
        meter.add(description.start_ms + now_ms, round_ms, by_node, on)
    day = meter.close(len(demand) * period_ms)
    unserved = max(0.0, 1 - day.cpu_served / day.cpu_demand) if day.cpu_demand else 0.0
    label = "Simple: best fit, and vacate the emptiest hosts" if vacates else "Simple: best fit"
    return Measured(label, day.energy_kwh, f"{moves:,}; {unserved:.2%}")


def departures_day(day: str, description: Description, workload: Workload) -> Iterator[Measured]:
    """Like `consolidate_day`, for VMs that come and go."""
    binpack = Policy(name="binpack", profile="binpack", power_off_idle=True)
    for label, policy in (
        ("`binpack`", binpack),
        ("`binpack` with `consolidate`", replace(binpack, rebalance=CONSOLIDATE)),
        ("`spread` with `consolidate`", replace(binpack, profile="spread", rebalance=CONSOLIDATE)),
    ):
        figures = complete_figures(day, Replay(description, workload, policy).run())
        yield Measured(
            label, figures["energy_kwh"] or 0, f"{figures['moves']:,.0f}; {figures['unserved_percent']:.2f}%"
        )
    # The small hosts draw less power, so the rules fill them first.
    small_first = replace(description, nodes=tuple(sorted(description.nodes, key=lambda node: node.cpu_millicores)))
    for vacates in (False, True):
        yield _best_fit_day(small_first, workload, vacates=vacates)


def departures(traces: Path) -> Iterator[Cell]:
    """Replay each day with made-up lifetimes, on a quarter of CloudSim's hosts."""
    description = replace(CLOUDSIM, nodes=CLOUDSIM.nodes[:200], overcommit=OVERCOMMIT)
    for day, workload in read_days(traces, description).items():
        measured = departures_day(day, description, with_lifetimes(workload, description.workload.sample_period))
        yield from against_first("Energy, kWh (moves; demand unserved)", day, measured)


def fragmented(fill: float, seed: int) -> Workload:
    """Return small services that take `fill` of the CPU, and then large jobs of 4 to 12 cores, one at a time."""
    rng, arrivals = random.Random(seed), list[Arrival]()  # noqa: S311
    left = fill * FRAGMENTED_NODES * 16_000
    while left > 0:
        cpu = rng.choice((500, 1000, 2000, 4000))
        job = Job(number=len(arrivals), name=f"small-{len(arrivals)}", cpu_millicores=cpu)
        arrivals.append(Arrival(replace(job, memory_bytes=cpu * rng.choice((2, 4, 5)) * MIB), 0))
        left -= cpu
    for number in range(LARGE_PER_SEED):
        cpu = 1000 * rng.randint(4, 12)
        job = Job(number=len(arrivals), name=f"large-{number}", kind="batch", cpu_millicores=cpu)
        arrivals.append(Arrival(replace(job, memory_bytes=4 * cpu * MIB), (number + 1) * PERIOD_MS, PERIOD_MS // 4))
    return Workload(arrivals)


def defragment(_traces: Path) -> Iterator[Cell]:
    """Yield the share of large requests that start in time on nodes of 16 cores, with the moves of all seeds."""
    description = Description(
        nodes=(Node(16_000, 64 * GIB),) * FRAGMENTED_NODES,
        interval_ms=60_000,
        duration_ms=(LARGE_PER_SEED + 1) * PERIOD_MS,
    )
    policies = {
        "`spread`": Policy(name="spread"),
        "`spread` with `defragment`": Policy(name="defragment", rebalance=DEFRAGMENT),
        "Simple: `binpack`": Policy(name="binpack", profile="binpack"),
    }
    for fill in FILLS:
        for label, policy in policies.items():
            in_time = moves = 0
            for seed in range(SEEDS):
                replay = Replay(description, fragmented(fill, seed), policy).run()
                large = [outcome for outcome in replay.outcomes.values() if outcome.arrival.job.kind == "batch"]
                waits = [
                    outcome.started_ms - outcome.arrival.submit_ms
                    for outcome in large
                    if outcome.started_ms is not None
                ]
                in_time += sum(wait <= PERIOD_MS // 2 for wait in waits)
                moves += sum(sample.moves for sample in replay.samples)
            share = in_time / (SEEDS * LARGE_PER_SEED)
            text = f"{share:.0%} ({moves})"
            yield Cell("Large requests started (moves)", label, f"{fill:.0%} allocated", share, text)


PARTS: Final = {"balance": balance, "consolidate": consolidate, "departures": departures, "defragment": defragment}
