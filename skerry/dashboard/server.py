"""The dashboard's HTTP server: access control, static files, and the API that the pages call."""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from importlib import resources
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar
from urllib.parse import quote, urlencode

import msgspec
import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from chaos.backends.live import Cluster, heal_everything, open_backend
from chaos.backends.protocols import ApiResponse, LiveBackend
from chaos.errors import ResponseInvalid, SelectorUnresolved
from chaos.faults.steps import Step
from chaos.trace.clients.load_jobs import is_load_job
from chaos.trace.events import FLUSH_MS
from cluster.auth import ISSUED_PREFIX
from cluster.errors import SkerryError
from cluster.http.problems import PROBLEM_TYPE, problem_of
from cluster.net.aiohttp_internals import AppRunner
from cluster.serialization.encoding import without_defaults
from scheduler.jobspec.resolve import parse_job
from scheduler.model.redaction import PLACEHOLDER
from scheduler.model.responses.base import Response
from scheduler.model.responses.jobs import JobDetail, JobList, JobSpecification
from scheduler.model.responses.usage import UsageResponse
from skerry.client.transport import new_request_id
from skerry.dashboard.manual import (
    BackgroundLoad,
    FaultForms,
    Injected,
    LoadStatus,
    ManualFaults,
    fault_forms,
    scenario_text,
)
from skerry.dashboard.monitor import Monitor, ring_view
from skerry.dashboard.runs import (
    Library,
    ResultSummary,
    RunProgress,
    RunSummary,
    ScenarioRunner,
    SearchRequest,
    SearchSummary,
)
from skerry.dashboard.views import ClusterView, NetworkView, RingView
from skerry.dashboard.workloads import (
    RUN_ID,
    EventList,
    JobFile,
    JobsPage,
    JobWithSides,
    UsageSample,
    application_jobs,
    job_file,
    list_jobs,
    select_events,
    total_usage,
    with_application,
)
from skerry.errors import ApiError, DashboardConflict, DashboardError, DashboardNotFound, Unreachable, UsageError
from skerry.tokens import login_token, matches, sign

BODY_BYTES_MAX = 512 << 10
BODY_TIMEOUT_S = 10.0
RATE_MAX = 1000
MEASURED_MAX = 1000
"""How many of a job's allocations are summed for its charts."""
CONNECT_RETRY_S = 1.0
LOOPBACK_NAMES = ("localhost", "127.0.0.1", "[::1]")

_PAGE_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; frame-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
)
_REPORT_POLICY = (
    "sandbox allow-scripts; default-src 'none'; script-src 'unsafe-inline' data:; style-src 'unsafe-inline'; "
    "img-src data:; frame-ancestors 'self'"
)
"""A report is a file that another program wrote. The sandbox gives it its own origin, so it cannot read the token."""
_HEADERS = {
    "Content-Security-Policy": _PAGE_POLICY,
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_PICTURE = "/chaos/report/picture"
"""The pages import the picture by its relative path in the source tree, which a browser resolves to this."""
_CONTENT_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_STATUSES = {
    SelectorUnresolved.code: 400,
    DashboardNotFound.code: 404,
    DashboardConflict.code: 409,
    DashboardError.code: 500,
    ResponseInvalid.code: 502,
}
_NAME = "[a-z0-9][a-z0-9-]*"
_NODE = f"/api/nodes/{{node:{_NAME}}}"
_JOB = f"/api/jobs/{{job:{_NAME}/{_NAME}}}"
_APPLICATION = f"/api/applications/{{application:{_NAME}/{_NAME}|{RUN_ID}}}"
_READ_PARAMETERS = ("container", "cursor", "limit", "next_token", "prefix", "previous", "state")

T = TypeVar("T")
Summary = TypeVar("Summary", bound=ResultSummary)
RECORDED_BEFORE_S = 2.0
"""How long before its load or first fault the trace of an experiment by hand begins."""


class _Job(Struct, forbid_unknown_fields=True):
    text: str
    request_id: str = msgspec.field(default_factory=new_request_id)


class _NodeChange(Struct, forbid_unknown_fields=True):
    live: bool = False


class _Heal(Struct, forbid_unknown_fields=True):
    id: str | None = None


class _Load(Struct, forbid_unknown_fields=True):
    rate: Annotated[int, Meta(ge=1, le=RATE_MAX)]


class _Save(Struct, forbid_unknown_fields=True):
    name: str
    text: str


class _Run(Struct, forbid_unknown_fields=True):
    scenario: str
    saved: bool = False
    backend: Literal["proxy", "sim"] = "proxy"
    seed: Annotated[int, Meta(ge=0, le=1 << 53)] | None = None
    params: dict[str, Annotated[str, Meta(pattern=r"^[ -~]{1,200}$")]] = {}
    search: SearchRequest | None = None


class DashboardState(ClusterView, frozen=True, kw_only=True):
    """What every page polls: the cluster, and the faults, the load and the run that the dashboard has started.

    Attributes:
        locked: Why no fault can be injected now, or "".
        redacted_value: What the API shows to a read-only token in place of a sensitive value.
    """

    time_s: float
    faults: list[Injected]
    load: LoadStatus
    run: RunProgress | None
    locked: str
    redacted_value: str = PLACEHOLDER


class _Application(Struct, frozen=True):
    jobs: dict[str, str]
    network: NetworkView


class _RecordedScenario(Struct, frozen=True):
    text: str


class _RecordedRun(Struct, frozen=True):
    id: str


class _SavedScenario(Struct, frozen=True):
    path: str


class _RunList(Struct, frozen=True):
    runs: list[RunSummary]
    directory: str


class _SearchList(Struct, frozen=True):
    searches: list[SearchSummary]
    directory: str


class _Pages:
    """Access control and the static files, which need no cluster. `api_token` is the dashboard's own."""

    def __init__(self, api_token: str, hosts: Collection[str]) -> None:
        self._token = login_token(api_token)
        self._hosts = {*LOOPBACK_NAMES, *hosts}
        own, shared = resources.files("skerry.dashboard") / "assets", resources.files("chaos.report.picture")
        self._assets = {"/": (own / "index.html").read_bytes()} | {
            f"{folder}/{file.name}": file.read_bytes()
            for folder, files in (("/assets", own), (_PICTURE, shared))
            for file in files.iterdir()
            if Path(file.name).suffix in _CONTENT_TYPES
        }
        self._public: list[Handler] = [self._asset]
        """The handlers that need no token."""

    def application(self) -> web.Application:
        """Return the application."""
        app = web.Application(middlewares=[self._guard], client_max_size=BODY_BYTES_MAX)
        app.router.add_get("/", self._asset)
        app.router.add_get("/assets/{name}", self._asset)
        app.router.add_get(f"{_PICTURE}/{{name}}", self._asset)
        app.on_response_prepare.append(_add_headers)
        return app

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject foreign host names (DNS rebinding), foreign origins (CSRF) and API calls without the token."""
        host = request.headers.get("Host", "")
        if re.sub(r":[0-9]+$", "", host).lower() not in self._hosts:
            return _refuse(403, "this host name is not allowed", "open the printed URL, or set --public-url")
        if request.match_info.handler not in self._public:
            own_origin = request.headers.get("Origin") in (None, f"http://{host}", f"https://{host}")
            if not own_origin or request.headers.get("Sec-Fetch-Site", "none") not in ("same-origin", "none"):
                return _refuse(403, "requests from other origins are not allowed", "open the printed URL")
            if not matches(request.headers.get("Authorization", ""), f"Bearer {self._token}"):
                return _refuse(401, "the token is missing or wrong", "open the printed URL")
        if not self._permits(request):
            return _refuse(403, "faults, scenarios and runs need the bootstrap token", "start `skerry ui` with it")
        try:
            return await handler(request)
        except ApiError as error:
            # A replica's 401 is about the API token, and must not send the user to the login page.
            return _problem(error, 502 if error.status == 401 else error.status)
        except SkerryError as error:
            return _problem(error, _STATUSES.get(error.code, 503 if error.retryable else 400))
        except OSError as error:
            return _problem(DashboardError(str(error) or "the request timed out"), 500)

    def _permits(self, request: web.Request) -> bool:
        """Return whether the dashboard's own token is enough for a request."""
        return True

    async def _asset(self, request: web.Request) -> web.Response:
        if request.path not in self._assets:
            raise DashboardNotFound("there is no such file")
        content_type = _CONTENT_TYPES[Path(request.path).suffix or ".html"]
        return web.Response(body=self._assets[request.path], content_type=content_type, charset="utf-8")


class _Waiting(_Pages):
    """What browsers get until the replicas are known: the pages, and `error` for every API call."""

    error: SkerryError

    def application(self) -> web.Application:
        """Return the application."""
        app = super().application()
        app.router.add_route("*", "/api/{path:.*}", self._fail)
        return app

    async def _fail(self, _: web.Request) -> web.Response:
        return _problem(self.error, 503)


class Dashboard(_Pages):
    """The web application for one cluster.

    Args:
        cluster: The cluster's credentials and trace.
        backend: Its open backend.
        runs: The directory of runs and saved scenarios.
        environment: The variables with which `skerry chaos run` finds the cluster.
        hosts: The host names under which the dashboard may be opened, besides loopback.
    """

    def __init__(
        self,
        cluster: Cluster,
        backend: LiveBackend,
        runs: Path,
        environment: Mapping[str, str],
        hosts: Collection[str] = (),
    ) -> None:
        super().__init__(cluster.token, hosts)
        self._public.append(self._report)
        self._unprivileged: list[Handler] = [self._asset]
        """The only handlers that work without the bootstrap token."""
        self._cluster = cluster
        self._backend = backend
        self._monitor = Monitor(backend, cluster.live_trace)
        self._faults = ManualFaults(backend, self._monitor)
        self._load = BackgroundLoad(backend)
        self._library = Library(runs)
        self._runner = ScenarioRunner(self._library, environment)
        self._recording = asyncio.Lock()

    def application(self) -> web.Application:
        """Return the application. Its cleanup heals all faults and stops the load and the scenario."""
        app = super().application()
        app.router.add_get("/reports/{signature}/{id}", self._report)
        handler: Callable[[web.Request], Awaitable[Struct]]
        # These routes describe or change the cluster, so the replicas decide what the API token may do.
        for method, path, handler in (
            ("GET", "/api/state", self._state),
            ("GET", "/api/ring", self._ring),
            ("GET", "/api/nodes", self._read("/v1/nodes")),
            ("GET", _NODE, self._read("/v1/nodes/{node}")),
            ("GET", f"{_NODE}/events", self._events),
            ("GET", f"{_NODE}/usage", self._usage),
            ("POST", f"{_NODE}/{{action:cordon|drain|uncordon}}", self._change_node),
            ("GET", "/api/pools", self._read("/v1/pools")),
            ("GET", "/api/sites", self._read("/v1/sites")),
            ("GET", "/api/scheduler", self._read("/v1/scheduler")),
            ("GET", "/api/jobs", self._list_jobs),
            ("GET", _JOB, self._show_job),
            ("GET", f"{_JOB}/history", self._read("/v1/jobs/{job}/history")),
            ("GET", f"{_JOB}/explain", self._read("/v1/explain/{job}")),
            ("GET", f"{_JOB}/logs", self._read("/v1/logs/{job}")),
            ("GET", f"{_JOB}/logs/{{index:[0-9]+}}", self._read("/v1/logs/{job}.{index}")),
            ("GET", f"{_JOB}/specification", self._specification),
            ("GET", f"{_JOB}/events", self._events),
            ("GET", f"{_JOB}/usage", self._usage),
            ("GET", f"{_JOB}/autoscaling", self._read("/v1/jobs/{job}/autoscaling")),
            ("GET", f"{_JOB}/migrations", self._read("/v1/migrations/{job}")),
            ("GET", f"{_JOB}/network", lambda request: self._monitor.network([request.match_info["job"]])),
            ("GET", _APPLICATION, self._show_application),
            ("GET", "/api/routes", self._read("/v1/routes")),
            ("POST", "/api/jobs", self._submit_job),
            ("POST", f"{_JOB}/{{action:stop|scale|restart|rollback|promote}}", self._change_job),
        ):
            route = app.router.add_route(method, path, _as_json(handler))
            self._unprivileged.append(route.handler)
        # These use this machine's files, processes and chaos token, which no replica guards.
        for method, path, handler in (
            ("GET", "/api/faults", self._registry),
            ("POST", "/api/faults", self._inject),
            ("POST", "/api/heal", self._heal),
            ("POST", "/api/load", self._start_load),
            ("POST", "/api/load/stop", _command(self._load.stop)),
            ("GET", "/api/recording", self._recorded_scenario),
            ("POST", "/api/recording/clear", _command(self._faults.clear)),
            ("POST", "/api/recording/trace", self._record_trace),
            ("GET", "/api/scenarios", lambda _: asyncio.to_thread(self._library.scenarios, self._backend)),
            ("POST", "/api/scenarios", self._save_scenario),
            ("GET", "/api/runs", self._list_runs),
            ("GET", "/api/runs/{id}", self._show_run),
            ("POST", "/api/runs", self._start_run),
            ("POST", "/api/runs/cancel", _command(self._runner.cancel)),
            ("GET", "/api/searches", self._list_searches),
            ("GET", "/api/searches/{id}", self._show_search),
        ):
            app.router.add_route(method, path, _as_json(handler))
        app.on_cleanup.append(self._close)
        return app

    def _permits(self, request: web.Request) -> bool:
        return not self._cluster.token.startswith(ISSUED_PREFIX) or request.match_info.handler in self._unprivileged

    async def _close(self, _: web.Application) -> None:
        async with contextlib.AsyncExitStack() as stack:  # in reverse order, and each even if another fails
            for close in (self._monitor.close, self._runner.close, self._load.close, self._faults.end):
                stack.push_async_callback(close)
            self._runner.cancel()

    async def _report(self, request: web.Request) -> web.StreamResponse:
        """Serve a report. A frame cannot send the token, so the URL is signed for this one run."""
        id = request.match_info["id"]
        if not matches(request.match_info["signature"], sign(self._token, id)):
            return _refuse(403, "this link is not valid", "open the report from the dashboard")
        return web.FileResponse(self._library.report(id), headers={"Content-Security-Policy": _REPORT_POLICY})

    # --- the cluster --------------------------------------------------------------------------

    async def _state(self, _: web.Request) -> DashboardState:
        snapshot = await self._monitor.snapshot()
        return DashboardState(
            **asdict(snapshot),
            time_s=time.time(),
            faults=self._faults.history,
            load=self._load.describe(),
            run=self._runner.describe(),
            locked=self._runner.live and f"The scenario {self._runner.live} is running on this cluster.",
        )

    async def _ring(self, _: web.Request) -> RingView:
        status = await self._monitor.status()
        return ring_view(status.shard_owners if status else ())

    def _read(self, template: str) -> Callable[[web.Request], Awaitable[ApiResponse]]:
        """Return a handler that forwards a read. Stale reads work without a quorum and cost Raft nothing."""

        async def read(request: web.Request) -> ApiResponse:
            path = _stale_read(template.format_map(request.match_info), request)
            try:
                return await self._monitor.request(path)
            except ApiError as error:  # a provisional job may exist only on the other side of a partition
                if error.code != "no-such-job" or not (answers := await self._monitor.provisional(path)):
                    raise
                return next(iter(answers.values()))

        return read

    async def _list_jobs(self, request: web.Request) -> JobsPage:
        """List the jobs. The load generator's jobs are only counted, unless ``?load=true``."""
        path, shows_load = _stale_read("/v1/jobs", request), request.query.get("load") == "true"
        listed = await list_jobs(self._monitor.request, path, shows_load=shows_load)
        provisional = {}
        for replica, response in (await self._monitor.provisional(path)).items():
            changed = [job for job in response.decode(JobList).jobs if job.provisional]
            provisional[replica] = [job for job in changed if shows_load or not is_load_job(job.job)]
        return replace(listed, provisional=provisional)

    async def _show_job(self, request: web.Request) -> JobWithSides:
        job = (await self._read("/v1/jobs/{job}")(request)).decode(JobDetail)
        sides = {}
        if job.consistency == "available":
            responses = await self._monitor.provisional(_stale_read(f"/v1/jobs/{job.job}", request))
            views = {replica: response.decode(JobDetail) for replica, response in responses.items()}
            sides = {replica: view for replica, view in views.items() if view.provisional}
        return JobWithSides(**asdict(with_application(job)), sides=sides)

    async def _show_application(self, request: web.Request) -> _Application:
        """Show the states of an application's `jobs`, and their `network`, which always includes ``?job=``."""
        jobs = await application_jobs(self._monitor.request, request.match_info["application"])
        by_priority = sorted(jobs, key=lambda job: job != request.query.get("job"))
        return _Application(jobs, await self._monitor.network(by_priority))

    async def _specification(self, request: web.Request) -> JobFile:
        response = await self._read("/v1/jobs/{job}/specification")(request)
        return job_file(response.decode(JobSpecification))

    async def _events(self, request: web.Request) -> EventList:
        query = urlencode({"follow": "false", "since": request.query.get("since", "0")})
        response = await self._monitor.request(f"/v1/events?{query}")
        return select_events(response.document, **_subject(request))

    async def _usage(self, request: web.Request) -> UsageSample:
        subject = _subject(request)
        query = urlencode(subject | {"limit": MEASURED_MAX if subject["job"] else 0})
        response = await self._monitor.request(f"/v1/usage?{query}")
        return total_usage(response.decode(UsageResponse), time.time(), subject["node"])

    async def _submit_job(self, request: web.Request) -> ApiResponse:
        body = await _body(request, _Job)
        job = without_defaults(parse_job(body.text))
        return await self._monitor.request("/v1/jobs", {"job": job, "request_id": body.request_id})

    async def _change_job(self, request: web.Request) -> ApiResponse:
        """Forward a write, which the replica validates. The browser chooses the request ID, so that it can retry."""
        path = "/v1/jobs/{job}/{action}".format_map(request.match_info)
        return await self._monitor.request(path, await _body(request, dict[str, Any]))

    async def _change_node(self, request: web.Request) -> ApiResponse:
        query = "?live=true" if (await _body(request, _NodeChange)).live else ""
        try:
            return await self._monitor.request("/v1/nodes/{node}/{action}".format_map(request.match_info) + query, {})
        finally:
            self._monitor.invalidate()

    # --- faults and load ----------------------------------------------------------------------

    def _check_no_live_run(self) -> None:
        if self._runner.live:
            raise DashboardConflict(f"the scenario {self._runner.live} is running", hint="wait for it, or cancel it")

    async def _registry(self, _: web.Request) -> FaultForms:
        return fault_forms()

    async def _inject(self, request: web.Request) -> Injected:
        step = _convert(await _body(request, dict[str, Any]) | {"t": "0s"}, Step)
        self._check_no_live_run()
        try:
            return await self._faults.inject(step)
        finally:
            self._monitor.invalidate()

    async def _heal(self, request: web.Request) -> Response:
        """Heal one fault, or else all faults, including the faults of other clients."""
        id = (await _body(request, _Heal)).id
        self._check_no_live_run()
        try:
            ended = await self._faults.end(id)
            if id is None:
                await heal_everything(self._cluster)
            await self._faults.confirm(ended)
        finally:
            self._monitor.invalidate()
        return Response()

    async def _start_load(self, request: web.Request) -> Response:
        rate = (await _body(request, _Load)).rate
        self._check_no_live_run()
        self._load.start(rate)
        return Response()

    async def _recorded_scenario(self, _: web.Request) -> _RecordedScenario:
        roles = await self._monitor.roles()
        size = {"replicas": len(roles.replicas), "agents": len(roles.agents)}
        return _RecordedScenario(scenario_text(self._faults.history, now_s=time.time(), rate=self._load.rate, **size))

    async def _record_trace(self, _: web.Request) -> _RecordedRun:
        if self._recording.locked():
            raise DashboardConflict("a trace is already being collected", hint="it will appear under Runs")
        async with self._recording:
            until_s = time.time()
            await asyncio.sleep(FLUSH_MS / 1000)  # let the processes flush their last events
            await self._cluster.collect_trace()
            run = self._load.run_covering(self._faults.history)
            starts_s = [self._load.started_s] if run else [fault.start_s for fault in self._faults.history]
            since_s = min(starts_s) - RECORDED_BEFORE_S if starts_s else 0.0
            return _RecordedRun(await self._library.record(self._cluster.trace, run, since_s, until_s))

    # --- scenarios and runs -------------------------------------------------------------------

    async def _save_scenario(self, request: web.Request) -> _SavedScenario:
        body = await _body(request, _Save)
        return _SavedScenario(str(await asyncio.to_thread(self._library.save, body.name, body.text)))

    def _with_report_url(self, run: Summary) -> Summary:
        url = f"/reports/{sign(self._token, run.id)}/{quote(run.id, safe='')}"
        return replace(run, report_url=url) if run.has_report else run

    async def _list_runs(self, _: web.Request) -> _RunList:
        runs = await asyncio.to_thread(self._library.runs)
        return _RunList([self._with_report_url(run) for run in runs], str(self._library.directory))

    async def _show_run(self, request: web.Request) -> RunSummary:
        return self._with_report_url(await asyncio.to_thread(self._library.run, request.match_info["id"]))

    async def _list_searches(self, _: web.Request) -> _SearchList:
        return _SearchList(await asyncio.to_thread(self._library.searches), str(self._library.directory))

    async def _show_search(self, request: web.Request) -> SearchSummary:
        return self._with_report_url(await asyncio.to_thread(self._library.search, request.match_info["id"]))

    async def _start_run(self, request: web.Request) -> Response:
        body = await _body(request, _Run)
        if body.backend != "sim" and (self._faults.active or self._load.running):
            raise DashboardConflict("a scenario needs an undisturbed cluster", hint="heal all faults and stop the load")
        file = self._library.scenario_file(body.scenario, saved=body.saved)
        self._runner.start(file, body.backend, body.seed, body.params, body.search)
        return Response()


def _as_json(handler: Callable[[web.Request], Awaitable[Struct]]) -> Handler:
    async def respond(request: web.Request) -> web.Response:
        response = await handler(request)
        # A replica's response that the dashboard does not read is forwarded as it is.
        body = response.document if isinstance(response, ApiResponse) else response
        return web.Response(body=msgspec.json.encode(body), content_type="application/json")

    return respond


def _command(action: Callable[[], None]) -> Callable[[web.Request], Awaitable[Struct]]:
    async def handle(_: web.Request) -> Response:
        action()
        return Response()

    return handle


async def _body(request: web.Request, kind: type[T]) -> T:
    async with asyncio.timeout(BODY_TIMEOUT_S):
        data = await request.read()
    try:
        return _convert(msgspec.json.decode(data), kind)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise UsageError(f"the request is not JSON: {error}") from None


def _convert(value: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise UsageError(f"the request is invalid: {error}") from None


def _problem(error: SkerryError, status: int) -> web.Response:
    body = msgspec.json.encode(problem_of(error, None, {error.code: status}), enc_hook=str)
    return web.Response(status=status, body=body, content_type=PROBLEM_TYPE)


def _stale_read(path: str, request: web.Request) -> str:
    """Return the target of a stale read, with the request's parameters that select a page."""
    given = {name: request.query.get(name) for name in _READ_PARAMETERS}
    return f"{path}?{urlencode({'stale': 'true'} | {name: value for name, value in given.items() if value})}"


def _subject(request: web.Request) -> dict[str, str]:
    """Return the job or node in the path, as the filters of events and usage."""
    namespace, _, job = request.match_info.get("job", "").partition("/")
    return {"namespace": namespace, "job": job, "node": request.match_info.get("node", "")}


def _refuse(status: int, detail: str, hint: str) -> web.Response:
    code = "unauthorized" if status == 401 else "forbidden"
    return _problem(ApiError({"code": code, "detail": detail, "hint": hint}, status), status)


async def _add_headers(_: web.Request, response: web.StreamResponse) -> None:
    for name, value in _HEADERS.items():
        response.headers.setdefault(name, value)


@contextlib.asynccontextmanager
async def _serving(pages: _Pages, listener: socket.socket) -> AsyncIterator[None]:
    """Serve on a duplicate of `listener`, which stays open afterwards."""
    # An access log would record the token.
    runner = AppRunner(pages.application(), access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.SockSite(runner, listener.dup()).start()
        yield
    finally:
        await runner.cleanup()


async def _try_connect(connect: Callable[[], Awaitable[Cluster]], waiting: _Waiting) -> Cluster | None:
    """Return the cluster, or None after giving `waiting` the reason. Raises the errors that a retry cannot fix."""
    try:
        return await connect()
    except SkerryError as error:
        if not error.retryable:
            raise
        hint = "the dashboard connects as soon as they respond; check that they run, and --address"
        waiting.error = Unreachable(f"waiting for the replicas: {error.message}", hint=hint)
        return None


async def serve(
    connect: Callable[[], Awaitable[Cluster]],
    listener: socket.socket,
    *,
    api_token: str,
    runs: Path,
    environment: Mapping[str, str],
    hosts: Collection[str],
    ready: Callable[[], None],
) -> None:
    """Serve the dashboard on `listener` until SIGINT or SIGTERM, then heal its faults. See `Dashboard`.

    `connect` is repeated while it raises a retryable error, which the pages show meanwhile. `ready` is called once.
    """
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    waiting = _Waiting(api_token, hosts)
    cluster = await _try_connect(connect, waiting)
    ready()  # the listener holds a browser's connection until one of the two applications accepts it
    if cluster is None:
        structlog.get_logger("ui").warning(waiting.error.message, hint=waiting.error.hint)
        async with _serving(waiting, listener):
            while cluster is None:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(stopping.wait(), CONNECT_RETRY_S)
                    return
                cluster = await _try_connect(connect, waiting)
    async with (
        open_backend(cluster) as backend,
        _serving(Dashboard(cluster, backend, runs, environment, hosts), listener),
    ):
        await stopping.wait()
