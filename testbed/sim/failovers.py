"""Measure failover of three production replicas with default settings on a simulated network.

Clients write through every replica while the leader's process is killed or its machine loses power.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import structlog
from msgspec import Struct
from msgspec.structs import replace

from chaos.simulation.net.links import MS
from chaos.simulation.world import SimProcess, World
from cluster.config.settings import RaftSection
from cluster.errors import SkerryError
from scheduler.model.commands import Command, SetNodeState
from scheduler.server.server import Replica
from testbed.sim.settings import REPLICAS, config_of

JITTER = 0.2
"""The one-way latency of a packet, which varies uniformly by ±20 %."""
PAUSE_S = 0.02


class Failover(Struct, frozen=True):
    """The milliseconds from the kill to the next leader, and from then to the next acknowledged write."""

    elected_ms: float
    acknowledged_ms: float


class FailoverCluster:
    """A context manager for the cluster. Advance time with `world.run_for`."""

    def __init__(self, round_trip_ms: float, seed: int, raft: RaftSection | None = None) -> None:
        self._raft = raft or RaftSection()
        way_ns = round_trip_ms * MS / 2
        self.world = World(seed, policy="random", latency_ns=(int(way_ns * (1 - JITTER)), int(way_ns * (1 + JITTER))))
        self.live: dict[str, Replica] = {}
        self.led: list[tuple[int, str]] = []
        """(true time, replica) of every successful election."""
        self.acknowledged: list[int] = []
        """True times of acknowledged writes."""
        self.writing = False
        self.command: Callable[[], Command] = lambda: SetNodeState("nobody", "ready", 0)
        self._processes: dict[str, SimProcess] = {}

    def start(self, *names: str) -> None:
        """Start the named replicas, or all three."""
        for name in names or REPLICAS:
            host = self.world.hosts.get(name) or self.world.host(name)
            host.power_on()
            self._processes[name] = host.spawn("replica", self._main)

    def kill(self, *names: str) -> None:
        """Send SIGKILL to the replicas at the same instant."""
        for name in names:
            self._processes[name].crash()

    async def _main(self, machine: Any) -> None:
        name = machine.machine.name
        replica = self.live[name] = Replica(
            replace(config_of(name), raft=self._raft), structlog.get_logger(), host=machine
        )
        replica.replication.driver.on_role.append(
            lambda change: self.led.append((self.world.now_ns, name)) if change.role == "leader" else None
        )
        writer = asyncio.create_task(self._write(replica))
        await replica.run()
        writer.cancel()

    async def _write(self, replica: Replica) -> None:
        while True:
            await asyncio.sleep(PAUSE_S)
            if self.writing:
                try:
                    await replica.replication.proposals.propose(self.command(), timeout_s=5)
                except SkerryError:
                    continue
                self.acknowledged.append(self.world.now_ns)

    def fail_over(self, *, power: bool) -> Failover:
        """Kill the leader while all clients are writing, and measure the failover."""
        self.writing = True
        self.world.run_for(0.5)
        killed_ns, leader = self.world.now_ns, self.led[-1][1]
        if power:
            self.world.hosts[leader].power_off()
        else:
            self.kill(leader)
        while self.led[-1][0] < killed_ns or self.acknowledged[-1] < self.led[-1][0]:
            self.world.run_for(0.05)
            assert self.world.now_ns - killed_ns < 30_000 * MS, "no new leader within 30 s"
        [elected_ns] = [at for at, _ in self.led if at > killed_ns]
        acknowledged_ns = min(at for at in self.acknowledged if at >= elected_ns)
        return Failover((elected_ns - killed_ns) / MS, (acknowledged_ns - elected_ns) / MS)


def failovers(round_trip_ms: float, seeds: range, *, power: bool = False) -> list[Failover]:
    """Measure one failover in a new cluster for each seed."""
    found = []
    for seed in seeds:
        trio = FailoverCluster(round_trip_ms, seed)
        with trio.world:
            trio.start()
            trio.world.run_for(2.0 + 0.01 * seed)  # vary the time since the last heartbeat
            found.append(trio.fail_over(power=power))
    return found
