"""The route table of the API, and the port that serves it.

Owns: paths, their scopes and types.
Must not know: what a handler does.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cluster.errors import BadRequest
from cluster.http import Api, Call, HttpLimits, Route
from cluster.metrics import CONTENT_TYPE, Metrics
from cluster.network import Answer, ListenLimits
from cluster.problems import STATUSES, problem_answer, problem_of
from cluster.security import Authority, Scope
from cluster.settings import Config
from cluster.stream_requests import serving
from cluster.streams import StreamLimits, Streams
from raft.errors import MembershipRefused, NoQuorum, OutcomeUnknown, SkerryError, SnapshotLate, StateDiverged
from scheduler.api.backup import MEDIA as MEDIA_BACKUP
from scheduler.api.backup import Backup
from scheduler.api.clients import AcquireCall, Clients, OpenCall, ReleaseCall
from scheduler.api.events import Events, EventsQuery
from scheduler.api.explain import Explain
from scheduler.api.jobs import Acknowledged, Jobs, JobsQuery, PlanCall, PromoteCall, RollbackCall, StopCall, SubmitCall
from scheduler.api.logs import Logs, LogsQuery
from scheduler.api.members import AddCall, MemberRoutes, TransferCall
from scheduler.api.namespaces import NamespaceCall, Namespaces
from scheduler.api.nodes import LabelCall, Nodes, TaintCall
from scheduler.api.pools import PoolCall, Pools
from scheduler.api.ready import Ready
from scheduler.api.scheduler import ProfileCall, Scheduler
from scheduler.api.services import OnceQuery, ReadQuery, Services
from scheduler.api.status import Status
from scheduler.api.statuses import SCHEDULER_STATUSES
from scheduler.api.trace import MEDIA, TraceFiles, TraceQuery
from scheduler.errors import (
    AllocationNotFound,
    Forgotten,
    JobFileError,
    JobNotFound,
    NeverFits,
    NodeNotFound,
    NodeUnreachable,
    NotReady,
    PoolNotFound,
    TraceNotFound,
)
from scheduler.jobspec import job_schemas

_READ = (NoQuorum,)
_WRITE = (NoQuorum, OutcomeUnknown, BadRequest)
_WITHOUT_STATE = ("/v1/status", "/v1/members", "/v1/trace", "/metrics", "/healthz", "/readyz")
_PING = {"v": 1, "ok": True}


def problem(error: SkerryError, leader: str | None = None) -> Answer:
    """An error as an HTTP answer."""
    return problem_answer(problem_of(error, leader, STATUSES | SCHEDULER_STATUSES))


def routes(services: Services, events: Events, metrics: Metrics, trace: TraceFiles) -> list[Route]:
    """The table; what reads or changes the state is refused while the state here is not to be used."""
    table = _table(services, events, metrics, trace)
    return [route if route.path.startswith(_WITHOUT_STATE) else _guarded(route, services.usable) for route in table]


def _guarded(route: Route, usable: Callable[[], None]) -> Route:
    handler = route.handler

    async def guarded(call: Call) -> Any:
        usable()
        return await handler(call)

    return replace(route, handler=guarded, errors=(*route.errors, StateDiverged))


def _table(services: Services, events: Events, metrics: Metrics, trace: TraceFiles) -> list[Route]:
    jobs, nodes, members = Jobs(services), Nodes(services), MemberRoutes(services.members)
    read: dict[str, Any] = {"query": ReadQuery, "returns": dict[str, Any], "errors": _READ}
    change: dict[str, Any] = {"scope": Scope.SUBMIT, "returns": Acknowledged}

    async def metrics_text(call: Call) -> bytes:
        return metrics.render()

    async def healthz(call: Call) -> dict[str, Any]:
        return _PING

    job = "/v1/jobs/{namespace}/{name}"
    found = {**read, "errors": (*_READ, JobNotFound)}
    return [
        _get("/v1/status", Status(services).show, "How the cluster is; answers without a quorum too.", **_plain()),
        Route(
            method="POST", path="/v1/jobs", handler=jobs.submit, body=SubmitCall, schemas=job_schemas,
            summary="Create or replace a job; acknowledged once durable on a majority.",
            errors=(*_WRITE, JobFileError, NeverFits), **change,
        ),
        Route(
            method="POST", path="/v1/plan", handler=jobs.plan, body=PlanCall, query=ReadQuery, returns=dict[str, Any],
            summary="What submitting a job would do; changes nothing.", errors=(*_READ, JobFileError),
        ),
        _get("/v1/jobs", jobs.ls, "All jobs, or some of them.", **{**read, "query": JobsQuery}),
        _get(job, jobs.show, "One job with its allocations.", **found),
        Route(
            method="POST", path=f"{job}/stop", handler=jobs.stop, body=StopCall, summary="Stop a job.",
            errors=(*_WRITE, JobNotFound), **change,
        ),
        Route(
            method="POST", path=f"{job}/promote", handler=jobs.promote, body=PromoteCall,
            summary="Let a rollout go on past its canaries.", errors=(*_WRITE, JobNotFound), **change,
        ),
        Route(
            method="POST", path=f"{job}/rollback", handler=jobs.rollback, body=RollbackCall,
            summary="Submit an earlier revision of a job again.", errors=(*_WRITE, JobNotFound), **change,
        ),
        _get(f"{job}/history", jobs.history, "The revisions of a job, newest first.", **found),
        _get("/v1/explain/{namespace}/{name}", Explain(services).show, "Why it is where it is, or waits.", **found),
        _get(
            "/v1/logs/{namespace}/{name}", Logs(services).show, "Output of an allocation or a job.",
            **{**found, "query": LogsQuery, "errors": (*_READ, JobNotFound, AllocationNotFound, NodeUnreachable)},
        ),
        _get("/v1/nodes", nodes.ls, "All nodes.", **read),
        _get("/v1/nodes/{node}", nodes.show, "One node with what is on it.", **{**read, "errors": (NodeNotFound,)}),
        *(
            Route(
                method="POST", path=f"/v1/nodes/{{node}}/{word}", handler=handler, summary=summary,
                query=OnceQuery, scope=Scope.OPERATE, returns=dict[str, Any], errors=(*_WRITE, NodeNotFound, Forgotten),
            )
            for word, handler, summary in (
                ("cordon", nodes.cordon, "Take a node out of placement."),
                ("drain", nodes.drain, "Move what runs on a node elsewhere, as far as its jobs allow at a time."),
                ("uncordon", nodes.uncordon, "Take a node back in."),
                ("remove", nodes.remove, "Forget a lost node that never comes back; what waits for it goes elsewhere."),
            )
        ),
        *(
            Route(
                method="POST", path=f"/v1/nodes/{{node}}/{word}", handler=handler, summary=summary, body=body,
                query=OnceQuery, scope=Scope.OPERATE, returns=dict[str, Any], errors=(*_WRITE, NodeNotFound, Forgotten),
            )
            for word, handler, body, summary in (
                ("labels", nodes.label, LabelCall, "Give a node labels, or take given ones back."),
                ("taints", nodes.taint, TaintCall, "Taint a node, or take given taints back."),
            )
        ),
        *_namespace_routes(Namespaces(services), read),
        *_pool_routes(Pools(services), read),
        _get("/v1/scheduler", Scheduler(services).show, "By which profiles nodes are chosen.", **read),
        Route(
            method="POST", path="/v1/scheduler", handler=Scheduler(services).choose, body=ProfileCall,
            summary="Choose a profile for the cluster or a namespace.",
            scope=Scope.OPERATE, returns=dict[str, Any], errors=_WRITE,
        ),
        *_client_routes(Clients(services), read),
        _get("/v1/members", members.ls, "The replicas of the cluster; answers without a quorum too.", **_plain()),
        *(
            Route(
                method="POST", path=path, handler=handler, summary=summary, body=body,
                scope=Scope.OPERATE, returns=dict[str, Any], errors=(*_WRITE, MembershipRefused),
            )
            for path, handler, body, summary in (
                ("/v1/members", members.add, AddCall, "Take a replica in; it learns, then votes."),
                ("/v1/members/transfer", members.transfer, TransferCall, "Hand leadership over."),
                ("/v1/members/{member}/remove", members.remove, None, "Go on without a replica, dead or alive."),
                ("/v1/members/{member}/promote", members.promote, None, "Let a learner vote that was added as one."),
            )
        ),
        _get(
            "/v1/backup", Backup(services).stream, "The whole state as one file, for `skerry restore`.",
            media=MEDIA_BACKUP, stream=True, scope=Scope.OPERATE, errors=(*_READ, SnapshotLate),
        ),
        _get(
            "/v1/events", events.stream, "Committed changes as JSON lines, as they happen.",
            query=EventsQuery, media="application/x-ndjson", stream=True,
        ),
        _get("/v1/trace", trace.ls, "The trace files that this replica can read.", **_plain()),
        _get(
            "/v1/trace/{file}", trace.stream, "One trace file, from ?offset= to its last whole line.",
            query=TraceQuery, media=MEDIA, stream=True, errors=(TraceNotFound,),
        ),
        _get("/metrics", metrics_text, "Prometheus metrics.", media=CONTENT_TYPE),
        _get("/healthz", healthz, "Whether this process serves.", returns=dict[str, Any], scope=Scope.PUBLIC),
        _get(
            "/readyz", Ready(services).show, "Whether this replica knows a leader and has applied what is committed.",
            errors=(NotReady,), **_plain(),
        ),
    ]  # fmt: skip


def _namespace_routes(namespaces: Namespaces, read: dict[str, Any]) -> list[Route]:
    """Quotas and weights."""
    path = "/v1/namespaces/{namespace}"
    change: dict[str, Any] = {
        "method": "POST", "scope": Scope.OPERATE, "returns": dict[str, Any], "errors": _WRITE,
    }  # fmt: skip
    return [
        _get("/v1/namespaces", namespaces.ls, "All namespaces with their quotas, and what they have.", **read),
        _get(path, namespaces.show, "One namespace.", **read),
        Route(path=path, handler=namespaces.set, body=NamespaceCall, summary="Set quotas and weight.", **change),
        Route(path=f"{path}/remove", handler=namespaces.remove, summary="Take back quotas and weight.", **change),
    ]


def _pool_routes(pools: Pools, read: dict[str, Any]) -> list[Route]:
    """How far the nodes of each pool are overcommitted."""
    path = "/v1/pools/{pool}"
    change: dict[str, Any] = {
        "method": "POST", "scope": Scope.OPERATE, "returns": dict[str, Any], "errors": _WRITE,
    }  # fmt: skip
    return [
        _get("/v1/pools", pools.ls, "All pools of nodes, with what they offer and what is booked.", **read),
        _get(path, pools.show, "One pool.", **{**read, "errors": (PoolNotFound,)}),
        Route(path=path, handler=pools.set, body=PoolCall, summary="Make a pool, or set its overcommit.", **change),
        Route(path=f"{path}/remove", handler=pools.remove, summary="Forget what was set for a pool.", **change),
    ]


def _client_routes(clients: Clients, read: dict[str, Any]) -> list[Route]:
    """Client sessions, and the locks that they hold."""
    change: dict[str, Any] = {
        "method": "POST", "scope": Scope.SUBMIT, "returns": dict[str, Any], "errors": (*_WRITE, Forgotten),
    }  # fmt: skip
    session, lock = "/v1/sessions/{session}", "/v1/locks/{lock}"
    return [
        Route(path="/v1/sessions", handler=clients.open, body=OpenCall, summary="Open a client session.", **change),
        Route(path=f"{session}/renew", handler=clients.renew, summary="Prolong a client session.", **change),
        Route(path=f"{session}/close", handler=clients.close, summary="End a session; its locks are free.", **change),
        _get("/v1/locks", clients.ls, "All locks that are held.", **read),
        _get(lock, clients.show, "Who holds a lock, and who waits for it.", **read),
        Route(
            path=f"{lock}/acquire", handler=clients.acquire, body=AcquireCall,
            summary="Take a lock for a session, or wait in line for it.", **change,
        ),
        Route(path=f"{lock}/release", handler=clients.release, body=ReleaseCall, summary="Give it back.", **change),
    ]  # fmt: skip


def _plain() -> dict[str, Any]:
    return {"returns": dict[str, Any]}


def _get(path: str, handler: Any, summary: str, **more: Any) -> Route:
    return Route(method="GET", path=path, handler=handler, summary=summary, **more)


def make_api(
    config: Config, services: Services, events: Events, metrics: Metrics, leader: Callable[[], str | None]
) -> Api:
    """What answers on the API port."""
    http = config.http
    seconds = cache(metrics.histogram("api_seconds", "API calls", ("method", "path", "status")).labels)

    def observe(method: str, path: str, status: int, took_s: float) -> None:
        seconds(method, path, status).observe(took_s)

    return Api(
        routes(services, events, metrics, TraceFiles(Path(config.trace.dir) if config.trace.dir else None)),
        title="Skerry",
        version="1",
        authority=Authority({config.security.api_token: Scope.OPERATE}),
        leader=leader,
        statuses=SCHEDULER_STATUSES,
        limits=HttpLimits(
            body_bytes_max=http.body_bytes_max,
            body_timeout_s=http.body_timeout_ms / 1000,
            requests_max=http.requests_max,
        ),
        observe=observe,
    )


def make_streams(config: Config, api: Api, leader: Callable[[], str | None]) -> Streams:
    """What serves the same table to clients' streams, on the same port."""
    return Streams(
        node=config.replica.id,
        serve=serving(api),
        authority=api.authority,
        leader=leader,
        limits=StreamLimits(body_bytes_max=config.http.body_bytes_max),
        statuses=api.statuses,
    )


def api_limits(config: Config) -> ListenLimits:
    """Bounds of the API port."""
    http = config.http
    return ListenLimits(connections_max=http.connections_max, header_timeout_s=http.header_timeout_ms / 1000)
