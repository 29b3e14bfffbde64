from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import product
from typing import Any, Final, Protocol

from chaos.sim.swarm.load import Call
from chaos.sim.swarm.vigil_load import FailoverProbe

PROBE_JOB: Final = "watched"


class CallExecutor(Protocol):
    """The part of `Clients` that failover probes use."""

    async def execute(self, call: Call) -> bool:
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
        clients: CallExecutor,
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
                group.create_task(self._run_probe(probe))

    async def _run_probe(self, probe: FailoverProbe) -> None:
        replicas, leader = self._replicas, self._leader()
        first = replicas.index(leader) if leader in replicas else 0
        at_leader, elsewhere = replicas[first], replicas[(first + probe.other) % len(replicas)]
        async with asyncio.TaskGroup() as group:
            for number in range(probe.writes):
                group.create_task(self._clients.execute(_probe_write(probe, number, at_leader)))
            if probe.transfer:
                group.create_task(
                    self._clients.execute(Call(0, "transfer-leader", probe.to, f"{probe.name}.to", at_leader))
                )
            await asyncio.sleep(probe.wait_ms / 1000)
            await self._clients.execute(_probe_write(probe, probe.writes, elsewhere))
            for kind, replica in product(("read", "list"), (at_leader, elsewhere)):
                read = Call(0, kind, PROBE_JOB, f"{probe.name}.{kind}.{replica}", replica)
                group.create_task(self._clients.execute(read))


def _probe_write(probe: FailoverProbe, number: int, replica: str) -> Call:
    request = f"{probe.name}.{number}"
    job: dict[str, Any] = {
        "name": PROBE_JOB,
        "kind": "batch",
        "replicas": 0,
        "command": ["/bin/sim-run", "0", "0"],
        "env": {"WRITTEN": request},
    }
    return Call(0, "submit", PROBE_JOB, request, replica, job)
