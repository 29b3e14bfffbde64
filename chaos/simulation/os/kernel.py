"""A simulated Linux kernel for one boot of a node: processes, signals, zombies, PID reuse and cgroups.

PIDs are reused aggressively, sometimes by unrelated processes, to expose code that trusts a stale PID. As on Linux,
only the pair (PID, start tick) identifies a process.

The kernel records the ground truth as `run` trace events, which checkers compare with the sandboxer's reports:

- ``began``: the program started.
- ``switched``: a migration paused or resumed it.
- ``ended``: its main process exited.
- ``emptied``: its last process exited.
- ``harmed``: an unrelated process was signalled.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from signal import SIGKILL, SIGTERM
from typing import Any, Final, Protocol

from agents.sandboxer.cgroups.base import CgroupBackend, Limits
from agents.sandboxer.events import INCOMING, PAUSED, RESUMING
from agents.sandboxer.linux.syscalls import TICK_NS, ProcessStat
from chaos.simulation.os.programs import FOREVER_NS, IGNORES, MS_NS, OBEYS, Program
from cluster.telemetry.trace import Tracer

CGROUP_ROOT: Final = "/sim"
CPU_SHARE: Final = 10
"""A simulated workload uses 1/CPU_SHARE of a CPU."""

PID_FIRST: Final = 300
PID_MAX: Final = 4_096
FORK_NS: Final = (MS_NS // 2, 2 * MS_NS)
FORK_NS_BUSY: Final = (2 * MS_NS, 100 * MS_NS)
BUSY_PERCENT: Final = 5
REAP_NS_MAX: Final = 5 * MS_NS
REAP_AT_ONCE_PERCENT: Final = 30
PID_REUSE_PERCENT: Final = 30
UNRELATED_LIFETIME_NS: Final = (500 * MS_NS, 10_000 * MS_NS)


class Supervisor(Protocol):
    """The part of a sandboxer's system call layer that the cgroup tree uses."""

    def sync_from_kernel(self) -> None:
        """Order the kernel's past trace events before the sandboxer's future ones."""
        ...

    def sync_to_kernel(self) -> None:
        """Order the sandboxer's past trace events before the kernel's future ones."""
        ...

    def watch_oom(self, name: str) -> int:
        """Return a descriptor that becomes readable on an OOM kill, or -1."""
        ...


@dataclass(slots=True)
class Cgroup:
    """One cgroup."""

    limits: Limits
    identity: bytes
    created_ns: int
    oom_kills: int = 0
    watchers: list[Callable[[], None]] = field(default_factory=list)
    """Callbacks for OOM kills."""


class SimCgroups(CgroupBackend):
    """The cgroup tree of one boot. Implements the sandboxer's cgroup backend and survives sandboxer restarts."""

    kind = "cgroup-sim"

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._groups: dict[str, Cgroup] = {}
        self._lease: bytes | None = None
        self.supervisor: Supervisor | None = None
        """The sandboxer that currently manages these cgroups."""

    def group(self, name: str) -> Cgroup | None:
        """Return the cgroup with this name, if any."""
        return self._groups.get(name)

    def count_oom(self, name: str) -> None:
        """Record an OOM kill in a cgroup and notify its watchers."""
        group = self._groups.get(name)
        if group is not None:
            group.oom_kills += 1
            for watcher in list(group.watchers):
                watcher()

    def prepare(self) -> None:
        """Do nothing: the tree needs no setup."""

    def create(self, name: str, limits: Limits, identity: bytes) -> None:
        """Create a cgroup with its limits and identity attribute."""
        if name in self._groups:
            raise FileExistsError(17, "the group exists", name)
        self._groups[name] = Cgroup(limits, identity, self._kernel.timers.now_ns())

    def join_fds(self, name: str) -> list[int]:
        """Return no descriptors: the simulated spawner derives the cgroup from the launch plan."""
        return []

    def identity(self, name: str) -> bytes | None:
        """Return the identity attribute of a cgroup."""
        group = self._groups.get(name)
        return None if group is None else group.identity

    def write_identity(self, name: str, identity: bytes) -> None:
        """Replace the identity attribute of a cgroup."""
        self._groups[name].identity = identity

    def names(self) -> list[str]:
        """Return all cgroup names, sorted."""
        return sorted(self._groups)

    def members(self, name: str) -> list[int]:
        """Return the PIDs in a cgroup."""
        if self.supervisor is not None:
            self.supervisor.sync_from_kernel()
        return [process.pid for process in self._kernel.members(name)] if name in self._groups else []

    def kill(self, name: str) -> None:
        """Kill every process in a cgroup."""
        if self.supervisor is not None:
            self.supervisor.sync_to_kernel()
        self._kernel.kill_group(name)

    def usage(self, name: str) -> tuple[int, int, int]:
        """Return made-up usage: (CPU nanoseconds, memory bytes, process count)."""
        group = self._groups.get(name)
        if group is None:
            return 0, 0, 0
        age_ns = self._kernel.timers.now_ns() - group.created_ns
        return age_ns // CPU_SHARE, group.limits.memory_bytes // 2, len(self.members(name))

    def oom_kills(self, name: str) -> int:
        """Return the number of OOM kills in a cgroup."""
        group = self._groups.get(name)
        return 0 if group is None else group.oom_kills

    def watch_oom(self, name: str) -> int:
        """Return a descriptor that becomes readable on an OOM kill, or -1."""
        return -1 if self.supervisor is None else self.supervisor.watch_oom(name)

    def remove(self, name: str) -> bool:
        """Remove a cgroup. Return False if it still has processes."""
        if self.members(name):
            return False
        self._groups.pop(name, None)
        return True

    def remove_tree(self) -> bool:
        """Remove the whole tree. Return False if it still has cgroups."""
        if self._groups:
            return False
        self._lease = None
        return True

    def path(self, name: str) -> str:
        """Return the path of a cgroup."""
        return f"{CGROUP_ROOT}/{name}"

    def tree_path(self) -> str:
        """Return the path of the tree's root."""
        return CGROUP_ROOT

    def save_lease(self, lease: bytes) -> None:
        """Store the node's lease on the tree."""
        self._lease = lease

    def load_lease(self) -> bytes | None:
        """Return the stored lease, if any."""
        return self._lease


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


@dataclass(frozen=True, kw_only=True)
class KernelFeatures:
    """Optional kernel features.

    Attributes:
        pidfd_exit_info: Whether a pidfd reports the exit status of a reaped process (PIDFD_INFO_EXIT, Linux 6.15).
        oom_groups: Whether an OOM kill takes the whole cgroup (cgroup v2).
    """

    pidfd_exit_info: bool = True
    oom_groups: bool = False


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
    paused: bool = False
    counter: int = 0
    """The workload's memory state: how often it has written to the external store."""
    began_ns: int = 0
    succeeded_ns: int | None = None
    """When the main process exited with status 0, if it has."""
    is_pod: bool = False
    pod: Workload | None = None
    """The pod that it is a container of. The trace shows it as part of the pod, which is empty only without it."""
    container: str = ""
    """The container's name in that pod, as the sandboxer has it."""


class Kernel:
    """The kernel of one machine, from boot to power-off.

    Args:
        node: The machine's name in the trace.
        boot_id: The identifier of this boot.
        timers: The machine's clock and timers.
        rng: The source of randomness.
        tracer: Records what really ran.
        features: The features that this kernel supports.
        write: Writes to the external store, given (key, token, node, pid).
    """

    def __init__(
        self,
        node: str,
        boot_id: str,
        timers: Timers,
        rng: Random,
        tracer: Tracer,
        features: KernelFeatures,
        write: Callable[[str, str, str, int], object],
    ) -> None:
        self.node = node
        self.boot_id = boot_id
        self.timers = timers
        self.rng = rng
        self.tracer = tracer
        self.features = features
        self.groups = SimCgroups(self)
        self.started: list[Workload] = []
        """Every workload of this boot, in start order."""
        self.tmpfs: dict[object, bytes | None] = {}
        """Files that outlive their process, but not this boot."""
        self._write = write
        self._processes: dict[int, Process] = {}
        self._last_tick: dict[int, int] = {}
        self._next_pid = PID_FIRST
        self._off = False

    # -- process table --------------------------------------------------------------------------

    def fork(self, name: str, parent: object | None, **more: Any) -> Process:
        """Create a process."""
        ticks = self.timers.now_ns() // TICK_NS
        process = Process(self._free_pid(ticks), ticks, name, parent, **more)
        self._processes[process.pid] = process
        self._last_tick[process.pid] = ticks
        return process

    def fork_ns(self) -> int:
        """Draw the duration of a fork. It is occasionally long, as on a busy machine."""
        return self.rng.randrange(*(FORK_NS_BUSY if self.rng.randrange(100) < BUSY_PERCENT else FORK_NS))

    def find(self, pid: int) -> Process | None:
        """Return the live or zombie process with this PID."""
        return self._processes.get(pid)

    def stat(self, pid: int) -> ProcessStat | None:
        """Return the equivalent of /proc/PID/stat."""
        process = self._processes.get(pid)
        if process is None:
            return None
        state, status = ("S", 0) if process.alive else ("Z", process.status)
        return ProcessStat(pid, process.name, state, 1, pid, process.ticks, status)

    def children(self, parent: object) -> list[Process]:
        """Return the children of `parent`, including zombies."""
        return [process for process in self._processes.values() if process.parent is parent]

    def members(self, group: str) -> list[Process]:
        """Return the live processes in a cgroup."""
        return [process for process in self._processes.values() if process.group == group and process.alive]

    def running(self) -> list[Workload]:
        """Return the workloads that still have a process."""
        found: dict[int, Workload] = {}
        for process in self._processes.values():
            if process.workload is not None and process.workload.live_count:
                attempt = process.workload.pod or process.workload
                found[id(attempt)] = attempt
        return list(found.values())

    # -- process lifecycle ----------------------------------------------------------------------

    def execute(self, process: Process, workload: Workload, name: str) -> None:
        """Start a workload's program in `process`, like exec."""
        process.name = name
        process.workload, workload.main = workload, process
        workload.running, workload.live_count = True, 1
        workload.began_ns = self.timers.now_ns()
        self.started.append(workload)
        paused = {"migration": INCOMING} if workload.paused else {}
        address = workload.env.get("SKERRY_IP", "")
        if workload.pod is None:
            self._emit("began", workload, ticks=process.ticks, token=workload.token, address=address, **paused)
        else:
            self._emit("joined", workload)
            workload.pod.live_count += 1
        program = workload.program
        for _ in range(program.helpers):
            self.fork(name, None, init=process.init, group=process.group, workload=workload)
            workload.live_count += 1
        if program.runs_ns < FOREVER_NS:
            self.timers.after(program.runs_ns, lambda: self.terminate(process, program.code << 8, "exit"))
        if program.oom_ns < FOREVER_NS:
            self.timers.after(program.oom_ns, lambda: self._out_of_memory(process))
        if program.effect_ns:
            self._write_periodically(process)

    def set_paused(self, workload: Workload, *, paused: bool) -> None:
        """Pause or resume a workload. A paused one does not write, but can still die."""
        if workload.paused != paused and workload.running:
            workload.paused = paused
            self._emit("switched", workload, migration=PAUSED if paused else RESUMING, counter=workload.counter)

    def signal(self, process: Process, number: int) -> bool:
        """Deliver a signal. Return False if the process was already reaped."""
        if process.reaped:
            return False
        if number and process.alive:
            if process.foreign:
                self.tracer.emit("run", do="harmed", pid=process.pid, name=process.name, signal=int(number))
            self._deliver_signal(process, number)
        return True

    def kill_group(self, group: str) -> None:
        """SIGKILL every process in a cgroup."""
        for process in self.members(group):
            self.terminate(process, int(SIGKILL), "kill")

    def terminate(self, process: Process, status: int, why: str) -> None:
        """Terminate a process. If it is the init of a PID namespace, kill the rest of the namespace."""
        if not process.alive or self._off:
            return
        process.alive = False
        process.status = status
        workload = process.workload
        if workload is not None and workload.running:
            self._on_workload_process_exit(process, workload, status, why)
        for other in list(self._processes.values()):
            if other.init is process and other.alive:
                self.terminate(other, int(SIGKILL), why)
        if process.parent is None:
            self._reap_soon(process)
        for watcher in list(process.watchers):
            watcher()

    def reap(self, process: Process) -> None:
        """Remove a zombie and free its PID."""
        if process.reaped:
            return
        process.reaped = True
        del self._processes[process.pid]
        if process.workload is not None and self.rng.randrange(100) < PID_REUSE_PERCENT:
            self.timers.after(TICK_NS, lambda: self._reuse_pid(process.pid))

    def orphan(self, parent: object) -> None:
        """Reparent the children of a dead process to init, and kill the children that set `PR_SET_PDEATHSIG`."""
        for process in self.children(parent):
            process.parent = None
            if not process.alive:
                self._reap_soon(process)
        for process in list(self._processes.values()):
            if process.alive and process.dies_with is parent:
                self.terminate(process, int(SIGKILL), "parent")

    def power_off(self) -> None:
        """Record the end of all workloads and stop the kernel."""
        for workload in self.running():
            if workload.running:
                self._emit("ended", workload, code=None, signal=None, why="power")
            self._emit("emptied", workload)
        self._off = True

    # -- internals ------------------------------------------------------------------------------

    def _free_pid(self, ticks: int) -> int:
        """Pick either the lowest free PID or the next one. A PID is never used twice within a tick."""
        start = PID_FIRST if self.rng.random() < 0.5 else self._next_pid
        for pid in itertools.chain(range(start, PID_MAX), range(PID_FIRST, start)):
            if pid not in self._processes and self._last_tick.get(pid, -1) < ticks:
                self._next_pid = pid + 1 if pid + 1 < PID_MAX else PID_FIRST
                return pid
        raise OSError(11, "no process id is free")

    def _deliver_signal(self, process: Process, number: int) -> None:
        workload = process.workload
        if number != SIGTERM or workload is None:
            self.terminate(process, int(number), "kill")
            return
        program = workload.program
        if program.term == OBEYS:
            self.timers.after(program.term_ns, lambda: self.terminate(process, 0, "exit"))
        elif program.term != IGNORES:
            self.terminate(process, int(SIGTERM), "kill")

    def _on_workload_process_exit(self, process: Process, workload: Workload, status: int, why: str) -> None:
        workload.live_count -= 1
        if process is workload.main:
            workload.succeeded_ns = None if status else self.timers.now_ns()
            code, number = (status >> 8, None) if status & 0x7F == 0 else (None, status & 0x7F)
            status_fields = {} if workload.is_pod else {"code": code, "signal": number}  # its containers have those
            self._emit("ended", workload, **status_fields, why="oom" if workload.oom_killed else why)
        if workload.live_count == 0 and workload.pod is not None:
            workload.running, workload = False, workload.pod
            workload.live_count -= 1
        if workload.live_count == 0:
            workload.running = False
            self._emit("emptied", workload)

    def _out_of_memory(self, process: Process) -> None:
        workload = process.workload
        if not process.alive or workload is None:
            return
        workload.oom_killed = True
        self.groups.count_oom(process.group)
        if self.features.oom_groups:
            self.kill_group(process.group)
        else:
            self.terminate(process, int(SIGKILL), "oom")

    def _write_periodically(self, process: Process) -> None:
        workload = process.workload
        if not process.alive or workload is None or self._off:
            return
        if not workload.paused:
            workload.counter += 1
            self._write(workload.allocation, workload.token, self.node, process.pid)
        self.timers.after(workload.program.effect_ns, lambda: self._write_periodically(process))

    def _reap_soon(self, process: Process) -> None:
        """Reap an orphan as init would, sometimes before the sandboxer can inspect the zombie."""
        if self.rng.randrange(100) < REAP_AT_ONCE_PERCENT:
            self.reap(process)
            return
        self.timers.after(self.rng.randrange(REAP_NS_MAX), lambda: self.reap(process))

    def _reuse_pid(self, pid: int) -> None:
        """Give the PID of a finished workload to an unrelated process."""
        ticks = self.timers.now_ns() // TICK_NS
        if self._off or pid in self._processes or self._last_tick[pid] >= ticks:
            return
        unrelated = self._processes[pid] = Process(pid, ticks, "stranger", None, foreign=True)
        self._last_tick[pid] = ticks
        self.timers.after(self.rng.randrange(*UNRELATED_LIFETIME_NS), lambda: self.terminate(unrelated, 0, "exit"))

    def _emit(self, do: str, workload: Workload, **fields: Any) -> None:
        pid = workload.main.pid if workload.main is not None else 0
        fields |= {"container": workload.container} if workload.container else {}
        self.tracer.emit("run", do=do, allocation=workload.allocation, epoch=workload.epoch, pid=pid, **fields)
