"""The smoothed or forecast load of allocations, which the rebalancer plans with. Times are Unix milliseconds.

Example:
    tracker = LoadTracker(policy)
    tracker.observe(now_ms, "a1", {"default/web.0": (cpu_millicores, memory_bytes)})  # for every node, regularly
    tracker.end_sample(now_ms)
    tracker.fit(now_ms)  # only needed with `policy.forecast`
    loads = tracker.loads(now_ms)
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.usage.forecast import Forecast
from scheduler.usage.predictor import Predictor

STALE_MS: Final = 15_000
"""A node without a sample for this long is not measured."""
STEP_ALLOCATIONS: Final = 1_000
"""How many allocations are processed before the event loop gets a turn."""
FORECAST_JOBS_MAX: Final = 64
"""Jobs per pool that have a forecast. Free places go to the jobs with the highest load."""


class Load(Struct, frozen=True, gc=False):
    """An allocation's expected use. `variance` describes the estimate `cpu_millicores`, not single samples."""

    cpu_millicores: float
    memory_bytes: int = 0
    variance: float = 0.0


class NodeLoad(NamedTuple):
    """The sum of the loads on a node. It is not `measured` if the node leaves out an allocation that it runs."""

    measured: bool
    cpu_millicores: float
    variance: float
    memory_bytes: int
    allocations: int
    """Excludes system jobs."""


class Loads(Struct, frozen=True):
    """The measurements of a pool at one time."""

    nodes: Mapping[str, None] = {}
    """The nodes with a recent sample."""
    allocations: Mapping[str, Load] = {}
    """The allocations with a recent sample that have been observed for half a window."""
    totals: Mapping[str, NodeLoad] = {}
    """Sums by node that were computed ahead. Planning computes the missing sums."""


class _Average(Struct, gc=False):
    """An exponentially weighted mean and variance (Finch, 2009). It begins as a plain mean, to avoid a bias."""

    first_ms: int
    last_ms: int
    mean: float = 0.0
    variance: float = 0.0
    squared_weights: float = 0.0
    """The variance of the mean is that of the samples times this."""
    count: int = 0
    latest: int = 0
    memory_bytes: int = 0

    def add(self, now_ms: int, cpu_millicores: int, window_ms: int) -> None:
        self.count += 1
        weight = max(1 / self.count, -math.expm1(-abs(now_ms - self.last_ms) / window_ms))
        difference = cpu_millicores - self.mean
        self.mean += weight * difference
        self.variance = (1 - weight) * (self.variance + weight * difference**2)
        self.squared_weights = (1 - weight) ** 2 * self.squared_weights + weight**2
        self.last_ms, self.latest = now_ms, cpu_millicores

    def is_usable(self, now_ms: int, warm_ms: int) -> bool:
        return abs(now_ms - self.last_ms) <= STALE_MS and abs(self.last_ms - self.first_ms) >= warm_ms


class _RecentLoads(Mapping[str, Load]):
    """The `Loads.allocations` of a tracker. Each is computed when it is read, because there may be 500,000."""

    def __init__(self, averages: Mapping[str, _Average], rises: Mapping[str, float], now_ms: int, warm_ms: int) -> None:
        self._averages, self._rises, self._now_ms, self._warm_ms = averages, rises, now_ms, warm_ms

    def __getitem__(self, name: str) -> Load:
        average = self._averages[name]
        if not average.is_usable(self._now_ms, self._warm_ms):
            raise KeyError(name)
        rise = self._rises.get(_job_of(name), 0.0) if self._rises else 0.0
        return Load(average.mean + rise, average.memory_bytes, average.variance * average.squared_weights)

    def __iter__(self) -> Iterator[str]:
        return (name for name, average in self._averages.items() if average.is_usable(self._now_ms, self._warm_ms))

    def __len__(self) -> int:
        return sum(1 for _ in self)


class LoadTracker:
    """The load of one pool's allocations. An allocation keeps its average when it moves."""

    def __init__(self, policy: RebalancePolicy) -> None:
        self.policy = policy
        self._nodes: dict[str, int] = {}
        self._averages: dict[str, _Average] = {}
        self._predictors: dict[str, Predictor] = {}
        self._means: dict[str, float] = {}
        """For forecasts: the mean of each job's usable averages at the last sample."""

    def observe(self, now_ms: int, node: str, usage: Mapping[str, Sequence[int]]) -> None:
        """Add one node's sample, as allocation -> (millicores, bytes, ...)."""
        self._nodes[node], window_ms = now_ms, 1000 * self.policy.window_seconds
        for allocation, amounts in usage.items():
            if (average := self._averages.get(allocation)) is None:
                average = self._averages[allocation] = _Average(now_ms, now_ms)
            average.add(now_ms, amounts[0], window_ms)
            average.memory_bytes = amounts[1]

    def end_sample(self, now_ms: int) -> None:
        """Forget entries that have not been seen for a window, and add each job's mean load to its history."""
        for _ in self.end_sample_in_steps(now_ms):
            pass

    def end_sample_in_steps(self, now_ms: int) -> Iterator[None]:
        """Like `end_sample`, but yield after every `STEP_ALLOCATIONS`."""
        kept_ms, policy = max(STALE_MS, 1000 * self.policy.window_seconds), self.policy.forecast
        self._nodes = {node: at_ms for node, at_ms in self._nodes.items() if abs(now_ms - at_ms) <= STALE_MS}
        samples: dict[str, list[int]] = {}
        means: dict[str, list[float]] = {}
        for count, name in enumerate(list(self._averages), start=1):
            average = self._averages[name]
            if abs(now_ms - average.last_ms) > kept_ms:
                del self._averages[name]
            elif policy is not None:
                samples.setdefault(job := _job_of(name), []).extend([average.latest] * (average.last_ms == now_ms))
                if average.is_usable(now_ms, 500 * self.policy.window_seconds):
                    means.setdefault(job, []).append(average.mean)
            if count % STEP_ALLOCATIONS == 0:
                yield
        if policy is None:
            return
        self._predictors = {job: predictor for job, predictor in self._predictors.items() if job in samples}
        others = (job for job in samples if job not in self._predictors)
        for job in heapq.nlargest(FORECAST_JOBS_MAX - len(self._predictors), others, key=lambda job: sum(samples[job])):
            self._predictors[job] = Predictor(policy)
        for job, predictor in self._predictors.items():
            predictor.observe(now_ms, sum(samples[job]) / len(samples[job]) if samples[job] else None)
        self._means = {job: sum(means[job]) / len(means[job]) for job in self._predictors if job in means}

    def fits_due(self, now_ms: int) -> Iterator[tuple[Predictor, Callable[[], Forecast]]]:
        """Yield each predictor that needs a new forecast, with the function that computes it."""
        for predictor in list(self._predictors.values()):
            if (fit := predictor.due(now_ms)) is not None:
                yield predictor, fit

    def fit(self, now_ms: int) -> None:
        """Compute the forecasts that are due. An event loop should run the fits of `fits_due` in a thread instead."""
        for predictor, fit in self.fits_due(now_ms):
            predictor.forecast = fit()

    def loads(self, now_ms: int, *, settled: bool = True) -> Loads:
        """Return the recent measurements. Without `settled`, a single sample counts too.

        A forecast raises the allocations of a job by the same amount, until their mean is the forecast peak. It never
        lowers a load.
        """
        warm_ms = 500 * self.policy.window_seconds if settled else 0
        rises = {
            job: max(0.0, peak - mean)
            for job, mean in self._means.items()
            if (peak := self._predictors[job].expected(now_ms)) is not None
        }
        return Loads(
            {node: None for node, at_ms in self._nodes.items() if abs(now_ms - at_ms) <= STALE_MS},
            _RecentLoads(self._averages, rises, now_ms, warm_ms),
        )


def _job_of(allocation: str) -> str:
    return allocation.rpartition(".")[0]
