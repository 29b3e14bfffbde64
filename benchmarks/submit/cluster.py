"""Start and observe the processes of the submission benchmark: three replicas and the fake nodes."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

import aiohttp
import msgspec
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.machine import cpu_s
from benchmarks.raft.cluster import free_addresses
from benchmarks.submit.nodes import node_name
from benchmarks.submit.replica import Reading
from cluster.identity.tls import CA, api_client_context
from cluster.net.tcp import tcp_connector
from skerry.dev.credentials import provision

REPLICAS = ("n1", "n2", "n3")
TIMEOUT_S = 60.0
POLL_S = 0.1
_T = TypeVar("_T")


class Cluster:
    """The benchmark's cluster, as an async context manager. It is ready once every node has a lease and a shard owner.

    Args:
        directory: For data and log files.
        owners: Number of replicas that place jobs.
        nodes: Number of nodes with a session.
        steps: Time each event loop callback, which slows the replicas slightly.
        tls: Use TLS on all links and the API.
    """

    def __init__(self, directory: Path, *, owners: int, nodes: int, steps: bool = False, tls: bool = False) -> None:
        addresses = free_addresses(2 * len(REPLICAS))
        self._directory = directory
        self._owners = owners
        self._nodes = nodes
        self._flags = ("--steps",) if steps else ()
        self._links = dict(zip(REPLICAS, addresses, strict=False))
        self._token = secrets.token_hex(16)
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._tls = directory / "tls" if tls else None
        if self._tls:
            provision(directory, self._tls, "bench", dict.fromkeys(REPLICAS, ()), [node_name(n) for n in range(nodes)])
        scheme, trusted = ("https", api_client_context(directory / CA)) if tls else ("http", True)
        self.apis = {name: f"{scheme}://{at}" for name, at in zip(REPLICAS, addresses[len(REPLICAS) :], strict=True)}
        self.http = aiohttp.ClientSession(
            headers={"Authorization": f"Bearer {self._token}"}, connector=tcp_connector(limit=0, ssl=trusted)
        )

    async def __aenter__(self) -> Self:
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            for name in REPLICAS:
                await self._start(
                    name, "benchmarks.submit.replica", str(self._readings(name)), *self._flags, env=self._settings(name)
                )
            await self.until(self._all_joined)
            nodes = {"replicas": list(self._links.values()), "token": self._token, "nodes": self._nodes}
            nodes["tls"] = str(self._tls or "")
            await self._start("nodes", "benchmarks.submit.nodes", json.dumps(nodes))
            async with asyncio.timeout(TIMEOUT_S):
                stdout = self._processes["nodes"].stdout
                assert stdout is not None, "its output is a pipe"
                if await stdout.readline() != b"ready\n":
                    raise RuntimeError(self._exit_message("nodes"))
            await self.until(self._is_sharded)
        except BaseException:
            await self._stop()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stop()

    async def leader(self) -> str:
        """Return the leader's name."""
        return str((await self.until(self._status))["leader"])

    async def get(self, name: str, path: str) -> Any:
        """Return a replica's JSON response to a GET request."""
        async with self.http.get(self.apis[name] + path) as answer:
            return await answer.json()

    async def until(self, probe: Callable[[], Awaitable[_T | None]]) -> _T:
        """Poll `probe` until it returns a value. Raises TimeoutError."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                if (found := await probe()) is not None:
                    return found
                await asyncio.sleep(POLL_S)

    async def kill(self, name: str) -> None:
        """SIGKILL."""
        self._processes[name].kill()
        await self._processes[name].wait()

    @property
    def pids(self) -> list[int]:
        """The IDs of all processes."""
        return [process.pid for process in self._processes.values()]

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU seconds that each process has used."""
        return {name: cpu_s([process.pid]) for name, process in self._processes.items()}

    def readings(self, name: str, since_s: float, until_s: float) -> list[Reading]:
        """Return a replica's event loop measurements between two monotonic times."""
        *lines, _unfinished = self._readings(name).read_bytes().split(b"\n")
        readings = (msgspec.json.decode(line, type=Reading) for line in lines)
        return [reading for reading in readings if since_s <= reading.at_s <= until_s]

    async def outcomes(self) -> Counter[str]:
        """Count the proposed placements by outcome, from the metrics of all replicas."""
        found = Counter[str]()
        for url in self.apis.values():
            async with self.http.get(url + "/metrics") as answer:
                families = {each.name: each for each in text_string_to_metric_families(await answer.text())}
            found.update({each.labels["outcome"]: int(each.value) for each in families["skerry_placements"].samples})
        return found

    def _exit_message(self, name: str) -> str:
        """Describe an early exit with the end of the process's log."""
        return f"{name} ended early:\n{(self._directory / f'{name}.log').read_text(encoding='utf-8')[-2000:]}"

    def _readings(self, name: str) -> Path:
        return self._directory / f"{name}.held"

    def _settings(self, name: str) -> dict[str, str]:
        return {
            "SKERRY_CLUSTER_NAME": "bench",
            "SKERRY_CLUSTER_SHARD_OWNERS_MAX": str(self._owners),
            "SKERRY_REPLICA_ID": name,
            "SKERRY_REPLICA_DATA_DIR": str(self._directory / name),
            "SKERRY_REPLICA_LISTEN_LINKS": self._links[name],
            "SKERRY_REPLICA_LISTEN_API": self.apis[name].partition("://")[2],
            "SKERRY_REPLICA_PEERS": ",".join(f"{peer}={at}" for peer, at in self._links.items()),
            "SKERRY_SECURITY_LINK_TOKEN": "" if self._tls else self._token,
            "SKERRY_SECURITY_TLS_DIR": str(self._tls / name) if self._tls else "",
            "SKERRY_SECURITY_API_TOKEN": self._token,
            "SKERRY_LOG_LEVEL": "warning",
        }

    async def _start(self, name: str, module: str, *arguments: str, env: dict[str, str] | None = None) -> None:
        others = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
        with open(self._directory / f"{name}.log", "ab") as log:  # noqa: ASYNC230  opened once, written by the child
            self._processes[name] = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", module, *arguments),
                env=others | (env or {}),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE if env is None else log,
                stderr=log,
            )

    async def _status(self) -> dict[str, Any] | None:
        for name in REPLICAS:
            try:
                status = await self.get(name, "/v1/status")
            except aiohttp.ClientError:
                continue
            if status.get("available"):
                return dict(status)
        return None

    async def _all_joined(self) -> bool | None:
        """Return True once all replicas have joined, else None."""
        for name, process in self._processes.items():
            if process.returncode is not None:
                raise RuntimeError(self._exit_message(name))
        status = await self._status()
        return None if status is None or status["survives"] < 1 else True

    async def _is_sharded(self) -> bool | None:
        """Return True once the expected number of replicas own nodes, else None."""
        status = await self._status()
        owners = {node["owner"] for node in status["nodes"]} if status is not None else set()
        return True if len(owners) == min(self._owners, self._nodes) else None

    async def _stop(self) -> None:
        await self.http.close()
        for name, process in reversed(self._processes.items()):
            if process.returncode is None:
                assert process.stdin is not None, "its input is a pipe"
                process.stdin.close() if name == "nodes" else process.terminate()
        for process in self._processes.values():
            try:
                await asyncio.wait_for(process.wait(), 10)
            except TimeoutError:
                process.kill()
                await process.wait()
