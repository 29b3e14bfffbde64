"""The scheduler's replicated state machine. See DESIGN.md in this directory."""

from scheduler.state.fsm import FSM
from scheduler.state.results import (
    Change,
    JobResult,
    NodeResult,
    OwnersResult,
    PlanResult,
    RejectedPlacement,
    Result,
    StatusResult,
    StopsResult,
)
from scheduler.state.tables.nodes import Registration

__all__ = [
    "FSM",
    "Change",
    "JobResult",
    "NodeResult",
    "OwnersResult",
    "PlanResult",
    "Registration",
    "RejectedPlacement",
    "Result",
    "StatusResult",
    "StopsResult",
]
