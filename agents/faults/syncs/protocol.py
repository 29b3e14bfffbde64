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
    holds_from: int = 0
    """Count each allocation's syncs. In the first to reach this number, hold that sync and all later ones."""


class HeldSync(Struct, frozen=True):
    """The sync that reached a rule's `holds_from`.

    Attributes:
        call: Such as ``fsync of /data/wal``.
        at_s: When it was called, in Unix seconds.
        is_waiting: False once its thread has died.
    """

    allocation: str
    call: str
    at_s: float
    is_waiting: bool = True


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
        held: By the ID of each fault that has reached its `holds_from`.
    """

    containers: frozenset[str] = frozenset()
    failures: tuple[Failure, ...] = ()
    was_in_place: bool = False
    calls: dict[str, int] = {}
    bypasses: dict[str, str] = {}
    held: dict[str, HeldSync] = {}
