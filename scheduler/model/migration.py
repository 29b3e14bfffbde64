"""The record of a migration, what the cluster and the two agents tell each other about it, and queued moves.

::

    RESERVED ──> PREPARING ──┬─ live ───────> TRANSFERRING ──> COMMITTED ──> SUCCEEDED
                             ├─ stop-start ─> STOPPING ──────> COMMITTED ──> SUCCEEDED
                             └─ restart ───────────────────────────────────> SUCCEEDED

Every phase can end in FAILED. From TRANSFERRING that takes the detour ABORTING, until the source runs again.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

RESTART: Final = "restart"
"""The method that starts a new copy, and stops the old one once the new one is ready."""
STOP_START: Final = "stop-start"
"""The method that starts a new copy only after the old one has exited."""
LIVE_DRAIN: Final = "live drain"
"""The ID of the core's own requester of moves. Its scopes are nodes."""
TIMEOUT_MS: Final = 300_000
TIMEOUT_MS_MAX: Final = 24 * 3_600_000
WHY_CHARS_MAX: Final = 512
REPORTS_MAX: Final = 64

Certificate = Annotated[bytes, Meta(max_length=2048)]
"""A self-signed certificate in DER, whose key an agent creates for one migration and keeps in memory."""
Why = Annotated[str, Meta(max_length=WHY_CHARS_MAX)]
Count = Annotated[int, Meta(ge=0, le=1 << 62)]


class Phase(StrEnum):
    """The phase of a migration."""

    RESERVED = "reserved"
    """The destination's attempt holds its capacity. The source has yet to say which method its driver has."""
    PREPARING = "preparing"
    TRANSFERRING = "transferring"
    STOPPING = "stopping"
    COMMITTED = "committed"
    """The destination owns the allocation and may run. The source never runs again."""
    ABORTING = "aborting"
    """The source keeps the allocation and may run. The destination never runs."""
    SUCCEEDED = "succeeded"
    FAILED = "failed"


class Migration(Struct, frozen=True, gc=False):
    """The migration of one allocation. Both agents receive it with their assignment while it is in progress."""

    id: int
    """The log index at which it began, which is also the epoch of the destination's attempt."""
    allocation: str
    source_epoch: int
    source: str
    destination: str
    address: str
    """The destination's IP address."""
    reason: str
    live_only: bool
    began_ms: int
    deadline_ms: int
    phase: Phase = Phase.RESERVED
    method: str = ""
    """`RESTART`, `STOP_START` or a driver's live method. Empty until the source has reported."""
    note: str = ""
    """Why it is not live."""
    error: str = ""
    source_certificate: bytes = b""
    destination_certificate: bytes = b""
    port: int = 0
    stopped_ms: int = 0
    """When the source of a `STOP_START` was ordered to stop."""
    size_bytes: int = 0
    downtime_ms: int = 0
    ended_ms: int = 0

    @property
    def is_live(self) -> bool:
        """Whether it keeps the workload's memory."""
        return self.method not in ("", RESTART, STOP_START)


class Step(StrEnum):
    """A step of a migration that an agent has completed."""

    OFFERED = "offered"
    """Source: `method` is that of its driver, if it has one."""
    PREPARED = "prepared"
    """Destination: the image is there. In a live migration, it listens on `port`."""
    RECEIVED = "received"
    """Destination: it has verified the whole state, which the source sends only once it is paused."""
    RESUMED = "resumed"
    NOT_RESUMED = "not-resumed"
    FAILED = "failed"


class MigrationReport(Struct, frozen=True, gc=False, array_like=True):
    """An agent's report. One that does not fit the migration's phase is ignored, so it may be repeated."""

    id: Count
    step: Step
    method: Annotated[str, Meta(max_length=32)] = ""
    certificate: Certificate = b""
    port: Annotated[int, Meta(ge=0, le=65535)] = 0
    size_bytes: Count = 0
    downtime_ms: Count = 0
    why: Why = ""


class Move(Struct, frozen=True):
    """A request to migrate one attempt. With an empty `target`, the best node is chosen when the move starts."""

    allocation: Annotated[str, Meta(max_length=253)]
    epoch: Count
    source: Annotated[str, Meta(max_length=253)]
    target: Annotated[str, Meta(max_length=253)]
    reason: Why


class MoveOutcome(Struct, frozen=True):
    """A move that has left the queue: the ID of its migration, or else why it was skipped."""

    allocation: str
    migration: int = 0
    why: str = ""


class BatchState(StrEnum):
    """The state of a batch of queued moves."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"


class LiveDrain(Struct, frozen=True):
    """The progress of a node's live drain. Once it is done, the node is drained as usual."""

    id: int
    """The log index at which it began."""
    state: BatchState
    waiting: int
    """The number of allocations that wait for their turn."""
    outcomes: tuple[MoveOutcome, ...]
    code: str
    error: str
    """Why it failed. The node then stays cordoned."""
