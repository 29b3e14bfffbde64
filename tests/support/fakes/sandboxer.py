"""An in-memory sandboxer that starts no processes, for agent tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

from agents.sandboxer.linux.syscalls import LINUX
from agents.sandboxer.messages import Usage, WorkloadEvent, WorkloadRecord
from agents.sandboxer_client import SandboxerGone, SandboxerRefused
from scheduler.model.agent_protocol import Assignment
from scheduler.model.types import Exit


class MemorySandboxer:
    """The sandboxer state that outlives a connection: records, fences and the sequence number."""

    def __init__(self, incarnation: str = "s1") -> None:
        self.incarnation = incarnation
        self.records: dict[tuple[str, int], WorkloadRecord] = {}
        self.fenced: dict[str, int] = {}
        self.sequence = 0
        self.starts: list[tuple[str, int]] = []
        self.started_under: dict[tuple[str, int], tuple[int, int]] = {}
        self.leases: list[tuple[int, int]] = []
        self.stops: list[tuple[str, int, float]] = []
        self.forgotten: list[tuple[str, int]] = []
        self.refuse: SandboxerRefused | None = None
        self.clients: list[MemoryClient] = []
        self.shut_down = False

    def connect(self) -> MemoryClient:
        client = MemoryClient(self)
        self.clients.append(client)
        return client

    def change(self, allocation: str, epoch: int, state: str, kind: str, how: Exit | None = None) -> WorkloadRecord:
        self.sequence += 1
        record = WorkloadRecord(
            allocation, epoch, 1, "default/web", state, 4242, f"/{allocation}", "", self.sequence, False, 0, 0, how
        )
        self.records[(allocation, epoch)] = record
        for client in self.clients:
            client.tell(WorkloadEvent(kind, self.sequence, record))
        return record

    def exit(self, allocation: str, epoch: int, code: int = 0, reason: str = "exited") -> None:
        self.change(allocation, epoch, "exited", "exited", Exit(code, None, reason, True))

    def crash(self) -> None:
        clients, self.clients = self.clients, []
        for client in clients:
            client.tell(None)


class MemoryClient:
    """One connection, with the methods of SandboxClient that the agent uses."""

    def __init__(self, sandboxer: MemorySandboxer) -> None:
        self._sandboxer_incarnation = sandboxer
        self._events: asyncio.Queue[WorkloadEvent | None] = asyncio.Queue(4000)
        self.incarnation = sandboxer.incarnation
        self.hello: Any = SimpleNamespace(
            incarnation=sandboxer.incarnation, isolation="memory", isolation_why="a test", sequence=sandboxer.sequence,
            boot_id=LINUX.boot_id(), drivers={}, driver_costs={}, driver_packages={}, controllers=None, uid_base=0,
        )  # fmt: skip

    def tell(self, event: WorkloadEvent | None) -> None:
        self._events.put_nowait(event)

    async def renew(self, deadline_ns: int, registration: int) -> None:
        self._sandboxer_incarnation.leases.append((deadline_ns, registration))

    async def start(
        self, assignment: Assignment, *, generation: int = 0, registration: int = 0, launch: object = None
    ) -> WorkloadRecord:
        box, key = self._sandboxer_incarnation, (assignment.allocation, assignment.epoch)
        if box.refuse is not None:
            raise box.refuse
        if box.fenced.get(assignment.allocation, 0) >= assignment.epoch:
            raise SandboxerRefused("stale-epoch", "fenced")
        if key in box.records:
            return box.records[key]
        box.starts.append(key)
        box.started_under[key] = (generation, registration)
        return box.change(*key, "running", "started")

    async def stop(self, allocation: str, epoch: int, grace_s: float | None = None) -> WorkloadRecord | None:
        box = self._sandboxer_incarnation
        box.stops.append((allocation, epoch, grace_s))
        box.fenced[allocation] = max(epoch, box.fenced.get(allocation, 0))
        record = box.records.get((allocation, epoch))
        if record is not None and record.state == "running":
            box.change(allocation, epoch, "exited", "exited", Exit(None, 15, "stopped", True))
        return record

    async def list(self) -> list[WorkloadRecord]:
        return list(self._sandboxer_incarnation.records.values())

    async def usage(self) -> Usage:
        live = [r for r in self._sandboxer_incarnation.records.values() if r.state == "running"]
        return Usage({record.allocation: (1_000_000, 4096, 1) for record in live}, (1_000_000 * len(live), 4096))

    async def forget(self, allocation: str, epoch: int) -> None:
        self._sandboxer_incarnation.forgotten.append((allocation, epoch))

    async def shutdown(self, stop_workloads: bool) -> None:
        box = self._sandboxer_incarnation
        for (allocation, epoch), record in list(box.records.items()):
            if stop_workloads and record.state == "running":
                box.change(allocation, epoch, "exited", "exited", Exit(None, 15, "stopped", True))
        box.shut_down = True
        box.crash()

    async def events(self) -> AsyncIterator[WorkloadEvent]:
        while (event := await self._events.get()) is not None:
            yield event
        raise SandboxerGone("the test closed the connection")

    async def close(self) -> None:
        if self in self._sandboxer_incarnation.clients:
            self._sandboxer_incarnation.clients.remove(self)
