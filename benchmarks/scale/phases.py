"""Measure the phases of the scale benchmark, and judge them.

A phase is a flat JSON object. Counters cover the time since the previous phase ended, so that nothing is missed between
two phases. In `hold`, the counters of `_NO_HARM` cover the cluster's whole life. CPU time covers only the phase itself.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

from benchmarks.machine import OtherLoad, python_loop_ms
from benchmarks.scale.costs import delivery_latencies, per_placement, read_totals
from benchmarks.scale.elections import explain_elections
from benchmarks.scale.kinds import KINDS
from benchmarks.submit.cluster import Cluster, ProcessExited
from benchmarks.submit.load import Events
from benchmarks.submit.nodes import Census, node_name

Phase = dict[str, Any]

PAUSE_MESSAGE: Final = "declaring nodes lost is paused"
"""What the leader logs when a mass-loss pause begins."""
CENSUS_INTERVAL_S: Final = 0.15
CENSUS_NODES_PER_S: Final = 20_000
"""A census visits every node, so large clusters are polled less often."""
RECEIPTS_WAIT_S: Final = 2.0
LOSS_S_MAX: Final = 120

LOADS: Final = ("offered", "mixed", "churn")
"""The runs that submit at a given rate."""

_KEEPS_UP: Final[dict[str, float]] = {"unplaced": 0, "new_terms": 0, "lapsed_leases": 0}
_NO_HARM: Final = {"lapsed_leases": 0, "nodes_lost": 0, "loss_pauses": 0}
LIMITS: Final[dict[str, dict[str, float]]] = {
    "hold": {**_NO_HARM, "event_gaps": 0, "declared_lost_s": LOSS_S_MAX},
    "fill": {"lapsed_leases": 0, "nodes_lost": 0},
    "resume": {"nodes_lost": 0},
    "restart": {"lapsed_leases": 0},
    "rolling": {"lapsed_leases": 0},
    "overload": {"lapsed_leases": 0, "new_terms": 0, "missing_jobs": 0, "unplaced_jobs": 0},
    "big-job submit": {"new_terms": 0},
    "big-job update": {"new_terms": 0},
    "big-job stop": {"new_terms": 0},
    **dict.fromkeys(LOADS, _KEEPS_UP),
    **{f"filled {load}": _KEEPS_UP for load in LOADS},
    **{f"beside {kind}": {"unplaced": 0} for kind in KINDS},
    "burst": {"unplaced": 0},
    "exhausted": {"placed_while_full": 0},
    "freed": {"unplaced": 0},
}
"""The highest values with which a phase passes."""


def verdict(phase: Mapping[str, Any]) -> list[str]:
    """Return the conditions that a phase violates. A figure that was not measured violates its condition."""
    return [
        f"{name} is {phase[name]:g}, but at most {limit:g} is allowed" if name in phase else f"{name} was not measured"
        for name, limit in LIMITS.get(phase["phase"], {}).items()
        if phase.get(name, limit + 1) > limit
    ]


class Unfinished(Exception):
    """A phase did not reach its end, so the cluster is in no state for further runs."""


class Recorder:
    """Measure one phase after another on a cluster of `nodes` healthy nodes, and pass each to `done`."""

    def __init__(self, cluster: Cluster, nodes: int, done: Callable[[Phase], None]) -> None:
        self.cluster = cluster
        self.nodes = nodes
        self.is_filled = False
        self.events = Events(cluster)
        self._done = done
        self._healthy = frozenset(map(node_name, range(nodes)))
        self._totals: dict[str, int] = {}
        self._session_ends = Counter[str]()

    @asynccontextmanager
    async def phase(self, name: str) -> AsyncIterator[Phase]:
        """Measure the block, which adds its own figures. Raises Unfinished if it times out or a process exits."""
        cluster, problems = self.cluster, []
        found: Phase = {"phase": name, "nodes": self.nodes, "replicas": len(cluster.replicas), "filled": self.is_filled}
        try:
            leader = await cluster.leader()
            self._totals = self._totals or {"new_terms": int((await cluster.gauges(leader))["term"])}
            async with self.events.following(leader):
                before = await read_totals(cluster)
                others, used_s, began_s = OtherLoad(()), cluster.cpu_s(), time.monotonic()
                try:
                    yield found
                except Unfinished as error:
                    problems.append(str(error))
                self._add_resources(found, leader, used_s, began_s, others.share())
                await self._add_costs(found, before, began_s)
                await self._add_latencies(found, began_s)
                await self._add_counters(found)
                if "rate" in found:  # the speed of a shared machine changes between runs
                    found["python_loop_ms"] = round(python_loop_ms(), 1)
        except ProcessExited as error:
            problems.append(error.message)
        except TimeoutError:
            problems.append("the cluster does not respond")
        self._done(found | {"problems": problems + verdict(found)})
        if problems:
            raise Unfinished(problems[0])

    async def wait(self, what: str, timeout_s: float, awaited: Awaitable[object]) -> float:
        """Return how many seconds `awaited` took. Raises Unfinished, naming `what`, after `timeout_s`."""
        began_s = time.monotonic()
        try:
            await asyncio.wait_for(awaited, timeout_s)
        except TimeoutError:
            raise Unfinished(f"{what}: not within {timeout_s:.0f} s") from None
        return round(time.monotonic() - began_s, 2)

    async def nodes_reach(
        self, what: str, timeout_s: float, reached: Callable[[Census], bool], since_ns: int = 0, name: str = "nodes"
    ) -> None:
        """Poll the nodes until `reached` holds. Raises Unfinished, naming `what`, after `timeout_s`."""
        end_s = time.monotonic() + timeout_s
        while not reached(census := await self.cluster.census(since_ns, name)):
            self.cluster.check()
            if time.monotonic() > end_s:
                state = f"{census.renewed} renewed, {census.running} running, {census.unreported} unreported"
                raise Unfinished(f"{what}: not within {timeout_s:.0f} s ({state})")
            await asyncio.sleep(max(CENSUS_INTERVAL_S, self.nodes / CENSUS_NODES_PER_S))

    def _add_resources(
        self, found: Phase, leader: str, used_s: Mapping[str, float], began_s: float, busy_share: float
    ) -> None:
        cluster, now_s = self.cluster, time.monotonic()
        seconds, memory = now_s - began_s, cluster.memory_mib()
        spent_s = {name: total - used_s.get(name, 0) for name, total in cluster.cpu_s().items()}
        percent = {name: round(100 * used_s / seconds, 1) for name, used_s in spent_s.items()}
        followers = [percent[name] for name in cluster.alive if name != leader]
        readings = [reading for name in cluster.replicas for reading in cluster.readings(name, began_s, now_s)]
        found |= {
            "seconds": round(seconds, 1),
            "cpu_percent": {name: percent[name] for name in cluster.replicas},
            "replicas_cpu_percent": round(sum(percent[name] for name in cluster.replicas), 1),
            "leader": leader,
            "leader_cpu_percent": percent[leader],
            "follower_cpu_percent": round(sum(followers) / len(followers), 1),
            "simulator_cpu_percent": percent["nodes"],
            "others_share": round(max(0.0, busy_share - sum(spent_s.values()) / seconds / (os.cpu_count() or 1)), 2),
            "memory_mib": round(max(memory.get(name, 0) for name in cluster.replicas)),
            "stall_ms": round(max((reading.stall_ms for reading in readings), default=0)),
            "stall_cpu_ms": round(max((late for reading in readings for late in reading.late_ms), default=0)),
            "gc_ms": round(max((reading.gc_ms for reading in readings), default=0)),
        }
        if placed := found.get("placements"):
            found["cpu_ms_per_placement"] = round(1e3 * sum(spent_s[name] for name in cluster.replicas) / placed, 3)
            busiest_s = max(spent_s[name] for name in cluster.replicas)
            found["busiest_cpu_ms_per_placement"] = round(1e3 * busiest_s / placed, 3)

    async def _add_costs(self, found: Phase, before: Counter[str], began_s: float) -> None:
        if placed := found.get("placements"):
            cluster, used = self.cluster, await read_totals(self.cluster)
            used.subtract(before)
            now_s = time.monotonic()
            readings = [reading for name in cluster.alive for reading in cluster.readings(name, began_s, now_s)]
            found |= per_placement(used, readings, placed)

    async def _add_latencies(self, found: Phase, began_s: float) -> None:
        """Add the latencies of the jobs that were submitted in this phase. Their last assignments may be under way."""
        jobs = [job for job in self.events.jobs.values() if job.acknowledged_s >= job.due_s >= began_s]
        jobs = [job for job in jobs if job.acknowledged]
        end_s = time.monotonic() + RECEIPTS_WAIT_S
        while True:
            for name, times_s in (await self.cluster.receipts()).items():
                if name in self.events.jobs:
                    self.events.jobs[name].assigned_s += times_s
            if time.monotonic() > end_s or all(len(job.assigned_s) >= len(job.placed) for job in jobs):
                break
            await asyncio.sleep(CENSUS_INTERVAL_S)
        if found.get("placements"):
            found |= delivery_latencies(jobs, time.monotonic())

    async def _add_counters(self, found: Phase) -> None:
        cluster = self.cluster
        census, gauges = await cluster.census(), await cluster.gauges(await cluster.leader())
        totals = {
            "new_terms": int(gauges["term"]),
            "lapsed_leases": census.lapses,
            "nodes_lost": sum(node in self._healthy for node, _ in self.events.lost),
            "loss_pauses": sum(cluster.log(name).count(PAUSE_MESSAGE) for name in cluster.replicas),
            "event_gaps": self.events.gaps,
        }
        ends = Counter(census.session_ends)
        found |= {name: total - self._totals.get(name, 0) for name, total in totals.items()}
        if found["phase"] == "hold":
            found |= {name: totals[name] for name in _NO_HARM}
        found |= {"leased": census.renewed, "lease_s": census.lease_ms / 1000, "allocations": census.running}
        found["elections"] = []
        if found["new_terms"]:
            found["elections"] = explain_elections(cluster, self._totals["new_terms"], totals["new_terms"])
        found["session_ends"] = dict((ends - self._session_ends).most_common())
        self._totals, self._session_ends = totals, ends
