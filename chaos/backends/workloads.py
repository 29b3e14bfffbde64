"""Inject faults into allocations and run commands in them, through the agents' chaos endpoints.

Every agent gets every fault, so that the fault is already in place where an allocation moves to. Each renewal repeats
the whole fault with the latest addresses, which also restores the fault on an agent that has restarted.
An allocation that is new or has moved waits until a renewal has told every agent its address.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import os
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import aiohttp
import msgspec

from agents.capture.protocol import CaptureBatch, CaptureRequest
from agents.errors import FaultHealed, NotRunning
from agents.faults import protocol as wire
from agents.faults.assertions.records import AssertionReport
from agents.faults.syncs.protocol import HeldSync
from chaos.backends.leases import LeaseHolder
from chaos.backends.protocols import (
    AgentEndpoint,
    Allocation,
    Completed,
    Evidence,
    FaultScope,
    NoResponse,
    NotSent,
    WorkloadFault,
    failed_starts,
)
from chaos.errors import AgentRefused, AgentUnreachable, ChaosError, SelectorUnresolved
from cluster.faults.effects import LinkEffect, NodeEffect, Pair
from cluster.http.problems import Problem, refusal_of
from cluster.net.interfaces import Channel, DialRefused
from cluster.net.tcp import SocketClient
from scheduler.model.agent_protocol import EXEC_CHUNK_BYTES, ExecStart
from scheduler.model.containers.images import ForeignImage, ImageRequest

SILENT_AFTER_S: Final = 2.0
"""An agent that has not listed its allocations after this long gets no other request until it has."""
LIST_TIMEOUT_S: Final = 60.0
REQUEST_TIMEOUT_S: Final = 5.0
WATCH_WORK_S: Final = 3.0
DISK_WORK_S: Final = 45.0
"""How much longer a request may take if it works on disks."""
START_TIMEOUT_S: Final = 30.0
STOP_TIMEOUT_S: Final = 300.0
"""How long a graceful stop can postpone the beginning of `START_TIMEOUT_S`."""
START_POLL_S: Final = 0.1
CLOSE_TIMEOUT_S: Final = 0.1
"""How long the end of a command waits for its agent, which may be paused."""
OUTPUT_BYTES_MAX: Final = 16 << 20
"""The limit on one line of a program, and on all output of a command."""
STDERR_BYTES_KEPT: Final = 64 << 10
NOT_STARTED_CODE: Final = 127

T = TypeVar("T")


class _Agent:
    """The connection to one agent, and its last list of allocations."""

    def __init__(self, name: str, endpoint: AgentEndpoint, stack: contextlib.AsyncExitStack) -> None:
        self.name = name
        self.report = wire.NodeReport()
        self.listed_s = 0.0
        """When `report` was requested, or 0 if the agent has never responded."""
        self.has_listing_failed = False
        self._listing: asyncio.Task[None] | None = None
        self._silent_at_s = 0.0
        connector: aiohttp.BaseConnector
        if endpoint.address.startswith("/"):
            path = Path(endpoint.address)
            directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)  # a socket's path may have only 107 bytes
            stack.callback(os.close, directory)
            url, connector = "http://agent", aiohttp.UnixConnector(f"/proc/self/fd/{directory}/{path.name}", limit=0)
        else:
            url, connector = f"http://{endpoint.address}", aiohttp.TCPConnector(limit=0)
        headers = {"Authorization": f"Bearer {endpoint.token}"}
        self._url = url
        self.session = aiohttp.ClientSession(url, connector=connector, headers=headers)
        stack.push_async_callback(self._close)

    @property
    def is_current(self) -> bool:
        """Whether the last `refresh` got a response."""
        return self._listing is not None and self._listing.done() and not self.has_listing_failed

    async def refresh(self) -> None:
        """Update `report` if the agent responds soon. Only one request is open, so a paused agent delays one call."""
        if self._listing is None or self._listing.done():
            self._listing, self._silent_at_s = asyncio.create_task(self._list()), time.monotonic() + SILENT_AFTER_S
        listing = self._listing
        await asyncio.wait([listing], timeout=max(0, self._silent_at_s - time.monotonic()))
        if listing.done():
            listing.result()

    async def request(self, method: str, path: str, result: type[T], body: object = None, *, work_s: float = 0) -> T:
        """Send a request, on which the agent may work for `work_s`. Raises AgentUnreachable or AgentRefused."""
        if self._listing is not None and not self._listing.done() and time.monotonic() >= self._silent_at_s:
            raise self._unreachable("timed out")
        return await self._send(method, path, result, body, REQUEST_TIMEOUT_S + work_s)

    async def dial(self, query: wire.Dial) -> Channel:
        """Open a tunnel. Raises DialRefused, DialFailed or TimeoutError."""
        path = f"/v1/dial?{urlencode(msgspec.to_builtins(query))}"
        async with asyncio.timeout(LIST_TIMEOUT_S):
            return await SocketClient(self.session).dial(
                self._url, path, headers={}, frame_bytes_max=OUTPUT_BYTES_MAX, close_s=REQUEST_TIMEOUT_S
            )

    async def _list(self) -> None:
        requested_s = time.monotonic()
        with contextlib.suppress(AgentUnreachable):
            self.report = await self._send("GET", "/v1/allocations", wire.NodeReport, None, LIST_TIMEOUT_S)
            self.listed_s = requested_s
        self.has_listing_failed = self.listed_s != requested_s

    async def _send(self, method: str, path: str, result: type[T], body: object, timeout_s: float) -> T:
        data = None if body is None else io.BytesIO(msgspec.json.encode(body))
        try:
            async with asyncio.timeout(timeout_s), self.session.request(method, path, data=data) as response:
                if response.ok:
                    return msgspec.json.decode(await response.read(), type=result)
                problem = msgspec.json.decode(await response.read(), type=Problem)
        except (aiohttp.ClientError, OSError, msgspec.MsgspecError) as error:
            raise self._unreachable(getattr(error, "strerror", "") or str(error) or "timed out") from None
        if problem.retryable:
            raise self._unreachable(problem.detail)
        raise AgentRefused(f"agent {self.name}: {problem.detail}", hint=problem.hint, reason=problem.code)

    def _unreachable(self, why: str) -> AgentUnreachable:
        hint = "check that the agent runs, and that agent.chaos_listen is set"
        return AgentUnreachable(f"the chaos endpoint of {self.name} does not respond: {why}", hint=hint)

    async def _close(self) -> None:
        if self._listing is not None:
            self._listing.cancel()
            await asyncio.gather(self._listing, return_exceptions=True)
        await self.session.close()


@dataclass(slots=True)
class _Held:
    """A fault of this harness. `expires_s` and `touched` are by node."""

    fault: WorkloadFault
    path: str
    scope: FaultScope | None
    disks: wire.ProcessFault | None = None
    proofs: dict[str, wire.DiskProof] = field(default_factory=dict)
    is_injected: bool = False
    """Until then, a renewal could overtake the injection, and the agent would report a lapse."""
    involved: set[str] = field(default_factory=set)
    """The nodes that are members of the fault, or have run one of its allocations."""
    addresses: dict[str, str] = field(default_factory=dict)
    """The last address of each member. It outlives an attempt, because the next one on that node gets it again."""
    announced: frozenset[tuple[str, str]] = frozenset()
    lapsed: set[str] = field(default_factory=set)
    expires_s: dict[str, float] = field(default_factory=dict)
    touched: dict[str, dict[Pair | str, int]] = field(default_factory=dict)

    @property
    def members(self) -> set[str]:
        return {*self.fault.allocations, *itertools.chain.from_iterable(self.fault.pairs)}

    def jobs(self, node: str) -> tuple[str, ...]:
        return self.scope.jobs(node) if self.scope else ()

    def holds_back(self, allocation: str, node: str) -> bool:
        return any(fnmatchcase(allocation.rpartition(".")[0], pattern) for pattern in self.jobs(node))

    def follow(self, allocations: Sequence[Allocation]) -> None:
        """Extend the fault to new allocations, and record where its allocations are."""
        pairs = self.scope.extend(allocations) if self.scope else self.fault.pairs
        if len(pairs) > wire.LINKS_MAX:
            self.lapsed |= self.involved
        else:
            self.fault = msgspec.structs.replace(self.fault, pairs=pairs)
        members = self.members
        for allocation in allocations:
            is_held_back = self.holds_back(allocation.id, allocation.node)
            if allocation.id in members or (is_held_back and not pairs):
                self.involved.add(allocation.node)
            if allocation.address and (allocation.id in members or allocation.id in self.addresses or is_held_back):
                self.addresses[allocation.id] = allocation.address
            on_host_network = allocation.state == "running" and allocation.id not in self.addresses
            if pairs and on_host_network and allocation.id in members:
                self.lapsed.add(allocation.node)

    @property
    def ends_processes(self) -> bool:
        return self.fault.kind in ("kill", "restart")

    @property
    def needs_both_ends(self) -> bool:
        """Whether the sender's node must know the receiver's address. Either node alone can enforce a cut."""
        return bool(self.fault.effect.loss or self.fault.effect.holds_packets)

    def record(self, node: str, report: wire.FaultReport) -> None:
        """Keep the highest counts, because a restarted agent may have lost its own."""
        touched = self.touched.setdefault(node, {})
        counts: list[tuple[Pair | str, int]] = [*report.packets, *report.processes.items()]
        for subject, count in counts:
            touched[subject] = max(count, touched.get(subject, 0))
        for allocation, proof in report.disks.items():
            earlier = self.proofs.get(allocation, proof)  # a file that bypassed the fault may since have been closed
            self.proofs[allocation] = msgspec.structs.replace(proof, problem=proof.problem or earlier.problem)
        if report.lapsed:
            self.lapsed.add(node)


class AgentWorkloads:
    """Implements `Workloads`. The owner calls `renew` periodically, and closes `stack` at the end."""

    def __init__(
        self, endpoints: Mapping[str, AgentEndpoint], holder: LeaseHolder, stack: contextlib.AsyncExitStack
    ) -> None:
        self._agents = {name: _Agent(name, endpoint, stack) for name, endpoint in endpoints.items()}
        self._holder = holder
        self._held: dict[str, _Held] = {}
        self._down: set[str] = set()
        """The allocations that a healed fault took down or paused, and that have not been seen to run since."""
        self._numbers = itertools.count(1)
        self._unhealed: dict[tuple[str, str], float] = {}
        """The (node, path) of each heal that is still to be delivered, and when its lease ends anyway."""

    @property
    def nodes(self) -> list[str]:
        """See `Workloads.nodes`."""
        return list(self._agents)

    async def allocations(self) -> list[Allocation]:
        """See `Workloads.allocations`. Raises AgentRefused if the token is wrong."""
        await asyncio.gather(*(agent.refresh() for agent in self._agents.values()))
        return sorted(self._known().values(), key=lambda allocation: allocation.id)

    async def by_node(self) -> dict[str, Sequence[wire.LocalAllocation] | None]:
        """See `Workloads.by_node`."""
        await asyncio.gather(*(agent.refresh() for agent in self._agents.values()))
        return {node: agent.report.allocations if agent.is_current else None for node, agent in self._agents.items()}

    def unreached(self, nodes: Sequence[str]) -> list[str]:
        """See `Workloads.unreached`."""
        return [node for node in nodes if node not in self._agents or not self._agents[node].listed_s]

    def _newest(self) -> dict[str, tuple[str, wire.LocalAllocation]]:
        """Return the node and the newest attempt of each allocation, but prefer an attempt that has not exited."""
        attempts = [(node, attempt) for node, agent in self._agents.items() for attempt in agent.report.allocations]
        attempts.sort(key=lambda pair: (pair[1].state not in ("exited", "stopped"), pair[1].epoch))
        return {attempt.id: (node, attempt) for node, attempt in attempts}

    def _known(self) -> dict[str, Allocation]:
        return {
            attempt.id: Allocation(
                attempt.id,
                node,
                attempt.attempt,
                attempt.address,
                attempt.state,
                attempt.restarts,
                attempt.is_backing_off,
                self._agents[node].report.bridge_error,
                attempt.is_listening,
                attempt.has_probe,
                attempt.probe_timeout_s > 0,
                is_stale=self._agents[node].has_listing_failed,
                shell_error=attempt.shell_error,
                pull=attempt.pull,
            )
            for node, attempt in self._newest().values()
            if attempt.state != "stopped"
        }

    async def impair(
        self, fault: str, pairs: Sequence[Pair], effect: LinkEffect, scope: FaultScope | None = None
    ) -> None:
        """See `Workloads.impair`."""
        await self._inject(WorkloadFault(fault, "network", tuple(pairs), effect), scope)

    async def hold(
        self, fault: str, allocations: Sequence[str], effect: NodeEffect, scope: FaultScope | None = None
    ) -> None:
        """See `Workloads.hold`."""
        kind: Final = "kill" if effect.killed else "restart" if effect.stopped else "pause"
        await self._inject(WorkloadFault(fault, kind, allocations=tuple(allocations)), scope)

    async def impair_disks(self, fault: str, disks: wire.ProcessFault) -> None:
        """See `Workloads.impair_disks`."""
        await self._inject(WorkloadFault(fault, disks.kind, allocations=disks.allocations), None, disks)
        if not disks.on_volumes:
            return
        held = self._held[fault]
        held.proofs = dict.fromkeys(disks.allocations, wire.DiskProof(problem="no node acted on its volumes"))
        nodes = {name: node for name, (node, _) in self._newest().items() if name in disks.allocations}

        async def apply(node: str) -> None:
            targets = [name for name in nodes if nodes[name] == node]
            result = dict[str, wire.DiskProof]
            held.proofs.update(await self._agents[node].request("POST", held.path, result, targets, work_s=DISK_WORK_S))

        for error in await asyncio.gather(*map(apply, sorted(set(nodes.values()))), return_exceptions=True):
            if error is not None:
                raise error

    async def prefetch(self, node: str, request: ImageRequest) -> wire.PrefetchReport:
        """See `Workloads.prefetch`."""
        return await self._agents[node].request("POST", "/v1/images", wire.PrefetchReport, request, work_s=DISK_WORK_S)

    def foreign_images(self, namespace: str) -> list[ForeignImage]:
        """See `Workloads.foreign_images`."""
        reports = (agent.report for agent in self._agents.values())
        return [image for report in reports for owner, image in report.foreign_images if owner == namespace]

    async def held_syncs(self, fault: str) -> list[HeldSync]:
        """See `Workloads.held_syncs`."""
        held = self._held[fault]
        syncs: list[HeldSync] = []

        async def read(node: str) -> None:
            with contextlib.suppress(ChaosError):
                syncs.extend(await self._agents[node].request("GET", held.path, list[HeldSync]))

        await asyncio.gather(*map(read, sorted(held.involved)))
        return sorted(syncs, key=lambda sync: sync.at_s)

    async def begin_experiment(self, node: str, namespace: str, experiment: wire.Experiment) -> None:
        """See `Workloads.begin_experiment`."""
        path = f"/v1/experiments/{namespace}"
        await self._agents[node].request("PUT", path, type(None), experiment, work_s=DISK_WORK_S)

    async def read_experiment(self, node: str, namespace: str, *, sync: bool) -> wire.ExperimentReport:
        """See `Workloads.read_experiment`."""
        method, path = "POST" if sync else "GET", f"/v1/experiments/{namespace}"
        return await self._agents[node].request(method, path, wire.ExperimentReport, work_s=DISK_WORK_S)

    async def read_crashes(self, node: str, namespace: str) -> wire.CrashReport:
        """See `Workloads.read_crashes`."""
        return await self._agents[node].request(
            "POST", f"/v1/crashes/{namespace}", wire.CrashReport, work_s=WATCH_WORK_S
        )

    async def read_assertions(self, node: str, namespace: str, reader: str, known: int) -> AssertionReport:
        """See `Workloads.read_assertions`."""
        path = f"/v1/assertions/{namespace}"
        return await self._agents[node].request("POST", path, AssertionReport, (reader, known), work_s=WATCH_WORK_S)

    async def end_experiment(self, node: str, namespace: str) -> None:
        """See `Workloads.end_experiment`."""
        await self._agents[node].request("DELETE", f"/v1/experiments/{namespace}", type(None))

    async def _inject(
        self, fault: WorkloadFault, scope: FaultScope | None, disks: wire.ProcessFault | None = None
    ) -> None:
        assert fault.id not in self._held, "a fault is injected once"
        held = _Held(fault, f"/v1/faults/{self._holder.id}-{next(self._numbers)}", scope, disks)
        if not held.members:
            raise SelectorUnresolved(f"fault {fault.id} affects no workload", hint="check its selectors")
        listed = await self.allocations()
        self._held[fault.id] = held
        errors = await self._put(held, is_renewal=False)
        # An allocation may have started after that listing, but before its agent knew to hold it back.
        if fault.pairs and scope is not None and await self.allocations() != listed:
            errors = await self._put(held, is_renewal=False)
        held.is_injected = True
        # Other nodes can cut the links of a dead agent's workloads, but only that agent can reach their processes.
        is_tolerant = fault.kind == "network" and len(errors) < len(self._agents)
        for node, error in errors.items():
            if node in held.involved and not (is_tolerant and isinstance(error, AgentUnreachable)):
                await self.heal(fault.id)
                raise error

    async def renew(self) -> None:
        """Extend the leases, and deliver the heals that an agent has missed."""
        if self._held or self._unhealed:
            await self.allocations()
            self._unhealed = {key: end_s for key, end_s in self._unhealed.items() if end_s > time.monotonic()}
            await asyncio.gather(
                *(self._put(held, is_renewal=True) for held in self._held.values() if held.is_injected),
                *(self._remove(node, path) for node, path in self._unhealed),
            )

    async def _put(self, held: _Held, *, is_renewal: bool) -> dict[str, ChaosError]:
        """Bring a fault up to date, send it to all agents, and return their errors."""
        held.follow(list(self._known().values()))
        held.involved |= held.members & self._agents.keys()
        addresses = frozenset(item for item in held.addresses.items() if item[0] not in self._agents)
        held.addresses |= {name: agent.report.subnet for name, agent in self._agents.items()}
        if held.needs_both_ends:
            uncovered = self._with_second_copy(held)
            held.lapsed |= uncovered
            held.involved |= uncovered
        if is_renewal and held.fault.pairs and addresses != held.announced:
            # Every node gets the new addresses before any node lets their allocations start.
            uninformed = await self._broadcast(held, is_renewal=True)
            if held.needs_both_ends:
                held.lapsed.update(uninformed if held.fault.id in self._held else ())
        held.announced = addresses
        return await self._broadcast(held, is_renewal=is_renewal)

    def _with_second_copy(self, held: _Held) -> set[str]:
        """Return the nodes that run a receiver at another address than the one that the fault has for it."""
        receivers = {receiver for _, receiver in held.fault.pairs}
        return {
            node
            for node, agent in self._agents.items()
            for copy in agent.report.allocations
            if copy.id in receivers and copy.state == "running" and copy.address != held.addresses.get(copy.id, "")
        }

    async def _broadcast(self, held: _Held, *, is_renewal: bool) -> dict[str, ChaosError]:
        body = self._encode(held.fault, dict(held.addresses), is_renewal)
        if held.disks is not None:
            body = msgspec.structs.replace(body, processes=held.disks)
        errors: dict[str, ChaosError] = {}

        async def put(node: str) -> None:
            # An unrelated agent loses its lease when another fault pauses it. It must not trace this fault as healed.
            events = body.events if node in held.involved else ()
            sent = msgspec.structs.replace(body, events=events, jobs=held.jobs(node), announced=held.announced)
            sent_s = time.monotonic()
            try:
                held.record(node, await self._agents[node].request("PUT", held.path, wire.FaultReport, sent))
                held.expires_s[node] = sent_s + body.ttl_ms / 1000
            except ChaosError as error:
                errors[node] = error
                # A dead agent starts nothing, so a kill needs no lease meanwhile.
                has_expired = not held.ends_processes and held.expires_s.get(node, 0) < time.monotonic()
                is_ours = error.details.get("reason") == FaultHealed.code and held.fault.id not in self._held
                if not is_ours and (has_expired or isinstance(error, AgentRefused)):
                    held.lapsed.add(node)

        await asyncio.gather(*map(put, self._agents))
        return errors

    def _encode(self, fault: WorkloadFault, addresses: dict[str, str], is_renewal: bool) -> wire.LeasedFault:
        lease = self._holder.lease(lambda event: event.id.startswith(f"{fault.id}:"))
        events = tuple((event.id, event.kind, event.target) for event in lease.events)
        network = processes = None
        if fault.kind == "network":
            try:
                network = wire.NetworkFault(fault.pairs, fault.effect, addresses, self._host_ports(addresses))
            except ValueError as error:
                del self._held[fault.id]
                raise ChaosError(f"fault {fault.id} is invalid: {error}", hint="change the fault") from None
        else:
            processes = wire.ProcessFault(fault.kind, fault.allocations)
        return wire.LeasedFault(fault.id, lease.ttl_ms, network, processes, is_renewal, events)

    def _host_ports(self, members: Collection[str]) -> dict[str, tuple[wire.HostPort, ...]]:
        ports: dict[str, set[wire.HostPort]] = {member: set() for member in members}
        for node, attempt in self._newest().values():
            if attempt.state != "stopped":
                for member in ports.keys() & {node, attempt.id}:
                    ports[member].update(attempt.host_ports)
        return {member: tuple(sorted(published)) for member, published in ports.items() if published}

    async def heal(self, fault: str) -> Evidence:
        """See `Workloads.heal`."""
        held = self._held.pop(fault, None)
        if held is None:
            return Evidence()
        reports = await asyncio.gather(*(self._remove(node, held.path) for node in self._agents))
        for node, report in zip(self._agents, reports, strict=True):
            held.record(node, report or wire.FaultReport(lapsed=not held.ends_processes))
        touched: dict[Pair | str, int] = dict.fromkeys((*held.fault.pairs, *held.fault.allocations), 0)
        for counts in held.touched.values():
            for subject, count in counts.items():
                touched[subject] = touched.get(subject, 0) + count
        if held.fault.kind not in ("network", "disk"):  # a pause ends a process too, if that fails its liveness probe
            self._down.update(str(allocation) for allocation, count in touched.items() if count)
        relayed = [member for member in sorted(held.members) if touched.pop((member, wire.RELAY), 0)]
        return Evidence(touched, tuple(sorted(held.lapsed & held.involved)), tuple(relayed), held.proofs)

    async def wait_for_start(self, allocations: Sequence[str]) -> dict[str, str | None]:
        """See `Workloads.wait_for_start`."""
        began_s = stopped_s = time.monotonic()
        down: dict[str, str | None] = dict.fromkeys(sorted(self._down.intersection(allocations)), "unknown")
        while any(down.values()) and time.monotonic() < stopped_s + START_TIMEOUT_S:
            await asyncio.sleep(START_POLL_S)
            await self.allocations()
            reasons = {allocation: self._why_down(allocation, began_s) for allocation in down}
            down = {allocation: reason for allocation, reason in reasons.items() if reason != ""}
            self._down -= reasons.keys() - down.keys()
            if wire.STILL_STOPPING in down.values():
                stopped_s = min(time.monotonic(), began_s + STOP_TIMEOUT_S)
        return down

    def _why_down(self, allocation: str, healed_s: float) -> str | None:
        """Return "" if the allocation has started, None if another fault holds it, or else the reason."""
        node, attempt = self._newest().get(allocation, ("", None))
        if attempt is None:
            return "no node has it any more"
        has_missed_heal = any(node == unhealed for unhealed, _ in self._unhealed)
        if has_missed_heal or self._agents[node].listed_s < healed_s:  # an old list may show it before the fault
            return f"the agent of {node} does not respond"
        return None if attempt.not_started and attempt.is_held else attempt.not_started

    async def _remove(self, node: str, path: str) -> wire.FaultReport | None:
        """Heal a fault on one node, or else leave that to `renew` and return None."""
        report = None
        try:
            with contextlib.suppress(ChaosError):
                report = await self._agents[node].request("DELETE", path, wire.FaultReport)
        finally:
            # Not before the request has ended: if `renew` repeated it meanwhile, this one could find the fault gone.
            if report is None:
                self._unhealed.setdefault((node, path), time.monotonic() + self._holder.lease().ttl_ms / 1000)
            else:
                self._unhealed.pop((node, path), None)
        return report

    async def active(self) -> list[WorkloadFault]:
        """See `Workloads.active`."""
        faults = {fault_id: fault for _, fault_id, fault in await self._listed()}
        return [_decode(fault) for fault in faults.values()]

    async def heal_all(self) -> list[str]:
        """Undo the faults of all injectors, and list them. Raise ChaosError if a killed allocation does not start."""
        listed = await self._listed()
        reports = await asyncio.gather(
            *(
                agent.request("DELETE", f"/v1/faults/{fault_id}?by-hand", wire.FaultReport)
                for agent, fault_id, _ in listed
            )
        )
        for (_, _, fault), report in zip(listed, reports, strict=True):
            if fault.processes is not None and fault.processes.kind != "disk":
                self._down.update(report.processes)
        if failures := failed_starts(await self.wait_for_start(list(self._down))):
            raise ChaosError(f"the faults have ended, but {failures}", hint="see `skerry status`")
        faults = {fault_id: _decode(fault) for _, fault_id, fault in listed}
        return [f"{fault.kind} of {' and '.join(fault.allocations) or 'workloads'}" for fault in faults.values()]

    async def _listed(self) -> list[tuple[_Agent, str, wire.LeasedFault]]:
        """Return the faults of the agents that respond. The faults of other agents end with their leases."""

        async def faults_of(agent: _Agent) -> list[tuple[_Agent, str, wire.LeasedFault]]:
            await agent.refresh()
            try:
                faults = await agent.request("GET", "/v1/faults", dict[str, wire.LeasedFault])
            except AgentUnreachable:
                return []
            return [(agent, fault_id, fault) for fault_id, fault in faults.items()]

        return list(itertools.chain.from_iterable(await asyncio.gather(*map(faults_of, self._agents.values()))))

    async def read_capture(self, node: str, request: CaptureRequest) -> CaptureBatch:
        """See `Workloads.read_capture`."""
        path = f"/v1/captures/{self._holder.id}-{request.namespace}"
        return await self._agents[node].request("PUT", path, CaptureBatch, request)

    async def end_capture(self, node: str, namespace: str) -> None:
        """See `Workloads.end_capture`."""
        await self._agents[node].request("DELETE", f"/v1/captures/{self._holder.id}-{namespace}", type(None))

    async def dial(self, allocation: str, port: int, via: str = "") -> Channel:
        """See `Workloads.dial`."""
        ends = (via or allocation, allocation)
        if not all(map(self._is_up, ends)):
            await self._locate_again()
        if not all(map(self._is_up, ends)):
            raise ConnectionRefusedError
        source, target = (self._known()[end] for end in ends)
        if via and source.state == "paused":  # the agent would hold the socket, and go on using it
            raise ConnectionRefusedError
        failure = f"cannot relay a connection to {allocation}"
        if via and not (source.address and target.address):
            raise ChaosError(f"{failure} from {via}: one of them uses the host's network", hint='pass via="node"')
        try:
            return await self._agents[source.node].dial(wire.Dial(source.id, port, target.address if via else ""))
        except DialRefused as error:
            code, why = refusal_of(error)[:2]
            if code == NotRunning.code:
                raise ConnectionRefusedError from None
        except OSError:
            why = "the agent does not respond"
        raise ChaosError(f"{failure}: {why}", hint=f"see the log of {source.node}")

    def _is_up(self, allocation: str) -> bool:
        known = self._known().get(allocation)
        return known is not None and known.state in ("running", "paused")

    async def probe(self, allocation: str) -> str:
        """See `Workloads.probe`."""
        node, attempt = self._newest().get(allocation, ("", None))
        if attempt is None:
            return "no node has it any more"
        path = f"/v1/probe?allocation={allocation}"
        return await self._agents[node].request("POST", path, str, work_s=attempt.probe_timeout_s)

    async def run(
        self,
        allocation: str,
        command: Sequence[str],
        env: Mapping[str, str] | None = None,
        stdin: bytes = b"",
        timeout_s: float = 10.0,
    ) -> Completed:
        """See `Workloads.run`."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        async with self._start(allocation, command, env, timeout_s) as program:
            try:
                async with asyncio.timeout_at(deadline):
                    return await program.communicate(stdin)
            except TimeoutError:
                raise NoResponse("timeout", program.stderr) from None

    def open(
        self, allocation: str, command: Sequence[str], env: Mapping[str, str] | None = None
    ) -> contextlib.AbstractAsyncContextManager[_Program]:
        """See `Workloads.open`."""
        return self._start(allocation, command, env, wire.COMMAND_S_MAX)

    @contextlib.asynccontextmanager
    async def _start(
        self, allocation: str, command: Sequence[str], env: Mapping[str, str] | None, timeout_s: float
    ) -> AsyncIterator[_Program]:
        try:  # the agent's timeout is only a backstop, so it is the longer one
            start = wire.Command(ExecStart(tuple(command)), dict(env or {}), min(timeout_s + 1, wire.COMMAND_S_MAX))
            message = msgspec.msgpack.encode(start)
            msgspec.msgpack.decode(message, type=wire.Command)
            async with asyncio.timeout(min(timeout_s, REQUEST_TIMEOUT_S)):
                channel = await self._connect(allocation)
        except aiohttp.WSServerHandshakeError as error:
            await self._locate_again()
            raise NotSent(refusal_of(DialRefused(error.status, error.headers or {}))[1]) from None
        except NotSent:
            raise
        except (aiohttp.ClientError, OSError):
            await self._locate_again()
            raise NotSent(f"the agent of {allocation} does not respond") from None
        except (ValueError, msgspec.MsgspecError) as error:
            raise NotSent(f"invalid command: {error}") from None
        try:
            program = _Program(channel)
            await program.send(message)
            yield program
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await channel.close()

    async def _connect(self, allocation: str) -> aiohttp.ClientWebSocketResponse[Any]:
        found = self._known().get(allocation)
        if found is None or found.state != "running":
            await self._locate_again()
            found = self._known().get(allocation)
        if found is None or found.state != "running":
            state = "unknown" if found is None else found.state
            # A node also lists a member as starting while a fault or a backoff keeps it down.
            raise NotSent(f"{allocation} is {'not running' if state == 'starting' else state}")
        return await self._agents[found.node].session.ws_connect("/v1/exec", params={"allocation": allocation})

    async def _locate_again(self) -> None:
        """Find out whether allocations have moved, so that the next command goes to the right node."""
        with contextlib.suppress(AgentRefused):
            await self.allocations()


def _decode(fault: wire.LeasedFault) -> WorkloadFault:
    if fault.processes is not None:
        return WorkloadFault(fault.name, fault.processes.kind, allocations=fault.processes.allocations)
    assert fault.network is not None, "a fault is of one kind"
    return WorkloadFault(fault.name, "network", fault.network.links, fault.network.effect)


class _Program:
    """Implements `Program`."""

    def __init__(self, channel: aiohttp.ClientWebSocketResponse[Any]) -> None:
        self.code: int | None = None
        self.stderr = b""
        self._channel = channel
        self._stdout = bytearray()

    async def send(self, message: bytes) -> None:
        try:
            await self._channel.send_bytes(message)
        except (aiohttp.ClientError, OSError):
            raise NoResponse("disconnected") from None

    async def write(self, data: bytes) -> None:
        for offset in range(0, len(data), EXEC_CHUNK_BYTES):
            await self.send(data[offset : offset + EXEC_CHUNK_BYTES])

    async def readline(self) -> bytes:
        while not (end := self._stdout.find(b"\n") + 1) and self.code is None:
            try:
                await self._receive()
            except NotSent as error:
                self.code, self.stderr = NOT_STARTED_CODE, str(error).encode()
        line = bytes(self._stdout[: end or None])
        del self._stdout[: len(line)]
        return line

    async def communicate(self, stdin: bytes) -> Completed:
        async def feed() -> None:
            with contextlib.suppress(NoResponse):  # the command may exit without reading its input
                await self.write(stdin)
                await self.send(b"")

        feeding = asyncio.create_task(feed())
        try:
            while self.code is None:
                await self._receive()
        finally:
            feeding.cancel()
        return Completed(self.code, bytes(self._stdout), self.stderr)

    async def _receive(self) -> None:
        if len(self._stdout) > OUTPUT_BYTES_MAX:
            raise NoResponse("too much output")
        message = await self._channel.receive()
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise NoResponse("disconnected")
        output = msgspec.msgpack.decode(message.data, type=wire.Output)
        if output.error:
            raise NotSent(output.error) if output.never_started else NoResponse(output.error)
        self._stdout += output.stdout
        self.stderr = (self.stderr + output.stderr)[-STDERR_BYTES_KEPT:]
        self.code = output.code
