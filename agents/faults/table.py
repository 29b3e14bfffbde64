"""The leased faults of one node.

A fault lives only in the agent's memory. The kernel or the sandboxer ends it at the lease's deadline if the agent dies,
and the harness puts it again at its next renewal if the agent restarts.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final

import structlog
from msgspec import structs

from agents.errors import FaultFailed, FaultHealed
from agents.faults.packets import PacketFaults
from agents.faults.protocol import DiskProof, FaultReport, LeasedFault, ProcessFault
from agents.health.monitor import health_of
from agents.prestart.hooks import Launch
from agents.sandboxer import events, stop_reasons
from agents.sandboxer.cgroups.base import processes
from agents.sandboxer.cgroups.detect import NoCgroups
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.protocol import split_name
from agents.sandboxer_client import SandboxClient, SandboxerGone, SandboxerRefused
from cluster.errors import BadRequest, SkerryError
from cluster.faults.effects import Pair
from scheduler.model.agent_protocol import Key

log = structlog.get_logger(__name__)

FAULTS_MAX: Final = 64
HEALED_KEPT: Final = 1024
CHECK_S: Final = 0.25
HOLD_POLL_S: Final = 0.05


@dataclass(slots=True)
class _Entry:
    fault: LeasedFault
    is_late: bool
    """Whether this agent got the fault only with a renewal. Whatever the fault finds running has then escaped it."""
    deadline_s: float = 0.0
    lapsed: bool = False
    touched: dict[Key, int] = field(default_factory=dict)
    disks: dict[str, DiskProof] = field(default_factory=dict)
    traced_namespaces: set[str] = field(default_factory=set)

    def holds(self, name: str) -> bool:
        return self.fault.processes is not None and self.fault.processes.kind != "disk" and self.covers(name)

    def covers(self, name: str) -> bool:
        allocation, held = split_name(name)[0], self.fault.processes
        return held is not None and (allocation in held.allocations or self._covers_job(allocation))

    def awaits_announcement(self, launch: Launch) -> bool:
        allocation, address = split_name(launch.assignment.allocation)[0], launch.spec.get("address")
        if self.fault.network is None or not address:
            return False
        is_covered = allocation in self.fault.network.addresses or self._covers_job(allocation)
        return is_covered and (allocation, address) not in self.fault.announced

    def _covers_job(self, allocation: str) -> bool:
        return any(fnmatchcase(allocation.rpartition(".")[0], pattern) for pattern in self.fault.jobs)

    def report(self, packets: dict[Pair, int]) -> FaultReport:
        counts: dict[str, int] = {}
        for (name, _), count in self.touched.items():
            allocation = split_name(name)[0]
            counts[allocation] = counts.get(allocation, 0) + count
        return FaultReport(tuple(packets.items()), counts, self.lapsed, self.disks)


class FaultTable:
    """The node's faults by ID. It is also the last prestart hook, which holds back the allocations of a fault.

    `sandboxer` returns the current connection to the sandboxer, or raises SandboxerGone.
    """

    def __init__(
        self, packets: PacketFaults, sandboxer: Callable[[], SandboxClient], emit: Callable[..., object]
    ) -> None:
        self.sandboxer = sandboxer
        self._packets = packets
        self._emit = emit
        self._entries: dict[str, _Entry] = {}
        self._healed: dict[str, None] = {}
        """A renewal that was delayed, or that comes from another harness, must not bring a healed fault back."""
        self._lock = asyncio.Lock()
        self._added = asyncio.Event()

    def faults(self) -> dict[str, LeasedFault]:
        """Return the faults that are in effect."""
        return {fault_id: entry.fault for fault_id, entry in self._entries.items()}

    def uninterrupted(self, fault_id: str) -> ProcessFault | None:
        """Return a fault on allocations if this agent has had it ever since its injection."""
        entry = self._entries.get(fault_id)
        return None if entry is None or entry.is_late else entry.fault.processes

    def with_full_disks(self) -> set[str]:
        """Return the allocations whose disks must be full."""
        faults = (entry.fault.processes for entry in self._entries.values())
        return {name for fault in faults if fault and fault.effect.disk_full for name in fault.allocations}

    async def put(self, fault_id: str, fault: LeasedFault) -> FaultReport:
        """Inject or renew a fault. Raises SkerryError; the caller then removes the fault or puts it again."""
        async with self._lock:
            if fault_id in self._healed:
                raise FaultHealed(f"fault {fault.name} has been healed", hint="inject it with a new ID")
            entry = self._entries.get(fault_id)
            if entry is None:
                if len(self._entries) >= FAULTS_MAX:
                    raise FaultFailed(f"the node already has {FAULTS_MAX} faults", hint="heal some of them")
                entry = self._entries[fault_id] = _Entry(fault, fault.is_renewal)
                entry.lapsed = fault.is_renewal and (fault.processes is None or fault.processes.kind == "disk")
                log.warning("chaos fault injected", fault=fault.name, id=fault_id)
            elif entry.fault.processes != fault.processes:
                raise BadRequest(f"a renewal of fault {fault.name} has other allocations", hint="use a new ID")
            entry.fault, entry.deadline_s = fault, time.monotonic() + fault.ttl_ms / 1000
            self._added.set()
            namespaces = fault.namespaces()
            self._trace(fault, "affects", namespaces - entry.traced_namespaces)
            entry.traced_namespaces = namespaces
            try:
                if fault.network is None:
                    await self._enforce()
                    return entry.report({})
                await self._packets.put(fault_id, fault.network, fault.ttl_ms)
                return entry.report(await self._packets.counters(fault_id))
            except (OSError, ValueError) as error:
                entry.lapsed = True
                raise FaultFailed(str(error), hint="see the agent's log") from None

    async def remove(self, fault_id: str, *, by_hand: bool = False) -> FaultReport:
        """Heal a fault for good, even an unknown one. Raises SkerryError."""
        async with self._lock:
            self._healed[fault_id] = None
            if len(self._healed) > HEALED_KEPT:
                del self._healed[next(iter(self._healed))]
            return await self._end(fault_id, "by-hand" if by_hand else "")

    async def run(self) -> None:
        """End expired faults, and catch workloads that were already starting at the injection, until cancelled."""
        while True:
            if not self._entries:
                self._added.clear()
                await self._added.wait()
            await asyncio.sleep(CHECK_S)
            async with self._lock:
                with contextlib.suppress(SkerryError):  # the next renewal reports it
                    for fault_id, entry in list(self._entries.items()):
                        if entry.deadline_s <= time.monotonic():
                            await self._end(fault_id, "lease-expired")
                    await self._enforce()

    def holds(self, allocation: str) -> bool:
        """Return whether a fault kills, stops or pauses the allocation."""
        return any(entry.holds(allocation) for entry in self._entries.values())

    async def prestart(self, launch: Launch) -> None:
        """Wait until no fault holds the allocation, and the network faults on its job include it."""
        allocation = launch.assignment.allocation
        launch.is_exposed_to_faults = True
        while any(entry.holds(allocation) or entry.awaits_announcement(launch) for entry in self._entries.values()):
            launch.progress("held back by a chaos fault")
            await asyncio.sleep(HOLD_POLL_S)

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""

    def trace_command(self, fault: str, allocation: str) -> None:
        """Record a command that is a fault, so that an experiment can notice those of other clients."""
        text = f"fault {fault} ran a command in {allocation}"
        self._emit("note", text=text, fault=fault, namespace=allocation.partition("/")[0])

    def _trace(self, fault: LeasedFault, verb: str, namespaces: set[str]) -> None:
        """Record which namespaces a fault affects, so that an experiment can notice the faults of other clients."""
        for namespace in sorted(namespaces):
            text = f"fault {fault.name} {verb} the namespace {namespace}"
            self._emit("note", text=text, fault=fault.name, namespace=namespace)

    async def _end(self, fault_id: str, rule: str) -> FaultReport:
        """Undo a fault. With a `rule`, its harness did not ask for that, so the heal is traced here."""
        entry = self._entries.pop(fault_id, None)
        if entry is not None:
            log.info("chaos fault healed", fault=entry.fault.name, id=fault_id, by=rule or "harness")
            self._trace(entry.fault, "no longer affects", entry.traced_namespaces)
            for event_id, kind, target in entry.fault.events if rule else ():
                self._emit("heal", id=event_id, kind=kind, target=target, by=rule)
        try:
            packets = await self._packets.remove(fault_id)
        except OSError as error:
            raise FaultFailed(str(error), hint="the fault ends with its lease") from None
        if entry is None or entry.fault.processes is not None:  # an earlier agent may have paused workloads for it
            with contextlib.suppress(SandboxerGone):  # the next sandboxer resumes all workloads
                await self._enforce(resume=True)
        return FaultReport(tuple(packets.items()), lapsed=True) if entry is None else entry.report(packets)

    async def _enforce(self, *, resume: bool = False) -> None:
        """Kill, stop and pause the workloads that a fault holds. With `resume`, resume the other workloads."""
        if not resume and not any(entry.fault.processes for entry in self._entries.values()):
            return
        client = self.sandboxer()
        records = [record for record in await client.list() if record.state in (events.RUNNING, events.STOPPING)]
        # All at once, or a container could see another one die, and fail by itself before its own turn.
        await asyncio.gather(*(self._apply(client, record, resume=resume) for record in records))

    async def _apply(self, client: SandboxClient, record: WorkloadRecord, *, resume: bool) -> None:
        """Kill, stop or pause one container as the faults require, and record that as their evidence.

        This is called repeatedly while a fault lasts. With `resume`, a container that no fault pauses is resumed. A
        paused container handles a stop signal only then.
        """
        key = (record.allocation, record.epoch)
        kills, restarts, pauses = (self._holding(record, kind) for kind in ("kill", "restart", "pause"))
        count = _count_processes(record.cgroup) if kills or restarts or pauses else 0
        # Only a pod's containers are stopped, so that the node can restart them without a replica.
        if (kills or restarts) and not record.is_pod:
            if kills:
                await client.stop(*key, grace_s=0, reason=stop_reasons.KILLED)
            elif not record.is_stopping_for_fault:
                await _stop_gracefully(client, record)
            was_running_freely = not record.paused and not record.is_stopping_for_fault
            for entry in (*kills, *restarts):
                entry.lapsed |= entry.is_late and was_running_freely
                entry.touched.setdefault(key, count)
        if pauses:
            # The sandboxer ends the pause with the last lease, so that a dead agent leaves nothing frozen.
            left_s = max(entry.deadline_s for entry in pauses) - time.monotonic()
            try:
                await client.pause(*key, max(1, int(left_s * 1000)))
            except SandboxerRefused as error:
                if error.reason == events.NOT_RUNNING:  # it has exited since it was listed
                    return
                raise
            for entry in pauses:
                should_have_been_paused = entry.is_late or key in entry.touched
                entry.lapsed |= should_have_been_paused and not record.paused
                entry.touched.setdefault(key, count)
        elif resume and record.paused:
            await client.pause(*key, 0)

    def _holding(self, record: WorkloadRecord, kind: str) -> list[_Entry]:
        holding = [entry for entry in self._entries.values() if entry.holds(record.allocation)]
        return [entry for entry in holding if entry.fault.processes and entry.fault.processes.kind == kind]


def processes_in(cgroup: str) -> list[int]:
    """Return the PIDs of a container's processes, also on a node without cgroups."""
    tree, _, name = cgroup.rpartition("/")
    return processes(cgroup) or NoCgroups(tree).members(name)


def _count_processes(cgroup: str) -> int:
    """Count the processes of a running container, which has at least its main process."""
    return len(processes_in(cgroup)) or 1


async def _stop_gracefully(client: SandboxClient, record: WorkloadRecord) -> None:
    """Begin a graceful stop. Any hook or delay is left to the runner, so the stop outlives the fault and the agent."""
    health = health_of(record)
    if record.checks and not health.migration:
        await client.set_health(record.allocation, record.epoch, structs.replace(health, ready=False, fault_stop=True))
    else:
        await client.stop(record.allocation, record.epoch, reason=stop_reasons.KILLED)
