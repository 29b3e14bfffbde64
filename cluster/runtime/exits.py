"""The exit of a workload, which travels unchanged from the sandboxer through the agent to the replicas."""

from __future__ import annotations

from msgspec import Struct


class Exit(Struct, frozen=True, gc=False):
    """How a workload exited. `code` and `signal` are None unless `status_known`."""

    code: int | None
    signal: int | None
    reason: str
    status_known: bool
    detail: str = ""
