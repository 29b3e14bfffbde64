"""Execute the reconciler's actions against the sandboxer, and feed the sandboxer's events back to it.

Requests are sent in action order, but a stop may overtake a queued start. The sandboxer then fences the epoch and
rejects the late start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import add
from typing import Any, Protocol, TypeVar, cast

import structlog
from msgspec.structs import replace

from agents.health.actions import RunAction
from agents.health.monitor import HealthMonitor, health_of
from agents.migration.migrator import Migrator
from agents.migration.transfer import Endpoint, TlsEndpoint
from agents.node import pid_pressure
from agents.node.metrics import MetricsTracker
from agents.prestart.hooks import POD, Hook, Launch, NodeFault, PrestartDelayed, PrestartFailed
from agents.prestart.security_context import apply_security_context
from agents.sandboxer import events, stop_reasons
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.protocol import join_name, split_name
from agents.sandboxer.start_errors import is_node_error
from agents.sandboxer_client import SandboxClient, SandboxerRefused
from agents.slots import SharedSlots
from agents.storage.disk_pressure import DiskCollector
from agents.storage.volume_mounts import Volumes
from agents.supervision.containers import ContainerRecords, InitFailed
from agents.supervision.pod import PodSupervisor, stop_containers, turn_to_stop
from agents.supervision.pod_rules import statuses_of
from agents.supervision.reconcile import (
    EXITED,
    RUNNING,
    STARTING,
    Action,
    ForgetWorkload,
    Reconciler,
    Report,
    StartWorkload,
    StopWorkload,
)
from agents.supervision.restart_inputs import RestartInputs
from agents.supervision.restart_rules import DETAIL_CHARS_MAX, single_run_fields, single_status
from agents.supervision.restarts import SupervisedAttempt, restart_single
from cluster.runtime.clock import Pacer, WallClock
from cluster.runtime.exits import Eviction, EvictionLimit
from cluster.telemetry import spans
from scheduler.model.agent_protocol import PROGRESS_CHARS_MAX, PROGRESS_MAX, Assignment, Key
from scheduler.model.commands import AllocationStatus
from scheduler.model.containers.task import Container, InitContainer, Task, is_pod, runs_to_completion
from scheduler.model.lifecycle import TRANSITIONS, exit_event, keeps_its_volumes, should_restart
from scheduler.model.migration import MigrationReport
from scheduler.model.provisional import is_provisional
from scheduler.model.secrets import sees_secrets
from scheduler.model.types import AllocationState, Exit, ExitReason, RestartPolicy
from scheduler.model.units import format_memory

log = structlog.get_logger(__name__)

_Sample = TypeVar("_Sample", bound=tuple[int, ...])

CONCURRENT_STARTS_MAX = 128
STEPS_PER_ITERATION = 8
"""How many starts, and how many events, one iteration of the event loop begins. Heartbeats run between iterations."""
RETRY_S = 0.5
COLLECT_INTERVAL_S = 1.0
STORAGE_IDLE_FACTOR = 9
"""Measuring storage takes at most a tenth of the time."""
JOURNAL_RETRY_TIMEOUT_S = 10.0
"""How long starts are retried while the sandboxer's journal is unwritable. After that they fail, so that the scheduler
can place them elsewhere.
"""
RESTART_WAIT_S = 120.0
"""How long the `emptyDir` volumes of an exited attempt wait for its restart. The backoff is at most 30 s."""
RENEWAL_GAP_S_MAX = 10.0
"""At most this much of the time between two lease renewals counts towards `RESTART_WAIT_S`."""
TRACED_RETRIES_MAX = 3
"""How many retries of a rejected start get spans. Without a lease, a start is retried indefinitely."""
_STATES = {"starting": STARTING, "running": RUNNING, "stopping": RUNNING, "exited": EXITED}
_START_FAILURES = (ExitReason.START_FAILED, ExitReason.NODE_FAULT)
_REFUSAL_REASONS = {
    events.JOURNAL_FAILED: ExitReason.NODE_FAULT,
    events.STALE_EPOCH: ExitReason.LOST,
    events.NOT_RUNNING: ExitReason.LOST,
}
"""The exit reasons of rejected starts that are not the job's fault. A fenced epoch may have run before."""


def to_status(record: WorkloadRecord) -> AllocationStatus:
    """Convert a sandboxer record to a status report."""
    exit_info = record.exit
    if exit_info is not None and len(exit_info.detail) > DETAIL_CHARS_MAX:
        exit_info = replace(exit_info, detail=exit_info.detail[:DETAIL_CHARS_MAX])
    health = health_of(record)
    state, containers = _STATES[record.state], statuses_of(health)
    if record.awaits_restart:  # for the cluster, an attempt keeps running between two runs of its container
        state, exit_info, containers = RUNNING, None, ()
    elif record.is_pod and not health.started and exit_info is None:
        state = STARTING
    if not containers and (single := single_status(record)):
        containers = (single,)
    return AllocationStatus(
        record.allocation,
        record.epoch,
        record.sequence,
        state,
        record.pid,
        record.cgroup,
        exit_info,
        ready=health.ready and record.state == events.RUNNING,
        probe_failure=health.failure,
        address=record.address,
        containers=containers,
    )


def _by_allocation(samples: Mapping[str, _Sample]) -> dict[str, _Sample]:
    """Add up the numbers of each allocation's containers."""
    totals: dict[str, _Sample] = {}
    for name, sample in samples.items():
        allocation = split_name(name)[0]
        before = totals.get(allocation)
        totals[allocation] = sample if before is None else cast(_Sample, tuple(map(add, before, sample)))
    return totals


async def _no_quorum() -> bool:
    return False


class ReportQueue(Protocol):
    """Holds the runner's reports until the cluster has committed them."""

    def add(self, status: AllocationStatus) -> None:
        """Queue an allocation's status."""

    def add_migration(self, report: MigrationReport) -> None:
        """Queue a report on a migration."""


class AllocRunner:
    """Drive one sandboxer connection until it ends.

    `emit` records a trace event. `on_report` is called after reports are queued. `withhold` sees every report first,
    and returns True to keep it from the quorum. `new_endpoint` is for the `Migrator`. `memory_bytes` and `pids` are
    the node's capacity. With a `pids` of 0, no workload is evicted for its PIDs. `reaches_quorum` finds out whether a
    quorum responds now.
    """

    def __init__(
        self,
        client: SandboxClient,
        reconciler: Reconciler,
        reporter: ReportQueue,
        metrics: MetricsTracker,
        *,
        emit: Callable[..., Any],
        on_report: Callable[[], None],
        collector: DiskCollector | None,
        clock: WallClock,
        run_action: RunAction,
        hooks: Sequence[Hook] = (),
        volumes: Volumes | None = None,
        withhold: Callable[[AllocationStatus], bool] = lambda _: False,
        new_endpoint: Callable[[], Endpoint] = TlsEndpoint,
        memory_bytes: int = 0,
        pids: int = 0,
        inputs: RestartInputs | None = None,
        reaches_quorum: Callable[[], Awaitable[bool]] = _no_quorum,
    ) -> None:
        self._inputs = inputs or RestartInputs()
        self._reaches_quorum = reaches_quorum
        self._pids = pids
        self._memory_bytes = memory_bytes
        self._start_pacer, self._event_pacer = Pacer(STEPS_PER_ITERATION), Pacer(STEPS_PER_ITERATION)
        self._migrator = Migrator(client, reconciler.assigned, self._report_migration, new_endpoint, memory_bytes)
        self._withhold = withhold
        self._hooks = hooks
        self._volumes = volumes
        self._clock = clock
        self._run_action = run_action
        self._adopted: list[WorkloadRecord] = []
        self._health: HealthMonitor
        self._preparing: dict[Key, asyncio.Task[Any]] = {}
        """The start tasks that are still running hooks or init containers."""
        self._containers = ContainerRecords()
        self._supervisors: dict[Key, tuple[int, asyncio.Task[None]]] = {}
        """The restart count and the task of each running pod, and of each single container that awaits its restart."""
        self._initializing: dict[Key, Assignment] = {}
        self._restartable: dict[Key, float] = {}
        """The exited attempts that the cluster may restart in place, each with the `_restart_clock_s` of its exit."""
        self._connected_s = 0.0
        """For how long a quorum has been renewing the lease, up to the loop time `_renewed_s`."""
        self._renewed_s = 0.0
        self._progress: dict[Key, str] = {}
        self._retries: dict[Key, int] = {}
        self._collector = collector
        self._client = client
        self._reconciler = reconciler
        self._reporter = reporter
        self._metrics = metrics
        self._emit = emit
        self._on_report = on_report
        self._pending: tuple[Action, ...] = ()
        self._tasks: asyncio.TaskGroup | None = None
        self._start_slots = SharedSlots(CONCURRENT_STARTS_MAX)
        self._retry: asyncio.TimerHandle | None = None
        self._waiting_for_lease = False
        self._journal_failed_since_s: float | None = None
        """Loop time at which starts began to fail on an unwritable journal."""
        self._lease = 0, 0
        """(deadline_ns, registration) of the last confirmed heartbeat."""
        self._renewed = asyncio.Event()
        self.starts_allowed = True

    async def adopt(self) -> dict[Key, str]:
        """Adopt the sandboxer's existing workloads, and return the addresses that they hold. Raises SandboxerGone."""
        listed = await self._client.list()
        records = [record for record in listed if not self._containers.observe(record)]
        self._adopted = listed
        self._inputs.adopt((record.allocation, record.epoch) for record in records)
        if self._volumes is not None:
            # An attempt whose init container or hook has failed has volumes, but no record.
            recorded = {(record.allocation, record.epoch) for record in records}
            for key in self._volumes.stored_attempts():
                if key not in recorded:
                    self._restartable.setdefault(key, self._restart_clock_s(key))
        for record in records:
            self._expect_restart(record)
            if record.state in ("running", "stopping"):
                self._emit(
                    "run",
                    do="adopt",
                    by_agent=True,
                    allocation=record.allocation,
                    attempt=record.attempt,
                    epoch=record.epoch,
                    pid=record.pid,
                    cgroup=record.cgroup,
                    **({"migration": state} if (state := record.health and record.health.migration) else {}),
                )
        if records:
            log.info("workloads adopted", records=len(records), sandboxer=self._client.incarnation)
        statuses = [to_status(record) for record in records]
        self._pending = self._reconciler.adopt(statuses, self._client.hello.sequence, self._containers.running())
        return {(split_name(record.allocation)[0], record.epoch): record.address for record in listed if record.address}

    def progress(self, others: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return what the allocations that are being prepared are waiting for, and `others` as far as they fit."""
        waiting = {key[0]: text for key, text in (*self._migrator.progress(), *self._progress.items()) if text}
        waiting |= {allocation: text for allocation, text in (others or {}).items() if allocation not in waiting}
        return {allocation: text[:PROGRESS_CHARS_MAX] for allocation, text in list(waiting.items())[:PROGRESS_MAX]}

    async def run(self, usage_s: float) -> None:
        """Run until cancelled. Raises an exception group with SandboxerGone if the connection ends."""
        try:
            async with asyncio.TaskGroup() as tasks:
                self._tasks = tasks
                self._health = HealthMonitor(self._client, tasks, self._clock, self._run_action, self._metrics)
                self._metrics.forget_readiness()
                while self._adopted:
                    record = self._adopted.pop()
                    self._watch_health(record)
                    if not split_name(record.allocation)[1]:  # the attempt's own record, not a container's
                        self._note_readiness(record)
                        self._migrator.observe(record)
                        self._supervise(record)
                self.follow_migrations()
                self.submit(self._pending)
                tasks.create_task(self._watch_events())
                tasks.create_task(self._renew())
                tasks.create_task(self._sample_usage(usage_s))
                for hook in self._hooks:
                    tasks.create_task(self._collect_for(hook))
                if self._volumes is not None:
                    tasks.create_task(self._enforce_storage(self._volumes))
                if self._collector is not None:
                    tasks.create_task(self._collect(self._collector))
        finally:
            self._tasks = None
            if self._retry is not None:
                self._retry.cancel()

    def submit(self, actions: Iterable[Action]) -> None:
        """Start executing `actions` in order, without waiting. While disconnected, only reports are kept."""
        reported = False
        for action in actions:
            if isinstance(action, Report):
                if action.status.state == EXITED:
                    self._inputs.discard((action.status.allocation, action.status.epoch))
                if not self._withhold(action.status):
                    self._reporter.add(action.status)
                reported = True
            elif self._tasks is not None:
                self._tasks.create_task(self._execute(action))
        if reported:
            self._on_report()

    def follow_migrations(self) -> None:
        """Act on the migrations in the current desired set."""
        if self._tasks is not None:
            self._migrator.follow(self._tasks)

    def _report_migration(self, report: MigrationReport) -> None:
        self._reporter.add_migration(report)
        self._on_report()

    async def _execute(self, action: Action) -> None:
        match action:
            case StartWorkload():
                await self._start(action)
            case StopWorkload():
                await self._stop(action.allocation, action.epoch)
            case ForgetWorkload():
                await self._forget(action.allocation, action.epoch)

    def renew(self, deadline_ns: int, registration: int) -> None:
        """Pass a renewed lease to the sandboxer without waiting, then retry the starts that needed it."""
        self._lease = deadline_ns, registration
        self._renewed.set()
        now_s = asyncio.get_running_loop().time()
        self._connected_s += min(now_s - self._renewed_s, RENEWAL_GAP_S_MAX)
        self._renewed_s = now_s

    async def _renew(self) -> None:
        while True:
            await self._renewed.wait()
            self._renewed.clear()
            try:
                await self._client.renew(*self._lease)
            except SandboxerRefused as error:
                log.error("sandboxer rejected the lease", code=error.reason, why=error.message)
            if self._retry is not None and self._waiting_for_lease:
                self._retry.cancel()
                self._replan()

    async def _start(self, order: StartWorkload) -> None:
        assignment = order.assignment
        traced = self._retries.get((assignment.allocation, assignment.epoch), 0) <= TRACED_RETRIES_MAX
        attributes: spans.Attributes = {"allocation": assignment.allocation, "attempt": assignment.attempt}
        with spans.start("start", assignment.traceparent if traced else "", attributes) as span:
            await self._prepare_and_start(order, span)

    async def _prepare_and_start(self, order: StartWorkload, span: spans.Span) -> None:
        """Prepare an attempt, ask the sandboxer to start it, and pass the outcome to the reconciler."""
        assignment, began_ns = order.assignment, self._clock.now_ns()
        key = (assignment.allocation, assignment.epoch)
        try:
            launch = await self._prepare_attempt(order, span)
            record = None if launch is None else await self._request_start(order, launch)
        except SandboxerRefused as error:
            span.fail(error.reason)
            await self._start_rejected(assignment, error)
        except (PrestartFailed, InitFailed) as error:
            await self._client.stop(*key)  # fence the epoch, as a failed exec would
            reason = ExitReason.NODE_FAULT if isinstance(error, NodeFault) else ExitReason.START_FAILED
            reason = error.reason if isinstance(error, InitFailed) else reason
            detail = str(error)[:DETAIL_CHARS_MAX]
            span.fail(reason)
            self._metrics.starts.failures += reason in _START_FAILURES
            if not (isinstance(error, InitFailed) and error.is_evicted):  # full volumes would evict the next one too
                self._keep_volumes(key, Exit(None, None, reason, status_known=False))
            self.submit(self._reconciler.start_rejected(*key, detail, retry=False, reason=reason))
        else:
            if record is None:  # the agent is shutting down
                return
            if record.exit is not None and record.exit.reason in _START_FAILURES:
                span.fail(record.exit.reason)
                self._metrics.starts.failures += 1
            else:
                self._metrics.starts.durations.observe(self._clock.now_ns() - began_ns)
            self.submit(self._reconciler.observe(to_status(record)))

    async def _prepare_attempt(self, order: StartWorkload, span: spans.Span) -> Launch | None:
        """Run an attempt's init containers and hooks. Return None if the agent is shutting down.

        A stop order cancels this. For a pod, only the process that holds its network is prepared here, and its
        `PodSupervisor` later runs all of its containers. Raises the same errors as `_run_init`.
        """
        assignment = order.assignment
        key, task = (assignment.allocation, assignment.epoch), assignment.workload.task
        self._preparing[key] = asyncio.current_task()  # type: ignore[assignment]
        try:
            await self._start_pacer.wait()
            if self._collector is not None:  # the scheduler counts the storage of ended attempts as free
                requests = self._reconciler.storage_requests
                await self._collector.before_start(requests, assignment.requests.storage_bytes)
            prepare = partial(self._prepare, assignment, POD if is_pod(task) else task, span)
            # A live migration and a restart in place both continue an attempt whose init containers have run.
            is_migrating_in = await self._migrator.admit(assignment, prepare)
            init_containers = self._take_over(assignment)
            if not (is_migrating_in or is_pod(task)):
                for container in init_containers:
                    if self._volumes is not None:
                        self._volumes.mark_initialized(assignment, before=container)
                    with span.child("init container", {"container": container.name}) as init_span:
                        if not await self._run_init(order, container, init_span):
                            return None
            if self._volumes is not None and not is_pod(task):
                self._volumes.mark_initialized(assignment)
            launch = await prepare()
            if is_migrating_in:
                launch.spec["incoming"] = True
            if not is_pod(task):
                launch.spec |= single_run_fields(assignment)
            return launch
        finally:
            self._preparing.pop(key, None)
            self._progress.pop(key, None)
            self._initializing.pop(key, None)

    def _take_over(self, assignment: Assignment) -> tuple[InitContainer, ...]:
        """Take over the volumes of an attempt that is restarted in place. Return the init containers left to run."""
        containers = assignment.workload.task.init_containers
        if self._volumes is None:
            return containers
        done = len(containers) if self._volumes.take_over(assignment) else self._volumes.initialized_count(assignment)
        sidecars = (container for container in containers[:done] if not runs_to_completion(container))
        return (*sidecars, *containers[done:])

    def _expect_restart(self, record: WorkloadRecord) -> None:
        if record.exit is not None and not record.awaits_restart:
            is_handed_back = any(status.is_handed_back for status in statuses_of(health_of(record)))
            self._keep_volumes((record.allocation, record.epoch), record.exit, is_handed_back=is_handed_back)

    def _keep_volumes(self, key: Key, end: Exit, *, is_handed_back: bool = False) -> None:
        """Keep an exited attempt's volumes for a while if it may restart. A new agent does not know its policy."""
        assignment = self._reconciler.assignment(key)
        policy = RestartPolicy.ALWAYS if assignment is None else assignment.restart_policy
        retries = -1 if assignment is None else assignment.retries
        ended = TRANSITIONS[AllocationState.RUNNING, exit_event(end)]
        may_restart = keeps_its_volumes(end, policy) and should_restart(
            policy, ended, failures=1, backoff_limit=retries
        )
        if self._volumes is not None and (may_restart or is_handed_back):
            self._restartable[key] = self._restart_clock_s(key)

    def _restart_clock_s(self, key: Key) -> float:
        """Read a clock that runs only while an attempt's successor can arrive. Provisional work needs no quorum."""
        return asyncio.get_running_loop().time() if is_provisional(key[1]) else self._connected_s

    async def _request_start(self, order: StartWorkload, launch: Launch) -> WorkloadRecord | None:
        """Start a prepared process. Return None if the agent is shutting down. Raises SandboxerRefused."""
        may_restart = order.assignment.restart_policy is not RestartPolicy.NEVER or launch.is_exposed_to_faults
        if may_restart or is_pod(order.assignment.workload.task):
            self._inputs.keep(launch, order.generation)
        async with self._start_slots.hold(order.assignment.allocation):
            if not self.starts_allowed:
                return None
            with launch.span.child("start process"):
                record = await self._client.start(
                    order.assignment, generation=order.generation, registration=order.registration, launch=launch
                )
        self._journal_failed_since_s = None
        return record

    async def _run_init(self, order: StartWorkload, container: InitContainer, span: spans.Span) -> bool:
        """Run an init container, or wait for one that already runs. Return False if the agent is shutting down.

        Raises:
            PrestartFailed: A hook failed.
            SandboxerRefused: The start was rejected.
            InitFailed: The container failed.
        """
        assignment = order.assignment
        key, name = (assignment.allocation, assignment.epoch), join_name(assignment.allocation, container.name)
        while True:
            restarts = self._containers.due_run(key, container.name)
            if restarts is not None:
                try:
                    launch = await self._prepare(assignment, container, span)
                except PrestartFailed as error:
                    raise type(error)(f"init container {container.name}: {error}") from None
                launch.spec |= {"allocation": name, "ports": [], "restart_on": stop_reasons.KILLED}
                launch.spec |= {"restarts": restarts} if restarts else {}
                self._containers.starting(key, name)
                started = await self._request_start(order, launch)
                if started is None:
                    return False
                self._containers.observe(started)
                if started.address:
                    self._report_address(key, started.address)
            self._initializing[key] = assignment
            self._progress[key] = f"init container {container.name}"
            record = await self._containers.wait(key, name)
            if not record.awaits_restart:
                break
        if record.exit is None or (record.exit.reason, record.exit.code) != (ExitReason.EXITED, 0):
            raise InitFailed(record, confidential=sees_secrets(assignment.workload.task))
        return True

    def _report_address(self, key: Key, address: str) -> None:
        """Report an address early. An init container may wait for a peer whose network policy must first learn it."""
        status = AllocationStatus(*key, sequence=0, state=STARTING, pid=0, cgroup="", exit=None, address=address)
        self.submit([Report(status)])

    def _supervise(self, record: WorkloadRecord) -> None:
        """Begin or end the task that restarts an attempt's containers. Call this for each adopted record and event."""
        key = (record.allocation, record.epoch)
        is_needed = record.awaits_restart or (record.is_pod and record.state == events.RUNNING)
        if is_needed and key in self._supervisors and self._supervisors[key][0] == record.restarts:
            return
        self._end_supervision(key)
        if is_needed and self._reconciler.may_restart(key) and self._tasks is not None:
            self._supervisors[key] = record.restarts, self._tasks.create_task(self._run_supervisor(record, self._tasks))

    def _end_supervision(self, key: Key) -> None:
        if key in self._supervisors:
            _, task = self._supervisors.pop(key)
            task.cancel()
            self._progress.pop(key, None)

    def _restart_order(self, key: Key) -> StartWorkload | None:
        """Return the order under which an attempt's containers start, or None while its assignment is unknown."""
        assignment, inputs = self._reconciler.assignment(key), self._inputs.get(key)
        if inputs is None:
            return None if assignment is None else self._reconciler.start_order(assignment)
        return replace(self._reconciler.start_order(assignment or inputs.assignment), generation=inputs.generation)

    async def _run_supervisor(self, record: WorkloadRecord, tasks: asyncio.TaskGroup) -> None:
        """Run the containers of a pod, or restart a single container that has exited."""
        key = (record.allocation, record.epoch)
        while (first_order := self._restart_order(key)) is None:  # noqa: ASYNC110 - only after an agent restart
            await asyncio.sleep(RETRY_S)

        def order() -> StartWorkload:
            return self._restart_order(key) or first_order

        async def start(container: Container, fields: dict[str, Any]) -> None:
            if self._volumes is not None and isinstance(container, Task | InitContainer):
                self._volumes.mark_initialized(order().assignment, before=container)
            try:
                launch = await self._prepare(order().assignment, container, spans.NO_SPAN)
            except PrestartFailed:
                self._metrics.starts.failures += not record.is_pod  # a pod's failure counts when it ends the attempt
                raise
            launch.spec |= fields
            run = await self._request_start(order(), launch)
            if run is not None and run.exit is not None and not record.is_pod:
                self._metrics.starts.failures += run.exit.reason in _START_FAILURES

        async def is_replaceable() -> bool:
            # A fault can cause a crash loop. Moving the member would erase its data, and the system would be blamed.
            if self._volumes is not None and self._volumes.has_experiment_data(order().assignment):
                return False
            return self._reconciler.is_assigned(key) and await self._reaches_quorum()

        attempt = SupervisedAttempt(lambda: order().assignment, start, is_replaceable)
        with structlog.contextvars.bound_contextvars(allocation=record.allocation):
            if record.is_pod:
                await self._run_pod(record, attempt, tasks)
            else:
                await restart_single(record, attempt, self._client)

    async def _run_pod(self, record: WorkloadRecord, attempt: SupervisedAttempt, tasks: asyncio.TaskGroup) -> None:
        """Supervise a pod's containers until its outcome is decided, and then stop the rest of it."""
        key, assignment = (record.allocation, record.epoch), attempt.assignment()
        if record.address and not health_of(record).started:
            self._report_address(key, record.address)
        supervised = assignment
        with suppress(NodeFault):  # the pod's start has already taken the volumes over, so this only asks
            task = replace(assignment.workload.task, init_containers=self._take_over(assignment))
            supervised = replace(assignment, workload=replace(assignment.workload, task=task))
        supervisor = PodSupervisor(
            supervised,
            self._client,
            self._containers,
            tasks=tasks,
            attempt=attempt,
            handed_back=next((status.name for status in statuses_of(health_of(record)) if status.is_handed_back), ""),
            progress=partial(self._progress.__setitem__, key),
        )
        outcome = health_of(record).outcome  # an earlier agent may have decided it
        if outcome is None:
            end = await supervisor.run()
            self._metrics.starts.failures += end.reason in _START_FAILURES
            outcome = replace(end, detail=end.detail[:DETAIL_CHARS_MAX])
            # Sidecars may take a whole grace period to stop. A deadline or a crash meanwhile must not undo the work.
            await supervisor.report(outcome)
        await stop_containers(key, self._containers, self._health, tasks)
        await supervisor.report(outcome)
        await self._client.stop(*key, reason=stop_reasons.FINISHED)

    async def _prepare(self, assignment: Assignment, container: Container, span: spans.Span) -> Launch:
        """Run the hooks. Raises PrestartFailed, also for a bug in a hook, which must not end the agent."""
        launch = Launch.of(assignment, container)
        launch.progress = partial(self._progress.__setitem__, (assignment.allocation, assignment.epoch))
        launch.span = span
        self._inputs.fill(launch)
        launch.drivers = self._client.hello.drivers
        launch.uid_base = self._client.hello.uid_base
        for hook in self._hooks:
            try:
                await self._run_hook(hook, launch)
            except PrestartFailed:
                raise
            except Exception as error:
                log.error("hook failed", hook=type(hook).__name__, allocation=assignment.allocation, exc_info=error)
                why = error.strerror if isinstance(error, OSError) else type(error).__name__  # its text may be secret
                failure = NodeFault if isinstance(error, OSError) and is_node_error(error) else PrestartFailed
                raise failure(f"{type(hook).__name__} failed: {why}; see the agent's log") from None
            launch.progress("")
        apply_security_context(launch)
        return launch

    async def _run_hook(self, hook: Hook, launch: Launch) -> None:
        """Call a hook until it no longer asks for a delay. Each call sees the newest copy of the assignment."""
        key, delay_s = (launch.assignment.allocation, launch.assignment.epoch), 0.0
        while True:
            try:
                return await hook.prestart(launch)
            except PrestartDelayed as delay:
                launch.progress(str(delay))
                delay_s = min(max(2 * delay_s, delay.first_s), delay.longest_s)
            await asyncio.sleep(delay_s)
            launch.assignment = self._reconciler.assignment(key) or launch.assignment

    async def _start_rejected(self, assignment: Assignment, error: SandboxerRefused) -> None:
        """Handle a start that the sandboxer refused: schedule a retry if that may help, or else report an exit."""
        retry = error.retry_may_help and not await self._give_up_on_journal(assignment, error)
        key = (assignment.allocation, assignment.epoch)
        if not retry:
            self._metrics.starts.failures += 1
        elif assignment.traceparent:
            self._retries[key] = self._retries.get(key, 0) + 1
        self._waiting_for_lease = self._waiting_for_lease or error.reason == events.LEASE_REQUIRED
        log.warning(
            "start rejected",
            allocation=assignment.allocation,
            epoch=assignment.epoch,
            code=error.reason,
            why=error.message,
            retry=retry,
        )
        detail = f"{error.reason}: {error.message}"[:DETAIL_CHARS_MAX]
        reason = _REFUSAL_REASONS.get(error.reason, ExitReason.START_FAILED)
        self.submit(self._reconciler.start_rejected(*key, detail, retry=retry, reason=reason))
        if retry and self._retry is None:
            self._retry = asyncio.get_running_loop().call_later(RETRY_S, self._replan)

    async def _give_up_on_journal(self, assignment: Assignment, error: SandboxerRefused) -> bool:
        """Fence the attempt and return True if the journal has been unwritable for too long."""
        if error.reason != events.JOURNAL_FAILED:
            return False
        now_s = asyncio.get_running_loop().time()
        self._journal_failed_since_s = now_s if self._journal_failed_since_s is None else self._journal_failed_since_s
        if now_s - self._journal_failed_since_s < JOURNAL_RETRY_TIMEOUT_S:
            return False
        await self._client.stop(assignment.allocation, assignment.epoch)
        return True

    def _replan(self) -> None:
        self._retry = None
        self._waiting_for_lease = False
        self.submit(self._reconciler.plan())

    async def _stop(self, allocation: str, epoch: int) -> None:
        """Stop an attempt at any stage. First cancel the tasks that could start another of its containers."""
        key = (allocation, epoch)
        self._retries.pop(key, None)
        if preparing := self._preparing.pop(key, None):
            preparing.cancel()
        self._end_supervision(key)
        self._inputs.discard(key)
        assert self._tasks is not None, "actions run only while connected"
        await stop_containers(key, self._containers, self._health, self._tasks)
        await self._health.stop(key)
        try:
            # no grace period: the sandboxer remembers the workload's own
            record = await self._client.stop(allocation, epoch)
            for name in self._containers.names(key):
                init = await self._client.stop(name, epoch)
                if init is not None and init.epoch == epoch:
                    self._containers.observe(init)
                    await self._containers.wait(key, name)  # the exit report frees its capacity
        except SandboxerRefused as error:
            log.warning("stop rejected", allocation=allocation, epoch=epoch, code=error.reason, why=error.message)
            return
        if record is None or record.epoch != epoch:
            self.submit(self._reconciler.never_started(allocation, epoch))
        else:
            self.submit(self._reconciler.observe(to_status(record)))

    async def _forget(self, allocation: str, epoch: int) -> None:
        self._retries.pop((allocation, epoch), None)
        try:
            for name in (allocation, *self._containers.forget((allocation, epoch))):
                await self._client.forget(name, epoch)
        except SandboxerRefused as error:
            log.warning("forget rejected", allocation=allocation, epoch=epoch, code=error.reason, why=error.message)

    async def _watch_events(self) -> None:
        async for event in self._client.events():
            await self._event_pacer.wait()  # a backlog arrives without yielding, and each exit plans the whole node
            self._watch_health(event.record)
            self._migrator.observe(event.record)
            if event.kind == "oom":
                log.warning("out of memory", allocation=event.record.allocation, epoch=event.record.epoch)
            if event.kind == "exited" and event.record.oom_kills:
                self._metrics.oom_killed(split_name(event.record.allocation)[0])
            if not self._containers.observe(event.record):
                self._note_readiness(event.record)
                self._expect_restart(event.record)
                self.submit(self._reconciler.observe(to_status(event.record)))
                self._supervise(event.record)

    def _watch_health(self, record: WorkloadRecord) -> None:
        """Probe a container, or carry out the graceful stop for which a chaos fault has marked it."""
        self._health.observe(record)
        if record.is_stopping_for_fault:
            name, epoch = record.allocation, record.epoch
            wait_for_turn = turn_to_stop((split_name(name)[0], epoch), name, self._containers)
            self._health.stop_for_fault((name, epoch), wait_for_turn)

    def _note_readiness(self, record: WorkloadRecord) -> None:
        """Tell the metrics whether an attempt's usage shows demand. Saving or restoring it for a migration does not."""
        key, health = (record.allocation, record.epoch), health_of(record)
        if record.state != events.RUNNING:
            self._metrics.set_ended(*key)
            return
        assignment = self._reconciler.assignment(key)  # a restarted agent has none yet for the attempts that it adopts
        startup_ms = 0 if assignment is None else assignment.min_ready_ms
        self._metrics.set_ready(*key, health.ready and not health.migration, startup_ms)

    async def _collect(self, collector: DiskCollector) -> None:
        while True:
            await collector.collect(self._reconciler.storage_requests)
            await asyncio.sleep(COLLECT_INTERVAL_S)

    async def _enforce_storage(self, volumes: Volumes) -> None:
        """Periodically evict the attempts whose files exceed their storage or memory limit."""
        loop = asyncio.get_running_loop()
        while True:
            began_s = loop.time()
            assignments = (*self._reconciler.running(), *self._initializing.values())
            migrating = self._migrator.live()
            await self._release_memory(volumes)
            exceeded = await volumes.over_limit(assignments) | await self._over_memory_limit(volumes, assignments)
            for key, eviction in exceeded.items():
                if key in migrating or key in self._migrator.live():  # its checkpoint is in its directory
                    continue
                allocation, epoch = key
                log.warning("storage limit exceeded", allocation=allocation, epoch=epoch, why=eviction.message)
                # While init containers run, the sandboxer knows only them, and not the attempt itself.
                names = self._containers.live_names(key) if key in self._initializing else [allocation]
                with suppress(SandboxerRefused):
                    for name in names:
                        await self._client.stop(name, epoch, grace_s=0, eviction=eviction)
            await asyncio.sleep(max(COLLECT_INTERVAL_S, STORAGE_IDLE_FACTOR * (loop.time() - began_s)))

    async def _release_memory(self, volumes: Volumes) -> None:
        """Stop keeping an exited attempt's volumes once the cluster has given their memory to other work."""
        held = await volumes.in_memory(self._restartable)
        if not held:
            return
        assigned = (*self._reconciler.running(), *self._reconciler.waiting())
        free_bytes = self._memory_bytes - sum(assignment.requests.memory_bytes for assignment in assigned)
        for assignment in assigned:  # these requests cover the volumes that they are about to take over
            held.pop((assignment.allocation, assignment.restarts_epoch), None)
        for key, size_bytes in held.items():
            if size_bytes <= free_bytes:
                free_bytes -= size_bytes
            else:
                self._restartable.pop(key, None)

    async def _over_memory_limit(self, volumes: Volumes, assignments: Iterable[Assignment]) -> dict[Key, Eviction]:
        """Return the restarted attempts that exceed their memory limit together with their volumes in memory.

        The kernel charges the files of earlier runs to those runs' cgroups. A pod has a parent cgroup that covers them.
        """
        limits = {
            (assignment.allocation, assignment.epoch): assignment.workload.limits.memory_bytes
            for assignment in assignments
            if assignment.workload.limits.memory_bytes
            and (assignment.restarts_epoch or self._was_restarted(assignment))
        }
        exceeded = {}
        for key, files_bytes in (await volumes.in_memory(limits)).items():
            room_bytes = limits[key] - await self._client.anonymous_bytes(*key)
            # It may have deleted files since they were measured, and only then allocated its memory.
            if files_bytes > room_bytes and (await volumes.in_memory([key])).get(key, 0) > room_bytes:
                message = f"it exceeded its memory limit of {format_memory(limits[key])} with its volumes"
                exceeded[key] = Eviction(EvictionLimit.MEMORY, message)
        return exceeded

    def _was_restarted(self, assignment: Assignment) -> bool:
        """Return whether the node has restarted an attempt's only container."""
        status = self._reconciler.record((assignment.allocation, assignment.epoch))
        return status is not None and bool(status.containers) and not is_pod(assignment.workload.task)

    async def _collect_for(self, hook: Hook) -> None:
        """Periodically let a hook release what it holds for attempts that have ended."""
        while True:
            # Attempts that wait for a retry keep their volumes, which init containers may have filled.
            kept = frozenset(self._reconciler.storage_requests())
            if hook is self._volumes:
                self._restartable = {
                    key: at_s
                    for key, at_s in self._restartable.items()
                    if self._restart_clock_s(key) - at_s < RESTART_WAIT_S
                }
                kept = kept.union(self._restartable)
            try:
                await hook.collect(kept)
            except Exception as error:
                log.error("hook failed to collect garbage", hook=type(hook).__name__, exc_info=error)
            await asyncio.sleep(COLLECT_INTERVAL_S)

    async def _sample_usage(self, usage_s: float) -> None:
        while True:
            sample = await self._client.usage()
            self._metrics.update(_by_allocation(sample.workloads), _by_allocation(sample.throttling))
            self._metrics.update_pressure(_by_allocation(sample.stalled_us), sample.node_stalled_us)
            if self._pids:
                await self._relieve_pid_pressure(sample.workloads)
            await asyncio.sleep(usage_s)

    async def _relieve_pid_pressure(self, usage: Mapping[str, tuple[int, int, int]]) -> None:
        """Evict workloads if the node is short of PIDs. `usage` has the (CPU, memory, PIDs) of each container."""
        epochs = dict(self._reconciler.live())
        used, totals = {}, _by_allocation(usage)
        for name in usage:
            allocation = split_name(name)[0]
            if name != allocation and allocation in usage:  # a pod is evicted as a whole
                continue
            _, _, pids = totals[allocation]
            assignment = self._reconciler.assignment((allocation, epochs.get(allocation, 0)))
            requested = pids if assignment is None else assignment.requests.pids
            used[name] = pids, requested
        for name in pid_pressure.evictions(used, self._pids):
            reason = "the node was short of PIDs, and it used {} with a request of {}".format(*used[name])
            log.warning("evicting a workload", allocation=name, why=reason)
            eviction = Eviction(EvictionLimit.NODE_PIDS, reason)
            with suppress(SandboxerRefused):
                await self._client.stop(name, epochs[split_name(name)[0]], grace_s=0, eviction=eviction)
