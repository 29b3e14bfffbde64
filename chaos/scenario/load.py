"""Generate client load: submit jobs to every replica, even partitioned ones, and trace each operation.

Operations have Jepsen's phases: ``invoke`` (sent), ``ok`` (acknowledged), ``fail`` (definitely not applied) and
``info`` (outcome unknown). An ``info`` request is retried with the same request ID on any replica.
"""

from __future__ import annotations

import asyncio
from typing import Any

from chaos.backends.protocols import Api, Emitter, NoResponse, NotSent
from chaos.scenario.metrics import LOAD_STARTED, LOAD_STOPPED
from chaos.scenario.schema import Load, parse_seconds

RESOLVE_TIMEOUT_S = 10.0
"""Time allowed for resolving unknown outcomes after the last heal."""
RETRY_INTERVAL_S = 0.5
STOP_TIMEOUT_S = 3.0
INFLIGHT_MAX = 64
"""Maximum concurrent requests per client. A client at the limit skips its next request."""


class LoadGenerator:
    """Run one client per replica. Together they submit at the scenario's rate.

    Attributes:
        acknowledged: (loop time, log index) of every acknowledged write, in order.
        unknown: Job names of the requests with an unknown outcome, by request ID.
        accepted: IDs of the jobs with an acknowledged submission.
    """

    def __init__(self, load: Load, api: Api, trace: Emitter, run: str, duration_s: float) -> None:
        self._duration_s = duration_s
        self._load = load
        self._api = api
        self._trace = trace
        self._run = run
        self._timeout_s = parse_seconds(load.timeout, "load.timeout")
        self.acknowledged: list[tuple[float, int]] = []
        self.unknown: dict[str, str] = {}
        self.accepted: set[str] = set()
        self._to_stop: set[str] = set()

    async def run(self, stop: asyncio.Event) -> None:
        """Submit jobs until `stop` is set, then wait for the requests in flight."""
        self._trace.emit("note", text=LOAD_STARTED, run=self._run)
        async with asyncio.TaskGroup() as tasks:
            for number, replica in enumerate(self._api.replicas):
                tasks.create_task(self._client(number, replica, stop))
            tasks.create_task(self._retry_unknown(stop))
            await stop.wait()
            self._trace.emit("note", text=LOAD_STOPPED, run=self._run)

    async def _client(self, number: int, replica: str, stop: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        clients = len(self._api.replicas)
        period = clients / self._load.per_second
        start = loop.time()
        due = start + period * number / clients
        turn = 0
        async with asyncio.TaskGroup() as requests:
            in_flight: set[asyncio.Task[None]] = set()
            while not await _is_set_within(stop, due - loop.time()):
                due = max(due + period, loop.time())
                turn += 1
                if len(in_flight) < INFLIGHT_MAX:
                    job = self._job_name(turn * clients + number, loop.time() - start)
                    task = requests.create_task(self._submit(f"{self._run}.{replica}.{turn}", job, replica))
                    in_flight.add(task)
                    task.add_done_callback(in_flight.discard)

    def _job_name(self, sequence: int, elapsed_s: float) -> str:
        jobs = self._load.jobs
        if self._load.order == "sequential":
            sequence = int(jobs * elapsed_s / self._duration_s) if elapsed_s < self._duration_s else jobs - 1
        return f"{self._run}-{sequence % jobs}"

    async def _retry_unknown(self, stop: asyncio.Event) -> None:
        """Retry unknown outcomes promptly, because a job remembers only its latest request IDs."""
        turn = 0
        while not await _is_set_within(stop, RETRY_INTERVAL_S):
            for request, job in list(self.unknown.items())[:INFLIGHT_MAX]:
                if stop.is_set():
                    return
                replicas = self._api.replicas
                turn += 1
                await self._submit(request, job, replicas[turn % len(replicas)])

    async def _submit(self, request: str, job: str, replica: str) -> None:
        self._to_stop.add(job)
        key = f"default/{job}"
        client = {"client": f"client-{replica}", "side": replica, "replica": replica}
        common: dict[str, Any] = {"id": request, "op": "submit", "key": key, **client}
        common |= {"retry": True} if request in self.unknown else {}
        sent_s = asyncio.get_running_loop().time()
        self._trace.emit("op", ph="invoke", value={}, **common)
        body = {"job": self._job(job), "request_id": request}
        phase, value, code = await self._call(replica, "/v1/jobs", body, self._timeout_s)
        latency_ms = round(1000 * (asyncio.get_running_loop().time() - sent_s), 3)
        self._trace.emit("op", ph=phase, value=value, code=code, latency_ms=latency_ms, **common)
        if phase == "ok":
            self.acknowledged.append((asyncio.get_running_loop().time(), value["index"]))
            self.accepted.add(key)
            self.unknown.pop(request, None)
        elif phase == "info":
            self.unknown[request] = job

    def _job(self, name: str) -> dict[str, Any]:
        load = self._load
        return {
            "name": name,
            "kind": load.kind,
            "replicas": load.replicas,
            "command": list(load.command),
            "on_disconnect": load.on_disconnect,
            "terminationGracePeriodSeconds": load.grace,
        }

    async def _call(
        self, replica: str, path: str, body: dict[str, Any], timeout_s: float
    ) -> tuple[str, dict[str, Any], str]:
        """Send one request and return (phase, value, error code)."""
        try:
            response = await self._api.request(replica, path, body=body, timeout_s=timeout_s)
        except NotSent:
            return "fail", {}, "unreachable"
        except NoResponse as error:
            return "info", {}, error.code
        document = response.document
        if not isinstance(document, dict):
            return "info", {}, "not-understood"
        if response.status in (200, 201) and isinstance(document.get("index"), int):
            return "ok", {"index": document["index"], "version": document.get("version", 0)}, ""
        phase = "fail" if document.get("outcome") == "not-done" else "info"
        return phase, {}, str(document.get("code", response.status))

    async def resolve_unknown(self) -> int:
        """Retry every request with an unknown outcome. Return how many remain unknown."""
        try:
            async with asyncio.timeout(RESOLVE_TIMEOUT_S):
                while self.unknown:
                    for request, job in list(self.unknown.items()):
                        for replica in self._api.replicas:
                            await self._submit(request, job, replica)
                            if request not in self.unknown:
                                break
                    if self.unknown:
                        await asyncio.sleep(RETRY_INTERVAL_S)
        except TimeoutError:
            pass
        return len(self.unknown)

    async def stop_jobs(self) -> bool:
        """Try to stop every job that may have been created. Returns True when none is left; otherwise call again."""
        for replica in self._api.replicas:
            for job in sorted(self._to_stop):
                path, body = f"/v1/jobs/default/{job}/stop", {"request_id": f"{job}.stop"}
                phase, _, code = await self._call(replica, path, body, STOP_TIMEOUT_S)
                if phase != "ok" and code != "no-such-job":
                    break
                self._to_stop.remove(job)
        return not self._to_stop


async def _is_set_within(event: asyncio.Event, wait_s: float) -> bool:
    """Wait up to `wait_s` for the event and return whether it is set."""
    if wait_s > 0 and not event.is_set():
        try:
            async with asyncio.timeout(wait_s):
                await event.wait()
        except TimeoutError:
            return False
    return event.is_set()
