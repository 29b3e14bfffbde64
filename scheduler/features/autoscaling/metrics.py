"""The autoscaler's Prometheus metrics."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from prometheus_client.core import Metric

from cluster.telemetry.metrics import family
from scheduler.features.autoscaling.controller import Autoscaler

AUTOSCALED_JOBS_MAX: Final = 100
"""The most autoscaled jobs that have series of their own."""


def autoscaler_metrics(autoscaler: Autoscaler) -> Iterator[Metric]:
    """Yield this replica's decisions and, on the leader, the state of each autoscaled job."""
    decisions = [((direction,), count) for direction, count in autoscaler.decisions.items()]
    yield family(
        "autoscaler_decisions", "Replica count changes committed here", decisions, labels=("direction",), counts=True
    )
    labels = ("namespace", "workload")
    evaluated = iter(autoscaler.evaluated())
    listed = islice(evaluated, AUTOSCALED_JOBS_MAX)
    jobs = [((job.namespace, job.name), job, metrics, forecast) for job, metrics, forecast in listed]
    description = f"Autoscaled jobs that have no series, because only the {AUTOSCALED_JOBS_MAX} oldest do"
    yield family("autoscaler_metrics_truncated", description, [((), sum(1 for _ in evaluated))])
    replicas = [(key, job.desired) for key, job, _, _ in jobs]
    yield family("autoscaler_replicas", "Replicas of an autoscaled job", replicas, labels=labels)
    bounds = [(key, job.spec.autoscaling.max_replicas) for key, job, _, _ in jobs if job.spec.autoscaling]
    yield family("autoscaler_max_replicas", "Upper bound of an autoscaled job", bounds, labels=labels)
    readings = [((*key, metric.name), metric) for key, _, metrics, _ in jobs for metric in metrics]
    needed = [(key, metric.total / metric.target) for key, metric in readings]
    description = "A metric's total, divided by its target per replica"
    yield family("autoscaler_needed_replicas", description, needed, labels=(*labels, "metric"))
    missing = [(key, float(bool(metric.missing))) for key, metric in readings]
    description = "1 while a metric is incomplete, which prevents scale-downs"
    yield family("autoscaler_metric_missing", description, missing, labels=(*labels, "metric"))
    errors = [(key, forecast.error) for key, _, _, forecast in jobs if forecast and forecast.error is not None]
    yield family("autoscaler_forecast_error", "95th percentile of the relative forecast error", errors, labels=labels)
