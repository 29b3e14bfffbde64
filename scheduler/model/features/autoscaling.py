"""Autoscaling: the job file's section, the decisions that are committed, and the status that the API returns.

The section follows Kubernetes' HorizontalPodAutoscaler (autoscaling/v2), with its names and defaults.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from cluster.serialization.decoding import reuse_integer_defaults
from scheduler.model.units import format_memory

WINDOW_S_MAX: Final = 3600
POLICY_PERIOD_S_MAX: Final = 1800
MAX_REPLICAS_MAX: Final = 10_000
LEAD_STEPS_MAX: Final = 60
DECISIONS_KEPT: Final = 32

MetricName = Literal["cpu", "memory", "requests", "concurrency"]
TRAFFIC_METRICS: Final = ("requests", "concurrency")
UNITS: Final = {"cpu": "cores", "memory": "bytes", "requests": "requests/s", "concurrency": "concurrent requests"}


def format_amount(metric: str, value: float) -> str:
    """Format a value of a metric with its unit, such as ``12.5 requests/s``."""
    if metric == "memory":
        return format_memory(round(value / (1 << 20)) << 20 if value >= 1 << 20 else round(value))
    return f"{value:.0f} {UNITS[metric]}" if value >= 100 else f"{value:.3g} {UNITS[metric]}"


class _Fields(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True, rename="camel"):
    """Options shared by the parts of the section."""


class MetricTarget(_Fields, frozen=True, kw_only=True):
    """A metric, and the value to keep it at. Set `averageUtilization` or `averageValue`."""

    name: MetricName
    """`cpu` or `memory`, measured by the agents; `requests` (per second) or `concurrency`, measured by the gateways."""
    average_utilization: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    """For `cpu` and `memory`: the mean usage of an allocation, in percent of its request."""
    average_value: Annotated[float, Meta(ge=0.001, le=1e15)] | Annotated[str, Meta(max_length=32)] | None = None
    """The mean value per allocation: a number, or a quantity such as `500m` or `256Mi`."""


class ScalingPolicy(_Fields, frozen=True, kw_only=True):
    """A limit on how much the replica count changes within a period."""

    type: Literal["Pods", "Percent"]
    """Whether `value` counts allocations, or percent of the replicas at the start of the period."""
    value: Annotated[int, Meta(ge=1, le=1_000_000)]
    """The largest change."""
    period_seconds: Annotated[int, Meta(ge=1, le=POLICY_PERIOD_S_MAX)]
    """The length of the period."""


class ScalingRules(_Fields, frozen=True, kw_only=True):
    """How quickly to scale in one direction."""

    stabilization_window_seconds: Annotated[int, Meta(ge=0, le=WINDOW_S_MAX)] | None = None
    """Scale only as far as every recommendation within this time agrees. Default: 0 up, 300 down."""
    policies: Annotated[tuple[ScalingPolicy, ...], Meta(max_length=8)] = ()
    """Rate limits. Default: 4 allocations or 100% per 15 s up, and no limit down."""
    select_policy: Literal["Max", "Min", "Disabled"] = "Max"
    """Use the policy that allows the largest change (`Max`) or the smallest (`Min`), or never scale this way."""
    tolerance: Annotated[float, Meta(ge=0, le=1)] = 0.1
    """Do not scale while the metric differs from its target by at most this fraction."""


class Behavior(_Fields, frozen=True, kw_only=True):
    """The rules for each direction."""

    scale_up: ScalingRules = ScalingRules()
    """The rules for adding allocations."""
    scale_down: ScalingRules = ScalingRules()
    """The rules for removing allocations."""


class ModelSource(_Fields, frozen=True, kw_only=True):
    """A file in a config map of the job's namespace."""

    name: Annotated[str, Meta(min_length=1, max_length=253)]
    """The config map."""
    key: Annotated[str, Meta(min_length=1, max_length=253)] = "lstm.json"
    """The key that holds the model."""


class Predictive(_Fields, frozen=True, kw_only=True):
    """Scale out before a recurring peak of the first metric. A forecast never lowers the replica count."""

    step_seconds: Annotated[int, Meta(ge=1, le=86_400)] = 300
    """The resolution of the history and the forecast. The history holds 4,096 steps."""
    season_seconds: Annotated[tuple[Annotated[int, Meta(ge=2, le=1 << 25)], ...], Meta(min_length=1, max_length=4)] = (
        3600,
        86_400,
        604_800,
    )
    """The periods with which the load may repeat."""
    lead_seconds: Annotated[int, Meta(ge=0, le=86_400)] = 120
    """How long before a forecast load its allocations are started. At most 60 steps."""
    max_error: Annotated[float, Meta(ge=0, le=10)] = 0.3
    """Ignore the forecast while the 95th percentile of its relative error is above this fraction."""
    model: ModelSource | None = None
    """Forecast with an LSTM from `skerry policy train-forecast` instead of the regression. It has its own seasons."""

    def __post_init__(self) -> None:
        reuse_integer_defaults(self)


class Autoscaling(_Fields, frozen=True, kw_only=True):
    """Adjust a service's replicas to its load."""

    min_replicas: Annotated[int, Meta(ge=0, le=MAX_REPLICAS_MAX)] = 1
    """The lower bound. 0 needs the metric `requests` or `concurrency`, so that a request can wake the service."""
    max_replicas: Annotated[int, Meta(ge=1, le=MAX_REPLICAS_MAX)]
    """The upper bound."""
    metrics: Annotated[tuple[MetricTarget, ...], Meta(min_length=1, max_length=4)] = (
        MetricTarget(name="cpu", average_utilization=80),
    )
    """The metric that needs the most replicas decides."""
    behavior: Behavior = Behavior()
    """Stabilisation windows, rate limits and tolerances."""
    predictive: Predictive | None = None
    """Also scale out ahead of a forecast."""
    warm_pool: bool = False
    """Run spare allocations, so that the load can grow while further ones start. See the functions guide."""

    def bounded(self, replicas: int) -> int:
        """Return the nearest count within the bounds."""
        return min(max(replicas, self.min_replicas), self.max_replicas)

    @property
    def uses_traffic(self) -> bool:
        """Whether a metric comes from the gateways."""
        return any(metric.name in TRAFFIC_METRICS for metric in self.metrics)


class Decision(Struct, frozen=True, gc=False):
    """A committed change of the replica count. `version` is the job's version after it."""

    time_ms: int
    version: int
    before: int
    after: int
    reason: str


class MetricStatus(Struct, frozen=True):
    """A metric's latest reading. `total` and `target` are in `unit`."""

    name: str
    unit: str
    total: float
    """The sum over the allocations or gateways that reported."""
    target: float
    """The target per allocation."""
    missing: str
    """The sources that did not report, or "" if the reading is complete."""


class Point(Struct, frozen=True, gc=False):
    """One evaluation of a job. A value that was not known is None."""

    time_ms: int
    replicas: int
    ready: int
    load: float | None
    """The total of the job's first metric, in its unit. The capacity is `ready` times that metric's target."""
    forecast: float | None
    """The `load` that was forecast for this time."""
    requests_per_s: float | None
    errors_per_s: float | None
    concurrency: float | None
    queued: int | None


class ForecastStatus(Struct, frozen=True):
    """The state of predictive scaling. Loads are totals of the job's first metric."""

    state: Literal["learning", "active", "poor"]
    """Only an `active` forecast is used."""
    error: float | None
    """The 95th percentile of the relative error on recent history, such as 0.07, or None while learning."""
    max_error: float
    step_s: int
    history: tuple[tuple[int, float | None], ...]
    """(start of the step in Unix milliseconds, mean load or None if it was not measured), oldest first."""
    upcoming: tuple[tuple[int, float], ...]
    """(start of the step, forecast load), from the current step on."""
    problem: str = ""
    """Why the forecast is not used."""


class AutoscalingStatus(Struct, frozen=True, kw_only=True):
    """The response of ``GET /v1/jobs/{namespace}/{name}/autoscaling``."""

    v: int = 1
    job: str
    enabled: bool
    """Whether the job is autoscaled now. If not, only `replicas` and `decisions` are meaningful."""
    replicas: int
    min_replicas: int = 0
    max_replicas: int = 0
    reason: str = ""
    """Why the latest evaluation kept or changed the count."""
    metrics: tuple[MetricStatus, ...] = ()
    series: tuple[Point, ...] = ()
    """Recent evaluations, oldest first. They are in the leader's memory, so an election clears them."""
    forecast: ForecastStatus | None = None
    """None without predictive scaling."""
    decisions: tuple[Decision, ...] = ()
    """The latest changes, newest first."""
