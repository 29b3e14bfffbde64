"""`Client`, the async Python client for the HTTP API, with retries and failover between replicas.

A single request or a long poll uses plain HTTP. Concurrent requests share one WebSocket (`skerry.client.stream`), to
the leader if its address is known. Retries reuse the request ID, so a write takes effect at most once.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import secrets
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import quote, urlencode
from zlib import crc32

import msgspec

from cluster.identity.tls import describe_tls_error, is_validity_error
from cluster.runtime.clock import SystemClock
from scheduler.errors import LockLost
from scheduler.leases.lock_client import RELEASE_SERIAL, Lock, lock_path
from scheduler.model.features.traffic import TrafficReport
from scheduler.model.provisional import is_provisional
from skerry.base.errors import OutcomeUnknown, SkerryError
from skerry.client.connection import Connection
from skerry.client.discovery import discover, split_addresses
from skerry.client.exec import ExecSession
from skerry.client.http import CONNECT_TIMEOUT_S, HttpPool, NotSent
from skerry.client.retry import EventCursor, WriteSession
from skerry.errors import ApiError, ClientMisused, NotRunning, Unreachable

if TYPE_CHECKING:
    import aiohttp

    from cluster.net.tcp import SocketClient
    from scheduler.model.routes import RouteSpec
    from skerry.client.stream import Stream, StreamPool

QUORUM_SEARCH_S = 1.0
CHECK_HINT = "is the cluster running, and is the address right?"
TLS_HINT = "pass the cluster's ca.pem as --ca-file (SKERRY_CA_FILE), and use a host name that is in security.hosts"

PROBE_S = 10.0
"""How long a replica may wait for a node that pings others."""
RETRY_PAUSE_S = 0.1
ATTEMPT_S_MIN = 0.5
"""The minimum timeout of one attempt. A request's timeout is divided among the replicas."""
PROVISIONAL_AFTER_S = 2.0
"""How long the other replicas are tried, in all, once one has offered a provisional answer."""
PREFER_QUORUM = {"prefer_quorum": "true"}
"""The query of a request that a replica without a quorum may answer provisionally."""
PAGE_ITEMS_MAX = 1000
"""The highest `limit` that the API accepts."""
CONCURRENT_CALLS_MAX = 128
"""The limit on concurrent requests per client; more are queued.

It is half of a stream's credits, which leaves some for lock renewals and for retries that overlap their first attempt.
"""
BACKUP_READ_TIMEOUT_S = 75.0
"""The read timeout of a backup. A replica may take a minute to write the snapshot."""
EVENTS_READ_TIMEOUT_S = 15.0
"""The read timeout of the event stream. Replicas send a heartbeat every 5 s."""
UNREACHABLE_ROUNDS_MAX = 20
"""Give up after this many consecutive rounds in which no address was reachable."""


class Client:
    """An async client for a Skerry cluster.

    Without `addresses` or `token`, it finds the cluster as the command line does; see `skerry.client.discovery`.

    Methods that list follow the API's pages and return every item. Those with a `limit` stop after that many, and the
    result then has a ``next_token`` if there may be more. A list of several pages is not a snapshot of one moment.

    For a job with ``consistency: available``, a replica without a quorum may answer with ``provisional: true``. The
    client accepts that only if no other address has a quorum, and then stays with that replica until it has merged.

    Args:
        addresses: Base URLs of replica APIs, such as ``https://10.0.0.1:7200``, as a sequence or a comma-separated
            string.
        token: The API token.
        ca_file: The cluster's ``ca.pem``; defaults to SKERRY_CA_FILE.
        directory: The directory of a `skerry dev` cluster; defaults to SKERRY_DIR, and then to ``./skerry-dev``.
        allow_clear_text: Allow sending the token without TLS to addresses other than loopback.
        timeout_s: The timeout of one call, including retries but excluding time queued behind
            `CONCURRENT_CALLS_MAX` others.
        on_retry: Called with each error response after which the call continues, for example to show progress.

    Example:
        >>> async with Client(["https://10.0.0.1:7200"], token="…", ca_file="ca.pem") as client:
        ...     await client.submit({"name": "hello", "kind": "batch", "command": ["/bin/echo", "hi"]})
    """

    def __init__(
        self,
        addresses: Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        directory: str | os.PathLike[str] | None = None,
        allow_clear_text: bool = False,
        timeout_s: float = 10.0,
        on_retry: Callable[[ApiError], None] | None = None,
    ) -> None:
        if addresses is None or token is None:
            found = discover(addresses, token, ca_file, directory)
            addresses, token, ca_file = found.addresses, found.token, found.ca_file
        addresses = split_addresses(addresses)
        if not addresses:
            raise Unreachable("no address was given", hint="pass at least one replica's API address")
        self._connection = Connection(ca_file, allow_clear_text=allow_clear_text)
        self._addresses = [self._connection.url(address) for address in addresses]
        self._token = token.strip()  # a token read from a file ends with a newline
        if not self._token.isprintable():
            raise ClientMisused("the token contains control characters", hint="pass the token as a single line")
        self._timeout_s = timeout_s
        self._on_retry = on_retry
        self._nodes: dict[str, str] = {}
        self._provisional = ""
        """The replica that last answered provisionally. Only it knows that work, so job requests go there first."""
        self._calls = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the client and the attributes below belong to; None while it is closed."""
        self._http: HttpPool
        self._session: aiohttp.ClientSession | None = None
        self._streams: StreamPool | None = None
        self._slots: asyncio.Semaphore
        self._write_session: WriteSession

    async def __aenter__(self) -> Self:
        if self._loop is not None and not self._loop.is_closed():
            raise ClientMisused("this client is already open", hint="open it once, and share it")
        self._loop = asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self._write_session = WriteSession(
            self._call, client=_client_name(), retry_window_s=2 * self._timeout_s, now_ns=SystemClock().now_ns
        )
        self._http = HttpPool(self._connection.tls, {"Authorization": f"Bearer {self._token}"})
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._loop is None:
            return
        await self._write_session.close()
        self._loop = None
        streams, session, self._streams, self._session = self._streams, self._session, None, None
        for opened in (streams, session, self._http):
            if opened is not None:
                await opened.close()

    # --- jobs -------------------------------------------------------------------------------

    async def submit(
        self,
        job: Mapping[str, Any],
        *,
        request_id: str | None = None,
        expected_version: int | None = None,
        traceparent: str = "",
    ) -> dict[str, Any]:
        """Create or replace a job. Returns once the job is durable on a majority of replicas.

        Submitting the same `request_id` again has no further effect. Without one, a new ID is generated for this call.
        The job's OpenTelemetry trace continues `traceparent`, by default the variable ``TRACEPARENT``.

        Returns:
            ``{v, job, version, index, state}``. With ``provisional: true``, the job is durable on one replica only.

        Raises:
            ApiError: The request was rejected; ``outcome`` says whether it may still take effect.
            Unreachable: No replica was reachable, and the job was not submitted.
            OutcomeUnknown: The job may have been submitted. Retry with the same request ID.
        """
        body: dict[str, Any] = {"job": dict(job), "request_id": request_id or new_request_id()}
        if expected_version is not None:
            body["expected_version"] = expected_version
        if traceparent := traceparent or os.environ.get("TRACEPARENT", ""):
            body["traceparent"] = traceparent[:512]
        return await self._call("POST", "/v1/jobs", body, query=PREFER_QUORUM)

    async def submit_all(
        self,
        jobs: Sequence[Mapping[str, Any]],
        *,
        request_id: str | None = None,
        expected_versions: Mapping[str, int] | None = None,
    ) -> dict[str, Any]:
        """Create or replace up to 64 jobs atomically: all of them, or none. Retries and errors are as for `submit`.

        `expected_versions` maps ``name`` or ``namespace/name`` to the version that the job must have; 0 means that it
        must not exist.

        Returns:
            ``{v, index, timestamp_us, jobs}``, with a response like that of `submit` for each job.
        """
        names = [f"{job.get('namespace', 'default')}/{job.get('name')}" for job in jobs]
        expected = {"/".join(split_job(name)): version for name, version in (expected_versions or {}).items()}
        if unknown := [name for name in expected if name not in names]:
            raise ClientMisused(f"{unknown[0]} has an expected version, but is not submitted", hint="check its name")
        items = [
            {"job": dict(job), "expected_version": expected.get(name, -1)}
            for name, job in zip(names, jobs, strict=True)
        ]
        return await self._call(
            "POST", "/v1/jobs/atomic", {"jobs": items, "request_id": request_id or new_request_id()}
        )

    async def stop(self, job: str, *, request_id: str | None = None) -> dict[str, Any]:
        """Stop every allocation of a job."""
        body = {"request_id": request_id or new_request_id()}
        return await self._call("POST", f"{_job_path(job)}/stop", body, query=PREFER_QUORUM)

    async def scale(self, job: str, replicas: int, *, request_id: str | None = None) -> dict[str, Any]:
        """Change a job's number of replicas. The remaining allocations keep running."""
        body = {"replicas": replicas, "request_id": request_id or new_request_id()}
        return await self._call("POST", f"{_job_path(job)}/scale", body, query=PREFER_QUORUM)

    async def restart(self, job: str, *, request_id: str | None = None) -> dict[str, Any]:
        """Replace a job's allocations according to its update strategy."""
        return await self._call("POST", f"{_job_path(job)}/restart", {"request_id": request_id or new_request_id()})

    async def plan(self, job: Mapping[str, Any]) -> dict[str, Any]:
        """Dry-run a submission: return what would change and where allocations would be placed."""
        return await self._call("POST", "/v1/plan", {"job": dict(job)})

    async def promote(self, job: str, version: int) -> dict[str, Any]:
        """Promote the canaries of `version`, so that its rollout continues."""
        return await self._call("POST", f"{_job_path(job)}/promote", {"version": version})

    async def rollback(self, job: str, version: int | None = None, *, request_id: str | None = None) -> dict[str, Any]:
        """Roll back to `version` (default: the previous revision), keeping the current replica count."""
        body = {"request_id": request_id or new_request_id(), "version": version}
        return await self._call("POST", f"{_job_path(job)}/rollback", body)

    async def recover(self, job: str, edit: str, *, request_id: str | None = None) -> dict[str, Any]:
        """Submit the specification of a provisional edit that a merge did not apply. `history` gives its ID."""
        body = {"request_id": request_id or new_request_id(), "edit": edit}
        return await self._call("POST", f"{_job_path(job)}/recover", body)

    async def history(self, job: str) -> dict[str, Any]:
        """List a job's retained ``revisions`` and the decisions of its ``merges``, both newest first."""
        return await self._call("GET", f"{_job_path(job)}/history", query=PREFER_QUORUM)

    async def autoscaling(self, job: str) -> dict[str, Any]:
        """Get a job's metrics, forecast and scaling decisions: an `AutoscalingStatus`."""
        return await self._call("GET", f"{_job_path(job)}/autoscaling")

    async def report_traffic(self, report: TrafficReport, *, timeout_s: float = 3.0) -> dict[str, Any]:
        """Send a gateway's report to the autoscaler. Needs the scope ``read`` and the permission ``traffic``."""
        return await self._call("POST", "/v1/traffic", msgspec.to_builtins(report), timeout_s=timeout_s)

    async def forget_gateway(self, name: str) -> dict[str, Any]:
        """Stop waiting for the traffic reports of a gateway that is gone. It is added again if it reports."""
        try:
            return await self._call("POST", f"/v1/gateways/{quote(name, safe='')}/remove", {})
        except ApiError as error:
            if error.status == 404 and error.repeated:
                return {"v": 1, "gateway": name}  # an earlier attempt succeeded, but its response was lost
            raise

    async def jobs(
        self, *, namespace: str = "", state: str = "", prefix: str = "", limit: int | None = None
    ) -> dict[str, Any]:
        """List jobs, optionally filtered by namespace, state and a prefix of ``namespace/name``."""
        filters = {"namespace": namespace, "state": state, "prefix": prefix, **PREFER_QUORUM}
        return await self._list("/v1/jobs", "jobs", filters, limit)

    async def job(self, job: str, *, limit: int | None = None) -> dict[str, Any]:
        """Get a job with all its allocations, or the first `limit`; `job` is ``name`` or ``namespace/name``."""
        return await self._list(_job_path(job), "allocations", PREFER_QUORUM, limit)

    async def job_at(self, job: str, at_us: int) -> dict[str, Any]:
        """Get the version that a job had at a time in Unix microseconds, such as the ``timestamp_us`` of a write.

        Reads of several jobs at one timestamp are consistent with each other. Allocations are not included.

        Returns:
            ``{job, at_us, version, timestamp_us, stopped, kind, replicas, …}``.

        Raises:
            ApiError: With the code ``no-such-job``, ``timestamp-too-old`` or ``timestamp-in-future``.
        """
        return await self._call("GET", f"{_job_path(job)}/version", query={"at_us": str(at_us)})

    async def explain(self, job: str) -> dict[str, Any]:
        """Explain a job's placement, or why it is pending."""
        namespace, name = split_job(job)
        return await self._call("GET", f"/v1/explain/{namespace}/{name}", query=PREFER_QUORUM)

    # --- nodes and the cluster --------------------------------------------------------------

    async def nodes(self, *, prefix: str = "", limit: int | None = None) -> dict[str, Any]:
        """List all nodes, or those whose name starts with `prefix`."""
        return await self._list("/v1/nodes", "nodes", {"prefix": prefix}, limit)

    async def usage(
        self, *, namespace: str = "", job: str = "", node: str = "", sort: str = "cpu", limit: int = 1000
    ) -> dict[str, Any]:
        """Get the CPU and memory that nodes and allocations use now. Works without a quorum.

        Args:
            namespace, job, node: Filters for the allocations. `job` is a bare name. `node` also filters the nodes.
            sort: ``cpu`` or ``memory``. Allocations that use most come first.
            limit: How many allocations to list, at most 5,000.

        Returns:
            ``nodes``: ``{id, state, allocations, usage, requests, capacity}``; ``usage`` is None without a heartbeat.
            Of the ``node_count`` nodes, only the `limit` busiest are listed, but at least 100 and at most 1,000.
            ``allocations``: ``{id, job, node, usage, requests, limits}``; a limit that is not set is None.
            Each amount is ``{cpu_millicores, memory_bytes}``. ``truncated`` says whether `limit` applied, and
            ``unreachable`` lists the replicas whose nodes are missing.
        """
        query = {"namespace": namespace, "job": job, "node": node, "sort": sort, "limit": str(limit)}
        return await self._call("GET", "/v1/usage", query={key: value for key, value in query.items() if value})

    async def node(self, node: str) -> dict[str, Any]:
        """Get one node."""
        return await self._call("GET", _node_path(node))

    async def probe(self, node: str, peers: Sequence[str]) -> dict[str, Any]:
        """Have a node ping up to 8 others through the workload network. Returns its ``mtu`` and the ``paths``."""
        return await self._call("POST", f"{_node_path(node)}/probe", {"peers": list(peers)}, extra_s=PROBE_S)

    async def cordon(self, node: str, *, on: bool = True) -> dict[str, Any]:
        """Mark a node as unschedulable, or as schedulable again if `on` is False."""
        return await self._write(f"{_node_path(node)}/{'cordon' if on else 'uncordon'}", {})

    async def drain(self, node: str) -> dict[str, Any]:
        """Cordon a node and migrate its services, as fast as each job allows."""
        return await self._write(f"{_node_path(node)}/drain", {})

    async def migrate(
        self, allocation: str, node: str = "", *, reason: str = "", live_only: bool = False, timeout_s: float = 300.0
    ) -> dict[str, Any]:
        """Begin to move an allocation, such as ``web.0``, to `node` or to the best other node. Returns its ``id``.

        The cluster aborts the migration after `timeout_s`, or with `live_only` if the workload would be restarted.
        """
        body = {"node": node, "live_only": live_only, "timeout_ms": round(timeout_s * 1000)}
        return await self._call("POST", _migration_path(allocation), body | ({"reason": reason} if reason else {}))

    async def migrations(self, allocation: str) -> dict[str, Any]:
        """List the recent ``migrations`` of an allocation or a job, newest first, and the newest's ``progress``."""
        return await self._call("GET", _migration_path(allocation))

    async def create_token(
        self,
        name: str,
        scope: str = "read",
        *,
        namespaces: Sequence[str] = (),
        permissions: Sequence[str] = (),
        ttl_s: int | None = 30 * 86_400,
    ) -> dict[str, Any]:
        """Create an API token. No `namespaces` means all. The response's ``token`` is not stored."""
        body = {"name": name, "scope": scope, "namespaces": namespaces, "permissions": permissions, "ttl_s": ttl_s}
        return await self._call("POST", "/v1/tokens", body)

    async def tokens(self) -> dict[str, Any]:
        """List the API tokens that allow no more than this client's."""
        return await self._call("GET", "/v1/tokens")

    async def revoke_token(self, id: str) -> dict[str, Any]:
        """Revoke an API token, and those that were created with it."""
        try:
            return await self._call("POST", f"/v1/tokens/{quote(id, safe='')}/revoke", {})
        except ApiError as error:
            if error.code == "no-such-token" and error.repeated:
                return {"v": 1, "id": id, "index": 0}  # an earlier attempt succeeded, but its response was lost
            raise

    async def whoami(self) -> dict[str, Any]:
        """Describe this client's token: ``{id, name, scope, namespaces, permissions, expires_ms}``."""
        return await self._call("GET", "/v1/whoami")

    async def audit(
        self, *, since_ms: int = 0, until_ms: int = 0, caller: str = "", refused: bool = False, limit: int = 100
    ) -> dict[str, Any]:
        """Get the newest matching audit records of all replicas, oldest first: ``{records, missing}``."""
        query = {"since_ms": since_ms, "until_ms": until_ms, "caller": caller, "refused": int(refused), "limit": limit}
        return await self._call("GET", "/v1/audit", query={key: str(value) for key, value in query.items() if value})

    async def create_join_token(
        self, role: str = "node", *, pools: Sequence[str] = (), name: str = "", uses: int = 1, ttl_s: int = 3600
    ) -> dict[str, Any]:
        """Create a token with which up to `uses` machines can enrol. The response's ``token`` is not stored."""
        body = {"role": role, "pools": list(pools), "name": name, "uses": uses, "ttl_s": ttl_s}
        return await self._call("POST", "/v1/join-tokens", body)

    async def join_tokens(self) -> dict[str, Any]:
        """List the join tokens."""
        return await self._call("GET", "/v1/join-tokens")

    async def revoke_join_token(self, id: str) -> dict[str, Any]:
        """Revoke a join token."""
        return await self._call("POST", f"/v1/join-tokens/{quote(id, safe='')}/revoke", {})

    async def revoke_certificate(self, role: str, name: str) -> dict[str, Any]:
        """Revoke the certificate of a ``node`` or ``replica``."""
        return await self._call("POST", "/v1/certificates/revoke", {"role": role, "name": name})

    async def remove_node(self, node: str) -> dict[str, Any]:
        """Remove a lost node permanently and reschedule its allocations."""
        return await self._write(f"{_node_path(node)}/remove", {})

    async def label(
        self, node: str, *, put: Mapping[str, str] | None = None, remove: Sequence[str] = ()
    ) -> dict[str, Any]:
        """Add labels to a node, and remove labels by key."""
        return await self._write(f"{_node_path(node)}/labels", {"put": dict(put or {}), "remove": list(remove)})

    async def taint(
        self, node: str, *, put: Sequence[Mapping[str, str]] = (), remove: Sequence[Mapping[str, str]] = ()
    ) -> dict[str, Any]:
        """Add taints ``{key, value, effect}`` to a node, and remove taints by ``{key, effect}``."""
        body = {"put": [dict(taint) for taint in put], "remove": [dict(taint) for taint in remove]}
        return await self._write(f"{_node_path(node)}/taints", body)

    async def namespaces(self) -> dict[str, Any]:
        """List all namespaces with their quotas and usage."""
        return await self._list("/v1/namespaces", "namespaces")

    async def namespace(self, namespace: str) -> dict[str, Any]:
        """Get one namespace: ``{weight, quota, used, share_percent, limits{NAME: {used, share}}}``."""
        return await self._call("GET", f"/v1/namespaces/{quote(namespace, safe='')}")

    async def set_namespace(
        self,
        namespace: str,
        put: Mapping[str, str],
        remove: Sequence[str] = (),
        weight: int | None = None,
        minimum_isolation: str | None = None,
    ) -> dict[str, Any]:
        """Set or remove quotas and shares, such as ``{"cpu": "8", "jobs": "20000"}``, or change other settings."""
        body = {"put": dict(put), "remove": list(remove), "weight": weight, "minimum_isolation": minimum_isolation}
        return await self._call("POST", f"/v1/namespaces/{quote(namespace, safe='')}", body)

    async def remove_namespace(self, namespace: str) -> dict[str, Any]:
        """Remove all quotas and the weight of a namespace. Its jobs are kept."""
        return await self._call("POST", f"/v1/namespaces/{quote(namespace, safe='')}/remove")

    async def scheduler(self) -> dict[str, Any]:
        """Get the selected and the available scheduling profiles: ``{profile, namespaces, profiles, learned}``."""
        return await self._call("GET", "/v1/scheduler")

    async def set_profile(self, profile: str | None, namespace: str | None = None) -> dict[str, Any]:
        """Set the scheduling profile of a namespace, or of the cluster. A `profile` of None resets it."""
        return await self._call("POST", "/v1/scheduler", {"profile": profile, "namespace": namespace})

    async def deploy_policy(
        self, model: Mapping[str, Any], *, pool: str = "default", interval_seconds: int | None = None
    ) -> dict[str, Any]:
        """Run a model from ``skerry policy train`` in shadow mode. `scheduler` returns its decisions."""
        body = {"model": dict(model), "pool": pool, "interval_seconds": interval_seconds}
        return await self._call("POST", "/v1/scheduler/policy", body)

    async def set_policy_mode(self, mode: str) -> dict[str, Any]:
        """Make the learned policy ``active``, return it to ``shadow`` mode, or remove it with ``off``."""
        return await self._call("POST", "/v1/scheduler/policy/mode", {"mode": mode})

    async def volumes(self, *, namespace: str = "") -> dict[str, Any]:
        """List local volumes, by default of all namespaces: ``{volumes: [{namespace, name, node, state, users}]}``."""
        return await self._list("/v1/volumes", "volumes", {"namespace": namespace})

    async def remove_volume(self, name: str, *, namespace: str = "default", unknown_on: str = "") -> dict[str, Any]:
        """Remove a local volume and delete its data. Fails with ``volume-in-use`` while an allocation uses it.

        With `unknown_on`, remove the unknown volume on that node instead of the one that the cluster knows.
        """
        path = f"/v1/volumes/{quote(namespace, safe='')}/{quote(name, safe='')}/remove"
        return await self._call("POST", path, query={"unknown_on": unknown_on})

    async def adopt_volume(self, name: str, unknown_on: str, *, namespace: str = "default") -> dict[str, Any]:
        """Let jobs use the unknown volume on the node `unknown_on`, such as one that a restored backup lacks."""
        path = f"/v1/volumes/{quote(namespace, safe='')}/{quote(name, safe='')}/adopt"
        return await self._call("POST", path, query={"unknown_on": unknown_on})

    async def pools(self) -> dict[str, Any]:
        """List node pools with their offered and allocated resources."""
        return await self._list("/v1/pools", "pools")

    async def pool(self, pool: str) -> dict[str, Any]:
        """Get one pool: ``{overcommit, nodes, offered, allocated, overallocated}``."""
        return await self._call("GET", f"/v1/pools/{quote(pool, safe='')}")

    async def set_pool(self, pool: str, overcommit: Mapping[str, str] | None = None) -> dict[str, Any]:
        """Create a pool, or set overcommit factors such as ``{"cpu": "1.5"}``. Other factors are unchanged."""
        return await self._call("POST", f"/v1/pools/{quote(pool, safe='')}", {"overcommit": dict(overcommit or {})})

    async def set_rebalancing(self, pool: str, policy: Mapping[str, Any]) -> dict[str, Any]:
        """Replace a pool's `RebalancePolicy`, such as ``{"strategies": ["balance"]}``. ``{}`` turns it off."""
        return await self._call("POST", f"/v1/pools/{quote(pool, safe='')}", {"rebalance": dict(policy)})

    async def rebalance(self, pool: str, *, strategy: str = "", dry_run: bool = False) -> dict[str, Any]:
        """Start one round of rebalancing, or only plan it.

        Returns:
            A `RoundPlan`: ``{strategy, moves, beneficiary, before, after, idle_nodes, notes}``.
        """
        path, chosen = f"/v1/pools/{quote(pool, safe='')}/rebalance", {"strategy": strategy} if strategy else {}
        return await (self._call("GET", path, query=chosen) if dry_run else self._call("POST", path, chosen))

    async def sites(self) -> dict[str, Any]:
        """List sites: ``{sites: [{site, nodes, node_count, latency_ms, grams_per_kwh, measured_ms, …}]}``."""
        return await self._list("/v1/sites", "sites")

    async def set_site(
        self,
        site: str,
        *,
        latency_ms: Mapping[str, float] | None = None,
        carbon: Mapping[str, Any] | None = None,
        forecast: Mapping[str, Any] | None = None,
    ) -> dict[str, Any]:
        """Replace a site's round-trip times, add carbon measurements, or replace its carbon forecast.

        A carbon series is ``{"times_ms": [...], "grams_per_kwh": [...]}``, with increasing Unix times.
        """
        given = {"latency_ms": latency_ms, "carbon": carbon, "forecast": forecast}
        body = {name: dict(value) for name, value in given.items() if value is not None}
        return await self._call("POST", f"/v1/sites/{quote(site, safe='')}", body)

    async def remove_site(self, site: str) -> dict[str, Any]:
        """Remove a site's latencies and carbon data."""
        return await self._call("POST", f"/v1/sites/{quote(site, safe='')}/remove")

    async def set_node_facts(
        self, nodes: Sequence[str], facts: Mapping[str, Any], *, clear: bool = False
    ) -> dict[str, Any]:
        """Set some of ``{site, price: {per_hour, billing}, power: {watts}}``. With `clear`, remove the others."""
        return await self._call("POST", "/v1/node-facts", {"nodes": list(nodes), "facts": dict(facts), "clear": clear})

    async def remove_pool(self, pool: str) -> dict[str, Any]:
        """Remove a pool's settings. Its nodes and jobs are kept."""
        return await self._call("POST", f"/v1/pools/{quote(pool, safe='')}/remove")

    async def status(self, *, digest: bool = True) -> dict[str, Any]:
        """Get the cluster's health. Works without a quorum. With `digest`, each replica hashes its state.

        ``nodes`` has the first 100 nodes. ``node_counts`` and ``alerts`` cover all of them, and `nodes` lists all.
        """
        return await self._call("GET", "/v1/status", query=None if digest else {"digest": "false"})

    # --- services ---------------------------------------------------------------------------

    async def put_service(self, namespace: str, name: str, spec: Mapping[str, Any]) -> dict[str, Any]:
        """Create or replace a selector service. `spec` has the other fields of `ServiceSpec`.

        Returns:
            ``{v, service, index, outcome}``. `outcome` is created, replaced or unchanged.
        """
        body = {**spec, "namespace": namespace, "name": name}
        return await self._call("PUT", _object_path("services", namespace, name), body)

    async def services(self, namespace: str = "") -> dict[str, Any]:
        """List services: ``{services[service, address, ports, selector, jobs, ready, total]}``."""
        return await self._list("/v1/services", "services", {"namespace": namespace})

    async def service(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one service, with its ``endpoints`` and ``warnings``."""
        return await self._list(_object_path("services", namespace, name), "endpoints")

    async def remove_service(self, namespace: str, name: str) -> dict[str, Any]:
        """Remove a selector service. The outcome is unchanged if there is none."""
        return await self._call("DELETE", _object_path("services", namespace, name))

    async def put_route(self, route: RouteSpec | Mapping[str, Any]) -> dict[str, Any]:
        """Create or replace an HTTP route. A mapping has the fields of `RouteSpec`.

        Returns:
            ``{v, route, index, outcome, warnings}``. `outcome` is created, replaced or unchanged.
        """
        body = dict(route) if isinstance(route, Mapping) else msgspec.to_builtins(route)
        path = _object_path("routes", body.get("namespace", "default"), body.get("name", ""))
        return await self._call("PUT", path, body)

    async def routes(self, namespace: str = "") -> dict[str, Any]:
        """List HTTP routes: ``{routes[route, spec, backends[service, port, revision, percent, ready], warnings]}``."""
        return await self._list("/v1/routes", "routes", {"namespace": namespace})

    async def route(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one HTTP route, as in `routes`."""
        return await self._call("GET", _object_path("routes", namespace, name))

    async def remove_route(self, namespace: str, name: str) -> dict[str, Any]:
        """Remove an HTTP route. The outcome is unchanged if there is none."""
        return await self._call("DELETE", _object_path("routes", namespace, name))

    async def put_network_policy(self, namespace: str, name: str, spec: Mapping[str, Any]) -> dict[str, Any]:
        """Create or replace a network policy. `spec` has the other fields of `NetworkPolicySpec`.

        Returns:
            ``{v, policy, index, outcome}``. `outcome` is created, replaced or unchanged.
        """
        body = {**spec, "namespace": namespace, "name": name}
        return await self._call("PUT", _object_path("network-policies", namespace, name), body)

    async def network_policies(self, namespace: str = "") -> dict[str, Any]:
        """List network policies: ``{policies[policy, spec]}``."""
        return await self._list("/v1/network-policies", "policies", {"namespace": namespace})

    async def network_policy(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one network policy, as in `network_policies`."""
        return await self._call("GET", _object_path("network-policies", namespace, name))

    async def remove_network_policy(self, namespace: str, name: str) -> dict[str, Any]:
        """Remove a network policy. The outcome is unchanged if there is none."""
        return await self._call("DELETE", _object_path("network-policies", namespace, name))

    async def catalog(self, index: int = 0, wait_s: float = 0.0, *, routed: bool = False) -> dict[str, Any]:
        """Get the whole catalog, after waiting up to `wait_s` (at most 30) for a change after `index`.

        With `routed`, get only the routes, the services that they name and the endpoints of those.

        Returns:
            ``{generation, index, provisional, service_range, services, endpoints, policies, nodes, routes}``. A
            provisional catalog includes the changes of a replica without a quorum. When its index is passed back,
            the client first looks for a replica that has one. It also has those changes alone as `overlay`, and the
            `committed_index` of the rest, which may be older than a catalog that the caller already has.
        """
        part = {"routed": "true"} if routed else {}
        if is_provisional(index) and (committed := await self._catalog_of_quorum(part)) is not None:
            return committed
        query = {"index": str(index), "wait_ms": str(int(wait_s * 1000)), **part}
        return await self._call("GET", "/v1/catalog", query=query, extra_s=wait_s)

    async def _catalog_of_quorum(self, part: Mapping[str, str]) -> dict[str, Any] | None:
        """Briefly ask all other replicas for the catalog, and move to one that has a quorum."""

        async def ask(address: str) -> dict[str, Any] | None:
            with suppress(SkerryError, TimeoutError):
                async with asyncio.timeout(QUORUM_SEARCH_S):
                    query = {**PREFER_QUORUM, **part}
                    return await self._attempt("GET", address, "/v1/catalog", None, query, long_poll=True)
            return None

        others = self._addresses[1:]
        for address, response in zip(others, await asyncio.gather(*map(ask, others)), strict=True):
            if response is not None:
                self._addresses.sort(key=address.__ne__)
                return response
        return None

    # --- secrets and config maps ------------------------------------------------------------

    async def put_secret(self, namespace: str, name: str, data: Mapping[str, bytes]) -> dict[str, Any]:
        """Create a secret, or replace all its values. Running workloads keep their values until they restart.

        Returns:
            ``{v, namespace, name, version, index, outcome, used_by, outdated}``. `outcome` is created, replaced,
            re-encrypted or unchanged. `outdated` lists the jobs in `used_by` that need a restart to get these values.
        """
        return await self._call("POST", _object_path("secrets", namespace, name), {"data": dict(data)})

    async def secrets(self, namespace: str = "") -> dict[str, Any]:
        """List secrets without their values: ``{items[namespace, name, version, keys, updated_ms, used_by]}``."""
        return await self._list("/v1/secrets", "items", {"namespace": namespace})

    async def secret(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one secret without its values."""
        return await self._call("GET", _object_path("secrets", namespace, name))

    async def secret_values(self, namespace: str, name: str) -> dict[str, bytes]:
        """Get the decrypted values of a secret."""
        response = await self._call("GET", f"{_object_path('secrets', namespace, name)}/values")
        return msgspec.convert(response["data"], dict[str, bytes])

    async def remove_secret(self, namespace: str, name: str, *, force: bool = False) -> dict[str, Any]:
        """Remove a secret. Without `force`, one that a live job uses is refused with the code ``in-use``."""
        return await self._call("POST", f"{_object_path('secrets', namespace, name)}/remove", {"force": force})

    async def put_config_map(self, namespace: str, name: str, data: Mapping[str, bytes]) -> dict[str, Any]:
        """Create a config map, or replace all its values. See `put_secret`."""
        return await self._call("POST", _object_path("config-maps", namespace, name), {"data": dict(data)})

    async def config_maps(self, namespace: str = "") -> dict[str, Any]:
        """List config maps without their values. See `secrets`."""
        return await self._list("/v1/config-maps", "items", {"namespace": namespace})

    async def config_map(self, namespace: str, name: str) -> dict[str, Any]:
        """Get one config map without its values."""
        return await self._call("GET", _object_path("config-maps", namespace, name))

    async def config_map_values(self, namespace: str, name: str) -> dict[str, bytes]:
        """Get the values of a config map."""
        response = await self._call("GET", f"{_object_path('config-maps', namespace, name)}/values")
        return msgspec.convert(response["data"], dict[str, bytes])

    async def remove_config_map(self, namespace: str, name: str, *, force: bool = False) -> dict[str, Any]:
        """Remove a config map. See `remove_secret`."""
        return await self._call("POST", f"{_object_path('config-maps', namespace, name)}/remove", {"force": force})

    # --- locks --------------------------------------------------------------------------------

    def lock(self, name: str, *, ttl_s: float = 10.0, wait_s: float | None = None) -> Lock:
        """Create a distributed lock: ``async with client.lock("deploy") as lock: … lock.token …``.

        Args:
            name: 1 to 128 letters, digits, ``.``, ``_`` or ``-``.
            ttl_s: How long the lock stays held without a renewal.
            wait_s: How long to wait for the lock; None waits forever, and 0 does not wait.
        """
        importlib.import_module("cluster.net.tcp")  # now, so that the import in `_sockets` cannot delay a renewal
        return Lock(self._call, name, ttl_s=ttl_s, wait_s=wait_s, client=_client_name(), now_ns=SystemClock().now_ns)

    async def renew_lock(self, name: str, session: str) -> dict[str, Any]:
        """Extend the session that holds a lock by another ``ttl_ms``.

        Raises:
            LockLost: The session no longer holds the lock.
            ApiError: With code ``session-expired``, if the session has expired.
        """
        renewed = await self._call("POST", f"/v1/sessions/{quote(session, safe='')}/renew")
        lock_state = await self._call("GET", lock_path(name))
        if lock_state.get("session") != session:
            raise LockLost(f"the session {session} does not hold {name}", hint="acquire it again")
        return {**lock_state, "ttl_ms": renewed["ttl_ms"]}

    async def release_lock(self, name: str, session: str) -> dict[str, Any]:
        """Release a lock taken by `Lock.acquire`. Repeating the call returns the first response."""
        # The serial depends on the name, so that the rejection of a mistyped name is not replayed for the right one.
        serial = RELEASE_SERIAL + crc32(name.encode())
        return await self._call("POST", f"{lock_path(name)}/release", {"session": session, "serial": serial})

    async def locks(self) -> dict[str, Any]:
        """List all held locks."""
        return await self._list("/v1/locks", "locks")

    # --- members ----------------------------------------------------------------------------

    async def members(self) -> dict[str, Any]:
        """List the replicas: ``{leader, members[id, role, address, match_index, …]}``. Works without a quorum."""
        return await self._call("GET", "/v1/members")

    async def add_member(self, member: str, address: str, *, learner: bool = False) -> dict[str, Any]:
        """Add a replica whose link port is at `address`. A `learner` does not vote until it is promoted."""
        return await self._call("POST", "/v1/members", {"id": member, "address": address, "learner": learner})

    async def remove_member(self, member: str) -> dict[str, Any]:
        """Remove a replica, whether or not it is running."""
        try:
            return await self._call("POST", f"/v1/members/{quote(member, safe='')}/remove")
        except ApiError as error:
            if error.code == "no-such-member" and error.repeated:
                return {"v": 1, "id": member, "index": 0}  # an earlier attempt succeeded, but its response was lost
            raise

    async def promote_member(self, member: str) -> dict[str, Any]:
        """Promote a learner to a voter."""
        return await self._call("POST", f"/v1/members/{quote(member, safe='')}/promote")

    async def transfer(self, to: str = "") -> dict[str, Any]:
        """Transfer leadership to the voter `to` (default: the most up-to-date one), and return the new leader."""
        return await self._call("POST", "/v1/members/transfer", {"to": to})

    async def backup(self) -> AsyncIterator[bytes]:
        """Download a backup for `skerry restore` in chunks, from the first replica that provides one.

        Raises:
            Unreachable: No replica provided one, or the download was interrupted.
        """
        self._check_open()
        # A backup has a long timeout. A cheap read first moves hung replicas to the back of the list, and fails quickly
        # if there is no quorum.
        await self.pools()
        last: SkerryError | None = None
        api_error: ApiError | None = None  # more informative than a connection error
        for address in tuple(self._addresses):
            received = False
            try:
                async with self._http.request(
                    "GET", address, "/v1/backup", read_timeout_s=BACKUP_READ_TIMEOUT_S
                ) as response:
                    if response.status >= 400:
                        raise _to_api_error(response.status, await response.read(), address)
                    async for chunk in response.chunks():
                        received = True
                        yield chunk
                    return
            except ApiError as error:
                if not error.retryable:
                    raise
                api_error = error
            except (OSError, ValueError) as error:
                if received:
                    raise Unreachable(
                        f"the backup of {address} was interrupted: {_cause(error)}", hint="retry"
                    ) from None
                last = Unreachable(f"no backup from {address}: {_cause(error)}", hint=CHECK_HINT)
        raise api_error or last or Unreachable("no replica was contacted", hint=CHECK_HINT)

    # --- streams ----------------------------------------------------------------------------

    async def logs(
        self,
        target: str,
        *,
        cursor: str = "",
        lines_max: int = 1000,
        wait_ms: int = 0,
        container: str | None = None,
        previous: bool = False,
        raw: bool = False,
    ) -> dict[str, Any]:
        """Read the logs of an allocation or job: ``{lines[t, allocation, stream, text], cursor, ended, current}``.

        ``t`` is when the line was written. If that is known only roughly, it is between ``earliest`` and ``t``.
        A line with ``partial`` was split, and continues in the next line of its allocation and stream.
        `ended` means that no more lines will come. `current` means that all lines written so far have been read.
        `container` selects an init container, and `previous` the attempt before the last restart. With `raw`, each
        line is a piece of a stream: base64 ``data``, and the number of trimmed bytes before it as ``skipped``.
        """
        query = {"cursor": cursor, "lines_max": str(lines_max), "wait_ms": str(wait_ms), **PREFER_QUORUM}
        query |= {"container": container} if container else {}
        query |= {name: "true" for name, is_set in (("previous", previous), ("raw", raw)) if is_set}
        path = "/v1/logs/" + quote(target if "/" in target else f"default/{target}", safe="/.")
        return await self._call("GET", path, query=query, extra_s=wait_ms / 1000)

    @asynccontextmanager
    async def exec(
        self, target: str, argv: Sequence[str], *, size: tuple[int, int] | None = None
    ) -> AsyncIterator[ExecSession]:
        """Run a command in an allocation, or in a job's first ready one. Leaving the context kills the command.

        With `size` (rows, columns), the command gets a terminal.

        Raises:
            NotRunning: No such allocation is running.
            ApiError: With code ``exec-failed``, also from the session, if the command cannot be started.
        """
        job, dot, index = target.partition(".")
        for limit in (PAGE_ITEMS_MAX, None):
            found = await self.job(job, limit=limit)
            running = [each for each in found["allocations"] if each["state"] == "running"]
            running = [each for each in running if not dot or each["id"] == f"{found['job']}.{index}"]
            if running or "next_token" not in found:
                break
        if not running:
            what = f"{target} is not running" if dot else f"no allocation of {target} is running"
            raise NotRunning(what, hint=f"see `skerry job show {job}`")
        chosen = max(running, key=lambda each: each["ready"])
        session = ExecSession(self._call, chosen["id"], chosen["epoch"])
        async with session.running(argv, size):
            yield session

    async def events(self, *, since: int = 0, follow: bool = True) -> AsyncIterator[dict[str, Any]]:
        """Yield each committed change after log index `since` exactly once, failing over between replicas.

        The stream also carries ``heartbeat`` events while idle. A ``gap`` event means that changes up to its index are
        no longer available, so the caller must read the current state again. Without `follow`, the stream ends
        with a ``heartbeat`` after the changes so far.

        Raises:
            ApiError: The request was rejected.
            Unreachable: No replica can continue the stream. Retry with the last index as `since`.
        """
        cursor, untried = EventCursor(since), list(self._addresses)
        last: SkerryError | None = None
        while untried:
            address, progressed = untried.pop(0), False
            try:
                async with aclosing(self._events_of(address, cursor.resume(), follow)) as lines:
                    async for event in lines:
                        if cursor.accept(event):
                            progressed = True
                            yield event
                        if not follow and event.get("current"):
                            return
            except (ApiError, Unreachable) as error:
                if not error.retryable:
                    raise
                last = error
            if progressed:
                untried = [*(each for each in self._addresses if each != address), address]
        raise last or Unreachable("every replica ended its event stream", hint="retry with since=")

    async def _events_of(self, address: str, since: int, follow: bool) -> AsyncGenerator[dict[str, Any], None]:
        """Yield events from one replica until its stream ends or fails."""
        self._check_open()
        target = f"/v1/events?since={since}{'' if follow else '&follow=false'}"
        try:
            async with self._http.request("GET", address, target, read_timeout_s=EVENTS_READ_TIMEOUT_S) as response:
                if response.status >= 400:
                    raise _to_api_error(response.status, await response.read(), address + target)
                async for line in response.lines():
                    yield _decode(line, address)
        except (OSError, ValueError) as error:
            reason = f"the event stream of {address} failed: {_cause(error)}"
            raise Unreachable(reason, hint="retry with since=") from None

    # --- requests and retries ---

    async def _list(
        self, path: str, field: str, filters: Mapping[str, str] | None = None, limit: int | None = None
    ) -> dict[str, Any]:
        """Return the first page, with the items of the following pages added to its `field`, up to `limit` in all."""
        if limit is not None and limit < 1:
            raise ClientMisused(f"limit is {limit}, but must be at least 1", hint="leave it out to get all items")
        query = {key: value for key, value in (filters or {}).items() if value}
        result: dict[str, Any] = {}
        items: list[Any] = []
        while True:
            if limit is not None and limit - len(items) < PAGE_ITEMS_MAX:
                query["limit"] = str(limit - len(items))
            page = await self._call("GET", path, query=query)
            if not result and "next_token" not in page:
                return page
            token, result = page.pop("next_token", ""), result or page
            items += page[field]
            if not token or len(items) == limit:
                return result | {field: items} | ({"next_token": token} if token else {})
            query["next_token"] = token

    async def _write(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Send a write that has no request ID, using a session and serial number to make retries safe."""
        self._check_open()
        async with self._slots:  # queue first, because the session could expire during the wait
            key = await self._write_session.next_key()
            try:
                return await self._call("POST", path, body, query=key, timeout_s=self._timeout_s)
            except ApiError as error:
                if error.code == "session-expired":
                    self._write_session.discard(key)
                raise

    async def _call(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        query: Mapping[str, str] | None = None,
        extra_s: float = 0.0,
        timeout_s: float | None = None,
    ) -> dict[str, Any]:
        """Send a request, trying the replicas in turn until one gives a final response or the timeout expires.

        `extra_s` extends the timeout for long polls. Long polls and requests with their own `timeout_s`, such as lock
        renewals, bypass the concurrency limit.
        """
        self._check_open()
        self._calls += 1
        try:
            async with nullcontext() if extra_s or timeout_s else self._slots:
                return await self._retry(method, path, body, query or {}, timeout_s or self._timeout_s, extra_s)
        finally:
            self._calls -= 1

    def _check_open(self) -> None:
        """Raise ClientMisused unless the client is open in the running event loop."""
        if self._loop is None:
            raise ClientMisused("this client is not open", hint="use it inside `async with Client(…) as client:`")
        if self._loop is not asyncio.get_running_loop():
            raise ClientMisused(
                "this client is open in another event loop", hint="open one in each loop, thread and forked process"
            )

    async def _retry(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None,
        query: Mapping[str, str],
        timeout_s: float,
        extra_s: float,
    ) -> dict[str, Any]:
        budget_s = timeout_s + extra_s
        attempt_s = max(ATTEMPT_S_MIN, timeout_s / len(self._addresses)) + extra_s
        search_s = max(ATTEMPT_S_MIN, PROVISIONAL_AFTER_S / max(1, len(self._addresses) - 1)) + extra_s
        last: SkerryError | None = None
        api_error: ApiError | None = None  # more informative than a connection error
        in_doubt = False  # a write may have reached a replica, and has no final response
        unreachable_rounds = 0
        clock = asyncio.get_running_loop().time
        deadline = clock() + budget_s
        try:
            async with asyncio.timeout(budget_s):
                while unreachable_rounds < UNREACHABLE_ROUNDS_MAX and self._loop is not None:
                    unreachable_rounds += 1
                    order, fallback = self._order(query), ""
                    while order:
                        address = order.pop(0)
                        limit_s = min(attempt_s, search_s) if fallback not in ("", address) else attempt_s
                        before, in_doubt, began = in_doubt, method != "GET", clock()
                        try:
                            async with asyncio.timeout(limit_s):
                                sent = self._query_for(address, query, fallback)
                                response = await self._attempt(method, address, path, body, sent, long_poll=extra_s > 0)
                            if PREFER_QUORUM.items() <= query.items():
                                self._follow(address, provisional=bool(response.get("provisional")))
                            return response
                        except TimeoutError:
                            last = Unreachable(f"no response from {address} within {limit_s:g} s", hint=CHECK_HINT)
                        except (ApiError, Unreachable, OutcomeUnknown) as error:
                            # During an upgrade, another version may normalize the same job differently and report a
                            # reused ID. Keep trying: a replica of the original version knows the outcome.
                            if not (error.retryable or (before and error.code == "request-id-reused")):
                                if isinstance(error, ApiError):
                                    error.repeated = before
                                raise
                            last, in_doubt = error, before or (error.outcome == "unknown" and method != "GET")
                        if not isinstance(last, ApiError):
                            self._follow(address, provisional=False)
                        elif last.details.get("provisional") and not fallback:
                            fallback = address
                            order.append(address)  # its provisional answer is accepted if all others fail
                        else:
                            unreachable_rounds, api_error = 0, last
                            now = clock()
                            if not (in_doubt or extra_s or fallback) and now + RETRY_PAUSE_S + (now - began) > deadline:
                                raise last  # another attempt would time out and make a known outcome unknown
                            if self._on_retry and not last.details.get("provisional"):
                                self._on_retry(last)
                        self._nodes.setdefault(address, "")
                        self._addresses.remove(address)
                        self._addresses.append(address)
                    await asyncio.sleep(RETRY_PAUSE_S)
        except TimeoutError:
            pass
        last = api_error or last
        if in_doubt:
            request_id, reason = (body or {}).get("request_id"), last.message if last else "timed out"
            raise OutcomeUnknown(
                f"the outcome is unknown; the request may have taken effect, or still may: {reason}",
                hint=f"retry with --request-id {request_id}" if request_id else "check the state before retrying",
                request_id=request_id,
            )
        raise last or Unreachable(
            f"no response within {budget_s:g} s from {', '.join(self._addresses)}", hint=CHECK_HINT
        )

    def _order(self, query: Mapping[str, str]) -> list[str]:
        """Return the addresses in the order in which a request tries them."""
        first = self._provisional if PREFER_QUORUM.items() <= query.items() else ""
        return sorted(self._addresses, key=lambda address: address != first)

    def _query_for(self, address: str, query: Mapping[str, str], fallback: str) -> Mapping[str, str]:
        """Remove `PREFER_QUORUM` from a query if a provisional answer from `address` is acceptable."""
        if len(self._addresses) > 1 and address not in (self._provisional, fallback):
            return query
        return {key: value for key, value in query.items() if key not in PREFER_QUORUM}

    def _follow(self, address: str, *, provisional: bool) -> None:
        """Stay with a replica that answers provisionally, until it has merged or cannot be reached."""
        if provisional or address == self._provisional:
            self._provisional = address if provisional else ""

    async def _attempt(
        self,
        method: str,
        address: str,
        path: str,
        body: Mapping[str, Any] | None,
        query: Mapping[str, str],
        *,
        long_poll: bool,
    ) -> dict[str, Any]:
        if self._loop is None:
            raise Unreachable(
                "the client was closed before the response arrived", hint="close it when its calls are done"
            )
        data = b"" if body is None else msgspec.json.encode(body)
        stream = None if long_poll else await self._stream_to(address)  # a long poll would hold a credit
        target = f"{path}?{urlencode(query)}" if query else path
        if stream is None:
            status, raw = await self._request(method, address, target, data)
        else:
            response = await stream.call(method, target, data)
            status, raw = response.status, response.body
            self._prefer_leader(address, stream)
        if status >= 400:
            raise _to_api_error(status, raw, address + path)
        return _decode(raw, address)

    async def _stream_to(self, address: str) -> Stream | None:
        """Return a stream to `address` if requests are concurrent, or None to use plain HTTP."""
        if self._calls < 2 or "/" in address.partition("://")[2]:
            return None
        if self._streams is None:
            from skerry.client.stream import StreamPool

            self._streams = StreamPool(self._sockets(), self._token)
        return await self._streams.get(address)

    def _prefer_leader(self, address: str, stream: Stream) -> None:
        """Move the leader's address to the front. If it is unknown, try an address that is not yet identified."""
        self._nodes[address] = stream.node
        if stream.leader in ("", stream.node):
            return
        names = [self._nodes.get(each) for each in self._addresses]
        wanted = stream.leader if stream.leader in names else None
        if wanted in names:
            self._addresses.insert(0, self._addresses.pop(names.index(wanted)))

    async def _request(self, method: str, address: str, target: str, data: bytes) -> tuple[int, bytes]:
        """Send one HTTP request and return the status and body."""
        try:
            async with self._http.request(method, address, target, data) as response:
                return response.status, await response.read()
        except ValueError:  # also raised for an invalid host name, such as a..b
            raise Unreachable(
                f"{address} is not a valid address", hint="write HOST:PORT, such as 192.0.2.1:7200"
            ) from None
        except OSError as error:
            if isinstance(error, NotSent) and describe_tls_error(error):
                hint = await self._connection.validity_hint(address) if is_validity_error(error) else TLS_HINT
                raise Unreachable(f"cannot connect to {address}: {_cause(error)}", hint=hint) from None
            reason, hint = f"no response from {address}: {_cause(error)}", CHECK_HINT
            if address.startswith("http:") and not isinstance(error, NotSent):
                hint += " If it uses TLS, leave out http:// and pass --ca-file (SKERRY_CA_FILE)"
            if method == "GET" or isinstance(error, NotSent):
                raise Unreachable(reason, hint=hint) from None
            raise OutcomeUnknown(reason, hint=hint) from None  # the request may have been sent

    def _sockets(self) -> SocketClient:
        """Return the opener of WebSockets. It is created on first use, because aiohttp is slow to import."""
        import aiohttp

        from cluster.net.tcp import SocketClient

        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
            self._session = aiohttp.ClientSession(connector=self._connection.connector(), timeout=timeout)
        return SocketClient(self._session)


def _cause(error: BaseException) -> str:
    """Describe why a connection failed."""
    if why := describe_tls_error(error):
        return why
    if isinstance(error, NotSent) and error.__cause__:
        error = error.__cause__
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio's message only repeats the address
    return "timed out" if isinstance(error, TimeoutError) else str(error) or type(error).__name__


def _client_name() -> str:
    """Return ``hostname:pid``, to identify this process to operators."""
    return f"{socket.gethostname()[:100]}:{os.getpid()}"


def new_request_id() -> str:
    """Generate a request ID."""
    return f"req-{secrets.token_hex(8)}"


def split_job(job: str) -> tuple[str, str]:
    """Split ``name`` or ``namespace/name`` into a URL-quoted (namespace, name)."""
    namespace, _, name = job.rpartition("/")
    return quote(namespace or "default", safe=""), quote(name, safe="")


def _migration_path(allocation: str) -> str:
    return _job_path(allocation).replace("/jobs/", "/migrations/", 1)


def _node_path(node: str) -> str:
    return f"/v1/nodes/{quote(node, safe='')}"


def _object_path(collection: str, namespace: str, name: str) -> str:
    return f"/v1/{collection}/{quote(namespace, safe='')}/{quote(name, safe='')}"


def _job_path(job: str) -> str:
    namespace, name = split_job(job)
    return f"/v1/jobs/{namespace}/{name}"


def _decode(raw: bytes, address: str) -> dict[str, Any]:
    """Decode a JSON response; raises Unreachable if it is not from a replica."""
    try:
        return msgspec.json.decode(raw, type=dict[str, Any])
    except msgspec.DecodeError:
        raise Unreachable(f"the server at {address} is not a Skerry replica: {raw[:100]!r}", hint=CHECK_HINT) from None


def _to_api_error(status: int, raw: bytes, url: str) -> ApiError:
    try:
        problem = msgspec.json.decode(raw, type=dict[str, Any])
    except msgspec.DecodeError:
        problem = {}
    if "code" not in problem:  # from a proxy, which may have forwarded the request before failing
        problem = {"detail": f"HTTP {status} from {url}: {raw[:200]!r}", "hint": CHECK_HINT}
        problem["outcome"] = "unknown" if status >= 500 else "not-done"
    return ApiError(problem, status)
