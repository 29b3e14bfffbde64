"""Inputs (events) and outputs (effects) of the sandboxer's state machine, and its state names and error codes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from agents.sandboxer.fence import NO_LEASE, Lease
from agents.sandboxer.spec import SIGTERM, Key
from agents.sandboxer.stop_reasons import STOPPED

if TYPE_CHECKING:  # the cgroup backends import this module, and must work without msgspec
    from agents.sandboxer.messages import AttemptMeta, Health, Spec, WorkloadRecord
    from cluster.runtime.exits import Eviction, EvictionLimit

# Attempt states, as clients see them.
STARTING: Final = "starting"
RUNNING: Final = "running"
STOPPING: Final = "stopping"
EXITED: Final = "exited"

# Exit reasons of an attempt whose program never ran.
START_FAILED: Final = "start-failed"
NODE_FAULT: Final = "node-fault"
"""The node is to blame, so the cluster repeats the attempt under every restart policy."""

# The kinds of exit that `AttemptMeta.restart_on` can list, besides `stop_reasons.KILLED`.
SUCCESS: Final = "success"
FAILURE: Final = "failure"
INTERRUPTION: Final = "interruption"
"""The exit was not the program's doing, or its status is unknown."""

# The states of a running attempt that takes part in a live migration.
SENDING: Final = "sending"
"""The attempt may be running or paused."""
INCOMING: Final = "incoming"
"""The attempt has no state yet."""
PAUSED: Final = "paused"
RESUMING: Final = "resuming"
SUSPENDED: Final = (INCOMING, PAUSED, RESUMING)
"""The states in which it neither serves requests nor handles a stop signal."""

# Error codes of rejected requests.
STALE_EPOCH: Final = "stale-epoch"
EPOCH_BUSY: Final = "epoch-busy"
SPEC_CHANGED: Final = "spec-changed"
JOURNAL_FAILED: Final = "journal-failed"
SHUTTING_DOWN: Final = "shutting-down"
BAD_REQUEST: Final = "bad-request"
PROTOCOL_MISMATCH: Final = "protocol-version"
NOT_EXITED: Final = "not-exited"
LEASE_REQUIRED: Final = "no-lease"
NOT_RUNNING: Final = "not-running"
EXEC_FAILED: Final = "exec-failed"
TOO_MANY_EXECS: Final = "too-many-execs"
MIGRATION_FAILED: Final = "migration-failed"


@dataclass(frozen=True, slots=True)
class ExitStatus:
    """Exit status of a main process. It is unknown if both `code` and `signal` are None."""

    code: int | None
    signal: int | None
    detail: str = ""
    limit: EvictionLimit | None = None
    """The `Exit.limit` of an exit that was recovered from the journal."""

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
class StartRequested:
    """A client requested a start."""

    caller: Caller
    spec: Spec
    registration: int = 0
    """The node registration whose lease an ``on_disconnect: stop`` workload needs."""


@dataclass(frozen=True, slots=True)
class RenewRequested:
    """A client delivered a renewed node lease."""

    caller: Caller
    deadline_ns: int
    registration: int


@dataclass(frozen=True, slots=True)
class StopRequested:
    """A client requested that an allocation be fenced and stopped, up to `epoch`."""

    caller: Caller
    allocation: str
    epoch: int
    grace_ms: int | None
    """None means the workload's own grace period."""
    eviction: Eviction | None = None
    """The limit that it exceeded, if that is the reason. The attempt then counts as failed."""
    reason: str = STOPPED


@dataclass(frozen=True, slots=True)
class HealthReported:
    """A client delivered the result of a running attempt's probes."""

    caller: Caller
    key: Key
    health: Health


@dataclass(frozen=True, slots=True)
class MigrationChanged:
    """A step of a live migration began or succeeded. `state` is the new `Health.migration`."""

    key: Key
    state: str


@dataclass(frozen=True, slots=True)
class ForgetRequested:
    """A client no longer needs an exited attempt's record and output."""

    caller: Caller
    allocation: str
    epoch: int


@dataclass(frozen=True, slots=True)
class ShutdownRequested:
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

    reason: str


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
    """Sandbox setup, fork or exec failed. `node_fault` says that the node, not the job, is the cause."""

    key: Key
    reason: str
    node_fault: bool = False


@dataclass(frozen=True, slots=True)
class StartFenced:
    """The lease expired or a stop arrived just before exec, so the workload never ran."""

    key: Key


@dataclass(frozen=True, slots=True)
class MainExited:
    """The main process exited. `oom_kills` is the cgroup's OOM kill count."""

    key: Key
    status: ExitStatus
    oom_kills: int


@dataclass(frozen=True, slots=True)
class OomKilled:
    """The OOM killer killed a process in the attempt's cgroup."""

    key: Key
    oom_kills: int


@dataclass(frozen=True, slots=True)
class CgroupEmpty:
    """No process of the attempt is left."""

    key: Key


@dataclass(frozen=True, slots=True)
class Tick:
    """A deadline may have passed."""


Event = (
    StartRequested
    | RenewRequested
    | StopRequested
    | HealthReported
    | MigrationChanged
    | ForgetRequested
    | ShutdownRequested
    | Journaled
    | JournalFailed
    | JournalRecovered
    | Spawned
    | Executed
    | StartFailed
    | StartFenced
    | MainExited
    | OomKilled
    | CgroupEmpty
    | Tick
)


# -- effects --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AppendJournal:
    """Append `record` to the journal. Results in `Journaled`."""

    sequence: int
    record: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Spawn:
    """Create the cgroup and fork the processes. Results in `Spawned`, `StartFailed` or `StartFenced`."""

    spec: Spec


@dataclass(frozen=True, slots=True)
class Terminate:
    """Send the stop signal to the main process."""

    key: Key
    signal: int = SIGTERM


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
class Reject:
    """Send an error response."""

    caller: Caller
    code: str
    message: str
    hint: str
    retryable: bool
    exec_error: str = ""
    """With EXEC_FAILED, why the program could not be executed. Without it, the command may have run."""


@dataclass(frozen=True, slots=True)
class Announce:
    """Publish a state change to clients and the trace. `kind` is a key of `runtime.RUN_EVENTS`."""

    kind: str
    sequence: int
    record: WorkloadRecord


@dataclass(frozen=True, slots=True)
class Fenced:
    """Trace that an attempt is being stopped because the lease expired."""

    record: WorkloadRecord
    deadline_ns: int


@dataclass(frozen=True, slots=True)
class TimedOut:
    """Trace that an attempt is being stopped because it exceeded its active deadline."""

    record: WorkloadRecord
    active_deadline_ms: int


@dataclass(frozen=True, slots=True)
class LeaseExpired:
    """Trace that the lease expired, and how many attempts that stops."""

    deadline_ns: int
    fenced: int


@dataclass(frozen=True, slots=True)
class SaveLease:
    """Save the lease on the node's cgroup, for the next sandboxer."""

    lease: Lease


@dataclass(frozen=True, slots=True)
class Finish:
    """Exit the sandboxer. With `clean`, first remove the cgroup tree and network, and release the UID block."""

    clean: bool
    callers: tuple[Caller, ...]


Effect = (
    AppendJournal
    | Spawn
    | Terminate
    | Kill
    | Release
    | Discard
    | Reply
    | Reject
    | Announce
    | Fenced
    | TimedOut
    | LeaseExpired
    | SaveLease
    | Finish
)


# -- recovered state --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RecoveredAttempt:
    """An attempt found during recovery. It is still running if `status` is None."""

    meta: AttemptMeta
    pid: int
    unix_ms: int
    status: ExitStatus | None
    oom_kills: int
    reason: str = ""
    """The exit reason, or "" if it must still be determined."""
    recorded: bool = False
    """Whether its exit is already in the journal."""
    stop_reason: str = ""
    """The journaled reason for a stop in progress, or ""."""
    eviction: Eviction | None = None
    started_ns: int = 0
    """When its main process started, on the clock of `SandboxCore.step`."""
    health: Health | None = None
    may_restart: bool = False
    """Whether it ran in this boot, and nothing is known to have ended it for good."""
    ran_ms: int = 0


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """State recovered from the journal and the cgroup tree."""

    floors: dict[str, int]
    """Allocation -> highest fenced epoch."""
    attempts: tuple[RecoveredAttempt, ...]
    lease: Lease = NO_LEASE
