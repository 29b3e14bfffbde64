"""Validate a job file's ``autoscaling`` section, and convert its quantities to numbers."""

from __future__ import annotations

from msgspec.structs import replace

from cluster.config.quantities import UnitError
from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.model.containers.task import is_sole_writer
from scheduler.model.features.autoscaling import LEAD_STEPS_MAX, TRAFFIC_METRICS, Autoscaling, MetricTarget, Predictive
from scheduler.model.units import parse_cpu_millicores, parse_memory_bytes


def resolve_autoscaling(spec: JobSpec) -> Autoscaling | None:
    """Return the section with every `average_value` as a number in its metric's unit.

    Raises:
        JobFileError: The job cannot be autoscaled, or the section contradicts itself.
    """
    policy = spec.autoscaling
    if policy is None:
        return None
    _check_scalable(spec, policy)
    if policy.min_replicas > policy.max_replicas:
        raise _invalid(".minReplicas", f"is above maxReplicas ({policy.max_replicas})", "lower it")
    if policy.bounded(spec.count) != spec.count:
        raise JobFileError(
            f"replicas ({spec.count}) is outside the autoscaling bounds {policy.min_replicas} to {policy.max_replicas}",
            hint="leave it out; it is only the initial count",
            field="replicas",
        )
    _check_metrics(spec, policy)
    if policy.predictive is not None:
        _check_predictive(policy.predictive)
    metrics = tuple(_target(metric, f".metrics[{position}]") for position, metric in enumerate(policy.metrics))
    return replace(policy, metrics=metrics)


def _check_scalable(spec: JobSpec, policy: Autoscaling) -> None:
    """Raise JobFileError unless replicas can be added and removed independently of each other."""
    if spec.kind != "service" or spec.gang:
        what = "a gang" if spec.gang else f"kind {spec.kind}"
        raise _invalid("", f"cannot be used with {what}", "only services whose replicas are independent can scale")
    shared = [volume for volume in spec.volumes if volume.local and not volume.local.per_allocation]
    if policy.max_replicas > 1 and any(is_sole_writer(spec, volume) for volume in shared):
        raise _invalid("", "cannot be used with a local volume that has one writer", "set per_allocation: true")


def _check_metrics(spec: JobSpec, policy: Autoscaling) -> None:
    """Raise JobFileError unless the metrics are distinct, and can be measured at every allowed replica count."""
    # Without replicas there is no CPU or memory usage that could rise. Only a gateway still sees the demand.
    if not policy.min_replicas and not policy.uses_traffic:
        hint = "add the metric requests or concurrency, so that a request can wake the service"
        raise _invalid(".minReplicas", "cannot be 0 with only cpu and memory", hint)
    if policy.uses_traffic and not any(port.protocol == "TCP" for port in spec.ports):
        raise _invalid(".metrics", "measures HTTP traffic, but the job has no TCP port", "declare its port")
    if len(dict.fromkeys(metric.name for metric in policy.metrics)) < len(policy.metrics):
        raise _invalid(".metrics", "lists a metric twice", "give each metric one target")


def _target(metric: MetricTarget, path: str) -> MetricTarget:
    value = metric.average_value
    if metric.name in TRAFFIC_METRICS and (value is None or metric.average_utilization):
        raise _invalid(path, f"needs only an averageValue for {metric.name}", "for example: averageValue: 50")
    if (value is None) == (metric.average_utilization is None):
        raise _invalid(path, "needs either averageUtilization or averageValue", "for example: averageUtilization: 70")
    if not isinstance(value, str):
        return metric
    try:
        number = parse_memory_bytes(value) if metric.name == "memory" else parse_cpu_millicores(value) / 1000
    except UnitError as error:
        raise _invalid(f"{path}.averageValue", f"is invalid: {error}", "write a number, or 500m or 256Mi") from None
    return replace(metric, average_value=min(float(number), 1e15))


def _check_predictive(policy: Predictive) -> None:
    step_s = policy.step_seconds
    if policy.lead_seconds > LEAD_STEPS_MAX * step_s:
        raise _invalid(".predictive.leadSeconds", f"is more than {LEAD_STEPS_MAX} steps", "lower it")
    if not policy.model and not any(
        season % step_s == 0 and 2 <= season // step_s <= 2048 for season in policy.season_seconds
    ):
        hint = "choose a stepSeconds that divides a season"
        raise _invalid(".predictive.seasonSeconds", f"has no season of 2 to 2,048 whole steps of {step_s} s", hint)


def _invalid(path: str, problem: str, hint: str) -> JobFileError:
    return JobFileError(f"autoscaling{path} {problem}", hint=hint, field=f"autoscaling{path}")
