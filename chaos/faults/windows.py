"""Faults that wait for a narrow window: an election, a file operation or an unanswered request.

Such a window lasts about a millisecond, so a fault that starts at a random time almost never falls into one. These
faults observe the simulation instead, and act whenever they see a window open, until they are healed.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, ClassVar, Final

from chaos.backends.link_matrix import both_ways, towards
from chaos.backends.simulator import Simulator
from chaos.faults.base import Control, Draw, Length, Selectors, WatchingFault
from chaos.faults.network import DropOutbound, Isolate
from chaos.faults.process import Power
from cluster.faults.effects import LinkEffect

POLL_S: Final = 0.000_5
"""Short enough to see most candidates before their votes arrive."""
HOLD_S_MAX: Final = 3.0
"""Traffic is released after this long even without an election, because the receiver would soon disconnect."""
TERMS_MAX: Final = 3
TRANSFER_PAUSE_S: Final = 0.03
PAUSE_S: Final = (0.2, 1.5)
"""The range of the pause between two delays, in which the cluster makes progress."""

WRITE_WINDOWS: Final = {
    "sync": 0.03,
    "node-sync": 0.1,
    "rename": 0.2,
    "remove": 0.2,
    "directory-sync": 0.05,
    "snapshot-install": 0.6,
    "vote": 0.4,
}
"""The probability of a power loss in each kind of file operation. Frequent ones would otherwise mask the rare ones."""
RECEIVED_SNAPSHOT_SUFFIX: Final = ".part"
OUTAGES_S: Final = (0.02, 0.1, 0.5, 2.0)
"""A replica that returns at once is still in the same election. One that stays away may need a snapshot."""
CATCH_UP_S: Final = 1.5
"""For this long after the longest outage, only a snapshot install is interrupted. Otherwise few would be reached."""

RESET_PROBABILITY: Final = 0.2
SESSION_REQUESTS: Final = ("AgentHello", "Status", "Heartbeat", "ValuesRequest")

ISOLATION_PROBABILITY: Final = 0.3
ISOLATIONS_S: Final = (0.3, 2.5, 4.0)
"""The longer ones outlast the time for which a replica waits for a leader, so it must answer without knowing."""


class _Hold(DropOutbound, frozen=True):
    """Hold what the target sends, and deliver it at the end."""

    name = "hold"

    def link_effect(self) -> LinkEffect:
        return LinkEffect(hold=True)


class DelayAcrossElections(WatchingFault, frozen=True):
    """Repeatedly hold what the target sends, cause up to three elections, and then deliver it.

    Leadership passes back and forth between two other replicas meanwhile. So a response can reach the replica that
    asked for it when that is a candidate or the leader again, and could mistake it for a current one.
    """

    name = "delay-across-elections"
    group = "windows"
    sentence = "The messages of {node} began to be held until later terms"
    is_self_directed = True

    def example_selectors(self) -> Selectors:
        return {"target": "follower"}

    def draw_selectors(self, draw: Draw) -> Selectors | None:
        agents = draw.rng.sample(draw.agents, min(len(draw.agents), draw.rng.randint(0, 2)))
        return {"target": "+".join([draw.target, *agents])} if draw.family.kind == "replica" else None

    async def watch(self, control: Control) -> None:
        simulator, rng = control.simulator, control.rng
        while True:
            last_term = max(simulator.terms().values(), default=0) + rng.randint(1, TERMS_MAX)
            awaits_leader = rng.random() < 0.5
            await control.inject(_Hold(), control.nodes)
            elections = asyncio.create_task(_alternate_leaders(control))
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(HOLD_S_MAX):
                        await _term_begins(simulator, last_term, awaits_leader=awaits_leader)
            finally:
                elections.cancel()
            await control.heal()
            await asyncio.sleep(rng.uniform(*PAUSE_S))


async def _alternate_leaders(control: Control) -> None:
    simulator, rng = control.simulator, control.rng
    others = [name for name in simulator.replicas if name not in control.nodes]
    rivals = sorted(rng.sample(others, len(others)), key=lambda name: name != simulator.leader())[:2]
    while True:
        await asyncio.sleep(TRANSFER_PAUSE_S + rng.random() * TRANSFER_PAUSE_S)
        leader = simulator.leader()
        successors = [name for name in rivals if name != leader]
        if leader in others and successors:
            await simulator.transfer(leader, successors[0])


async def _term_begins(simulator: Simulator, term: int, *, awaits_leader: bool) -> None:
    while True:
        terms = simulator.terms()
        reached = terms.get(simulator.leader() or "", 0) if awaits_leader else max(terms.values(), default=0)
        if reached >= term:
            return
        await asyncio.sleep(POLL_S)


class _RareWindow(WatchingFault, frozen=True):
    """A fault whose window opens so rarely that it watches many machines for a long time."""

    group = "windows"
    lasts: ClassVar[Length] = "most"

    def example_selectors(self) -> Selectors:
        return {"target": "replicas"}

    def draw_selectors(self, draw: Draw) -> Selectors:
        return {"target": "+".join(draw.family.targets) or draw.target}


class PowerMidWrite(_RareWindow, frozen=True):
    """Repeatedly cut a target's power for a moment, just before or after it syncs, renames or removes a file."""

    name = "power-mid-write"
    sentence = "{node} began to lose power during file operations"

    async def watch(self, control: Control) -> None:
        await _PowerCutter(control).run()


class _PowerCutter:
    """Cut the power of one machine at a time, just before or just after one of its file operations."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._simulator = control.simulator
        self._rng = control.rng
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._synced_terms = control.simulator.terms()
        self._due: tuple[str, str] | None = None
        """The machine that loses power before its next file operation, and the window that it has just passed."""
        self._is_catching_up = False
        self._struck: asyncio.Future[str] = self._loop.create_future()
        """The machine that has lost power. Cancelling `run` cancels this at once, which prevents further strikes."""

    async def run(self) -> None:
        with ExitStack() as stack:
            for name in self._control.nodes:
                stack.enter_context(self._simulator.observing_disk(name, partial(self._observe, name)))
            while True:
                # The strike had to happen inside the file operation. The part keeps the power off, and traces that.
                await self._control.inject(Power(), [await self._struck])
                outage_s = self._rng.choice(OUTAGES_S)
                await asyncio.sleep(outage_s)
                if outage_s == OUTAGES_S[-1]:
                    self._is_catching_up = True
                    self._loop.call_later(CATCH_UP_S, self._end_catch_up)
                await self._control.heal()
                self._struck = self._loop.create_future()

    def _end_catch_up(self) -> None:
        self._is_catching_up = False

    def _observe(self, machine: str, operation: str, file: str) -> None:
        window = self._window(machine, operation, file)
        if self._due is not None:
            self._strike_if_due(machine)
        elif window and not self._struck.done() and self._rng.random() < WRITE_WINDOWS[window]:
            if self._rng.random() < 0.5:
                self._strike(machine, window, "before")
                return
            # If no operation follows at once, the timer may leave the process time to act on the result.
            self._due = machine, window
            delay_s = self._rng.choice((0.0, 0.001))
            self._context.copy().run(self._loop.call_later, delay_s, self._strike_if_due, machine)

    def _window(self, machine: str, operation: str, file: str) -> str:
        """Return the key of `WRITE_WINDOWS` that an operation belongs to, or ""."""
        if operation in ("sync", "rename") and file.endswith(RECEIVED_SNAPSHOT_SUFFIX):
            return "snapshot-install"
        if self._is_catching_up:
            return ""
        if operation == "sync" and machine in self._simulator.agents:
            return "node-sync"
        if operation == "sync":
            term = self._simulator.terms().get(machine, 0)
            is_new_term = term > self._synced_terms.get(machine, term)
            self._synced_terms[machine] = max(term, self._synced_terms.get(machine, 0))
            return "vote" if is_new_term else "sync"
        return {"rename": "rename", "remove": "remove", "sync_directory": "directory-sync"}.get(operation, "")

    def _strike_if_due(self, machine: str) -> None:
        if self._due is not None and self._due[0] == machine:
            window, self._due = self._due[1], None
            self._strike(machine, window, "after")

    def _strike(self, machine: str, window: str, when: str) -> None:
        if not self._struck.done() and self._simulator.cut_power(machine):
            self._simulator.trace_window(window, machine, when)
            self._struck.set_result(machine)


class ResetMidRequest(_RareWindow, frozen=True):
    """Reset the connections of some requests from clients, replicas and agents between arrival and response.

    The replicas' trace events show when a request arrives. The network could not tell, because it sees only bytes.
    """

    name = "reset-mid-request"
    acts_on = "replica"
    sentence = "The connections to {node} began to be reset between request and response"
    lasts = "long"

    async def watch(self, control: Control) -> None:
        simulator = control.simulator

        def observe(node: str, kind: str, fields: dict[str, Any]) -> None:
            if node not in control.nodes:
                return
            if kind == "op" and fields["ph"] == "invoke":
                window, connections = "client-request", towards(simulator.clients, [node])
            elif kind == "recv" and fields["type"] == "request" and "via" not in fields:
                # The response travels on the connection that the receiver has opened.
                window, connections = "forwarded-request", ((fields["fr"], node), (node, fields["fr"]))
            elif kind == "recv" and fields["type"] in SESSION_REQUESTS:
                window, connections = "agent-request", ((fields["fr"], node),)
            else:
                return
            if control.rng.random() < RESET_PROBABILITY and simulator.reset(connections):
                simulator.trace_window(window, node, "after")

        with simulator.observing_events(observe):
            await asyncio.Event().wait()


class IsolateMidRequest(_RareWindow, frozen=True):
    """Isolate one replica at a time for a few seconds, just as a write that it has forwarded reaches the leader.

    The write is then committed, but the replica cannot learn that. It must not tell its client that nothing happened.
    """

    name = "isolate-mid-request"
    acts_on = "replica"
    sentence = "{node} began to be isolated while waiting for the result of a forwarded write"

    async def watch(self, control: Control) -> None:
        simulator, rng = control.simulator, control.rng
        while True:
            sender = await _forwarded_write_arrives(control)
            simulator.trace_window("forwarded-write", sender, "after")
            # A reset fails the request at once, and its retries then fail in other ways. Without one, it times out.
            if rng.random() < 0.5:
                simulator.reset(both_ways([sender], simulator.replicas))
            await control.inject(Isolate(), [sender])
            await asyncio.sleep(rng.choice(ISOLATIONS_S))
            await control.heal()
            await asyncio.sleep(rng.uniform(*PAUSE_S))


async def _forwarded_write_arrives(control: Control) -> str:
    """Wait until one of the writes that the targets forward is received, and return its sender."""
    arrived: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def observe(node: str, kind: str, fields: dict[str, Any]) -> None:
        is_write = kind == "recv" and fields.get("method") == "propose" and fields["fr"] in control.nodes
        if is_write and not arrived.done() and control.rng.random() < ISOLATION_PROBABILITY:
            arrived.set_result(fields["fr"])

    with control.simulator.observing_events(observe):
        return await arrived
