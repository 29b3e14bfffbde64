"""The API's route table, the HTTP status of each scheduler error code, and the setup of the API server."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cluster.auth import Authorizer, Scope
from cluster.config.settings import Config
from cluster.errors import BadRequest
from cluster.http.problems import STATUSES, problem_of, problem_response
from cluster.http.server import Api, Call, HttpLimits, Route
from cluster.http.streams import StreamLimits, StreamServer, stream_handler
from cluster.net.interfaces import ListenLimits, Response
from cluster.telemetry.metrics import CONTENT_TYPE, Metrics
from raft.errors import MembershipRefused, NoQuorum, OutcomeUnknown, SkerryError, SnapshotLate, StateDiverged
from scheduler.api.backup import BACKUP_MEDIA_TYPE as MEDIA_BACKUP
from scheduler.api.backup import BackupHandler
from scheduler.api.events import EventsQuery, EventStreamHandler
from scheduler.api.jobs import (
    DryRunRequest,
    ExplainHandler,
    JobHandlers,
    JobsQuery,
    JobWriteResponse,
    PromoteRequest,
    RollbackRequest,
    StopRequest,
    SubmitRequest,
)
from scheduler.api.locks import AcquireRequest, LockHandlers, OpenSessionRequest, ReleaseRequest
from scheduler.api.logs import LogsHandler, LogsQuery
from scheduler.api.members import AddMemberRequest, MemberHandlers, TransferRequest
from scheduler.api.namespaces import NamespaceHandlers, SetNamespaceRequest
from scheduler.api.nodes import LabelRequest, NodeHandlers, TaintRequest
from scheduler.api.pools import PoolHandlers, SetPoolRequest
from scheduler.api.profiles import ProfileHandlers, SetProfileRequest
from scheduler.api.services import IdempotencyQuery, ReadQuery, Services
from scheduler.api.status import ReadyHandler, StatusHandler
from scheduler.api.trace import TRACE_MEDIA_TYPE, TraceHandlers, TraceQuery
from scheduler.errors import (
    AllocationNotFound,
    JobFileError,
    JobNotFound,
    NeverFits,
    NodeNotFound,
    NodeUnreachable,
    NotReady,
    PoolNotFound,
    SessionExpired,
    TraceNotFound,
)
from scheduler.jobspec.schema import job_schemas

SCHEDULER_STATUSES: dict[str, int] = {
    "bad-job": 422,
    "never-fits": 422,
    "too-many-allocations": 422,
    "over-quota": 422,
    "bad-quota": 422,
    "too-many-namespaces": 429,
    "no-such-job": 404,
    "no-such-version": 404,
    "no-such-node": 404,
    "no-such-pool": 404,
    "no-such-allocation": 404,
    "no-such-trace": 404,
    "version-conflict": 409,
    "not-upgraded": 409,
    "request-id-reused": 409,
    "bad-node-state": 409,
    "node-not-lost": 409,
    "bad-node-mark": 409,
    "bad-lock": 422,
    "session-expired": 410,
    "answer-forgotten": 409,
    "serial-reused": 409,
    "lock-held": 409,
    "lock-not-held": 409,
    "lock-asked-already": 409,
    "too-many-sessions": 429,
    "too-many-answers": 429,
    "too-many-locks": 429,
    "too-many-waiting": 429,
    "session-undecided": 503,
    "node-unreachable": 503,
    "not-ready": 503,
    "bad-command": 400,
    "no-such-member": 404,
    "member-exists": 409,
    "too-many-members": 409,
    "too-many-voters": 409,
    "last-voter": 409,
    "quorum-at-risk": 409,
    "no-such-voter": 409,
}

_READ = (NoQuorum,)
_WRITE = (NoQuorum, OutcomeUnknown, BadRequest)
_WITHOUT_STATE = ("/v1/status", "/v1/members", "/v1/trace", "/metrics", "/healthz", "/readyz")
_PING = {"v": 1, "ok": True}


def problem(error: SkerryError, leader: str | None = None) -> Response:
    """Convert an error to an HTTP problem response."""
    return problem_response(problem_of(error, leader, STATUSES | SCHEDULER_STATUSES))


def routes(services: Services, events: EventStreamHandler, metrics: Metrics, trace: TraceHandlers) -> list[Route]:
    """Return all routes. Those that use the replicated state fail while this replica's state has diverged."""
    table = _table(services, events, metrics, trace)
    return [
        route if route.path.startswith(_WITHOUT_STATE) else _guarded(route, services.check_usable) for route in table
    ]


def _guarded(route: Route, check_usable: Callable[[], None]) -> Route:
    handler = route.handler

    async def guarded(call: Call) -> Any:
        check_usable()
        return await handler(call)

    return replace(route, handler=guarded, errors=(*route.errors, StateDiverged))


def _table(services: Services, events: EventStreamHandler, metrics: Metrics, trace: TraceHandlers) -> list[Route]:
    jobs, nodes, members = JobHandlers(services), NodeHandlers(services), MemberHandlers(services.members)
    read: dict[str, Any] = {"query": ReadQuery, "returns": dict[str, Any], "errors": _READ}
    change: dict[str, Any] = {"scope": Scope.SUBMIT, "returns": JobWriteResponse}

    async def metrics_text(call: Call) -> bytes:
        return metrics.render()

    async def healthz(call: Call) -> dict[str, Any]:
        return _PING

    job = "/v1/jobs/{namespace}/{name}"
    found = {**read, "errors": (*_READ, JobNotFound)}
    return [
        _get("/v1/status", StatusHandler(services).show, "Show cluster health; works without a quorum.", **_plain()),
        Route(
            method="POST", path="/v1/jobs", handler=jobs.submit, body=SubmitRequest, schemas=job_schemas,
            summary="Create or replace a job; acknowledged once durable on a majority.",
            errors=(*_WRITE, JobFileError, NeverFits), **change,
        ),
        Route(
            method="POST", path="/v1/plan", handler=jobs.plan, body=DryRunRequest, query=ReadQuery,
            returns=dict[str, Any],
            summary="Dry-run a job submission.", errors=(*_READ, JobFileError),
        ),
        _get("/v1/jobs", jobs.ls, "List jobs.", **{**read, "query": JobsQuery}),
        _get(job, jobs.show, "Show a job and its allocations.", **found),
        Route(
            method="POST", path=f"{job}/stop", handler=jobs.stop, body=StopRequest, summary="Stop a job.",
            errors=(*_WRITE, JobNotFound), **change,
        ),
        Route(
            method="POST", path=f"{job}/promote", handler=jobs.promote, body=PromoteRequest,
            summary="Promote a rollout's canaries.", errors=(*_WRITE, JobNotFound), **change,
        ),
        Route(
            method="POST", path=f"{job}/rollback", handler=jobs.rollback, body=RollbackRequest,
            summary="Roll a job back to an earlier revision.", errors=(*_WRITE, JobNotFound), **change,
        ),
        _get(f"{job}/history", jobs.history, "List a job's revisions, newest first.", **found),
        _get("/v1/explain/{namespace}/{name}", ExplainHandler(services).show, "Explain a job's placement.", **found),
        _get(
            "/v1/logs/{namespace}/{name}", LogsHandler(services).show, "Read a job's or allocation's logs.",
            **{**found, "query": LogsQuery, "errors": (*_READ, JobNotFound, AllocationNotFound, NodeUnreachable)},
        ),
        _get("/v1/nodes", nodes.ls, "List nodes.", **read),
        _get("/v1/nodes/{node}", nodes.show, "Show a node.", **{**read, "errors": (NodeNotFound,)}),
        *(
            Route(
                method="POST", path=f"/v1/nodes/{{node}}/{action}", handler=handler, summary=summary,
                query=IdempotencyQuery, scope=Scope.OPERATE, returns=dict[str, Any],
                errors=(*_WRITE, NodeNotFound, SessionExpired),
            )
            for action, handler, summary in (
                ("cordon", nodes.cordon, "Mark a node unschedulable."),
                ("drain", nodes.drain, "Move allocations off a node, within their disruption budgets."),
                ("uncordon", nodes.uncordon, "Make a node schedulable again."),
                ("remove", nodes.remove, "Permanently remove a lost node and reschedule its allocations."),
            )
        ),
        *(
            Route(
                method="POST", path=f"/v1/nodes/{{node}}/{action}", handler=handler, summary=summary, body=body,
                query=IdempotencyQuery, scope=Scope.OPERATE, returns=dict[str, Any],
                errors=(*_WRITE, NodeNotFound, SessionExpired),
            )
            for action, handler, body, summary in (
                ("labels", nodes.label, LabelRequest, "Set or remove a node's labels."),
                ("taints", nodes.taint, TaintRequest, "Add or remove a node's taints."),
            )
        ),
        *_namespace_routes(NamespaceHandlers(services), read),
        *_pool_routes(PoolHandlers(services), read),
        _get("/v1/scheduler", ProfileHandlers(services).show, "Show the scheduler profiles.", **read),
        Route(
            method="POST", path="/v1/scheduler", handler=ProfileHandlers(services).choose, body=SetProfileRequest,
            summary="Set the scheduler profile of the cluster or a namespace.",
            scope=Scope.OPERATE, returns=dict[str, Any], errors=_WRITE,
        ),
        *_client_routes(LockHandlers(services), read),
        _get("/v1/members", members.ls, "List the replicas; works without a quorum.", **_plain()),
        *(
            Route(
                method="POST", path=path, handler=handler, summary=summary, body=body,
                scope=Scope.OPERATE, returns=dict[str, Any], errors=(*_WRITE, MembershipRefused),
            )
            for path, handler, body, summary in (
                ("/v1/members", members.add, AddMemberRequest, "Add a replica; it votes once it has caught up."),
                ("/v1/members/transfer", members.transfer, TransferRequest, "Transfer leadership."),
                ("/v1/members/{member}/remove", members.remove, None, "Remove a replica."),
                ("/v1/members/{member}/promote", members.promote, None, "Promote a learner to voter."),
            )
        ),
        _get(
            "/v1/backup", BackupHandler(services).stream, "Download a backup for `skerry restore`.",
            media=MEDIA_BACKUP, stream=True, scope=Scope.OPERATE, errors=(*_READ, SnapshotLate),
        ),
        _get(
            "/v1/events", events.stream, "Stream committed changes as JSON lines.",
            query=EventsQuery, media="application/x-ndjson", stream=True,
        ),
        _get("/v1/trace", trace.ls, "List the trace files on this replica.", **_plain()),
        _get(
            "/v1/trace/{file}", trace.stream, "Download a trace file from ?offset= to its last complete line.",
            query=TraceQuery, media=TRACE_MEDIA_TYPE, stream=True, errors=(TraceNotFound,),
        ),
        _get("/metrics", metrics_text, "Prometheus metrics.", media=CONTENT_TYPE),
        _get("/healthz", healthz, "Liveness check.", returns=dict[str, Any], scope=Scope.PUBLIC),
        _get(
            "/readyz", ReadyHandler(services).show, "Readiness check: the replica knows a leader and is caught up.",
            errors=(NotReady,), **_plain(),
        ),
    ]  # fmt: skip


def _namespace_routes(namespaces: NamespaceHandlers, read: dict[str, Any]) -> list[Route]:
    """Return the routes for namespace quotas and weights."""
    path = "/v1/namespaces/{namespace}"
    change: dict[str, Any] = {
        "method": "POST", "scope": Scope.OPERATE, "returns": dict[str, Any], "errors": _WRITE,
    }  # fmt: skip
    return [
        _get("/v1/namespaces", namespaces.ls, "List namespaces with their quotas and usage.", **read),
        _get(path, namespaces.show, "Show a namespace.", **read),
        Route(path=path, handler=namespaces.set, body=SetNamespaceRequest, summary="Set quotas and weight.", **change),
        Route(path=f"{path}/remove", handler=namespaces.remove, summary="Remove quotas and weight.", **change),
    ]


def _pool_routes(pools: PoolHandlers, read: dict[str, Any]) -> list[Route]:
    """Return the routes for node pools."""
    path = "/v1/pools/{pool}"
    change: dict[str, Any] = {
        "method": "POST", "scope": Scope.OPERATE, "returns": dict[str, Any], "errors": _WRITE,
    }  # fmt: skip
    return [
        _get("/v1/pools", pools.ls, "List node pools with their capacity and allocated resources.", **read),
        _get(path, pools.show, "Show a pool.", **{**read, "errors": (PoolNotFound,)}),
        Route(path=path, handler=pools.set, body=SetPoolRequest, summary="Create or configure a pool.", **change),
        Route(path=f"{path}/remove", handler=pools.remove, summary="Remove a pool's settings.", **change),
    ]


def _client_routes(clients: LockHandlers, read: dict[str, Any]) -> list[Route]:
    """Return the routes for client sessions and locks."""
    change: dict[str, Any] = {
        "method": "POST", "scope": Scope.SUBMIT, "returns": dict[str, Any], "errors": (*_WRITE, SessionExpired),
    }  # fmt: skip
    session, lock = "/v1/sessions/{session}", "/v1/locks/{lock}"
    return [
        Route(path="/v1/sessions", handler=clients.open, body=OpenSessionRequest, summary="Open a client session.",
        **change),
        Route(path=f"{session}/renew", handler=clients.renew, summary="Renew a client session.", **change),
        Route(path=f"{session}/close", handler=clients.close, summary="Close a session, freeing its locks.", **change),
        _get("/v1/locks", clients.ls, "List held locks.", **read),
        _get(lock, clients.show, "Show a lock's holder and queue.", **read),
        Route(
            path=f"{lock}/acquire", handler=clients.acquire, body=AcquireRequest,
            summary="Acquire a lock for a session, or queue for it.", **change,
        ),
        Route(path=f"{lock}/release", handler=clients.release, body=ReleaseRequest, summary="Release a lock.",
        **change),
    ]  # fmt: skip


def _plain() -> dict[str, Any]:
    return {"returns": dict[str, Any]}


def _get(path: str, handler: Any, summary: str, **more: Any) -> Route:
    return Route(method="GET", path=path, handler=handler, summary=summary, **more)


def make_api(
    config: Config, services: Services, events: EventStreamHandler, metrics: Metrics, leader: Callable[[], str | None]
) -> Api:
    """Build the HTTP API that is served on the API port."""
    http = config.http
    seconds = cache(metrics.histogram("api_seconds", "API calls", ("method", "path", "status")).labels)

    def observe(method: str, path: str, status: int, took_s: float) -> None:
        seconds(method, path, status).observe(took_s)

    return Api(
        routes(services, events, metrics, TraceHandlers(Path(config.trace.dir) if config.trace.dir else None)),
        title="Skerry",
        version="1",
        authority=Authorizer({config.security.api_token: Scope.OPERATE}),
        leader=leader,
        statuses=SCHEDULER_STATUSES,
        limits=HttpLimits(
            body_bytes_max=http.body_bytes_max,
            body_timeout_s=http.body_timeout_ms / 1000,
            requests_max=http.requests_max,
        ),
        observe=observe,
    )


def make_streams(config: Config, api: Api, leader: Callable[[], str | None]) -> StreamServer:
    """Build the server that offers the same routes over client streams on the API port."""
    return StreamServer(
        node=config.replica.id,
        serve=stream_handler(api),
        authority=api.authority,
        leader=leader,
        limits=StreamLimits(body_bytes_max=config.http.body_bytes_max),
        statuses=api.statuses,
    )


def api_limits(config: Config) -> ListenLimits:
    """Return the connection limits of the API port."""
    http = config.http
    return ListenLimits(connections_max=http.connections_max, header_timeout_s=http.header_timeout_ms / 1000)
