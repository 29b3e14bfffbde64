"""Submit jobs to a benchmark's cluster, and follow its event stream to see them placed."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Any, Final

import aiohttp
import msgspec
from msgspec import Struct

from benchmarks.submit.cluster import Cluster

SIZE_MAX: Final = 50
SIZE_MEAN: Final = (1 + SIZE_MAX) / 2
LATE_S: Final = 15.0
"""An allocation that is placed later than this counts as not placed."""
RETRY_S: Final = 0.05
CLOG_CALLERS: Final = 64
CLOG_CPUS: Final = 1_000_000
"""CPUs requested by each blocking job. Only one such job fits on a node."""
CLOG_KINDS: Final = 50
"""Number of distinct requests among the blocking jobs."""


class Submitted:
    """The progress of one submitted job. Times are monotonic seconds.

    Attributes:
        due_s: Scheduled submission time.
        size: Number of allocations.
        acknowledged_s: When the submission ended, with or without success.
        assigned_s: When nodes received its assignments. The scale benchmark fills this in after each phase.
        placed: When each allocation was first placed, by its name.
        all_placed: Set once every allocation is placed.
    """

    def __init__(self, due_s: float, size: int) -> None:
        self.due_s = due_s
        self.size = size
        self.acknowledged = False
        self.acknowledged_s = due_s
        self.assigned_s: list[float] = []
        self.placed: dict[str, float] = {}
        self.all_placed = asyncio.Event()


class _Change(Struct):
    """The fields of an event that the benchmark reads."""

    k: str
    index: int = 0
    do: str = ""
    job: str = ""
    allocation: str = ""
    node: str = ""


class Events:
    """Follow the event stream. It is resumed where it ended, at another replica if necessary.

    Attributes:
        jobs: The jobs whose placements are recorded, by ID.
        lost: When nodes were declared lost, in monotonic seconds, by (node, log index).
        gaps: How often events were missed.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.jobs: dict[str, Submitted] = {}
        self.lost: dict[tuple[str, int], float] = {}
        self.gaps = 0
        self._index = 0
        self._decoder = msgspec.json.Decoder(_Change)

    @asynccontextmanager
    async def following(self, replica: str) -> AsyncIterator[None]:
        """Follow the stream of `replica`, or of another once it is killed, while the block runs."""
        task = asyncio.create_task(self._follow(replica))
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def _follow(self, replica: str) -> None:
        cluster = self.cluster
        while True:
            replica = replica if replica in cluster.alive else cluster.alive[0]
            since = max(0, self._index - 1)  # the stream may have ended between two events of one index
            with suppress(aiohttp.ClientError):
                url, rest = f"{cluster.apis[replica]}/v1/events?since={since}", b""
                async with cluster.http.get(url, timeout=_ENDLESS, raise_for_status=True) as answer:
                    async for chunk in answer.content.iter_any():
                        lines, _, rest = (rest + chunk).rpartition(b"\n")
                        self._record(self._decoder.decode_lines(lines), since)
            await asyncio.sleep(RETRY_S)

    def _record(self, changes: list[_Change], since: int) -> None:
        now_s = time.monotonic()
        for change in changes:
            self._index = max(self._index, change.index)
            if change.do == "bind" and (job := self.jobs.get(change.job)) is not None:
                job.placed.setdefault(change.allocation, now_s)
                if len(job.placed) >= job.size:
                    job.all_placed.set()
            elif change.k == "node" and change.do == "lost":
                self.lost.setdefault((change.node, change.index), now_s)
            elif change.k == "gap" and change.index > since + 1:
                self.gaps += 1


def no_overrides() -> Mapping[str, Any]:
    """Draw the default job."""
    return {}


class LoadGenerator:
    """Submit jobs whose names start with `name`. `events` records when they are placed.

    Loads with the same `seed`, which defaults to the name, have the same arrivals and job sizes.

    Attributes:
        jobs: The submitted jobs, by ID.
        errors: Failed requests, by error code.
        retry: Whether to repeat a failed request for up to `LATE_S`.
    """

    def __init__(self, events: Events, name: str, *, retry: bool = True, seed: str = "") -> None:
        self.jobs: dict[str, Submitted] = {}
        self.errors = Counter[str]()
        self.retry = retry
        self._events = events
        self._name = name
        self._rng = Random(seed or name)  # noqa: S311  sizes and pauses, no secrets
        self._turn = 0

    async def submit(self, due_s: float, job_file: Mapping[str, Any] | None = None) -> Submitted:
        """Submit one job. Its size is random unless `job_file`, whose fields override the defaults, has one."""
        name = self._next_name()
        wanted = {**JOB, "name": name, "replicas": self._rng.randint(1, SIZE_MAX), **(job_file or {})}
        job = self.jobs[f"default/{name}"] = self._events.jobs[f"default/{name}"] = Submitted(due_s, wanted["replicas"])
        if wanted["kind"] == "system":  # its size is the number of nodes, and is not waited for
            del wanted["replicas"]
            job.size = 0
        job.acknowledged = await self.post("/v1/jobs", {"job": wanted, "request_id": name}, due_s)
        job.acknowledged_s = time.monotonic()
        return job

    def _next_name(self) -> str:
        return f"{self._name}-{len(self.jobs) + 1}"

    async def stop(self, job_id: str) -> None:
        """Request that a job is stopped."""
        await self.post(f"/v1/jobs/{job_id}/stop", {"request_id": job_id.replace("/", "-stop-")}, time.monotonic())

    async def post(self, path: str, request: Mapping[str, Any], due_s: float) -> bool:
        """Send a write to the replicas in turn, and return whether one acknowledged it."""
        cluster, body = self._events.cluster, msgspec.json.encode(request)
        while True:
            self._turn += 1
            url = cluster.apis[cluster.alive[self._turn % len(cluster.alive)]] + path
            try:
                async with cluster.http.post(url, data=body, headers=_JSON) as answer:
                    text = await answer.read()
                    if answer.status < 300:
                        return True
                    assert answer.status >= 500 or answer.status == 429, text
                    self.errors[msgspec.json.decode(text)["code"]] += 1
            except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError):
                self.errors["no response"] += 1
            if not self.retry or time.monotonic() >= due_s + LATE_S:
                return False
            await asyncio.sleep(RETRY_S)

    async def submit_blockers(self, count: int) -> None:
        """Submit `count` jobs so large that one fits on each node and the rest stay pending."""
        left = iter(range(count))

        async def caller() -> None:
            for number in left:
                requests = {"cpu": str(CLOG_CPUS + number % CLOG_KINDS), "memory": "1Mi"}
                await self.submit(time.monotonic(), {"resources": {"requests": requests}})

        async with asyncio.TaskGroup() as group:
            for _ in range(CLOG_CALLERS):
                group.create_task(caller())

    async def closed_loop(
        self, callers: int, seconds: float, draw: Callable[[], Mapping[str, Any]] = no_overrides
    ) -> None:
        """A closed load: each caller submits the next job once all of its last one is placed."""
        end_s = time.monotonic() + seconds

        async def caller() -> None:
            while (now_s := time.monotonic()) < end_s:
                job = await self.submit(now_s, draw())
                with suppress(TimeoutError):  # then it counts as not placed
                    async with asyncio.timeout(LATE_S):
                        await job.all_placed.wait()

        async with asyncio.TaskGroup() as group:
            for _ in range(callers):
                group.create_task(caller())

    def arrivals(
        self, per_s: float, seconds: float, draw: Callable[[], Mapping[str, Any]]
    ) -> list[tuple[float, dict[str, Any]]]:
        """Return (seconds from the start, `job_file` from `draw`) for jobs with `per_s` placements a second in all.

        Sorted uniform times are a Poisson process with a given number of arrivals. If that number were random too, a
        short load could miss its rate by a tenth.
        """
        job_files, remaining = [], max(1, round(per_s * seconds))
        while remaining:
            job_file = {"replicas": self._rng.randint(1, SIZE_MAX), **draw()}
            job_file["replicas"] = min(job_file["replicas"], remaining)
            remaining -= job_file["replicas"]
            job_files.append(job_file)
        offsets_s = sorted(self._rng.uniform(0, seconds) for _ in job_files)
        return list(zip(offsets_s, job_files, strict=True))

    async def open_loop(
        self,
        per_s: float,
        seconds: float,
        draw: Callable[[], Mapping[str, Any]] = no_overrides,
        stop_after_s: float = 0,
    ) -> None:
        """Submit the jobs of `arrivals`. Return when all are placed or late.

        With `stop_after_s`, each service is stopped that long after it was placed.
        """

        async def run_job(due_s: float, job_file: Mapping[str, Any]) -> None:
            job_id = f"default/{self._next_name()}"
            job = await self.submit(due_s, job_file)
            if stop_after_s and job.acknowledged and job_file.get("kind") == "service":
                with suppress(TimeoutError):  # then it counts as not placed
                    await asyncio.wait_for(job.all_placed.wait(), LATE_S)
                await asyncio.sleep(stop_after_s)
                await self.stop(job_id)

        schedule = self.arrivals(per_s, seconds, draw)
        began_s = time.monotonic()
        end_s = began_s + seconds
        async with asyncio.TaskGroup() as group:
            for offset_s, job_file in schedule:
                await asyncio.sleep(began_s + offset_s - time.monotonic())
                group.create_task(run_job(began_s + offset_s, job_file))
        with suppress(TimeoutError):
            async with asyncio.timeout(end_s + LATE_S - time.monotonic()):
                await self.all_placed()

    async def all_placed(self) -> None:
        """Wait until every acknowledged job is placed."""
        for job in list(self.jobs.values()):
            if job.acknowledged:
                await job.all_placed.wait()


_ENDLESS: Final = aiohttp.ClientTimeout(total=None)
_JSON: Final = {"Content-Type": "application/json"}
JOB: Final[dict[str, Any]] = {
    "kind": "batch",
    "command": ["/bin/true"],
    "resources": {"requests": {"cpu": "10m", "memory": "1Mi"}},
}
