"""Decide which containers of a pod to start or restart, when the pod ends, and how healthy it is. Does no I/O.

Everything follows from the sandboxer's records, so a restarted agent continues where the last one stopped. The rules:

1. Containers start in order. An init container holds back the next one until it has succeeded, a sidecar until it has
   passed its startup probe, and any other container until its `postStart` hook has finished.
2. Each container is restarted as `restart_rules` says.
3. The pod ends when its regular containers have exited for good. It has failed if any of them has.
4. The pod fails early if a container's first start fails, or if the failures exceed the job's `backoffLimit`. A restart
   that fails counts as a run that failed.
5. The pod is handed back only if no regular container is running or has exited for good, because all containers run
   again on the next node.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from agents.health.monitor import health_of
from agents.sandboxer import events
from agents.sandboxer.messages import Health, WorkloadRecord
from agents.sandboxer.protocol import MAIN
from agents.supervision.restart_rules import History, end_state, history_after, history_before, should_hand_back
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.task import Container, InitContainer, runs_to_completion
from scheduler.model.lifecycle import (
    CRASH_LOOP_EXITS,
    backoff_ms,
    is_node_fault,
    should_restart,
)
from scheduler.model.types import AllocationState, ContainerStatus, ExitReason, RestartPolicy

_START_FAILURES = (ExitReason.START_FAILED, ExitReason.NODE_FAULT)


class Member(Struct, frozen=True):
    """One container of a pod, with its newest record."""

    name: str
    """The container's name in the job file."""
    record_name: str
    """The container's name in the sandboxer, without the allocation."""
    container: Container
    record: WorkloadRecord | None
    ended: AllocationState | None
    """How its newest run ended, if it has."""
    wants_restart: bool
    history: History
    """The container's earlier runs. The newest run is included only with `wants_restart`."""

    @property
    def is_regular(self) -> bool:
        """Whether it is neither an init container nor a sidecar."""
        return not isinstance(self.container, InitContainer)

    @property
    def is_running(self) -> bool:
        """Whether its process runs, even if it was asked to stop."""
        return self.record is not None and self.record.state in (events.RUNNING, events.STOPPING)

    @property
    def is_done(self) -> bool:
        """Whether it has exited for good."""
        return self.ended is not None and not self.wants_restart

    @property
    def has_begun(self) -> bool:
        """Whether it has been started at least once."""
        return self.record is not None and (self.record.state != events.STARTING or self.record.restarts > 0)

    @property
    def is_ready(self) -> bool:
        """Whether it runs and passes its probes."""
        return self.record is not None and self.record.state == events.RUNNING and health_of(self.record).ready


class Start(Struct, frozen=True):
    """Start a container after `delay_ms`. `restarts` is the number of its earlier runs."""

    member: Member
    restarts: int
    delay_ms: int = 0


def members_of(assignment: Assignment, records: Mapping[str, WorkloadRecord]) -> list[Member]:
    """Return the containers in the order of their start. `records` has their newest records, by `record_name`."""
    task = assignment.workload.task
    listed: list[tuple[str, str, Container]] = [
        (container.name, container.name, container) for container in task.init_containers
    ]
    listed += [
        (task.container_name, MAIN, task),
        *((container.name, container.name, container) for container in task.containers),
    ]
    members = []
    for name, record_name, container in listed:
        record = records.get(record_name)
        history = history_before(record) if record else History(streak=assignment.streak)
        ended, wants_restart = None, False
        if record is not None and record.exit is not None:
            ended = end_state(record.exit)
            if record.exit.reason == ExitReason.KILLED:
                wants_restart = True
            elif isinstance(container, InitContainer):
                wants_restart = not runs_to_completion(container)
            else:
                wants_restart = should_restart(assignment.restart_policy, ended, 0, -1)
            if wants_restart:
                is_sidecar = isinstance(container, InitContainer)
                history = history_after(record, record.ran_ms, is_sidecar=is_sidecar)
        members.append(Member(name, record_name, container, record, ended, wants_restart, history))
    return members


def deciding_member(members: list[Member], retries: int) -> Member | None:
    """Return the container whose exit ends the pod, or None if the pod goes on. `retries` is -1 for no limit."""
    regular = [member for member in members if member.is_regular]
    is_over_limit = 0 <= retries < sum(member.history.failures for member in regular)
    for member in members:
        if member.record is None or member.record.exit is None:
            continue
        reason = member.record.exit.reason
        if reason == ExitReason.EVICTED or (reason in _START_FAILURES and not member.record.restarts):
            return member
        if runs_to_completion(member.container) and member.is_done and member.ended is not AllocationState.COMPLETE:
            return member
        if member.is_regular and member.ended is AllocationState.FAILED and is_over_limit:
            return member
    if all(member.is_done for member in regular):
        by_severity = (AllocationState.FAILED, AllocationState.LOST, AllocationState.STOPPED, AllocationState.COMPLETE)
        return next(member for state in by_severity for member in regular if member.ended is state)
    return None


def hands_back(assignment: Assignment, members: list[Member], member: Member) -> bool:
    """Return whether the pod should be handed back instead of restarting `member`."""
    if member.record is None or not member.wants_restart:
        return False
    regular = [other for other in members if other.is_regular]
    runs = member.record.restarts + 1
    if not any(other.has_begun for other in regular):
        return assignment.hand_back and min(member.history.streak, runs) >= CRASH_LOOP_EXITS
    if is_node_fault(member.record.exit):
        return assignment.restart_policy is not RestartPolicy.NEVER
    # A sidecar that was needed only for a while must not end the pod between two runs of the main container.
    if not member.is_regular or any(other.is_running or other.is_done for other in regular):
        return False
    return should_hand_back(assignment, member.history)


def starts_of(members: list[Member]) -> list[Start]:
    """Return the starts that are due. A start may be listed again until the sandboxer has announced it."""
    if any(member.record and member.record.is_stopping_for_fault for member in members):
        return []  # or a new run would lose the sidecars that are still waiting for their turn to stop
    reached = max((position for position, member in enumerate(members) if member.record), default=0)
    starts = []
    for position, member in enumerate(members):
        record = member.record
        if runs_to_completion(member.container) and position < reached:
            continue
        if record is None or record.state == events.STARTING:  # a start that is not durable may be rolled back
            starts.append(Start(member, record.restarts if record else 0))
        elif member.wants_restart:
            starts.append(Start(member, record.restarts + 1, backoff_ms(member.history.streak)))
        if position >= reached and not _lets_next_start(member):
            break
    return starts


def _lets_next_start(member: Member) -> bool:
    record = member.record
    if record is None or not member.has_begun:
        return False
    if runs_to_completion(member.container):
        return member.ended is AllocationState.COMPLETE
    if member.is_regular:
        return record.state != events.RUNNING or not health_of(record).post_start_pending
    return record.state == events.RUNNING and health_of(record).started


def waiting_for(members: list[Member]) -> str:
    """Describe the container that holds back the others, or return "" if none does."""
    begun = [member for member in members if member.has_begun]
    if not begun or begun[-1] is members[-1] or _lets_next_start(member := begun[-1]):
        return ""
    if runs_to_completion(member.container):
        return f"init container {member.name}"
    failure = _probe_failure(member) or (f"container {member.name} has exited" if member.wants_restart else "")
    return failure or f"container {member.name} is starting"


def pod_health(members: list[Member], handed_back: str = "") -> Health:
    """Return the pod's health. It has `started` once every regular container has been started.

    `handed_back` names the container for which the pod is handed back, if any.
    """
    lasting = [member for member in members if not runs_to_completion(member.container)]
    started = all(member.has_begun for member in members if member.is_regular)
    needed = [member for member in lasting if member.ended is not AllocationState.COMPLETE or member.wants_restart]
    ready = started and any(member.is_regular for member in needed) and all(member.is_ready for member in needed)
    failure = next(filter(None, (_probe_failure(member) for member in lasting if not member.is_ready)), "")
    statuses = msgspec.json.encode([_status(member, handed_back) for member in lasting]).decode()
    return Health(started, ready, failure, containers=statuses)


def _probe_failure(member: Member) -> str:
    failure = member.record.health.failure if member.record and member.record.health else ""
    return failure and f"container {member.name}: {failure}"


def _status(member: Member, handed_back: str) -> ContainerStatus:
    record, history = member.record, member.history
    last_exit = record.exit if record and record.exit else history.last_exit
    return ContainerStatus(
        name=member.name,
        state="running"
        if member.is_running
        else "exited"
        if member.is_done or member.name == handed_back
        else "waiting",
        ready=member.is_ready,
        pid=record.pid if record and member.is_running else 0,
        restarts=record.restarts if record else 0,
        failures=history.failures,
        streak=history.streak if member.wants_restart else 0,
        last_exit=last_exit and replace(last_exit, detail=""),
    )


def statuses_of(health: Health) -> tuple[ContainerStatus, ...]:
    """Return the containers in the result of `pod_health`. Any other health has none."""
    return msgspec.json.decode(health.containers, type=tuple[ContainerStatus, ...]) if health.containers else ()
