"""The simulator's entry point: `World`, its machines and their processes.

A world has one event loop and one network, and derives all randomness from one seed::

    with World(seed=7, policy="random") as world:
        host = world.host("n1")
        host.spawn("replica", main)
        world.run(harness())
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
import warnings
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from random import Random
from typing import Any, Final, Self, TypeVar

from chaos.simulation.logs import SILENT, LogCapture
from chaos.simulation.loop.clocks import SimClock, TrueClock
from chaos.simulation.loop.incarnation import INCARNATION, NS_PER_S, ROOT, Incarnation
from chaos.simulation.loop.tasks import HASH_COUNTER
from chaos.simulation.net.direct import DirectNetwork
from chaos.simulation.net.network import EPHEMERAL_PORT, LATENCY_NS, Listener, SimNetwork
from chaos.simulation.net.streams import NetLoop
from chaos.simulation.os.disk import Disks, FaultyDisk
from chaos.simulation.os.threads import SYNC_NS, DiskLatency, SimThreads
from chaos.simulation.patches import Patches
from chaos.simulation.profile import Policy, Transport
from chaos.simulation.recording import Recording
from cluster.net.interfaces import Network
from cluster.net.tcp import AiohttpNetwork
from cluster.runtime.clock import WallClock
from cluster.runtime.compat import patch_asyncio_timeout
from cluster.runtime.rng import SeededRng
from cluster.telemetry.metrics import Durations
from cluster.telemetry.trace import Tracer, new_incarnation
from cluster.telemetry.watchdog import Usage, Watchdog
from cluster.trace_codes import TICK_MS

T = TypeVar("T")
BOOT_NS_MAX: Final = 100 * NS_PER_S


class SimHost:
    """One simulated machine, which can spawn, kill and pause processes and lose power.

    Args:
        world: The simulation it belongs to.
        name: Its host name.
        clock: Its clocks.
        storage: Its disk latency model.
        torn: On power loss, keep a random subset of the unsynced writes instead of none.
    """

    def __init__(self, world: World, name: str, *, clock: SimClock, storage: DiskLatency, torn: bool) -> None:
        self.world = world
        self.name = name
        self.clock = clock
        self.storage = storage
        self.powered = True
        self.paused = False
        self.stopped_programs: set[str] = set()
        """The programs that are held by SIGSTOP, also if they start again."""
        self.boots = 1
        self.incarnations: list[Incarnation] = []
        """The running processes."""
        self.listeners: dict[int, Listener] = {}
        self.stalled: list[Any] = []
        """Endpoints that received data while the machine was paused, in order of arrival."""
        self.disks = Disks(lambda directory: world.stream(f"disk:{name}:{directory}"), torn=torn)
        self.address = world.network.add_host(self)
        self._port = EPHEMERAL_PORT
        self._spawned = 0

    @property
    def boot_id(self) -> str:
        """An identifier of the current boot."""
        return f"{self.name}-boot-{self.boots}"

    def spawn(self, name: str, main: Callable[[ProcessHost], Awaitable[Any]]) -> SimProcess:
        """Start a process that runs `main` with its view of the machine."""
        assert self.powered, f"{self.name} has no power"
        self._spawned += 1
        incarnation = Incarnation(f"{self.name}/{name}#{self._spawned}", self, self.clock)
        incarnation.halted = self.paused or name in self.stopped_programs
        self.incarnations.append(incarnation)
        return SimProcess(self, incarnation, main)

    def terminate(self, incarnation: Incarnation) -> None:
        """Terminate a process and close its sockets and files."""
        if incarnation.dead:
            return
        incarnation.end()
        self.incarnations.remove(incarnation)
        for socket in tuple(incarnation.sockets):
            socket.on_process_exit()
        self.disks.release(incarnation)

    def power_off(self) -> None:
        """Kill all processes without closing their connections, and drop unsynced data."""
        if not self.powered:
            return
        self.powered = False
        self.paused = False
        self.stalled.clear()
        for incarnation in tuple(self.incarnations):
            incarnation.end()
            for socket in tuple(incarnation.sockets):
                socket.on_power_loss()
        self.incarnations.clear()
        self.listeners.clear()
        self.storage.clear_blocked()
        self.disks.lose_power()

    def power_on(self) -> None:
        """Power the machine on, without starting any process."""
        if not self.powered:
            self.powered = True
            self.boots += 1
            self.clock.reboot()

    def pause(self) -> None:
        """Pause all processes. Clocks keep running and incoming segments are queued."""
        self.paused = True
        for incarnation in self.incarnations:
            incarnation.halted = True

    def resume(self) -> None:
        """Run the callbacks that came due during the pause, then deliver the queued segments."""
        if not self.paused:
            return
        self.paused = False
        self._continue()

    def set_stopped(self, program: str, is_stopped: bool) -> None:
        """Send SIGSTOP or SIGCONT to a program."""
        if is_stopped:
            self.stopped_programs.add(program)
            for incarnation in filter(self._is_stopped, self.incarnations):
                incarnation.halted = True
        elif program in self.stopped_programs:
            self.stopped_programs.remove(program)
            if not self.paused:
                self._continue()

    def _is_stopped(self, incarnation: Incarnation) -> bool:
        return any(incarnation.name.startswith(f"{self.name}/{program}#") for program in self.stopped_programs)

    def _continue(self) -> None:
        loop = self.world.loop
        for incarnation in self.incarnations:
            if incarnation.halted and not self._is_stopped(incarnation):
                incarnation.halted = False
                loop.release(incarnation)
        self.world.tick_watchdogs()  # a real timer is overdue after a pause
        stalled, self.stalled = self.stalled, []
        for end in stalled:
            if self._is_stopped(end.incarnation):
                self.stalled.append(end)
            else:
                loop.call_soon(end.resumed, context=end.context)

    def shut_down(self) -> None:
        """Mark all processes dead because the simulation is shutting down."""
        for incarnation in self.incarnations:
            incarnation.end()

    def free_port(self) -> int:
        """Return an unused ephemeral port."""
        while True:
            self._port = EPHEMERAL_PORT + (self._port - EPHEMERAL_PORT + 1) % 28_000
            if self._port not in self.listeners:
                return self._port


class ProcessHost:
    """A process's view of its machine: clock, RNG, network, disks and threads. Implements the `Host` protocol."""

    def __init__(self, host: SimHost, incarnation: Incarnation) -> None:
        self.machine = host
        self.incarnation = incarnation
        self.clock: WallClock = host.clock
        self.rng = SeededRng(f"{host.world.seed}/life/{incarnation.name}")
        self.version = ""
        self.gc_pauses = Durations()
        self.threads = SimThreads(host.storage)
        self.network: Network = (
            DirectNetwork(host.world.network) if host.world.transport == "direct" else AiohttpNetwork()
        )

    def clock_error_us(self) -> int | None:
        """Return the bound of a time service that is always right: the clock's real error, plus a millisecond."""
        return abs(self.clock.wall_ns() - self.machine.world.clock.wall_ns()) // 1000 + 1000

    def off_cpu_ns(self) -> int:
        """Return 0, because a simulated process never waits for a CPU."""
        return 0

    def disk(self, directory: str) -> FaultyDisk:
        """Open a directory, creating it if needed."""
        return self.machine.disks.open(directory, self.incarnation)

    def tracer(
        self, node: str, directory: str, *, roll_bytes: int, heartbeat_sample: int, meta: dict[str, Any]
    ) -> Tracer:
        """Create a tracer that records in memory, using true time."""
        world = self.machine.world
        incarnation = new_incarnation(self.rng)
        sink = world.recording.sink(node, incarnation, world.clock.wall_ns(), meta)
        tracer = Tracer(node, sink, TrueClock(world.loop), incarnation=incarnation, heartbeat_sample=heartbeat_sample)
        self.incarnation.attach_tracer(tracer)
        return tracer

    def watchdog(self, name: str, tracer: Tracer, silent_ms: Callable[[], int] = int) -> Watchdog:
        """Create a watchdog that the world ticks whenever this process runs."""
        world = self.machine.world
        watchdog = Watchdog(name, tracer.emit, silent_ms=silent_ms, usage=lambda: Usage(world.now_ns))
        world.add_watchdog(self.incarnation, watchdog)
        return watchdog

    def startup_complete(self) -> None:
        """Do nothing: the garbage collector is disabled during a simulation."""


class SimProcess:
    """A simulated process: an asyncio task tree on one machine.

    The `exited` future holds the result or exception of `main`, or None after a crash.
    """

    def __init__(self, host: SimHost, incarnation: Incarnation, main: Callable[[ProcessHost], Awaitable[Any]]) -> None:
        self.host = host
        self.incarnation = incarnation
        self.exited: asyncio.Future[Any] = host.world.loop.create_future()
        self._main = main
        self._context = context = copy_context()
        context.run(INCARNATION.set, incarnation)
        self.machine = ProcessHost(host, incarnation)
        self.task = host.world.loop.create_task(self._run(), name=incarnation.name, context=context)

    @property
    def alive(self) -> bool:
        """Whether the process is running."""
        return not self.incarnation.dead

    def crash(self) -> None:
        """Kill the process. None of its code runs again, not even `finally` blocks."""
        self._finish(None, None)

    def post(self, callback: Callable[..., object], *args: Any) -> None:
        """Run a callback in the process, like a signal handler. Does nothing if the process is dead."""
        self.host.world.loop.call_soon(callback, *args, context=self._context.copy())

    async def _run(self) -> None:
        try:
            result = await self._main(self.machine)
        except asyncio.CancelledError:
            self._finish(None, None)
        except SystemExit as exit_request:
            self._finish(exit_request.code, None)
        except Exception as error:
            self._finish(None, error)
        else:
            self._finish(result, None)

    def _finish(self, result: Any, error: Exception | None) -> None:
        """Terminate the process and its remaining tasks, and resolve `exited`."""
        if self.incarnation.dead:
            error = None  # it lost power inside a file operation, and only the simulation saw that operation fail
        self.host.terminate(self.incarnation)
        if self.exited.done():
            return
        if error is None:
            self.exited.set_result(result)
        else:
            self.exited.set_exception(error)
            self.exited.exception()  # mark the exception as retrieved


class World:
    """One simulation. Only one can be active in a Python process at a time.

    Args:
        seed: Determines all randomness.
        policy: How to order ready callbacks.
        transport: ``http`` runs aiohttp over simulated streams. ``direct`` passes whole messages.
        latency_ns: (min, max) one-way latency between machines.
        loss: Fraction of segments lost on every link.
        recording: Collects the traces.
        log_level: The lowest level captured in `logs`: debug, info, warning, error or silent.
    """

    def __new__(cls, *arguments: object, **options: object) -> Self:
        """Collect the previous world, which its caller may have referenced until now."""
        if gc.isenabled():
            gc.collect()
            gc.freeze()  # later collections then scan only this world's objects
        return super().__new__(cls)

    def __init__(
        self,
        seed: int | str,
        *,
        policy: Policy = "fifo",
        transport: Transport = "direct",
        latency_ns: tuple[int, int] = LATENCY_NS,
        loss: float = 0.0,
        recording: Recording | None = None,
        log_level: str = SILENT,
    ) -> None:
        self.seed = seed
        self.transport = transport
        self.recording = recording or Recording({"seed": seed, "backend": "simulator"})
        """The trace of everything that runs in it."""
        HASH_COUNTER.restart()
        self.loop = NetLoop(policy, self.stream("sched"))
        self.clock = TrueClock(self.loop)
        self.network = self.loop.network = SimNetwork(self.loop, self.stream("net"), latency_ns=latency_ns, loss=loss)
        self.logs = LogCapture(log_level, lambda: self.loop.now, self.loop.call_exception_handler)
        self.hosts: dict[str, SimHost] = {}
        self._watchdogs: list[tuple[Incarnation, Watchdog]] = []
        self._clocks = self.stream("clock")
        self._patches = Patches(self.stream("global"))
        self._open = False
        self._gc_was_enabled = gc.isenabled()
        """Whether the garbage collector was enabled. If not, the caller manages it across many worlds."""

    def stream(self, name: str) -> Random:
        """Return an independent RNG derived from the seed and `name`."""
        return Random(f"{self.seed}:{name}")  # noqa: S311  deterministic on purpose

    # -- activation and teardown ----------------------------------------------------------------

    def __enter__(self) -> World:
        assert ROOT.clock.__class__ is not TrueClock, "two worlds at once"
        self._open = True
        patch_asyncio_timeout()
        gc.disable()  # a collection would run finalisers at nondeterministic moments
        self._root_clock, ROOT.clock = ROOT.clock, self.clock
        self._patches.apply()
        self.logs.apply()
        asyncio.set_event_loop(self.loop)
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # Checked here and not on emit, where a simulated process might catch the error.
        mismatches = [] if error_type else self.recording.mismatches()
        self.close()
        assert not mismatches, "\n".join(mismatches)

    def close(self) -> None:
        """Stop the simulation, free its memory and undo its patches."""
        if not self._open:
            self.loop.close()
            return
        self._open = False
        try:
            self._destroy()
        finally:
            self.logs.undo()
            self._patches.undo()
            ROOT.clock = self._root_clock
            asyncio.set_event_loop(None)
            if self._gc_was_enabled:
                gc.enable()

    def _destroy(self) -> None:
        """Destroy all tasks and machines.

        Python cannot free a suspended coroutine without running its `finally` blocks. So all processes are marked dead
        first, and errors and warnings are suppressed.
        """
        for name in self.hosts:
            self.hosts[name].shut_down()  # a local variable holding a host would keep the whole world alive
        hook, sys.unraisablehook = sys.unraisablehook, _ignore_unraisable
        disabled = logging.root.manager.disable
        logging.disable()
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                self.loop.destroy()
                self.hosts.clear()
                self._watchdogs.clear()
                self.network.shut_down()
                gc.collect()
        finally:
            sys.unraisablehook = hook
            logging.disable(disabled)

    # -- machines -------------------------------------------------------------------------------

    def host(
        self,
        name: str,
        *,
        wall_offset_ns: int = 0,
        rate_ppm: int = 0,
        sync_ns: tuple[int, int] = SYNC_NS,
        torn: bool = False,
    ) -> SimHost:
        """Add a machine."""
        boot_ns = self._clocks.randrange(BOOT_NS_MAX)
        clock = SimClock(self.loop, boot_ns=boot_ns, wall_offset_ns=wall_offset_ns, rate_ppm=rate_ppm)
        storage = DiskLatency(self.loop, self.stream(f"disk:{name}"), sync_ns)
        host = self.hosts[name] = SimHost(self, name, clock=clock, storage=storage, torn=torn)
        return host

    def add_watchdog(self, incarnation: Incarnation, watchdog: Watchdog) -> None:
        """Tick a watchdog for as long as its process lives."""
        self._watchdogs = [*(pair for pair in self._watchdogs if not pair[0].dead), (incarnation, watchdog)]
        self.loop.observe_every(TICK_MS * 1_000_000, self.tick_watchdogs)

    def tick_watchdogs(self) -> None:
        """Tick the watchdogs of the processes that are neither dead nor paused."""
        for incarnation, watchdog in self._watchdogs:
            if not incarnation.halted:
                watchdog.tick()

    # -- running ------------------------------------------------------------------------------

    @property
    def now_ns(self) -> int:
        """True time in nanoseconds since the simulation started."""
        return self.loop.now

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        """Run the harness coroutine to completion.

        Raises:
            Deadlock: No task can make progress.
            Livelock: Tasks keep running but time does not advance.
        """
        return self.loop.run_until_complete(main)

    def run_for(self, seconds: float) -> None:
        """Run the simulation for this many seconds of true time."""
        self.run(self.loop.sleep_until(self.loop.now + int(seconds * NS_PER_S)))


def _ignore_unraisable(*anything: Any) -> None:
    """Ignore an unraisable exception from a dead process."""
