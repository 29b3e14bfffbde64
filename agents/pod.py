"""Supervise a *pod*: an attempt in which several containers run at the same time.

The attempt's own process only sleeps and holds the network and IPC, like the pause container of Kubernetes. Each
container is a further record in the sandboxer (see `agents.containers`), which stops it with the pod and announces the
pod's exit last. The agent sums up the containers in the pod's health, and gives the pod its exit status. The
reconciler, the lease and the cluster thus see one attempt, as they do for a single container.

The simpler design makes the main container the attempt and the others its dependants. It cannot restart the main
container without ending the attempt, and so without stopping the others.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec
import structlog
from msgspec.structs import replace

from agents import pod_rules
from agents.containers import ContainerRecords, InitFailed
from agents.health.monitor import HealthMonitor
from agents.health.probes import decode_checks
from agents.hooks import NodeFault, PrestartFailed
from agents.pod_rules import Member, Start
from agents.sandboxer import events
from agents.sandboxer.protocol import join_name
from agents.sandboxer.records import ExitFields
from agents.sandboxer_client import SandboxClient, SandboxerRefused
from cluster.runtime.clock import WallClock
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.lifecycle import BACKOFF_MAX_MS
from scheduler.model.secrets import sees_secrets
from scheduler.model.task import Container
from scheduler.model.types import Exit, ExitReason, RestartPolicy

log = structlog.get_logger(__name__)

RETRY_S: Final = 0.5
REFUSALS_MAX: Final = 20
"""How often in a row the sandboxer may reject a container's start, such as for a full disk, before the pod fails."""

StartContainer = Callable[[Container, dict[str, Any]], Awaitable[object]]
"""Run the hooks and start a container with further fields in its spec. Raises PrestartFailed or SandboxerRefused."""


class PodSupervisor:
    """Carry out `pod_rules` for one running pod. `progress` tells the user what the pod is waiting for."""

    def __init__(
        self,
        assignment: Assignment,
        client: SandboxClient,
        records: ContainerRecords,
        *,
        tasks: asyncio.TaskGroup,
        clock: WallClock,
        start: StartContainer,
        progress: Callable[[str], None],
    ) -> None:
        self._assignment = assignment
        self._key = (assignment.allocation, assignment.epoch)
        self._client = client
        self._records = records
        self._tasks = tasks
        self._clock = clock
        self._start_container = start
        self._progress = progress
        self._starts: dict[str, tuple[int, asyncio.Task[None]]] = {}
        """The number and the task of each container's newest start."""
        self._start_failure: Exit | None = None

    async def run(self) -> Exit:
        """Start and restart the containers until the pod should end, and return its exit. Some may still be running."""
        try:
            while True:
                changed = self._records.next_change(self._key)
                members = await self.report()
                if deciding := pod_rules.deciding_member(members, self._assignment.retries):
                    return self._outcome(self._exit_of(deciding), members)
                if self._start_failure is not None:
                    return self._outcome(self._start_failure, members)
                for start in pod_rules.starts_of(members):
                    name = start.member.record_name
                    if name not in self._starts or self._starts[name][0] < start.restarts:
                        self._starts[name] = start.restarts, self._tasks.create_task(self._start(start))
                self._progress(pod_rules.waiting_for(members))
                await changed.wait()
        finally:
            for _, task in self._starts.values():
                task.cancel()

    async def report(self, outcome: ExitFields | None = None) -> list[Member]:
        """Store the pod's health and its final exit, if any, in the sandboxer. Return the containers."""
        now_unix_ms = self._clock.wall_ns() // 1_000_000
        members = pod_rules.members_of(self._assignment, self._records.of(self._key), now_unix_ms)
        await self._client.set_health(*self._key, dataclasses.replace(pod_rules.pod_health(members), outcome=outcome))
        return members

    def _exit_of(self, member: Member) -> Exit:
        record = member.record
        assert record is not None, "only a container that has run can end a pod"
        assert record.exit is not None, "only an exit ends a pod"
        if member.is_regular or record.exit.reason == ExitReason.EVICTED:
            return replace(
                record.exit, detail=": ".join(filter(None, (f"container {member.name}", record.exit.detail)))
            )
        failure = InitFailed(record, confidential=sees_secrets(self._assignment.workload.task))
        return Exit(None, None, failure.reason, False, str(failure))

    def _outcome(self, end: Exit, members: list[Member]) -> Exit:
        """A node fault is repeated under every policy, which must not run a container of a `Never` job twice."""
        has_run = any(each.is_regular and each.record and each.record.pid for each in members)
        if end.reason == ExitReason.NODE_FAULT and has_run and self._assignment.restart_policy is RestartPolicy.NEVER:
            return replace(end, reason=ExitReason.START_FAILED)
        return end

    async def _start(self, start: Start) -> None:
        member, allocation = start.member, self._assignment.allocation
        fields = {
            "allocation": join_name(allocation, member.record_name),
            "pod": allocation,
            "restarts": start.restarts,
            "history": msgspec.json.encode(member.history).decode(),
        }
        delay_s, refusals = start.delay_ms / 1000, 0
        while True:
            await asyncio.sleep(delay_s)
            try:
                await self._start_container(member.container, fields)
                return
            except SandboxerRefused as error:
                if error.reason == events.NOT_RUNNING:  # the pod is stopping
                    return
                delay_s, refusals = RETRY_S, refusals + 1
                if not error.retry_may_help or refusals > REFUSALS_MAX:
                    self._fail(member, f"{error.reason}: {error.message}", node_fault=error.retry_may_help)
                    return
            except PrestartFailed as error:
                if isinstance(error, NodeFault) or not start.restarts:
                    self._fail(member, str(error), node_fault=isinstance(error, NodeFault))
                    return
                # It has started before, so the cause may pass, and the other containers need not suffer meanwhile.
                log.warning("cannot restart a container", allocation=allocation, container=member.name, why=str(error))
                delay_s = BACKOFF_MAX_MS / 1000

    def _fail(self, member: Member, why: str, *, node_fault: bool) -> None:
        reason = ExitReason.NODE_FAULT if node_fault else ExitReason.START_FAILED
        self._start_failure = Exit(None, None, reason, False, f"container {member.name}: {why}")
        self._records.wake(self._key)


async def stop_containers(key: Key, records: ContainerRecords, health: HealthMonitor, tasks: asyncio.TaskGroup) -> None:
    """Stop a pod's running containers and wait for their exits. Sidecars come last, in the reverse of their order.

    All `preStop` hooks run at once, and the time that a sidecar waits counts against its grace period.
    """
    running = [each for each in records.of(key).values() if each.state in (events.RUNNING, events.STOPPING)]
    ranks = {each.allocation: decode_checks(each.checks).stop_rank for each in running if each.history}

    async def wait_for_lower(rank: int) -> None:
        for name in ranks:
            if ranks[name] < rank:
                await records.wait(key, name)

    async def stop(name: str) -> None:
        await health.stop((name, key[1]), partial(wait_for_lower, ranks[name]) if ranks[name] else None)
        await records.wait(key, name)

    if ranks:
        await asyncio.wait([tasks.create_task(stop(name)) for name in ranks])
