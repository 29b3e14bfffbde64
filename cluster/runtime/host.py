"""`Host`: everything a process gets from its machine, such as clock, RNG, threads, disk and network.

Replicas and agents reach the machine only through a `Host`. That lets the simulator run them unchanged on a simulated
one.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from cluster.faults.fault_file import FaultyClock
from cluster.faults.injection import ImpairedDisk
from cluster.net.interfaces import Network
from cluster.net.tcp import AiohttpNetwork
from cluster.protocols import Disk, Rng
from cluster.runtime.bounded_clock import kernel_error_us
from cluster.runtime.clock import SystemClock, WallClock
from cluster.runtime.collector import Collector
from cluster.runtime.disk import RealDisk
from cluster.runtime.readiness import report_ready
from cluster.runtime.rng import SystemRng
from cluster.runtime.threads import SystemThreads, Threads
from cluster.runtime.version import build_version
from cluster.telemetry.metrics import Durations
from cluster.telemetry.trace import Tracer, file_tracer, new_incarnation
from cluster.telemetry.watchdog import Watchdog


class Host(Protocol):
    """A machine, as seen by one process."""

    @property
    def clock(self) -> WallClock:
        """The machine's clocks."""
        ...

    @property
    def rng(self) -> Rng:
        """The random number generator."""
        ...

    @property
    def threads(self) -> Threads:
        """Threads for blocking work."""
        ...

    @property
    def network(self) -> Network:
        """Access to the network."""
        ...

    @property
    def version(self) -> str:
        """The version of the running Skerry build."""
        ...

    @property
    def gc_pauses(self) -> Durations:
        """The pauses of Python's garbage collector since `startup_complete`, by Unix time."""
        ...

    def clock_error_us(self) -> int | None:
        """Return the kernel's bound on the wall clock's error, or None if the clock is not synchronised."""
        ...

    def off_cpu_ns(self) -> int:
        """Read a clock that advances only while the calling thread is not running."""
        ...

    def disk(self, directory: str) -> Disk:
        """Open a directory, creating it if needed; raises StoreError."""
        ...

    def tracer(
        self, node: str, directory: str, *, roll_bytes: int, heartbeat_sample: int, meta: dict[str, Any]
    ) -> Tracer:
        """Create the tracer for a new incarnation of the process `node`.

        Args:
            directory: Where to write the trace; "" disables tracing.
            roll_bytes: File size at which a new trace file is started.
            heartbeat_sample: Trace one in this many heartbeats.
            meta: Fields of the first event in each file.
        """
        ...

    def watchdog(self, name: str, tracer: Tracer, silent_ms: Callable[[], int] = int) -> Watchdog:
        """Create the watchdog of this process. It needs a running event loop. See `Watchdog` for the arguments."""
        ...

    def startup_complete(self) -> None:
        """Signal that startup is complete and all long-lived objects exist."""
        ...


class SystemHost:
    """The real machine; implements `Host`.

    Args:
        routes: Maps a link address to the address to dial instead.
        tls: The context for outgoing links, or None for clear text.
        faults: The clock of the process's fault file, if it has one. The disk then obeys that file too.
    """

    def __init__(
        self,
        routes: Mapping[str, str] | None = None,
        tls: ssl.SSLContext | None = None,
        faults: FaultyClock | None = None,
    ) -> None:
        self._faults = faults
        self.clock: WallClock = faults or SystemClock()
        self.rng: Rng = SystemRng()
        self.threads: Threads = SystemThreads()
        self.network: Network = AiohttpNetwork(routes, tls)
        self.version = build_version()
        self._collector = Collector()
        self.gc_pauses = self._collector.pauses

    def clock_error_us(self) -> int | None:
        """Ask the kernel with adjtimex(2). As in the simulator, the bound includes the error of a clock fault."""
        error_us = kernel_error_us()
        if error_us is None or self._faults is None:
            return error_us
        return error_us + abs(self._faults.wall_error_ns()) // 1000

    def off_cpu_ns(self) -> int:
        """Return the monotonic time less the calling thread's CPU time."""
        return time.monotonic_ns() - time.thread_time_ns()

    def disk(self, directory: str) -> RealDisk:
        """Open a directory on the local file system."""
        return ImpairedDisk(Path(directory), self._faults.file) if self._faults else RealDisk(Path(directory))

    def tracer(
        self, node: str, directory: str, *, roll_bytes: int, heartbeat_sample: int, meta: dict[str, Any]
    ) -> Tracer:
        """Create a tracer that writes to files. It ignores clock faults, because checkers need true times."""
        return file_tracer(
            node,
            Path(directory) if directory else None,
            SystemClock(),
            incarnation=new_incarnation(self.rng),
            roll_bytes=roll_bytes,
            heartbeat_sample=heartbeat_sample,
            meta={**meta, "revision": self.version},
        )

    def watchdog(self, name: str, tracer: Tracer, silent_ms: Callable[[], int] = int) -> Watchdog:
        """Create a watchdog on the running event loop. Without a trace, it sets no timer."""
        call_later = asyncio.get_running_loop().call_later if tracer.enabled else None
        return Watchdog(name, tracer.emit, silent_ms=silent_ms, call_later=call_later)

    def startup_complete(self) -> None:
        """Start to schedule garbage collections, and notify the supervisor. Needs a running event loop."""
        self._collector.start()
        report_ready()
