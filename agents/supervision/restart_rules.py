"""Decide whether and when a node restarts a container, whether it runs alone or in a pod. Does no I/O.

The replicas decide where an attempt runs, and its node keeps it running there, as the kubelet does. The rules:

1. A container follows the job's restart policy, after the backoff. A sidecar is always restarted, and so is a
   container that a chaos fault has killed or stopped.
2. Only a failure of the job's own work uses up a retry: not a sidecar's exit, a chaos fault or a fault of the node.
3. After a fault of the node, or a failure if the replicas ask for it, the node *hands the allocation back*: it ends
   the attempt instead of restarting it, so that another node can try. Only the replicas know whether there is one
   (`scheduler.sessions.hand_back`). A node that reaches no quorum goes on restarting it.

Each run's record in the sandboxer carries the `History` of the earlier runs, so the counts outlive the agent.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from agents.health.monitor import health_of
from agents.sandboxer import events, stop_reasons
from agents.sandboxer.messages import WorkloadRecord
from scheduler.model.agent_protocol import Assignment
from scheduler.model.lifecycle import (
    STABLE_AFTER_MS,
    TRANSITIONS,
    exit_event,
    is_node_fault,
    should_restart,
)
from scheduler.model.types import AllocationState, ContainerStatus, Exit, ExitReason

DETAIL_CHARS_MAX: Final = 512
_HISTORY_DETAIL_CHARS_MAX: Final = 200
"""The history is stored in an extended attribute of the cgroup, which is small."""
_ENDINGS: Final = {
    events.SUCCESS: AllocationState.COMPLETE,
    events.FAILURE: AllocationState.FAILED,
    events.INTERRUPTION: AllocationState.LOST,
}


class History(Struct, frozen=True, omit_defaults=True):
    """A container's finished runs. The sandboxer stores it with the next run."""

    failures: int = 0
    streak: int = 0
    """How many runs in a row ended by themselves within `STABLE_AFTER_MS`, also in earlier attempts."""
    last_exit: Exit | None = None
    name: str = ""
    """The name of an attempt's only container. A restarted agent reports it before it knows the job."""


def history_before(record: WorkloadRecord) -> History:
    """Return the history of the runs before this one."""
    return msgspec.json.decode(record.history, type=History) if record.history else History()


def history_after(record: WorkloadRecord, ran_ms: int, *, is_sidecar: bool = False) -> History:
    """Return the history that includes this run, which exited after `ran_ms`."""
    before, end = history_before(record), record.exit
    assert end is not None, "only a finished run enters the history"
    uses_retry = end_state(end) is AllocationState.FAILED and not is_sidecar and not is_node_fault(end)
    if end.reason == ExitReason.KILLED:
        streak = 0  # the fault's heal decides when it runs again
    elif ran_ms >= STABLE_AFTER_MS:
        streak = 1
    else:
        streak = before.streak + 1
    last_exit = replace(end, detail=end.detail[:_HISTORY_DETAIL_CHARS_MAX])
    return replace(before, failures=before.failures + uses_retry, streak=streak, last_exit=last_exit)


def end_state(end: Exit) -> AllocationState:
    """Return whether a run is complete, failed, stopped or lost."""
    return TRANSITIONS[AllocationState.RUNNING, exit_event(end)]


def should_hand_back(assignment: Assignment, history: History) -> bool:
    """Return whether another node might do better with a container that has exited."""
    end = history.last_exit
    has_failed = end is not None and end_state(end) is AllocationState.FAILED
    return is_node_fault(end) or (has_failed and assignment.hand_back)


def single_run_fields(assignment: Assignment, restarts: int = 0, history: History | None = None) -> dict[str, Any]:
    """Return the fields of the sandboxer's spec for a run of an attempt's only container.

    They say in advance after which exits the attempt goes on. A final exit is thus final without a further request.
    """
    history = history or History(streak=assignment.streak, name=assignment.workload.task.container_name)
    restart_on = [
        ending
        for ending, state in _ENDINGS.items()
        if should_restart(assignment.restart_policy, state, history.failures + 1, assignment.retries)
    ]
    restart_on.append(stop_reasons.KILLED)
    return {"restart_on": " ".join(restart_on), "restarts": restarts, "history": msgspec.json.encode(history).decode()}


def single_status(record: WorkloadRecord) -> ContainerStatus | None:
    """Describe an attempt's only container. Return None until its first restart is due: the attempt says it all."""
    if not record.restarts and not record.awaits_restart:
        return None
    is_running = record.exit is None
    history = history_before(record) if is_running else history_after(record, record.ran_ms)
    return ContainerStatus(
        name=history.name,
        state="running" if is_running else "waiting" if record.awaits_restart else "exited",
        ready=record.state == events.RUNNING and health_of(record).ready,
        pid=record.pid if is_running else 0,
        restarts=record.restarts,
        failures=history.failures,
        streak=history.streak if record.awaits_restart else 0,
        last_exit=history.last_exit,
    )
