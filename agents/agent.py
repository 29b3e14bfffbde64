"""The node agent process: startup, shutdown, and wiring between the replica session and the sandboxer.

The agent never forks a workload. The sandboxer is the parent of all workloads and outlives the agent, so they keep
running when the agent exits, and the next agent on the same data directory adopts them. With
``agent.stop_workloads_on_exit``, a graceful shutdown first stops them and reports their exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
import signal
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

import structlog
from msgspec.structs import replace

from agents.capture.recorder import Captures
from agents.connection import lease
from agents.connection.contact import QuorumContact
from agents.connection.heartbeats import HeartbeatBuilder
from agents.connection.provisional import ProvisionalSession, ProvisionalWork
from agents.connection.registration import Registration
from agents.connection.reporter import Reporter
from agents.connection.session import Conditions, Dialer
from agents.connection.witness import LogWitness
from agents.errors import BadFrame, ForeignDirectory, NotAdmitted, run_in_task, unwrap_group
from agents.exec import ExecService
from agents.faults.endpoint import ChaosEndpoint
from agents.faults.experiments import Experiments
from agents.faults.packets import PacketFaults
from agents.faults.syncs.client import SyncGate
from agents.faults.syncs.faults import SyncFaults
from agents.faults.table import FaultTable
from agents.health import actions
from agents.health.node_health import NodeHealth
from agents.images.hook import ImageHook
from agents.images.pinning import PinningHook
from agents.logs import LogFiles, LogService, ReadOutput
from agents.migration.transfer import Endpoint, TlsEndpoint
from agents.network.interfaces import WorkloadNetwork
from agents.network.manager import NodeNetwork
from agents.network.node_address import NodeAddress
from agents.node import fingerprint
from agents.node.data_dir import DataDir
from agents.node.disk_space import is_full
from agents.node.gpus import GpuDevices
from agents.node.metrics import MetricsTracker, Operations
from agents.prestart.hooks import Hook
from agents.prestart.secret_files import SecretFiles
from agents.prestart.secrets import SecretsHook
from agents.sandboxer_client import SandboxClient, SandboxerGone, SandboxerOptions, SandboxerUnavailable
from agents.settings import AgentSettings, settings_from
from agents.storage.disk_pressure import DiskCollector, DiskPressure
from agents.storage.file_updates import FileUpdater
from agents.storage.local_volume_inventory import LocalVolumes
from agents.storage.volume_mounts import VolumeDirectory, Volumes
from agents.supervision.reconcile import Action, Reconciler
from agents.supervision.restart_inputs import InputFiles, RestartInputs
from agents.supervision.runner import AllocRunner
from cluster.config.loader import LoadedConfig
from cluster.constant_functions import always_empty
from cluster.errors import ConfigError, SkerryError
from cluster.faults.fault_file import FaultyClock, path_beside
from cluster.faults.injection import new_event_loop
from cluster.identity.certificates import Credentials
from cluster.identity.principal import Role
from cluster.runtime.collector import collect_regularly
from cluster.runtime.host import Host, SystemHost
from cluster.runtime.readiness import report_ready
from cluster.telemetry import span_export
from cluster.telemetry.trace import Tracer
from scheduler.errors import LogReverted
from scheduler.model.agent_protocol import (
    AgentHello,
    Desired,
    ExecReply,
    ExecRequest,
    Heartbeat,
    HeartbeatConfirmed,
    LogsReply,
    LogsRequest,
    PinnedRequest,
    ProbeReply,
    ProbeRequest,
    SessionAccepted,
    Status,
    ValuesReply,
)
from scheduler.model.networking.catalog import CatalogGap, CatalogUpdate
from scheduler.model.networking.catalog_stream import CatalogBatch, CatalogPage, CatalogSubscription
from scheduler.model.provisional import is_provisional

log = structlog.get_logger(__name__)

EXIT_DONE, EXIT_FAILED, EXIT_USAGE, EXIT_NOT_ALLOWED, EXIT_BUG = 0, 1, 2, 5, 70
LEAVING_TIMEOUT_S = 2.0
"""How long a graceful shutdown waits for the cluster to accept the node's ``leaving`` taint."""
FINAL_REPORTS_TIMEOUT_S = 3.0
OVERLAY_KEPT_S = 15.0
"""How long after the quorum's return a fork's catalog may still fill gaps, which a merge normally closes sooner."""
SANDBOXER_RETRY_S = 1.0
SANDBOXER_RECONNECT_DELAY_S = 0.1
"""Delay before reconnecting, so that a crash-looping sandboxer does not make the agent spin."""
SANDBOXER_ATTEMPTS = 5
"""Consecutive failures to start or reach the sandboxer before a new agent exits. One that has had a sandboxer is
configured correctly, and keeps trying every `SANDBOXER_SLOW_RETRY_S`.
"""
SANDBOXER_SLOW_RETRY_S = 5.0


class Agent:
    """One node's agent. Implements `SessionHandler` for its sessions with the replicas."""

    def __init__(
        self,
        settings: AgentSettings,
        data_dir: DataDir,
        tracer: Tracer,
        connect: Callable[[], Awaitable[SandboxClient]],
        *,
        host: Host | None = None,
        read_output: ReadOutput | None = None,
        disk_is_full: Callable[[], bool] | None = None,
        collector: DiskCollector | None = None,
        hooks: Sequence[Hook] = (),
        fault_hooks: Sequence[Hook] = (),
        volumes: Volumes | None = None,
        secret_files: SecretFiles | None = None,
        local_volumes: LocalVolumes | None = None,
        network: WorkloadNetwork | None = None,
        health: NodeHealth | None = None,
        cached_images: Callable[[], tuple[str, ...]] = always_empty,
        run_action: actions.RunAction = actions.run_action,
        pulls: Operations | None = None,
        new_endpoint: Callable[[], Endpoint] = TlsEndpoint,
        input_files: InputFiles | None = None,
    ) -> None:
        host = host or SystemHost()
        self.wakeup = asyncio.Event()
        self._settings = settings
        self._connect = connect
        self._clock = host.clock
        self._local_volumes = local_volumes
        self._network = network
        self._health = health
        pressure = DiskPressure(disk_is_full or partial(is_full, data_dir.directory))
        self.registration = Registration(settings, data_dir, host.clock, pressure, health, network)
        capacity, downward = self.registration.capacity, self.registration.downward
        self._inputs = RestartInputs(input_files)
        self._reconciler = Reconciler(settings.exited_retained)
        self._reporter = Reporter()
        self._witness = LogWitness(data_dir)
        self._is_log_reverted = False
        self._metrics = MetricsTracker(self.now_ns, pulls)
        self._logs = LogService(read_output or LogFiles(data_dir.directory).read, self._reconciler.live_epochs)
        self._execs = ExecService()
        self._dialer = Dialer(settings.replicas, settings.token, self, tracer, host.rng, host.network)
        self._contact = QuorumContact(settings.node, self._dialer, host.clock, tracer)
        self._new_watchdog = partial(host.watchdog, "agent", tracer, self._contact.silent_ms)
        addresses = None if network is None else network.addresses
        self._work = ProvisionalWork(self._reconciler, capacity, data_dir, self._submit, tracer.emit, addresses)
        self._provisional = ProvisionalSession(self, self._work, self._dialer, settings, tracer, host)
        hooks = (SecretsHook(downward, self.fetch_values, tracer.emit), PinningHook(self.fetch_values), *hooks)
        if network is not None:
            hooks = (network.addresses, *hooks, network, *fault_hooks)
            network.subscription.on_change = self.wakeup.set
            network.subscription.live_jobs = self._reconciler.live_jobs
        self._file_updater = None
        if secret_files is not None and addresses is not None:
            running = self._reconciler.running
            self._file_updater = FileUpdater(secret_files, downward, self._dialer.values, running, addresses.address_of)
        self._heartbeats = HeartbeatBuilder(self._metrics, cached_images, local_volumes, self._file_updater)
        self._shutdown = GracefulShutdown(
            self.registration, self._dialer, self.wakeup, self._reconciler, self._reporter, network, hooks
        )
        self._new_runner = partial(
            AllocRunner,
            reconciler=self._reconciler,
            reporter=self._reporter,
            metrics=self._metrics,
            emit=tracer.emit,
            on_report=self._on_report,
            collector=collector,
            hooks=hooks,
            volumes=volumes,
            clock=self._clock,
            run_action=run_action,
            withhold=self._provisional.offer,
            new_endpoint=new_endpoint,
            memory_bytes=capacity.memory_bytes,
            pids=capacity.pids,
            inputs=self._inputs,
            reaches_quorum=self._contact.reaches_quorum,
        )
        self._client: SandboxClient | None = None
        self._sandboxer_incarnation = ""
        """Incarnation of the current or most recent sandboxer."""
        self._runner: AllocRunner | None = None

    @property
    def reconciler(self) -> Reconciler:
        """The node's allocations."""
        return self._reconciler

    def sandboxer(self) -> SandboxClient:
        """Return the connection to the sandboxer. Raises SandboxerGone while there is none."""
        if self._client is None:
            raise SandboxerGone("the agent is not connected to its sandboxer", hint="try again")
        return self._client

    def set_address(self, address: str) -> None:
        """Use another address from now on. The session notices it, and registers the node again."""
        self.registration.downward.address = address
        if self._network is not None:
            self._network.set_address(address)
        self.wakeup.set()

    async def run(self, stop: asyncio.Event, credentials: Credentials | None = None) -> None:
        """Run until `stop` is set, renewing the certificate in `credentials` if there is one.

        Raises:
            SandboxerUnavailable: The sandboxer cannot be started.
            SandboxerGone: The sandboxer is running but does not respond.
            NotAdmitted: The cluster permanently rejects this node.
        """
        with self._new_watchdog():
            await self._run(stop, credentials)

    async def _run(self, stop: asyncio.Event, credentials: Credentials | None) -> None:
        self._heartbeats.credentials = credentials
        work = asyncio.create_task(self._connect_loop(), name="agent-work")
        stopped = asyncio.create_task(stop.wait(), name="agent-stop")
        renewing = asyncio.create_task(self._dialer.renew(credentials)) if credentials else None
        try:
            await asyncio.wait((work, stopped), return_when=asyncio.FIRST_COMPLETED)
            if not work.done() and self._settings.stop_workloads_on_exit:
                await self._shutdown.stop_workloads(self._client, self._runner)
            await self._witness.flush()
        finally:
            stopped.cancel()
            if renewing is not None:
                renewing.cancel()
            work.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await work

    async def _connect_loop(self) -> None:
        """Connect to the sandboxer, and reconnect whenever it goes away. Each connection gets new sessions."""
        failures = 0
        while True:
            try:
                client = await self._connect()
            except (SandboxerUnavailable, SandboxerGone) as error:  # SandboxerGone: it runs but does not respond yet
                failures += 1
                log.error("cannot connect to the sandboxer", why=error.message, hint=error.hint, attempt=failures)
                if failures >= SANDBOXER_ATTEMPTS and not self._sandboxer_incarnation:
                    raise
                await asyncio.sleep(SANDBOXER_RETRY_S if failures < SANDBOXER_ATTEMPTS else SANDBOXER_SLOW_RETRY_S)
                continue
            failures = 0
            try:
                await run_in_task(self._serve(client))
            except SandboxerGone as error:
                log.error("sandboxer gone", why=error.message)
                await asyncio.sleep(SANDBOXER_RECONNECT_DELAY_S)
            finally:
                await client.close()

    async def _serve(self, client: SandboxClient) -> None:
        """Run with one sandboxer connection. Raises SandboxerGone when the connection ends."""
        runner = self._new_runner(client)
        addresses = await runner.adopt()
        if self._network is not None:
            self._network.addresses.adopt(addresses)
            self._network.retain(self._reconciler.live())
            await self._network.attach(client.hello.bridge_error)
        if client.incarnation != self._sandboxer_incarnation:
            self._sandboxer_incarnation = client.incarnation
            self._reporter.sandboxer_changed()
        self._client, self._runner = client, runner
        settings = self._settings
        log.info("sandboxer connected", incarnation=client.incarnation, isolation=client.hello.isolation)
        report_ready()
        self._contact.dialing_started()
        try:
            async with asyncio.TaskGroup() as tasks:
                if self._network is not None:
                    tasks.create_task(self._network.run())
                    tasks.create_task(self._contact.watch(self._network))
                tasks.create_task(self._shutdown.ignore_requested_exit(runner.run(settings.usage_s)))
                tasks.create_task(
                    self._dialer.run(heartbeat_s=settings.heartbeat_s, confirm_timeout_s=settings.confirm_timeout_s)
                )
                tasks.create_task(self._provisional.run())
                tasks.create_task(self._witness.run())
                if self._health is not None:
                    tasks.create_task(self._health.run(client, self._metrics.starts))
                if self._file_updater is not None:
                    tasks.create_task(self._file_updater.run())
        except BaseExceptionGroup as group:
            raise unwrap_group(group, NotAdmitted, ForeignDirectory, SandboxerGone, OSError) from None
        finally:
            self._client = self._runner = None

    def _on_report(self) -> None:
        if self._network is not None:  # before the scheduler can give the ports of an ended attempt to another
            self._network.retain(self._reconciler.live())
        self._work.advance()
        self.wakeup.set()

    def _submit(self, actions: Iterable[Action]) -> None:
        if self._runner is not None:
            self._runner.submit(actions)

    async def fetch_values(self, request: PinnedRequest) -> ValuesReply:
        """Ask a replica for an object or a digest. Only provisional attempts may ask a fork. Raises SessionLost."""
        session = self._provisional.session if is_provisional(request.epoch) else None
        return await (session or self._dialer).values(request)

    # SessionHandler methods.

    def now_ns(self) -> int:
        """Return the current time on the lease clock."""
        return lease.now_ns(self._clock)

    def conditions(self) -> Conditions:
        """Return the taints, problems and address that a hello would carry now."""
        assert self._client is not None, "sessions exist only with a sandboxer"
        return self.registration.conditions(self._client.hello)

    def hello(self) -> AgentHello:
        """Build the node's registration message for the current sandboxer."""
        assert self._client is not None, "sessions exist only with a sandboxer"
        return replace(self.registration.hello(self._client.hello), position=self._witness.position)

    def on_accepted(self, response: SessionAccepted) -> None:
        """Begin a session with the quorum. Raises SessionRejected for another cluster."""
        self.registration.bind_cluster(response)
        self._is_log_reverted = bool(response.revert_alert)
        if response.revert_alert:
            log.error(response.revert_alert, code=LogReverted.code)
        self._contact.session_started()
        self._reporter.session_started()
        self._heartbeats.session_started()
        if self._network is not None:
            self._network.subscription.session_started(is_supported=response.supports_subscriptions)
        self._shutdown.admitted.set()
        self.wakeup.set()

    def next_heartbeat(self) -> Heartbeat:
        """Build the next heartbeat for the quorum."""
        return replace(self._heartbeats.with_inventory(self._runner), undecided=self._work.undecided())

    def usage_heartbeat(self) -> Heartbeat:
        """Build the next heartbeat for a fork."""
        return self._heartbeats.usage(self._runner)

    def on_heartbeat_confirmed(self, message: HeartbeatConfirmed, sent_ns: int) -> None:
        """Renew the lease, counting from when the confirmed heartbeat was sent."""
        self._witness.observe(message.position)
        quorum_s = self._contact.confirmed(sent_ns)
        self._work.evict(quorum_s)
        if self._network is not None and quorum_s > OVERLAY_KEPT_S and not self._work.undecided():
            self._network.drop_provisional_catalog()
        if message.replicas:
            self._dialer.add_replicas(message.replicas)
        if not message.lease_ms:
            return
        deadline_ns = lease.deadline_ns(sent_ns, message.lease_ms * lease.MS_NS)
        registration = message.registration
        if self._is_log_reverted and self._witness.position is not None:
            # The newest registration may be among the lost entries, and the sandboxer ignores a lease for an older one.
            registration = max(registration, self._witness.position.index)
        if self._runner is not None:
            self._runner.renew(deadline_ns, registration)
        self._contact.trace_lease(message, sent_ns, deadline_ns)

    def on_desired(self, desired: Desired) -> None:
        """Reconcile against a desired set. Raises BadFrame for a delta whose base set was never received."""
        if not self._reconciler.can_apply(desired):
            raise BadFrame(f"a replica sent a delta against index {desired.since}, which this agent has not seen")
        self._witness.observe(desired.position)
        if self._local_volumes is not None:  # first, because an assignment may create a new volume of the same name
            self._local_volumes.remove(desired.removed_volumes)
        if self._runner is not None:
            actions = self._reconciler.apply_desired(desired)
            if desired.index == self._reconciler.known_index:
                self._inputs.update(desired.assignments)
            self._work.note_decisions()
            self._runner.follow_migrations()
            self._runner.submit(actions)
        self.wakeup.set()

    def on_catalog(self, update: CatalogPage) -> None:
        """Take a page of the service catalog. Raises BadFrame if it does not follow the previous one."""
        if self._network is None:
            return
        try:
            self._network.on_catalog(update)
        except CatalogGap as error:
            raise BadFrame(str(error)) from None
        if isinstance(update, CatalogBatch) and update.subscription:
            self._network.subscription.confirm(update.subscription)

    def next_subscription(self) -> CatalogSubscription | None:
        """Return the node's topics if they must be sent now."""
        return None if self._network is None else self._network.subscription.next_request()

    def on_provisional_catalog(self, update: CatalogPage) -> None:
        """Take a page of a fork's catalog."""
        if self._network is not None and not self._dialer.connected and isinstance(update, CatalogUpdate):
            self._network.on_provisional_catalog(update)

    def next_status(self, now_s: float) -> Status | None:
        """Return the status message to send now, if any."""
        return self._reporter.next(now_s, known_index=self._reconciler.known_index, unknown=self._reconciler.unknown())

    def status_due_in(self, now_s: float) -> float | None:
        """Return the seconds until the in-flight status message must be resent."""
        return self._reporter.due_in(now_s)

    def on_status_committed(self, number: int, index: int) -> None:
        """Handle the commit of status message `number` at log index `index`."""
        reports = self._reporter.committed(number)
        if self._runner is not None:
            self._runner.submit(self._reconciler.committed(reports, index))
        self._shutdown.committed.set()
        self.wakeup.set()

    async def logs(self, request: LogsRequest) -> LogsReply:
        """Read workload output."""
        return await self._logs.handle(request)

    async def exec(self, request: ExecRequest) -> ExecReply:
        """Start or continue a command in a workload."""
        assert self._client is not None, "sessions exist only with a sandboxer"
        return await self._execs.handle(self._client, request)

    async def probe(self, request: ProbeRequest) -> ProbeReply:
        """Test the workload network's path to other nodes."""
        if self._network is None:
            return ProbeReply(request.id, failure="this node has no workload network")
        return await self._network.probe(request)


class GracefulShutdown:
    """Stop the node's workloads before the agent exits, and report their exits.

    Attributes:
        admitted: To be set whenever a replica accepts a session.
        committed: To be set whenever a status is committed.
    """

    def __init__(
        self,
        registration: Registration,
        dialer: Dialer,
        wakeup: asyncio.Event,
        reconciler: Reconciler,
        reporter: Reporter,
        network: WorkloadNetwork | None,
        hooks: Sequence[Hook],
    ) -> None:
        self._registration = registration
        self._dialer = dialer
        self._wakeup = wakeup
        self._reconciler = reconciler
        self._reporter = reporter
        self._network = network
        self._hooks = hooks
        self._drained = asyncio.Event()
        self.admitted = asyncio.Event()
        self.committed = asyncio.Event()

    async def ignore_requested_exit(self, work: Awaitable[None]) -> None:
        """Await `work`, treating the sandboxer's exit as success if the agent requested the shutdown."""
        try:
            await work
        except BaseExceptionGroup as group:
            gone = unwrap_group(group, SandboxerGone)
            if not self._registration.is_leaving:
                raise gone from None
            self._drained.set()

    async def stop_workloads(self, client: SandboxClient | None, runner: AllocRunner | None) -> None:
        """Stop all workloads, then wait briefly for their exits to be committed.

        The node is tainted first. Otherwise the scheduler could place the replacements on this same node.
        """
        if client is None or runner is None:
            log.warning("cannot stop workloads: not connected to the sandboxer")
            return
        self._registration.is_leaving = True
        runner.starts_allowed = False
        if self._dialer.connected:
            self.admitted.clear()
            self._wakeup.set()  # the session notices the new taint and re-registers
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEAVING_TIMEOUT_S):
                    await self.admitted.wait()
        if self._network is not None:
            await self._network.freeze()
        log.info("stopping all workloads", live=len(self._reconciler.live()))
        try:
            await client.shutdown(stop_workloads=True)
        except SkerryError as error:
            log.warning("sandboxer exited before responding", why=str(error))
        try:
            async with asyncio.timeout(FINAL_REPORTS_TIMEOUT_S):
                await self._drained.wait()
                while self._reporter.outstanding and self._dialer.connected:
                    self.committed.clear()
                    await self.committed.wait()
        except TimeoutError:
            log.warning("exits not committed in time", reports=self._reporter.outstanding)
        for hook in self._hooks:
            await hook.collect(frozenset(self._reconciler.live()))


async def connect_sandboxer(settings: AgentSettings, tracer: Tracer) -> SandboxClient:
    """Connect to the data directory's sandboxer, starting it if necessary.

    Raises:
        SandboxerUnavailable: The sandboxer cannot be started.
    """
    options = SandboxerOptions(
        node=settings.node,
        cluster=settings.cluster,
        cgroup_root=settings.cgroup_root or None,
        cgroups=settings.cgroups,
        drivers=settings.drivers,
        driver_settings=settings.driver_settings,
        users=settings.workload_users,
        trace_dir=str(settings.trace_directory.absolute()) if settings.trace_directory else None,
        trace_roll_bytes=settings.trace_roll_bytes,
        open_files=settings.workload_open_files,
    )
    client = await SandboxClient.connect(settings.directory, start_if_absent=True, options=options, clocks=tracer)
    try:  # not an option, because the sandboxer outlives a change of the agent's configuration
        await client.limit_pids(fingerprint.node_pids(settings.pids, settings.cgroup_root))
    except BaseException:
        await client.close()
        raise
    return client


async def run_agent(loaded: LoadedConfig, clock: FaultyClock | None = None) -> int:
    """Run an agent until SIGTERM or SIGINT. Log any fatal error and return the exit code."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    collect_regularly()
    try:
        return await _run(settings_from(loaded), stop, clock)
    except ConfigError as error:
        log.error("agent not configured", code=error.code, why=error.message, hint=error.hint)
        return EXIT_USAGE
    except SkerryError as error:
        log.error("agent failed", code=error.code, why=error.message, hint=error.hint)
        return EXIT_NOT_ALLOWED if error.code == "not-admitted" else EXIT_FAILED
    except OSError as error:
        log.error("agent failed", code="agent-directory", why=str(error), hint="check agent.data_dir")
        return EXIT_FAILED
    except Exception as error:
        log.error("agent failed with an internal error", code="internal", exc_info=error)
        return EXIT_BUG
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)


async def _run(settings: AgentSettings, stop: asyncio.Event, clock: FaultyClock | None) -> int:
    # Each host port holds a descriptor, and the usual 1024 would leave none for a session.
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    pids = fingerprint.node_pids(settings.pids, settings.cgroup_root)
    if pids < settings.pids:
        log.warning("agent.pids leaves too few PIDs for the system", configured=settings.pids, offered=pids)
    settings = replace(settings, pids=pids, workload_open_files=soft_limit)
    credentials = Credentials(settings.tls_directory) if settings.tls_directory else None
    if credentials is not None:
        credentials.require(settings.cluster, Role.NODE, settings.node)
    host = SystemHost(settings.routes, credentials.client if credentials else None, clock)
    data_dir = DataDir.open(settings.directory, node=settings.node, cluster_name=settings.cluster, rng=host.rng)
    with contextlib.closing(data_dir):
        tracer = host.tracer(
            settings.node,
            str(settings.trace_directory or ""),
            roll_bytes=settings.trace_roll_bytes,
            heartbeat_sample=settings.heartbeat_sample,
            meta={},
        )
        with contextlib.closing(tracer):
            tracer.emit("note", text="agent started")
            connect = partial(connect_sandboxer, settings, tracer)
            images = ImageHook(data_dir.directory, settings.images)
            volumes = Volumes(data_dir.directory, settings.host_paths, settings.system_paths)
            local = LocalVolumes(settings.node, VolumeDirectory(data_dir.directory), tracer.emit)
            secret_files = SecretFiles(data_dir.directory)
            hooks: list[Hook] = [images, secret_files, local, volumes, GpuDevices(settings.gpu_topology)]
            collector = DiskCollector(data_dir.directory)
            async with contextlib.AsyncExitStack() as stack:
                network = await stack.enter_async_context(contextlib.aclosing(NodeNetwork(settings)))
                packets = await stack.enter_async_context(contextlib.aclosing(PacketFaults(network)))
                captures = stack.enter_context(contextlib.closing(Captures(network)))
                faults = FaultTable(packets, lambda: agent.sandboxer(), tracer.emit)
                experiments = Experiments(data_dir.directory, faults.with_full_disks)
                gate = stack.enter_context(contextlib.closing(SyncGate(data_dir.directory, tracer.emit)))
                syncs = SyncFaults(faults, experiments, gate)
                address = NodeAddress(settings, lambda changed: agent.set_address(changed), network.set_private_address)
                agent: Agent = Agent(
                    settings,
                    data_dir,
                    tracer,
                    connect,
                    host=host,
                    collector=collector,
                    hooks=hooks,
                    volumes=volumes,
                    secret_files=secret_files,
                    input_files=secret_files,
                    network=network,
                    health=NodeHealth(data_dir.directory, address, network.fault),
                    cached_images=images.store.names,
                    pulls=images.store.pulls,
                    local_volumes=local,
                    fault_hooks=(experiments, syncs, captures, packets, faults) if settings.chaos_listen else (),
                )
                if settings.chaos_listen:
                    endpoint = ChaosEndpoint(
                        settings.chaos_token,
                        faults,
                        agent.reconciler,
                        network.addresses,
                        captures,
                        experiments,
                        syncs,
                        images,
                    )
                    await stack.enter_async_context(endpoint.serving(settings.chaos_listen))
                await agent.run(stop, credentials)
            tracer.emit("note", text="agent ended")
    log.info("agent stopped")
    return EXIT_DONE


def main_agent(loaded: LoadedConfig) -> int:
    """Run the agent process and return its exit code. The caller sets up logging."""
    if not __debug__:
        log.error("agent failed", code="no-assertions", why="python -O removes checks", hint="start it without -O")
        return EXIT_USAGE
    clock = FaultyClock.attach(path_beside(loaded.config.agent.data_dir), "agent")
    with (
        span_export.exporting("skerry-agent", loaded.config.agent.id),
        asyncio.Runner(loop_factory=lambda: new_event_loop(clock)) as runner,
    ):
        return runner.run(run_agent(loaded, clock))
