"""The API's route table, the HTTP status of each scheduler error code, and the setup of the API server."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cluster.auth import Authorizer, Permission, Reach, Scope
from cluster.config.settings import Config
from cluster.errors import NotFound, SkerryError
from cluster.http.problems import STATUSES, problem_of, problem_response
from cluster.http.server import Api, Call, HttpLimits, Route
from cluster.http.tenants import Tenants
from cluster.net.interfaces import ListenLimits, Response
from cluster.telemetry.audit import AuditQuery
from cluster.telemetry.metrics import CONTENT_TYPE, Metrics, render_families
from raft.errors import SnapshotLate, StateDiverged
from scheduler.api.common import (
    ListQuery,
    NamespaceListQuery,
    PageQuery,
    Services,
)
from scheduler.api.endpoints.applications import ApplicationHandlers, ApplyRequest, RemoveApplicationRequest
from scheduler.api.endpoints.backup import BACKUP_MEDIA_TYPE, BackupHandler
from scheduler.api.endpoints.catalog import (
    CatalogHandlers,
    CatalogQuery,
    NamespaceQuery,
    NetworkPolicyHandlers,
    RouteHandlers,
)
from scheduler.api.endpoints.events import NDJSON, EventsQuery, EventStreamHandler
from scheduler.api.endpoints.exec import ExecHandler
from scheduler.api.endpoints.exports import ExportHandlers
from scheduler.api.endpoints.failing_jobs import FailingJobsHandler, failing_job_metrics, survey_jobs
from scheduler.api.endpoints.jobs import (
    DryRunRequest,
    JobHandlers,
    JobQuery,
    JobsQuery,
    PromoteRequest,
    RecoverRequest,
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
    StopRequest,
    SubmitRequest,
)
from scheduler.api.endpoints.locks import AcquireRequest, LockHandlers, OpenSessionRequest, ReleaseRequest
from scheduler.api.endpoints.logs import LogsHandler, LogsQuery
from scheduler.api.endpoints.members import AddMemberRequest, MemberHandlers, TransferRequest
from scheduler.api.endpoints.namespaces import NamespaceHandlers, SetNamespaceRequest
from scheduler.api.endpoints.nodes import (
    DrainQuery,
    LabelRequest,
    MigrateRequest,
    MigrationHandlers,
    NodeHandlers,
    NodeProbeRequest,
    TaintRequest,
)
from scheduler.api.endpoints.pools import PoolHandlers, SetPoolRequest
from scheduler.api.endpoints.profiles import ProfileHandlers, SetProfileRequest
from scheduler.api.endpoints.status import StatusHandler, StatusQuery
from scheduler.api.endpoints.trace import TRACE_MEDIA_TYPE, TraceHandlers, TraceQuery
from scheduler.api.endpoints.transactions import AtomicRequest, AtQuery, TransactionHandlers
from scheduler.api.endpoints.usage import NodeMetricsQuery, UsageQuery
from scheduler.api.endpoints.volumes import VolumeHandlers, VolumeQuery
from scheduler.api.provisional import ForkDispatcher
from scheduler.api.route_templates import (
    READ_ERRORS,
    WRITE_ERRORS,
    download,
    edit,
    get,
    listing,
    read,
    read_fork,
    read_job,
    submit,
    write,
    write_member,
    write_node,
    write_session,
)
from scheduler.api.security.access import acting_on_job, hide_others_in_error
from scheduler.api.security.identities import CreateJoinTokenRequest, IdentityHandlers, RevokeCertificateRequest
from scheduler.api.security.secrets import ObjectHandlers, PutObjectRequest, RemoveObjectRequest
from scheduler.api.security.tokens import CreateTokenRequest, StoredTokens, TokenHandlers
from scheduler.errors import (
    AllocationNotFound,
    ApplicationNotFound,
    ExecFailed,
    JobFileError,
    JobNotFound,
    LockNameError,
    NetworkPolicyInvalid,
    NetworkPolicyNotFound,
    NeverFits,
    NodeNotFound,
    NodeUnreachable,
    NotReady,
    ObjectImmutable,
    ObjectNotFound,
    PoolNotFound,
    RouteInvalid,
    RouteNotFound,
    SecretsKeyError,
    ServiceNotFound,
    TimestampInFuture,
    TimestampTooOld,
    TokenNotFound,
    TraceNotFound,
)
from scheduler.jobspec.routes import RouteDocument, route_schemas
from scheduler.jobspec.schema import job_schemas
from scheduler.model.agent_protocol import ExecStart, ExecStep
from scheduler.model.limits import APPLY_BYTES_MAX
from scheduler.model.networking.catalog import NetworkPolicySpec, ServiceSpec
from scheduler.model.responses.applications import ApplicationList, ApplicationResponse, ApplyResponse
from scheduler.model.responses.catalog import CatalogResponse, PrometheusTargetGroup, TraefikConfig
from scheduler.model.responses.events import EventLine
from scheduler.model.responses.explain import Explanation
from scheduler.model.responses.jobs import (
    AllocationPage,
    AtomicResponse,
    JobAtTime,
    JobDetail,
    JobHistory,
    JobList,
    JobPurgeResponse,
    JobSpecification,
)
from scheduler.model.responses.locks import (
    AcquireResponse,
    LockList,
    LockResponse,
    ReleaseResponse,
    SessionClosedResponse,
    SessionOpenedResponse,
    SessionRenewedResponse,
)
from scheduler.model.responses.logs import ExecOutput, LogPage
from scheduler.model.responses.members import MemberChangeResponse, MemberList, TransferResponse
from scheduler.model.responses.migrations import MigrationBegunResponse, MigrationList
from scheduler.model.responses.namespaces import NamespaceList, NamespaceResponse, NamespaceWriteResponse
from scheduler.model.responses.nodes import NodeList, NodeProbeResponse, NodeResponse
from scheduler.model.responses.plan import JobPlan
from scheduler.model.responses.pools import PoolList, PoolResponse, PoolWriteResponse
from scheduler.model.responses.profiles import ProfileWriteResponse, SchedulerResponse
from scheduler.model.responses.secrets import (
    ObjectList,
    ObjectPutResponse,
    ObjectRemovedResponse,
    ObjectResponse,
    ObjectValuesResponse,
)
from scheduler.model.responses.services import (
    NetworkPolicyList,
    NetworkPolicyResponse,
    NetworkPolicyWriteResponse,
    RouteList,
    RouteResponse,
    RouteWriteResponse,
    ServiceList,
    ServiceResponse,
    ServiceWriteResponse,
)
from scheduler.model.responses.status import (
    FailingJobsResponse,
    LivenessResponse,
    ReadinessResponse,
    StatusResponse,
    TraceFileList,
)
from scheduler.model.responses.tokens import (
    AuditResponse,
    CertificateRevokedResponse,
    JoinTokenCreatedResponse,
    JoinTokenList,
    TokenCreatedResponse,
    TokenList,
    TokenRevokedResponse,
    WhoamiResponse,
)
from scheduler.model.responses.usage import UsageResponse
from scheduler.model.responses.volumes import VolumeList, VolumeWriteResponse
from scheduler.model.secrets import CONFIG_MAP, SECRET, Kind
from scheduler.replication.health import LEADER

SCHEDULER_STATUSES: dict[str, int] = {
    "bad-job": 422,
    "never-fits": 422,
    "dependency-cycle": 422,
    "bad-job-change": 409,
    "over-limit": 422,
    "over-quota": 422,
    "bad-quota": 422,
    "isolation-too-weak": 422,
    "too-many-namespaces": 429,
    "no-such-job": 404,
    "no-such-version": 404,
    "no-such-node": 404,
    "no-such-pool": 404,
    "no-such-object": 404,
    "in-use": 409,
    "immutable": 409,
    "secrets-key": 409,
    "no-such-service": 404,
    "selected-too-often": 409,
    "bad-route": 422,
    "no-such-route": 404,
    "bad-network-policy": 422,
    "no-such-network-policy": 404,
    "host-taken": 409,
    "hosts-required": 403,
    "port-taken": 409,
    "no-such-application": 404,
    "application-changed": 409,
    "not-owned": 409,
    "partly-applied": 409,
    "no-such-volume": 404,
    "volume-in-use": 409,
    "no-such-token": 404,
    "no-such-join-token": 404,
    "too-many-join-tokens": 429,
    "no-such-allocation": 404,
    "exec-failed": 409,
    "cannot-migrate": 409,
    "migration-busy": 409,
    "destination-refused": 409,
    "no-such-trace": 404,
    "version-conflict": 409,
    "clock-uncertain": 503,
    "log-reverted": 503,
    "timestamp-too-old": 410,
    "timestamp-in-future": 422,
    "upgrading": 503,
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
    "journal-full": 429,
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

_WITHOUT_STATE = (
    "/v1/status",
    "/v1/members",
    "/v1/trace",
    "/v1/audit",
    "/v1/whoami",
    "/metrics",
    "/healthz",
    "/readyz",
)


def problem(error: SkerryError, leader: str | None = None) -> Response:
    """Convert an error to an HTTP problem response."""
    return problem_response(problem_of(error, leader, STATUSES | SCHEDULER_STATUSES))


def routes(
    services: Services,
    events: EventStreamHandler,
    metrics: Metrics,
    trace: TraceHandlers,
    feature_routes: Sequence[Route],
) -> list[Route]:
    """Return all routes. Those that use the replicated state fail while this replica's state has diverged."""
    table = [*_table(services, events, metrics, trace), *feature_routes]
    return [route if route.path.startswith(_WITHOUT_STATE) else _guarded(route, services) for route in table]


def _guarded(route: Route, services: Services) -> Route:
    handler = route.handler

    async def guarded(call: Call) -> Any:
        services.check_usable()
        try:
            return await handler(call)
        except SkerryError as error:
            hide_others_in_error(call.caller, services.state.store, error)
            raise

    return replace(route, handler=guarded, errors=(*route.errors, StateDiverged))


def _table(services: Services, events: EventStreamHandler, metrics: Metrics, trace: TraceHandlers) -> list[Route]:
    jobs, nodes, members = JobHandlers(services), NodeHandlers(services), MemberHandlers(services.members)
    namespaces, pools, profiles = NamespaceHandlers(services), PoolHandlers(services), ProfileHandlers(services)
    volumes = VolumeHandlers(services)
    applications, application = ApplicationHandlers(services), "/v1/applications/{namespace}/{name}"
    transactions = TransactionHandlers(services)
    identities, tokens = IdentityHandlers(services), TokenHandlers(services)
    locks, status = LockHandlers(services), StatusHandler(services)
    job, node, member = "/v1/jobs/{namespace}/{name}", "/v1/nodes/{node}", "/v1/members/{member}"
    namespace, pool = "/v1/namespaces/{namespace}", "/v1/pools/{pool}"
    catalog, service = CatalogHandlers(services), "/v1/services/{namespace}/{name}"
    http_routes, http_route = RouteHandlers(services), "/v1/routes/{namespace}/{name}"
    policies, policy = NetworkPolicyHandlers(services), "/v1/network-policies/{namespace}/{name}"
    migrations, migration = MigrationHandlers(services), "/v1/migrations/{namespace}/{name}"
    exports = ExportHandlers(services)
    exec_path = "/v1/exec/{namespace}/{name}/{session}"
    session, lock = "/v1/sessions/{session}", "/v1/locks/{lock}"

    fork = ForkDispatcher(services)

    def write_job(path: str, handler: Any, summary: str, **options: Any) -> Route:
        """Declare a route that acts on an existing job, and therefore needs the permissions that the job uses."""
        return submit(path, acting_on_job(handler, services.state), summary, **options)

    exec_route = partial(
        write_job,
        handler=ExecHandler(services).relay,
        permissions=(Permission.EXEC,),
        returns=ExecOutput,
        errors=(*READ_ERRORS, AllocationNotFound, NodeUnreachable, ExecFailed),
    )

    def object_routes(kind: Kind) -> list[Route]:
        objects, noun = ObjectHandlers(services, kind), kind.replace("-", " ")
        one = f"/v1/{kind}s/{{namespace}}/{{name}}"
        key_errors = (SecretsKeyError,) if kind == SECRET else ()
        permissions = (Permission.SECRETS,) if kind == SECRET else ()
        return [
            listing(
                f"/v1/{kind}s",
                objects.ls,
                f"List {noun}s without their values.",
                query=NamespaceListQuery,
                returns=ObjectList,
            ),
            read(
                one,
                objects.show,
                f"Show a {noun} without its values.",
                errors=(*READ_ERRORS, ObjectNotFound),
                returns=ObjectResponse,
            ),
            read(
                f"{one}/values",
                objects.values,
                f"Read the values of a {noun}.",
                permissions=permissions,
                audited=kind == SECRET,
                errors=(*READ_ERRORS, ObjectNotFound, *key_errors),
                returns=ObjectValuesResponse,
            ),
            write(
                one,
                objects.put,
                f"Create a {noun}, or replace all its values.",
                scope=Scope.SUBMIT,
                permissions=permissions,
                body=PutObjectRequest,
                errors=(*WRITE_ERRORS, ObjectImmutable, *key_errors),
                returns=ObjectPutResponse,
            ),
            write(
                f"{one}/remove",
                objects.remove,
                f"Remove a {noun}.",
                scope=Scope.SUBMIT,
                permissions=permissions,
                body=RemoveObjectRequest,
                errors=(*WRITE_ERRORS, ObjectNotFound),
                returns=ObjectRemovedResponse,
            ),
        ]

    async def metrics_text(call: Call) -> bytes:
        if services.health.own().role != LEADER:  # only the leader exports metrics about the whole cluster
            return metrics.render()
        failing = await survey_jobs(services.state, services.wall_ms())
        return metrics.render() + render_families(failing_job_metrics(failing))

    async def healthz(call: Call) -> LivenessResponse:
        return LivenessResponse(ok=True)

    return [
        get(
            "/v1/status",
            status.show,
            "Show cluster health; works without a quorum.",
            query=StatusQuery,
            returns=StatusResponse,
        ),
        listing(
            "/v1/failing-jobs",
            FailingJobsHandler(services).show,
            "List the services without a ready allocation, and the stalled rollouts.",
            returns=FailingJobsResponse,
        ),
        edit(
            "/v1/jobs",
            fork.write(lambda view: JobHandlers(view).submit),
            "Create or replace a job; acknowledged once durable on a majority, unless it is provisional.",
            reach=Reach.HANDLER,
            body=SubmitRequest,
            schemas=job_schemas,
            errors=(*WRITE_ERRORS, JobFileError, NeverFits),
        ),
        submit(
            "/v1/jobs/atomic",
            transactions.submit_all,
            "Create or replace several jobs: all of them, or none.",
            reach=Reach.HANDLER,
            body=AtomicRequest,
            returns=AtomicResponse,
            errors=(*WRITE_ERRORS, JobFileError, NeverFits),
        ),
        read(
            "/v1/plan",
            jobs.plan,
            "Dry-run a job submission.",
            method="POST",
            reach=Reach.HANDLER,
            body=DryRunRequest,
            returns=JobPlan,
            errors=(*READ_ERRORS, JobFileError),
        ),
        listing(
            "/v1/jobs", fork.listing(lambda view: JobHandlers(view).ls), "List jobs.", query=JobsQuery, returns=JobList
        ),
        read_job(
            job,
            fork.read(lambda view: JobHandlers(view).show),
            "Show a job and its allocations.",
            query=JobQuery,
            returns=JobDetail | AllocationPage,
        ),
        edit(f"{job}/stop", fork.write(lambda view: JobHandlers(view).stop), "Stop a job.", body=StopRequest),
        write_job(
            f"{job}/purge",
            jobs.purge,
            "Remove a finished job now, with its revisions, request IDs and containers' files.",
            errors=WRITE_ERRORS,
            returns=JobPurgeResponse,
        ),
        edit(
            f"{job}/scale",
            acting_on_job(fork.write(lambda view: JobHandlers(view).scale), services.state),
            "Change a job's number of replicas.",
            body=ScaleRequest,
        ),
        read(
            f"{job}/version",
            transactions.show_at,
            "Show the version that a job had at a timestamp.",
            query=AtQuery,
            returns=JobAtTime,
            errors=(*READ_ERRORS, JobNotFound, TimestampTooOld, TimestampInFuture),
        ),
        write_job(f"{job}/restart", jobs.restart, "Replace a job's allocations by its strategy.", body=RestartRequest),
        write_job(f"{job}/promote", jobs.promote, "Promote a rollout's canaries.", body=PromoteRequest),
        write_job(f"{job}/rollback", jobs.rollback, "Roll a job back to an earlier revision.", body=RollbackRequest),
        submit(f"{job}/recover", jobs.recover, "Submit a provisional edit that lost in a merge.", body=RecoverRequest),
        read_fork(
            f"{job}/specification",
            fork.read(lambda view: JobHandlers(view).specification),
            "Get the current version of a job as a job file.",
            returns=JobSpecification,
        ),
        read_fork(
            f"{job}/history",
            fork.read(lambda view: JobHandlers(view).history),
            "List a job's revisions and merge decisions, newest first.",
            returns=JobHistory,
        ),
        read_fork(
            "/v1/explain/{namespace}/{name}",
            fork.read(lambda view: JobHandlers(view).explain),
            "Explain a job's placement.",
            returns=Explanation,
        ),
        read(
            "/v1/logs/{namespace}/{name}",
            fork.read(lambda view: LogsHandler(view).show),
            "Read a job's or allocation's logs.",
            query=LogsQuery,
            returns=LogPage,
            errors=(*READ_ERRORS, JobNotFound, AllocationNotFound, NodeUnreachable),
        ),
        exec_route(exec_path, summary="Start a command in an allocation.", body=ExecStart),
        exec_route(f"{exec_path}/io", summary="Exchange a command's input and output.", audited=False, body=ExecStep),
        write(
            "/v1/apply",
            applications.apply,
            "Create or replace several objects, and prune their application. All are checked before the first change.",
            scope=Scope.SUBMIT,
            reach=Reach.HANDLER,
            body=ApplyRequest,
            body_bytes_max=APPLY_BYTES_MAX,
            errors=(
                *WRITE_ERRORS,
                JobFileError,
                NeverFits,
                RouteInvalid,
                NetworkPolicyInvalid,
                ObjectImmutable,
                SecretsKeyError,
            ),
            returns=ApplyResponse,
        ),
        listing(
            "/v1/applications",
            applications.list_all,
            "List applications.",
            query=NamespaceListQuery,
            returns=ApplicationList,
        ),
        read(
            application,
            applications.show_members,
            "Show an application and its members.",
            query=PageQuery,
            errors=(*READ_ERRORS, ApplicationNotFound),
            returns=ApplicationResponse,
        ),
        write(
            f"{application}/remove",
            applications.remove,
            "Remove an application's members, except those that are in use.",
            scope=Scope.SUBMIT,
            body=RemoveApplicationRequest,
            returns=ApplyResponse,
        ),
        listing("/v1/services", catalog.ls, "List services.", query=NamespaceListQuery, returns=ServiceList),
        read(
            service,
            catalog.show,
            "Show a service and its endpoints.",
            query=PageQuery,
            errors=(*READ_ERRORS, ServiceNotFound),
            returns=ServiceResponse,
        ),
        write(
            service,
            catalog.put,
            "Create or replace a selector service.",
            method="PUT",
            scope=Scope.SUBMIT,
            body=ServiceSpec,
            returns=ServiceWriteResponse,
        ),
        write(
            service,
            catalog.remove,
            "Remove a selector service.",
            method="DELETE",
            scope=Scope.SUBMIT,
            returns=ServiceWriteResponse,
        ),
        listing("/v1/routes", http_routes.ls, "List HTTP routes.", query=NamespaceListQuery, returns=RouteList),
        read(
            http_route,
            http_routes.show,
            "Show an HTTP route and its backends.",
            errors=(*READ_ERRORS, RouteNotFound),
            returns=RouteResponse,
        ),
        write(
            http_route,
            http_routes.put,
            "Create or replace an HTTP route.",
            method="PUT",
            scope=Scope.SUBMIT,
            body=RouteDocument,
            schemas=route_schemas,
            errors=(*WRITE_ERRORS, RouteInvalid),
            returns=RouteWriteResponse,
        ),
        write(
            http_route,
            http_routes.remove,
            "Remove an HTTP route.",
            method="DELETE",
            scope=Scope.SUBMIT,
            returns=RouteWriteResponse,
        ),
        listing(
            "/v1/network-policies",
            policies.ls,
            "List network policies.",
            query=NamespaceListQuery,
            returns=NetworkPolicyList,
        ),
        read(
            policy,
            policies.show,
            "Show a network policy.",
            errors=(*READ_ERRORS, NetworkPolicyNotFound),
            returns=NetworkPolicyResponse,
        ),
        write(
            policy,
            policies.put,
            "Create or replace a network policy.",
            method="PUT",
            scope=Scope.SUBMIT,
            body=NetworkPolicySpec,
            errors=(*WRITE_ERRORS, NetworkPolicyInvalid),
            returns=NetworkPolicyWriteResponse,
        ),
        write(
            policy,
            policies.remove,
            "Remove a network policy.",
            method="DELETE",
            scope=Scope.SUBMIT,
            returns=NetworkPolicyWriteResponse,
        ),
        read(
            "/v1/catalog",
            catalog.watch,
            "Get the service catalog, or wait for it to change.",
            query=CatalogQuery,
            returns=CatalogResponse,
        ),
        listing(
            "/v1/catalog/traefik",
            exports.traefik,
            "Export routes for Traefik.",
            query=NamespaceQuery,
            returns=TraefikConfig,
        ),
        listing(
            "/v1/catalog/prometheus",
            exports.prometheus,
            "Export endpoints for Prometheus' service discovery.",
            query=NamespaceQuery,
            returns=list[PrometheusTargetGroup],
        ),
        get(
            "/v1/usage",
            services.usage.show,
            "Show the CPU and memory that nodes and allocations use now.",
            reach=Reach.HANDLER,
            query=UsageQuery,
            returns=UsageResponse,
        ),
        read("/v1/nodes", nodes.ls, "List nodes.", query=ListQuery, returns=NodeList),
        read(node, nodes.show, "Show a node.", query=PageQuery, errors=(NodeNotFound,), returns=NodeResponse),
        get(
            f"{node}/probe",
            nodes.probe,
            "Have a node ping other nodes through the workload network.",
            method="POST",
            scope=Scope.OPERATE,
            body=NodeProbeRequest,
            returns=NodeProbeResponse,
            errors=(*READ_ERRORS, NodeNotFound, NodeUnreachable),
        ),
        write_node(f"{node}/cordon", nodes.cordon, "Mark a node unschedulable."),
        write_node(
            f"{node}/drain",
            nodes.drain,
            "Move allocations off a node, within their disruption budgets.",
            query=DrainQuery,
            codes=("cannot-migrate", "migration-busy"),
        ),
        write_node(f"{node}/uncordon", nodes.uncordon, "Make a node schedulable again."),
        write_node(f"{node}/remove", nodes.remove, "Permanently remove a lost node and reschedule its allocations."),
        write_node(f"{node}/labels", nodes.label, "Set or remove a node's labels.", body=LabelRequest),
        write_node(f"{node}/taints", nodes.taint, "Add or remove a node's taints.", body=TaintRequest),
        listing(
            "/v1/namespaces",
            namespaces.ls,
            "List namespaces with their quotas and usage.",
            query=ListQuery,
            returns=NamespaceList,
        ),
        read(namespace, namespaces.show, "Show a namespace.", returns=NamespaceResponse),
        write(
            namespace,
            namespaces.set,
            "Change its settings.",
            reach=Reach.CLUSTER,
            body=SetNamespaceRequest,
            returns=NamespaceWriteResponse,
        ),
        write(
            f"{namespace}/remove",
            namespaces.remove,
            "Remove quotas and weight.",
            reach=Reach.CLUSTER,
            returns=NamespaceWriteResponse,
        ),
        *object_routes(SECRET),
        *object_routes(CONFIG_MAP),
        read(migration, migrations.ls, "List the recent migrations of an allocation or a job.", returns=MigrationList),
        write(
            migration,
            acting_on_job(migrations.begin, services.state),
            "Begin to migrate an allocation to another node.",
            body=MigrateRequest,
            returns=MigrationBegunResponse,
            errors=(*WRITE_ERRORS, AllocationNotFound),
        ),
        listing("/v1/volumes", volumes.ls, "List local volumes.", query=NamespaceListQuery, returns=VolumeList),
        write(
            "/v1/volumes/{namespace}/{name}/remove",
            volumes.remove,
            "Remove a local volume and its data.",
            query=VolumeQuery,
            returns=VolumeWriteResponse,
        ),
        write(
            "/v1/volumes/{namespace}/{name}/adopt",
            volumes.adopt,
            "Adopt an unknown volume.",
            query=VolumeQuery,
            returns=VolumeWriteResponse,
        ),
        read(
            "/v1/pools",
            pools.ls,
            "List node pools with their capacity and allocated resources.",
            query=ListQuery,
            returns=PoolList,
        ),
        read(pool, pools.show, "Show a pool.", errors=(PoolNotFound,), returns=PoolResponse),
        write(pool, pools.set, "Create or configure a pool.", body=SetPoolRequest, returns=PoolWriteResponse),
        write(f"{pool}/remove", pools.remove, "Remove a pool's settings.", returns=PoolWriteResponse),
        read("/v1/scheduler", profiles.show, "Show the scheduler profiles.", returns=SchedulerResponse),
        write(
            "/v1/scheduler",
            profiles.choose,
            "Set the scheduler profile of the cluster or a namespace.",
            body=SetProfileRequest,
            returns=ProfileWriteResponse,
        ),
        write_session(
            "/v1/sessions", locks.open, "Open a client session.", body=OpenSessionRequest, returns=SessionOpenedResponse
        ),
        write_session(
            f"{session}/renew", locks.renew, "Renew a client session.", audited=False, returns=SessionRenewedResponse
        ),
        write_session(
            f"{session}/close", locks.close, "Close a session, freeing its locks.", returns=SessionClosedResponse
        ),
        read("/v1/locks", locks.ls, "List held locks.", query=ListQuery, returns=LockList),
        read(
            lock,
            locks.show,
            "Show a lock's holder and queue.",
            errors=(*READ_ERRORS, LockNameError),
            returns=LockResponse,
        ),
        write_session(
            f"{lock}/acquire",
            locks.acquire,
            "Acquire a lock for a session, or queue for it.",
            body=AcquireRequest,
            returns=AcquireResponse,
        ),
        write_session(
            f"{lock}/release", locks.release, "Release a lock.", body=ReleaseRequest, returns=ReleaseResponse
        ),
        get(
            "/v1/whoami", tokens.whoami, "Show what the caller's token allows.", reach=Reach.ANY, returns=WhoamiResponse
        ),
        listing("/v1/tokens", tokens.ls, "List the API tokens.", scope=Scope.OPERATE, returns=TokenList),
        write(
            "/v1/tokens",
            tokens.create,
            "Create an API token.",
            reach=Reach.HANDLER,
            body=CreateTokenRequest,
            returns=TokenCreatedResponse,
        ),
        write(
            "/v1/tokens/{id}/revoke",
            tokens.revoke,
            "Revoke an API token and those created with it.",
            reach=Reach.HANDLER,
            errors=(*WRITE_ERRORS, TokenNotFound),
            returns=TokenRevokedResponse,
        ),
        get(
            "/v1/audit",
            services.audit.show,
            "Read the audit logs of all replicas; works without a quorum.",
            scope=Scope.OPERATE,
            query=AuditQuery,
            returns=AuditResponse,
        ),
        read("/v1/join-tokens", identities.ls, "List the join tokens.", scope=Scope.OPERATE, returns=JoinTokenList),
        write(
            "/v1/join-tokens",
            identities.create,
            "Create a join token. One for a replica needs the bootstrap token.",
            permissions=tuple(Permission),
            body=CreateJoinTokenRequest,  # a node controls the workloads that it gets
            returns=JoinTokenCreatedResponse,
        ),
        write(
            "/v1/join-tokens/{id}/revoke", identities.revoke_token, "Revoke a join token.", returns=TokenRevokedResponse
        ),
        write(
            "/v1/certificates/revoke",
            identities.revoke_certificate,
            "Revoke the certificate of a node or replica.",
            body=RevokeCertificateRequest,
            errors=(*WRITE_ERRORS, NotFound),
            returns=CertificateRevokedResponse,
        ),
        get("/v1/members", members.ls, "List the replicas; works without a quorum.", returns=MemberList),
        write_member(
            "/v1/members",
            members.add,
            "Add a replica; it votes once it has caught up.",
            scope=Scope.ADMIN,
            body=AddMemberRequest,
            returns=MemberChangeResponse,
        ),
        write_member(
            "/v1/members/transfer",
            members.transfer,
            "Transfer leadership.",
            body=TransferRequest,
            returns=TransferResponse,
        ),
        write_member(f"{member}/remove", members.remove, "Remove a replica.", returns=MemberChangeResponse),
        write_member(f"{member}/promote", members.promote, "Promote a learner to voter.", returns=MemberChangeResponse),
        download(
            "/v1/backup",
            BackupHandler(services).stream,
            "Download a backup for `skerry restore`.",
            media=BACKUP_MEDIA_TYPE,
            scope=Scope.OPERATE,
            permissions=(Permission.SECRETS,),
            audited=True,
            errors=(*READ_ERRORS, SnapshotLate),
        ),
        download(
            "/v1/events",
            events.stream,
            "Stream committed changes as JSON lines.",
            reach=Reach.HANDLER,
            query=EventsQuery,
            returns=EventLine,
            media=NDJSON,
        ),
        get("/v1/trace", trace.ls, "List the trace files on this replica.", returns=TraceFileList),
        download(
            "/v1/trace/{file}",
            trace.stream,
            "Download a trace file from ?offset= to its last complete line.",
            scope=Scope.SUBMIT,  # hidden values can be computed from the checksums of log entries
            query=TraceQuery,
            media=TRACE_MEDIA_TYPE,
            errors=(TraceNotFound,),
        ),
        get("/metrics", metrics_text, "Prometheus metrics.", media=CONTENT_TYPE),
        get(
            "/metrics/nodes",
            services.usage.metrics,
            "Prometheus metrics of the nodes connected to this replica.",
            query=NodeMetricsQuery,
            media=CONTENT_TYPE,
        ),
        get("/healthz", healthz, "Liveness check.", scope=Scope.PUBLIC, returns=LivenessResponse),
        get(
            "/readyz",
            status.ready,
            "Readiness check: the replica reaches a leader and makes progress.",
            reach=Reach.ANY,
            errors=(NotReady,),
            returns=ReadinessResponse,
        ),
    ]


def make_api(
    config: Config,
    services: Services,
    events: EventStreamHandler,
    metrics: Metrics,
    leader: Callable[[], str | None],
    tenants: Tenants,
    feature_routes: Sequence[Route],
    feature_statuses: Mapping[str, int],
) -> Api:
    """Build the HTTP API that is served on the API port."""
    http = config.http
    seconds = cache(metrics.histogram("api_seconds", "API calls", ("method", "path", "status")).labels)

    def observe(method: str, path: str, status: int, took_s: float) -> None:
        seconds(method, path, status).observe(took_s)

    return Api(
        routes(
            services,
            events,
            metrics,
            TraceHandlers(Path(config.trace.dir) if config.trace.dir else None),
            feature_routes,
        ),
        title="Skerry",
        version="1",
        authorizer=Authorizer({config.security.api_token: Scope.ADMIN}, StoredTokens(services), services.audit.log.add),
        leader=leader,
        statuses={**SCHEDULER_STATUSES, **feature_statuses},
        limits=HttpLimits(
            body_bytes_max=http.body_bytes_max,
            body_timeout_s=http.body_timeout_ms / 1000,
            requests_max=http.requests_max,
        ),
        observe=observe,
        tenants=tenants,
    )


def api_limits(config: Config) -> ListenLimits:
    """Return the connection limits of the API port."""
    http = config.http
    return ListenLimits(
        connections_max=http.connections_max, header_timeout_s=http.header_timeout_ms / 1000, pace_anonymous=True
    )
