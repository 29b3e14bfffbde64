"""Record a process's events with Lamport and hybrid logical clocks, and write them to JSONL files.

Each line is ``{"i", "t", "n", "inc", "lc", "hlc", "k", …fields}``: index, time, node, incarnation, the two clocks and
the event kind. Traces are merged by ``(hlc, n, inc, i)``. An event reference is ``n/inc/i``, and a message ID is
``n/inc/counter``.

A background thread writes the files, so SIGKILL loses up to 50 ms of events; a missing tail proves nothing. A full or
failing disk never stops the process: events are dropped, and a note in the trace gives their number.
"""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from cluster.clock import WallClock
from cluster.security import TokenSource

HEARTBEAT_SAMPLE_DEFAULT = 50
LEASE_SAMPLE_FACTOR = 20
"""Lease renewals are sampled this many times more often than heartbeats, because the checkers depend on them."""

PROCESS_META: dict[str, Any] = {}
"""Extra fields for the first event of each trace file, such as active mutations. Set before startup."""

CLOCK_SKEW_NS_MAX = 60 * 10**9
"""How far a received logical clock may be ahead of the local wall clock."""

_LOGICAL_BITS = 16
_INCARNATION_BYTES = 4

Record = tuple[int, int, int, int, str, dict[str, Any]]
"""(index, Unix nanoseconds, Lamport clock, hybrid clock, kind, fields)."""


class Sink(Protocol):
    """The destination of a process's trace records."""

    @property
    def lost(self) -> int:
        """The number of records lost."""
        ...

    def put(self, record: Record) -> object:
        """Accept a record; return a true value if it was dropped. Never raises or blocks."""
        ...

    def flush(self, timeout_s: float) -> bool:
        """Write out all accepted records; return False on timeout."""
        ...

    def close(self, timeout_s: float) -> None:
        """Write out all accepted records and stop accepting more."""
        ...


def lease_sample(heartbeat_sample: int) -> int:
    """Return N such that one in N lease renewals is traced; 0 for none."""
    return -(-heartbeat_sample // LEASE_SAMPLE_FACTOR)


def new_incarnation(rng: TokenSource) -> str:
    """Generate an ID of eight hex digits for one run of a process."""
    return rng.token(_INCARNATION_BYTES).hex()


def hybrid_floor(wall_ns: int) -> int:
    """Return the lowest hybrid clock value for a wall time."""
    return (wall_ns // 1_000_000) << _LOGICAL_BITS


def meta_event(node: str, incarnation: str, wall_ns: int, meta: dict[str, Any]) -> dict[str, Any]:
    """Build the meta event that starts a trace. `wall_ns` must precede the first event, so that it sorts first."""
    return {
        "i": 0,
        "t": round(wall_ns / 1e9, 6),
        "n": node,
        "inc": incarnation,
        "lc": 0,
        "hlc": hybrid_floor(wall_ns),
        "k": "meta",
        "version": 1,
        "clock": "realtime",
        **meta,
    }


class Tracer:
    """Records the events of one process; implements `raft.protocols.Observer`. Not thread-safe.

    Args:
        node: The process's ID in the trace (``n1``, ``a3``, ``proxy``).
        sink: Receives the records; None disables tracing.
        clock: Only its wall time is used.
        incarnation: Identifies this run of the process; see `new_incarnation`.
        heartbeat_sample: Trace one in this many heartbeats; 0 for none.
    """

    def __init__(
        self,
        node: str,
        sink: Sink | None,
        clock: WallClock,
        *,
        incarnation: str,
        heartbeat_sample: int = HEARTBEAT_SAMPLE_DEFAULT,
    ) -> None:
        self.node = node
        self.incarnation = incarnation
        self.heartbeat_sample = heartbeat_sample
        self.enabled = sink is not None
        self._sink = sink
        self._put = sink.put if sink is not None else _discard
        self._wall_ns = clock.wall_ns
        self._prefix = f"{node}/{incarnation}/"
        self._events = 0
        self._messages = 0
        self._lamport = 0
        self._hlc = 0
        self._rejected_clocks = 0

    def emit(self, kind: str, /, **fields: Any) -> str:
        """Record an event and return its reference, or "" if it was not recorded. Never raises or blocks."""
        if not self.enabled:
            return ""
        index = self._events + 1
        self._lamport += 1
        wall_ns = self._wall_ns()
        if self._put((index, wall_ns, self._lamport, self._tick(wall_ns), kind, fields)):
            return ""
        self._events = index
        return self._prefix + str(index)

    def stamp_send(self) -> tuple[str, int, int]:
        """Return (message ID, Lamport clock, hybrid clock) for an outgoing message. The caller emits the "send"
        event.
        """
        self._messages += 1
        self._lamport += 1
        return self._prefix + str(self._messages), self._lamport, self._tick(self._wall_ns())

    def stamp_number(self) -> int:
        """Allocate the counter part of a message ID. Links send only this part."""
        self._messages += 1
        return self._messages

    def message_id(self, counter: int) -> str:
        """Return the full message ID for a counter."""
        return self._prefix + str(counter)

    def clocks(self) -> tuple[int, int]:
        """Return the current (Lamport, hybrid) clocks."""
        return self._lamport, self._hlc

    def observe(self, lc: int, hlc: int) -> None:
        """Merge the clocks of a received message unless they are implausible; call before emitting its "recv".

        The limits depend on the wall clock only, so a series of small steps cannot pass them either. A Lamport clock
        is limited to one event per microsecond since 1970. The message itself stays valid: logical clocks only order
        the trace, and a machine with a wrong wall clock must keep working.
        """
        if lc <= self._lamport and hlc <= self._hlc:
            return
        limit_ns = self._wall_ns() + CLOCK_SKEW_NS_MAX
        if lc > limit_ns // 1000 or hlc > hybrid_floor(limit_ns):
            self._rejected_clocks += 1
            if self._rejected_clocks.bit_count() == 1:  # exponential backoff
                self.emit("note", text=f"rejected implausible logical clocks ({self._rejected_clocks} so far)")
            return
        if lc > self._lamport:
            self._lamport = lc
        if hlc > self._hlc:
            self._hlc = hlc

    @property
    def dropped(self) -> int:
        """The number of events lost to a full buffer or disk."""
        return self._sink.lost if self._sink is not None else 0

    def flush(self, timeout_s: float = 5.0) -> bool:
        """Block until all emitted events are written out; return False on timeout."""
        return self._sink is None or self._sink.flush(timeout_s)

    def close(self, timeout_s: float = 5.0) -> None:
        """Write out the remaining events and ignore later ones."""
        if self._sink is not None:
            self.enabled = False
            self._sink.close(timeout_s)

    async def run(self) -> None:
        """Wait until cancelled, then close the tracer. Meant to run in a TaskGroup."""
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            self.close()

    def _tick(self, wall_ns: int) -> int:
        """Advance the hybrid clock past its last value, and at least to the wall time."""
        physical = (wall_ns // 1_000_000) << _LOGICAL_BITS
        self._hlc = physical if physical > self._hlc else self._hlc + 1
        return self._hlc


def _discard(record: Record) -> bool:
    """Drop a record; used when tracing is disabled."""
    return True
