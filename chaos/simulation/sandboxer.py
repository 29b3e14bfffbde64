"""Run the production sandboxer on a simulated kernel, event loop and journal.

Startup follows the same order as the real entry point. Namespaces, workload traffic and workload output are not
simulated. Every driver runs a plain process, but a node advertises the others only if its profile has their labels.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from random import Random
from typing import Any, Final

from agents.sandboxer import adoption, events, protocol
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.journal import (
    BATCH_MAX,
    LOCK_WAIT_S,
    RESTART_S,
    Contents,
    Record,
    encode_record,
    parse,
    torn_bytes,
)
from agents.sandboxer.messages import SandboxerHello
from agents.sandboxer.runtime import Runtime
from agents.sandboxer.server import RequestHandler
from chaos.simulation.addresses import SimBridge
from chaos.simulation.loop.incarnation import Incarnation
from chaos.simulation.loop.tasks import SimHandle
from chaos.simulation.net.unix_socket import AgentEnd, SocketEnd, connect
from chaos.simulation.os.disk import read_file, replace_file
from chaos.simulation.os.kernel import Kernel
from chaos.simulation.os.syscalls import SimulatedCrash, Syscalls
from chaos.simulation.world import ProcessHost, SimHost, SimProcess
from cluster.protocols import Disk, File
from cluster.telemetry.trace import Tracer
from scheduler.model.containers.drivers import DRIVERS

SANDBOXER_DIRECTORY: Final = "sandboxer"
JOURNAL_LATENCY_NS: Final = 40_000
"""One-way latency between the sandboxer and its journal writer."""

START_S: Final = (0.03, 0.15)
INCARNATION_BYTES: Final = 8


def read_journal(disk: Disk) -> Contents:
    """Read and parse the journal on a simulated disk."""
    return parse(read_file(disk, protocol.JOURNAL_NAME) or b"")


def rewrite_journal(disk: Disk, records: list[Record]) -> None:
    """Atomically replace the journal on a simulated disk."""
    replace_file(disk, protocol.JOURNAL_NAME, b"".join(encode_record(record) for record in records))


class SimJournal:
    """The sandboxer's side of the journal.

    As in production, a child process does the writing. It finishes the records it has received even if the sandboxer
    dies. After a write error it exits and is restarted, and the sandboxer rejects new starts in the meantime.

    Args:
        machine: The machine whose disk holds the journal.
        context: The sandboxer's context.
        durable: Called with the highest durable sequence number.
        failed: Called with the reason when writing fails.
        recovered: Called when writing works again.
    """

    pid = 0

    def __init__(
        self,
        machine: SimHost,
        context: Context,
        *,
        durable: Callable[[int], None],
        failed: Callable[[str], None],
        recovered: Callable[[], None],
    ) -> None:
        self._machine = machine
        self._context = context
        self._on_durable, self._on_failed, self._on_recovered = durable, failed, recovered
        self._unacknowledged: deque[tuple[int, bytes]] = deque()
        self._broken = False
        self._child: JournalWriter | None = None
        self.process: SimProcess | None = None
        """The current or most recent writer process."""

    def append(self, sequence: int, record: Record) -> None:
        """Queue a record for writing."""
        item = (sequence, encode_record(record))
        self._unacknowledged.append(item)
        if self._child is not None:
            self._child.send(item)

    def open(self) -> None:
        """Start a writer and resend all unacknowledged records."""
        child = self._child = JournalWriter(self)
        self.process = self._machine.spawn("journal", child.main)
        for item in self._unacknowledged:
            child.send(item)

    def close(self) -> None:
        """Let the writer exit once it has written everything."""
        if self._child is not None:
            self._child.on_parent_exit()
            self._child = None

    def post(self, child: JournalWriter, kind: str, value: Any) -> None:
        """Deliver a message from the writer to the sandboxer after the IPC latency."""
        loop = self._machine.world.loop
        loop.at(loop.now + JOURNAL_LATENCY_NS, self._on_message, child, kind, value, context=self._context)

    def _on_message(self, child: JournalWriter, kind: str, value: Any) -> None:
        if child is not self._child:
            return
        if kind == "durable":
            while self._unacknowledged and self._unacknowledged[0][0] <= value:
                self._unacknowledged.popleft()
            self._on_durable(value)
        elif kind == "ready" and self._broken:
            self._broken = False
            self._on_recovered()
        elif kind == "failed":
            self._child = None
            if not self._broken:
                self._broken = True
                self._on_failed(value)
            self._machine.world.loop.call_later(RESTART_S, self._reopen, context=self._context)

    def _reopen(self) -> None:
        if self._child is None:
            self.open()


class JournalWriter:
    """One incarnation of the journal writer process."""

    def __init__(self, parent: SimJournal) -> None:
        self._parent = parent
        self._queue: deque[tuple[int, bytes]] = deque()
        self._parent_gone = False
        self._file: File | None = None
        self._size = 0
        self._busy = False
        self._host: ProcessHost
        self._worker: Any = None
        self._done: Any = None

    async def main(self, host: ProcessHost) -> None:
        """Write records until the sandboxer exits."""
        self._host = host
        self._done = host.machine.world.loop.create_future()
        self._worker = host.threads.worker("journal", self._write, lambda: None)
        self._worker.start()
        self._worker.submit(True)
        self._busy = True
        await self._done

    def send(self, item: tuple[int, bytes]) -> None:
        """Queue a record. It is written even if the sandboxer dies."""
        self._queue.append(item)
        self._advance()

    def on_parent_exit(self) -> None:
        """Write the remaining records and exit."""
        self._parent_gone = True
        self._advance()

    def _advance(self) -> None:
        if self._worker is None or self._busy or self._done.done():
            return
        if self._queue:
            self._busy = True
            self._worker.submit(False)
        elif self._parent_gone:
            self._end()

    def _write(self, first: bool) -> None:
        """Open the file or write one batch, in the writer's thread."""
        self._busy = False
        try:
            if first:
                self._open()
            elif self._queue:
                self._batch()
        except OSError as error:
            self._parent.post(self, "failed", str(error))
            self._queue.clear()
            self._end()
            return
        self._advance()

    def _open(self) -> None:
        disk = self._host.disk(SANDBOXER_DIRECTORY)
        data = read_file(disk, protocol.JOURNAL_NAME) or b""
        if torn := torn_bytes(data):
            replace_file(disk, protocol.JOURNAL_NAME, data[:-torn])
        self._file = disk.open(protocol.JOURNAL_NAME, create=True)
        disk.sync_directory()
        self._size = self._file.size()
        self._parent.post(self, "ready", None)

    def _batch(self) -> None:
        assert self._file is not None, "opened first"
        batch = [self._queue.popleft() for _ in range(min(BATCH_MAX, len(self._queue)))]
        data = b"".join(line for _, line in batch)
        self._file.write_at(self._size, data)
        self._size += len(data)
        self._file.sync()
        self._parent.post(self, "durable", batch[-1][0])

    def _end(self) -> None:
        if not self._done.done():
            self._done.set_result(None)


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
    check_s = 0.25

    def __init__(self, calls: Syscalls) -> None:
        self._calls = calls

    def path(self, name: str) -> str:
        """Return the output directory of an attempt."""
        return f"/{protocol.OUTPUT_DIRECTORY}/{name}"

    def work_dir(self, name: str) -> str:
        """Return the working directory of an attempt."""
        return self.path(name)

    def open(self, name: str, uid: int, gid: int) -> tuple[int, int]:
        """Return dummy descriptors for stdout and stderr."""
        return self._calls.open_dummy(), self._calls.open_dummy()

    def oom_kills(self, name: str) -> int:
        """Return 0: only cgroups limit memory here."""
        return 0

    def flushed(self, name: str) -> bool:
        """Return True: simulated workloads have no output."""
        return True

    def watch(self, name: str) -> None:
        """Do nothing."""

    def unwatch(self, name: str) -> None:
        """Do nothing."""

    def discard(self, name: str) -> None:
        """Do nothing."""

    def begin_run(self, name: str, restarts: int) -> None:
        """Do nothing."""

    def check(self) -> None:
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


class SimSandboxer:
    """One incarnation of a node's sandboxer. `ready` resolves once it accepts clients."""

    def __init__(
        self, node: str, cluster: str, kernel: Kernel, previous_writer: SimProcess | None, rng: Random
    ) -> None:
        self.node = node
        self.cluster = cluster
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.process: SimProcess
        self.journal: SimJournal | None = None
        self._kernel = kernel
        self._previous_writer = previous_writer
        self._rng = rng
        self._queue: deque[Callable[[], None]] = deque()
        """Callbacks queued while the current step is still consuming virtual time."""
        self._clients: dict[int, SocketEnd] = {}
        self._next_client = 1
        self._context: Context
        self._incarnation: Incarnation
        self._calls: Syscalls | None = None
        self._handler: RequestHandler
        self._tracer: SandboxTracer

    # -- process lifecycle ----------------------------------------------------------------------

    async def main(self, host: ProcessHost) -> None:
        """Run until asked to shut down."""
        self._context, self._incarnation = copy_context(), host.incarnation
        await asyncio.sleep(self._rng.uniform(*START_S))
        await self._wait_for_previous_writer()
        try:
            self._begin(host)
        except SimulatedCrash:
            return
        self.ready.set_result(None)
        await self._finished

    async def _wait_for_previous_writer(self) -> None:
        """Wait for the previous sandboxer's journal writer to exit and release its file lock."""
        if self._previous_writer is not None:
            await asyncio.wait({self._previous_writer.exited}, timeout=LOCK_WAIT_S)
            if not self._previous_writer.exited.done():
                raise OSError("the journal is still being written by another process")

    def _begin(self, host: ProcessHost) -> None:
        kernel = self._kernel
        self._finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        incarnation = host.rng.token(INCARNATION_BYTES).hex()
        tracer = host.tracer(self.node, "sim", roll_bytes=0, heartbeat_sample=0, meta={"process": "sandboxer"})
        self._tracer = SandboxTracer(tracer)
        calls = self._calls = Syscalls(kernel, self._defer, tracer, host.machine.world.stream)
        kernel.groups.supervisor = calls
        self._incarnation.sockets[self] = None
        disk = host.disk(SANDBOXER_DIRECTORY)
        recovery = adoption.recover(kernel.groups, read_journal(disk).records, calls)
        rewrite_journal(disk, recovery.records)
        loop = SandboxerLoop(host, self._context, self._enqueue, calls)
        self.journal = SimJournal(
            host.machine,
            self._context,
            durable=lambda sequence: self._dispatch(events.Journaled(sequence)),
            failed=lambda why: self._dispatch(events.JournalFailed(why)),
            recovered=lambda: self._dispatch(events.JournalRecovered()),
        )
        core = SandboxCore(recovery.state, loop.now_ns())
        self._handler = RequestHandler(loop, core, self._hello(incarnation), self._send)
        self._runtime = Runtime(
            loop=loop,
            core=core,
            backend=kernel.groups,
            journal=self.journal,
            outputs=NullOutputs(calls),
            tracer=self._tracer,
            network=SimBridge(),
            kernel=calls,
            drivers=dict.fromkeys(DRIVERS, calls),
            environment={"SKERRY_NODE": self.node, "SKERRY_CLUSTER": self.cluster},
            uid_base=0,
            recovery=recovery,
            notify=self._handler.notify,
        )
        self.journal.open()
        self._handler.attach(self._runtime, self._finish)
        self._runtime.start()
        self._watchdog = host.watchdog("sandboxer", tracer)
        self._watchdog.start(on_thaw=self._runtime.note_freeze)

    def _hello(self, incarnation: str) -> SandboxerHello:
        return SandboxerHello(
            protocol=protocol.PROTOCOL_VERSION,
            drivers={"process": ""},
            incarnation=incarnation,
            pid=1,
            boot_id=self._kernel.boot_id,
            node=self.node,
            cluster=self.cluster,
            isolation="simulated",
            isolation_why="",
            sequence=0,
        )

    def _finish(self, finish: events.Finish) -> None:
        self._watchdog.stop()
        groups = self._kernel.groups
        if finish.clean:
            for name in groups.names():
                groups.remove(name)
            groups.remove_tree()
        for caller in finish.callers:
            self._handler.respond(caller, {})
        for end in tuple(self._clients.values()):
            end.close()
        if not self._finished.done():
            self._finished.set_result(None)

    def on_process_exit(self) -> None:
        """Release the dead sandboxer's descriptors and let its journal writer finish."""
        if self._calls is not None:
            self._calls.die()
        if self.journal is not None:
            self.journal.close()

    def on_power_loss(self) -> None:
        """Do nothing: the kernel and the journal writer are gone too."""

    # -- clients ----------------------------------------------------------------------------------

    def accept(self, agent: Context) -> AgentEnd:
        """Connect an agent."""
        loop = self.process.host.world.loop
        agent_end, sandboxer_end, incoming = connect(loop, self._rng, agent=agent, sandboxer=self._context)
        number, self._next_client = self._next_client, self._next_client + 1
        self._clients[number] = sandboxer_end
        incoming.deliver = lambda message: self._enqueue(lambda: self._on_client_message(number, message))
        return agent_end

    def _on_client_message(self, number: int, message: dict[str, Any] | None) -> None:
        if message is None:
            self._drop(number)
            return
        if number not in self._clients:
            return
        self._tracer.observe(message.get("lc"), message.get("hlc"))
        try:
            self._handler.handle(number, message)
        except protocol.ProtocolError:
            self._drop(number)

    def _drop(self, number: int) -> None:
        end = self._clients.pop(number, None)
        if end is not None:
            end.close()
            self._handler.on_disconnect(number)

    def _send(self, number: int, message: dict[str, Any]) -> None:
        end = self._clients.get(number)
        if end is not None:
            message["lc"], message["hlc"] = self._tracer.tick()
            end.send(message)

    # -- steps and crash points -----------------------------------------------------------------

    def die_at(self, step: str) -> None:
        """Crash at the next crash point with this name."""
        assert self._calls is not None, "the sandboxer is not running"
        self._calls.die_at(step, self.process.crash)

    def disarm(self) -> None:
        """Undo `die_at`."""
        if self._calls is not None:
            self._calls.disarm()

    def _defer(self, callback: Callable[[], None]) -> None:
        self.process.host.world.loop.call_soon(self._enqueue, callback, context=self._context)

    def _enqueue(self, callback: Callable[[], None]) -> None:
        """Run a callback once the previous step has finished. Every step of the sandboxer goes through here."""
        self._queue.append(callback)
        if len(self._queue) == 1:
            self._run_steps()

    def _run_steps(self) -> None:
        """Run queued steps until one consumes virtual time or the process dies."""
        calls = self._calls
        assert calls is not None, "the sandboxer has not started"
        while self._queue and not self._incarnation.dead:
            try:
                self._queue[0]()
            except SimulatedCrash:
                return
            except Exception:
                self.process.crash()  # an uncaught exception also kills a real sandboxer
                raise
            spent_ns, calls.spent_ns = calls.spent_ns, 0
            if spent_ns:
                self._continue_after(spent_ns)
                return
            self._queue.popleft()

    def _continue_after(self, spent_ns: int) -> None:
        host = self.process.host

        def resume() -> None:
            self._queue.popleft()
            self._run_steps()

        loop = host.world.loop
        loop.at(loop.now + host.clock.true_delay_ns(spent_ns), resume, context=self._context)

    def _dispatch(self, event: events.Event) -> None:
        self._enqueue(lambda: self._runtime.dispatch(event))
