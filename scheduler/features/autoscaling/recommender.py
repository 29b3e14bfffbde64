"""Turn a job's load into a replica count, with the algorithm of Kubernetes' HorizontalPodAutoscaler.

Each metric asks for ``ceil(total / target)`` replicas, unless it is within the tolerance. The largest count then passes
the stabilisation windows, the rate policies and the bounds. See "Algorithm details" and "Configurable scaling
behavior" in Kubernetes' documentation of horizontal pod autoscaling.

An incomplete reading is a lower bound: it can add replicas, but it recommends at least the current count. A scale-down
therefore needs complete readings throughout its stabilisation window.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import ceil, floor, inf
from typing import Final

from msgspec import Struct

from scheduler.model.features.autoscaling import (
    POLICY_PERIOD_S_MAX,
    TRAFFIC_METRICS,
    Autoscaling,
    MetricStatus,
    ScalingPolicy,
    ScalingRules,
    format_amount,
)
from scheduler.model.features.warm_pool import PoolSizer

SCALE_DOWN_WINDOW_S: Final = 300
SCALE_UP_POLICIES: Final = (
    ScalingPolicy(type="Pods", value=4, period_seconds=15),
    ScalingPolicy(type="Percent", value=100, period_seconds=15),
)
NEGLIGIBLE_FORECAST: Final = 0.01
"""A forecast below this fraction of one replica's target does not prevent scaling to zero."""
GROWTH_WINDOW_S: Final = 60
COLD_START_S_MAX: Final = 600
"""An allocation that takes longer to get ready is taken to be stuck, and is not measured."""
_EPSILON: Final = 1e-9


class Recommendation(Struct, frozen=True):
    """The replica count that a job should have now, and why."""

    replicas: int
    reason: str


class _Window:
    """The maximum of the values that were added within the last `length_s` seconds."""

    def __init__(self, length_s: float) -> None:
        self.length_s = length_s
        self._descending: deque[tuple[float, int]] = deque()

    def add(self, now_s: float, value: int) -> int:
        """Add a value, and return the maximum."""
        values = self._descending
        while values and values[-1][1] <= value:
            values.pop()
        while values and values[0][0] <= now_s - self.length_s:
            values.popleft()
        values.append((now_s, value))
        return values[0][1]


class Spares:
    """Size a job's warm pool of spare allocations.

    λ is the rate at which the load needs further allocations. Only growth beyond the recent peak counts, so that noise
    does not. T is the time from a decision to scale out until the new allocation is ready.
    """

    def __init__(self) -> None:
        self.sizer = PoolSizer(GROWTH_WINDOW_S)
        self._peaks = _Window(GROWTH_WINDOW_S)
        self._peak: int | None = None
        self._starting: dict[int, float] = {}
        """When each index that is not ready yet was added."""

    def observe(self, now_s: float, needed: int, ready: Sequence[bool]) -> None:
        """Take the count that the load needs now, and whether the allocation with each index is ready."""
        peak = self._peaks.add(now_s, needed)
        self.sizer.add_arrivals(now_s, 0 if self._peak is None else max(0, peak - self._peak))
        self._peak = peak
        for index, began_s in list(self._starting.items()):
            if index >= len(ready) or now_s - began_s > COLD_START_S_MAX:
                del self._starting[index]
            elif ready[index]:
                self.sizer.add_cold_start(now_s - self._starting.pop(index))

    def scaled(self, now_s: float, before: int, after: int) -> None:
        """Take a recommendation."""
        self._starting.update(dict.fromkeys(range(before, after), now_s))


class Recommender:
    """The recent recommendations and replica counts of one job.

    A new recommender knows nothing about the past, so it keeps the current count for one stabilisation window. It does
    the same after someone else has changed the count.

    Example:
        >>> recommender = Recommender(Autoscaling(max_replicas=10))
        >>> recommender.recommend(0.0, 2, [MetricStatus("cpu", "cores", total=0.3, target=0.08, missing="")]).replicas
        4
    """

    def __init__(self, policy: Autoscaling) -> None:
        self.policy = policy
        up, down = policy.behavior.scale_up, policy.behavior.scale_down
        down_s = down.stabilization_window_seconds
        self._highest = _Window(SCALE_DOWN_WINDOW_S if down_s is None else down_s)
        self._lowest_negated = _Window(up.stabilization_window_seconds or 0)
        self._spares = Spares() if policy.warm_pool else None
        self._changes: deque[tuple[float, int]] = deque()
        """(time, change of the count), oldest first."""
        self._previous: tuple[float, int, int] | None = None
        """(time, replicas, recommendation) of the previous call."""

    def recommend(
        self,
        now_s: float,
        replicas: int,
        metrics: Sequence[MetricStatus],
        *,
        forecast: float | None = None,
        in_use: bool = False,
        hold: str = "",
        ready: Sequence[bool] = (),
    ) -> Recommendation:
        """Return the count that the job should have now.

        Args:
            now_s: Monotonic time in seconds.
            replicas: The current count.
            metrics: The reading of each metric of the policy, in its order. There must be at least one.
            forecast: The highest total of the first metric that is expected within the lead time, if it is trusted.
            in_use: Whether a request has arrived recently, is queued or is in flight, whatever the metrics are.
            hold: A reason not to scale down now, such as a rollout.
            ready: Whether the allocation with each index is ready. Only a warm pool needs it.
        """
        self._note_count(now_s, replicas)
        wanted, reason = self._wanted(replicas, metrics, forecast, in_use)
        if self._spares is not None:
            needed = max(ceil(metric.total / metric.target - _EPSILON) for metric in metrics) if wanted else 0
            self._spares.observe(now_s, needed, ready)
            sizer = self._spares.sizer
            if wanted and (spare := sizer.size(now_s)):
                wanted = max(wanted, needed + spare)
                measured = f"growth of {sizer.rate(now_s):.2g} replicas/s, cold start of {sizer.cold_s:.1f} s"
                reason += f"; warm pool of {spare} ({measured})"
        hold = next((f"{metric.name} is incomplete: {metric.missing}" for metric in metrics if metric.missing), hold)
        if hold and wanted < replicas:
            wanted, reason = replicas, f"not scaling down, because {hold}"
        count, limit = self._limited(now_s, replicas, wanted)
        self._previous = now_s, replicas, count
        if self._spares is not None:
            self._spares.scaled(now_s, replicas, count)
        return Recommendation(count, f"{reason}; {limit}" if limit else reason)

    def _note_count(self, now_s: float, replicas: int) -> None:
        then_s, before, recommended = self._previous or (now_s, -1, -1)
        if not min(before, recommended) <= replicas <= max(before, recommended):
            self._highest.add(now_s, replicas)
            self._lowest_negated.add(now_s, -replicas)
        elif replicas != before:
            self._changes.append((then_s, replicas - before))
        while self._changes and self._changes[0][0] <= now_s - POLICY_PERIOD_S_MAX:
            self._changes.popleft()

    def _wanted(
        self, replicas: int, metrics: Sequence[MetricStatus], forecast: float | None, in_use: bool
    ) -> tuple[int, str]:
        """Return the count that the load needs, before any limit."""
        counts = [self._count_for(replicas, metric) for metric in metrics]
        wanted = max(counts)
        metric = metrics[counts.index(wanted)]
        reason = f"{metric.name} at {_load(metric, metric.total)} needs {_replicas(wanted)}"
        traffic = [metric.total for metric in metrics if metric.name in TRAFFIC_METRICS]
        if wanted <= 1 and traffic and not any(traffic):  # an idle process still uses some CPU and memory
            wanted, reason = 0, "there is no traffic"
        if in_use and not wanted:
            wanted, reason = 1, "the service has requests"
        first = metrics[0]
        expected = (forecast or 0.0) / first.target
        if expected >= NEGLIGIBLE_FORECAST and (count := ceil(expected - _EPSILON)) > wanted:
            return count, f"{first.name} is forecast at {_load(first, forecast or 0.0)}, which needs {_replicas(count)}"
        return wanted, reason

    def _count_for(self, replicas: int, metric: MetricStatus) -> int:
        exact, behavior = metric.total / metric.target, self.policy.behavior
        low, high = replicas * (1 - behavior.scale_down.tolerance), replicas * (1 + behavior.scale_up.tolerance)
        if exact and low - _EPSILON <= exact <= high + _EPSILON:
            return replicas
        return max(ceil(exact - _EPSILON), int(exact > 0))

    def _limited(self, now_s: float, replicas: int, wanted: int) -> tuple[int, str]:
        """Apply the windows, the rate policies and the bounds. Also return the last of them that changed the count."""
        policy, limit = self.policy, ""
        lowest, highest = -self._lowest_negated.add(now_s, -wanted), self._highest.add(now_s, wanted)
        count = min(max(replicas, lowest), highest)
        if count != wanted:
            name, window = ("up", self._lowest_negated) if count < wanted else ("down", self._highest)
            limit = f"held at {count} by the scale-{name} stabilisation window of {window.length_s:g} s"
        if count > replicas and count > (most := self._reach(now_s, replicas, policy.behavior.scale_up, 1)):
            count, limit = int(most), f"limited to {int(most)} by the scale-up policies"
        if count < replicas and count < (least := self._reach(now_s, replicas, policy.behavior.scale_down, -1)):
            count, limit = int(least), f"limited to {int(least)} by the scale-down policies"
        if wanted and not count:  # waking up is never delayed
            count, limit = 1, "" if wanted == 1 else "starting with 1"
        bounded = policy.bounded(count)
        if bounded == policy.bounded(wanted):  # only a bound can be in the way, whatever else applied
            count, limit = wanted, ""
        if bounded != count:
            limit = f"{'maxReplicas' if bounded < count else 'minReplicas'} is {bounded}"
        return bounded, limit

    def _reach(self, now_s: float, replicas: int, rules: ScalingRules, sign: int) -> float:
        """Return the furthest count that the rate policies allow, upwards if `sign` is 1 and downwards if it is -1."""
        if rules.select_policy == "Disabled":
            return replicas
        steps = []
        for policy in rules.policies or (SCALE_UP_POLICIES if sign > 0 else ()):
            since_s = now_s - policy.period_seconds
            start = replicas - sum(change for time_s, change in self._changes if time_s > since_s)
            exact = start + sign * (policy.value if policy.type == "Pods" else start * policy.value / 100)
            steps.append(max(0, ceil(exact) - replicas if sign > 0 else replicas - floor(exact)))
        return replicas + sign * (max if rules.select_policy == "Max" else min)(steps, default=inf)


def _load(metric: MetricStatus, total: float) -> str:
    return f"{format_amount(metric.name, total)} (target: {format_amount(metric.name, metric.target)} each)"


def _replicas(count: int) -> str:
    return "1 replica" if count == 1 else f"{count} replicas"
