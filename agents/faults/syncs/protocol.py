"""The messages between an agent and its sync gate. Each is one line of JSON."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

CONTROL_SOCKET: Final = "sync-gate.sock"
LISTENER_SOCKET: Final = "sync-listeners.sock"
LINE_BYTES_MAX: Final = 8 << 20


class Rule(Struct, frozen=True, kw_only=True):
    """What one fault does to some allocations for the next `ttl_ms`."""

    ttl_ms: int
    allocations: tuple[str, ...] = ()
    latency_ms: int = 0
    hangs: bool = False
    fails: bool = False


class Request(Struct, frozen=True):
    """Set or renew a fault's rule, or remove it if `rule` is None."""

    fault_id: str = ""
    rule: Rule | None = None


class Failure(Struct, frozen=True):
    """A container's program got an injected error at this Unix time, or a signal interrupted its sync."""

    container: str
    at_s: float
    is_interruption: bool = False


class Response(Struct, frozen=True):
    """The gate's state.

    Attributes:
        containers: The containers whose syncs it intercepts, or has intercepted.
        failures: The errors since the last response. Those in quick succession count as one.
        was_in_place: Whether the fault had a rule before this request.
        calls: For each allocation, the number of calls that the fault has affected.
        bypasses: For each allocation that may have written around the fault, how it did so.
    """

    containers: frozenset[str] = frozenset()
    failures: tuple[Failure, ...] = ()
    was_in_place: bool = False
    calls: dict[str, int] = {}
    bypasses: dict[str, str] = {}
