"""The sandboxer's system calls on the simulated kernel: descriptors, pidfds and spawning workloads.

Watched descriptors are level-triggered, like epoll. `die_at` crashes the sandboxer inside a system call, at one of
`CRASH_POINTS`. Ordinary faults cannot do that, because they only occur between callbacks.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from random import Random
from typing import Final

from agents.sandboxer.birth import EXEC_MARK, FAILED_STATUS, WAITING_NAME, Plan
from agents.sandboxer.events import Status
from agents.sandboxer.linux import ProcessStat
from chaos.sim.descriptors import Callback, Descriptor, Descriptors
from chaos.sim.kernel import MS_NS, Kernel
from chaos.sim.processes import Emits, Process, Workload
from chaos.sim.programs import program_of

EXEC_NS_MAX: Final = 3 * MS_NS
GROUP_MADE, FORKED, RECORDED, LET_GO, WAITED = "group-made", "forked", "recorded", "let-go", "waited"
STEPS: Final = (GROUP_MADE, FORKED, RECORDED, LET_GO, WAITED)
"""Where a sandboxer can be crashed: before the fork, after the fork, after recording the PIDs on the cgroup, after
allowing the exec, and between reaping a workload and journaling its exit status.
"""


class Died(BaseException):
    """Unwinds the sandboxer's stack at a crash point. Only the simulator catches it."""


class Syscalls:
    """The system calls of one sandboxer incarnation.

    Args:
        kernel: The kernel of the current boot.
        defer: Schedules a callback in this process.
        tracer: This process's tracer, whose logical clocks are kept in step with the kernel's.
        rng: Returns the RNG for a workload, keyed by allocation and epoch so that faults do not change its behaviour.
    """

    def __init__(self, kernel: Kernel, defer: Callable[[Callback], None], tracer: Emits, dice: Callable[[str], Random]):
        self._kernel = kernel
        self._tracer = tracer
        self._dice = dice
        self._open = Descriptors(defer)
        self._waiting: dict[int, Process] = {}
        self._die_at = ""
        self._on_death: Callback = _nothing
        self.dead = False
        self.spent_ns = 0
        """Virtual time consumed by the current step. Forking takes time and blocks the sandboxer."""

    # -- the process itself -----------------------------------------------------------------------

    def die_at(self, step: str, then: Callback) -> None:
        """Crash at the next crash point with this name, and call `then`."""
        assert step in STEPS, f"unknown crash point {step!r}"
        self._die_at, self._on_death = step, then

    def die(self) -> None:
        """Clean up after the process: close its descriptors, end children that have not exec'd and orphan the
        others.
        """
        if self.dead:
            return
        self.dead = True
        self._open.close_all()
        for process in list(self._waiting.values()):
            self._kernel.end(process, FAILED_STATUS << 8, "exit")
        self._kernel.orphan(self)

    def watch(self, fd: int, callback: Callback) -> None:
        """Invoke `callback` for as long as `fd` is readable."""
        self._open.watch(fd, callback)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`."""
        self._open.unwatch(fd)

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
        process = self._open.process(pidfd)
        self.sync_to_kernel()
        return self._kernel.signal(process, number)

    def wait(self, pidfd: int) -> Status | None:
        """Reap a child and return its status, or None if it is still running."""
        process = self._open.process(pidfd)
        if process.parent is not self:
            raise ChildProcessError(10, "not a child")
        if process.alive:
            return None
        self._kernel.reap(process)
        self.sync_from_kernel()
        if process.workload is not None:
            self._step(WAITED)
        number = process.status & 0x7F
        return Status(None, number) if number else Status(process.status >> 8, None)

    def told(self, pidfd: int) -> int | None:
        """Return the wait status of a reaped process, if the kernel supports PIDFD_INFO_EXIT."""
        process = self._open.process(pidfd)
        self.sync_from_kernel()
        return process.status if process.reaped and self._kernel.traits.pidfd_exit_info else None

    def sees_zombies(self) -> bool:
        """Return True: a zombie's exit status is readable."""
        return True

    def read(self, fd: int, size: int) -> bytes:
        """Read from a pipe without blocking."""
        descriptor = self._open.of(fd)
        if not descriptor.said and not descriptor.ended:
            raise BlockingIOError(11, "nothing to read")
        data = bytes(descriptor.said[:size])
        del descriptor.said[:size]
        descriptor.pending = bool(descriptor.said) or descriptor.ended
        self.sync_from_kernel()
        return data

    def take_event(self, fd: int) -> None:
        """Clear a pending event."""
        self._open.of(fd).pending = False

    def close(self, fd: int) -> None:
        """Close a descriptor."""
        self._open.close(fd)

    def children(self) -> list[int]:
        """Return the PIDs of this process's children."""
        return [process.pid for process in self._kernel.children(self)]

    def reap(self, pid: int) -> None:
        """Reap a child if it is a zombie."""
        process = self._kernel.find(pid)
        if process is not None and process.parent is self and not process.alive:
            self._kernel.reap(process)

    # -- the sandboxer's spawner interface ------------------------------------------------------

    def spawn(self, plan: Plan) -> SimChild:
        """Fork an init process and a main process that waits for permission to exec."""
        self._step(GROUP_MADE)
        self.spent_ns += self._kernel.fork_ns()
        init = self._kernel.fork("skerry-init", self, dies_with=self if plan.die_with_parent else None)
        try:
            main = self._kernel.fork(WAITING_NAME, self, init=init, group=_group_of(plan))
        except OSError:
            self._kernel.end(init, FAILED_STATUS << 8, "exit")
            self._kernel.reap(init)
            raise
        self._waiting[main.pid] = main
        report = self._open.add(Descriptor())
        child = SimChild(self, plan, main, init, report, self._pidfd(main), self._pidfd(init))
        main.watchers.append(lambda: self._main_ended(main, report))
        self._step(FORKED)
        return child

    def let_go(self, child: SimChild) -> None:
        """Allow the child to exec its program after a short random delay."""
        self._step(RECORDED)
        self._waiting.pop(child.pid, None)
        env = child.plan.env
        key = f"{env['SKERRY_ALLOCATION']}:{env['SKERRY_EPOCH']}"
        dice = self._dice(f"work:{key}")
        program = program_of(child.plan.command, dice)
        token = env.get("SKERRY_FENCING_TOKEN", "")

        def execute() -> None:
            if not child.main.alive:
                return
            self.sync_to_kernel()
            if program is None:
                self._open.say(child.report, EXEC_MARK + json.dumps({"why": "executing it: No such file"}).encode())
                self._kernel.end(child.main, FAILED_STATUS << 8, "exit")
                return
            self._open.say(child.report, EXEC_MARK)
            workload = Workload(env["SKERRY_ALLOCATION"], int(env["SKERRY_EPOCH"]), token, program)
            workload.command, workload.env = child.plan.command, env
            self._kernel.execute(child.main, workload, child.plan.command[0].rpartition("/")[2][:15])
            self._open.hang_up(child.report)

        self._kernel.timers.after(self.spent_ns + dice.randrange(EXEC_NS_MAX), execute)
        self._step(LET_GO)

    def abandon(self, child: SimChild) -> None:
        """Kill and reap a child that has not exec'd."""
        self._waiting.pop(child.pid, None)
        for process in (child.main, child.init):
            self._kernel.end(process, 9, "kill")
            self._kernel.reap(process)
        for fd in (child.report, child.pidfd, child.init_pidfd):
            self.close(fd)

    # -- used by the cgroup backend and output stub ---------------------------------------------

    def watch_oom(self, name: str) -> int:
        """Return a descriptor that becomes readable on an OOM kill, or -1 if none is needed."""
        group = self._kernel.groups.group(name)
        if self._kernel.traits.oom_groups or group is None:
            return -1
        descriptor = Descriptor()
        fd = self._open.add(descriptor)
        group.watchers.append(lambda: self._open.pend(fd, descriptor))
        return fd

    def plain(self) -> int:
        """Open a dummy descriptor that never becomes readable."""
        return self._open.add(Descriptor())

    # -- internals ------------------------------------------------------------------------------

    def _step(self, step: str) -> None:
        if self._die_at == step:
            self._die_at = ""
            self._on_death()
            raise Died(step)

    def _pidfd(self, process: Process) -> int:
        descriptor = Descriptor(process=process, pending=not process.alive)
        fd = self._open.add(descriptor)
        process.watchers.append(lambda: self._open.pend(fd, descriptor))
        return fd

    def _main_ended(self, main: Process, report: int) -> None:
        """Signal EOF on the report pipe of a process that has exited."""
        self._waiting.pop(main.pid, None)
        self._open.hang_up(report)


class SimChild:
    """A forked workload that is waiting to exec."""

    __slots__ = ("_calls", "init", "init_pid", "init_pidfd", "main", "pid", "pidfd", "plan", "report")

    def __init__(
        self, calls: Syscalls, plan: Plan, main: Process, init: Process, report: int, pidfd: int, init_pidfd: int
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

    def go(self) -> None:
        """Allow the exec."""
        self._calls.let_go(self)

    def abandon(self) -> None:
        """Kill the child before it execs."""
        self._calls.abandon(self)


def _group_of(plan: Plan) -> str:
    """Return the cgroup name, which equals the name of the output directory."""
    return plan.directory.rpartition("/")[2]


def _nothing() -> None:
    """Do nothing."""
