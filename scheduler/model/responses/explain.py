"""The response of `/v1/explain`."""

from __future__ import annotations

from msgspec import Struct, field

from scheduler.model.choices import Rule
from scheduler.model.features.autoscaling import AutoscalingStatus
from scheduler.model.lifecycle import JobState
from scheduler.model.responses.provisional import ProvisionalRead


class NodeVerdict(Struct, frozen=True, gc=False):
    """The first filter that a node fails. `need` and `have` are numbers for a resource, and text otherwise."""

    node: str
    filter: str | None
    """None if the node fits."""
    need: int | str | None
    have: int | str | None


class NearestNode(Struct, frozen=True):
    """The node that comes closest to fitting, and the changes that would make it fit."""

    node: str
    change: str


class NodeScore(Struct, frozen=True, omit_defaults=True):
    """The score of a node that fits."""

    node: str
    score: int
    of: int
    """The highest possible value of `score` and of each part."""
    parts: dict[str, int]
    """By the name of the score function."""
    values: dict[str, str] = {}
    """The measurement behind a part, as text."""
    failure_penalty: int | None = None
    """Set if the job has failed on the node, and -1 for a restart in place. Lower comes first, whatever the score."""


class QuotaLack(Struct, frozen=True):
    """A resource of which a namespace's quota leaves too little. The amounts are formatted with their units."""

    resource: str
    quota: str
    taken: str
    need: str


class BlockingQuota(Struct, frozen=True):
    """The quotas that keep allocations from being placed, and the smallest change that would help."""

    namespace: str
    lacks: list[QuotaLack]
    reason: str
    change: str


class Replacement(Struct, frozen=True):
    """An allocation that was moved or restarted, or is stopping."""

    allocation: str
    source: str = field(name="from")
    destination: str | None = field(name="to")
    """None until the allocation is placed again."""
    why: str


class ComparedNode(Struct, frozen=True, kw_only=True):
    """A node as the planner saw it, just before it placed an allocation."""

    node: str
    score_percent: float
    cpu_free_percent: int
    memory_free_percent: int
    peers: int
    """The job's other allocations on the node."""


class PlacementReason(Struct, frozen=True, kw_only=True):
    """Why an allocation is on its node, as recorded when it was placed."""

    allocation: str
    node: str
    placed_ms: int
    """Unix milliseconds."""
    decided_by: str
    """The replica that planned it, if one did."""
    rule: Rule | None
    """What decided the node. None if that was not recorded."""
    why: str
    compared: list[ComparedNode]
    """The planner's choice and its best rival. Empty if it recorded no scores."""


class DriverScore(Struct, frozen=True, kw_only=True):
    """How well a driver suits a job on one node. Measurements are None if the node has not taken them."""

    driver: str
    isolation: str
    security: float
    start_ms: int | None
    memory_kib: int | None
    excluded: str
    """Why the driver cannot be used, if it cannot."""
    performance: float | None
    score: float | None


class DriverChoice(Struct, frozen=True):
    """The choice of a driver for `runtimeClassName: auto`."""

    node: str
    security_weight: float
    chosen: str
    """Empty if the node has no suitable driver."""
    table: list[DriverScore]


class Explanation(ProvisionalRead, frozen=True, kw_only=True):
    """Why a job was placed where it is, or why it is pending."""

    index: int
    job: str
    state: JobState
    allocation: str | None
    """The allocation that is explained: the next one to be placed, or else the first."""
    priority: int
    placed: bool
    """Whether no allocation is pending."""
    reason: str
    """A one-line summary."""
    counts: dict[str, int]
    """The fields of `AllocationCounts`, the numbers of `nodes` and of nodes that `fit`, and the others by filter."""
    nodes: list[NodeVerdict]
    """At most 100 nodes, preferably ones that do not fit."""
    nearest: NearestNode | None
    quota: BlockingQuota | None
    profile: str
    """The scheduling profile."""
    profile_reason: str
    """Why the learned policy selected the profile, if it did."""
    scores: list[NodeScore]
    """At most 100 nodes that fit now, best first."""
    replaced: list[Replacement]
    """Newest first."""
    placements: list[PlacementReason] = field(default_factory=list)
    """For those of the job's first 10 allocations that are placed."""
    revisions: dict[str, int] = field(default_factory=dict)
    """While some allocations have an earlier revision than the job, the revisions of the first 100."""
    drivers: DriverChoice | None = None
    autoscaling: AutoscalingStatus | None = None
    """Without the time series."""
