"""Run the production sandboxer on a simulated kernel, event loop and journal.

Startup follows the same order as the real entry point. Namespaces, workload networking and workload output are not
simulated.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from random import Random
from typing import Any, Final

from agents.sandboxer import adoption, protocol
from agents.sandboxer import events as ev
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.journal_file import LOCK_WAIT_S
from agents.sandboxer.requests import RequestHandler
from agents.sandboxer.runtime import Runtime
from chaos.sim.host import SimProcess, ProcessHost
from chaos.sim.journal import SANDBOXER_DIRECTORY, SimJournal, read_journal, rewrite_journal
from chaos.sim.kernel import Kernel
from chaos.sim.lives import Incarnation
from chaos.sim.local_socket import AgentEnd, SocketEnd, connect
from chaos.sim.sandbox_parts import HostNetwork, SandboxerLoop, NullOutputs, SandboxTracer
from chaos.sim.syscalls import SimulatedCrash, Syscalls

START_S: Final = (0.03, 0.15)
INCARNATION_BYTES: Final = 8


class SimSandboxer:
    """One incarnation of a node's sandboxer. `main` is its entry point, and `ready` resolves once it accepts
    clients.
    """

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
        self._desk: RequestHandler
        self._tracer: SandboxTracer
        self._ended = False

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
        recall = adoption.recover(kernel.groups, read_journal(disk).records, calls)
        rewrite_journal(disk, recall.records)
        loop = SandboxerLoop(host, self._context, self._enqueue, calls)
        self.journal = SimJournal(
            host.machine,
            self._context,
            durable=lambda sequence: self._dispatch(ev.Journaled(sequence)),
            failed=lambda why: self._dispatch(ev.JournalFailed(why)),
            recovered=lambda: self._dispatch(ev.JournalRecovered()),
        )
        core = SandboxCore(recall.state, loop.now_ns())
        self._desk = RequestHandler(loop, core, self._hello(incarnation), self._send)
        self._runtime = Runtime(
            loop=loop,
            core=core,
            backend=kernel.groups,
            journal=self.journal,
            outputs=NullOutputs(calls),
            tracer=self._tracer,
            network=HostNetwork(),
            kernel=calls,
            spawner=calls,
            environment={"SKERRY_NODE": self.node, "SKERRY_CLUSTER": self.cluster},
            uid_allocator=None,
            recovery=recall,
            notify=self._desk.notify,
        )
        self.journal.open()
        self._desk.attach(self._runtime, self._finish)
        self._runtime.start()

    def _hello(self, incarnation: str) -> dict[str, Any]:
        return {
            "protocol": protocol.PROTOCOL_VERSION,
            "incarnation": incarnation,
            "pid": 1,
            "boot_id": self._kernel.boot_id,
            "node": self.node,
            "cluster": self.cluster,
            "isolation": "simulated",
            "isolation_why": "",
        }

    def _finish(self, finish: ev.Finish) -> None:
        groups = self._kernel.groups
        if finish.clean:
            for name in groups.names():
                groups.remove(name)
            groups.remove_tree()
        for caller in finish.callers:
            self._desk.respond(caller, {})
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
            self._desk.handle(number, message)
        except protocol.ProtocolError:
            self._drop(number)

    def _drop(self, number: int) -> None:
        end = self._clients.pop(number, None)
        if end is not None:
            end.close()
            self._desk.on_disconnect(number)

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

    def _dispatch(self, event: ev.Event) -> None:
        self._enqueue(lambda: self._runtime.dispatch(event))
