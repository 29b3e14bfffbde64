"""Build the assignments and workload records that an agent reconciles."""

from __future__ import annotations

from agents.supervision.reconcile import EXITED, RUNNING
from scheduler.model.agent_protocol import Assignment, Desired, StopOrder
from scheduler.model.commands import AllocationStatus
from scheduler.model.containers.task import Task
from scheduler.model.types import Exit, Limits, Workload


def workload(grace_s: int = 5) -> Workload:
    return Workload(
        "web",
        "default",
        "service",
        Task(command=("sleep", "1"), termination_grace_period_seconds=grace_s),
        Limits(0, 0, 0),
        (),
        "keep",
    )


def assignment(allocation: str = "default/web.0", epoch: int = 10) -> Assignment:
    return Assignment(allocation, epoch, 1, workload())


def desired(index: int, *assignments: Assignment, stops: tuple[StopOrder, ...] = (), generation: int = 0) -> Desired:
    return Desired(generation, index, assignments, stops)


def running(allocation: str = "default/web.0", epoch: int = 10, sequence: int = 1) -> AllocationStatus:
    return AllocationStatus(allocation, epoch, sequence, RUNNING, 42, "/a", None)


def exited(allocation: str = "default/web.0", epoch: int = 10, sequence: int = 2) -> AllocationStatus:
    how = Exit(0, None, "exited", True)
    return AllocationStatus(allocation, epoch, sequence, EXITED, 42, "/a", how)
