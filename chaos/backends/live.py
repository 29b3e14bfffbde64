"""The backends of a live cluster: `proxy` and `netns`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

import aiohttp
import msgspec

from chaos.backends.leases import LEASE_MS, Lease, LeaseHolder
from chaos.backends.links import ProxyLinks, reset_proxy
from chaos.backends.netns.links import NftLinks, Topology
from chaos.backends.netns.namespaces import Namespace
from chaos.backends.protocols import (
    AgentEndpoint,
    ApiResponse,
    LiveBackend,
    MachineFault,
    NoResponse,
    NotSent,
    ProcessState,
)
from chaos.backends.toxiproxy_client import ToxiproxyClient
from chaos.backends.workloads import AgentWorkloads
from chaos.errors import SupervisorUnreachable
from chaos.trace.events import Event
from chaos.trace.reader import TraceTail
from cluster.errors import SkerryError
from cluster.faults.effects import NodeEffect, NodeEvidence
from cluster.identity.tls import api_client_context
from cluster.net.connector import tcp_connector
from cluster.runtime.clock import SystemClock
from cluster.runtime.rng import SystemRng
from cluster.serialization.encoding import without_defaults
from cluster.telemetry.trace import file_tracer, new_incarnation

FOLLOW_INTERVAL_S = 0.05
SUPERVISOR_OPS = {"killed": "kill", "stopped": "terminate", "paused": "pause", "powered_off": "power"}
"""The supervisor's operation for each field of `NodeEffect`."""


class Cluster(Protocol):
    """Addresses and process control of a live cluster."""

    apis: dict[str, str]
    """Replica id → base URL of its API."""
    token: str
    ca_file: str | None
    """The CA that signed the API's certificates, or None."""
    chaos_api: str
    """Base URL of the proxy's API."""
    chaos_token: str | None
    """Token for the proxy's API, or None if it needs none."""
    trace: Path
    """Local directory for the run's trace."""
    live_trace: Path | None
    """The directory into which the cluster's processes write their trace, if it can be read from here."""
    checkpoint: Path
    """Where runs on this cluster keep their `chaos.trace.excerpt.checkpoint.Checkpoint`."""
    netns: dict[str, Any] | None
    """The cluster's `Topology` if it runs in network namespaces, where it has no proxy."""
    gateway_url: str | None
    """Base URL of its HTTP gateway, if it has one."""
    agents: dict[str, AgentEndpoint]
    """The chaos endpoint of each agent that has one."""
    workloads_unavailable: str
    """Why `agents` is empty."""

    async def request(self, op: str, name: str = "", lease: Lease | None = None) -> object:
        """Send a request to the supervisor of a process, or to every supervisor if there is no `name`."""
        ...

    async def states(self) -> dict[str, ProcessState]:
        """Return the state of each replica and agent that can be controlled."""
        ...

    async def faults(self) -> list[str]:
        """Describe the active faults on processes, from any injector."""
        ...

    async def impair(self, name: str, fault: MachineFault, lease: Lease) -> None:
        """See `LiveNodes.begin`."""
        ...

    async def end_impair(self, name: str, fault: str, lease: Lease) -> NodeEvidence:
        """See `LiveNodes.end`."""
        ...

    async def impaired(self) -> dict[str, list[MachineFault]]:
        """See `LiveNodes.impaired`."""
        ...

    async def refusals(self) -> dict[str, dict[str, str]]:
        """See `LiveNodes.refusals`."""
        ...

    def skip_trace(self, offsets: Mapping[str, int]) -> Mapping[str, int]:
        """Let `collect_trace` leave out these many bytes at the start of each file. Return what it will leave out."""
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

    async def request(
        self, replica: str, path: str, *, body: Any = None, timeout_s: float, method: str = ""
    ) -> ApiResponse:
        """Send a request: by default a GET, or a POST if `body` is given. JSON lines are returned as a list."""
        method = method or ("GET" if body is None else "POST")
        try:
            async with asyncio.timeout(timeout_s):
                async with self._session.request(method, self._apis[replica] + path, json=body) as response:
                    if response.content_type == "application/x-ndjson":
                        return ApiResponse(response.status, msgspec.json.Decoder().decode_lines(await response.read()))
                    return ApiResponse(response.status, await response.json(content_type=None))
        except aiohttp.ClientConnectorError:
            raise NotSent("unreachable") from None  # no connection, so the request never left
        except TimeoutError:
            raise NoResponse("timeout") from None
        except (aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError) as error:
            raise NoResponse(type(error).__name__) from None


class HttpGateway:
    """A user of a live cluster's gateway. `session` carries no credentials."""

    def __init__(self, url: str, session: aiohttp.ClientSession, api: HttpApi) -> None:
        self._url = url.rstrip("/")
        self._session = session
        self._api = api

    async def get(self, host: str, path: str, timeout_s: float) -> str:
        """Send a GET request once, and read the response. Return the error, or "" for a status below 400."""
        try:
            async with asyncio.timeout(timeout_s):
                async with self._session.get(
                    self._url + path, headers={"Host": host}, allow_redirects=False
                ) as response:
                    while await response.content.readany():
                        pass
        except TimeoutError:
            return "timeout"
        except (aiohttp.ClientError, OSError):
            return "connection error"
        return "" if response.status < 400 else f"status {response.status}"

    async def write(self, replica: str, method: str, path: str, body: Any, timeout_s: float) -> ApiResponse:
        """Send an API request with any method."""
        body = without_defaults(body)
        return await self._api.request(replica, path, body=body, timeout_s=timeout_s, method=method)


class LiveEvents:
    """Follow the trace files of a live cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._collecting = asyncio.Lock()  # two downloads would append the same lines twice

    async def follow(self, kind: str) -> AsyncGenerator[Event]:
        """Yield the events of a kind that any process traces from now on."""
        read = await self.tail(kind)
        while True:
            await asyncio.sleep(FOLLOW_INTERVAL_S)
            for event in await read():
                yield event

    async def tail(self, *kinds: str) -> Callable[[], Awaitable[list[Event]]]:
        """See `LiveEventFeed.tail`."""
        await self._collect()
        tail = await asyncio.to_thread(TraceTail, self._cluster.trace, *kinds)

        async def read() -> list[Event]:
            await self._collect()
            return await asyncio.to_thread(tail.read_all)

        return read

    async def _collect(self) -> None:
        async with self._collecting:
            with contextlib.suppress(SkerryError):  # a fault may have stopped the replica that serves the files
                await self._cluster.collect_trace()


class LeasedProcesses:
    """Process control in which every effect is a lease. The supervisor combines the effects of all injectors."""

    def __init__(self, cluster: Cluster, holder: LeaseHolder) -> None:
        self._cluster = cluster
        self._holder = holder
        self._held: dict[tuple[str, str], Lease] = {}

    async def set_effect(self, name: str, effect: NodeEffect) -> None:
        """See `Nodes.set_effect`."""
        wanted = {op: field for field, op in SUPERVISOR_OPS.items() if getattr(effect, field)}
        for op, field in wanted.items():  # first, so that the process does not run between two effects
            lease, earlier = self._holder.lease_on_node(name, field), self._held.get((op, name))
            # Only for a new fault: `skerry chaos heal` may have ended the earlier ones, and they must stay ended.
            if earlier is None or set(lease.events) - set(earlier.events):
                self._held[op, name] = lease
                await self._cluster.request(op, name, lease)
        for op in SUPERVISOR_OPS.values():
            if op not in wanted and (op, name) in self._held:
                await self._cluster.request(f"end-{op}", name, self._holder.lease())
                del self._held[op, name]

    async def begin(self, name: str, fault: MachineFault) -> None:
        """See `LiveNodes.begin`."""
        lease = self._held[fault.id, name] = self._holder.lease(lambda event: event.id == f"{fault.id}:{name}")
        await self._cluster.impair(name, fault, lease)

    async def end(self, name: str, fault: str) -> NodeEvidence:
        """See `LiveNodes.end`."""
        evidence = await self._cluster.end_impair(name, fault, self._holder.lease())
        self._held.pop((fault, name), None)
        return evidence

    async def refusals(self) -> dict[str, dict[str, str]]:
        """See `LiveNodes.refusals`."""
        return await self._cluster.refusals()

    async def states(self) -> dict[str, ProcessState]:
        """Return the state of each replica and agent that can be controlled."""
        return await self._cluster.states()

    async def faults(self) -> list[str]:
        """Describe the active faults on processes, from any injector."""
        return await self._cluster.faults()

    async def impaired(self) -> dict[str, list[MachineFault]]:
        """See `LiveNodes.impaired`."""
        return await self._cluster.impaired()

    async def renew(self) -> None:
        """Extend the leases of the active faults."""
        if self._held:
            await self._cluster.request("renew", lease=self._holder.lease())


@contextlib.asynccontextmanager
async def open_backend(cluster: Cluster, *, lease_ms: int = LEASE_MS, **meta: Any) -> AsyncIterator[LiveBackend]:
    """Open the `proxy` backend for a live cluster, or the `netns` backend if it runs in namespaces.

    Args:
        cluster: A `DevCluster`, or the result of `connect_remote`.
        lease_ms: Faults that are still active end this long after the backend is closed or its process dies.
        **meta: Extra fields for the first event of the backend's trace file, which is written to `cluster.trace`.
    """
    incarnation = new_incarnation(SystemRng())
    meta = {"backend": "netns" if cluster.netns else "proxy", **meta}
    tracer = file_tracer("client", cluster.trace, SystemClock(), incarnation=incarnation, meta=meta)
    holder = LeaseHolder(incarnation, tracer, lease_ms)
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(tracer.close)
        api = HttpApi(cluster.apis, await stack.enter_async_context(_session(cluster)))
        processes = LeasedProcesses(cluster, holder)
        await stack.enter_async_context(holder.renewing(processes.renew))
        gateway = None
        if cluster.gateway_url:
            # One connection for each request, because aiohttp hides a failure on a reused one by retrying.
            users = aiohttp.ClientSession(connector=tcp_connector(limit=0, force_close=True))
            gateway = HttpGateway(cluster.gateway_url, await stack.enter_async_context(users), api)
        workloads = None
        if cluster.agents:
            workloads = AgentWorkloads(cluster.agents, holder, stack)
            await stack.enter_async_context(holder.renewing(workloads.renew))
        backend = functools.partial(
            LiveBackend,
            api=api,
            nodes=processes,
            tracer=holder,
            gateway=gateway,
            workloads=workloads,
            workloads_unavailable="" if workloads else cluster.workloads_unavailable,
            events=LiveEvents(cluster),
        )
        if cluster.netns:
            topology = msgspec.convert(cluster.netns, Topology)
            hub = stack.enter_context(contextlib.closing(Namespace(topology.hub)))
            stack.enter_context(hub.entered())  # only inside the hub do the replicas' addresses lead to the replicas
            async with contextlib.aclosing(NftLinks(hub, topology)) as nft_links:
                yield backend("netns", links=nft_links)
        else:
            links = ProxyLinks(ToxiproxyClient(cluster.chaos_api, token=cluster.chaos_token), holder)
            await stack.enter_async_context(holder.renewing(links.renew))
            yield backend("proxy", links=links)


def _session(cluster: Cluster) -> aiohttp.ClientSession:
    headers = {"Authorization": f"Bearer {cluster.token}"}
    tls = api_client_context(cluster.ca_file) if cluster.ca_file else True
    return aiohttp.ClientSession(headers=headers, connector=tcp_connector(limit=0, ssl=tls))


async def heal_everything(cluster: Cluster) -> list[str]:
    """Heal all links, workloads, clocks and disks, and resume or start every process. Return the actions taken.

    Raises:
        SkerryError: The first failure. Everything else has been healed.
    """

    async def heal_process(name: str, state: ProcessState) -> list[str]:
        await cluster.request("start", name)  # which ends every fault on it
        if state == "running":
            return [f"the clock and disk of {name} restored"]
        return [f"{name} {'resumed' if state == 'paused' else 'started'}"]

    async def heal_processes() -> list[str]:
        states, impaired = await asyncio.gather(cluster.states(), cluster.impaired())
        faulty = [name for name, state in states.items() if state != "running" or name in impaired]
        unresponsive = [name for name in faulty if states[name] == "unresponsive"]
        healed = await _gather_all([heal_process(name, states[name]) for name in faulty if name not in unresponsive])
        if unresponsive:
            raise SupervisorUnreachable(unresponsive)
        return healed

    async def heal_workloads() -> list[str]:
        await asyncio.wait([processes])  # a paused agent cannot heal its workloads
        holder = LeaseHolder("heal", file_tracer("client", None, SystemClock(), incarnation="heal"))
        async with contextlib.AsyncExitStack() as stack:
            return await AgentWorkloads(cluster.agents, holder, stack).heal_all()

    client = ToxiproxyClient(cluster.chaos_api, token=cluster.chaos_token)
    processes = asyncio.create_task(heal_processes())
    return await _gather_all([reset_proxy(client), processes, heal_workloads()])


async def _gather_all(steps: list[Awaitable[list[str]]]) -> list[str]:
    """Run every step to its end, then raise the first error or return the joined results."""
    healed: list[str] = []
    for result in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        healed += result
    return healed
