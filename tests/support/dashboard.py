"""A real dashboard in front of a fake cluster of three replicas and one node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from aiohttp.test_utils import TestClient, TestServer

from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.protocols import ApiResponse, LiveBackend, MachineFault, NotSent
from chaos.backends.support import POWER_EFFECTS
from cluster.faults.effects import LinkEffect, NodeEffect, NodeEvidence, Pair
from scheduler.model.responses.jobs import JobDetail, JobList, JobWriteResponse
from scheduler.model.responses.status import StatusResponse
from scheduler.model.responses.usage import UsageResponse
from skerry.dashboard.server import Dashboard
from skerry.dev.machine import NOT_DISPOSABLE
from skerry.tokens import login_token
from tests.support.fakes.responses import document_of
from tests.support.traces.emits import validate

API_TOKEN = "the-api-token"
TOKEN = login_token(API_TOKEN)
RESOURCES = {"cpu_millicores": 1000, "memory_bytes": 1 << 30}
DECODED = {"/v1/jobs": JobList, "/v1/jobs/default/web": JobDetail}
"""The documents that the dashboard decodes. The fake fills in the fields that a test leaves out."""


class FakeCluster:
    """A fake of the API, links, processes and tracer.

    `documents` are served by path, and `requests` logs each request. The replicas respond while `responsive` is set.
    """

    replicas = ("n1", "n2", "n3")
    token = API_TOKEN

    def __init__(self, trace: Path) -> None:
        self.trace = self.live_trace = trace
        self.responsive = asyncio.Event()
        self.responsive.set()
        self.requests: list[tuple[str, str, Any]] = []
        self.documents: dict[str, Any] = {}
        self.link_faults: dict[str, tuple[Sequence[Pair], LinkEffect]] = {}
        self.machine_faults: dict[tuple[str, str], MachineFault] = {}
        self.processes = dict.fromkeys((*self.replicas, "a1"), "running")
        self.views = {name: self.view(name, "n1", 1, self.replicas) for name in self.replicas}

    def view(self, name: str, leader: str, term: int, reaches: Sequence[str], commit: int = 7) -> dict[str, Any]:
        """The status that one replica reports."""
        rows = [
            {"id": id, "role": "unreachable" if id not in reaches else "leader" if id == leader else "follower"}
            | {"term": term, "leader": leader, "commit_index": commit, "applied_index": commit}
            for id in self.replicas
        ]
        node = {"id": "a1", "state": "ready", "connected": True, "session": "n1", "owner": "n2", "pool": "default"}
        health = "healthy" if len(reaches) > 1 else "unavailable"
        return {
            "summary": health, "health": health, "available": len(reaches) > 1, "leader": leader, "term": term,
            "answered_by": name, "shard_owners": self.replicas, "alerts": [], "warnings": [], "replicas": rows,
            "nodes": [node | {"allocations": 0, "offered": RESOURCES, "allocated": RESOURCES}],
        }  # fmt: skip

    async def request(self, replica: str, path: str, *, body: Any = None, timeout_s: float) -> ApiResponse:
        self.requests.append((replica, path, body))
        route = path.partition("?")[0]
        await self.responsive.wait()
        if self.processes[replica] != "running":
            raise NotSent("unreachable")
        if body is not None:
            return ApiResponse(
                200, document_of(JobWriteResponse, job="default/web", version=1, index=len(self.requests))
            )
        if route == "/v1/status":
            view = {"node_counts": {"total": len(self.views[replica]["nodes"])}} | self.views[replica]
            return ApiResponse(200, document_of(StatusResponse, **view))
        if route in self.documents:
            document = self.documents[route]
            return ApiResponse(200, document_of(DECODED[route], **document) if route in DECODED else document)
        if route in ("/v1/pools", "/v1/sites", "/v1/scheduler"):
            return ApiResponse(200, {})
        if route == "/v1/usage":
            return ApiResponse(200, document_of(UsageResponse))
        if route == "/v1/events":
            return ApiResponse(200, [{"k": "heartbeat", "index": 7}])
        if route.startswith("/v1/migrations/"):
            return ApiResponse(200, {"migrations": []})
        return ApiResponse(404, {"code": "no-such-job", "detail": "there is no such job"})

    async def matrix(self) -> LinkMatrix:
        return LinkMatrix((a, b) for a in self.processes for b in self.replicas if a != b)

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkEffect) -> None:
        self.link_faults[fault] = (pairs, effect)

    async def heal(self, fault: str) -> None:
        self.link_faults.pop(fault, None)

    async def active(self) -> dict[Pair, LinkEffect]:
        return {pair: effect for pairs, effect in self.link_faults.values() for pair in pairs}

    async def refusals(self) -> dict[str, dict[str, str]]:
        return {name: dict.fromkeys(POWER_EFFECTS, NOT_DISPOSABLE) for name in self.processes}

    async def begin(self, name: str, fault: MachineFault) -> None:
        self.machine_faults[name, fault.id] = fault

    async def end(self, name: str, fault: str) -> NodeEvidence:
        del self.machine_faults[name, fault]
        return NodeEvidence()

    async def impaired(self) -> dict[str, list[MachineFault]]:
        faults: dict[str, list[MachineFault]] = {}
        for (name, _), fault in self.machine_faults.items():
            faults.setdefault(name, []).append(fault)
        return faults

    async def states(self) -> dict[str, str]:
        return dict(self.processes)

    async def pids(self) -> dict[str, int]:
        return {name: 1 for name, state in self.processes.items() if state != "stopped"}

    async def set_effect(self, name: str, effect: NodeEffect) -> None:
        self.processes[name] = "stopped" if effect.is_down else "paused" if effect.paused else "running"

    async def collect_trace(self) -> None:
        pass

    def emit(self, kind: str, /, **fields: Any) -> None:
        validate(kind, fields)


@contextlib.asynccontextmanager
async def dashboard(cluster: Any, runs: Path, workloads: Any = None) -> AsyncIterator[TestClient]:
    """Serve the dashboard on loopback, and yield a client that has the token."""
    backend = LiveBackend("proxy", cluster, cluster, cluster, cluster, workloads=workloads)
    server = TestServer(Dashboard(cluster, backend, runs, {}).application())
    async with TestClient(server, headers={"Authorization": f"Bearer {TOKEN}"}) as client:
        yield client
