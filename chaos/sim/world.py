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
from collections.abc import Coroutine
from random import Random
from typing import Any, Final, Literal, Self, TypeVar

from chaos.sim.clocks import SimClock, TrueClock
from chaos.sim.handles import HASH_COUNTER
from chaos.sim.host import SimHost
from chaos.sim.lives import NS_PER_S, ROOT
from chaos.sim.logs import SILENT, LogCapture
from chaos.sim.net import LATENCY_NS, SimNetwork
from chaos.sim.patches import Patches
from chaos.sim.ready import Policy
from chaos.sim.recording import Recording
from chaos.sim.sockets import NetLoop
from chaos.sim.threads import SYNC_NS, DiskLatency

T = TypeVar("T")
Transport = Literal["direct", "http"]
BOOT_NS_MAX: Final = 100 * NS_PER_S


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
        self._clocks = self.stream("clock")
        self._patches = Patches(self.loop, self.stream("global"))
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
        gc.disable()  # a collection would run finalisers at nondeterministic moments
        self._root_clock, ROOT.clock = ROOT.clock, self.clock
        self._patches.apply()
        self.logs.apply()
        asyncio.set_event_loop(self.loop)
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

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
