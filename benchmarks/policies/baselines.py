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


def noise_floor(demand: Floats, nodes: int, history: int) -> float:
    """Estimate the deviation of the nodes' load that remains if all nodes have exactly the same forecast load.

    What remains is the sum of the forecast errors of a node's VMs, which are taken to be independent. The forecast is a
    regression on a VM's recent samples and its mean, and both the mean and the weights come from hindsight.

    Args:
        demand: The load by (step, VM).
        nodes: The number of nodes, which are equal.
        history: How many samples the forecast sees. The steps before that are not scored.

    Returns:
        The standard deviation across nodes, in the unit of `demand`, as a mean over the steps.
    """
    actual = demand[history:]
    earlier = [demand[history - lag : -lag] for lag in range(1, history + 1)]
    features = np.stack([*earlier, np.broadcast_to(demand.mean(axis=0), actual.shape)], axis=-1)
    weights = np.linalg.lstsq(features.reshape(actual.size, -1), actual.ravel())[0]
    variance_per_node = np.square(actual - features @ weights).sum(axis=1) / nodes
    # The deviation is measured from the mean of these same nodes, which absorbs one degree of freedom.
    return float(np.sqrt(variance_per_node * (nodes - 1) / nodes).mean())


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


def best_fit(request: Floats, free: Floats, allowed: NDArray[np.bool_]) -> int | None:
    """Return the allowed node with room that has the least of the last resource free. `free` is by (node, resource)."""
    with_room = np.flatnonzero(allowed & (free >= request).all(axis=1))
    return int(with_room[free[with_room, -1].argmin()]) if len(with_room) else None


def vacate_nodes(requests: Floats, free: Floats, placement: Ints) -> int:
    """Empty the least used nodes whose VMs fit on other nodes in use, with at most `MOVES_PER_STEP` moves.

    This updates `free` and `placement`, in which -1 is a VM that does not run. It returns the number of moves.
    """
    in_use, moves = np.bincount(placement[placement >= 0], minlength=len(free)) > 0, 0
    for source in sorted(np.flatnonzero(in_use), key=lambda node: -free[node, -1]):
        vms = sorted(np.flatnonzero(placement == source), key=lambda vm: -requests[vm, -1])
        left, targets = free.copy(), list[int]()
        in_use[source] = False
        for vm in vms[: MOVES_PER_STEP - moves]:
            if (target := best_fit(requests[vm], left, in_use)) is None:
                break
            left[target] -= requests[vm]
            left[source] += requests[vm]
            targets.append(target)
        if len(targets) == len(vms):
            free[:], placement[vms] = left, targets
            moves += len(vms)
        else:
            in_use[source] = True
    return moves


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


def easy_backfilling(jobs: Sequence[QueuedJob], capacity: int) -> list[int]:
    """Return each job's start time under EASY backfilling (Lifka, JSSPP 1995), which here knows the true run times.

    Jobs start in order of release. A later job may overtake if that does not delay the first waiting job. All jobs must
    fit into `capacity`, the millicores of one node.
    """
    unreleased = deque(sorted(range(len(jobs)), key=lambda number: jobs[number].release_ms))
    starts_ms, waiting = [0] * len(jobs), list[int]()
    running: list[tuple[int, int]] = []  # (end, millicores), sorted
    while unreleased or running:
        next_ms = [running[0][0]] if running else []
        now_ms = min([*next_ms, jobs[unreleased[0]].release_ms] if unreleased else next_ms)
        running = [(end_ms, size) for end_ms, size in running if end_ms > now_ms]
        while unreleased and jobs[unreleased[0]].release_ms <= now_ms:
            waiting.append(unreleased.popleft())
        reserved_ms, reserved = math.inf, 0
        for number in list(waiting):
            size, end_ms = jobs[number].replicas * jobs[number].cpu_millicores, now_ms + jobs[number].run_ms
            delays_first = end_ms > reserved_ms and _used_at(running, reserved_ms) + reserved + size > capacity
            if _used_at(running, now_ms) + size <= capacity and not delays_first:
                insort(running, (end_ms, size))
                starts_ms[number] = now_ms
                waiting.remove(number)
            elif not reserved:
                reserved = size
                reserved_ms = next(at_ms for at_ms, _ in running if _used_at(running, at_ms) + size <= capacity)
    return starts_ms


def _used_at(running: Sequence[tuple[int, int]], time_ms: float) -> int:
    return sum(size for end_ms, size in running if end_ms > time_ms)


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
