"""The sync gate: the process that lets a node's intercepted syncs through, delays them or fails them.

It is a detached process, because a filter cannot be removed, and its calls fail with ENOSYS once nobody listens. So
the gate must outlive agents and sandboxers, and it ends each fault at its lease's deadline by itself. It also keeps
a workload that syncs all the time from delaying the sandboxer's fencing.

It runs in the agent's data directory, and exits when it has no agent, no workload and no fault.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import sys
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final

import msgspec

from agents.faults.syncs import aio
from agents.faults.syncs.calls import Call, Listener
from agents.faults.syncs.protocol import (
    CONTROL_SOCKET,
    LINE_BYTES_MAX,
    LISTENER_SOCKET,
    Failure,
    HeldSync,
    Request,
    Response,
    Rule,
)
from agents.sandboxer.linux import syscalls
from agents.sandboxer.linux.sync_filter import Role
from agents.sandboxer.protocol import split_name
from cluster.runtime.compat import patch_asyncio_timeout

HELD_MAX: Final = 1024
"""The most calls of one filter that wait. Further ones pass, and the fault is then reported as bypassed.

While syncs are counted, none may pass, so only the workload's number of threads limits them.
"""
CONTAINERS_KEPT: Final = 8192
FAILURES_KEPT: Final = 4096
FAILURE_INTERVAL_S: Final = 0.5
CHECK_S: Final = 0.25
_NAME_BYTES_MAX: Final = 4096


@dataclass(slots=True)
class _Hold:
    """The call that reached a rule's `holds_from`, and its arrival on the loop's clock."""

    sync: HeldSync
    source: _Source
    call: Call
    arrived_s: float


@dataclass(slots=True)
class _Fault:
    rule: Rule
    deadline_s: float = 0.0
    calls: Counter[str] = field(default_factory=Counter)
    bypasses: dict[str, str] = field(default_factory=dict)
    hold: _Hold | None = None


@dataclass(slots=True)
class _Source:
    """The processes that share one filter."""

    listener: Listener
    container: str
    role: Role
    held: deque[tuple[float, Call]] = field(default_factory=deque)
    """The waiting calls with their arrival times, oldest first."""
    timer: asyncio.TimerHandle | None = None
    last_failure_s: float = 0.0
    last_interruption_s: float = 0.0

    @property
    def allocation(self) -> str:
        return split_name(self.container)[0]


class Gate:
    """Answer calls by the faults that cover them now: delays add up, a hang outlasts them, and an error comes last."""

    def __init__(self, control: socket.socket, listeners: socket.socket) -> None:
        self._control = control
        self._listeners = listeners
        self._loop = asyncio.get_running_loop()
        self._faults: dict[str, _Fault] = {}
        self._sources: dict[int, _Source] = {}
        self._failures: deque[Failure] = deque(maxlen=FAILURES_KEPT)
        self._containers: deque[str] = deque(maxlen=CONTAINERS_KEPT)
        """Includes those that have exited, because the sandboxer notices an exit later than the gate."""
        self._agents = 0

    async def run(self) -> None:
        """Serve until nothing needs the gate."""
        self._listeners.setblocking(False)
        self._loop.add_reader(self._listeners, self._add_sources)
        await asyncio.start_unix_server(self._serve_agent, sock=self._control, limit=LINE_BYTES_MAX)
        idle_checks = 0
        while idle_checks < 3:  # accepting a connection takes several turns of the loop
            await asyncio.sleep(CHECK_S)
            now_s = self._loop.time()
            self._faults = {fault_id: fault for fault_id, fault in self._faults.items() if fault.deadline_s > now_s}
            self._review_held_calls()
            for source in list(self._sources.values()):
                self._receive(source)  # a withdrawn call does not wake the loop
            idle_checks = 0 if self._agents or self._sources or self._faults else idle_checks + 1

    async def _serve_agent(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._agents += 1
        try:
            with contextlib.suppress(OSError, msgspec.MsgspecError), contextlib.closing(writer):
                async for line in reader:
                    writer.write(msgspec.json.encode(self._respond(msgspec.json.decode(line, type=Request))) + b"\n")
                    await writer.drain()
        finally:
            self._agents -= 1

    def _respond(self, request: Request) -> Response:
        self._add_sources()
        earlier = fault = self._faults.pop(request.fault_id, None)
        if request.rule is not None:
            fault = self._faults[request.fault_id] = earlier or self._begin(request.rule)
            fault.rule, fault.deadline_s = request.rule, self._loop.time() + request.rule.ttl_ms / 1000
        self._review_held_calls()
        failures = tuple(self._failures)
        self._failures.clear()
        containers = frozenset(self._containers)
        if fault is None:
            held = {fault_id: _held_sync(other.hold) for fault_id, other in self._faults.items() if other.hold}
            return Response(containers, failures, held=held)
        return Response(containers, failures, earlier is not None, dict(fault.calls), fault.bypasses)

    def _begin(self, rule: Rule) -> _Fault:
        """Return a new fault. A delay or hang also affects the calls that another fault is holding."""
        fault = _Fault(rule)
        if rule.holds_from:
            return fault
        for source in self._sources.values():
            if source.held and source.allocation in rule.allocations and not rule.fails:
                fault.calls[source.allocation] += len(source.held)
        return fault

    def _add_sources(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while True:
                message, (fd,), _, _ = socket.recv_fds(self._listeners, _NAME_BYTES_MAX, 1)
                container, role = msgspec.json.decode(message, type=tuple[str, Role])
                self._sources[fd] = _Source(Listener(fd, has_latch=role != "command"), container, role)
                self._loop.add_reader(fd, self._receive, self._sources[fd])
                if role != "command" and container not in self._containers:
                    self._containers.append(container)

    def _remove_source(self, source: _Source) -> None:
        if source.timer is not None:
            source.timer.cancel()
        source.held.clear()
        self._loop.remove_reader(source.listener.fd)
        del self._sources[source.listener.fd]
        self._loop.run_in_executor(None, source.listener.close)

    def _faults_of(self, source: _Source) -> list[_Fault]:
        return [fault for fault in self._faults.values() if source.allocation in fault.rule.allocations]

    def _receive(self, source: _Source) -> None:
        try:
            call = source.listener.receive()
        except EOFError:
            self._remove_source(source)
            return
        finally:
            self._record_interruption(source)
        if call is None:
            return
        faults = self._faults_of(source)
        if not faults or _is_from_runtime(source, call) or not call.reaches_disk():
            source.listener.answer(call)
        elif call.name == "io_submit":
            how = aio.find_sync(call.thread, *call.arguments[1:3])
            _let_bypass(source, call, faults if how else [], how)
        elif call.opens_file:
            _let_bypass(source, call, faults, "opened a file with O_DSYNC or O_SYNC")
        elif len(source.held) >= HELD_MAX and not any(fault.rule.holds_from for fault in faults):
            _let_bypass(source, call, faults, f"had more than {HELD_MAX} syncs waiting")
        else:
            arrived_s = self._loop.time()
            for fault in faults:
                if not fault.rule.fails:
                    fault.calls[source.allocation] += 1
                    if fault.hold is None and fault.calls[source.allocation] == fault.rule.holds_from:
                        sync = HeldSync(source.allocation, call.describe(), time.time())
                        fault.hold = _Hold(sync, source, call, arrived_s)
            source.held.append((arrived_s, call))
            self._answer_due_calls(source)

    def _record_interruption(self, source: _Source) -> None:
        at_s = source.listener.interrupted_s
        if source.role != "command" and abs(at_s - source.last_interruption_s) >= FAILURE_INTERVAL_S:
            source.last_interruption_s = at_s
            self._failures.append(Failure(source.container, at_s, is_interruption=True))

    def _review_held_calls(self) -> None:
        for source in self._sources.values():
            if source.held:
                source.held = deque((at_s, call) for at_s, call in source.held if source.listener.is_waiting(call))
                self._answer_due_calls(source)

    def _answer_due_calls(self, source: _Source) -> None:
        if source.timer is not None:
            source.timer.cancel()
        faults = self._faults_of(source)
        if any(fault.rule.hangs for fault in faults):
            return
        latency_s = sum(fault.rule.latency_ms for fault in faults) / 1000
        holds = [fault.hold for fault in faults if fault.hold and fault.hold.sync.allocation == source.allocation]
        while source.held:
            arrived_s, call = source.held[0]
            if any(arrived_s >= hold.arrived_s for hold in holds):
                return
            if arrived_s + latency_s > self._loop.time():
                source.timer = self._loop.call_at(arrived_s + latency_s, self._answer_due_calls, source)
                return
            source.held.popleft()
            self._answer(source, call, [fault for fault in faults if fault.rule.fails])

    def _answer(self, source: _Source, call: Call, failing: list[_Fault]) -> None:
        now_s = time.time()  # before the answer, and so before any exit that it causes
        if not failing:
            source.listener.answer(call)
        elif call.name == "sync":
            _let_bypass(source, call, failing, "called sync(), which cannot report an error")
        elif source.listener.answer(call, errno.EIO):
            for fault in failing:
                fault.calls[source.allocation] += 1
            if source.role != "command" and abs(now_s - source.last_failure_s) >= FAILURE_INTERVAL_S:
                source.last_failure_s = now_s
                self._failures.append(Failure(source.container, now_s))


def _held_sync(hold: _Hold) -> HeldSync:
    is_waiting = any(call is hold.call for _, call in hold.source.held)
    return msgspec.structs.replace(hold.sync, is_waiting=is_waiting)


def _is_from_runtime(source: _Source, call: Call) -> bool:
    """Return whether runc made the call. It has the filter only to pass it on, and writes its PID file with O_SYNC."""
    return source.role == "runtime" and not syscalls.in_other_pid_namespace(call.thread)


def _let_bypass(source: _Source, call: Call, faults: list[_Fault], how: str) -> None:
    for fault in faults:
        fault.bypasses[source.allocation] = how
    source.listener.answer(call)


async def main(control_fd: int, listeners_fd: int) -> None:
    """Serve on the sockets that the agent has bound."""
    syscalls.set_name("skerry-syncs")
    await Gate(socket.socket(fileno=control_fd), socket.socket(fileno=listeners_fd)).run()
    for name in (LISTENER_SOCKET, CONTROL_SOCKET):  # a socket that is left behind tells an agent of a crash
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)


if __name__ == "__main__":
    patch_asyncio_timeout()
    asyncio.run(main(*map(int, sys.argv[1:])))
