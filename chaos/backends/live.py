"""Run scenarios against real processes whose links pass through the chaos proxy."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any, Protocol

import aiohttp
import msgspec

from chaos.backends.links import ProxyLinks
from chaos.backends.netns.links import NftLinks, Topology
from chaos.backends.netns.namespaces import Namespace
from chaos.backends.protocols import ApiResponse, LiveBackend, LiveProcesses, NoResponse, NotSent
from chaos.backends.toxiproxy_client import ToxiproxyClient
from chaos.errors import TraceUnreadable
from chaos.scenario.cluster_status import StatusReader
from chaos.scenario.results import RunResult
from chaos.scenario.runner import Progress, Run, evaluate_run, no_progress
from chaos.scenario.schema import Scenario
from chaos.trace.events import FLUSH_MS
from chaos.trace.reader import read_trace
from cluster.runtime.clock import SystemClock
from cluster.runtime.rng import SystemRng
from cluster.telemetry.trace import file_tracer, new_incarnation


class Cluster(LiveProcesses, Protocol):
    """Addresses and process control of a live cluster."""

    apis: dict[str, str]
    """Replica id → base URL of its API."""
    token: str
    chaos_api: str
    """Base URL of the proxy's API."""
    chaos_token: str | None
    """Token for the proxy's API, or None if it needs none."""
    trace: Path
    """Local directory for the run's trace."""
    netns: dict[str, Any] | None
    """The cluster's `Topology` if it runs in network namespaces, where it has no proxy."""

    async def resume(self, name: str) -> bool:
        """Send SIGCONT and return whether the process was paused."""
        ...

    async def collect_trace(self) -> None:
        """Copy the trace files written so far into `trace`."""
        ...


class HttpApi:
    """An HTTP client for the replicas of a live cluster."""

    def __init__(self, apis: dict[str, str], session: aiohttp.ClientSession) -> None:
        self._apis = apis
        self._session = session

    @property
    def replicas(self) -> tuple[str, ...]:
        """The replica IDs, sorted."""
        return tuple(sorted(self._apis))

    async def request(self, replica: str, path: str, *, body: Any = None, timeout_s: float) -> ApiResponse:
        """Send a GET request, or a POST if `body` is given."""
        method = "GET" if body is None else "POST"
        try:
            async with asyncio.timeout(timeout_s):
                async with self._session.request(method, self._apis[replica] + path, json=body) as response:
                    return ApiResponse(response.status, await response.json(content_type=None))
        except aiohttp.ClientConnectorError:
            raise NotSent("unreachable") from None  # no connection, so the request never left
        except TimeoutError:
            raise NoResponse("timeout") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise NoResponse(type(error).__name__) from None


@contextlib.asynccontextmanager
async def open_backend(cluster: Cluster, **meta: Any) -> AsyncIterator[LiveBackend]:
    """Open the `proxy` backend for a live cluster, or the `netns` backend if it runs in namespaces.

    Args:
        cluster: A `DevCluster`, or the result of `connect_remote`.
        **meta: Extra fields for the first event of the backend's trace file, which is written to `cluster.trace`.
    """
    incarnation = new_incarnation(SystemRng())
    meta = {"backend": "netns" if cluster.netns else "proxy", **meta}
    tracer = file_tracer("client", cluster.trace, SystemClock(), incarnation=incarnation, meta=meta)
    try:
        async with _session(cluster) as session:
            api = HttpApi(cluster.apis, session)
            if cluster.netns:
                topology = msgspec.convert(cluster.netns, Topology)
                # Only inside the hub do the replicas' addresses lead to the replicas.
                with contextlib.closing(Namespace(topology.hub)) as hub, hub.entered():
                    yield LiveBackend("netns", api, NftLinks(hub, topology, tracer), cluster, tracer)
            else:
                links = ProxyLinks(ToxiproxyClient(cluster.chaos_api, token=cluster.chaos_token))
                yield LiveBackend("proxy", api, links, cluster, tracer)
    finally:
        tracer.close()


async def run_scenario(
    scenario: Scenario, cluster: Cluster, *, seed: int | None = None, say: Progress = no_progress
) -> RunResult:
    """Run a scenario and return its result. All faults are healed on exit, even after cancellation.

    Args:
        scenario: A validated scenario.
        cluster: A running cluster whose links pass through the chaos proxy.
        seed: Overrides the scenario's seed.
        say: Called with each line of progress output.
    """
    chosen = scenario.seed if seed is None else seed
    id = f"c{new_incarnation(SystemRng())}"
    async with open_backend(cluster, scenario=scenario.name, seed=chosen) as backend:
        run = Run(scenario, backend, id, Random(f"scenario:{chosen}"), say)  # noqa: S311
        await run.execute()
    await asyncio.sleep(FLUSH_MS / 1000)  # let the running cluster flush its last events
    await cluster.collect_trace()
    trace = await asyncio.to_thread(read_trace, cluster.trace)
    return await asyncio.to_thread(evaluate_run, scenario, trace, run, str(cluster.trace))


def _session(cluster: Cluster) -> aiohttp.ClientSession:
    headers = {"Authorization": f"Bearer {cluster.token}"}
    return aiohttp.ClientSession(headers=headers, connector=aiohttp.TCPConnector(limit=0))


async def heal_links(chaos_api: str, chaos_token: str | None) -> list[str]:
    """Remove every toxic and enable every proxy. Return the faults that were active."""
    return await ProxyLinks(ToxiproxyClient(chaos_api, token=chaos_token)).heal_all()


async def heal_everything(cluster: Cluster) -> list[str]:
    """Remove every toxic, resume paused processes and start stopped ones. Return the actions taken."""
    healed = await heal_links(cluster.chaos_api, cluster.chaos_token)
    running = await cluster.pids()
    async with _session(cluster) as session:
        agents = (await StatusReader(HttpApi(cluster.apis, session)).roles()).agents
    for name in running:
        if name != "proxy" and await cluster.resume(name):
            healed.append(f"{name} resumed")
    for name in (*cluster.apis, *agents):
        if name not in running:
            await cluster.start(name)
            healed.append(f"{name} started")
    await asyncio.to_thread(trace_heals, cluster.trace)
    return healed


def trace_heals(directory: Path) -> None:
    """Trace a `heal` event for each fault that an interrupted scenario left open."""
    with contextlib.suppress(TraceUnreadable):  # no scenario has run yet
        trace = read_trace(directory, "client-*.jsonl")
        ended = {event.text("id") for event in trace.kind("heal")}
        unhealed = [event for event in trace.kind("fault") if event.text("id") not in ended]
        if unhealed:
            tracer = file_tracer("client", directory, SystemClock(), incarnation=new_incarnation(SystemRng()))
            for fault in unhealed:
                fields = {name: fault.f[name] for name in ("id", "kind", "target")}
                tracer.emit("heal", args={}, by={"rule": "by-hand"}, **fields)
            tracer.close()
