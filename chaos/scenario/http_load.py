"""Deploy a service with a route, send it HTTP requests through the gateway, and trace what its users see."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from chaos.backends import paths
from chaos.backends.protocols import Api, Emitter, Gateway, Workloads
from chaos.cluster_status import StatusReader, until
from chaos.faults.steps import ScheduledFault
from chaos.scenario.schema import CRASH_LEAD_S, HttpLoad, parse_seconds
from chaos.system.waiting import is_set_within
from chaos.trace.clients.load_jobs import load_job_name
from chaos.trace.members import job_of
from chaos.verdict.claims import Claim, Status
from scheduler.model.responses.services import ServiceResponse

READY_TIMEOUT_S = 120.0
"""How long to wait for the service's first response. The wait is repeated if a node pulled its image during it."""
WRITE_TIMEOUT_S = 10.0
REPORT_TIMEOUT_S = 30.0
"""How long the nodes may take to report their restarts, once the load has stopped."""
INFLIGHT_MAX = 512
"""A request beyond this counts as failed."""


class HttpLoadGenerator:
    """One user population: it sends GET requests on schedule, whether or not earlier ones were answered.

    The service, route and host are named after the run, so they never replace a user's.

    Attributes:
        job: The ID of the service's job.
        claims: The claims of ``crash``.
    """

    def __init__(self, load: HttpLoad, api: Api, gateway: Gateway, trace: Emitter, run: str) -> None:
        self._load = load
        self._api = api
        self._gateway = gateway
        self._trace = trace
        self._run = run
        self._timeout_s = parse_seconds(load.timeout, "load.http.timeout")
        self._spec = load.job_spec() | {"name": load_job_name(run, "-http")}
        self._host = f"{run}.chaos.test"
        self._route = load.route_spec(self._spec["name"], self._spec.get("namespace", "default"), self._host)
        self.job = self._route.id
        self.claims: list[Claim] = []
        self._crashes = 0

    async def deploy(self, workloads: Workloads | None = None) -> str:
        """Start the service and wait until the gateway reaches it. Return why that failed, or ""."""
        body = {"job": self._spec, "request_id": f"{self._run}.http"}
        error = await self._write("POST", paths.JOBS, body)
        if error := error or await self._write("PUT", paths.join(paths.ROUTES, self.job), self._route):
            return f"the service of load.http was rejected: {error}"
        status, replicas, last = StatusReader(self._api), self._spec.get("replicas", 1), "its allocations are not ready"
        first_attempts: dict[str, int] = {}
        must_wait = True

        async def ready() -> bool:
            nonlocal last, must_wait
            for server in await workloads.allocations() if workloads else ():
                if job_of(server.id) == self.job and server.is_pulling:
                    # Each new attempt downloads a broken image again.
                    must_wait |= first_attempts.setdefault(server.id, server.attempt) == server.attempt
            service = await status.get(paths.join(paths.SERVICES, self.job), ServiceResponse)
            if service is None or service.ready < replicas:
                return False
            error = await self._gateway.get(self._host, self._load.path, self._timeout_s)
            last = f"GET {self._load.path} gave {error}"
            return not error

        while must_wait:
            must_wait = False
            if await until(ready, READY_TIMEOUT_S):
                return ""
        if (job := await status.job(self.job)) and job.progress:
            last += f"; {job.progress[min(job.progress)]}"
        return f"the service of load.http did not answer within {READY_TIMEOUT_S:g} s before the first fault: {last}"

    async def run(self, stop: asyncio.Event) -> None:
        """Send requests until `stop` is set, then wait for the requests in flight."""
        clock, period_s = asyncio.get_running_loop().time, 1 / self._load.per_second
        due, in_flight = clock(), set[asyncio.Task[None]]()
        async with asyncio.TaskGroup() as requests:
            while not await is_set_within(stop, due - clock()):
                due = max(due + period_s, clock() + period_s / 10)
                if len(in_flight) >= INFLIGHT_MAX:
                    self._trace.emit("http", run=self._run, error="too many open requests", latency_ms=0)
                    continue
                task = requests.create_task(self._request())
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)

    async def _request(self) -> None:
        clock = asyncio.get_running_loop().time
        sent_s = clock()
        error = await self._gateway.get(self._host, self._load.path, self._timeout_s)
        self._trace.emit("http", run=self._run, error=error, latency_ms=round(1000 * (clock() - sent_s), 2))

    async def crash_servers(
        self, faults: Sequence[ScheduledFault], stop: asyncio.Event, say: Callable[[str], None]
    ) -> None:
        """With ``crash``, make a server exit late in each fault, and expect a new process to answer before the heal."""
        clock = asyncio.get_running_loop().time
        origin_s = clock()
        for fault in faults if self._load.crash else ():
            heal_s = origin_s + fault.end_s
            if await is_set_within(stop, heal_s - CRASH_LEAD_S - clock()):
                return
            crashed_s = clock()
            if error := await self._gateway.get(self._host, "/crash", self._timeout_s):
                self._claim_restart("violated", f"no server was reachable during {fault.step.fault}: {error}")
                continue
            self._crashes += 1
            if await until(partial(self._has_started_since, crashed_s), heal_s - clock()):
                summary = f"a server exited, and served again {clock() - crashed_s:.1f} s later"
                say(f"{crashed_s - origin_s:.0f} s: {summary}")
                self._claim_restart("held", summary)
            else:
                self._claim_restart("violated", f"a server that exited during {fault.step.fault} stayed down")

    def _claim_restart(self, status: Status, summary: str) -> None:
        self.claims.append(Claim("server-restarted", "liveness", status, summary))

    async def _has_started_since(self, since_s: float) -> bool:
        """Ask one of the servers. It compares its age, because its node may have another clock."""
        age_s = asyncio.get_running_loop().time() - since_s
        return not await self._gateway.get(self._host, f"/younger-than/{age_s:.3f}", self._timeout_s)

    async def check_restart_count(self, say: Callable[[str], None]) -> None:
        """Expect all servers to be ready, with one restart for each crash. A needless replacement counts as one too."""
        if not self._load.crash:
            return
        status, last = StatusReader(self._api), "no replica responded"

        async def is_right() -> bool:
            nonlocal last
            job = await status.job(self.job)
            if job is None:
                return False
            restarts, ready = job.restarts, job.counts.ready
            last = f"{restarts} restart(s) for {self._crashes} exit(s), and {ready} of {job.replicas} servers ready"
            return (restarts, ready) == (self._crashes, job.replicas)

        if is_counted := await until(is_right, REPORT_TIMEOUT_S):
            say(last)
        self.claims.append(Claim("restart-count", "liveness", "held" if is_counted else "violated", last))

    async def remove(self) -> bool:
        """Try to remove the route and stop the service. Return whether both are gone."""
        error = await self._write("DELETE", paths.join(paths.ROUTES, self.job), None)
        return not (
            error
            or await self._write("POST", paths.join(paths.JOBS, self.job, "stop"), {"request_id": f"{self._run}.end"})
        )

    async def _write(self, method: str, path: str, body: Any) -> str:
        """Send an idempotent write to one replica after another. Return the error, or ""."""
        error = "no replica responded"
        for replica in self._api.replicas:
            try:
                response = await self._gateway.write(replica, method, path, body, WRITE_TIMEOUT_S)
            except ConnectionError:
                continue
            if response.status < 300 or response.error_code == "no-such-job":
                return ""
            error = response.error_detail
            if response.status < 500:
                break
        return error
