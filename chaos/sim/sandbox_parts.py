from __future__ import annotations

from collections.abc import Callable
from contextvars import Context
from typing import Any

from agents.sandboxer import protocol
from agents.sandboxer.network import NetworkAttachment
from chaos.sim.handles import SimHandle
from chaos.sim.host import ProcessHost
from chaos.sim.syscalls import Syscalls
from cluster.trace import Tracer


class SandboxerLoop:
    """The sandboxer's event loop interface, on top of the simulated loop.

    Its timers follow the machine's clock even if the drift changes after they are set, as kernel timers do. Otherwise a
    lease or timeout could fire seconds early or late.
    """

    def __init__(
        self, host: ProcessHost, context: Context, guarded: Callable[[Callable[[], None]], None], calls: Syscalls
    ) -> None:
        self._loop = host.machine.world.loop
        self._clock = host.machine.clock
        self._context = context
        self._guarded = guarded
        self._calls = calls
        self._timers: dict[int, tuple[int, Callable[[], None], SimHandle]] = {}
        """(deadline, callback, loop timer) by timer id."""
        self._last_timer_id = 0
        self._clock.on_rate = self._reschedule_timers

    def now_ns(self) -> int:
        """Return the machine's time, including the time spent in the current step."""
        return self._clock.now_ns() + self._calls.spent_ns

    def add_reader(self, fd: int, callback: Callable[[], None]) -> None:
        """Invoke `callback` whenever `fd` is readable."""
        self._calls.watch(fd, callback)

    def remove(self, fd: int) -> None:
        """Stop watching `fd`."""
        self._calls.unwatch(fd)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Run `callback` after a delay."""
        self.call_at(self.now_ns() + int(delay_s * 1e9), callback)

    def call_at(self, time_ns: int, callback: Callable[[], None]) -> None:
        """Run `callback` at a time on the machine's clock."""
        self._last_timer_id += 1
        self._set_timer(self._last_timer_id, time_ns, callback)

    def _set_timer(self, number: int, time_ns: int, callback: Callable[[], None]) -> None:
        when_ns = self._loop.now + self._clock.true_delay_ns(max(0, time_ns - self._clock.now_ns()))
        timer = self._loop.at(when_ns, self._due, number, callback, context=self._context)
        self._timers[number] = time_ns, callback, timer

    def _due(self, number: int, callback: Callable[[], None]) -> None:
        del self._timers[number]
        self._guarded(callback)

    def _reschedule_timers(self) -> None:
        for number, (time_ns, callback, timer) in list(self._timers.items()):
            timer.cancel()
            self._set_timer(number, time_ns, callback)


class NullOutputs:
    """A stub for workload output, which is not simulated. Each directory is named after its cgroup."""

    parent = "/"

    def __init__(self, calls: Syscalls) -> None:
        self._calls = calls

    def path(self, name: str) -> str:
        """Return the output directory of an attempt."""
        return f"/{protocol.OUTPUT_DIRECTORY}/{name}"

    def work_dir(self, name: str) -> str:
        """Return the working directory of an attempt."""
        return self.path(name)

    def owners(self) -> dict[str, int]:
        """Return no directory owners."""
        return {}

    def open(self, name: str, uid: int) -> tuple[int, int]:
        """Return dummy descriptors for stdout and stderr."""
        return self._calls.open_dummy(), self._calls.open_dummy()

    def watch(self, name: str) -> None:
        """Do nothing."""

    def unwatch(self, name: str) -> None:
        """Do nothing."""

    def discard(self, name: str) -> None:
        """Do nothing."""

    def trim_all(self) -> None:
        """Do nothing."""


class HostNetwork:
    """A stub for workload networking: every workload uses the host's network."""

    helper_pid = 0

    def connect(self, name: str, mode: str, ports: tuple[tuple[int, int], ...]) -> NetworkAttachment:
        """Return a connection to the host's network."""
        return NetworkAttachment(own_namespace=False)

    def disconnect(self, name: str) -> None:
        """Do nothing."""

    def adopt(self, name: str, record: dict[str, Any]) -> None:
        """Do nothing."""

    def remove_stale(self) -> None:
        """Do nothing."""


class SandboxTracer:
    """Adapt the cluster's tracer to the sandboxer's tracer interface."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer
        self.node = tracer.node
        self.emit = tracer.emit

    def tick(self) -> tuple[int, int]:
        """Advance and return the (Lamport, hybrid) clocks for an outgoing message."""
        _, lamport, hybrid = self._tracer.stamp_send()
        return lamport, hybrid

    def observe(self, lamport: Any, hlc: Any) -> None:
        """Merge the clocks of a received message."""
        if isinstance(lamport, int) and isinstance(hlc, int):
            self._tracer.observe(lamport, hlc)
