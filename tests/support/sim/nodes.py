"""A simulated node without a cluster. The test drives its sandboxer client directly."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer_client import SandboxClient
from agents.settings import AgentSettings
from chaos.simulation.effects import EffectStore
from chaos.simulation.node import SimNode
from chaos.simulation.os.kernel import KernelFeatures
from chaos.simulation.world import SimHost, World
from cluster.identity.principal import node_token
from cluster.telemetry.trace import Tracer
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.task import Task
from scheduler.model.types import Limits, Workload

WEB = "default/web.0"


def assignment(
    *command: str,
    allocation: str = WEB,
    epoch: int = 10,
    on_disconnect: str = "keep",
    grace_s: int = 1,
    active_deadline_s: int = 0,
) -> Assignment:
    words = command or ("/bin/sim-run", "forever", "0", "obeys", "alone", "lean", "quiet")
    limits = Limits(100, 1 << 20, 10)
    task = Task(
        command=words, termination_grace_period_seconds=grace_s, active_deadline_seconds=active_deadline_s or None
    )
    work = Workload("web", "default", "service", task, limits, (), on_disconnect)
    return Assignment(allocation, epoch, 1, work)


def sim_run(runs: str, code: int = 0, *words: str) -> tuple[str, ...]:
    return ("/bin/sim-run", runs, str(code), "lean", "quiet", *words)


def settings_for(name: str, *replicas: str, **changes: Any) -> AgentSettings:
    given: dict[str, Any] = {
        "node": name,
        "directory": Path("/sim") / name,
        "cluster": "sim",
        "replicas": replicas or ("n1:1",),
        "token": node_token("t", name),
        "cpu_millicores": 4000,
        "memory_bytes": 1 << 30,
        "pids": 1000,
        "storage_bytes": 1 << 40,
    }
    return AgentSettings(**(given | changes))


class SimNodeRig:
    """One simulated node. `drive` runs a test's coroutine as a process on the node."""

    def __init__(self, world: World, *, traits: KernelFeatures | None = None, name: str = "a1") -> None:
        self.world = world
        self.host = world.host(name)
        self.store = EffectStore(trace_of(world.host("store"), "store"))
        self.node = SimNode(self.host, settings_for(name), self.store, features=traits)
        self.node.power_on()
        self._drivers = 0

    def drive(self, work: Callable[[SandboxClient], Awaitable[Any]], *, seconds: float = 60.0) -> Any:
        """Run `work` with a connection to the sandboxer. Start the sandboxer first if necessary."""
        result: list[Any] = []

        async def main(machine: Any) -> None:
            self._drivers += 1
            tracer = machine.tracer(f"driver{self._drivers}", "sim", roll_bytes=0, heartbeat_sample=0, meta={})
            client = await self.node.connect(tracer)
            result.append(await work(client))
            await client.close()

        process = self.host.spawn("driver", main)

        async def ended() -> None:
            await asyncio.wait_for(process.exited, seconds)

        self.world.run(ended())
        assert result, "the test's coroutine did not finish"
        return result[0]

    def in_order(self, kind: str) -> list[dict[str, Any]]:
        """Return the fields of all events of this kind, in trace order."""
        return [fields for _, fields in events_of(self.world, kind)]

    def runs(self, do: str) -> list[dict[str, Any]]:
        """Return the fields of all matching `run` events, in order."""
        return [fields for fields in self.in_order("run") if fields["do"] == do]


def events_of(world: World, kind: str) -> list[tuple[int, dict[str, Any]]]:
    """Return (milliseconds, fields) of all events of this kind, in trace order."""
    found = [
        (record[3], *life, record[0], record[5])
        for life, records in world.recording.records_by_process.items()
        for record in records
        if record[4] == kind
    ]
    return [(event[0] >> 16, event[-1]) for event in sorted(found, key=lambda event: event[:4])]


def truth_spans(world: World) -> list[tuple[str, int, int, int]]:
    """Return (allocation, epoch, start ms, end ms) of every workload, as the simulated kernel recorded it."""
    spans: dict[tuple[str, int, int], list[int]] = {}
    events = events_of(world, "run")
    for ms, fields in events:
        if fields["do"] in ("began", "emptied"):
            spans.setdefault((fields["allocation"], fields["epoch"], fields["pid"]), []).append(ms)
    now_ms = world.clock.wall_ns() // 1_000_000
    return [(key[0], key[1], span[0], span[1] if len(span) > 1 else now_ms) for key, span in spans.items()]


def trace_of(host: SimHost, name: str) -> Tracer:
    """Return the tracer of an otherwise idle process."""
    return host.spawn(name, _idle).machine.tracer(name, "sim", roll_bytes=0, heartbeat_sample=0, meta={})


async def _idle(machine: Any) -> None:
    await asyncio.get_running_loop().create_future()


async def until_exit(client: SandboxClient, allocation: str, epoch: int) -> WorkloadRecord:
    """Wait for an attempt to exit, and return its record."""
    while True:
        for record in await client.list():
            if (record.allocation, record.epoch) == (allocation, epoch) and record.state == "exited":
                return record
        await asyncio.sleep(0.01)
