"""Mutations of the autoscaler."""

from __future__ import annotations

from collections.abc import Sequence

from scheduler.features.autoscaling.measurements import Attempt, Measurements
from scheduler.model.commands import AutoscaleJob
from scheduler.state.tables.jobs import JobRecord


def no_gateway_missing(self: Measurements, known: Sequence[str]) -> str:
    """`silent-gateway-is-idle`: treat a gateway without reports as one without traffic."""
    return ""


def no_allocation_missing(self: Measurements, ready: Sequence[Attempt], unready: Sequence[str]) -> str:
    """`silent-allocation-is-idle`: treat an allocation without usage samples as one that uses nothing."""
    return ""


def never_outdated(job: JobRecord, command: AutoscaleJob) -> bool:
    """`stale-scaling-applied`: apply a scaling decision whatever has happened to the job since."""
    return False
