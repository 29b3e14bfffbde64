from __future__ import annotations

from msgspec import Struct

from chaos.sim.swarm.profile import Transport


class Failure(Struct, frozen=True):
    """A violated checker. `refs` identifies the evidence as ``node/incarnation/sequence`` trace events."""

    checker: str
    detail: str
    refs: tuple[str, ...] = ()


class SeedResult(Struct, frozen=True):
    """The result of running one plan.

    Attributes:
        unknown: The checkers that were inconclusive.
        sometimes: Whether each coverage point was reached.
        steps: The number of callbacks that the event loop ran.
        digest: The hash of the trace, or "" if it was not requested.
    """

    seed: int
    transport: Transport
    failures: tuple[Failure, ...]
    unknown: tuple[str, ...]
    sometimes: dict[str, bool]
    events: int
    steps: int
    virtual_ms: int
    replicas: int
    agents: int
    jobs: int
    faults: int
    digest: str = ""

    @property
    def failed(self) -> bool:
        """Whether any checker was violated."""
        return bool(self.failures)
