"""Probe the running attempts of one sandboxer connection, and prepare them for a stop.

Results are stored in the sandboxer's record, which numbers them like any other change and outlives the agent. Lease
fencing happens in the sandboxer, so nothing here can delay it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import structlog
from msgspec import structs

from agents.health.actions import Action, HttpHook, RunAction
from agents.health.probes import FAILURE_CHARS_MAX, FAST_INTERVAL_S, Prober
from agents.node.metrics import MetricsTracker
from agents.prestart.checks import Checks, Kind, decode_checks
from agents.sandboxer import events, stop_reasons
from agents.sandboxer.messages import Health, WorkloadRecord
from agents.sandboxer.protocol import split_name
from agents.sandboxer_client import SandboxClient
from cluster.runtime.clock import Pacer, WallClock
from scheduler.model.agent_protocol import Key
from scheduler.model.containers.task import LifecycleHandler, TcpSocketAction

log = structlog.get_logger(__name__)

GRACE_LEFT_S_MIN: Final = 2.0
"""The time between SIGTERM and SIGKILL if `preStop` used up the grace period, as in Kubernetes."""
LISTEN_WAIT_S: Final = 10.0
"""How long the `httpGet` of a `postStart` hook waits for the workload to open its port."""
SLEEP_S_MIN: Final = 0.001
"""uvloop rounds timers to whole milliseconds."""
CHECKS_PER_ITERATION: Final = 8
"""How many checks one iteration of the event loop begins. Heartbeats run between iterations."""


def health_of(record: WorkloadRecord) -> Health:
    """Return the last known health of an attempt."""
    if record.is_pod:
        return record.health or Health(started=False, ready=False)
    return record.health or decode_checks(record.checks).initial_health


async def run_check(
    run: RunAction, client: SandboxClient, record: WorkloadRecord, action: Action | None, timeout_s: float | None
) -> str:
    """Run the action of a probe or hook once, and return why it failed, or ""."""
    assert action is not None, "admission requires an action"
    try:
        async with asyncio.timeout(timeout_s):
            return await run(client, record, action)
    except TimeoutError:
        return f"timed out after {timeout_s:g} s"


@dataclass(slots=True)
class _Watched:
    record: WorkloadRecord
    checks: Checks
    probing: asyncio.Task[None] | None = None
    stopping: asyncio.Task[None] | None = None
    wait_for_turn: Callable[[], Awaitable[None]] | None = None


class HealthMonitor:
    """Run probes, shutdown delays and lifecycle hooks as tasks of `tasks`."""

    def __init__(
        self, client: SandboxClient, tasks: asyncio.TaskGroup, clock: WallClock, run: RunAction, metrics: MetricsTracker
    ) -> None:
        self._metrics = metrics
        self._client = client
        self._tasks = tasks
        self._clock = clock
        self._run = run
        self._pacer = Pacer(CHECKS_PER_ITERATION)
        self._watched: dict[Key, _Watched] = {}

    def observe(self, record: WorkloadRecord) -> None:
        """Begin or end watching an attempt. Call this for each adopted record, and then for each event."""
        key = (record.allocation, record.epoch)
        watched, migration = self._watched.get(key), record.health.migration if record.health else ""
        if record.state == events.RUNNING and record.checks and migration not in events.SUSPENDED:
            if watched is None:
                watched = self._watched[key] = _Watched(record, decode_checks(record.checks))
            watched.record = record
            if migration and watched.probing is not None:  # it may be paused at any moment
                watched.probing.cancel()
                watched.probing = None
            elif not migration and watched.probing is None and watched.stopping is None:
                watched.probing = self._tasks.create_task(self._probe(watched))
        elif watched is not None:
            del self._watched[key]
            for task in (watched.probing, watched.stopping):
                if task is not None:
                    task.cancel()

    async def stop(self, key: Key, wait_for_turn: Callable[[], Awaitable[None]] | None = None) -> None:
        """Stop an attempt after its shutdown delay, its `preStop` hook and `wait_for_turn`.

        The last two share the grace period. Does nothing if the attempt has no `Checks`.
        """
        if watched := self._watched.get(key):
            watched.wait_for_turn = wait_for_turn
            await asyncio.wait([self._begin_stop(watched, stop_reasons.STOPPED)])

    def stop_for_fault(self, key: Key, wait_for_turn: Callable[[], Awaitable[None]] | None) -> None:
        """Begin the same steps as `stop`, but end only the current run."""
        watched = self._watched.get(key)
        if watched is not None and watched.stopping is None:
            watched.wait_for_turn = wait_for_turn
            self._begin_stop(watched, stop_reasons.KILLED)

    def _begin_stop(self, watched: _Watched, reason: str, verdict: Health | None = None) -> asyncio.Task[None]:
        """Return the task that stops an attempt, and start it if there is none. The first reason wins."""
        if watched.stopping is None:
            # A fault that kills the attempt has already made it unready.
            was_ready = health_of(watched.record).ready or reason == stop_reasons.KILLED
            watched.stopping = self._tasks.create_task(self._stop(watched, reason, was_ready, verdict))
            if watched.probing is not None:
                watched.probing.cancel()
        return watched.stopping

    async def _stop(self, watched: _Watched, reason: str, was_ready: bool, verdict: Health | None) -> None:
        """Wait for the shutdown delay, run the `preStop` hook, and stop the attempt with the remaining grace period."""
        record, checks = watched.record, watched.checks
        if verdict is not None:  # before the stop, so that the exit carries the probe's message
            await self._client.set_health(record.allocation, record.epoch, verdict)
        grace_s: float = checks.grace_s
        # The delay lets other nodes stop sending traffic to an attempt that was ready.
        if was_ready and grace_s:
            await asyncio.sleep(checks.shutdown_delay_s)
        if checks.pre_stop or watched.wait_for_turn:
            began_ns = self._clock.now_ns()
            if checks.pre_stop and (failure := await self._run_hook(record, checks.pre_stop, grace_s)):
                log.warning("preStop hook failed", allocation=record.allocation, epoch=record.epoch, why=failure)
            if watched.wait_for_turn:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(grace_s - (self._clock.now_ns() - began_ns) / 1e9):
                        await watched.wait_for_turn()
            spent_s = (self._clock.now_ns() - began_ns) / 1e9
            grace_s = max(grace_s - spent_s, min(grace_s, GRACE_LEFT_S_MIN))
        await self._client.stop(record.allocation, record.epoch, grace_s, reason=reason)

    async def _run_hook(self, record: WorkloadRecord, hook: LifecycleHandler, timeout_s: float | None) -> str:
        if hook.sleep is not None:  # admission keeps the sleep of `preStop` within the grace period
            await asyncio.sleep(hook.sleep.seconds)
            return ""
        return await self._check(record, HttpHook(hook.http_get) if hook.http_get else hook.exec, timeout_s)

    async def _post_start(self, record: WorkloadRecord, hook: LifecycleHandler) -> str:
        """Run the hook and return why it failed, or "". As in Kubernetes, only a stop limits its time."""
        if hook.http_get is not None:  # the hook begins within milliseconds, sooner than any server listens
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LISTEN_WAIT_S):
                    while await self._check(record, TcpSocketAction(hook.http_get.port), None):  # noqa: ASYNC110
                        await asyncio.sleep(FAST_INTERVAL_S)
        return await self._run_hook(record, hook, None)

    async def _probe(self, watched: _Watched) -> None:
        """Run the `postStart` hook if it is still due, and then the probes, until the attempt must stop."""
        record, health = watched.record, health_of(watched.record)
        if health.post_start_pending and (hook := watched.checks.post_start):
            if failure := await self._post_start(record, hook):
                failure = f"postStart hook failed: {failure}"[:FAILURE_CHARS_MAX]
                log.warning("unhealthy", allocation=record.allocation, epoch=record.epoch, why=failure)
                self._begin_stop(watched, stop_reasons.UNHEALTHY, structs.replace(health, failure=failure))
                return
            health = watched.checks.unprobed_health
            await self._client.set_health(record.allocation, record.epoch, health)
        # The attempt may be older than this agent, so its age comes from the wall clock.
        age_ns = max(0, self._clock.wall_ns() - watched.record.started_unix_ms * 1_000_000)
        started_ns = self._clock.now_ns() - age_ns
        prober = Prober(watched.checks, health, age_ns / 1e9)
        # A loop ends when the active probes change, as they do when the startup probe succeeds.
        while kinds := prober.active():
            loops = [self._tasks.create_task(self._repeat(watched, prober, kind, started_ns)) for kind in kinds]
            try:
                await asyncio.wait(loops, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for loop in loops:
                    loop.cancel()

    async def _repeat(self, watched: _Watched, prober: Prober, kind: Kind, started_ns: int) -> None:
        """Run one probe for as long as it is active, and store each change of health in the sandboxer."""
        record, probe = watched.record, watched.checks.probes[kind]

        def age_s() -> float:
            return (self._clock.now_ns() - started_ns) / 1e9

        while kind in prober.active():
            await asyncio.sleep(max(SLEEP_S_MIN, prober.due_s(kind) - age_s()))
            began_s = max(age_s(), prober.due_s(kind))
            failure = await self._check(record, probe.action, probe.timeout_seconds)
            if failure:
                self._metrics.probe_failed(split_name(record.allocation)[0], kind)
            if health := prober.record(kind, failure, began_s, age_s()):
                if prober.failed:
                    log.warning("unhealthy", allocation=record.allocation, epoch=record.epoch, why=health.failure)
                    self._begin_stop(watched, stop_reasons.UNHEALTHY, health)
                    return
                await self._client.set_health(record.allocation, record.epoch, health)

    async def _check(self, record: WorkloadRecord, action: Action | None, timeout_s: float | None) -> str:
        await self._pacer.wait()
        return await run_check(self._run, self._client, record, action, timeout_s)
