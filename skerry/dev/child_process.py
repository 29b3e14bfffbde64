"""Supervised processes, and the control protocol that kills, stops, starts, pauses and resumes them.

The supervisors of `skerry dev` and of the Compose containers share this code. The protocol is one JSON object per line
in each direction. `skerry.dev.control` has the clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import select
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct

from chaos.backends.leases import Lease, LeaseTable, trace_cluster_fault
from chaos.backends.protocols import MachineFault, ProcessState
from cluster.faults.effects import NodeEffect, NodeEvidence
from cluster.runtime import linux_fds
from cluster.runtime.clock import SystemClock
from cluster.runtime.readiness import READY_FD_VARIABLE
from cluster.runtime.rng import SystemRng
from cluster.telemetry.trace import Tracer, file_tracer, new_incarnation
from skerry.dev.machine import NOT_DISPOSABLE, Machine
from skerry.errors import DevError

LINE_BYTES_MAX = 64 << 10
IDLE_S = 30.0
POLL_S = 0.02
STOP_GRACE_S = 20.0
"""How long a graceful shutdown may take before the process is killed."""
RESTART_TIMEOUT_S = STOP_GRACE_S + 30.0
REFRESH_S = 0.1
DISK_ERROR_RESTART_S = 1.0
FAULT_OPS = ("kill", "terminate", "pause")
_FAULTS_BY_OP = {
    "kill": ("kill", NodeEffect(killed=True)),
    "terminate": ("restart", NodeEffect(stopped=True)),
    "pause": ("pause", NodeEffect(paused=True)),
    "power": ("power", NodeEffect(powered_off=True)),
}
"""The name and the effect with which each operation is traced."""


class Request(Struct, frozen=True, omit_defaults=True):
    """A request to a supervisor.

    Attributes:
        op: kill, terminate and pause begin a fault. end-kill, end-terminate and end-pause end the sender's own fault.
            start ends all faults on the process, and resume all pauses. impair and end-impair begin and end `fault`.
            power and end-power are the kill around a `fault` that cuts the power.
            The others are renew, pids, states and refusals. `skerry dev` also accepts stop.
        name: The process.
        lease: Makes a fault end when the lease expires. On other operations it identifies the holder.
        token: Required over TCP.
        fault: A fault on the process's clock or disk. It needs a lease.
    """

    op: str
    name: str = ""
    lease: Lease | None = None
    token: str = ""
    fault: MachineFault | None = None


class Reply(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A supervisor's reply. It has only the fields that belong to the request's operation.

    Attributes:
        error, hint: Why the request was rejected, unless it is `ok`.
        faults: For states, the active faults, such as ``kill of a1``.
        impaired: For states, the faults on the clock or disk of each process that has any.
        refusals: The `Machine.refusals` of each process.
        evidence: For end-impair.
        others: For stop, the replicas and agents that were started manually and keep running.
    """

    ok: bool
    error: str = ""
    hint: str = ""
    pids: dict[str, int] = {}
    states: dict[str, ProcessState] = {}
    faults: list[str] = []
    impaired: dict[str, list[MachineFault]] = {}
    refusals: dict[str, dict[str, str]] = {}
    evidence: NodeEvidence = NodeEvidence()
    others: list[str] = []


Handler = Callable[[Request], Awaitable[Reply]]


async def serve_requests(
    handler: Handler, token: str | None, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Answer the requests on one connection. Unless `token` is None, each request must carry it."""
    try:
        while line := await asyncio.wait_for(reader.readline(), IDLE_S):
            writer.write(msgspec.json.encode(await _respond(handler, token, line)) + b"\n")
            await asyncio.wait_for(writer.drain(), IDLE_S)
    except (OSError, ValueError):
        pass  # the client disconnected, was idle, or sent an oversized line
    finally:
        writer.close()


async def _respond(handler: Handler, token: str | None, line: bytes) -> Reply:
    try:
        request = msgspec.json.decode(line, type=Request)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return Reply(ok=False, error='send one JSON object a line: {"op": "kill", "name": "n1"}')
    if token is not None and not hmac.compare_digest(request.token.encode(), token.encode()):
        return Reply(ok=False, error="the supervisor rejected the token", hint="pass the cluster's API token")
    try:
        return await handler(request)
    except DevError as error:
        return Reply(ok=False, error=error.message, hint=error.hint)


class Child:
    """One supervised process. Its output is appended to `log`, if any. `launcher` is a prefix for its command.

    With `reports_ready`, the process counts as ready only once it has called `report_ready`.
    """

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        log: Path | None,
        environment: dict[str, str],
        launcher: Sequence[str] = (),
        *,
        reports_ready: bool = False,
        machine: Machine | None = None,
    ) -> None:
        self.name = name
        self.machine = machine or Machine()
        self.paused = False
        self.awaits_restart = False
        """Whether a fault has ended the last run, or is ending it."""
        self._reports_ready = reports_ready
        self._ready_fd = -1
        self._kill_timer: asyncio.TimerHandle | None = None
        self._arguments = tuple(arguments)
        self._launcher = tuple(launcher)
        self._log = log
        self._environment = environment
        self._log_start = 0
        self._process: asyncio.subprocess.Process | None = None
        self._pidfd = -1

    @property
    def pid(self) -> int | None:
        """The PID while the process is running, otherwise None."""
        return self._process.pid if self.running and self._process else None

    @property
    def running(self) -> bool:
        """Whether the process has been started and has not ended."""
        return self._process is not None and self._process.returncode is None

    @property
    def is_ready(self) -> bool:
        """Whether the process is running and has finished starting."""
        if not (self.running and self._reports_ready):
            return self.running
        poll = select.poll()
        poll.register(self._ready_fd, select.POLLIN)
        return bool(poll.poll(0))

    @property
    def state(self) -> ProcessState:
        """The state of the process.

        That is "stopped" if a fault has ended it or is shutting it down, and "exited" if it ended otherwise.
        """
        if not self.running:
            return "stopped" if self.awaits_restart else "exited"
        if self.awaits_restart and not self.paused:
            return "stopped"
        return "paused" if self.paused else "running"

    @property
    def returncode(self) -> int | None:
        """Exit code of the last run, negative for a signal."""
        return self._process.returncode if self._process else None

    @property
    def exited_on_disk_fault(self) -> bool:
        """Whether the last run ended because of an injected disk error."""
        return (self.returncode or 0) > 0 and self.machine.has_recent_error

    async def start(self, pass_fds: Sequence[int] = ()) -> None:
        """Start the process in its own session, so that Ctrl-C reaches only the supervisor."""
        assert not self.running, "a process has one run at a time"
        self.close()
        environment = self._environment | self.machine.prepare_start()
        if self._reports_ready:
            self._ready_fd = os.eventfd(0)
            environment = environment | {READY_FD_VARIABLE: str(self._ready_fd)}
            pass_fds = (*pass_fds, self._ready_fd)
        with self._log.open("ab") if self._log else contextlib.nullcontext() as log:
            self._log_start = log.tell() if log else 0
            self._process = await asyncio.create_subprocess_exec(
                *self._launcher,
                *(self.machine.disk.launcher if self.machine.disk else ()),
                sys.executable,
                "-P",  # a file in the working directory must not stand in for a module
                "-m",
                "skerry",
                *self._arguments,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,
                pass_fds=pass_fds,
            )
        with contextlib.suppress(ProcessLookupError):
            self._pidfd = linux_fds.pidfd_open(self._process.pid)
        self.paused = self.awaits_restart = False

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self.running:
            self.awaits_restart = True
            self.send_signal(signal.SIGKILL)
            await self.wait()

    def set_paused(self, paused: bool) -> None:
        """Send SIGSTOP or SIGCONT."""
        self.paused = paused
        self.send_signal(signal.SIGSTOP if paused else signal.SIGCONT)

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal through the pidfd, if the process is running."""
        if self.running and self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                linux_fds.pidfd_send_signal(self._pidfd, number)

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self._process is not None, "wait() follows start()"
        return await self._process.wait()

    def begin_shutdown(self, grace_s: float) -> None:
        """Send SIGTERM once, and SIGKILL after `grace_s`."""
        if self._kill_timer is None:
            self.send_signal(signal.SIGTERM)
            self._kill_timer = asyncio.get_running_loop().call_later(grace_s, self.send_signal, signal.SIGKILL)

    async def terminate(self, grace_s: float) -> None:
        """Shut the process down, and wait for it to exit."""
        if self.running:
            self.set_paused(False)
            self.begin_shutdown(grace_s)
            await self.wait()

    def close(self) -> None:
        """Release the descriptors and the timer of the last run."""
        for descriptor in (self._pidfd, self._ready_fd):
            if descriptor >= 0:
                os.close(descriptor)
        self._pidfd = self._ready_fd = -1
        if self._kill_timer is not None:
            self._kill_timer.cancel()
            self._kill_timer = None

    def log_tail(self, lines: int = 12) -> str:
        """Return the last lines logged since the most recent start."""
        try:
            text = self._log.read_bytes()[self._log_start :].decode(errors="replace") if self._log else ""
        except OSError:
            return ""
        return "\n".join(text.splitlines()[-lines:])


class _FaultTrace:
    """Traces faults and heals on behalf of their injectors."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._tracer: Tracer | None = None

    def emit(self, kind: str, /, **fields: Any) -> None:
        if self._tracer is None or self._is_pruned(self._tracer):
            self.close()
            incarnation = new_incarnation(SystemRng())
            self._tracer = file_tracer("client", self._directory, SystemClock(), incarnation=incarnation)
        self._tracer.emit(kind, **fields)

    def _is_pruned(self, tracer: Tracer) -> bool:
        """Return whether the file is gone. Each new client deletes the oldest files of other clients."""
        tracer.flush()  # a new tracer creates its file only with its first write
        return self._directory is not None and not any(self._directory.glob(f"client-{tracer.incarnation}.*"))

    def close(self) -> None:
        if self._tracer is not None:
            self._tracer.close()


class _Fault(NamedTuple):
    """One of `FAULT_OPS`, or power, on one process. `holder` is None for a client without leases."""

    name: str
    op: str
    holder: str | None


class ProcessTable:
    """Keeps each process in the state that follows from the faults of all injectors.

    A paused process shuts down only when it is resumed. One that starts during a pause is paused at once.

    Args:
        children: The processes, by name.
        trace: The cluster's trace directory.
        on_change: Called with a description of each operation on a process.
    """

    def __init__(self, children: dict[str, Child], trace: Path | None, on_change: Callable[[str], None]) -> None:
        self._children = children
        self._on_change = on_change
        self._trace = _FaultTrace(trace)
        self._trace.emit("faults-reset", targets=sorted(children))
        self._leases = LeaseTable(self._trace)
        self._faults: dict[_Fault, str] = {}
        """The active faults, each with its ID in the trace."""
        self._exit_watchers: dict[str, asyncio.Task[None]] = {}
        self._machine_watchers: dict[str, asyncio.Task[None]] = {}
        self._lock = asyncio.Lock()
        self._closed = False

    def pids(self) -> dict[str, int]:
        """Return the PIDs of the running processes."""
        return {name: child.pid for name, child in self._children.items() if child.pid is not None}

    def faults(self) -> list[str]:
        """Describe the active faults of all injectors."""
        faults = {f"{fault.op} of {fault.name}" for fault in self._faults}
        for name, child in self._children.items():
            faults.update(f"{fault.kind} of {name}" for fault in child.machine.faults)
        return sorted(faults)

    async def handle(self, request: Request) -> Reply:
        """Carry out one request: a query, the renewal of a lease, or an operation on one process.

        ``power`` and each of `FAULT_OPS` add a fault to the table, and ``end-OP`` removes it. A fault belongs to the
        holder of its lease, so ending it leaves the faults of other injectors in force. ``start`` and ``resume`` heal a
        process by hand, and ``impair`` affects its machine, such as its disk or clock.

        Raises:
            DevError: The process or the operation is unknown, or the operation failed.
        """
        op, name, lease = request.op, request.name, request.lease
        if op == "pids":
            return Reply(ok=True, pids=self.pids())
        if op == "states":
            states = {name: child.state for name, child in self._children.items()}
            impaired = {name: child.machine.faults for name, child in self._children.items() if child.machine.faults}
            return Reply(ok=True, states=states, faults=self.faults(), impaired=impaired)
        if op == "refusals":
            return Reply(ok=True, refusals={name: child.machine.refusals() for name, child in self._children.items()})
        if op == "renew" and lease is not None:
            self._leases.renew(lease.holder)
            return Reply(ok=True)
        if name not in self._children:
            raise DevError(f"there is no process {name!r}", hint=f"one of: {', '.join(self._children)}")

        child = self._children[name]
        if op in ("impair", "end-impair"):
            return await self._handle_machine_fault(child, request)
        fault = _Fault(name, op=op.removeprefix("end-"), holder=lease.holder if lease else None)
        if op in ("start", "resume"):
            await self._heal_by_hand(child, op)
        elif op in (*FAULT_OPS, "power"):
            await self._begin(fault, request)
        elif fault.op in (*FAULT_OPS, "power"):  # the request is end-OP
            self._leases.release(str(fault), fault.holder)
            await self._end(fault)
        else:
            hint = "kill, terminate, start, pause, resume, pids or states"
            raise DevError(f"unknown operation {op!r}", hint=hint)
        return Reply(ok=True)

    async def close(self) -> None:
        """Refuse further operations and drop the leases, so that nothing is restarted during shutdown."""
        async with self._lock:
            self._closed = True
        for watcher in self._machine_watchers.values():
            watcher.cancel()
        for child in self._children.values():
            for fault in child.machine.faults:  # a replica cannot shut down on a hung disk
                await self._end_machine_fault(child, fault.id)
        await self._leases.close()
        self._trace.close()

    async def _handle_machine_fault(self, child: Child, request: Request) -> Reply:
        fault, lease = request.fault, request.lease
        if fault is None or lease is None:
            raise DevError(f"{request.op} needs a fault and a lease")
        if self._closed:
            raise DevError("the supervisor is shutting down")
        key = f"{fault.id}:{child.name}"
        if request.op == "end-impair":
            self._leases.release(key, lease.holder)
            return Reply(ok=True, evidence=await self._end_machine_fault(child, fault.id))
        is_off = _Fault(child.name, "power", lease.holder) in self._faults and not child.running
        if fault.effect.powered_off and not is_off:
            raise DevError(f"cannot apply {fault.kind} to {child.name}: it is not powered off")
        await child.machine.begin(fault)
        trace_cluster_fault(self._trace, key)
        if fault.effect.skews_clock:
            self._trace_fault(key, fault.kind, child.name, fault.effect)
        self._leases.grant(key, lease, lambda: self._end_machine_fault(child, fault.id))
        if child.name not in self._machine_watchers:
            self._machine_watchers[child.name] = asyncio.create_task(self._watch_machine(child))
        self._on_change(f"{fault.kind} of {child.name}")
        return Reply(ok=True)

    def _trace_fault(self, id: str, kind: str, target: str, effect: NodeEffect) -> None:
        self._trace.emit("applied-fault", id=id, kind=kind, target=target, node_effect=msgspec.to_builtins(effect))

    def _remove(self, fault: _Fault) -> None:
        if (id := self._faults.pop(fault, None)) is not None:
            self._trace.emit("applied-heal", id=id, kind=_FAULTS_BY_OP[fault.op][0], target=fault.name)

    async def _end_machine_fault(self, child: Child, id: str) -> NodeEvidence:
        fault = next((fault for fault in child.machine.faults if fault.id == id), None)
        evidence = await child.machine.end(id)
        if fault is not None and fault.effect.skews_clock:
            self._trace.emit("applied-heal", id=f"{id}:{child.name}", kind=fault.kind, target=child.name)
        return evidence

    async def _watch_machine(self, child: Child) -> None:
        """Keep a machine's faults in place, and restart its process after a disk error, as a service manager would."""
        while child.machine.faults or child.machine.has_recent_error:
            child.machine.refresh()
            if child.exited_on_disk_fault and not child.awaits_restart:
                child.awaits_restart = True
                await asyncio.sleep(DISK_ERROR_RESTART_S)
                with contextlib.suppress(DevError):  # the run then finds that the replica has not recovered
                    await self._advance(child)
                self._on_change(f"restart {child.name} after a disk error")
            await asyncio.sleep(REFRESH_S)
        del self._machine_watchers[child.name]

    async def _begin(self, fault: _Fault, request: Request) -> None:
        """Add a fault to the table, and bring its process into the resulting state."""
        child, lease = self._children[fault.name], request.lease
        if fault.op == "power":
            if child.machine.disk is None:
                raise DevError(NOT_DISPOSABLE)
            # A power cut of several replicas must hit them together. Under the lock, each would keep running until
            # the previous one had exited.
            child.awaits_restart = True
            child.send_signal(signal.SIGKILL)
        trace_id = lease.events[-1].id if lease and lease.events else f"{fault.op} of {fault.name}"
        trace_cluster_fault(self._trace, trace_id)
        if fault not in self._faults:
            self._faults[fault] = trace_id
            kind, effect = _FAULTS_BY_OP[fault.op]
            self._trace_fault(trace_id, kind, fault.name, effect)
        if lease is not None:  # the fault then heals by itself if its injector dies
            self._leases.grant(str(fault), lease, lambda: self._end(fault, " (the fault's lease expired)"))
        await self._settle(child, f"{fault.op} {fault.name}")

    async def _end(self, fault: _Fault, reason: str = "") -> None:
        self._remove(fault)
        description = f"end the {fault.op} of {fault.name}{reason}"
        await self._settle(self._children[fault.name], description, start=fault.op != "pause")

    async def _heal_by_hand(self, child: Child, op: str) -> None:
        ended = {fault for fault in self._faults if fault.name == child.name and (op == "start" or fault.op == "pause")}
        for fault in ended:
            self._remove(fault)
        for impairment in child.machine.faults if op == "start" else ():
            await self._end_machine_fault(child, impairment.id)
            self._leases.release(f"{impairment.id}:{child.name}", None)
        await self._settle(child, f"{op} {child.name}", start=op == "start")
        for fault in ended - self._faults.keys():  # only now, because this traces the heals
            self._leases.release(str(fault), None)

    async def _restart_after_exit(self, child: Child) -> None:
        await child.wait()
        del self._exit_watchers[child.name]
        with contextlib.suppress(DevError):  # the end of the pause reports it
            await self._settle(child, f"restart {child.name}")

    async def _settle(self, child: Child, description: str, *, start: bool = False) -> None:
        """Bring a process into the state that its faults require. With `start`, that includes one that has crashed.

        The lock is free while a process starts or shuts down, so that another fault can hit it meanwhile.

        Raises:
            DevError: The process has no fault, but does not become ready.
        """
        if start and not child.running:
            child.awaits_restart = True
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + RESTART_TIMEOUT_S
        try:
            while not await self._advance(child):
                if loop.time() > deadline_s:
                    raise DevError(f"{child.name} is not ready after {RESTART_TIMEOUT_S:g} s", hint="see its log")
                await asyncio.sleep(POLL_S)
        finally:
            self._on_change(f"{description}: {'pid ' + str(child.pid) if child.running else 'not running'}")

    async def _advance(self, child: Child) -> bool:
        """Take the next step towards a process's required state, and return whether none is left."""
        async with self._lock:
            if self._closed:
                raise DevError("the supervisor is shutting down")
            ops = {fault.op for fault in self._faults if fault.name == child.name}
            if "kill" in ops or "power" in ops:
                await child.kill()
                return True
            if child.machine.disk is not None and child.machine.disk.is_busy:
                return False
            child.set_paused("pause" in ops)
            if "terminate" in ops:
                child.awaits_restart = True
                child.begin_shutdown(STOP_GRACE_S)
                return True
            if child.awaits_restart:
                if child.running:  # still shutting down, which a pause can hold up for longer than a request may take
                    if child.paused and child.name not in self._exit_watchers:
                        self._exit_watchers[child.name] = asyncio.create_task(self._restart_after_exit(child))
                    return child.paused
                try:
                    await child.start()
                except OSError as error:
                    raise DevError(f"cannot start {child.name}: {error}") from None
                child.set_paused("pause" in ops)
            if child.exited_on_disk_fault:
                return True  # `_watch_machine` restarts it
            if not (child.running or child.paused):
                message = f"{child.name} did not come back: it exited with code {child.returncode}"
                raise DevError(f"{message}\n{child.log_tail(3)[-2000:]}".strip(), hint="see its log")
            # A hung, full or slow disk may keep the process from becoming ready, so readiness is not awaited then.
            return child.paused or child.is_ready or child.machine.holds_up_start
