"""The scheduler's errors, each with a stable code. The API and the CLI map them to HTTP statuses and exit codes."""

from __future__ import annotations

from cluster.errors import SkerryError

REASON_MAX = 300
"""Maximum length of a quarantine reason, in characters."""


class JobFileError(SkerryError):
    """A job file is invalid.

    ``details["field"]`` is the path of the offending field, such as ``ports[1].hostPort``, or "" for the whole file.
    """

    code = "bad-job"


class JobError(Exception):
    """An unexpected exception while processing one job. A planner or controller then quarantines the job.

    This is a bug in Skerry, not a `SkerryError`: handlers of expected failures must not swallow it.
    """

    def __init__(self, job: str, version: int, activity: str, cause: Exception) -> None:
        text = " ".join(f"internal error while {activity}: {type(cause).__name__}: {cause}".split())
        self.job = job
        self.version = version
        self.reason = "".join(filter(str.isprintable, text[:REASON_MAX]))
        super().__init__(f"{job}: {self.reason}")


class BadCommand(SkerryError):
    """A proposed command is malformed or has a value out of range. It was not appended to the log."""

    code = "bad-command"

    @classmethod
    def because(cls, reason: object) -> BadCommand:
        """Wrap an encoding or validation error."""
        return cls(f"invalid command: {str(reason)[:300]}", hint="check the names and numbers in the request")


class CommandTooNew(SkerryError):
    """The log holds a command of a newer version: this replica must stop rather than guess."""

    code = "command-too-new"


class EntryFailed(SkerryError):
    """A log entry cannot be decoded or applied. The replica stops, because skipping the entry would lose a write."""

    code = "entry-failed"


class Upgrading(SkerryError):
    """The replicas were restarted with a new version, and have not taken over the old state yet. Nothing was done."""

    code = "upgrading"
    retryable = True

    @classmethod
    def now(cls) -> Upgrading:
        """Return the error for a write that arrives during an upgrade."""
        return cls("the cluster is converting its state to a new version of Skerry", hint="retry shortly")


class SnapshotTooNew(SkerryError):
    """A snapshot was written by a newer version. This replica must stop rather than drop part of it."""

    code = "snapshot-too-new"


class SnapshotTooOld(SkerryError):
    """A snapshot has a format that this version no longer reads."""

    code = "snapshot-too-old"


class ObjectImmutable(SkerryError):
    """The secret or config map was put as immutable, so its values cannot change."""

    code = "immutable"


class ObjectNotFound(SkerryError):
    """There is no secret or config map of that name."""

    code = "no-such-object"


class SecretsKeyError(SkerryError):
    """A replica cannot encrypt or decrypt a secret, because its key file is missing, invalid or different."""

    code = "secrets-key"


class NodeUnreachable(SkerryError):
    """No replica has a session with this node, or its agent does not respond."""

    code = "node-unreachable"
    retryable = True


class NodeInUse(SkerryError):
    """Another agent holds the lease for this node ID."""

    code = "node-in-use"


class NeverFits(SkerryError):
    """No registered node could hold one allocation of the job, even when empty.

    ``details["nearest"]`` names the closest node and the change that would make the job fit.
    """

    code = "never-fits"


class JobNotFound(SkerryError):
    """No job has this name."""

    code = "no-such-job"


class LogReverted(SkerryError):
    """The cluster has lost committed log entries, and accepts no writes until a new generation begins."""

    code = "log-reverted"

    @classmethod
    def seen_by(cls, witness: str) -> LogReverted:
        """Return the error for a revert that this node or replica has proven."""
        return cls(
            f"the log has gone back: {witness} has seen committed entries that the leader lacks, so writes are halted",
            hint="stop all replicas, and start a new generation with `skerry recover` on the one with the newest data, "
            "or with `skerry restore`; see docs/guides/recovery.md",
        )


class ClockUncertain(SkerryError):
    """Commit wait is on, and the leader's clock error is unknown or above ``clock.error_max_ms``."""

    code = "clock-uncertain"
    retryable = True


class TimestampTooOld(SkerryError):
    """The job version at this timestamp is no longer kept. ``details["oldest_us"]`` can still be read."""

    code = "timestamp-too-old"


class TimestampInFuture(SkerryError):
    """The timestamp is more than a second ahead of the leader's clock."""

    code = "timestamp-in-future"


class NodeNotFound(SkerryError):
    """No node has this name."""

    code = "no-such-node"


class LabelReserved(SkerryError):
    """The label is set by Skerry and cannot be changed."""

    code = "bad-node-mark"


class PoolNotFound(SkerryError):
    """No pool with this name was created, and no node belongs to one."""

    code = "no-such-pool"


class NetworkPolicyInvalid(SkerryError):
    """A network policy is invalid or too large."""

    code = "bad-network-policy"


class NetworkPolicyNotFound(SkerryError):
    """No network policy has this name."""

    code = "no-such-network-policy"


class ApplicationNotFound(SkerryError):
    """No application has this name."""

    code = "no-such-application"


class RouteInvalid(SkerryError):
    """A route is invalid. The detail `field` names the field."""

    code = "bad-route"


class RouteNotFound(SkerryError):
    """No route has this name."""

    code = "no-such-route"


class ServiceNotFound(SkerryError):
    """No service has this name."""

    code = "no-such-service"


class ExecFailed(SkerryError):
    """A command could not be started in an allocation, or its session has ended."""

    code = "exec-failed"


class AllocationNotFound(SkerryError):
    """No allocation has this name, or it was never placed."""

    code = "no-such-allocation"


class NotReady(SkerryError):
    """This replica knows no leader, or has not caught up with the log."""

    code = "not-ready"
    retryable = True


class TokenNotFound(SkerryError):
    """There is no API token with this ID, or it allows more than the caller's."""

    code = "no-such-token"


class TraceNotFound(SkerryError):
    """No trace file has this name."""

    code = "no-such-trace"


class CommandRejected(SkerryError):
    """The command was committed, but the state machine rejected it, so it had no effect.

    With `in_doubt`, an earlier attempt of the same request may have taken effect and caused the rejection.
    """

    def __init__(self, code: str, message: str, hint: str, *, in_doubt: bool = False) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # set per instance
        if in_doubt:
            self.outcome = "unknown"  # type: ignore[misc]


class SessionExpired(SkerryError):
    """A client session has ended or no longer remembers a request. An earlier try may have taken effect."""

    code = "session-expired"
    outcome = "unknown"

    def __init__(self, code: str, message: str, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # set per instance


class SessionExpiring(SkerryError):
    """A client session cannot be renewed because its expiry is being committed."""

    code = "session-undecided"
    retryable = True


class LockNameError(SkerryError):
    """The lock name is invalid."""

    code = "bad-lock"


class LockBusy(SkerryError):
    """Another session holds the lock and did not release it in time."""

    code = "lock-held"


class LockLost(SkerryError):
    """A held lock could not be renewed in time. Another client may hold it now."""

    code = "lock-lost"
