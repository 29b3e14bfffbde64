from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import product
from typing import Any, Final, Protocol

from chaos.sim.swarm.load import Call
from chaos.sim.swarm.vigil_load import FailoverProbe

JOB: Final = "watched"


class Carries(Protocol):
    """The part of `Clients` that failover probes use."""

    async def carry_out(self, call: Call) -> bool:
        """Make a call with retries, and return whether it was acknowledged."""
        ...


class FailoverWorkload:
    """Run failover probes: write to the leader as a fault begins, write to another replica, then read from both.

    All calls use one job with zero replicas, so its history exposes stale reads and lost writes.

    Args:
        leader: Returns the current leader.
    """

    def __init__(
        self,
        probes: tuple[FailoverProbe, ...],
        clients: Carries,
        replicas: tuple[str, ...],
        leader: Callable[[], str | None],
    ) -> None:
        self._probes = probes
        self._clients = clients
        self._replicas = replicas
        self._leader = leader

    async def run(self) -> None:
        """Start each probe at its planned time, and wait for all of them."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        async with asyncio.TaskGroup() as group:
            for probe in self._probes:
                await asyncio.sleep(start + probe.at_ms / 1000 - loop.time())
                group.create_task(self._keep(probe))

    async def _keep(self, probe: FailoverProbe) -> None:
        replicas, leader = self._replicas, self._leader()
        first = replicas.index(leader) if leader in replicas else 0
        here, there = replicas[first], replicas[(first + probe.other) % len(replicas)]
        async with asyncio.TaskGroup() as group:
            for number in range(probe.writes):
                group.create_task(self._clients.carry_out(_write(probe, number, here)))
            if probe.transfer:
                group.create_task(
                    self._clients.carry_out(Call(0, "transfer-leader", probe.to, f"{probe.name}.to", here))
                )
            await asyncio.sleep(probe.wait_ms / 1000)
            await self._clients.carry_out(_write(probe, probe.writes, there))
            for kind, replica in product(("read", "list"), (here, there)):
                asked = Call(0, kind, JOB, f"{probe.name}.{kind}.{replica}", replica)
                group.create_task(self._clients.carry_out(asked))


def _write(probe: FailoverProbe, number: int, replica: str) -> Call:
    request = f"{probe.name}.{number}"
    job: dict[str, Any] = {
        "name": JOB,
        "kind": "batch",
        "replicas": 0,
        "command": ["/bin/sim-run", "0", "0"],
        "env": {"WRITTEN": request},
    }
    return Call(0, "submit", JOB, request, replica, job)
