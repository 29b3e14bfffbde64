"""Mutations of the autoscaler."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.simulation.mutations.registry import mutation
from scheduler.features.autoscaling.measurements import Attempt, Measurements
from scheduler.model.commands import AutoscaleJob
from scheduler.state.tables.jobs import JobRecord


@mutation(
    "silent-gateway-is-idle",
    replaces="scheduler.features.autoscaling.measurements:Measurements.missing_gateways",
    checker="no-scale-down-without-metrics",
    lesson="a gateway that is cut off from the replicas still sends its traffic to the service",
)
def no_gateway_missing(self: Measurements, known: Sequence[str]) -> str:
    """Treat a gateway without reports as one without traffic."""
    return ""


@mutation(
    "silent-allocation-is-idle",
    replaces="scheduler.features.autoscaling.measurements:Measurements.missing_allocations",
    checker="no-scale-down-without-metrics",
    lesson="an allocation on a partitioned node may be as busy as before",
)
def no_allocation_missing(self: Measurements, ready: Sequence[Attempt], unready: Sequence[str]) -> str:
    """Treat an allocation without usage samples as one that uses nothing."""
    return ""


@mutation(
    "stale-scaling-applied",
    replaces="scheduler.features.autoscaling.rules:is_outdated",
    checker="scaling-decision-current",
    lesson="a job can be edited or scaled between the autoscaler's decision and its commit",
)
def never_outdated(job: JobRecord, command: AutoscaleJob) -> bool:
    """Apply a scaling decision whatever has happened to the job since."""
    return False
