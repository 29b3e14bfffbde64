"""The errors of the CLI and the client, and their exit codes.

Exit codes: 0 success, 1 failed, 2 usage, 3 accepted but not ready in time, 4 unreachable, 5 forbidden, 6 unknown
outcome, 70 internal error.
"""

from __future__ import annotations

from typing import Any

from cluster.errors import SkerryError

OK = 0
FAILED = 1
USAGE = 2
NOT_PLACED = 3
NO_LEADER = 4
NOT_ALLOWED = 5
UNKNOWN = 6
BUG = 70
INTERRUPTED = 130

_EXIT_BY_CODE = {
    "usage": USAGE,
    "bad-replay-input": USAGE,
    "bad-config": USAGE,
    "break-unknown": USAGE,
    "scenario-invalid": USAGE,
    "search-invalid": USAGE,
    "history-invalid": USAGE,
    "fault-unsupported": USAGE,
    "run-directory": USAGE,
    "format-too-new": USAGE,
    "unsafe-path": USAGE,
    "clear-text": USAGE,
    "no-process-control": USAGE,
    "needs-root": USAGE,
    "not-placed": NOT_PLACED,
    "not-complete": NOT_PLACED,
    "not-leader": NO_LEADER,
    "no-leader": NO_LEADER,
    "no-quorum": NO_LEADER,
    "unreachable": NO_LEADER,
    "supervisor-unreachable": NO_LEADER,
    "unauthorized": NOT_ALLOWED,
    "bad-token": NOT_ALLOWED,
    "bad-certificate": NOT_ALLOWED,
    "bad-join-token": NOT_ALLOWED,
    "wrong-role": NOT_ALLOWED,
    "wrong-identity": NOT_ALLOWED,
    "name-taken": NOT_ALLOWED,
    "missing-token": NOT_ALLOWED,
    "forbidden": NOT_ALLOWED,
    "hosts-required": NOT_ALLOWED,
    "outcome-unknown": UNKNOWN,
    "timeout": UNKNOWN,
}


class Unreachable(SkerryError):
    """No replica responded at any of the addresses."""

    code = "unreachable"
    retryable = True


class UnexpectedResponse(SkerryError):
    """A replica accepted the request, but its response does not have the fields that this client expects."""

    code = "unexpected-response"

    def __init__(self, method: str, path: str, reason: str) -> None:
        super().__init__(
            f"{method} {path} succeeded, but the response cannot be read: {reason}",
            hint="use a client of the same version as the replicas",
        )
        if method != "GET":  # the write was not rejected, so it must not be reported as not done
            self.outcome = "unknown"  # type: ignore[misc]  # per instance, not per class


class ClientMisused(SkerryError):
    """The client was used while closed or from another event loop, opened twice, or given a malformed token."""

    code = "client-misused"


class NotPlaced(SkerryError):
    """The job was accepted, but did not reach the expected state in time."""

    code = "not-placed"


class NotComplete(SkerryError):
    """A batch job was fully placed, but did not complete in time."""

    code = "not-complete"


class NotRunning(SkerryError):
    """The command needs a running allocation, and there is none."""

    code = "not-running"


class JobFailed(SkerryError):
    """The job ran and failed."""

    code = "job-failed"


class MigrationFailed(SkerryError):
    """A migration began, but did not succeed."""

    code = "migration-failed"


class UsageError(SkerryError):
    """The command-line arguments are invalid."""

    code = "usage"


class BadReplayInput(UsageError):
    """A workload, table or cluster description is malformed or exceeds a limit."""

    code = "bad-replay-input"


class DevError(SkerryError):
    """The development cluster could not be started, found or stopped."""

    code = "dev"


class NeedsRoot(SkerryError):
    """An ordinary user cannot run this experiment on this machine."""

    code = "needs-root"


class RunAborted(SkerryError):
    """The process that ran an experiment ended without a result."""

    code = "run-aborted"
    outcome = "unknown"

    def __init__(self, message: str, *, hint: str, code: str = code, outcome: str = outcome) -> None:
        super().__init__(message, hint=hint)
        self.code = code  # type: ignore[misc]  # that of the process's own error, if it reported one
        self.outcome = outcome  # type: ignore[misc]


class PushFailed(SkerryError):
    """An image could not be read, or not be copied to the cluster's registry."""

    code = "push-failed"


class TraceTruncated(SkerryError):
    """A trace file is truncated, so the trace cannot show that the invariants held."""

    code = "trace-truncated"
    outcome = "unknown"


class NoProcessControl(SkerryError):
    """A fault needs to control a process of a remote cluster, but the process has no supervisor."""

    code = "no-process-control"


class DashboardError(SkerryError):
    """The dashboard could not carry out a valid request."""

    code = "dashboard"


class DashboardConflict(SkerryError):
    """A request to the dashboard conflicts with a running scenario, a load or an existing file."""

    code = "dashboard-conflict"


class DashboardNotFound(SkerryError):
    """The dashboard has no such scenario, run or file."""

    code = "dashboard-not-found"


class ApiError(SkerryError):
    """A replica responded with an RFC 9457 problem document.

    Attributes:
        repeated: Whether an earlier attempt of the same request may have taken effect.
    """

    repeated = False

    def __init__(self, problem: dict[str, Any], status: int) -> None:
        super().__init__(
            str(problem.get("detail") or problem.get("title") or f"HTTP {status}"),
            hint=str(problem.get("hint") or ""),
        )
        self.status = status
        self.problem = problem
        self.code = str(problem.get("code") or "http-error")  # type: ignore[misc]  # per instance, not per class
        self.retryable = bool(problem.get("retryable", status >= 500))  # type: ignore[misc]
        self.outcome = str(problem.get("outcome") or "not-done")  # type: ignore[misc]
        self.details = {"status": status, "leader": problem.get("leader"), **(problem.get("details") or {})}


def exit_code(error: SkerryError) -> int:
    """Return the process exit code for `error`."""
    if isinstance(error, ApiError) and error.status in (401, 403):
        return NOT_ALLOWED
    if error.code in _EXIT_BY_CODE:
        return _EXIT_BY_CODE[error.code]
    return UNKNOWN if error.outcome == "unknown" else FAILED
