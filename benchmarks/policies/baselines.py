"""The simple rules that Skerry's policies are compared with. None of them uses Skerry's scheduling code.

A gain over doing nothing says little, because a few lines often get most of it. Each rule sees only the past, unless
its docstring says otherwise.
"""

from __future__ import annotations

import heapq
import math
from bisect import insort
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]

SMOOTHING: Final = 0.2
"""The weight of the newest sample in a VM's average."""
MOVES_PER_STEP: Final = 5
GAP_TOLERATED: Final = 0.3
"""Relative to the mean load of a node."""
SEASONS_IN_MEDIAN: Final = 6


def hottest_to_coldest(demand: Floats, first: Ints, nodes: int, vms_per_node: float = math.inf) -> Ints:
    """Move VMs from the node with the highest smoothed load to that with the lowest.

    Each move takes the VM whose load is closest to half of the gap.

    Args:
        demand: The load by (step, VM).
        first: The node of each VM in the first step.
        nodes: The number of nodes, which are equal.
        vms_per_node: A node with this many VMs takes no more.

    Returns:
        The node by (step, VM).
    """
    placements, smoothed = [first], demand[0]
    for sample in demand[:-1]:
        smoothed = smoothed + SMOOTHING * (sample - smoothed)
        placement = placements[-1].copy()
        for _ in range(MOVES_PER_STEP):
            loads = np.bincount(placement, smoothed, nodes)
            loads_with_room = np.where(np.bincount(placement, minlength=nodes) < vms_per_node, loads, np.inf)
            hottest, coldest = loads.argmax(), loads_with_room.argmin()
            gap = loads[hottest] - loads_with_room[coldest]
            helpful = np.flatnonzero((placement == hottest) & (smoothed > 0) & (smoothed < gap))
            if gap <= GAP_TOLERATED * loads.mean() or not len(helpful):
                break
            placement[helpful[np.abs(smoothed[helpful] - gap / 2).argmin()]] = coldest
        placements.append(placement)
    return np.array(placements)


def first_fit_decreasing(requests: Floats, capacities: Floats, order: Ints) -> Ints | None:
    """Put each VM on the first node in `order` with room, the largest VM first. All VMs are known in advance.

    Args:
        requests: By (VM, resource). The size of a VM is its request of the scarcest resource.
        capacities: By (node, resource).
        order: The nodes, the most preferred first.

    Returns:
        The node of each VM, or None if one does not fit.
    """
    scarcest = (requests.sum(axis=0) / capacities.sum(axis=0)).argmax()
    free, placement = capacities[order], np.zeros(len(requests), dtype=np.int64)
    for vm in np.argsort(-requests[:, scarcest], kind="stable"):
        with_room = np.flatnonzero((free >= requests[vm]).all(axis=1))
        if not len(with_room):
            return None
        free[with_room[0]] -= requests[vm]
        placement[vm] = order[with_room[0]]
    return placement


class QueuedJob(NamedTuple):
    """A gang of `replicas` allocations, which may start from `release_ms`. A lower `rank` goes first."""

    rank: float
    release_ms: int
    run_ms: int
    replicas: int
    cpu_millicores: int


def plain_queue(jobs: Sequence[QueuedJob], capacities: Sequence[int]) -> list[int]:
    """Start whatever fits, in order of rank, on the first nodes with room. Reserve nothing.

    Returns:
        The start time of each job.

    Raises:
        ValueError: A job does not fit even on the empty nodes, whose millicores are `capacities`.
    """
    unreleased = deque(sorted(range(len(jobs)), key=lambda number: jobs[number].release_ms))
    free, starts_ms = list(capacities), [0] * len(jobs)
    waiting: list[tuple[float, int]] = []
    running: list[tuple[int, int, list[int]]] = []  # a heap of (end, millicores per allocation, nodes)
    while unreleased or running:
        next_ms = [running[0][0]] if running else []
        now_ms = min([*next_ms, jobs[unreleased[0]].release_ms] if unreleased else next_ms)
        while running and running[0][0] <= now_ms:
            _, cpu_millicores, nodes = heapq.heappop(running)
            for node in nodes:
                free[node] += cpu_millicores
        while unreleased and jobs[unreleased[0]].release_ms <= now_ms:
            number = unreleased.popleft()
            insort(waiting, (jobs[number].rank, number))
        for rank, number in list(waiting):
            job = jobs[number]
            places = [node for node, left in enumerate(free) for _ in range(left // job.cpu_millicores)]
            if len(places) >= job.replicas:
                for node in places[: job.replicas]:
                    free[node] -= job.cpu_millicores
                heapq.heappush(running, (now_ms + job.run_ms, job.cpu_millicores, places[: job.replicas]))
                starts_ms[number] = now_ms
                waiting.remove((rank, number))
    if waiting:
        raise ValueError("a job does not fit on the empty nodes")
    return starts_ms


def same_hours(grams: Floats, hour: int, hours: int, days_ago: Sequence[int]) -> Floats:
    """Forecast `hours` hours from `hour` as the mean of the same hours on earlier days.

    Args:
        grams: The carbon intensity by (hour, grid).
        hour: The current hour. Only earlier ones are read.
        hours: Beyond 24, the forecast repeats.
        days_ago: Each at least 1.

    Returns:
        The expected intensity by (hours ahead, grid).
    """
    ahead = hour + np.arange(hours) % 24
    expected: Floats = np.mean([grams[ahead - 24 * days] for days in days_ago], axis=0)
    return expected


def simple_forecasts(load: Floats, first: int, season: int, ahead: int) -> dict[str, Floats]:
    """Forecast each value from index `first` on, `ahead` steps before it, with three rules.

    *Median step* multiplies the last value by the median of the same change in earlier seasons.
    """
    times = np.arange(first, len(load))
    seasons = range(1, min(SEASONS_IN_MEDIAN, (first - ahead) // season) + 1)
    changes = [load[times - back * season] / load[times - back * season - ahead] for back in seasons]
    return {
        "last value": load[times - ahead],
        "seasonal naive": load[times - season],
        "median step": load[times - ahead] * np.median(changes, axis=0),
    }


def fixed_pool(arrivals_s: Sequence[float], cold_s: float, size: int) -> float:
    """Return the share of requests that find a warm instance. Each one that is taken is replaced after `cold_s`."""
    ready_s, warm = deque([-math.inf] * size), 0
    for now_s in arrivals_s:
        if ready_s[0] <= now_s:
            ready_s.popleft()
            ready_s.append(now_s + cold_s)
            warm += 1
    return warm / len(arrivals_s)
