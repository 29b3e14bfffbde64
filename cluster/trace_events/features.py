"""Events of the scheduler's optional features."""

from __future__ import annotations

from cluster.trace_events.base import Applied, Declaration


class Deadline(Applied, frozen=True, tag="deadline"):
    """The deadline of a job changed its state, or the job was delayed."""

    do: str
    job: str
    why: str
    deadline: str = ""
    until: str = ""


class Booking(Applied, frozen=True, tag="booking"):
    """Capacity was booked for a job with a deadline."""

    job: str
    nodes: list[tuple[str, int, int]]
    """(node, start in Unix milliseconds, millicores left to other jobs)."""


class Autoscale(Applied, frozen=True, tag="autoscale"):
    """The autoscaler changed the replicas of a job."""

    job: str
    version: int
    before: int
    after: int
    based_on: int
    """The index of the submission that the decision was made for."""
    why: str


class AutoscaleInput(Declaration, frozen=True, tag="autoscale-input"):
    """The measurements that the autoscaler had when it proposed a change."""

    job: str
    based_on: int
    before: int
    after: int
    metrics: list[str]
    gateways: list[str]
    """The gateways that reported traffic."""
    measured: list[str]
    """The allocations that have a usage sample."""


class Gateway(Applied, frozen=True, tag="gateway"):
    """A gateway was added to the gateways that report traffic, or removed."""

    do: str
    gateway: str


class Rebalance(Applied, frozen=True, tag="rebalance"):
    """The rebalancer began a round, or made or skipped a move."""

    do: str
    pool: str
    strategy: str = ""
    moves: int = 0
    at_ms: int = 0
    round: int = 0
    """The index at which the round began."""
    allocation: str = ""
    job: str = ""
    node: str = ""
    target: str = ""
    why: str = ""
    on_disconnect: str = ""


class Policy(Applied, frozen=True, tag="policy"):
    """A learned policy changed its mode or made a decision."""

    do: str
    pool: str
    mode: str
    action: str = ""
    why: str = ""
    outcome: str = ""
