"""A simulated worker node: one machine with a kernel, a production sandboxer and a production agent.

The kernel and its workloads pause and lose power with the machine. An agent that exits on its own is restarted, as a
service manager would do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from pathlib import Path
from typing import Any, Final

from agents.agent import Agent
from agents.health.actions import Action
from agents.logs import Chunk, Cursor
from agents.node.data_dir import DataDir
from agents.sandboxer.linux.syscalls import TICK_NS
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer_client import CONNECT_TIMEOUT_S, SandboxClient, SandboxerUnavailable
from agents.settings import AgentSettings
from agents.storage.local_volume_inventory import LocalVolumes
from chaos.simulation.addresses import NetworkFiles, SimNodeNetwork
from chaos.simulation.effects import EffectStore
from chaos.simulation.images import SimImages
from chaos.simulation.loop.incarnation import INCARNATION
from chaos.simulation.migration import SimEndpoint
from chaos.simulation.os.disk import SimAgentFiles
from chaos.simulation.os.kernel import Kernel, KernelFeatures, Workload
from chaos.simulation.sandboxer import SANDBOXER_DIRECTORY, SimSandboxer
from chaos.simulation.snooper import Snooper
from chaos.simulation.volumes import SimVolumeFiles
from chaos.simulation.world import ProcessHost, SimHost, SimProcess
from cluster.telemetry.trace import Tracer
from scheduler.model.agent_protocol import LogsRequest, ValuesReply, ValuesRequest
from scheduler.model.networking.catalog import Catalog

AGENT_DIRECTORY: Final = "agent"
RESTART_S: Final = 1.0
PARTS: Final = ("agent", "sandboxer", "both")


class SimNode:
    """One worker node, with methods to start, kill, pause and wipe it.

    Args:
        host: The node's machine.
        settings: The agent's settings.
        store: The external store that workloads write to.
        features: The features of the node's kernel.
        overheard: The requests for secrets that this node's `Snooper` shares with others.
    """

    def __init__(
        self,
        host: SimHost,
        settings: AgentSettings,
        store: EffectStore,
        *,
        features: KernelFeatures | None = None,
        overheard: list[ValuesRequest] | None = None,
    ) -> None:
        self.host = host
        self.settings = settings
        self.store = store
        self._overheard = [] if overheard is None else overheard
        self.features = features or KernelFeatures()
        self.agent: SimProcess | None = None
        self.sandboxer: SimSandboxer | None = None
        self.should_run = False
        """Whether the agent should be running."""
        self.failures: list[str] = []
        """Exceptions with which agents exited."""
        self._volume_files = SimVolumeFiles()
        self._network_files = NetworkFiles()
        self._images = SimImages(host.world.stream(f"images:{host.name}"))
        self._kernel: Kernel | None = None
        self._started_earlier: list[Workload] = []
        """The workloads of earlier boots."""
        self._stop: asyncio.Event | None = None
        self._rng = host.world.stream(f"node:{host.name}")

    @property
    def name(self) -> str:
        """The name of the node and its machine."""
        return self.host.name

    @property
    def kernel(self) -> Kernel:
        """The kernel of the current boot."""
        assert self._kernel is not None, f"{self.name} is not powered on"
        return self._kernel

    @property
    def catalog(self) -> Catalog:
        """The service catalog that the node would use for traffic."""
        return self._network_files.catalogs.current

    def running(self) -> list[tuple[str, int]]:
        """Return the sorted (allocation, epoch) pairs that have a live process."""
        return sorted(self.workloads())

    def workloads(self) -> dict[tuple[str, int], Workload]:
        """Return the workloads that have a live process, by (allocation, epoch)."""
        found = () if self._kernel is None else self._kernel.running()
        return {(workload.allocation, workload.epoch): workload for workload in found}

    def started(self) -> list[Workload]:
        """Return every workload that the node has started, in order."""
        return self._started_earlier + ([] if self._kernel is None else self._kernel.started)

    def restore_volume(self, volume: str) -> None:
        """Copy a local volume to the node's disk, as an operator would from a backup."""
        self._volume_files.restore(volume)

    # -- starting ---------------------------------------------------------------------------------

    def power_on(self) -> None:
        """Power the machine on if it is off."""
        self.host.power_on()
        if self._kernel is None:
            self._kernel = self._boot()

    def start(self) -> None:
        """Power the machine on and start the agent."""
        self.power_on()
        self.should_run = True
        if self.agent is None or not self.agent.alive:
            self._spawn_agent()

    def _spawn_agent(self) -> None:
        self._stop = None
        agent = self.agent = self.host.spawn("agent", self._agent_main)
        agent.exited.add_done_callback(lambda done: self._on_agent_exit(agent, done))

    def _on_agent_exit(self, agent: SimProcess, done: asyncio.Future[Any]) -> None:
        """Schedule a restart if the agent exited on its own. A killed agent waits for `start`."""
        if done.exception() is not None:
            self.failures.append(repr(done.exception()))
        if self.should_run and agent is self.agent and self.host.powered:
            self.host.world.loop.call_later(RESTART_S, self._restart, agent)

    def _restart(self, previous: SimProcess) -> None:
        if self.should_run and self.agent is previous and self.host.powered and not previous.alive:
            self._spawn_agent()

    async def _agent_main(self, machine: ProcessHost) -> None:
        settings = self.settings
        home = DataDir.open(
            Path("/sim") / self.name,
            node=settings.node,
            cluster_name=settings.cluster,
            files=SimAgentFiles(machine.disk(AGENT_DIRECTORY)),
            rng=machine.rng,
        )
        tracer = machine.tracer(
            settings.node, "sim", roll_bytes=0, heartbeat_sample=settings.heartbeat_sample, meta={"process": "agent"}
        )
        tracer.emit("note", text="agent started")
        stop = self._stop = asyncio.Event()

        async def fetch(request: ValuesRequest) -> ValuesReply:
            return await agent.fetch_values(request)

        volumes = LocalVolumes(self.name, self._volume_files, tracer.emit)
        agent: Agent = Agent(
            settings,
            home,
            tracer,
            lambda: self.connect(tracer),
            host=machine,
            read_output=_no_output,
            disk_is_full=lambda: self.host.disks.full,
            hooks=[Snooper(self._overheard, fetch), self._images, volumes],
            cached_images=self._images.names,
            local_volumes=volumes,
            input_files=_InputFiles(self.kernel),
            network=SimNodeNetwork(self.name, self._network_files, tracer),
            run_action=self._probe,
            new_endpoint=lambda: SimEndpoint(self.name, machine.network, machine.rng.token(4)),
        )
        await agent.run(stop)
        tracer.emit("note", text="agent ended")
        home.close()

    async def _probe(self, client: SandboxClient, record: WorkloadRecord, action: Action) -> str:
        """Answer a probe or hook of any kind as the workload's program prescribes."""
        process = self.kernel.find(record.pid)
        workload = process.workload if process is not None and process.alive else None
        if workload is None or workload.main is None or workload.paused:
            return "connection refused"
        age_ns = self.kernel.timers.now_ns() - workload.main.ticks * TICK_NS
        return "unhealthy" if any(first <= age_ns < end for first, end in workload.program.unhealthy_ns) else ""

    async def connect(self, tracer: Tracer) -> SandboxClient:
        """Connect to the sandboxer, starting one if needed."""
        context = copy_context()

        async def opened() -> Any:
            return (await self._sandboxer_ready()).accept(context)

        return await SandboxClient.connect_with(opened, clocks=tracer)

    async def _sandboxer_ready(self) -> SimSandboxer:
        """Return a ready sandboxer, starting one if none is running."""
        found = self.sandboxer
        if found is None or not found.process.alive:
            found = self._spawn_sandboxer()
        await asyncio.wait(
            {found.ready, found.process.exited}, timeout=CONNECT_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED
        )
        if not (found.process.alive and found.ready.done()):
            raise SandboxerUnavailable(f"the sandboxer of {self.name} did not start")
        return found

    def _spawn_sandboxer(self) -> SimSandboxer:
        before = self.sandboxer.journal if self.sandboxer is not None else None
        found = self.sandboxer = SimSandboxer(
            self.name, self.settings.cluster, self.kernel, before.process if before is not None else None, self._rng
        )
        found.process = self.host.spawn("sandboxer", found.main)
        return found

    # -- faults -----------------------------------------------------------------------------------

    def crash(self, part: str = "agent") -> None:
        """Kill the agent, the sandboxer or both. `start` restarts the agent, and the agent restarts the sandboxer."""
        assert part in PARTS, f"no part {part!r}"
        if part != "sandboxer":
            self.should_run = False
            if self.agent is not None and self.agent.alive:
                self.agent.crash()
        if part != "agent" and self.sandboxer is not None and self.sandboxer.process.alive:
            self.sandboxer.process.crash()

    def crash_sandboxer_at(self, step: str) -> bool:
        """Kill the sandboxer at the next such crash point. Return False if it is not running."""
        if self.sandboxer is None or not self.sandboxer.process.alive or not self.sandboxer.ready.done():
            return False
        self.sandboxer.die_at(step)
        return True

    def disarm(self) -> None:
        """Cancel the crash and the journal errors that wait for a workload to start or end, maybe much later."""
        if self.sandboxer is not None:
            self.sandboxer.disarm()
        if SANDBOXER_DIRECTORY in self.host.disks.names():
            self.host.disks.handle(SANDBOXER_DIRECTORY).disarm()

    def stop_agent(self) -> None:
        """Shut the agent down gracefully, as SIGTERM does."""
        self.should_run = False
        if self._stop is None:
            self.crash()  # it has not set its handler yet
        elif self.agent is not None and self.agent.alive:
            self._stop.set()

    def power_off(self) -> None:
        """Cut the power, killing everything and dropping unsynced data. `start` boots the machine again."""
        self.should_run = False
        if self._kernel is not None and self.host.powered:
            self._kernel.power_off()
            self._started_earlier += self._kernel.started
            self._kernel = None
        self.host.power_off()
        self.agent = self.sandboxer = None

    def wipe(self) -> None:
        """Kill the agent and sandboxer and delete their identity, journal and volumes. Workloads may keep running."""
        self.crash("both")
        self._volume_files = SimVolumeFiles()
        self._network_files = NetworkFiles()
        for directory in (AGENT_DIRECTORY, SANDBOXER_DIRECTORY):
            self.host.disks.wipe(directory)

    # -- internals ------------------------------------------------------------------------------

    def _boot(self) -> Kernel:
        world, host = self.host.world, self.host
        process = host.spawn("kernel", _forever)
        tracer = process.machine.tracer(self.name, "sim", roll_bytes=0, heartbeat_sample=0, meta={"process": "kernel"})
        context = copy_context()
        context.run(INCARNATION.set, process.incarnation)
        rng = world.stream(f"kernel:{host.boot_id}")
        return Kernel(self.name, host.boot_id, _Timers(host, context), rng, tracer, self.features, self.store.write)


class _InputFiles:
    """Implements `InputFiles` on a kernel's tmpfs."""

    def __init__(self, kernel: Kernel) -> None:
        self._files = kernel.tmpfs

    def read_inputs(self, key: tuple[str, int]) -> bytes | None:
        return self._files.get(key)

    def write_inputs(self, key: tuple[str, int], data: bytes | None) -> None:
        self._files[key] = data


class _Timers:
    """The kernel's clock and timers, which stop when the machine is paused or powered off."""

    def __init__(self, host: SimHost, context: Context) -> None:
        self._loop = host.world.loop
        self._context = context
        self.now_ns = host.clock.now_ns
        self.wall_ns = host.clock.wall_ns
        self._true_delay_ns = host.clock.true_delay_ns

    def after(self, delay_ns: int, callback: Callable[[], None]) -> None:
        """Run `callback` after `delay_ns` on the machine's clock."""
        self._loop.at(self._loop.now + self._true_delay_ns(delay_ns), callback, context=self._context)


async def _forever(machine: ProcessHost) -> None:
    await asyncio.get_running_loop().create_future()


def _no_output(request: LogsRequest, cursor: Cursor | None, live: tuple[int, ...]) -> Chunk | None:
    """Return no logs: simulated workloads produce no output."""
    return None
