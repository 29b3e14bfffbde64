from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from chaos.sim.programs import Program


class KernelTracer(Protocol):
    """The part of a tracer that is used."""

    def emit(self, kind: str, /, **fields: Any) -> object:
        """Record one event."""
        ...

    def clocks(self) -> tuple[int, int]:
        """(Lamport, hybrid) clocks after everything emitted so far."""
        ...

    def observe(self, lc: int, hlc: int) -> None:
        """Merge the clocks of a received message."""
        ...


class Timers(Protocol):
    """A machine's clock and timers. Timers are deferred by a pause and cancelled by a power loss."""

    def now_ns(self) -> int:
        """Return CLOCK_BOOTTIME in nanoseconds."""
        ...

    def wall_ns(self) -> int:
        """Return the machine's Unix time in nanoseconds."""
        ...

    def after(self, delay_ns: int, callback: Callable[[], None]) -> None:
        """Call back once, `delay_ns` of the machine's clock from now."""
        ...


class KernelFeatures:
    """Optional kernel features.

    Attributes:
        pidfd_exit_info: Whether a pidfd reports the exit status of a reaped process (PIDFD_INFO_EXIT, Linux 6.15).
        oom_groups: Whether an OOM kill takes the whole cgroup (cgroup v2).
    """

    __slots__ = ("oom_groups", "pidfd_exit_info")

    def __init__(self, *, pidfd_exit_info: bool = True, oom_groups: bool = False) -> None:
        self.pidfd_exit_info = pidfd_exit_info
        self.oom_groups = oom_groups


@dataclass(slots=True, eq=False)
class Process:
    """An entry in the process table. A `parent` of None means the machine's init, which reaps within milliseconds."""

    pid: int
    ticks: int
    name: str
    parent: object | None
    init: Process | None = None
    """The init of its PID namespace."""
    group: str = ""
    dies_with: object | None = None
    """The process is killed when this one exits."""
    workload: Workload | None = None
    foreign: bool = False
    """Whether it is unrelated to the cluster. It may have reused a workload's PID."""
    alive: bool = True
    reaped: bool = False
    status: int = 0
    """The wait status, once the process has exited."""
    watchers: list[Callable[[], None]] = field(default_factory=list)
    """Callbacks for the process's exit."""


@dataclass(slots=True, eq=False)
class Workload:
    """The processes and identity of one attempt."""

    allocation: str
    epoch: int
    token: str
    program: Program
    main: Process | None = None
    running: bool = False
    live_count: int = 0
    """Number of live processes, including the main one."""
    oom_killed: bool = False
    command: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
