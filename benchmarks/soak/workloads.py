"""The jobs and the traffic of a soak run.

Four jobs run throughout: a frontend and a backend on each node. A request to the gateway reaches a frontend, which
calls the backend by its service name. Besides, each *round* creates, uses and removes an application. Every name in a
round is new, so that a table keyed by name would grow.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import aiohttp

from benchmarks.soak.verdict import BETWEEN_NODES, BY_NAME, GATEWAY, NEW_ROUTE, ROUNDS
from cluster.errors import SkerryError
from skerry.client import Client

PORT: Final = 8080
NODE_PORT: Final = 30_000
NODE_PORTS: Final = 2_000
ROUND_TIMEOUT_S: Final = 60.0
REQUEST_TIMEOUT_S: Final = 5.0
CALLS: Final = 10
POLL_S: Final = 0.05
CALL: Final = f"""
import os, socket, sys, time
def call(name):
    with socket.create_connection((name, {PORT}), 2) as connection:
        connection.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
        return connection.makefile().read().partition("\\n\\n")[2]
"""
SERVER: Final = f"""{CALL}
import _thread
def serve(connection):
    with connection:
        try:
            if connection.recv(9999):
                words = [os.environ.get("GREETING") or os.environ["SKERRY_NODE"], *map(call, sys.argv[1:])]
                connection.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + " ".join(words).encode())
        except OSError:
            pass
server = socket.create_server(("", {PORT}))
while True:
    _thread.start_new_thread(serve, server.accept()[:1])
"""
"""Responds with its greeting or its node, followed by the responses of the services in its arguments."""
CALLER: Final = f"""{CALL}
responses = 0
while responses < {CALLS}:
    try:
        print(call(sys.argv[1]), flush=True)
        responses += 1
    except OSError:
        time.sleep(0.5)
"""


def _job(name: str, program: str, *arguments: str) -> dict[str, Any]:
    return {
        "name": name,
        "command": [sys.executable, "-IS", "-c", program, *arguments],
        "network": "bridge",  # never fall back to the host network
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
        "terminationGracePeriodSeconds": 1,
    }


def _server(name: str, app: str, *upstreams: str) -> dict[str, Any]:
    return _job(name, SERVER, *upstreams) | {
        "labels": {"app": app},
        "ports": [{"containerPort": PORT}],
        "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 2},
    }


def _pod(name: str) -> dict[str, Any]:
    """Return a server with a second container, which uses the config map and the secret called `name`."""
    return _server(f"{name}-server", name) | {
        "env": {"GREETING": {"configMapKeyRef": {"name": name, "key": "greeting"}}},
        "livenessProbe": {"exec": {"command": ["/bin/true"]}, "periodSeconds": 5},
        "volumes": [
            {"name": "secret", "secret": {"secretName": name}},
            {"name": "config", "configMap": {"name": name}},
            {"name": "data", "emptyDir": {}},
        ],
        "volumeMounts": [
            {"name": "secret", "mountPath": "/run/secret"},
            {"name": "config", "mountPath": "/run/config"},
        ],
        "containers": [
            {
                "name": "writer",
                "command": ["/bin/sh", "-c", "seq 500 | tee /data/out; exec sleep 600"],
                "resources": {"requests": {"cpu": "10m", "memory": "8Mi"}},
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }
        ],
    }


class Workloads:
    """Runs the jobs and records what succeeded.

    Attributes:
        successes: For each kind of traffic, the time of each correct response.
        errors: The rounds that failed, by error code.
        latencies: (time, milliseconds) from the submission of each pod until it ran.
    """

    def __init__(self, client: Client, gateway: aiohttp.ClientSession, elapsed_s: Callable[[], float]) -> None:
        self.successes: defaultdict[str, list[float]] = defaultdict(list)
        self.attempts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.latencies: list[tuple[float, float]] = []
        self._client = client
        self._gateway = gateway
        self._elapsed_s = elapsed_s

    async def start(self, nodes: Sequence[str]) -> None:
        """Start the jobs that run throughout, and wait until the gateway reaches them."""
        async with asyncio.timeout(ROUND_TIMEOUT_S):
            for node in nodes:
                await self._client.nodes.label(node, put={"soak": node})
                for job in (_server(f"front-{node}", "front", "back"), _server(f"back-{node}", "back")):
                    await self._client.jobs.submit(job | {"nodeSelector": {"soak": node}})
                    await self._wait(job["name"], lambda counts: counts.ready)
            await self._expose("front", NODE_PORT)
            await self._expose("back", NODE_PORT + 1)
            await self._restrict("back", caller="front")
            while not await self._get("front"):  # noqa: ASYNC110
                await asyncio.sleep(0.5)

    async def request(self) -> None:
        """Send one request through the gateway, a frontend and a backend."""
        self.attempts[GATEWAY] += 1
        nodes = (await self._get("front")).split()
        if len(nodes) == 2:
            self._count(GATEWAY)
            if nodes[0] != nodes[1]:
                self._count(BETWEEN_NODES)

    async def run_round(self, number: int) -> None:
        """Create an application, call it from a batch job and through the gateway, and remove it."""
        name = f"soak-{number}"
        self.attempts[ROUNDS] += 1
        try:
            async with asyncio.timeout(ROUND_TIMEOUT_S):
                await self._create(name, NODE_PORT + 2 + number % NODE_PORTS)
                await self._use(name)
            self._count(ROUNDS)
        except (SkerryError, TimeoutError) as error:
            self.errors[getattr(error, "code", "timeout")] += 1
        await self._remove(name)

    async def _create(self, name: str, node_port: int) -> None:
        await self._client.secrets.put("default", name, {"password": name.encode()})
        await self._client.config_maps.put("default", name, {"greeting": name.encode()})
        await self._restrict(name, caller=f"{name}-caller")
        submitted_s = self._elapsed_s()
        await self._client.jobs.submit(_pod(name))
        await self._wait(f"{name}-server", lambda counts: counts.running)
        self.latencies.append((submitted_s, 1000 * (self._elapsed_s() - submitted_s)))
        await self._expose(name, node_port)
        await self._wait(f"{name}-server", lambda counts: counts.ready)

    async def _use(self, name: str) -> None:
        caller = f"{name}-caller"
        await self._client.jobs.submit(_job(caller, CALLER, name) | {"kind": "batch", "labels": {"app": caller}})
        await self._wait(caller, lambda counts: counts.complete)
        for line in (await self._client.allocations.logs(caller)).lines:
            if line.text.strip() == name:
                self._count(BY_NAME)
        while await self._get(name) != name:  # noqa: ASYNC110
            await asyncio.sleep(1)
        self._count(NEW_ROUTE)
        async with self._client.allocations.exec(f"{name}-server", ["/bin/cat", "/run/secret/password"]) as session:
            if b"".join([stdout async for stdout, _ in session.output()]) != name.encode():
                self.errors["wrong-output"] += 1

    async def _remove(self, name: str) -> None:
        """Remove a round's objects, with retries: one that a fault left behind would look like a leak."""
        client = self._client
        removals = (
            partial(client.routes.remove, "default", name),
            partial(client.services.remove, "default", name),
            partial(client.jobs.stop, f"{name}-caller"),
            partial(client.jobs.stop, f"{name}-server"),
            partial(client.network_policies.remove, "default", name),
            partial(client.config_maps.remove, "default", name, force=True),
            partial(client.secrets.remove, "default", name, force=True),
        )
        for remove in removals:
            for _ in range(3):
                with contextlib.suppress(SkerryError):  # also if the object was never created
                    await remove()
                    break
                await asyncio.sleep(1)

    async def _expose(self, app: str, node_port: int) -> None:
        service = {"selector": {"app": app}, "ports": [{"port": PORT, "nodePort": node_port}]}
        await self._client.services.put("default", app, service)
        await self._client.routes.put({"name": app, "match": {"hosts": [app]}, "backends": [{"service": app}]})

    async def _restrict(self, app: str, caller: str) -> None:
        policy = {"selector": {"matchLabels": {"app": app}}, "ingress": [{"labels": {"app": caller}, "ports": [PORT]}]}
        await self._client.network_policies.put("default", app, policy)

    async def _wait(self, job: str, condition: Callable[[Any], object]) -> None:
        started_s = time.monotonic()
        while not condition((await self._client.jobs.get(job)).counts):  # noqa: ASYNC110
            await asyncio.sleep(max(POLL_S, (time.monotonic() - started_s) / 4))

    async def _get(self, host: str) -> str:
        """Return the body of a successful response from the gateway, or ""."""
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            async with asyncio.timeout(REQUEST_TIMEOUT_S), self._gateway.get("/", headers={"Host": host}) as response:
                return await response.text() if response.ok else ""
        return ""

    def _count(self, kind: str) -> None:
        self.successes[kind].append(self._elapsed_s())
