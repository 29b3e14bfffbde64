"""A simulated cluster of three production replicas and several nodes, for tests of node behaviour."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
import structlog

from chaos.simulation.configs import HEARTBEAT_SAMPLE
from chaos.simulation.effects import EffectStore
from chaos.simulation.net.links import CUT
from chaos.simulation.node import SimNode
from chaos.simulation.os.kernel import KernelFeatures
from chaos.simulation.world import SimProcess, World
from scheduler.server.server import Replica
from testbed.sim.settings import REPLICAS, config_of
from tests.support.sim.nodes import events_of, settings_for, trace_of


class SimCluster:
    def __init__(self, world: World, nodes: int, traits: KernelFeatures | None = None) -> None:
        self.world = world
        self.replicas: dict[str, SimProcess] = {}
        for name in REPLICAS:
            self.replicas[name] = world.host(name).spawn("replica", _replica)
        self.caller = world.host("caller")
        self.store = EffectStore(trace_of(self.caller, "store"))
        replicas = tuple(f"{name}:7100" for name in REPLICAS)
        self.nodes = {
            name: SimNode(
                world.host(name),
                settings_for(name, *replicas, heartbeat_s=0.3, usage_s=5.0, heartbeat_sample=HEARTBEAT_SAMPLE),
                self.store,
                features=traits,
            )
            for name in (f"a{number + 1}" for number in range(nodes))
        }
        for node in self.nodes.values():
            node.start()
        self._requests = 0

    def call(self, method: str, target: str, **body: Any) -> Any:
        """Call the API, and retry until the call succeeds."""
        found: list[Any] = []

        async def ask(machine: Any) -> None:
            self._requests += 1
            if method == "POST":
                body["request_id"] = f"r{self._requests}"
            headers = {"Authorization": "Bearer t"}
            async with machine.network.client(connections_max=4, reuse=False) as client:
                while True:
                    for name in REPLICAS:
                        answer = await _asked(client, name, method, target, headers, body)
                        if answer is not None:
                            found.append(answer)
                            return
                    await asyncio.sleep(0.2)

        process = self.caller.spawn("caller", ask)

        async def ended() -> None:
            await asyncio.wait_for(process.exited, 60)

        self.world.run(ended())
        return found[0]

    def post(self, path: str, **body: Any) -> None:
        """Send one request without a `request_id`. It must succeed."""

        async def send(machine: Any) -> None:
            async with machine.network.client(reuse=False) as client:
                headers, data = {"Authorization": "Bearer t"}, msgspec.json.encode(body)
                statuses.append((await client.call("n1:7200", "POST", path, headers=headers, body=data)).status)

        statuses: list[int] = []
        self.caller.spawn("post", send)
        assert self.until(lambda: statuses) == [200]

    def submit(self, name: str, *command: str, **more: Any) -> None:
        job = {"name": name, "kind": "service", "command": list(command), "terminationGracePeriodSeconds": 1, **more}
        self.call("POST", "/v1/jobs", job=job)

    def allocations(self, name: str) -> list[dict[str, Any]]:
        return self.call("GET", f"/v1/jobs/default/{name}")["allocations"]

    def until(self, holds: Callable[[], Any], seconds: float = 40.0) -> Any:
        """Advance time until a condition holds."""
        for _ in range(int(seconds * 10)):
            found = holds()
            if found:
                return found
            self.world.run_for(0.1)
        raise AssertionError("the condition did not hold in time")

    def running(self) -> list[tuple[str, int, str]]:
        """Return (allocation, epoch, node) of every process that is actually running."""
        return sorted((*key, name) for name, node in self.nodes.items() for key in node.running())

    def effects(self) -> list[dict[str, Any]]:
        """Return the effects that the state store emitted."""
        return [fields for _, fields in events_of(self.world, "effect")]

    def isolate(self, name: str) -> None:
        others = [other for other in (*REPLICAS, *self.nodes) if other != name]
        pairs = [pair for other in others for pair in ((name, other), (other, name))]
        self.world.network.impair("isolate", pairs, CUT)

    def heal(self) -> None:
        self.world.network.heal_all()


async def _asked(client: Any, name: str, method: str, target: str, headers: dict[str, str], body: Any) -> Any:
    try:
        async with asyncio.timeout(3):
            answer = await client.call(
                f"{name}:7200", method, target, headers=headers, body=msgspec.json.encode(body) if body else None
            )
    except (ConnectionError, TimeoutError):
        return None
    if answer.status == 200 or 201 <= answer.status < 300:
        return msgspec.json.decode(answer.body)
    assert answer.status in (404, 409, 421, 429, 503), (answer.status, answer.body)
    return None


async def _replica(machine: Any) -> None:
    await Replica(config_of(machine.machine.name), structlog.get_logger(), host=machine).run()
