"""Inputs (events) and outputs (effects) of the sandboxer's state machine, and its state names and error codes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from agents.sandboxer.fence import NO_LEASE, Lease
from agents.sandboxer.spec import Card, Key, Spec


@dataclass(frozen=True, slots=True)
class Status:
    """Exit status of a main process. It is unknown if both `code` and `signal` are None."""

    code: int | None
    signal: int | None
    detail: str = ""

    @property
    def known(self) -> bool:
        """Whether the exit code or signal is known."""
        return self.code is not None or self.signal is not None


@dataclass(frozen=True, slots=True)
class Caller:
    """The client and request ID that a reply goes to."""

    client: int
    request: int


# -- events ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StartAsked:
    """A client requested a start."""

    caller: Caller
    spec: Spec
    registration: int = 0
    """The node registration whose lease an ``on_disconnect: stop`` workload needs."""


@dataclass(frozen=True, slots=True)
class RenewAsked:
    """A client delivered a renewed node lease."""

    caller: Caller
    deadline_ns: int
    registration: int


@dataclass(frozen=True, slots=True)
class StopAsked:
    """A client requested that an allocation be fenced and stopped, up to `epoch`."""

    caller: Caller
    allocation: str
    epoch: int
    grace_ms: int | None
    """None means the workload's own grace period."""


@dataclass(frozen=True, slots=True)
class ForgetAsked:
    """A client no longer needs an exited attempt's record and output."""

    caller: Caller
    allocation: str
    epoch: int


@dataclass(frozen=True, slots=True)
class ShutdownAsked:
    """Shutdown was requested. `caller` is None for a signal."""

    caller: Caller | None
    stop_workloads: bool


@dataclass(frozen=True, slots=True)
class Journaled:
    """Every journal record up to `sequence` is durable."""

    sequence: int


@dataclass(frozen=True, slots=True)
class JournalFailed:
    """The journal is unwritable. Starts are rejected until `JournalRecovered`."""

    why: str


@dataclass(frozen=True, slots=True)
class JournalRecovered:
    """The journal works again."""


@dataclass(frozen=True, slots=True)
class Spawned:
    """The processes are forked and recorded on their cgroup, but exec is not confirmed yet."""

    key: Key
    pid: int
    unix_ms: int


@dataclass(frozen=True, slots=True)
class Executed:
    """The main process called exec successfully."""

    key: Key


@dataclass(frozen=True, slots=True)
class StartFailed:
    """Sandbox setup, fork or exec failed."""

    key: Key
    why: str


@dataclass(frozen=True, slots=True)
class StartBarred:
    """The lease expired just before exec, so the workload never ran."""

    key: Key


@dataclass(frozen=True, slots=True)
class MainExited:
    """The main process exited. `oom_kills` is the cgroup's OOM kill count."""

    key: Key
    status: Status
    oom_kills: int


@dataclass(frozen=True, slots=True)
class OomSeen:
    """The OOM killer killed a process in the attempt's cgroup."""

    key: Key
    oom_kills: int


@dataclass(frozen=True, slots=True)
class GroupEmpty:
    """No process of the attempt is left."""

    key: Key


@dataclass(frozen=True, slots=True)
class Tick:
    """A deadline may have passed."""


Event = (
    StartAsked
    | RenewAsked
    | StopAsked
    | ForgetAsked
    | ShutdownAsked
    | Journaled
    | JournalFailed
    | JournalRecovered
    | Spawned
    | Executed
    | StartFailed
    | StartBarred
    | MainExited
    | OomSeen
    | GroupEmpty
    | Tick
)


# -- effects --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Journal:
    """Append `record` to the journal. Results in `Journaled`."""

    sequence: int
    record: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Spawn:
    """Create the cgroup and fork the processes. Results in `Spawned`, `StartFailed` or `StartFenced`."""

    spec: Spec


@dataclass(frozen=True, slots=True)
class Terminate:
    """Send SIGTERM to the main process."""

    key: Key


@dataclass(frozen=True, slots=True)
class Kill:
    """Send SIGKILL to every process of the attempt. Results in `MainExited` and `CgroupEmpty`."""

    key: Key


@dataclass(frozen=True, slots=True)
class Release:
    """Remove the attempt's cgroups, which are empty, now that its exit is durable."""

    key: Key


@dataclass(frozen=True, slots=True)
class Discard:
    """Remove the attempt's output."""

    key: Key


@dataclass(frozen=True, slots=True)
class Reply:
    """Send a success response."""

    caller: Caller
    fields: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Refuse:
    """Send an error response."""

    caller: Caller
    code: str
    message: str
    hint: str
    retryable: bool


@dataclass(frozen=True, slots=True)
class Announce:
    """Publish a state change to clients and the trace. `kind` is started, stopping, oom, exited or adopted."""

    kind: str
    sequence: int
    record: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Fenced:
    """Trace that an attempt is being stopped because the lease expired."""

    record: dict[str, Any]
    deadline_ns: int


@dataclass(frozen=True, slots=True)
class TimedOut:
    """Trace that an attempt is being stopped because it exceeded its active deadline."""

    record: dict[str, Any]
    active_deadline_ms: int


@dataclass(frozen=True, slots=True)
class LeaseOver:
    """Trace that the lease expired, and how many attempts that stops."""

    deadline_ns: int
    fenced: int


@dataclass(frozen=True, slots=True)
class KeepLease:
    """Save the lease on the node's cgroup, for the next sandboxer."""

    lease: Lease


@dataclass(frozen=True, slots=True)
class Finish:
    """Exit the sandboxer. With `clean`, first remove the cgroup tree and network, and release the UID block."""

    clean: bool
    callers: tuple[Caller, ...]


Effect = (
    Journal
    | Spawn
    | Terminate
    | Kill
    | Release
    | Discard
    | Reply
    | Refuse
    | Announce
    | Fenced
    | TimedOut
    | LeaseOver
    | KeepLease
    | Finish
)


# -- recovered state --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Survivor:
    """An attempt found during recovery. It is still running if `status` is None."""

    card: Card
    pid: int
    unix_ms: int
    status: Status | None
    oom_kills: int
    reason: str = ""
    """The exit reason, or "" if it must still be determined."""
    recorded: bool = False
    """Whether its exit is already in the journal."""
    stopped_for: str = ""
    """The journaled reason for a stop in progress, or ""."""
    began_ns: int = 0
    """When its main process started, on the clock of `SandboxCore.step`."""


@dataclass(frozen=True, slots=True)
class Memory:
    """State recovered from the journal and the cgroup tree."""

    floors: dict[str, int]
    """Allocation -> highest fenced epoch."""
    survivors: tuple[Survivor, ...]
    lease: Lease = NO_LEASE
