"""The errors of the scheduler.

Owns: what can go wrong between a job file and a committed placement, with code and hint.
Must not know: HTTP statuses or exit codes; the API and the command line translate these.
"""

from __future__ import annotations

from typing import Any

from raft.errors import SkerryError

REASON_MAX = 300
"""Characters in the reason for a quarantine."""


class JobFileError(SkerryError):
    """A job file cannot be used.

    ``details["field"]`` is the path of the offending field, such as
    ``resources.limits.memory`` or ``ports[1].hostPort``; "" means the file as a whole.
    """

    code = "bad-job"


class JobError(Exception):
    """An unexpected exception while processing one job. The caller quarantines the job.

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


class NotUpgraded(SkerryError):
    """Some replica runs an older program, which would stop over this command: it was not written."""

    code = "not-upgraded"


class SnapshotTooNew(SkerryError):
    """A snapshot was written by a newer program: this replica must stop rather than lose a part of it."""

    code = "snapshot-too-new"


class NodeUnreachable(SkerryError):
    """No replica holds a session of this node, or its agent does not answer."""

    code = "node-unreachable"
    retryable = True


class NodeInUse(SkerryError):
    """Another agent holds the lease for this node ID."""

    code = "node-in-use"


class NeverFits(SkerryError):
    """No registered node could hold one allocation of the job, even when empty.

    ``details["nearest"]`` is the node that comes closest and what would have to change.
    """

    code = "never-fits"

    @classmethod
    def because(cls, job: str, misfit: dict[str, Any]) -> NeverFits:
        """From what `scheduler.explain.could_ever_fit` found."""
        nearest = misfit.get("nearest")
        near = f"nearest is node {nearest['node']}: {nearest['change']}" if nearest else "add a larger node"
        details = {key: value for key, value in misfit.items() if key != "reason"}
        return cls(f"{job} can never run: {misfit['reason']}", hint=near, **details)


class JobNotFound(SkerryError):
    """No job has this name."""

    code = "no-such-job"


class NodeNotFound(SkerryError):
    """No node has this name."""

    code = "no-such-node"


class LabelReserved(SkerryError):
    """This label says what a node is, and cannot be given."""

    code = "bad-node-mark"


class PoolNotFound(SkerryError):
    """No node is in a pool of this name, and nobody made one."""

    code = "no-such-pool"


class AllocationNotFound(SkerryError):
    """No allocation has this name, or it was never placed."""

    code = "no-such-allocation"


class NotReady(SkerryError):
    """This replica knows no leader, or has not applied what is committed."""

    code = "not-ready"
    retryable = True


class TraceNotFound(SkerryError):
    """No trace file has this name."""

    code = "no-such-trace"


class RefusedByState(SkerryError):
    """The command was committed, and applying it refused it: it had no effect.  Carries apply's own code.

    `in_doubt`: an earlier attempt of the same call may have had one, and be why.
    """

    def __init__(self, code: str, message: str, hint: str, *, in_doubt: bool = False) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # per refusal, not per class
        if in_doubt:
            self.outcome = "unknown"  # type: ignore[misc]


class Forgotten(SkerryError):
    """A client session is over, or has forgotten a request: whether an earlier try took effect is not known."""

    code = "session-expired"
    outcome = "unknown"

    def __init__(self, code: str, message: str, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # per refusal, not per class


class Undecided(SkerryError):
    """A client session can be prolonged neither now nor perhaps later: whether it has run out is being decided."""

    code = "session-undecided"
    retryable = True


class LockNameError(SkerryError):
    """No lock can have this name."""

    code = "bad-lock"


class LockBusy(SkerryError):
    """Another session holds the lock, and went on to."""

    code = "lock-held"


class LockLost(SkerryError):
    """A lock was held, and could not be renewed in time: another may hold it."""

    code = "lock-lost"
