"""The response of `/v1/plan`."""

from __future__ import annotations

from msgspec import Struct, field

from scheduler.model.responses.base import Response
from scheduler.model.responses.jobs import DeadlineForecast, FieldChange


class AllocationOnNode(Struct, frozen=True, gc=False):
    """An allocation, and the node on which it would stop or start."""

    allocation: str
    node: str


class JobPlan(Response, frozen=True, kw_only=True):
    """What submitting a job would do. If `code` is set, the job would be rejected and nothing was simulated."""

    index: int
    """The log index of the state on which the dry run began."""
    job: str
    outcome: str
    version: int
    changes: list[FieldChange]
    code: str
    """The error code with which the submission would be rejected."""
    reason: str = ""
    """Why the submission would be rejected, or why allocations would stay pending."""
    hint: str = ""
    """How to avoid the rejection."""
    steps: int = 0
    """The number of rounds in which allocations of the job would be stopped."""
    stops: list[AllocationOnNode] = field(default_factory=list)
    """This includes the victims of preemption. A replaced allocation is also in `places`."""
    places: list[AllocationOnNode] = field(default_factory=list)
    """For a periodic job, these describe a run that starts now."""
    waiting: int = 0
    """How many allocations would stay pending."""
    truncated: bool = False
    """Whether a limit ended the simulation early. The other fields then describe how far it got."""
    deadline: DeadlineForecast | None = None
    next_run_ms: int | None = None
    """The next run of a periodic job."""
    warnings: tuple[str, ...] = ()
    """What would keep the job from starting, such as a missing secret."""
