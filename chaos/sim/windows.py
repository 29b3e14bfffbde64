"""Faults that wait for a narrow window: an election, a file operation or an unanswered request.

Such a window lasts about a millisecond, so a fault that starts at a random time almost never falls into one. These
faults observe the simulation instead, and act whenever they see a window open, until they are healed. Their choices
come from an RNG stream of their own, so removing another fault from a plan does not change them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from random import Random
from typing import Any, Final

from chaos.backends.protocols import Emitter
from chaos.faults.links import both_ways, towards
from chaos.sim.cluster import SimCluster
from chaos.sim.net.links import HOLD
from chaos.sim.os.disk import Operation
from scheduler.replication.proposals import PROPOSE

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


async def delay_across_elections(
    cluster: SimCluster, id: str, senders: Sequence[str], rng: Random, transfer: Callable[[str, str], Awaitable[None]]
) -> None:
    """Hold what some machines send until a later term has begun, then deliver it, and repeat.

    Leadership passes back and forth between two other replicas meanwhile. So a response can reach the replica that
    asked for it when that is a candidate or the leader again, and could mistake it for a current one.
    """
    links = towards(senders, (*cluster.replicas, *cluster.agents))
    others = [name for name in cluster.replicas if name not in senders]

    async def alternate_leaders() -> None:
        rivals = sorted(rng.sample(others, len(others)), key=lambda name: name != cluster.leader())[:2]
        while True:
            await asyncio.sleep(TRANSFER_PAUSE_S + rng.random() * TRANSFER_PAUSE_S)
            leader = cluster.leader()
            successors = [name for name in rivals if name != leader]
            if leader in others and successors:
                await transfer(leader, successors[0])

    while True:
        last_term = max(cluster.terms().values(), default=0) + rng.randint(1, TERMS_MAX)
        awaits_leader = rng.random() < 0.5
        cluster.impair(id, links, HOLD)
        elections = asyncio.create_task(alternate_leaders())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(HOLD_S_MAX):
                    await _term_begins(cluster, last_term, awaits_leader=awaits_leader)
        finally:
            elections.cancel()
            cluster.heal(id)
        await asyncio.sleep(rng.uniform(*PAUSE_S))


async def _term_begins(cluster: SimCluster, term: int, *, awaits_leader: bool) -> None:
    while True:
        terms = cluster.terms()
        reached = terms.get(cluster.leader() or "", 0) if awaits_leader else max(terms.values(), default=0)
        if reached >= term:
            return
        await asyncio.sleep(POLL_S)


class PowerMidWrite:
    """Cut the power of one machine at a time, just before or just after one of its file operations.

    Args:
        power_off: Cuts a machine's power. It is called inside the file operation, which then fails.
        power_on: Undoes the last `power_off`.
    """

    def __init__(
        self,
        cluster: SimCluster,
        trace: Emitter,
        rng: Random,
        power_off: Callable[[str], None],
        power_on: Callable[[], None],
    ) -> None:
        self._cluster = cluster
        self._trace = trace
        self._rng = rng
        self._power_off = power_off
        self._power_on = power_on
        self._context = copy_context()
        self._synced_terms = cluster.terms()
        self._due: tuple[str, str] | None = None
        """The machine that loses power before its next file operation, and the window that it has just passed."""
        self._is_armed = True
        self._catch_up_ends_ms = 0.0
        self._struck = asyncio.Event()

    async def run(self, machines: Sequence[str]) -> None:
        """Observe the disks of these machines until cancelled."""
        disks = [self._cluster.world.hosts[name].disks for name in machines]
        for name, disk in zip(machines, disks, strict=True):
            disk.observers[self] = partial(self._observe, name)
        try:
            while True:
                await self._struck.wait()
                outage_s = self._rng.choice(OUTAGES_S)
                await asyncio.sleep(outage_s)
                if outage_s == OUTAGES_S[-1]:
                    self._catch_up_ends_ms = self._cluster.wall_ms() + CATCH_UP_S * 1000
                self._struck.clear()
                self._power_on()
        finally:
            for disk in disks:
                del disk.observers[self]

    def disarm(self) -> None:
        """Cause no further power loss. Unlike the cancellation of `run`, this takes effect at once."""
        self._is_armed = False

    def _observe(self, machine: str, operation: Operation, file: str) -> None:
        window = self._window(machine, operation, file)
        if self._due is not None:
            self._strike_if_due(machine)
        elif window and not self._struck.is_set() and self._rng.random() < WRITE_WINDOWS[window]:
            if self._rng.random() < 0.5:
                self._strike(machine, window, "before")
                return
            # If no operation follows at once, the timer may leave the process time to act on the result.
            self._due = machine, window
            delay_s = self._rng.choice((0.0, 0.001))
            self._context.copy().run(self._cluster.world.loop.call_later, delay_s, self._strike_if_due, machine)

    def _window(self, machine: str, operation: Operation, file: str) -> str:
        """Return the key of `WRITE_WINDOWS` that an operation belongs to, or ""."""
        if operation in ("sync", "rename") and file.endswith(RECEIVED_SNAPSHOT_SUFFIX):
            return "snapshot-install"
        if self._cluster.wall_ms() < self._catch_up_ends_ms:
            return ""
        if operation == "sync" and machine in self._cluster.agents:
            return "node-sync"
        if operation == "sync":
            term = self._cluster.terms().get(machine, 0)
            is_new_term = term > self._synced_terms.get(machine, term)
            self._synced_terms[machine] = max(term, self._synced_terms.get(machine, 0))
            return "vote" if is_new_term else "sync"
        return {"rename": "rename", "remove": "remove", "sync_directory": "directory-sync"}.get(operation, "")

    def _strike_if_due(self, machine: str) -> None:
        if self._due is not None and self._due[0] == machine:
            window, self._due = self._due[1], None
            self._strike(machine, window, "after")

    def _strike(self, machine: str, window: str, when: str) -> None:
        if self._is_armed and self._cluster.world.hosts[machine].powered:
            self._trace.emit("window", window=window, node=machine, when=when)
            self._struck.set()
            self._power_off(machine)


async def reset_mid_request(cluster: SimCluster, trace: Emitter, replicas: Sequence[str], rng: Random) -> None:
    """Reset the connections of some requests that these replicas have received, before the response can arrive.

    The replicas' trace events show when a request arrives. The network could not tell, because it sees only bytes.
    """
    world = cluster.world
    members = (*cluster.replicas, *cluster.removable, *cluster.agents)
    clients = [name for name in world.hosts if name not in members]

    def observe(node: str, kind: str, fields: dict[str, Any]) -> None:
        if node not in replicas:
            return
        if kind == "op" and fields["ph"] == "invoke":
            window, connections = "client-request", towards(clients, [node])
        elif kind == "recv" and fields["type"] == "request" and "via" not in fields:
            # The response travels on the connection that the receiver has opened.
            window, connections = "forwarded-request", ((fields["fr"], node), (node, fields["fr"]))
        elif kind == "recv" and fields["type"] in SESSION_REQUESTS:
            window, connections = "agent-request", ((fields["fr"], node),)
        else:
            return
        if rng.random() >= RESET_PROBABILITY:
            return
        resets = [world.network.reset(*pair) for pair in connections]
        if any(resets):
            trace.emit("window", window=window, node=node, when="after")

    world.recording.observers.append(observe)
    try:
        await asyncio.Event().wait()
    finally:
        world.recording.observers.remove(observe)


async def isolate_mid_request(
    cluster: SimCluster,
    trace: Emitter,
    replicas: Sequence[str],
    rng: Random,
    isolate: Callable[[str], None],
    reconnect: Callable[[], None],
) -> None:
    """Isolate one of these replicas when a write that it has forwarded arrives, reconnect it later, and repeat.

    The write is then committed, but the replica cannot learn that. It must not tell its client that nothing happened.

    Args:
        isolate: Cuts a replica off from all other machines.
        reconnect: Undoes the last `isolate`.
    """
    while True:
        sender = await _forwarded_write_arrives(cluster, replicas, rng)
        trace.emit("window", window="forwarded-write", node=sender, when="after")
        # A reset fails the request at once, and its retries then fail in other ways. Without one, it times out.
        if rng.random() < 0.5:
            cluster.reset(both_ways([sender], [name for name in cluster.replicas if name != sender]))
        isolate(sender)
        await asyncio.sleep(rng.choice(ISOLATIONS_S))
        reconnect()
        await asyncio.sleep(rng.uniform(*PAUSE_S))


async def _forwarded_write_arrives(cluster: SimCluster, senders: Sequence[str], rng: Random) -> str:
    """Wait until one of the writes that these replicas forward is received, and return its sender."""
    arrived: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def observe(node: str, kind: str, fields: dict[str, Any]) -> None:
        is_write = kind == "recv" and fields.get("method") == PROPOSE and fields["fr"] in senders
        if is_write and not arrived.done() and rng.random() < ISOLATION_PROBABILITY:
            arrived.set_result(fields["fr"])

    cluster.world.recording.observers.append(observe)
    try:
        return await arrived
    finally:
        cluster.world.recording.observers.remove(observe)
