"""Deploy the system under test in a namespace of its own, wait for it, read its logs, and remove it."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec import Struct

from chaos.backends.protocols import LiveApi, Workloads
from chaos.faults.parameters import parse_seconds
from chaos.scenario.cluster_status import StatusReader, until
from chaos.system.connections import excerpt
from chaos.system.schema import System
from scheduler.explain.reasons import describe_exit
from scheduler.jobspec.manifest import Bundle
from scheduler.jobspec.resolve import job_from_object
from scheduler.model.task import GRACE_DEFAULT_S
from scheduler.model.types import Exit
from skerry.base.encoding import without_defaults

WRITE_TIMEOUT_S: Final = 10.0
READY_COMMAND_TIMEOUT_S: Final = 10.0
READY_POLL_S: Final = 0.3
PROGRESS_S: Final = 10.0
REMOVE_TIMEOUT_S: Final = 30.0
"""In addition to the jobs' grace period."""
LOGS_TIMEOUT_S: Final = 15.0
LOG_LINES_MAX: Final = 20_000
"""For all allocations together. Each gets an equal share."""
LOG_LINE_LENGTH_MAX: Final = 1000
LAST_LINES: Final = 5
"""Of an allocation that crashed. The cause is often not in the very last line."""

_COLLECTIONS: Final = {
    "Service": "services",
    "NetworkPolicy": "network-policies",
    "Route": "routes",
    "Secret": "secrets",
    "ConfigMap": "config-maps",
}
_DATA_KINDS: Final = ("Secret", "ConfigMap")

Json = dict[str, Any]
Write = tuple[str, str, Any]
"""The method, path and body of an idempotent API request."""


class OutputLine(Struct, frozen=True):
    """A line that an allocation wrote, at `at` in Unix seconds."""

    allocation: str
    attempt: int
    stream: str
    text: str
    at: float


class Deployment:
    """The objects of one system in the cluster.

    Attributes:
        jobs: The system's jobs, by ID.
    """

    def __init__(self, system: System, bundle: Bundle, api: LiveApi, workloads: Workloads, namespace: str) -> None:
        self._system = system
        self._api = api
        self._status = StatusReader(api)
        self._workloads = workloads
        self._namespace = namespace
        self._resources = bundle.resources
        self.jobs: dict[str, Json] = {
            f"{namespace}/{job['name']}": without_defaults(job_from_object(job)) for job in bundle.jobs
        }

    async def create(self) -> str:
        """Submit everything. Return why that failed, or ""."""
        writes: list[Write] = []
        for resource in self._resources:  # first, so that no job starts without its network policies
            path = f"/v1/{_COLLECTIONS[resource.kind]}/{self._namespace}/{resource.name}"
            if resource.kind in _DATA_KINDS:
                writes.append(("POST", path, {"data": msgspec.to_builtins(resource.body)}))
            else:
                writes.append(("PUT", path, resource.specification() | {"namespace": self._namespace}))
        for number, job in enumerate(self.jobs.values()):
            writes.append(("POST", "/v1/jobs", {"job": job, "request_id": f"{self._namespace}-system-{number}"}))
        return await self._write_all(writes)

    async def wait_until_ready(self, say: Callable[[str], None]) -> str:
        """Return "" once the system is ready, or the reason why it is not at the timeout."""
        clock = asyncio.get_running_loop().time
        reason, said_s = "the first check of its readiness did not finish", clock()
        try:
            async with asyncio.timeout(parse_seconds(self._system.timeout, "system.timeout")):
                while reason := await self._why_not_ready():
                    if clock() - said_s > PROGRESS_S:
                        say(f"waiting for the system: {reason}")
                        said_s = clock()
                    await asyncio.sleep(READY_POLL_S)
        except TimeoutError:
            return reason
        return ""

    async def _why_not_ready(self) -> str:
        commands = {}
        # The replicas learn of a kill or pause late or never, so the agents are asked too.
        running = {each.id for each in await self._workloads.allocations() if each.state == "running"}
        for id, spec in self.jobs.items():
            job = await self._status.get(f"/v1/jobs/{id}")
            if job is None:
                return f"no replica returned the job {spec['name']}"
            if job["state"] == "complete":  # Compose does not tell a one-off task from a server, so both are services
                continue
            if spec.get("kind") == "batch":
                if job["state"] != "scheduled":
                    return f"the batch job {spec['name']} is {job['state']}, not complete"
                continue
            for allocation in job["allocations"]:
                if allocation["node"] and not (allocation["ready"] and allocation["id"] in running):
                    return await self._describe(allocation, job)
                if command := self._system.ready_command(spec["name"]):
                    commands[allocation["id"]] = command
            if sum(bool(allocation["node"]) for allocation in job["allocations"]) < job["replicas"]:
                return f"the job {spec['name']} is not placed: {job.get('reason') or job['state']}"
        reasons = await asyncio.gather(*(self._run_ready_command(id, command) for id, command in commands.items()))
        return next(filter(None, reasons), "")

    async def _describe(self, allocation: Json, job: Json) -> str:
        """Say why an allocation is not ready."""
        if self._workloads.unreached([allocation["node"]]):
            return f"{allocation['id']} is on {allocation['node']}, where no chaos endpoint responds"
        details = [allocation.get("probe_failure"), job.get("progress", {}).get(allocation["id"])]
        if ended := next((each["exit"] for each in (allocation, *allocation["previous"]) if each["exit"]), None):
            details.append(f"last exit: {describe_exit(msgspec.convert(ended, Exit))}")
            if lines := await self._read_logs(allocation, LAST_LINES):
                details.append(f"last output: {' | '.join(excerpt(line.text.encode()) for line in lines)}")
        return "; ".join([f"{allocation['id']} is {allocation['state']} and not ready", *filter(None, details)])

    async def _run_ready_command(self, allocation: str, command: str) -> str:
        try:
            done = await self._workloads.run(allocation, ("sh", "-c", command), timeout_s=READY_COMMAND_TIMEOUT_S)
        except ConnectionError as error:
            return f"the ready command did not finish in {allocation}: {error}"
        if done.code == 0:
            return ""
        return f"the ready command exited with {done.code} in {allocation}: {excerpt(done.stderr or done.stdout)}"

    async def read_output(self) -> list[OutputLine] | None:
        """Return the last lines of every allocation's last two attempts, or None if that takes too long."""
        lines: list[OutputLine] = []
        try:
            async with asyncio.timeout(LOGS_TIMEOUT_S):
                jobs = [await self._status.get(f"/v1/jobs/{id}") for id in self.jobs]
                placed = [each for job in jobs if job for each in job["allocations"] if each["node"]]
                for allocation in placed:
                    lines += await self._read_logs(allocation, LOG_LINES_MAX // len(placed))
        except TimeoutError:
            return None
        return lines

    async def _read_logs(self, allocation: Json, lines_max: int) -> list[OutputLine]:
        id, lines = allocation["id"], deque[OutputLine](maxlen=lines_max)
        earlier = [] if allocation["waiting"] else allocation["previous"][:1]
        for attempt in (*earlier, allocation):
            query = path = f"/v1/logs/{id}?epoch={attempt['epoch']}"
            while page := await self._status.get(query):
                lines.extend(
                    OutputLine(id, attempt["attempt"], line["stream"], line["text"][:LOG_LINE_LENGTH_MAX], line["t"])
                    for line in page["lines"]
                )
                if page["current"] or not page["lines"]:
                    break
                query = f"{path}&cursor={page['cursor']}"
        return list(lines)

    async def remove(self) -> bool:
        """Stop the jobs, and remove the volumes and all other objects. Return whether everything is gone."""
        grace_s = max(job.get("terminationGracePeriodSeconds", GRACE_DEFAULT_S) for job in self.jobs.values())
        return bool(await until(self._try_to_remove, REMOVE_TIMEOUT_S + grace_s))

    async def _try_to_remove(self) -> bool:
        stops: list[Write] = [
            ("POST", f"/v1/jobs/{id}/stop", {"request_id": f"{self._namespace}-stop-{number}"})
            for number, id in enumerate(self.jobs)
        ]
        if await self._write_all(stops, missing_ok=True) or not await self._status.exited(self.jobs.keys()):
            return False
        if (listed := await self._status.get(f"/v1/volumes?namespace={self._namespace}")) is None:
            return False
        writes: list[Write] = [
            ("POST", f"/v1/volumes/{self._namespace}/{volume['name']}/remove", None) for volume in listed["volumes"]
        ]
        for resource in self._resources:
            path = f"/v1/{_COLLECTIONS[resource.kind]}/{self._namespace}/{resource.name}"
            is_data = resource.kind in _DATA_KINDS
            writes.append(("POST", f"{path}/remove", {"force": True}) if is_data else ("DELETE", path, None))
        return not await self._write_all(writes, missing_ok=True) and "next_token" not in listed

    async def _write_all(self, writes: list[Write], *, missing_ok: bool = False) -> str:
        """Send each write to one replica after another. Stop at the first that fails, and return its error."""
        for method, path, body in writes:
            error = "no replica responded"
            for replica in self._api.replicas:
                try:
                    reply = await self._api.request(replica, path, body=body, timeout_s=WRITE_TIMEOUT_S, method=method)
                except ConnectionError:
                    continue
                succeeded = reply.status < 300 or (missing_ok and reply.status == 404)
                error = "" if succeeded else str(reply.document.get("detail", reply.status))
                if reply.status < 500:
                    break
            if error:
                return error
        return ""
