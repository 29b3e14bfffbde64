"""Events of a gateway."""

from __future__ import annotations

from cluster.trace_events.base import Declaration


class Route(Declaration, frozen=True, tag="gateway.route"):
    """The endpoints of a route changed, or the route was removed."""

    route: str
    index: int
    endpoints: list[str] = []
    removed: bool = False


class Decisions(Declaration, frozen=True, tag="gateway.decisions"):
    """The gateway made a decision `count` times since the last such event."""

    route: str
    decision: str
    count: int


class Breaker(Declaration, frozen=True, tag="gateway.breaker"):
    """The circuit breaker of an endpoint changed its state."""

    route: str
    allocation: str
    state: str
    reason: str


class Control(Declaration, frozen=True, tag="gateway.control"):
    """A background activity began to fail, or recovered."""

    activity: str
    error: str
    """The error code, or empty after a recovery."""
