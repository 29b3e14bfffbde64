"""The nemesis: inject and heal a plan's faults on schedule, and record them in the trace.

Overlapping faults never undo each other. For example, a machine restarts only when the last fault that keeps it down
has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from itertools import product
from typing import Any, Final

import msgspec

from chaos.backends.protocols import Emitter
from chaos.fuzz.faults import KINDS, Fault
from chaos.fuzz.workloads.admin import MembershipWorkload
from chaos.sim.cluster import SimCluster
from chaos.sim.net.links import CUT, US, Impairment

Pair = tuple[str, str]
"""A directed link: (source, destination)."""
LEADER = "leader"

RULE: Final = {"rule": "simulator"}
LEADER_POLL_S: Final = 0.01
"""Interval for polling for a new leader."""
ISOLATE_OFFSET, POWER_OFFSET = 1_000, 2_000
"""Offsets added to a leader fault's number to identify its sub-faults: the isolation and the power loss."""
TRANSFER_WAIT_S: Final = 0.15
"""How long ``interrupt-transfer`` waits for the transfer target to campaign."""
CAMPAIGN_POLL_S: Final = 0.000_2
"""Polling interval for that campaign. It is below the minimum latency of a vote request."""

TRACE_KINDS: Final = {
    "kill-agent": "kill",
    "kill-node": "kill",
    "restart": "kill",
    "upgrade": "kill",
    "wipe-agent": "kill",
    "power": "kill",
    "power-agent": "kill",
    "power-all": "kill",
    "wipe": "kill",
    "bit-rot": "kill",
    "stall": "pause",
    "one-way-partition": "cut",
}
"""Fault kinds that appear in the trace under a more general kind."""


def resolve_roles(fault: Fault, leader: str | None, replicas: Sequence[str]) -> Fault:
    """Replace the role ``leader`` with a machine name. Without a leader, use the first replica."""
    leader_name = leader if leader is not None else replicas[0]
    nodes = tuple(dict.fromkeys(leader_name if name == LEADER else name for name in fault.nodes))
    return msgspec.structs.replace(fault, nodes=nodes)


def links_of(fault: Fault, replicas: Sequence[str], agents: Sequence[str]) -> tuple[Pair, ...]:
    """Return the directed links that a network fault affects. Its roles must already be resolved."""
    machines = (*replicas, *agents)
    rest = [name for name in machines if name not in fault.nodes]
    match fault.kind:
        case "partition" | "flap" | "bridge":
            return both_ways(fault.nodes, fault.others)
        case "one-way-partition" | "cut":
            return towards(fault.nodes, fault.others)
        case "ring":
            return _ring(fault.nodes)
        case "isolate" | "reset" | "refuse":
            return both_ways(fault.nodes, rest)
        case "delay" | "loss" | "throttle":
            inside = [(a, b) for a in fault.nodes for b in fault.nodes if a != b]
            return (*both_ways(fault.nodes, rest), *inside)
        case "drop-inbound":
            return towards(rest, fault.nodes)
        case "drop-outbound":
            return towards(fault.nodes, rest)
        case "isolate-agents":
            return both_ways(agents, replicas)
    return ()


def link_names(pairs: Iterable[Pair], agents: Sequence[str]) -> list[str]:
    """Format links as ``from~to`` for the trace, omitting the unused links between agents."""
    return [f"{a}~{b}" for a, b in pairs if a not in agents or b not in agents]


def towards(sources: Sequence[str], targets: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link from one of `sources` to one of `targets`."""
    return tuple(product(sources, targets))


def both_ways(left: Sequence[str], right: Sequence[str]) -> tuple[Pair, ...]:
    """Return every link between two groups, in both directions."""
    return (*towards(left, right), *towards(right, left))


def _ring(order: Sequence[str]) -> tuple[Pair, ...]:
    """Return all links except those between neighbours in the ring."""
    size = len(order)
    distances = {(a, b): abs(i - j) for i, a in enumerate(order) for j, b in enumerate(order) if a != b}
    return tuple(pair for pair, distance in distances.items() if distance not in (1, size - 1))


class Nemesis:
    """Inject and heal faults."""

    def __init__(self, cluster: SimCluster, trace: Emitter, membership: MembershipWorkload) -> None:
        self._cluster = cluster
        self._membership = membership
        self._trace = trace
        self._active: dict[int, Fault] = {}
        self._down: dict[str, set[int]] = {}
        self._paused: dict[str, set[int]] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """Background tasks of faults that act repeatedly or wait for a condition."""
        self._extra_replicas: tuple[str, ...] = ()
        """Replicas that this schedule adds at some point. Isolating a machine also cuts it off from them."""

    async def run(self, faults: Sequence[Fault]) -> None:
        """Run a fault schedule until its last fault has ended."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        self._extra_replicas = tuple(dict.fromkeys(fault.nodes[0] for fault in faults if fault.kind == "add-member"))
        moments = [(fault.at_ms, 1, number) for number, fault in enumerate(faults)]
        moments += [(fault.at_ms + fault.for_ms, 0, number) for number, fault in enumerate(faults)]
        for at_ms, begins, number in sorted(moments):
            await asyncio.sleep(start + at_ms / 1000 - loop.time())
            if begins:
                self.inject(number, faults[number])
            else:
                self.heal(number)

    def inject(self, number: int, fault: Fault) -> None:
        """Inject one fault."""
        leader = self._cluster.leader()
        if leader not in self._cluster.replicas:
            leader = None  # a temporary member leads, and faults never target its machine
        fault = resolve_roles(fault, leader, self._cluster.replicas)
        self._active[number] = fault
        if KINDS[fault.kind].group == "leaders":
            work = (
                self._kill_successor(number, fault)
                if fault.kind == "kill-successor"
                else self._interrupt_transfer(number, fault)
            )
            self._tasks[number] = asyncio.get_running_loop().create_task(work)
            return
        self._emit("fault", number, fault)
        if KINDS[fault.kind].group == "network":
            self._inject_network_fault(number, fault)
        elif fault.kind == "add-member":
            self._membership.add(fault.nodes[0], learner=bool(fault.amount))
        else:
            for name in fault.nodes:
                self._inject_machine_fault(number, fault, name)

    def heal(self, number: int) -> None:
        """Heal one fault if it is active."""
        fault = self._active.pop(number, None)
        if fault is None:
            return
        if number in self._tasks:
            self._tasks.pop(number).cancel()
        if KINDS[fault.kind].group == "leaders":
            self.heal(ISOLATE_OFFSET + number)
            self.heal(POWER_OFFSET + number)
            return
        if KINDS[fault.kind].group == "network":
            self._cluster.heal(_name(number))
        elif fault.kind == "add-member":
            self._membership.remove(fault.nodes[0])
        else:
            for name in fault.nodes:
                self._heal_machine_fault(number, fault, name)
        self._emit("heal", number, fault)

    def heal_all(self, keep: Iterable[str] = ()) -> None:
        """Heal all active faults, except those that affect only machines in `keep`."""
        kept = set(keep)
        for number, fault in list(self._active.items()):
            if not fault.nodes or not kept.issuperset((*fault.nodes, *fault.others)):
                self.heal(number)

    # -- links --------------------------------------------------------------------------------

    def _inject_network_fault(self, number: int, fault: Fault) -> None:
        pairs, name = self._affected_links(fault), _name(number)
        match fault.kind:
            case "flap" | "reset":
                work = self._flap(name, pairs, fault) if fault.kind == "flap" else self._reset(pairs, fault)
                self._tasks[number] = asyncio.get_running_loop().create_task(work)
            case "refuse":
                self._cluster.impair(name, pairs, Impairment(refuse=True))
                self._cluster.reset(pairs)
            case _:
                self._cluster.impair(name, pairs, impairment_of(fault))

    def _affected_links(self, fault: Fault) -> tuple[Pair, ...]:
        return links_of(fault, (*self._cluster.replicas, *self._extra_replicas), self._cluster.agents)

    async def _flap(self, name: str, pairs: Sequence[Pair], fault: Fault) -> None:
        while True:
            self._cluster.impair(name, pairs, CUT)
            await asyncio.sleep(fault.amount / 1000)
            self._cluster.heal(name)
            await asyncio.sleep(fault.amount / 1000)

    async def _reset(self, pairs: Sequence[Pair], fault: Fault) -> None:
        while True:
            self._cluster.reset(pairs)
            await asyncio.sleep(fault.amount / 1000)

    # -- leaders ------------------------------------------------------------------------------

    async def _kill_successor(self, number: int, fault: Fault) -> None:
        """Isolate the leader until a successor has led briefly, then reconnect it and cut the successor's power."""
        self.inject(ISOLATE_OFFSET + number, Fault("isolate", 0, 0, fault.nodes))
        others = [name for name in self._cluster.replicas if name not in fault.nodes]
        while (successor := self._cluster.leader()) not in others:  # noqa: ASYNC110  there is no event to await
            await asyncio.sleep(LEADER_POLL_S)
        await asyncio.sleep(fault.amount / 1000)
        self.heal(ISOLATE_OFFSET + number)
        self.inject(POWER_OFFSET + number, Fault("power", 0, 0, (successor,)))

    async def _interrupt_transfer(self, number: int, fault: Fault) -> None:
        """Isolate the leader as soon as its transfer target campaigns, or after a timeout."""
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + TRANSFER_WAIT_S
        while not self._cluster.is_contested() and loop.time() < ends_s:  # noqa: ASYNC110  as above
            await asyncio.sleep(CAMPAIGN_POLL_S)
        self.inject(ISOLATE_OFFSET + number, Fault("isolate", 0, 0, fault.nodes))

    # -- machines -----------------------------------------------------------------------------

    def _inject_machine_fault(self, number: int, fault: Fault, name: str) -> None:
        cluster = self._cluster
        match fault.kind:
            case "kill" | "kill-agent":
                self._down.setdefault(name, set()).add(number)
                cluster.crash(name)
            case "restart":
                self._down.setdefault(name, set()).add(number)
                cluster.stop(name)
            case "kill-sandboxer":
                cluster.crash(name, "sandboxer")
            case "kill-node" | "upgrade" | "wipe-agent":
                self._down.setdefault(name, set()).add(number)
                if fault.kind == "upgrade":
                    cluster.stop_agent(name)
                    cluster.set_cpu_capacity(name, fault.amount)
                elif fault.kind == "kill-node":
                    cluster.crash(name, "both")
                else:
                    cluster.wipe(name)
            case "kill-sandboxer-midstep":
                cluster.crash_sandboxer_at(name, fault.amount)
            case "power" | "power-agent" | "power-all" | "wipe" | "bit-rot":
                self._down.setdefault(name, set()).add(number)
                cluster.power_off(name)
                if fault.kind == "wipe":
                    cluster.wipe(name)
                elif fault.kind == "bit-rot":
                    cluster.corrupt_log_of(name)
            case "pause" | "stall":
                self._paused.setdefault(name, set()).add(number)
                cluster.pause(name)
            case "clock-step":
                cluster.step_clock(name, fault.amount)
            case "clock-drift":
                cluster.drift_clock(name, fault.amount)
            case _:
                cluster.disk_fault(name, fault.kind, fault.amount)

    def _heal_machine_fault(self, number: int, fault: Fault, name: str) -> None:
        cluster = self._cluster
        match fault.kind:
            case "pause" | "stall":
                reasons = self._paused[name]
                reasons.discard(number)
                if not reasons:
                    cluster.resume(name)
            case "clock-step":
                cluster.step_clock(name, -fault.amount)
            case "clock-drift":
                cluster.drift_clock(name, None)
            case "slow-disk" | "hung-disk" | "full-disk" | "failing-disk":
                cluster.disk_heal(name, fault.kind)
        reasons = self._down.get(name, set())
        reasons.discard(number)
        if not reasons:
            cluster.boot(name)

    def _emit(self, event: str, number: int, fault: Fault) -> None:
        """Emit one trace event per affected machine, or a single event for a network fault."""
        args: dict[str, Any] = {"amount": fault.amount, "fault": fault.kind}
        if fault.others:
            args |= {"groups": [fault.nodes, fault.others]}
        hits_links = KINDS[fault.kind].group == "network"
        if hits_links and event == "fault":
            args["links"] = link_names(self._affected_links(fault), self._cluster.agents)
        for target in [",".join(fault.nodes)] if hits_links else fault.nodes:
            self._trace.emit(
                event, id=f"{_name(number)}:{target}", kind=TRACE_KINDS.get(fault.kind, fault.kind), target=target,
                args=args, by=RULE,
            )  # fmt: skip


def _name(number: int) -> str:
    return f"f{number}"


def impairment_of(fault: Fault) -> Impairment:
    """Return the impairment that a network fault applies to each affected link."""
    match fault.kind:
        case "delay":
            return Impairment(delay_ns=fault.amount * US, jitter_ns=fault.amount * US // 2)
        case "loss":
            return Impairment(loss=fault.amount / 1000)
        case "throttle":
            return Impairment(bytes_per_s=fault.amount)
    return CUT
