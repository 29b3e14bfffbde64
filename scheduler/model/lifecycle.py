"""The attempt state machine, the restart policy and the derived state of a job.

An *allocation* is one slot of a job (``namespace/name.index``). An *attempt* is one placement of it on a node, which
restarts its containers (`agents.supervision.restart_rules`). An attempt holds the node's capacity until the node
reports its end or a reboot.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from scheduler.model.types import AllocationState, Exit, ExitReason, RestartPolicy

BACKOFF_FIRST_MS: Final = 1_000
BACKOFF_MAX_MS: Final = 30_000
STABLE_AFTER_MS: Final = 60_000
"""An attempt that ran at least this long resets the backoff."""
CRASH_LOOP_EXITS: Final = 3
"""This many short-lived attempts in a row are a crash loop."""

_S = AllocationState

HOLDING: Final = (_S.PLACED, _S.RUNNING, _S.STOPPING)
"""States that block the allocation's next attempt."""

LIVE: Final = (*HOLDING, _S.UNKNOWN)
"""States that hold capacity and ports. An unknown attempt keeps them on its lost node."""


class AttemptEvent(StrEnum):
    """An event that changes an attempt's state."""

    STARTED = "started"
    STOP_ORDERED = "stop-ordered"
    SUCCEEDED = "succeeded"
    FAILED = "broke"
    WAS_STOPPED = "was-stopped"
    VANISHED = "vanished"
    NODE_LOST = "node-lost"


_E = AttemptEvent

TRANSITIONS: Final[dict[tuple[AllocationState, AttemptEvent], AllocationState]] = {
    (_S.PLACED, _E.STARTED): _S.RUNNING,
    (_S.PLACED, _E.STOP_ORDERED): _S.STOPPING,
    (_S.PLACED, _E.SUCCEEDED): _S.COMPLETE,
    (_S.PLACED, _E.FAILED): _S.FAILED,
    (_S.PLACED, _E.WAS_STOPPED): _S.STOPPED,
    (_S.PLACED, _E.VANISHED): _S.LOST,
    (_S.RUNNING, _E.STARTED): _S.RUNNING,
    (_S.RUNNING, _E.STOP_ORDERED): _S.STOPPING,
    (_S.RUNNING, _E.SUCCEEDED): _S.COMPLETE,
    (_S.RUNNING, _E.FAILED): _S.FAILED,
    (_S.RUNNING, _E.WAS_STOPPED): _S.STOPPED,
    (_S.RUNNING, _E.VANISHED): _S.LOST,
    (_S.STOPPING, _E.STARTED): _S.STOPPING,
    (_S.STOPPING, _E.STOP_ORDERED): _S.STOPPING,
    (_S.STOPPING, _E.SUCCEEDED): _S.STOPPED,
    (_S.STOPPING, _E.FAILED): _S.STOPPED,
    (_S.STOPPING, _E.WAS_STOPPED): _S.STOPPED,
    (_S.STOPPING, _E.VANISHED): _S.LOST,
    (_S.PLACED, _E.NODE_LOST): _S.UNKNOWN,
    (_S.RUNNING, _E.NODE_LOST): _S.UNKNOWN,
    (_S.STOPPING, _E.NODE_LOST): _S.UNKNOWN,
    (_S.UNKNOWN, _E.STARTED): _S.RUNNING,
    (_S.UNKNOWN, _E.STOP_ORDERED): _S.UNKNOWN,
    (_S.UNKNOWN, _E.SUCCEEDED): _S.COMPLETE,
    (_S.UNKNOWN, _E.FAILED): _S.FAILED,
    (_S.UNKNOWN, _E.WAS_STOPPED): _S.STOPPED,
    (_S.UNKNOWN, _E.VANISHED): _S.LOST,
    (_S.UNKNOWN, _E.NODE_LOST): _S.UNKNOWN,
}
"""All legal transitions. The four terminal states have none."""


def next_state(state: AllocationState, event: AttemptEvent) -> AllocationState | None:
    """Return the state after `event`, or None if the transition is illegal."""
    return TRANSITIONS.get((state, event))


def exit_event(end: Exit) -> AttemptEvent:
    """Classify a workload's exit. Only a known exit code of 0 is a success."""
    if end.reason == ExitReason.LOST:
        return AttemptEvent.VANISHED
    if end.reason in (ExitReason.STOPPED, ExitReason.LEASE, ExitReason.KILLED):
        return AttemptEvent.WAS_STOPPED
    if end.reason == ExitReason.EXITED and end.status_known and end.code == 0:
        return AttemptEvent.SUCCEEDED
    return AttemptEvent.FAILED


def is_node_fault(end: Exit | None) -> bool:
    """Return whether an attempt failed because of its node, and before its program ran.

    Such an attempt is repeated under every restart policy and does not count towards `backoffLimit`. Its state is
    still failed, so that the backoff applies and placement avoids the node.
    """
    return end is not None and end.reason == ExitReason.NODE_FAULT


def keeps_its_place(end: Exit | None, policy: RestartPolicy) -> bool:
    """Return whether the attempt after this exit is a restart of the container, and not a replacement of its pod."""
    own_exits = (ExitReason.EXITED, ExitReason.SIGNALED, ExitReason.OOM, ExitReason.UNHEALTHY)
    return end is not None and end.reason in own_exits and policy is not RestartPolicy.NEVER


def keeps_its_volumes(end: Exit | None, policy: RestartPolicy) -> bool:
    """Return whether the attempt after this exit takes over the `emptyDir` volumes, if it gets the same node.

    It then skips the init containers that have succeeded. The successor of a handed-back attempt always does both.
    """
    has_failed_to_start = end is not None and end.reason == ExitReason.START_FAILED
    return keeps_its_place(end, policy) or (has_failed_to_start and policy is not RestartPolicy.NEVER)


def should_restart(policy: RestartPolicy, ended: AllocationState, failures: int, backoff_limit: int) -> bool:
    """Return whether an allocation gets another attempt.

    An attempt that was lost, or stopped by its node, is not the workload's fault. It does not count as a failure, and
    is repeated unless the policy is Never.

    Args:
        policy: The job's restart policy.
        ended: The final state of the last attempt.
        failures: The allocation's failed attempts so far, including this one.
        backoff_limit: The number of failures to retry, or -1 for no limit.
    """
    if policy is RestartPolicy.NEVER:
        return False
    if ended is AllocationState.COMPLETE:
        return policy is RestartPolicy.ALWAYS
    if ended is AllocationState.FAILED:
        return backoff_limit < 0 or failures <= backoff_limit
    return True


def backoff_ms(streak: int) -> int:
    """Return the delay before the next attempt: 1 s · 2^(streak-1), at most 30 s, or 0 without a streak.

    `streak` counts consecutive attempts that exited on their own within `STABLE_AFTER_MS`.
    """
    if streak <= 0:
        return 0
    return min(BACKOFF_FIRST_MS << min(streak - 1, 16), BACKOFF_MAX_MS)


class Phase(StrEnum):
    """The phase of a rollout."""

    DONE = "done"
    ROLLING = "rolling"
    CANARY = "canary"
    """The canaries are ready, and the rest waits for promotion."""
    STALLED = "stalled"
    """No allocation became ready within the deadline. Nothing more is replaced until one does, or all are ready."""


class JobState(StrEnum):
    """The overall state of a job, derived from its allocations."""

    SCHEDULED = "scheduled"
    PENDING = "pending"
    STARTING = "starting"
    RUNNING = "running"
    RESTARTING = "restarting"
    CRASH_LOOPING = "crash-looping"
    DEGRADED = "degraded"
    QUARANTINED = "quarantined"
    COMPLETE = "complete"
    FAILED = "failed"
    STOPPING = "stopping"
    STOPPED = "stopped"


def job_state(
    *,
    stopped: bool,
    replicas: int,
    live: int,
    running: int,
    waiting: int,
    complete: int,
    broken: int,
    unknown: int = 0,
    exit_streak: int = 0,
    batch: bool = False,
    periodic: bool = False,
) -> JobState:
    """Derive a job's state. Allocations are counted by their newest attempt.

    Args:
        stopped: Whether the user stopped the job.
        replicas: Desired allocations.
        live: Attempts that hold capacity, including surplus ones.
        running: Desired allocations that are running.
        waiting: Pending allocations, including allocations in backoff.
        complete: Allocations that succeeded and will not restart.
        broken: Allocations that failed or were lost, and will not restart.
        unknown: Allocations on lost nodes, which may still be running.
        exit_streak: The most consecutive exits of any allocation that is about to restart.
        batch: Whether it is a batch job. With 0 replicas a batch is complete, while a service is running.
        periodic: Whether the job has a cron schedule. Between runs it is neither pending nor complete.
    """
    if stopped:
        return JobState.STOPPING if live else JobState.STOPPED
    if periodic and not live and not waiting:
        return JobState.SCHEDULED
    if replicas == 0:
        if live:
            return JobState.STOPPING
        return JobState.COMPLETE if batch else JobState.RUNNING
    if complete + broken == replicas:
        return JobState.FAILED if broken else JobState.COMPLETE
    if exit_streak >= CRASH_LOOP_EXITS:
        return JobState.CRASH_LOOPING
    if broken or unknown:
        return JobState.DEGRADED
    if exit_streak:
        return JobState.RESTARTING
    if waiting:
        return JobState.PENDING
    if running + complete == replicas:
        return JobState.RUNNING
    return JobState.STARTING
