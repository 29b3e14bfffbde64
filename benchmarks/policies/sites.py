"""Replay the site scores and waiting for a cleaner hour beside simple rules, and time placement with site data."""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterator, Sequence
from itertools import combinations
from pathlib import Path
from statistics import fmean
from time import process_time
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from benchmarks.policies.baselines import Floats, plain_queue, same_hours
from benchmarks.policies.deadlines import PROCESSORS, due_ms, queued, require_fit
from benchmarks.policies.planetlab import CLOUDSIM, first_fit, read_days
from benchmarks.policies.results import Cell, Measured, against_first, complete_figures
from scheduler.engine.profiles import BUILT_IN
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.features.sites import (
    DAY_MS,
    HISTORY_MS,
    HOUR_MS,
    CarbonSeries,
    NodeFacts,
    PowerCurve,
    Price,
    Site,
    Weights,
)
from scheduler.model.types import Gpus
from skerry.errors import UsageError
from skerry.replay.cluster import VirtualCluster
from skerry.replay.description import Description, Duration, Node, WorkloadOptions, read_carbon, read_latencies
from skerry.replay.policies import Job, Policy
from skerry.replay.simulation import Replay
from skerry.replay.summary import summarise
from skerry.replay.workloads import Arrival, Workload, read_workload

GRIDS: Final = ("CISO", "ERCO", "PJM", "BPAT")
HISTORY_HOURS: Final = HISTORY_MS // HOUR_MS
ARRIVAL_HOURS: Final = 5
"""The time between two one-hour jobs. It has no common factor with 24, so all times of day occur equally often."""
NASA_START_HOUR: Final = 151 * 24
"""1 June."""
_WATTS_PER_CPU: Final = 100
_POWER: Final = PowerCurve((400, 1000))
_AT_ONCE: Final = Policy(name="at-once", deadlines=True)
_WAITING: Final = replace(_AT_ONCE, name="waiting", wait_for_cleaner_hour=True)
_LAST_WEEK: Final = range(1, 8)
_HOUR_RULES: Final = {
    "Simple: yesterday's best hour": (1,),
    "Simple: the best hour a week ago": (7,),
    "Simple: the best hour of the last week's mean": _LAST_WEEK,
}


def _figure(case: str, figure: str, description: Description, workload: Workload, policy: Policy) -> float:
    """Return one figure of a replay. Raises UsageError if it ran less work, missed deadlines or lacked data."""
    figures = complete_figures(case, Replay(description, workload, policy).run())
    value = figures[figure]
    if value is None or figures["on_time_percent"] not in (None, 100):
        problem = f"has no data for {figure}" if value is None else "missed deadlines"
        raise UsageError(f"{case}: the replay of {policy.name} {problem}", hint="see docs/guides/sites.md")
    return value


def _read_grid(traces: Path, grid: str, hours_min: int) -> Site:
    """Return a site with a grid's carbon intensities. Raises UsageError unless there is one for every hour."""
    file = traces / "grid_carbon/us_2022_hourly.csv.gz"
    carbon = read_carbon(file, grid)
    if len(carbon.times_ms) < hours_min or (np.diff(carbon.times_ms) != HOUR_MS).any():
        raise UsageError(f"{file}: {grid} needs {hours_min} consecutive hours or more", hint="give each hour a row")
    return Site(grid.lower(), carbon=carbon)


def _on_grids(sites: Sequence[Site], start_hour: int) -> tuple[Description, Floats]:
    """Return a node on each grid, which draws no power while it is idle, and the intensities by (hour, grid)."""
    if any(site.carbon.times_ms != sites[0].carbon.times_ms for site in sites):
        raise UsageError("the grids do not cover the same hours", hint="give every grid a value in the first row")
    power = PowerCurve((0, _WATTS_PER_CPU * PROCESSORS))
    description = Description(
        nodes=tuple(Node(1000 * PROCESSORS, 1 << 50, facts=NodeFacts(site.name, power=power)) for site in sites),
        sites={site.name: site for site in sites},
        start_ms=sites[0].carbon.times_ms[start_hour],
        interval_ms=HOUR_MS,
    )
    return description, np.array([site.carbon.grams_per_kwh for site in sites]).T


def one_hour_jobs(case: str, sites: Sequence[Site]) -> Iterator[Measured]:
    """Yield the mean intensity of jobs that may wait for 23 hours. They arrive from the second week of the data on."""
    description, grams = _on_grids(sites, HISTORY_HOURS)
    hours = range(HISTORY_HOURS, len(grams) - 24, ARRIVAL_HOURS)
    job = Job(number=0, kind="batch", cpu_millicores=1000, estimate_s=3600, deadline_s=24.25 * 3600)
    workload = Workload(
        [Arrival(replace(job, name=f"job-{hour}"), (hour - HISTORY_HOURS) * HOUR_MS, HOUR_MS) for hour in hours]
    )

    def replayed(policy: Policy) -> float:
        kwh = len(hours) * _WATTS_PER_CPU / 1000
        return 1000 * _figure(case, "carbon_kg", description, workload, policy) / kwh

    clean = Weights(carbon=100)
    yield Measured("At once", float(grams[hours].mean()))
    yield Measured("Skerry: waiting, with a carbon weight", replayed(replace(_WAITING, weights=clean)))
    for label, days_ago in _HOUR_RULES.items():
        chosen = (grams[hour : hour + 24].flat[same_hours(grams, hour, 24, days_ago).argmin()] for hour in hours)
        yield Measured(label, fmean(chosen))
    yield Measured("The limit, with a perfect forecast", fmean(grams[hour : hour + 24].min() for hour in hours))
    if len(sites) > 1:
        yield Measured("Skerry: only a carbon weight", replayed(replace(_AT_ONCE, weights=clean)))
        yield Measured("Simple: the cleanest grid now", float(grams[hours].min(axis=1).mean()))


def _carbon(traces: Path) -> Iterator[Cell]:
    """BPAT is left out of the choice between grids, because it is nearly always the cleanest."""
    sites = {grid: _read_grid(traces, grid, HISTORY_HOURS + 25) for grid in GRIDS}
    cases = {grid: [site] for grid, site in sites.items()} | {"First three": [sites[grid] for grid in GRIDS[:3]]}
    for case, chosen in cases.items():
        yield from against_first("One-hour jobs, g CO2/kWh", case, one_hour_jobs(case, chosen))


def _queue_at_best_hour(workload: Workload, grams: Floats) -> Measured:
    """Hold each job until the best hour of the last week's mean, and then put it in a plain queue by deadline."""
    jobs = []
    for arrival in workload.arrivals:
        hour, run_hours = arrival.submit_ms // HOUR_MS, math.ceil((arrival.run_ms or 1) / HOUR_MS)
        expected = same_hours(grams, NASA_START_HOUR + hour, 23 + run_hours, _LAST_WEEK)[:, 0]
        wait_hours = int(np.convolve(expected, np.ones(run_hours), "valid").argmin())
        jobs.append(queued(arrival, due_ms(arrival), max(arrival.submit_ms, (hour + wait_hours) * HOUR_MS)))
    starts_ms = np.array(plain_queue(jobs, [1000 * PROCESSORS]))
    ends_ms = starts_ms + [job.run_ms for job in jobs]
    totals = np.cumsum([0, *grams[NASA_START_HOUR:, 0]])
    before, after = (np.interp(times_ms / HOUR_MS, range(len(totals)), totals) for times_ms in (starts_ms, ends_ms))
    kilowatts = np.array([job.cpu_millicores for job in jobs]) * _WATTS_PER_CPU / 1e6
    late = np.count_nonzero(ends_ms > [job.rank for job in jobs])
    intensity = kilowatts @ (after - before) / (kilowatts @ (ends_ms - starts_ms) / HOUR_MS)
    return Measured("Simple: the best hour, then a plain queue", float(intensity), f"{late} late")


def competing_jobs(description: Description, workload: Workload, grams: Floats) -> Iterator[Measured]:
    """Yield the mean intensity of the work that ran, so that a refused job does not count as a saving."""
    for label, policy in (("At once", _AT_ONCE), ("Skerry: waiting", _WAITING)):
        replay = Replay(description, workload, policy).run()
        figures = summarise(replay).figures
        ran = [outcome for outcome in replay.outcomes.values() if not outcome.refusal]
        if figures["carbon_kg"] is None or not figures["energy_kwh"]:
            raise UsageError("the carbon data does not cover the log's work", hint="see docs/guides/sites.md")
        late = sum(outcome.finished_ms is None or outcome.finished_ms > due_ms(outcome.arrival) for outcome in ran)
        note = f"{late} late, {len(replay.outcomes) - len(ran)} refused"
        yield Measured(label, 1000 * figures["carbon_kg"] / figures["energy_kwh"], note)
    yield _queue_at_best_hour(workload, grams)


def _nasa(traces: Path) -> Iterator[Cell]:
    """The jobs of a real log that take ten minutes or more, with a day of slack each."""
    options = WorkloadOptions(made_up_deadlines=True, slack=Duration(DAY_MS))
    for grid in GRIDS:
        description, grams = _on_grids([_read_grid(traces, grid, NASA_START_HOUR + 1)], NASA_START_HOUR)
        description = replace(description, workload=options)
        log = read_workload([traces / "swf_nasa/nasa_ipsc_days_1_61.csv.gz"], description)
        jobs = Workload([arrival for arrival in log.arrivals if (arrival.run_ms or 0) >= 600_000])
        require_fit(jobs, description)
        yield from against_first("NASA log, g CO2/kWh", grid, competing_jobs(description, jobs, grams))


def _latency(traces: Path) -> Iterator[Cell]:
    """400 services whose clients are in one region each, evenly in all regions, on 60 nodes that end up 42% full."""
    table = read_latencies(traces / "region_latency/gcp_rtt.csv")
    regions = sorted(table)
    jobs = [Job(number=n, name=f"job-{n}", cpu_millicores=1000, region=regions[n % len(regions)]) for n in range(400)]
    workload = Workload([Arrival(job, 0) for job in jobs])

    def nearest_ms(sites: Sequence[str]) -> float:
        return fmean(min(table[site][region] for site in sites) for region in regions)

    for count in (2, 3, 5):
        case, names = f"{count} sites", min(combinations(regions, count), key=nearest_ms)
        description = Description(
            nodes=tuple(Node(16_000, 64 << 30, facts=NodeFacts(name)) for name in names) * (60 // count),
            sites={name: Site(name, table[name]) for name in names},
            duration_ms=300_000,
        )
        near = Policy(name="near", weights=Weights(latency=100))
        results = [
            Measured("The best single site", min(nearest_ms([region]) for region in regions)),
            Measured("`spread`", _figure(case, "latency_ms", description, workload, Policy(name="spread"))),
            Measured("`spread`, latency weight", _figure(case, "latency_ms", description, workload, near)),
            Measured("Simple: the nearest site", nearest_ms(names)),
        ]
        yield from against_first("Client latency, ms", case, results)


def _cost(traces: Path) -> Iterator[Cell]:
    """PlanetLab days on CloudSim's hosts, with made-up prices. Empty nodes are off under every policy."""
    nodes, extra_per_cpu = [], []
    for slot, node in enumerate(CLOUDSIM.nodes):
        list_price, quarter = 0.025 * node.cpu_millicores / 1000, slot // 2 % 4
        price = (
            Price(0.6 * list_price, "reserved") if quarter == 0 else Price(list_price * (1.25 if quarter == 3 else 1))
        )
        nodes.append(replace(node, facts=replace(node.facts, price=price)))
        extra_per_cpu.append(round((price.hourly(True) - price.hourly(False)) / node.cpu_millicores, 12))
    priced, simple = replace(CLOUDSIM, nodes=tuple(nodes)), "Simple: first fit decreasing"
    for day, workload in read_days(traces, priced).items():
        cost, energy = list[Measured](), list[Measured]()
        for profile in ("spread", "binpack"):
            plain = Policy(name=profile, profile=profile, power_off_idle=True)
            figures = complete_figures(day, Replay(priced, workload, plain).run())
            for results, figure, weight in ((cost, "cost", "cost"), (energy, "energy_kwh", "energy")):
                weighted = _figure(day, figure, priced, workload, replace(plain, weights=Weights(**{weight: 100})))
                results.append(Measured(f"`{profile}`", figures[figure] or 0))
                results.append(Measured(f"`{profile}`, {weight} weight", weighted))
        cost.append(
            Measured(simple, min(result.cost for result in first_fit(priced, workload, np.array(extra_per_cpu))))
        )
        energy.append(Measured(simple, min(result.energy_kwh for result in first_fit(priced, workload))))
        yield from against_first("Cost", day, cost)
        yield from against_first("Energy, kWh", day, energy)


def _placement_us(has_data: bool, placement: dict[str, Any]) -> Callable[[], float]:
    """Return a function that submits 200 jobs of 5 replicas to 1,000 nodes, and gives the CPU µs per placement."""
    cluster = VirtualCluster(1_700_000_000_000, BUILT_IN, lambda attempt, started: None)
    for _ in range(1000):
        cluster.add_node(64_000, 256 << 30, Gpus())
    for number in range(20 if has_data else 0):
        name, now_ms = f"site-{number}", cluster.now_ms
        nodes = tuple(cluster.state.store.nodes.names[number::20])
        cluster.apply(commands.SetNodeFacts(nodes, NodeFacts(name, Price(1 + number), _POWER), clear=True))
        cluster.apply(commands.SetSite(name, {"eu": 5.0 * number}, CarbonSeries((now_ms,), (99.0,)), None, now_ms))
    file = {"command": ["/bin/true"], "replicas": 5, "resources": {"requests": {"cpu": "100m"}}, "placement": placement}

    def run() -> float:
        first = cluster.state.index
        jobs = [resolve_object({"name": f"job-{first + number}", **file}) for number in range(200)]
        gc.collect()
        began = process_time()
        for number, job in enumerate(jobs):
            cluster.apply(commands.SubmitJob(job, "submit", 0, cluster.now_ms))
            if number % 10 == 9:
                plan = cluster.planner.plan(cluster.now_ms)
                assert len(plan.placements) == 50, "everything fits"
                cluster.apply(commands.Plan(plan.placements, "bench", "filter-score", cluster.now_ms))
        return 1000 * (process_time() - began)

    return run


def _overhead(_traces: Path) -> Iterator[Cell]:
    """The variants take turns, and each counts with its fastest round, so that other load affects them alike."""
    every = {"weights": {"latency": 50, "data": 50, "cost": 50, "energy": 50, "carbon": 50}}
    variants = {
        "No sites": _placement_us(False, {}),
        "20 sites, no weights": _placement_us(True, {}),
        "20 sites, all weights": _placement_us(True, every | {"clients": {"eu": 1}, "data": {"site-3": 1}}),
    }
    rounds = [[run() for run in variants.values()] for _ in range(15)]
    fastest = [min(times_us) for times_us in zip(*rounds, strict=True)]
    yield from against_first("CPU time per placement, µs", "1,000 nodes", map(Measured, variants, fastest))


PARTS: Final = {"carbon": _carbon, "nasa": _nasa, "latency": _latency, "cost": _cost, "overhead": _overhead}
