"""Measure how many nodes a cluster holds and how fast it places, while every replica has the same CPU quota.

Three replicas vote, and the others are observers. The quotas apply only while a figure is measured, so that starting
the cluster does not take minutes. The simulated nodes and the load have no quota.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec import Struct

from benchmarks.machine import OtherLoad
from benchmarks.owners.quota import cpu_quotas
from benchmarks.submit.cluster import Cluster, allow_connections
from benchmarks.submit.load import Events, LoadGenerator
from benchmarks.submit.nodes import Census
from cluster.runtime.clock import SystemClock
from scheduler.controllers.shards import OTHER_OWNERS_MIN

VOTERS: Final = 3
SETTINGS: Final = {"SKERRY_RAFT_ELECTION_TIMEOUT_MS": "1500", "SKERRY_LINKS_PING_MS": "750"}
"""A replica with a tenth of a core is ten times as slow, so its timeouts must be longer."""
GROWN_LEASES: Final = {
    "SKERRY_LEASE_DURATION_MS": "60000",
    "SKERRY_LEASE_DURATION_MAX_MS": "600000",
    "SKERRY_LEASE_RENEWALS_PER_S": "25",
}
FIXED_LEASES: Final = {"SKERRY_LEASE_DURATION_MS": "100000"}
"""A lease that has not grown leaves the heartbeat interval to the node."""
HEARTBEAT_S: Final = 10.0
FAST_HEARTBEAT_S: Final = 0.25
"""For `nodes_held`. One machine cannot simulate enough nodes to fill a replica at the normal interval."""
CONFIRMED_SHARE_MIN: Final = 0.9
NODES_FIRST: Final = 150
NODES_FACTOR: Final = 1.2
FAR_FROM_FULL: Final = 0.6
"""Below this share of the followers' quotas, the search skips a step."""
NODES_MAX: Final = 10_000
CONFIRM_S: Final = 1.0
"""How long the last heartbeats of a step may take."""
CALLERS: Final = 24
SPREAD_JOB_SIZE: Final = 20


class Options(Struct, frozen=True):
    """See ``python -m benchmarks owners --help``."""

    quota: float
    nodes: int
    seconds: float
    tls: bool = True


class Figure(Struct):
    """The result of one load on one cluster.

    Attributes:
        load: ``nodes``, ``planning`` or ``plain``.
        value: Nodes held, or placements a second.
        leader_share, follower_share: The used part of the leader's quota, and the mean of the other replicas.
        machine_share: The used part of the machine. Near 1, the machine was the limit, and not the quotas.
    """

    load: str
    replicas: int
    value: int = 0
    leader_share: float = 0.0
    follower_share: float = 0.0
    machine_share: float = 0.0
    elections: int = 0
    lost_sessions: int = 0


class Bench:
    """The measurements on one cluster."""

    def __init__(self, cluster: Cluster, options: Options) -> None:
        self._cluster = cluster
        self._options = options
        self._events = Events(cluster)
        self._nodes = 0
        self._node_processes: list[str] = []

    async def grow_to(self, nodes: int, heartbeat_s: float = HEARTBEAT_S) -> None:
        """Add nodes, and wait until they have leases. Each connects to its owner, as it would after a redirect."""
        cluster, name, added = self._cluster, f"nodes-{nodes}", nodes - self._nodes
        owners = (await cluster.get(await cluster.leader(), "/v1/status?digest=false"))["shard_owners"]
        await cluster.start_nodes(
            added, name=name, first=self._nodes, realistic=True, owners=owners, heartbeat_s=heartbeat_s
        )
        self._nodes = nodes
        self._node_processes.append(name)

        async def all_leased() -> bool | None:
            return (await cluster.census(name=name)).renewed == added or None

        await cluster.until(all_leased)

    async def nodes_held(self) -> Figure:
        """Add nodes until too few heartbeats are confirmed, and return the last step that passed."""
        held, nodes = Figure("nodes", len(self._cluster.replicas)), NODES_FIRST
        while nodes <= NODES_MAX:
            await self.grow_to(nodes, FAST_HEARTBEAT_S)
            figure = await self._hold()
            if not figure.value:
                figure = await self._hold()  # one stall of the machine must not end the search
            if not figure.value:
                held.machine_share = figure.machine_share  # shows whether the machine ended the search
                break
            held = figure
            steps = 2 if figure.follower_share < FAR_FROM_FULL else 1
            nodes = round(nodes * NODES_FACTOR**steps)
        return held

    async def _hold(self) -> Figure:
        """Return a figure with the number of nodes if their heartbeats are confirmed in time, and otherwise with 0."""
        async with self._measuring("nodes") as figure:
            # Confirmations come in bursts, so they are counted by the time at which their heartbeats were sent.
            now_s = SystemClock().now_ns() / 1e9
            window = range(ceil(now_s), ceil(now_s) + ceil(self._options.seconds / 4))
            await asyncio.sleep(window.stop + CONFIRM_S - now_s)
            confirmed = await self._total(lambda census: sum(census.confirmations.get(second, 0) for second in window))
        expected = self._nodes * len(window) / FAST_HEARTBEAT_S
        if confirmed >= CONFIRMED_SHARE_MIN * expected and not figure.elections:
            figure.value = self._nodes
        return figure

    async def placement_rate(self, name: str) -> Figure:
        """Run a closed load. The time counts until the nodes run every allocation and have reported that."""
        cluster, load, numbers = self._cluster, LoadGenerator(self._events, name), count()
        leader, before = await cluster.leader(), await self._total(lambda census: census.running)
        follower = next(replica for replica in reversed(cluster.replicas) if replica != leader)

        async def reported() -> int:
            return await self._total(lambda census: census.running - census.unreported) - before

        async def all_reported() -> bool | None:
            return await reported() >= sum(job.size for job in load.jobs.values() if job.acknowledged) or None

        def draw() -> dict[str, Any]:
            return _spread_job(next(numbers)) if name == "planning" else {}

        await cluster.connect()
        async with self._events.following(follower), self._measuring(name) as figure:
            began_s = time.monotonic()
            await load.closed_loop(CALLERS, self._options.seconds, draw)
            with suppress(TimeoutError):  # the rest does not count
                await cluster.until(all_reported, self._options.seconds)
            figure.value = round(await reported() / (time.monotonic() - began_s))
        await cluster.until(all_reported)
        return figure

    @asynccontextmanager
    async def _measuring(self, load: str) -> AsyncIterator[Figure]:
        cluster, quota = self._cluster, self._options.quota
        figure, leader = Figure(load, len(cluster.replicas)), await cluster.leader()
        term, lost = await self._term(), await self._total(_lost_sessions)
        with cpu_quotas([cluster.pid(name) for name in cluster.replicas], quota):
            machine, before_s, began_s = OtherLoad(()), cluster.cpu_s(), time.monotonic()
            yield figure
            after_s, allowed_s = cluster.cpu_s(), quota * (time.monotonic() - began_s)
            figure.machine_share = round(machine.share(), 2)
        shares = {name: (after_s[name] - before_s[name]) / allowed_s for name in cluster.replicas}
        figure.leader_share = round(shares.pop(leader), 2)
        figure.follower_share = round(sum(shares.values()) / len(shares), 2)
        figure.elections = await self._term() - term
        figure.lost_sessions = await self._total(_lost_sessions) - lost

    async def _term(self) -> int:
        return int((await self._cluster.get(await self._cluster.leader(), "/v1/status?digest=false"))["term"])

    async def _total(self, read: Callable[[Census], int]) -> int:
        censuses = await asyncio.gather(*(self._cluster.census(name=name) for name in self._node_processes))
        return sum(map(read, censuses))


def _lost_sessions(census: Census) -> int:
    return sum(census.session_ends.values())


def _spread_job(number: int) -> dict[str, Any]:
    """Return a job with soft rules. Each placement changes the nodes' scores, but apply has no rule to check."""
    labels = {"app": f"app-{number}"}
    own = {"labelSelector": {"matchLabels": labels}}
    apart = {"weight": 50, "podAffinityTerm": {"topologyKey": "skerry/node", **own}}
    spread = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway", **own}
    return {
        "replicas": SPREAD_JOB_SIZE,
        "labels": labels,
        "topologySpreadConstraints": [spread],
        "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [apart]}},
    }


@asynccontextmanager
async def _new_bench(replicas: int, options: Options, leases: dict[str, str]) -> AsyncIterator[Bench]:
    with TemporaryDirectory(prefix="skerry-owners-") as directory:
        async with Cluster(
            Path(directory),
            owners=replicas - 1 if replicas > OTHER_OWNERS_MIN else replicas,
            nodes=0,
            replicas=replicas,
            observers=replicas - VOTERS,
            timer_s=1.0,
            tls=options.tls,
            settings={**SETTINGS, **leases, "SKERRY_CLUSTER_SHARD_OWNERS_MAX": "0"},
        ) as cluster:
            yield Bench(cluster, options)


async def measure(sizes: Sequence[int], loads: Sequence[str], options: Options) -> AsyncIterator[Figure]:
    """Yield the figure of each load for each number of replicas. Raises UsageError without CPU quotas."""
    allow_connections(NODES_MAX)
    for replicas in sizes:
        if names := [name for name in loads if name != "nodes"]:
            async with _new_bench(replicas, options, GROWN_LEASES) as bench:
                await bench.grow_to(options.nodes)
                for name in names:
                    yield await bench.placement_rate(name)
        if "nodes" in loads:
            async with _new_bench(replicas, options, FIXED_LEASES) as bench:
                yield await bench.nodes_held()
