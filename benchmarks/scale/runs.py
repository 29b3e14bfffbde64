"""The runs of the scale benchmark. Each takes a cluster whose nodes are registered through one or more phases."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any, Final, TypeVar

import numpy as np
from msgspec import Struct

from benchmarks.scale.kinds import KINDS
from benchmarks.scale.mix import Mix
from benchmarks.scale.phases import LOADS, LOSS_S_MAX, Phase, Recorder, Unfinished
from benchmarks.scale.prepared import FILL_JOB, FILL_JOB_SIZE, restore_prepared
from benchmarks.submit.cluster import TIMEOUT_S, Cluster, allow_connections
from benchmarks.submit.load import JOB, LoadGenerator, no_overrides
from benchmarks.submit.nodes import CORES, Prepared, node_name
from cluster.runtime.clock import SystemClock
from scheduler.server.restore import RestoreResult
from skerry.errors import UsageError

TIMER_S: Final = 0.1
"""A stall can be this much longer than measured. A timer of 20 ms cost each idle replica 0.7 % of a core."""
SLOWEST_PER_S: Final = 250
"""A wait gives up if fewer allocations than this are handled per second, after a grace of `TIMEOUT_S`."""
CALLERS: Final = 64
OVERLOAD_FACTOR: Final = 3
BURST_JOBS: Final = 400
PENDING_JOBS: Final = 200
RESERVED_AFTER_S: Final = 16
"""A service counts as starving after 10 s, and the leader looks for such jobs every 5 s."""
RUN_TIME_S: Final = 5.0
"""How long the jobs of `churn` run, but at most for a third of the load."""
STOP_TIMEOUT_S: Final = 300
"""As in the replica's systemd unit."""
RATE_MAX: Final = 100_000
SECONDS_MAX: Final = 600
FILL_CALLERS: Final = 4
FILL_STEP: Final = 10 * FILL_JOB_SIZE
"""`fill` waits whenever the simulated nodes are this many allocations behind.

All nodes share one process, which can be slower than the replicas. Its backlog would then grow until the nodes miss
their own heartbeats, as agents on separate machines would not.
"""
_T = TypeVar("_T")


class Options(Struct, frozen=True):
    """The sizes of the loads, and what runs them. See ``python -m benchmarks scale --help``."""

    seconds: float
    hold_seconds: float
    rate: float
    per_node: int
    copies: int
    tls: bool = True
    source: Path | None = None
    prepared: Path | None = None


class Step(Struct, frozen=True):
    """One of `RUNS`. One of `LOADS` may have its own rate and then its own seconds as `arguments`."""

    name: str
    arguments: tuple[float, ...] = ()


class Runs(Recorder):
    """The runs on one cluster."""

    def __init__(self, cluster: Cluster, nodes: int, options: Options, done: Callable[[Phase], None]) -> None:
        super().__init__(cluster, nodes, done)
        self._options = options
        self._loads: list[LoadGenerator] = []
        """The loads whose jobs are stopped before the next run."""
        self._filled = 0

    async def register(self) -> None:
        """Start the nodes, and wait until each has a lease."""
        async with self.phase("register"):
            await self.cluster.start_nodes(self.nodes, realistic=True)
            await self.nodes_reach("all nodes leased", TIMEOUT_S + self.nodes / 20, lambda c: c.renewed == self.nodes)

    async def resume(self, restored: RestoreResult) -> None:
        """Start the nodes of a prepared state, and wait until each has a lease and knows its allocations."""
        self._filled, self.is_filled = self.nodes * self._options.per_node, True
        async with self.phase("resume"):
            catalog = restored.generation, await self.cluster.catalog_index()
            await self.cluster.start_nodes(self.nodes, realistic=True, prepared=Prepared(restored.index, catalog))
            await self.nodes_reach(
                "all nodes resumed",
                TIMEOUT_S + self.nodes / 20,
                lambda census: census.renewed == self.nodes and census.running == self._filled,
            )

    async def restore(self, *, keep_jobs: bool = False) -> None:
        """Undo the previous run: restart a killed replica, and stop all jobs but those of `fill`."""
        for name in [name for name in self.cluster.replicas if name not in self.cluster.alive]:
            async with self.phase("rejoin"):
                await self.cluster.start_replica(name)
                await self.wait(f"{name} caught up", _timeout_s(self._filled / 10), self._caught_up(name))
        if self._loads and not keep_jobs:
            async with self.phase("clear"):
                await self._stop_jobs(self._loads)
                await self._all_running(self._filled)
            self._loads = []

    async def settle(self) -> None:
        """Wait until the replicas no longer redirect sessions to their shard owners."""
        async with self.phase("settle"):
            await self.cluster.settle()

    async def idle(self) -> None:
        """Submit nothing."""
        async with self.phase("filled idle" if self._filled else "idle"):
            await asyncio.sleep(self._options.seconds)

    async def offered(self, rate: float = 0, seconds: float = 0) -> None:
        """Submit `rate` placements a second. Both arguments default to the options."""
        await self._offer("offered", no_overrides, rate, seconds)

    async def mixed(self, rate: float = 0, seconds: float = 0) -> None:
        """Like `offered`, with unlike jobs that have ports and placement rules."""
        await self._offer("mixed", Mix(self.nodes).draw, rate, seconds)

    async def churn(self, rate: float = 0, seconds: float = 0) -> None:
        """Like `mixed`, but batch jobs succeed and services are stopped while others arrive."""
        run_time_s = min(RUN_TIME_S, (seconds or self._options.seconds) / 3)
        await self._offer("churn", Mix(self.nodes, run_time_s).draw, rate, seconds, run_time_s)
        self._loads.pop()  # its jobs have ended

    async def kinds(self) -> None:
        """Submit the same plain load beside each of `KINDS` in turn."""
        for kind, job_files in KINDS.items():
            await self.restore()
            neighbours = self._load("neighbour")
            async with self.phase("neighbours"):
                for job_file in job_files:
                    if not (await neighbours.submit(time.monotonic(), job_file)).acknowledged:
                        raise Unfinished(f"{kind}: a job was not accepted")
                await asyncio.sleep(RESERVED_AFTER_S if kind == "reservation" else self._options.seconds / 5)
            await self._offer(f"beside {kind}", no_overrides)

    async def _offer(
        self,
        name: str,
        draw: Callable[[], Mapping[str, Any]],
        rate: float = 0,
        seconds: float = 0,
        run_time_s: float = 0,
    ) -> None:
        rate, seconds = rate or self._options.rate, seconds or self._options.seconds
        load = self._load(name.replace(" ", "-"))
        await self.cluster.connect()
        async with self.phase(f"filled {name}" if self._filled else name) as found:
            if name in LOADS:
                found["rate"] = rate
            found["sent_mb_per_s"], _ = await asyncio.gather(
                self._sent_mb_per_s(seconds), load.open_loop(rate, seconds, draw, run_time_s)
            )
            offered = sum(job.size for job in load.jobs.values())
            found |= {"offered_per_s": round(offered / seconds), **latencies(load)}
            # A backlog belongs to this phase's CPU time, and must not burden the next run.
            if run_time_s:
                await self._all_running(self._filled)
            else:
                await self.wait("all placed", _timeout_s(found["unplaced"]), load.all_placed())
                await self.nodes_reach("all reported", _timeout_s(offered), lambda census: not census.unreported)
            found["placements"] = sum(len(job.placed) for job in load.jobs.values())

    async def _sent_mb_per_s(self, seconds: float) -> float:
        """Measure only while jobs arrive, because the quieter end of a phase would lower the mean."""
        before, began_s = self.cluster.sent_bytes(), time.monotonic()
        await asyncio.sleep(seconds)
        return round((self.cluster.sent_bytes() - before) / (time.monotonic() - began_s) / 1e6, 2)

    async def kill(self) -> None:
        """Kill the leader, and watch until every node has renewed its lease."""
        async with self.phase("kill") as found:
            await self._kill_leader(found)

    async def restart(self) -> None:
        """Kill the leader and start it again at once. Watch until it has caught up and every lease is renewed."""
        async with self.phase("restart") as found:
            name = await self.cluster.leader()
            await self.cluster.kill(name)
            killed_s = time.monotonic()
            await self.cluster.start_replica(name)
            timeout_s = _timeout_s(self._filled / 10)
            found["caught_up_s"] = await self.wait(f"{name} caught up", timeout_s, self._caught_up(name))
            await self._all_renewed(SystemClock().now_ns())  # until then, a lease may still lapse because of it
            found["all_renewed_s"] = round(time.monotonic() - killed_s, 1)

    async def rolling(self) -> None:
        """Stop and start each replica gracefully, as soon as the previous one has caught up."""
        async with self.phase("rolling"):
            for name in self.cluster.replicas:
                await self.wait(f"{name} stopped", STOP_TIMEOUT_S, self.cluster.terminate(name))
                await self.cluster.start_replica(name)
                await self.wait(f"{name} caught up", _timeout_s(self._filled / 10), self._caught_up(name))
            await self._all_renewed(SystemClock().now_ns())

    async def hold(self) -> None:
        """Kill the leader, then one additional node, and stay up on the remaining replicas."""
        cluster, victim = self.cluster, node_name(self.nodes)

        async def declared_lost() -> float | None:
            return next((at_s for (node, _), at_s in self.events.lost.items() if node == victim), None)

        async with self.phase("hold") as found:
            end_s = time.monotonic() + self._options.hold_seconds
            await cluster.start_nodes(1, name=victim, first=self.nodes)
            await asyncio.sleep(self._options.hold_seconds / 10)
            await self._kill_leader(found)
            now_ns = SystemClock().now_ns()  # a node that has just renewed its lease takes the longest to be lost
            await self.nodes_reach(f"{victim} renewed", 2 * LOSS_S_MAX, lambda c: c.renewed == 1, now_ns, victim)
            await cluster.kill(victim)
            lost = cluster.until(declared_lost, timeout_s=2 * LOSS_S_MAX)
            found["declared_lost_s"] = await self.wait(f"{victim} declared lost", 2 * LOSS_S_MAX, lost)
            await asyncio.sleep(end_s - time.monotonic())

    async def fill(self) -> None:
        """Place long-running allocations on all nodes, then measure the filled cluster."""
        total, load = self.nodes * self._options.per_node, LoadGenerator(self.events, "fill")

        async def place(first: int) -> None:
            size = min(FILL_JOB_SIZE, total - first)
            job = await load.submit(time.monotonic(), {**FILL_JOB, "replicas": size})
            await job.all_placed.wait()

        async def place_step(first: int) -> None:
            await _for_each(range(first, min(first + FILL_STEP, total), FILL_JOB_SIZE), place, FILL_CALLERS)
            await self.nodes_reach(f"{first} running", TIMEOUT_S, lambda census: census.running >= first)

        async def place_all() -> None:
            for first in range(0, total, FILL_STEP):
                await place_step(first)

        async with self.phase("fill") as found:
            taken_s = await self.wait("all placed", _timeout_s(total), place_all())
            await self._all_running(total)
            found |= {"placements": total, "placements_per_s": round(total / taken_s)}
        self._filled, self.is_filled = total, True
        await self.idle()
        await self.offered()

    async def overload(self) -> None:
        """Measure the rate of a closed loop, then offer a multiple of it without retries."""
        seconds, closed = self._options.seconds, self._load("saturated")
        async with self.phase("saturated") as found:
            began_s = time.monotonic()
            await closed.closed_loop(CALLERS, seconds)
            found |= latencies(closed)
            await self._all_running(self._filled + found["placements"])
            per_s = found["placements_per_s"] = max(1, round(found["placements"] / (time.monotonic() - began_s)))
        load = self._load("overload", retry=False)
        async with self.phase("overload") as found:
            found |= {"sustainable_per_s": per_s, "offered_per_s": OVERLOAD_FACTOR * per_s}
            await load.open_loop(OVERLOAD_FACTOR * per_s, seconds)
            accepted = {name: job for name, job in load.jobs.items() if job.acknowledged}
            size = sum(job.size for job in accepted.values())
            with suppress(Unfinished):  # the verdict reports the unplaced jobs
                await self.wait("all placed", _timeout_s(size), load.all_placed())
            found |= {
                **latencies(load),
                "submitted_jobs": len(load.jobs),
                "acknowledged_jobs": len(accepted),
                "overloaded": load.errors["overloaded"],
                "unplaced_jobs": sum(not job.all_placed.is_set() for job in accepted.values()),
            }
            await self.nodes_reach("all reported", _timeout_s(size), lambda census: not census.unreported)
            await self._all_renewed(SystemClock().now_ns())  # until then, a lease may still lapse because of the load
            found["missing_jobs"] = len(accepted.keys() - await self.cluster.job_ids(await self.cluster.leader()))

    async def big_job(self) -> None:
        """Submit one large service, replace all its allocations in a rolling update, and stop it."""
        copies, load = self._options.copies, LoadGenerator(self.events, "big")
        job = {**JOB, **_service(copies, cpu="10m", memory="1Mi"), "minReadySeconds": 0}
        started = (await self.cluster.census()).started
        async with self.phase("big-job submit") as found:
            await load.submit(time.monotonic(), job)
            await self._all_running(self._filled + copies)
            found |= {"copies": copies, "placements": copies}
        async with self.phase("big-job update") as found:
            request = {"job": {**job, "name": "big-1", "command": ["/bin/false"]}, "request_id": "big-update"}
            await load.post("/v1/jobs", request, time.monotonic())
            await self.nodes_reach("all replaced", _timeout_s(2 * copies), lambda c: c.started >= started + 2 * copies)
            await self._all_running(self._filled + copies)
            found |= {"copies": copies, "placements": copies}
        async with self.phase("big-job stop") as found:
            await self._stop_jobs([load])
            await self._all_running(self._filled)
            found["copies"] = copies

    async def burst(self) -> None:
        """Submit many jobs at the same moment."""
        load = self._load("burst")
        async with self.phase("burst") as found:
            due_s = time.monotonic()
            await asyncio.gather(*(load.submit(due_s) for _ in range(BURST_JOBS)))
            await self.wait("all placed", TIMEOUT_S, load.all_placed())
            found |= {"all_placed_s": round(time.monotonic() - due_s, 2), **latencies(load)}

    async def exhaustion(self) -> None:
        """Take all CPUs with one job, submit jobs that must stay pending, and stop the first job."""
        blocker, load = LoadGenerator(self.events, "blocker"), self._load("pending")
        async with self.phase("exhaust"):
            await blocker.submit(time.monotonic(), _service(self.nodes, cpu=str(CORES), memory="1Gi"))
            await self._all_running(self.nodes)
        async with self.phase("exhausted") as found:
            await asyncio.gather(*(load.submit(time.monotonic()) for _ in range(PENDING_JOBS)))
            await asyncio.sleep(self._options.seconds / 3)
            found["pending"] = sum(job.size for job in load.jobs.values())
            found["placed_while_full"] = sum(len(job.placed) for job in load.jobs.values())
        async with self.phase("freed") as found:
            freed_s = time.monotonic()
            for job in load.jobs.values():
                job.due_s = freed_s
            await self._stop_jobs([blocker])
            await self.wait("all placed", _timeout_s(self.nodes), load.all_placed())
            found |= {"all_placed_s": round(time.monotonic() - freed_s, 2), **latencies(load)}

    def _load(self, name: str, *, retry: bool = True) -> LoadGenerator:
        """Return a new load. All have the same seed, so that their arrivals do not depend on earlier runs."""
        self._loads.append(LoadGenerator(self.events, f"{name}-{len(self.events.jobs)}", retry=retry, seed="scale"))
        return self._loads[-1]

    async def _kill_leader(self, found: Phase) -> None:
        await self.cluster.kill(await self.cluster.leader())
        killed_s, killed_ns, load = time.monotonic(), SystemClock().now_ns(), self._load("probe")
        job = await load.submit(killed_s, {"replicas": 1})
        await self.wait("a placement", TIMEOUT_S, job.all_placed.wait())
        found["first_placement_ms"] = round(1e3 * (min(job.placed.values()) - killed_s))
        await self._all_renewed(killed_ns)
        found["all_renewed_s"] = round(time.monotonic() - killed_s, 1)

    async def _all_renewed(self, since_ns: int) -> None:
        timeout_s = TIMEOUT_S + (await self.cluster.census()).lease_ms / 1000
        await self.nodes_reach("all renewed", timeout_s, lambda census: census.renewed == self.nodes, since_ns)

    async def _all_running(self, count: int) -> None:
        """Wait until the nodes run exactly `count` allocations, and all their reports are committed."""
        timeout_s = _timeout_s(abs(count - (await self.cluster.census()).running))
        await self.nodes_reach(f"{count} running", timeout_s, lambda c: c.running == count and not c.unreported)

    async def _caught_up(self, name: str) -> None:
        index = (await self.cluster.gauges(await self.cluster.leader()))["commit_index"]
        while (await self.cluster.gauges(name))["applied_index"] < index:  # noqa: ASYNC110  polls another process
            await asyncio.sleep(0.5)

    async def _stop_jobs(self, loads: Iterable[LoadGenerator]) -> None:
        """Stop the jobs that exist, which may include some that were never acknowledged."""
        writer = LoadGenerator(self.events, "stop")
        names = [name for load in loads for name, job in load.jobs.items() if job.acknowledged or job.placed]
        await _for_each(names, writer.stop, CALLERS)


RUNS: Final = (
    "settle",
    "idle",
    *LOADS,
    "kinds",
    "kill",
    "restart",
    "rolling",
    "hold",
    "fill",
    "overload",
    "big-job",
    "burst",
    "exhaustion",
)
"""The runs that share a cluster. Each is a method of `Runs`."""


def parse_runs(options: Sequence[str], *, is_prepared: bool = False) -> list[Step]:
    """Parse comma-separated ``NAME[:RATE[:SECONDS]]``. Raises UsageError for a bad step or an impossible order."""
    steps = [_parse_step(text) for option in options for text in option.split(",")]
    names = [step.name for step in steps]
    for name in names:
        if name not in RUNS:
            raise UsageError(f"--run {name} is not known", hint=f"one of {', '.join(RUNS)}")
        if is_prepared and name in ("fill", "exhaustion"):
            raise UsageError(f"{name} needs an empty cluster", hint="leave out --prepared")
        if name in ("fill", "hold", "big-job", "exhaustion") and names.count(name) > 1:
            raise UsageError(f"--run {name} is given twice", hint="it can be used once per cluster")
    if "fill" in names and "exhaustion" in names[names.index("fill") :]:
        raise UsageError("exhaustion needs an empty cluster", hint="put it before fill")
    return steps


def _parse_step(text: str) -> Step:
    name, *numbers = text.split(":")
    limits = (RATE_MAX, SECONDS_MAX) if name in LOADS else ()
    with suppress(ValueError):  # not a number, or too many
        arguments = tuple(map(float, numbers))
        if all(0 < value <= limit for value, limit in zip(arguments, limits[: len(arguments)], strict=True)):
            return Step(name, arguments)
    raise UsageError(
        f"--run {text} is not valid",
        hint=f"only {', '.join(LOADS)} take a rate (to {RATE_MAX}) and seconds (to {SECONDS_MAX}), as in mixed:400:20",
    )


def latencies(load: LoadGenerator) -> dict[str, Any]:
    """Return the quantiles of the time from submission to placement. An unplaced allocation counts as placed now.

    Without retries, the jobs that were not acknowledged are left out.
    """
    jobs, now_s = [job for job in load.jobs.values() if job.acknowledged or load.retry], time.monotonic()
    taken_s = [at_s - job.due_s for job in jobs for at_s in job.placed.values()]
    late_s = [now_s - job.due_s for job in jobs for _ in range(job.size - len(job.placed))]
    found: dict[str, Any] = {"placements": len(taken_s), "unplaced": len(late_s), "errors": dict(load.errors)}
    if jobs:
        found |= {f"p{n}_ms": round(1e3 * float(np.percentile(taken_s + late_s, n)), 1) for n in (50, 95, 99)}
    return found


async def run_bench(
    sizes: Sequence[int], runs: Sequence[Step], options: Options, keep: Path | None, say: Callable[[Phase], None]
) -> list[Phase]:
    """Measure `runs` on a new cluster for each size.

    Args:
        sizes: Numbers of nodes.
        runs: From `parse_runs`. A phase that does not finish ends the runs on its cluster.
        options: The sizes of the loads.
        keep: Where to keep the clusters' directories, or None to delete them.
        say: Receives each phase as it ends.
    """
    allow_connections(max(sizes))
    phases: list[Phase] = []

    def done(phase: Phase) -> None:
        phases.append(phase)
        say(phase)

    for nodes in sizes:
        with ExitStack() as stack, suppress(Unfinished):
            if keep is None:
                place = stack.enter_context(TemporaryDirectory(prefix="skerry-scale-"))
            else:
                place = mkdtemp(prefix=f"{nodes}-nodes-", dir=keep)
            restored = None
            if options.prepared is not None:
                restored = await restore_prepared(options.prepared, nodes, options.per_node, Path(place) / "n1")
            async with Cluster(
                Path(place),
                owners=3,
                nodes=0,
                timer_s=TIMER_S,
                tls=options.tls,
                source=options.source,
                restored=restored is not None,
            ) as cluster:
                running = Runs(cluster, nodes, options, done)
                await (running.register() if restored is None else running.resume(restored))
                for step in runs:
                    await running.restore(keep_jobs=step.name == "restart")
                    await getattr(running, step.name.replace("-", "_"))(*step.arguments)
    return phases


def _service(size: int, **requests: str) -> dict[str, Any]:
    return {"kind": "service", "replicas": size, "resources": {"requests": requests}}


def _timeout_s(allocations: float) -> float:
    return TIMEOUT_S + allocations / SLOWEST_PER_S


async def _for_each(items: Iterable[_T], handle: Callable[[_T], Awaitable[None]], callers: int) -> None:
    left = iter(items)

    async def caller() -> None:
        for item in left:
            await handle(item)

    async with asyncio.TaskGroup() as group:
        for _ in range(callers):
            group.create_task(caller())
