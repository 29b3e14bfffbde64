"""Decide which containers of a pod to start or restart, when the pod ends, and how healthy it is. Does no I/O.

Everything follows from the sandboxer's records, so a restarted agent continues where the last one stopped. The rules:

1. Containers start in order. An init container holds back the next one until it has succeeded, a sidecar until it has
   passed its startup probe, and any other container until its `postStart` hook has finished.
2. A sidecar is always restarted. The other containers follow the job's restart policy, with the cluster's backoff.
3. The pod ends when its regular containers have exited for good. It has failed if any of them has.
4. The pod fails early if a container's first start fails, or if the failures exceed the job's `backoffLimit`. A restart
   that fails counts as a run that failed.
5. A crash loop ends the pod if no regular container is running or has exited for good. The node may be the cause, and
   only the cluster can try another one, where all containers run again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from agents.health.monitor import health_of
from agents.sandboxer import events
from agents.sandboxer.protocol import MAIN
from agents.sandboxer_client import WorkloadRecord
from scheduler.model.agent_protocol import Assignment
from scheduler.model.lifecycle import (
    CRASH_LOOP_EXITS,
    STABLE_AFTER_MS,
    TRANSITIONS,
    backoff_ms,
    exit_event,
    should_restart,
)
from scheduler.model.task import Container, InitContainer, runs_to_completion
from scheduler.model.types import AllocationState, ContainerStatus, Exit, ExitReason

_FATAL: Final = (ExitReason.NODE_FAULT, ExitReason.EVICTED)
"""The exits that another run in this pod would not help with."""


class History(Struct, frozen=True, omit_defaults=True):
    """A container's finished runs. The sandboxer stores it with the next run."""

    failures: int = 0
    streak: int = 0
    """How many runs in a row ended by themselves within `STABLE_AFTER_MS`."""
    last_exit: Exit | None = None


class Member(Struct, frozen=True):
    """One container of a pod, with its newest record."""

    name: str
    """Its name in the job file."""
    record_name: str
    """Its name in the sandboxer, without the allocation."""
    container: Container
    record: WorkloadRecord | None
    ended: AllocationState | None
    """How its newest run ended, if it has."""
    wants_restart: bool
    history: History
    """It includes the newest run only with `wants_restart`."""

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


def members_of(assignment: Assignment, records: Mapping[str, WorkloadRecord], now_unix_ms: int) -> list[Member]:
    """Return the containers in the order of their start. `records` has their newest records, by `record_name`."""
    task = assignment.workload.task
    listed: list[tuple[str, str, Container]] = [(each.name, each.name, each) for each in task.init_containers]
    listed += [(task.container_name, MAIN, task), *((each.name, each.name, each) for each in task.containers)]
    members = []
    for name, record_name, container in listed:
        record = records.get(record_name)
        history = msgspec.json.decode(record.history, type=History) if record and record.history else History()
        ended, wants_restart = None, False
        if record is not None and record.exit is not None:
            ended = TRANSITIONS[AllocationState.RUNNING, exit_event(record.exit)]
            if isinstance(container, InitContainer):
                wants_restart = not runs_to_completion(container)
            else:
                wants_restart = should_restart(assignment.restart_policy, ended, 0, -1)
            if wants_restart:
                counts = ended is AllocationState.FAILED and not isinstance(container, InitContainer)
                has_run = record.exit.reason != ExitReason.START_FAILED  # otherwise it may have no start time
                is_stable = has_run and now_unix_ms - record.started_unix_ms >= STABLE_AFTER_MS
                streak = 1 if is_stable or record.exit.reason == ExitReason.KILLED else history.streak + 1
                history = History(history.failures + counts, streak, replace(record.exit, detail=""))
        members.append(Member(name, record_name, container, record, ended, wants_restart, history))
    return members


def deciding_member(members: list[Member], retries: int) -> Member | None:
    """Return the container whose exit ends the pod, or None if the pod goes on. `retries` is -1 for no limit."""
    regular = [each for each in members if each.is_regular]
    is_over_limit = 0 <= retries < sum(each.history.failures for each in regular)
    for member in members:
        if member.record is None or member.record.exit is None:
            continue
        reason = member.record.exit.reason
        if reason in _FATAL or (reason == ExitReason.START_FAILED and not member.record.restarts):
            return member
        if runs_to_completion(member.container) and member.ended is not AllocationState.COMPLETE:
            return member
        if member.is_regular and member.ended is AllocationState.FAILED and is_over_limit:
            return member
        # A sidecar that was needed only for a while must not end the pod between two runs of the main container.
        others = (each.is_running or each.is_done if member.is_regular else each.has_begun for each in regular)
        if member.wants_restart and member.history.streak >= CRASH_LOOP_EXITS and not any(others):
            return member
    if all(each.is_done for each in regular):
        by_severity = (AllocationState.FAILED, AllocationState.LOST, AllocationState.STOPPED, AllocationState.COMPLETE)
        return next(each for state in by_severity for each in regular if each.ended is state)
    return None


def starts_of(members: list[Member]) -> list[Start]:
    """Return the starts that are due. A start may be listed again until the sandboxer has announced it."""
    reached = max((position for position, each in enumerate(members) if each.record), default=0)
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
    begun = [each for each in members if each.has_begun]
    if not begun or begun[-1] is members[-1] or _lets_next_start(member := begun[-1]):
        return ""
    if runs_to_completion(member.container):
        return f"init container {member.name}"
    failure = _probe_failure(member) or (f"container {member.name} has exited" if member.wants_restart else "")
    return failure or f"container {member.name} is starting"


def pod_health(members: list[Member]) -> events.Health:
    """Return the pod's health. It has `started` once every regular container has been started."""
    lasting = [each for each in members if not runs_to_completion(each.container)]
    started = all(each.has_begun for each in members if each.is_regular)
    needed = [each for each in lasting if each.ended is not AllocationState.COMPLETE or each.wants_restart]
    ready = started and any(each.is_regular for each in needed) and all(each.is_ready for each in needed)
    failure = next(filter(None, (_probe_failure(each) for each in lasting if not each.is_ready)), "")
    statuses = msgspec.json.encode([_status(each) for each in lasting]).decode()
    return events.Health(started, ready, failure, containers=statuses)


def _probe_failure(member: Member) -> str:
    failure = member.record.health.failure if member.record and member.record.health else ""
    return failure and f"container {member.name}: {failure}"


def _status(member: Member) -> ContainerStatus:
    record, history = member.record, member.history
    return ContainerStatus(
        name=member.name,
        state="running" if member.is_running else "exited" if member.is_done else "waiting",
        ready=member.is_ready,
        pid=record.pid if record and member.is_running else 0,
        restarts=record.restarts if record else 0,
        failures=history.failures,
        streak=history.streak if member.wants_restart else 0,
        last_exit=replace(record.exit, detail="") if record and record.exit else history.last_exit,
    )


def statuses_of(health: events.Health) -> tuple[ContainerStatus, ...]:
    """Return the containers in the result of `pod_health`. Any other health has none."""
    return msgspec.json.decode(health.containers, type=tuple[ContainerStatus, ...]) if health.containers else ()
