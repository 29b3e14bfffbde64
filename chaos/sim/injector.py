"""Inject faults into a simulated cluster and record them in the trace, for the fuzzer and for scenarios.

Overlapping faults never undo each other. For example, a machine restarts only when the last fault that keeps it down
has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine, Iterable, Sequence
from itertools import count, cycle
from typing import Any, Final

import msgspec

from chaos.backends.protocols import Api, Emitter, NoResponse, NotSent
from chaos.faults.links import affected_links
from chaos.faults.registry import FAULTS, Fault
from chaos.sim import windows
from chaos.sim.cluster import SimCluster
from chaos.sim.configs import peer_address
from chaos.sim.net.links import CUT, US, Impairment
from skerry.base.effects import Pair

LEADER: Final = "leader"
RULE: Final = {"rule": "simulator"}
LEADER_POLL_S: Final = 0.01
"""Interval for polling for a new leader."""
TRANSFER_WAIT_S: Final = 0.15
"""How long ``interrupt-transfer`` waits for the transfer target to campaign."""
CAMPAIGN_POLL_S: Final = 0.000_2
"""Polling interval for that campaign. It is below the minimum latency of a vote request."""

MEMBERSHIP_TIMEOUT_S: Final = 3.0
MEMBERSHIP_RETRY_S: Final = 0.25


def resolve_roles(fault: Fault, leader: str | None, replicas: Sequence[str]) -> Fault:
    """Replace the role ``leader`` with a machine name. Without a leader, use the first replica."""
    leader_name = leader if leader is not None else replicas[0]
    nodes = tuple(dict.fromkeys(leader_name if name == LEADER else name for name in fault.nodes))
    return msgspec.structs.replace(fault, nodes=nodes)


def link_names(pairs: Iterable[Pair], agents: Sequence[str]) -> list[str]:
    """Format links as ``from~to`` for the trace, omitting the unused links between agents."""
    return [f"{a}~{b}" for a, b in pairs if a not in agents or b not in agents]


class Membership:
    """Add and remove extra replicas, one membership change at a time, and transfer leadership."""

    def __init__(self, api: Api, cluster: SimCluster) -> None:
        self._api = api
        self._cluster = cluster
        self._last: asyncio.Task[None] | None = None

    def add(self, name: str, *, learner: bool = False) -> None:
        """Queue adding `name` to the cluster. With `learner`, it never becomes a voter."""
        self._enqueue(self._join(name, learner))

    def remove(self, name: str) -> None:
        """Queue removing `name`. It keeps running until the removal succeeds."""
        self._enqueue(self._leave(name))

    async def transfer(self, leader: str, to: str = "") -> None:
        """Ask the leader once to transfer its leadership, to any voter by default. The outcome does not matter."""
        body = {"to": to} if to else {}
        with contextlib.suppress(NotSent, NoResponse):
            await self._api.request(leader, "/v1/members/transfer", body=body, timeout_s=MEMBERSHIP_TIMEOUT_S)

    async def settled(self, within_s: float) -> bool:
        """Return whether all queued changes finished within this time."""
        if self._last is not None:
            await asyncio.wait([self._last], timeout=within_s)
        return self._last is None or self._last.done()

    def _enqueue(self, change: Coroutine[Any, Any, None]) -> None:
        before = self._last

        async def after() -> None:
            if before is not None:
                await before
            await change

        self._last = asyncio.get_running_loop().create_task(after())

    async def _join(self, name: str, learner: bool) -> None:
        await self._request("/v1/members", {"id": name, "address": peer_address(name), "learner": learner})
        self._cluster.add_replica(name)

    async def _leave(self, name: str) -> None:
        await self._request(f"/v1/members/{name}/remove", {})
        self._cluster.retire(name)

    async def _request(self, path: str, body: dict[str, Any]) -> None:
        """Retry a request on each replica in turn. ``no-such-member`` means that an earlier removal succeeded."""
        for replica in cycle(self._api.replicas):
            try:
                response = await self._api.request(replica, path, body=body, timeout_s=MEMBERSHIP_TIMEOUT_S)
            except (NotSent, NoResponse):
                await asyncio.sleep(MEMBERSHIP_RETRY_S)
                continue
            if response.status == 200 or response.document["code"] == "no-such-member":
                return
            await asyncio.sleep(MEMBERSHIP_RETRY_S)


class Injector:
    """Inject and heal faults, each under an ID that the caller chooses."""

    def __init__(self, cluster: SimCluster, trace: Emitter, membership: Membership) -> None:
        self._cluster = cluster
        self._membership = membership
        self._trace = trace
        self._active: dict[str, Fault] = {}
        self._down: dict[str, set[str]] = {}
        self._paused: dict[str, set[str]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """Background tasks of faults that act repeatedly or wait for a condition."""
        self._power_cutters: dict[str, windows.PowerMidWrite] = {}
        self._outages: dict[str, str] = {}
        """The ID of the latest power loss that each ``power-mid-write`` or ``isolate-mid-request`` fault has caused."""
        self._outage_numbers = count(1)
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
                self.inject(f"f{number}", faults[number])
            else:
                self.heal(f"f{number}")

    def inject(self, id: str, fault: Fault) -> None:
        """Inject one fault."""
        leader = self._cluster.leader()
        if leader not in self._cluster.replicas:
            leader = None  # a temporary member leads, and faults never target its machine
        fault = resolve_roles(fault, leader, self._cluster.replicas)
        self._active[id] = fault
        if FAULTS[fault.kind].group == "leaders":
            work = (
                self._kill_successor(id, fault)
                if fault.kind == "kill-successor"
                else self._interrupt_transfer(id, fault)
            )
            self._tasks[id] = asyncio.get_running_loop().create_task(work)
            return
        self._emit("fault", id, fault)
        if FAULTS[fault.kind].group == "network":
            self._inject_network_fault(id, fault)
        elif FAULTS[fault.kind].group == "windows":
            self._tasks[id] = asyncio.get_running_loop().create_task(self._aim_at_windows(id, fault))
        elif fault.kind == "add-member":
            self._membership.add(fault.nodes[0], learner=bool(fault.amount))
        else:
            for name in fault.nodes:
                self._inject_machine_fault(id, fault, name)

    def heal(self, id: str) -> None:
        """Heal one fault if it is active."""
        fault = self._active.pop(id, None)
        if fault is None:
            return
        if id in self._tasks:
            self._tasks.pop(id).cancel()
        if FAULTS[fault.kind].group == "leaders":
            self.heal(f"{id}-isolate")
            self.heal(f"{id}-power")
            return
        if FAULTS[fault.kind].group == "network":
            self._cluster.heal(id)
        elif FAULTS[fault.kind].group == "windows":
            if id in self._power_cutters:
                self._power_cutters.pop(id).disarm()
            self.heal(self._outages.pop(id, ""))
        elif fault.kind == "add-member":
            self._membership.remove(fault.nodes[0])
        else:
            for name in fault.nodes:
                self._heal_machine_fault(id, fault, name)
        self._emit("heal", id, fault)

    def heal_all(self, keep: Iterable[str] = ()) -> None:
        """Heal all active faults, except faults that affect only machines in `keep`."""
        kept = set(keep)
        for id, fault in list(self._active.items()):
            if not fault.nodes or not kept.issuperset((*fault.nodes, *fault.others)):
                self.heal(id)

    # -- links --------------------------------------------------------------------------------

    def _inject_network_fault(self, id: str, fault: Fault) -> None:
        pairs = self._affected_links(fault)
        match fault.kind:
            case "flap" | "reset":
                work = self._flap(id, pairs, fault) if fault.kind == "flap" else self._reset(pairs, fault)
                self._tasks[id] = asyncio.get_running_loop().create_task(work)
            case "refuse":
                self._cluster.impair(id, pairs, Impairment(refuse=True))
                self._cluster.reset(pairs)
            case _:
                self._cluster.impair(id, pairs, impairment_of(fault))

    def _affected_links(self, fault: Fault) -> tuple[Pair, ...]:
        groups = (fault.nodes, fault.others) if fault.others else (fault.nodes,)
        replicas = (*self._cluster.replicas, *self._extra_replicas)
        return affected_links(fault.kind, groups, replicas, self._cluster.agents)

    async def _flap(self, id: str, pairs: Sequence[Pair], fault: Fault) -> None:
        while True:
            self._cluster.impair(id, pairs, CUT)
            await asyncio.sleep(fault.amount / 1000)
            self._cluster.heal(id)
            await asyncio.sleep(fault.amount / 1000)

    async def _reset(self, pairs: Sequence[Pair], fault: Fault) -> None:
        while True:
            self._cluster.reset(pairs)
            await asyncio.sleep(fault.amount / 1000)

    # -- leaders ------------------------------------------------------------------------------

    async def _kill_successor(self, id: str, fault: Fault) -> None:
        """Isolate the leader until a successor has led briefly, then reconnect it and cut the successor's power."""
        self.inject(f"{id}-isolate", Fault("isolate", 0, 0, fault.nodes))
        others = [name for name in self._cluster.replicas if name not in fault.nodes]
        while (successor := self._cluster.leader()) not in others:  # noqa: ASYNC110  there is no event to await
            await asyncio.sleep(LEADER_POLL_S)
        await asyncio.sleep(fault.amount / 1000)
        self.heal(f"{id}-isolate")
        self.inject(f"{id}-power", Fault("power", 0, 0, (successor,)))

    async def _interrupt_transfer(self, id: str, fault: Fault) -> None:
        """Isolate the leader as soon as its transfer target campaigns, or after a timeout."""
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + TRANSFER_WAIT_S
        while not self._cluster.is_contested() and loop.time() < ends_s:  # noqa: ASYNC110  as above
            await asyncio.sleep(CAMPAIGN_POLL_S)
        self.inject(f"{id}-isolate", Fault("isolate", 0, 0, fault.nodes))

    # -- windows ------------------------------------------------------------------------------

    async def _aim_at_windows(self, id: str, fault: Fault) -> None:
        cluster = self._cluster
        rng = cluster.world.stream(f"{fault.kind}:{fault.at_ms}")

        def power_off(name: str) -> None:
            self._outages[id] = f"{id}-power{next(self._outage_numbers)}"
            self.inject(self._outages[id], Fault("power-agent" if name in cluster.agents else "power", 0, 0, (name,)))

        def isolate(name: str) -> None:
            self._outages[id] = f"{id}-isolate{next(self._outage_numbers)}"
            self.inject(self._outages[id], Fault("isolate", 0, 0, (name,)))

        def end_outage() -> None:
            self.heal(self._outages.pop(id))

        match fault.kind:
            case "delay-across-elections":
                await windows.delay_across_elections(cluster, id, fault.nodes, rng, self._membership.transfer)
            case "power-mid-write":
                self._power_cutters[id] = windows.PowerMidWrite(cluster, self._trace, rng, power_off, end_outage)
                await self._power_cutters[id].run(fault.nodes)
            case "reset-mid-request":
                await windows.reset_mid_request(cluster, self._trace, fault.nodes, rng)
            case "isolate-mid-request":
                await windows.isolate_mid_request(cluster, self._trace, fault.nodes, rng, isolate, end_outage)

    # -- machines -----------------------------------------------------------------------------

    def _inject_machine_fault(self, id: str, fault: Fault, name: str) -> None:
        cluster = self._cluster
        match fault.kind:
            case "kill" | "kill-agent":
                self.kill(id, name)
            case "restart":
                self._down.setdefault(name, set()).add(id)
                cluster.stop(name)
            case "kill-sandboxer":
                cluster.crash(name, "sandboxer")
            case "kill-node" | "upgrade" | "wipe-agent":
                self._down.setdefault(name, set()).add(id)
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
                self._down.setdefault(name, set()).add(id)
                cluster.power_off(name)
                if fault.kind == "wipe":
                    cluster.wipe(name)
                elif fault.kind == "bit-rot":
                    cluster.corrupt_log_of(name)
            case "stall":
                self._paused.setdefault(name, set()).add(id)
                cluster.pause(name)
            case "clock-offset":
                cluster.step_clock(name, fault.amount)
            case "clock-drift":
                cluster.drift_clock(name, fault.amount)
            case _:
                cluster.disk_fault(name, fault.kind, fault.amount)

    def _heal_machine_fault(self, id: str, fault: Fault, name: str) -> None:
        cluster = self._cluster
        match fault.kind:
            case "stall":
                reasons = self._paused[name]
                reasons.discard(id)
                if not reasons:
                    cluster.resume(name)
            case "clock-offset":
                cluster.step_clock(name, -fault.amount)
            case "clock-drift":
                cluster.drift_clock(name, None)
            case "slow-disk" | "hung-disk" | "full-disk" | "failing-disk":
                cluster.disk_heal(name, fault.kind)
        self.release(id, name)

    def kill(self, id: str, name: str) -> None:
        """Kill a replica or agent, without a trace event, and keep it down until `release`."""
        self._down.setdefault(name, set()).add(id)
        self._cluster.crash(name)

    def release(self, id: str, name: str) -> None:
        """Start a machine and its process, unless a fault other than `id` keeps them down."""
        reasons = self._down.get(name, set())
        reasons.discard(id)
        if not reasons:
            self._cluster.boot(name)

    def _emit(self, event: str, id: str, fault: Fault) -> None:
        """Emit one trace event per affected machine, or a single event for a network fault."""
        args: dict[str, Any] = {"amount": fault.amount, "fault": fault.kind}
        if fault.others:
            args |= {"groups": [fault.nodes, fault.others]}
        if fault.kind == "delay":  # `impairment_of` draws it from 1 to 1.5 times the amount
            args |= {"latency_ms": fault.amount / 800, "jitter_ms": fault.amount / 4000}
        hits_links = FAULTS[fault.kind].group == "network"
        if hits_links and event == "fault":
            args["links"] = link_names(self._affected_links(fault), self._cluster.agents)
        for target in [",".join(fault.nodes)] if hits_links else fault.nodes:
            self._trace.emit(
                event,
                id=f"{id}:{target}",
                kind=FAULTS[fault.kind].traced_as or fault.kind,
                target=target,
                args=args,
                by=RULE,
            )


def impairment_of(fault: Fault) -> Impairment:
    """Return the impairment that a network fault applies to each affected link."""
    match fault.kind:
        case "delay":
            return Impairment(delay_ns=fault.amount * US, jitter_ns=fault.amount * US // 2)
        case "loss":
            return Impairment(loss=fault.amount / 1000)
        case "bandwidth":
            return Impairment(bytes_per_s=fault.amount)
    return CUT
