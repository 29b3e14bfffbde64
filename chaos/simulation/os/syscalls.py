"""The sandboxer's system calls on the simulated kernel: descriptors, pidfds and spawning workloads.

Watched descriptors are level-triggered, like epoll. `die_at` crashes the sandboxer inside a system call, at one of
`CRASH_POINTS`. Ordinary faults cannot do that, because they only occur between callbacks.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from agents.sandboxer.drivers.base import ExecConfig, SpawnConfig
from agents.sandboxer.drivers.migration import RECEIVE, SEND, MigrationStep
from agents.sandboxer.drivers.process import EXEC_MARK, FAILED_STATUS, PRE_EXEC_NAME
from agents.sandboxer.events import ExitStatus
from agents.sandboxer.linux.syscalls import ProcessStat
from agents.sandboxer.protocol import MAIN
from chaos.simulation.os.kernel import Kernel, Process, Workload
from chaos.simulation.os.programs import MS_NS, program_of
from cluster.telemetry.trace import Tracer

FIRST_FD: Final = 3
Callback = Callable[[], None]

EXEC_NS_MAX: Final = 3 * MS_NS
MIGRATION_NS_MAX: Final = 150 * MS_NS
"""The longest time between two parts of a migration step."""
CGROUP_CREATED, FORKED, RECORDED, EXEC_ALLOWED, REAPED = "group-made", "forked", "recorded", "let-go", "waited"
CRASH_POINTS: Final = (CGROUP_CREATED, FORKED, RECORDED, EXEC_ALLOWED, REAPED)
"""Where a sandboxer can be crashed.

In order: before the fork, after the fork, after recording the PIDs on the cgroup, after allowing the exec, and between
reaping a workload and journaling its exit status.
"""


@dataclass(slots=True)
class Descriptor:
    """An open file descriptor: a pidfd, a pipe or an event."""

    process: Process | None = None
    buffer: bytearray = field(default_factory=bytearray)
    pending: bool = False
    """Whether it is readable: data has arrived, or the other end was closed."""
    eof: bool = False
    """The other end of the pipe was closed."""
    readable: Callback | None = None


class DescriptorTable:
    """The descriptor table of one process. `defer` schedules a callback in that process."""

    def __init__(self, defer: Callable[[Callback], None]) -> None:
        self._defer = defer
        self._open: dict[int, Descriptor] = {}
        self._next = FIRST_FD

    def add(self, descriptor: Descriptor) -> int:
        """Add a descriptor and return its number."""
        fd, self._next = self._next, self._next + 1
        self._open[fd] = descriptor
        return fd

    def get(self, fd: int) -> Descriptor:
        """Look up `fd`. Raises KeyError if it is closed."""
        return self._open[fd]

    def process(self, pidfd: int) -> Process:
        """Return the process that a pidfd refers to."""
        process = self._open[pidfd].process
        assert process is not None, "no pidfd"
        return process

    def close(self, fd: int) -> None:
        """Close a descriptor and drop its callback."""
        descriptor = self._open.pop(fd, None)
        if descriptor is not None:
            descriptor.readable = None

    def close_all(self) -> None:
        """Close every descriptor."""
        for fd in list(self._open):
            self.close(fd)

    def watch(self, fd: int, callback: Callback) -> None:
        """Invoke `callback` for as long as `fd` is readable."""
        descriptor = self._open[fd]
        descriptor.readable = callback
        if descriptor.pending:
            self._ready(fd, descriptor)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`."""
        if fd in self._open:
            self._open[fd].readable = None

    def mark_readable(self, fd: int, descriptor: Descriptor) -> None:
        """Mark a descriptor as readable."""
        descriptor.pending = True
        if self._open.get(fd) is descriptor and descriptor.readable is not None:
            self._ready(fd, descriptor)

    def feed(self, fd: int, data: bytes) -> None:
        """Append data for the process to read."""
        descriptor = self._open.get(fd)
        if descriptor is not None:
            descriptor.buffer += data
            self.mark_readable(fd, descriptor)

    def feed_eof(self, fd: int) -> None:
        """Signal that the other end of the pipe was closed."""
        descriptor = self._open.get(fd)
        if descriptor is not None:
            descriptor.eof = True
            self.mark_readable(fd, descriptor)

    def _ready(self, fd: int, descriptor: Descriptor) -> None:
        self._defer(lambda: self._call_back(fd, descriptor))

    def _call_back(self, fd: int, descriptor: Descriptor) -> None:
        if self._open.get(fd) is not descriptor or descriptor.readable is None or not descriptor.pending:
            return
        descriptor.readable()
        if self._open.get(fd) is descriptor and descriptor.readable is not None and descriptor.pending:
            self._ready(fd, descriptor)


class SimulatedCrash(BaseException):
    """Unwinds the sandboxer's stack at a crash point. Only the simulator catches it."""


class Syscalls:
    """The system calls of one sandboxer incarnation.

    Args:
        kernel: The kernel of the current boot.
        defer: Schedules a callback in this process.
        tracer: This process's tracer, whose logical clocks are kept in step with the kernel's.
        rng: Returns the RNG for a workload, keyed by allocation and epoch so that faults do not change its behaviour.
    """

    migration_method = "simulated"

    def __init__(self, kernel: Kernel, defer: Callable[[Callback], None], tracer: Tracer, rng: Callable[[str], Random]):
        self._kernel = kernel
        self._tracer = tracer
        self._rng = rng
        self._descriptors = DescriptorTable(defer)
        self._waiting: dict[int, Process] = {}
        self._steps: dict[int, Iterator[None]] = {}
        """The migration steps in progress, by the descriptor that gets their result."""
        self._die_at = ""
        self._on_death: Callback = lambda: None
        self.dead = False
        self.spent_ns = 0
        """Virtual time consumed by the current step. Forking takes time and blocks the sandboxer."""

    # -- the process itself -----------------------------------------------------------------------

    def die_at(self, step: str, then: Callback) -> None:
        """Crash at the next crash point with this name, and call `then`."""
        assert step in CRASH_POINTS, f"unknown crash point {step!r}"
        self._die_at, self._on_death = step, then

    def disarm(self) -> None:
        """Undo `die_at`."""
        self._die_at = ""

    def die(self) -> None:
        """Close the process's descriptors, terminate the children that have not exec'd and orphan the others."""
        if self.dead:
            return
        self.dead = True
        self._descriptors.close_all()
        for process in list(self._waiting.values()):
            self._kernel.terminate(process, FAILED_STATUS << 8, "exit")
        self._kernel.orphan(self)

    def watch(self, fd: int, callback: Callback) -> None:
        """Invoke `callback` for as long as `fd` is readable."""
        self._descriptors.watch(fd, callback)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`."""
        self._descriptors.unwatch(fd)

    def sync_from_kernel(self) -> None:
        """Order the kernel's past trace events before this process's future ones."""
        self._tracer.observe(*self._kernel.tracer.clocks())

    def sync_to_kernel(self) -> None:
        """Order this process's past trace events before the kernel's future ones."""
        self._kernel.tracer.observe(*self._tracer.clocks())

    # -- the sandboxer's kernel interface -------------------------------------------------------

    def boot_id(self) -> str:
        """Return the identifier of the current boot."""
        return self._kernel.boot_id

    def wall_ms(self) -> int:
        """Return the machine's Unix time in milliseconds."""
        return self._kernel.timers.wall_ns() // MS_NS

    def stat(self, pid: int) -> ProcessStat | None:
        """Return the equivalent of /proc/PID/stat."""
        return self._kernel.stat(pid)

    def open_process(self, pid: int) -> int:
        """Open a pidfd. Raises ProcessLookupError."""
        process = self._kernel.find(pid)
        if process is None:
            raise ProcessLookupError(3, "no such process")
        return self._pidfd(process)

    def signal(self, pidfd: int, number: int) -> bool:
        """Signal a process. Return False if it was already reaped."""
        process = self._descriptors.process(pidfd)
        self.sync_to_kernel()
        return self._kernel.signal(process, number)

    def wait(self, pidfd: int) -> ExitStatus | None:
        """Reap a child and return its status, or None if it is still running."""
        process = self._descriptors.process(pidfd)
        if process.parent is not self:
            raise ChildProcessError(10, "not a child")
        if process.alive:
            return None
        self._kernel.reap(process)
        self.sync_from_kernel()
        if process.workload is not None:
            self._crash_point(REAPED)
        number = process.status & 0x7F
        return ExitStatus(None, number) if number else ExitStatus(process.status >> 8, None)

    def reaped_status(self, pidfd: int) -> int | None:
        """Return the wait status of a reaped process, if the kernel supports PIDFD_INFO_EXIT."""
        process = self._descriptors.process(pidfd)
        self.sync_from_kernel()
        return process.status if process.reaped and self._kernel.features.pidfd_exit_info else None

    def can_read_zombie_status(self) -> bool:
        """Return True: a zombie's exit status is readable."""
        return True

    def read(self, fd: int, size: int) -> bytes:
        """Read from a pipe without blocking."""
        descriptor = self._descriptors.get(fd)
        if not descriptor.buffer and not descriptor.eof:
            raise BlockingIOError(11, "nothing to read")
        data = bytes(descriptor.buffer[:size])
        del descriptor.buffer[:size]
        descriptor.pending = bool(descriptor.buffer) or descriptor.eof
        self.sync_from_kernel()
        return data

    def drain_eventfd(self, fd: int) -> None:
        """Clear a pending event."""
        self._descriptors.get(fd).pending = False

    def close(self, fd: int) -> None:
        """Close a descriptor."""
        self._descriptors.close(fd)

    def children(self) -> list[int]:
        """Return the PIDs of this process's children."""
        return [process.pid for process in self._kernel.children(self)]

    def reap(self, pid: int) -> None:
        """Reap a child if it is a zombie."""
        process = self._kernel.find(pid)
        if process is not None and process.parent is self and not process.alive:
            self._kernel.reap(process)

    # -- the sandboxer's driver interface -------------------------------------------------------

    def spawn(self, config: SpawnConfig) -> SimChild:
        """Fork an init process and a main process that waits for permission to exec."""
        self._crash_point(CGROUP_CREATED)
        self.spent_ns += self._kernel.fork_ns()
        init = self._kernel.fork("skerry-init", self, dies_with=self if config.die_with_parent else None)
        try:
            main = self._kernel.fork(PRE_EXEC_NAME, self, init=init, group=_group_of(config))
        except OSError:
            self._kernel.terminate(init, FAILED_STATUS << 8, "exit")
            self._kernel.reap(init)
            raise
        self._waiting[main.pid] = main
        report = self._descriptors.add(Descriptor())
        child = SimChild(self, config, main, init, report, self._pidfd(main), self._pidfd(init))
        main.watchers.append(lambda: self._on_main_exit(main, report))
        if config.pod_pidfd >= 0:
            child.pod = self._descriptors.process(config.pod_pidfd).workload
        self._crash_point(FORKED)
        return child

    def exec(self, config: ExecConfig) -> int:
        """Fail: commands inside workloads are not simulated."""
        raise OSError(f"the simulator cannot run {config.argv[0]!r} inside a workload")

    def migrate(self, step: MigrationStep) -> int:
        """Begin a migration step, which takes a few random delays. Its stream is a `SimStream`."""
        process = self._kernel.find(step.pid)
        if process is None or process.workload is None:
            raise OSError("the workload has exited")
        fd = self._descriptors.add(Descriptor())
        self._steps[fd] = self._migration_step(step.action, process.workload, step.stream)

        def advance() -> None:
            if self.dead or fd not in self._steps:
                return
            self.sync_to_kernel()
            if not process.alive:
                self._end_step(fd, {"why": "the workload has exited"})
            elif next(self._steps[fd], True):
                self._end_step(fd, {"paused_ms": 0})
            else:
                self._kernel.timers.after(self._kernel.rng.randrange(MIGRATION_NS_MAX), advance)

        self._kernel.timers.after(self.spent_ns + self._kernel.rng.randrange(MIGRATION_NS_MAX), advance)
        return fd

    def _migration_step(self, action: str, workload: Workload, stream: Any) -> Iterator[None]:
        if action == SEND:
            stream.data += b" "  # as with pre-copy, data flows before the pause
            yield
            self._kernel.set_paused(workload, paused=True)
            yield
            stream.data += json.dumps([workload.counter, workload.token]).encode()
        elif action == RECEIVE:
            while not stream.ended:
                yield
            workload.counter, workload.token = json.loads(stream.data)
        else:
            self._kernel.set_paused(workload, paused=False)

    def _end_step(self, fd: int, result: dict[str, Any]) -> None:
        del self._steps[fd]
        self._descriptors.feed(fd, json.dumps(result).encode())

    def shutdown(self, fd: int) -> None:
        """Cancel a migration step."""
        if fd in self._steps:
            self._end_step(fd, {"why": "it was cancelled"})

    def allow_exec(self, child: SimChild) -> None:
        """Allow the child to exec its program after a short random delay."""
        self._crash_point(RECORDED)
        self._waiting.pop(child.pid, None)
        env = child.plan.env
        key = f"{env['SKERRY_ALLOCATION']}:{env['SKERRY_EPOCH']}"
        container = _group_of(child.plan).rpartition("@")[0].rpartition("_")[2] if child.pod else ""
        is_restart = any(
            f"{run.allocation}:{run.epoch}" == key
            and (run.container, run.command) == (container, child.plan.task.command)
            for run in self._kernel.started
        )
        rng = self._rng(f"work:{key}:{container}:{child.pid}" if container or is_restart else f"work:{key}")
        program = program_of(child.plan.task.command, rng, is_restart=is_restart)
        token = env.get("SKERRY_FENCING_TOKEN", "")

        def execute() -> None:
            if not child.main.alive:
                return
            self.sync_to_kernel()
            if program is None:
                self._descriptors.feed(
                    child.report, EXEC_MARK + json.dumps({"why": "executing it: No such file"}).encode()
                )
                self._kernel.terminate(child.main, FAILED_STATUS << 8, "exit")
                return
            self._descriptors.feed(child.report, EXEC_MARK)
            workload = Workload(env["SKERRY_ALLOCATION"], int(env["SKERRY_EPOCH"]), token, program)
            workload.command, workload.env = child.plan.task.command, env
            workload.paused, workload.is_pod = child.plan.incoming, child.plan.is_pod
            workload.pod, workload.container = child.pod, container
            if child.pod is not None and container == MAIN:  # the oracles know an attempt by its main container
                child.pod.command, child.pod.env = workload.command, env
            self._kernel.execute(child.main, workload, child.plan.task.command[0].rpartition("/")[2][:15])
            self._descriptors.feed_eof(child.report)

        self._kernel.timers.after(self.spent_ns + rng.randrange(EXEC_NS_MAX), execute)
        self._crash_point(EXEC_ALLOWED)

    def abandon(self, child: SimChild) -> None:
        """Kill and reap a child that has not exec'd."""
        self._waiting.pop(child.pid, None)
        for process in (child.main, child.init):
            self._kernel.terminate(process, 9, "kill")
            self._kernel.reap(process)
        for fd in (child.report, child.pidfd, child.init_pidfd):
            self.close(fd)

    # -- used by the cgroup backend and output stub ---------------------------------------------

    def watch_oom(self, name: str) -> int:
        """Return a descriptor that becomes readable on an OOM kill, or -1 if none is needed."""
        group = self._kernel.groups.group(name)
        if self._kernel.features.oom_groups or group is None:
            return -1
        descriptor = Descriptor()
        fd = self._descriptors.add(descriptor)
        group.watchers.append(lambda: self._descriptors.mark_readable(fd, descriptor))
        return fd

    def open_dummy(self) -> int:
        """Open a dummy descriptor that never becomes readable."""
        return self._descriptors.add(Descriptor())

    # -- internals ------------------------------------------------------------------------------

    def _crash_point(self, step: str) -> None:
        if self._die_at == step:
            self._die_at = ""
            self._on_death()
            raise SimulatedCrash(step)

    def _pidfd(self, process: Process) -> int:
        descriptor = Descriptor(process=process, pending=not process.alive)
        fd = self._descriptors.add(descriptor)
        process.watchers.append(lambda: self._descriptors.mark_readable(fd, descriptor))
        return fd

    def _on_main_exit(self, main: Process, report: int) -> None:
        """Signal EOF on the report pipe of a process that has exited."""
        self._waiting.pop(main.pid, None)
        self._descriptors.feed_eof(report)


class SimChild:
    """A forked workload that is waiting to exec."""

    def __init__(
        self, calls: Syscalls, plan: SpawnConfig, main: Process, init: Process, report: int, pidfd: int, init_pidfd: int
    ) -> None:
        self._calls = calls
        self.plan = plan
        self.main = main
        self.init = init
        self.pid = main.pid
        self.init_pid = init.pid
        self.pidfd = pidfd
        self.init_pidfd = init_pidfd
        self.report = report
        self.context = b""
        self.creating = -1
        self.pod: Workload | None = None

    def finish_creation(self) -> None:
        """Do nothing: the PIDs are already known."""

    def allow_exec(self) -> None:
        """Allow the exec."""
        self._calls.allow_exec(self)

    def abort(self) -> None:
        """Kill the child before it execs."""
        self._calls.abandon(self)


def _group_of(plan: SpawnConfig) -> str:
    """Return the cgroup name, which equals the name of the output directory."""
    return plan.directory.rpartition("/")[2]
