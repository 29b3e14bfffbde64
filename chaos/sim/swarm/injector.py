"""The nemesis: inject and heal a plan's faults on schedule, and record them in the trace.

Overlapping faults never undo each other. For example, a machine restarts only when the last fault that keeps it down
has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

from chaos.scenario.backend import Emitter
from chaos.sim.links import CUT, US, Impairment
from chaos.sim.swarm.guests import Guests
from chaos.sim.swarm.kinds import KINDS, Fault
from chaos.sim.swarm.targets import Pair, links_of, links_told, resolved

RULE: Final = {"rule": "simulator"}
LOOK_S: Final = 0.01
"""Interval for polling for a new leader."""
CUT_OFF, GONE = 1_000, 2_000
"""Offsets added to a leader fault's number to identify its sub-faults: the isolation and the power loss."""
HANDED_OVER_S: Final = 0.15
"""How long ``interrupt-transfer`` waits for the transfer target to campaign."""
MOMENT_S: Final = 0.000_2
"""Polling interval for that campaign. It is below the minimum latency of a vote request."""


class Stage(Protocol):
    """The cluster operations that faults need. Each takes effect immediately and is safe to repeat."""

    replicas: tuple[str, ...]
    agents: tuple[str, ...]

    def leader(self) -> str | None:
        """Return the running leader with the highest term, if any."""
        ...

    def is_contested(self) -> bool:
        """Return whether a candidate is campaigning in a higher term than the current leader's."""
        ...

    def impair(self, name: str, pairs: Sequence[Pair], impairment: Impairment) -> None:
        """Apply a named impairment to links."""
        ...

    def heal(self, name: str) -> None:
        """Remove a named impairment."""
        ...

    def reset(self, pairs: Sequence[Pair]) -> None:
        """Reset the connections that the first machine of each pair opened to the second."""
        ...

    def crash(self, name: str, process: str = "") -> None:
        """SIGKILL a machine's replica or agent, or the named process. Does nothing if it is not running."""
        ...

    def tear(self, name: str, step: int) -> None:
        """Kill a node's sandboxer at its next crash point of this index."""
        ...

    def stop(self, name: str) -> None:
        """Ask a replica to shut down gracefully."""
        ...

    def stop_agent(self, name: str) -> None:
        """Ask a node's agent to shut down gracefully."""
        ...

    def equip(self, name: str, millicores: int) -> None:
        """Set the CPU capacity that the node's agent reports after its next start."""
        ...

    def power_off(self, name: str) -> None:
        """Cut a machine's power, killing its processes and dropping unsynced data."""
        ...

    def boot(self, name: str) -> None:
        """Power a machine on and start its process if it is not running."""
        ...

    def pause(self, name: str) -> None:
        """Pause a machine."""
        ...

    def resume(self, name: str) -> None:
        """Resume a paused machine."""
        ...

    def wipe(self, name: str) -> None:
        """Erase a machine's disk. A replica must be powered off first. A node's agent and sandboxer are killed."""
        ...

    def rot(self, name: str) -> bool:
        """Corrupt one synced byte of a powered-off replica's log. Return False if the log is too short."""
        ...

    def disk_fault(self, name: str, kind: str, amount: int) -> None:
        """Start a disk fault. `amount` is the extra latency in milliseconds for ``slow-disk``."""
        ...

    def disk_heal(self, name: str, kind: str) -> None:
        """End a disk fault."""
        ...

    def step_clock(self, name: str, by_ms: int) -> None:
        """Step a machine's wall clock."""
        ...

    def drift_clock(self, name: str, ppm: int | None) -> None:
        """Set a machine's clock drift. None restores its normal rate."""
        ...


class Injector:
    """Inject and heal faults.

    Attributes:
        fired: The number of faults injected so far.
    """

    def __init__(self, stage: Stage, trace: Emitter, guests: Guests) -> None:
        self._stage = stage
        self._guests = guests
        self._trace = trace
        self._in_force: dict[int, Fault] = {}
        self._down: dict[str, set[int]] = {}
        self._still: dict[str, set[int]] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """Background tasks of faults that act repeatedly or wait for a condition."""
        self._invited: tuple[str, ...] = ()
        """Replicas that this schedule adds at some point. Isolating a machine also cuts it off from them."""
        self.fired = 0

    async def run(self, faults: Sequence[Fault]) -> None:
        """Run a fault schedule until its last fault has ended."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        self._invited = tuple(dict.fromkeys(fault.nodes[0] for fault in faults if fault.kind == "add-member"))
        moments = [(fault.at_ms, 1, number) for number, fault in enumerate(faults)]
        moments += [(fault.at_ms + fault.for_ms, 0, number) for number, fault in enumerate(faults)]
        for at_ms, begins, number in sorted(moments):
            await asyncio.sleep(start + at_ms / 1000 - loop.time())
            if begins:
                self.fire(number, faults[number])
            else:
                self.end(number)

    def fire(self, number: int, fault: Fault) -> None:
        """Inject one fault."""
        leader = self._stage.leader()
        if leader not in self._stage.replicas:
            leader = None  # a temporary member leads, and faults never target its machine
        fault = resolved(fault, leader, self._stage.replicas)
        self._in_force[number] = fault
        if KINDS[fault.kind].group == "leaders":
            work = self._succeed(number, fault) if fault.kind == "kill-successor" else self._abdicate(number, fault)
            self._tasks[number] = asyncio.get_running_loop().create_task(work)
            return
        self.fired += 1
        self._tell("fault", number, fault)
        if KINDS[fault.kind].group == "network":
            self._break_links(number, fault)
        elif fault.kind == "add-member":
            self._guests.come(fault.nodes[0], observes=bool(fault.amount))
        else:
            for name in fault.nodes:
                self._break(number, fault, name)

    def end(self, number: int) -> None:
        """Heal one fault if it is active."""
        fault = self._in_force.pop(number, None)
        if fault is None:
            return
        if number in self._tasks:
            self._tasks.pop(number).cancel()
        if KINDS[fault.kind].group == "leaders":
            self.end(CUT_OFF + number)
            self.end(GONE + number)
            return
        if KINDS[fault.kind].group == "network":
            self._stage.heal(_name(number))
        elif fault.kind == "add-member":
            self._guests.go(fault.nodes[0])
        else:
            for name in fault.nodes:
                self._mend(number, fault, name)
        self._tell("heal", number, fault)

    def end_all(self, keep: Iterable[str] = ()) -> None:
        """Heal all active faults, except those that affect only machines in `keep`."""
        kept = set(keep)
        for number, fault in list(self._in_force.items()):
            if not fault.nodes or not kept.issuperset((*fault.nodes, *fault.others)):
                self.end(number)

    # -- links --------------------------------------------------------------------------------

    def _break_links(self, number: int, fault: Fault) -> None:
        pairs, name = self._links_hit(fault), _name(number)
        match fault.kind:
            case "flap" | "reset":
                work = self._flap(name, pairs, fault) if fault.kind == "flap" else self._reset(pairs, fault)
                self._tasks[number] = asyncio.get_running_loop().create_task(work)
            case "refuse":
                self._stage.impair(name, pairs, Impairment(refuse=True))
                self._stage.reset(pairs)
            case _:
                self._stage.impair(name, pairs, impairment_of(fault))

    def _links_hit(self, fault: Fault) -> tuple[Pair, ...]:
        return links_of(fault, (*self._stage.replicas, *self._invited), self._stage.agents)

    async def _flap(self, name: str, pairs: Sequence[Pair], fault: Fault) -> None:
        while True:
            self._stage.impair(name, pairs, CUT)
            await asyncio.sleep(fault.amount / 1000)
            self._stage.heal(name)
            await asyncio.sleep(fault.amount / 1000)

    async def _reset(self, pairs: Sequence[Pair], fault: Fault) -> None:
        while True:
            self._stage.reset(pairs)
            await asyncio.sleep(fault.amount / 1000)

    # -- leaders ------------------------------------------------------------------------------

    async def _succeed(self, number: int, fault: Fault) -> None:
        """Isolate the leader until a successor has led briefly, then reconnect it and cut the successor's power."""
        self.fire(CUT_OFF + number, Fault("isolate", 0, 0, fault.nodes))
        others = [name for name in self._stage.replicas if name not in fault.nodes]
        while (heir := self._stage.leader()) not in others:  # noqa: ASYNC110  there is no event to await
            await asyncio.sleep(LOOK_S)
        await asyncio.sleep(fault.amount / 1000)
        self.end(CUT_OFF + number)
        self.fire(GONE + number, Fault("power", 0, 0, (heir,)))

    async def _abdicate(self, number: int, fault: Fault) -> None:
        """Isolate the leader as soon as its transfer target campaigns, or after a timeout."""
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + HANDED_OVER_S
        while not self._stage.is_contested() and loop.time() < ends_s:  # noqa: ASYNC110  as above
            await asyncio.sleep(MOMENT_S)
        self.fire(CUT_OFF + number, Fault("isolate", 0, 0, fault.nodes))

    # -- machines -----------------------------------------------------------------------------

    def _break(self, number: int, fault: Fault, name: str) -> None:
        stage = self._stage
        match fault.kind:
            case "kill" | "kill-agent":
                self._down.setdefault(name, set()).add(number)
                stage.crash(name)
            case "restart":
                self._down.setdefault(name, set()).add(number)
                stage.stop(name)
            case "kill-sandboxer":
                stage.crash(name, "sandboxer")
            case "kill-node" | "upgrade" | "wipe-agent":
                self._down.setdefault(name, set()).add(number)
                if fault.kind == "upgrade":
                    stage.stop_agent(name)
                    stage.equip(name, fault.amount)
                elif fault.kind == "kill-node":
                    stage.crash(name, "both")
                else:
                    stage.wipe(name)
            case "kill-sandboxer-midstep":
                stage.tear(name, fault.amount)
            case "power" | "power-agent" | "power-all" | "wipe" | "bit-rot":
                self._down.setdefault(name, set()).add(number)
                stage.power_off(name)
                if fault.kind == "wipe":
                    stage.wipe(name)
                elif fault.kind == "bit-rot":
                    stage.rot(name)
            case "pause" | "stall":
                self._still.setdefault(name, set()).add(number)
                stage.pause(name)
            case "clock-step":
                stage.step_clock(name, fault.amount)
            case "clock-drift":
                stage.drift_clock(name, fault.amount)
            case _:
                stage.disk_fault(name, fault.kind, fault.amount)

    def _mend(self, number: int, fault: Fault, name: str) -> None:
        stage = self._stage
        match fault.kind:
            case "pause" | "stall":
                reasons = self._still[name]
                reasons.discard(number)
                if not reasons:
                    stage.resume(name)
            case "clock-step":
                stage.step_clock(name, -fault.amount)
            case "clock-drift":
                stage.drift_clock(name, None)
            case "slow-disk" | "hung-disk" | "full-disk" | "failing-disk":
                stage.disk_heal(name, fault.kind)
        reasons = self._down.get(name, set())
        reasons.discard(number)
        if not reasons:
            stage.boot(name)

    def _tell(self, event: str, number: int, fault: Fault) -> None:
        """Emit one trace event per affected machine, or a single event for a network fault."""
        args: dict[str, Any] = {"amount": fault.amount, "fault": fault.kind}
        if fault.others:
            args |= {"groups": [fault.nodes, fault.others]}
        hits_links = KINDS[fault.kind].group == "network"
        if hits_links and event == "fault":
            args["links"] = links_told(self._links_hit(fault), self._stage.agents)
        for target in [",".join(fault.nodes)] if hits_links else fault.nodes:
            self._trace.emit(
                event, id=f"{_name(number)}:{target}", kind=WORDS.get(fault.kind, fault.kind), target=target,
                args=args, by=RULE,
            )  # fmt: skip


WORDS: Final = {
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
