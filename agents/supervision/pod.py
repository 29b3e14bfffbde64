"""Supervise a *pod*: an attempt in which several containers run at the same time.

The attempt's own process only sleeps and holds the network and IPC, like the pause container of Kubernetes. Each
container is a further record in the sandboxer (see `agents.supervision.containers`), which stops it with the pod and
announces the pod's exit last. The agent sums up the containers in the pod's health, and gives the pod its exit status.
The reconciler, the lease and the cluster thus see one attempt, as they do for a single container.

The simpler design makes the main container the attempt and the others its dependants. It cannot restart the main
container without ending the attempt, and so without stopping the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from agents.health.monitor import HealthMonitor
from agents.prestart.checks import decode_checks
from agents.sandboxer import events
from agents.sandboxer.protocol import join_name
from agents.sandboxer_client import SandboxClient
from agents.supervision import pod_rules
from agents.supervision.containers import ContainerRecords, InitFailed
from agents.supervision.pod_rules import Member, Start
from agents.supervision.restarts import SupervisedAttempt, start_container
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.lifecycle import is_node_fault
from scheduler.model.secrets import sees_secrets
from scheduler.model.types import Exit, ExitReason, RestartPolicy


class PodSupervisor:
    """Carry out `pod_rules` for one running pod. `progress` tells the user what the pod is waiting for.

    `handed_back` is the container for which an earlier agent has begun to hand the pod back, if any.
    """

    def __init__(
        self,
        assignment: Assignment,
        client: SandboxClient,
        records: ContainerRecords,
        *,
        tasks: asyncio.TaskGroup,
        attempt: SupervisedAttempt,
        progress: Callable[[str], None],
        handed_back: str = "",
    ) -> None:
        self._assignment = assignment
        self._key = (assignment.allocation, assignment.epoch)
        self._client = client
        self._records = records
        self._tasks = tasks
        self._attempt = attempt
        self._progress = progress
        self._starts: dict[str, tuple[int, asyncio.Task[None]]] = {}
        """The number and the task of each container's newest start."""
        self._start_failure: Exit | None = None
        self._handed_back = handed_back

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

    async def report(self, outcome: Exit | None = None) -> list[Member]:
        """Store the pod's health and its final exit, if any, in the sandboxer. Return the containers."""
        members = self._members()
        health = pod_rules.pod_health(members, self._handed_back if outcome else "")
        await self._client.set_health(*self._key, replace(health, outcome=outcome))
        return members

    def _members(self) -> list[Member]:
        return pod_rules.members_of(self._assignment, self._records.of(self._key))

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
        has_run = any(member.is_regular and member.record and member.record.pid for member in members)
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

        def hands_back() -> bool:
            return pod_rules.hands_back(self._attempt.assignment(), self._members(), member)

        async def may_give_up(failure: Exit) -> bool:
            # If it has started before, the cause may pass, and the other containers need not suffer meanwhile.
            return not start.restarts or (is_node_fault(failure) and await self._attempt.is_replaceable())

        await asyncio.sleep(start.delay_ms / 1000)
        if hands_back() and await self._attempt.is_replaceable() and hands_back():  # another may have started meanwhile
            self._handed_back, self._start_failure = member.name, self._exit_of(member)
        elif failure := await start_container(partial(self._attempt.start, member.container, fields), may_give_up):
            self._start_failure = replace(failure, detail=f"container {member.name}: {failure.detail}")
        else:
            return
        self._records.wake(self._key)


async def stop_containers(key: Key, records: ContainerRecords, health: HealthMonitor, tasks: asyncio.TaskGroup) -> None:
    """Stop a pod's running containers and wait for their exits. Sidecars come last, in the reverse of their order.

    All `preStop` hooks run at once, and the time that a sidecar waits counts against its grace period.
    """

    async def stop(name: str) -> None:
        await health.stop((name, key[1]), turn_to_stop(key, name, records))
        await records.wait(key, name)

    if names := _stop_ranks(key, records):
        await asyncio.wait([tasks.create_task(stop(name)) for name in names])


def turn_to_stop(key: Key, name: str, records: ContainerRecords) -> Callable[[], Awaitable[None]] | None:
    """Return a function that waits for the containers that stop before a sidecar, or None for any other container."""
    ranks = _stop_ranks(key, records)

    async def wait_for_lower() -> None:
        for other, rank in ranks.items():
            if rank < ranks[name]:
                await records.wait(key, other)

    return wait_for_lower if ranks.get(name) else None


def _stop_ranks(key: Key, records: ContainerRecords) -> dict[str, int]:
    running = [record for record in records.of(key).values() if record.state in (events.RUNNING, events.STOPPING)]
    return {record.allocation: decode_checks(record.checks).stop_rank for record in running if record.history}
