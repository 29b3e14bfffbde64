"""Generate client load: write and read jobs and take locks through every replica, and trace each operation.

Each client talks to one replica, even a partitioned one. Operations have Jepsen's phases: ``invoke`` (sent), ``ok``
(acknowledged), ``fail`` (definitely not applied) and ``info`` (outcome unknown). An ``info`` write is retried with the
same request ID on any replica of its side, or on any replica at all if the load declares no sides.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from pathlib import PurePath
from typing import Any

from chaos.backends import paths
from chaos.backends.protocols import Api, Emitter, NoResponse, NotSent
from chaos.cluster_status import until
from chaos.faults import activity
from chaos.faults.resolution import list_names
from chaos.history.recorder import Recorder
from chaos.scenario.clients import LockClient
from chaos.scenario.schema import Load, parse_seconds
from chaos.system.waiting import is_set_within
from chaos.trace.clients.load_jobs import load_job_name
from chaos.trace.members import member_name
from cluster.serialization.encoding import without_defaults
from cluster.trace_codes import NoteCode
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.containers.task import GRACE_DEFAULT_S
from scheduler.model.provisional import is_provisional
from scheduler.model.responses.jobs import JobDetail, JobWriteResponse

RESOLVE_TIMEOUT_S = 10.0
"""Time allowed for resolving unknown outcomes after the last heal."""
UPDATE_TIMEOUT_S = 30.0
"""Time allowed for the submissions of an `apply` step."""
RETRY_INTERVAL_S = 0.5
STOP_TIMEOUT_S = 3.0
LATE_WRITE_S = 7.0
"""Longer than a replica keeps trying to commit a write, even if its client has given up."""
INFLIGHT_MAX = 64
"""Maximum concurrent writes, and reads, per client. A client at the limit skips its next request."""
JOBS_DEFAULT = 32
NAME_LENGTH_MAX = 63

Outcome = tuple[str, dict[str, Any], str]
"""(phase, value, error code) of one attempt."""
Request = Callable[[Recorder, int, int], Coroutine[Any, Any, None]]
"""Sends one request, given the client, its own count of requests and the count across all clients."""


class LoadGenerator:
    """Run one client per replica. Together they send requests at the load's rates. Implements `SystemChanges`.

    Attributes:
        acknowledged: (loop time, log index) of every write that a quorum acknowledged, in order.
        unknown: The job and first client of each write with an unknown outcome, by request ID.
        accepted: IDs of the jobs with an acknowledged submission.

    Raises:
        ScenarioInvalid: A job file is unreadable or invalid.
    """

    def __init__(self, load: Load, api: Api, trace: Emitter, run: str, duration_s: float) -> None:
        self._duration_s = duration_s
        self._load = load
        self._api = api
        self._trace = trace
        self._run = run
        self._timeout_s = parse_seconds(load.timeout, "load.timeout")
        self._jobs = _jobs(load, run)
        self._keys = list(self._jobs)
        self._clients: list[Recorder] = []
        self._started_s = 0.0
        self._last_written = self._keys[0]
        self.acknowledged: list[tuple[float, int]] = []
        self.unknown: dict[str, tuple[str, Recorder]] = {}
        self.accepted: set[str] = set()
        self._to_stop: set[str] = set()
        self._unanswered: dict[str, tuple[str, dict[str, Any]]] = {}
        """The job and the body of each submission that may still take effect, by request ID."""
        self._late_writes_end_s = 0.0
        self._updated: set[str] = set()
        """The jobs that a step has updated. Submitting one again would undo an automatic rollback."""
        self._update_turn = asyncio.Lock()
        self._update_numbers = itertools.count(1)

    @property
    def jobs(self) -> list[str]:
        """The IDs of the jobs that it writes and reads."""
        return list(self._keys)

    @property
    def has_allocations(self) -> bool:
        """Whether any job of the load asks for an allocation."""
        return any(job.get("replicas", 1) for job in self._jobs.values())

    @property
    def ready_min(self) -> dict[str, int]:
        """For each submitted service, how many ready allocations its update strategy guarantees."""
        minimums = {}
        for key in sorted(self.accepted):
            job = resolve_object(self._jobs[key])
            if job.workload.kind == "service" and job.replicas:
                minimums[key] = job.replicas - (job.update.unavailable_max if job.update.is_rolling else 0)
        return minimums

    @property
    def grace_s(self) -> float:
        """The longest time that an allocation may take to stop."""
        return float(max(job.get("terminationGracePeriodSeconds", GRACE_DEFAULT_S) for job in self._jobs.values()))

    async def run(self, stop: asyncio.Event, sides: Mapping[str, Sequence[str]] | None = None) -> None:
        """Send requests until `stop` is set, then wait for the requests in flight.

        Args:
            stop: Ends the load.
            sides: The replicas of each side. By default every replica is a side, named after it.
        """
        sides = sides or {replica: (replica,) for replica in self._api.replicas if self._load.per_second}
        self._clients = [
            Recorder(self._trace, f"client-{replica}", replica, side)
            for side, replicas in sides.items()
            for replica in replicas
        ]
        self._started_s = asyncio.get_running_loop().time()
        self._trace.emit(
            "note",
            code=NoteCode.LOAD_STARTED,
            text="load started",
            run=self._run,
            sides={side: list(replicas) for side, replicas in sides.items()},
        )
        async with asyncio.TaskGroup() as tasks:
            for number, client in enumerate(self._clients):
                tasks.create_task(self._send_at_rate(number, self._load.per_second, self._write, stop))
                if self._load.reads_per_second:
                    tasks.create_task(self._send_at_rate(number, self._load.reads_per_second, self._read, stop))
                for lock in range(self._load.locks):
                    contender = LockClient(client, self._api, self._run, lock, self._timeout_s)
                    tasks.create_task(contender.run(stop))
            tasks.create_task(self._retry_unknown(stop))
            try:
                await stop.wait()
            finally:
                self._trace.emit("note", code=NoteCode.LOAD_STOPPED, text="load stopped", run=self._run)

    async def _send_at_rate(self, number: int, per_second: float, request: Request, stop: asyncio.Event) -> None:
        """Send one client's share of the requests on schedule, without waiting for responses (an open loop)."""
        loop = asyncio.get_running_loop()
        clients = len(self._clients)
        period = clients / per_second
        # Stagger the clients, so that their requests are spread evenly.
        due = loop.time() + period * number / clients
        turn = 0
        async with asyncio.TaskGroup() as requests:
            in_flight: set[asyncio.Task[None]] = set()
            while not await is_set_within(stop, due - loop.time()):
                due = max(due + period, loop.time())  # do not catch up in a burst after a stall
                turn += 1
                if len(in_flight) < INFLIGHT_MAX:
                    task = requests.create_task(request(self._clients[number], turn, turn * clients + number))
                    in_flight.add(task)
                    task.add_done_callback(in_flight.discard)

    async def _write(self, client: Recorder, turn: int, sequence: int) -> None:
        jobs = len(self._keys)
        if self._load.order == "sequential":
            elapsed_s = asyncio.get_running_loop().time() - self._started_s
            sequence = int(jobs * elapsed_s / self._duration_s) if elapsed_s < self._duration_s else jobs - 1
        key = self._keys[sequence % jobs]
        if key not in self._updated:
            await self._submit(f"{self._run}.{client.replica}.{turn}", key, client)

    async def apply(self, file: str, others: activity.OtherFaults, report: Callable[[activity.Outcome], None]) -> None:
        """Submit a file as the new version of the jobs that have its name.

        The step does not follow the rollout. Skerry is under test here, and a release may be broken on purpose.
        """
        name = PurePath(file).name
        [template] = Load(files=(file,)).job_documents()
        renamed = (_named(template, self._run, number) for number in range(len(self._keys)))
        jobs = {key: job for key, job in renamed if key in self._jobs}
        self._updated.update(jobs)
        try:
            async with asyncio.timeout(UPDATE_TIMEOUT_S), self._update_turn:
                await self._update(jobs)
        except TimeoutError:
            text = f"no replica acknowledged the file {name} within {UPDATE_TIMEOUT_S:g} s"
            report(activity.Outcome("apply", "failed", text))
        else:
            text = f"the file {name} was submitted as {list_names([member_name(key) for key in jobs])}"
            report(activity.Outcome("apply", "ok", text, jobs=tuple(jobs)))

    def expect_exits(self, allocations: Collection[str], *, for_good: bool) -> None:
        """Do nothing, because the exits of the load's allocations are not judged."""

    async def _update(self, jobs: Mapping[str, dict[str, Any]]) -> None:
        """Submit new versions of jobs, to each replica in turn until one acknowledges them."""

        async def are_answered() -> bool:
            return not any(key in jobs for key, _ in self._unanswered.values())

        # An earlier submission that arrived after the update would undo it.
        await until(are_answered, timeout_s=None)
        for key, job in jobs.items():
            self._jobs[key] = job
            request = f"{self._run}.update.{next(self._update_numbers)}"
            for client in itertools.cycle(self._clients):
                if await self._submit(request, key, client):
                    break
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _read(self, client: Recorder, turn: int, _: int) -> None:
        """Read the job that was written last, which a stale replica is most likely to get wrong."""
        key = self._last_written
        if self._load.timestamp_reads:  # the replica traces the result
            path = paths.join(paths.JOBS, key, "version", at_us=time.time_ns() // 1000)
            with suppress(NotSent, NoResponse):
                await self._api.request(client.replica, path, body=None, timeout_s=self._timeout_s)
            return
        complete = client.invoke(f"{self._run}.{client.replica}.read{turn}", "read", key)
        phase, value, code = await self._call(client.replica, paths.join(paths.JOBS, key), None, self._timeout_s)
        if phase == "ok" or code == "no-such-job":
            complete("ok", {"version": value.get("version", 0)}, code)  # the replica traces the index that it read at
        else:
            complete("fail", {}, code)  # a read without a response has no effect

    def _retry_clients(self, first: Recorder) -> list[Recorder]:
        return [client for client in self._clients if client.side == first.side or not self._load.sides]

    async def _retry_unknown(self, stop: asyncio.Event) -> None:
        """Retry unknown outcomes promptly, because a job remembers only its latest request IDs."""
        turn = 0
        while not await is_set_within(stop, RETRY_INTERVAL_S):
            for request, (key, first) in list(self.unknown.items())[:INFLIGHT_MAX]:
                if stop.is_set():
                    return
                clients = self._retry_clients(first)
                turn += 1
                await self._submit(request, key, clients[turn % len(clients)])

    async def _submit(self, request: str, key: str, client: Recorder) -> bool:
        """Try once to submit the job `key`, and track that for retries and the cleanup. Return whether it succeeded."""
        self._to_stop.add(key)
        complete = client.invoke(request, "submit", key, retry=request in self.unknown)
        # A retry must repeat the first attempt's body, even from another side.
        submission = key, {"job": self._job_for(key, client.side), "request_id": request}
        _, body = self._unanswered.setdefault(request, submission)
        phase = "info"  # also if the call is cancelled
        try:
            phase, value, code = await self._call(client.replica, paths.JOBS, body, self._timeout_s)
        finally:
            if phase == "info":
                self._late_writes_end_s = asyncio.get_running_loop().time() + LATE_WRITE_S
        complete(phase, value, code)
        # A rejected retry says nothing about an earlier attempt, which may still be applied.
        if phase == "ok" or (phase == "fail" and request not in self.unknown):
            self._unanswered.pop(request, None)
        if phase == "ok":
            if not is_provisional(value["index"]):
                self.acknowledged.append((asyncio.get_running_loop().time(), value["index"]))
            self.accepted.add(key)
            self._last_written = key
            self.unknown.pop(request, None)
        elif phase == "info":
            self.unknown.setdefault(request, (key, client))
        return phase == "ok"

    def _job_for(self, key: str, side: str) -> dict[str, Any]:
        job = self._jobs[key]
        if not self._load.sides_differ:
            return job
        sides = list(dict.fromkeys(client.side for client in self._clients))
        # A higher priority could preempt the cluster's other jobs.
        return job | {"priority": job.get("priority", 0) - sides.index(side)}

    async def _call(self, replica: str, path: str, body: dict[str, Any] | None, timeout_s: float) -> Outcome:
        """Make one attempt to write a job or, without a body, to read it."""
        try:
            response = await self._api.request(replica, path, body=body, timeout_s=timeout_s)
        except NotSent:
            return "fail", {}, "unreachable"
        except NoResponse as error:
            return "info", {}, error.code
        if not isinstance(response.document, dict):
            return "info", {}, "not-understood"
        if response.status not in (200, 201):
            return response.error_phase, {}, response.error_code
        job = response.decode(JobDetail) if body is None else response.decode(JobWriteResponse)
        value = {"index": job.index, "version": job.version}
        if job.provisional:
            value["provisional"] = True
        return "ok", value, ""

    async def resolve_unknown(self) -> int:
        """Retry every request with an unknown outcome. Return how many remain unknown."""
        with suppress(TimeoutError):
            async with asyncio.timeout(RESOLVE_TIMEOUT_S):
                while self.unknown:
                    for request, (key, first) in list(self.unknown.items()):
                        for client in self._retry_clients(first):
                            await self._submit(request, key, client)
                            if request not in self.unknown:
                                break
                    if self.unknown:
                        await asyncio.sleep(RETRY_INTERVAL_S)
        return len(self.unknown)

    async def stop_jobs(self) -> bool:
        """Try to stop every job that may have been created. Returns True when none is left; otherwise call again."""
        for replica in self._api.replicas:
            await self._finish_submissions(replica)
            for key in sorted(self._to_stop):
                body = {"request_id": f"{self._jobs[key]['name']}.stop"}
                if not await self._write_for_cleanup(replica, paths.join(paths.JOBS, key, "stop"), body):
                    break
                self._to_stop.remove(key)
        return not self._to_stop

    async def purgeable_jobs(self) -> list[str]:
        """Return the IDs of the load's jobs, once no replica can still commit one of their submissions.

        A purged job forgets its request IDs, so a late duplicate would start it again.
        """
        await asyncio.sleep(max(0.0, self._late_writes_end_s - asyncio.get_running_loop().time()))
        return list(self._keys)

    async def _finish_submissions(self, replica: str) -> None:
        """Repeat the submissions of an interrupted run. One that was applied after the stop would restart its job."""
        for request, (key, body) in list(self._unanswered.items()):
            if key not in self._to_stop:
                continue
            if not await self._write_for_cleanup(replica, paths.JOBS, body):
                return
            del self._unanswered[request]

    async def _write_for_cleanup(self, replica: str, path: str, body: dict[str, Any]) -> bool:
        """Return whether a write succeeded or its job is gone. This must work even if responses do not decode."""
        try:
            response = await self._api.request(replica, path, body=body, timeout_s=STOP_TIMEOUT_S)
        except (NotSent, NoResponse):
            return False
        return response.status in (200, 201) or response.error_code == "no-such-job"


def _jobs(load: Load, run: str) -> dict[str, dict[str, Any]]:
    """Return the load's jobs by ID. Their names have a part of the run's ID, so they never replace a user's job."""
    templates: list[dict[str, Any]] = [without_defaults(spec) for spec in load.read_files()]
    generated = {
        "kind": load.kind,
        "replicas": load.replicas,
        "command": list(load.command),
        "on_disconnect": load.on_disconnect,
        "terminationGracePeriodSeconds": load.grace,
        "consistency": load.consistency,
    }
    count = load.jobs or len(templates) or JOBS_DEFAULT
    numbered = zip(range(count), itertools.cycle(templates or [generated]))
    return dict(_named(template, run, number) for number, template in numbered)


def _named(template: dict[str, Any], run: str, number: int) -> tuple[str, dict[str, Any]]:
    """Return the ID and the specification that a job file has as one of the load's jobs."""
    stem = f"{number}-{template.get('name', '')}"[: NAME_LENGTH_MAX - len(load_job_name(run, ""))].rstrip("-")
    name = load_job_name(run, stem)
    return f"{template.get('namespace', 'default')}/{name}", template | {"name": name}
