"""The one feed of measured usage, for `top` and for every feature that needs measurements.

::

    agent --heartbeat--> its replica <--Selection-- any replica
                                     ----Page----->

An agent sends its heartbeats to one replica only, so a reader asks all of them. Each answers in pages of bounded size,
and a page says which part of the selection remains. The feed stores nothing.

Readers pull. Pushing every heartbeat to the leader would be simpler, but most clusters measure few of their
allocations, and the leader would pay for all of them.

Two rules hold for every selection:

- The replicated state decides which allocations are on a node. A node cannot report another node's load.
- An allocation without a recent measurement has no sample. Readers must treat it as unknown, never as idle.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import SkerryError
from scheduler.model.agent_protocol import Heartbeat
from scheduler.model.node_metrics import NO_PRESSURE, AllocationUsage, Pressure
from scheduler.replication.rpc import Replicas
from scheduler.state import ClusterState
from scheduler.state.store import StateStore

PAGE_SAMPLES: Final = 2000
"""A page ends when it has this many samples and nodes. It never splits a node of `InPools`."""
STEP_SAMPLES: Final = 1000
"""How many allocations and nodes are examined before the event loop gets a turn."""


class InPools(Struct, frozen=True, tag=1):
    """Select the nodes of some pools, and their attempts that are not stopping. `after` skips nodes by name."""

    pools: tuple[str, ...]
    after: str = ""


class OfJobs(Struct, frozen=True, tag=2):
    """Select the newest attempts of some jobs, given by number. `first_ordinal` skips allocations of the first job.

    Samples during which the attempt was starting or not ready are left out. The agent marks them: only it knows when
    a sample began, and its answer survives a leader change.
    """

    jobs: tuple[int, ...]
    first_ordinal: int = 0


class Busiest(Struct, frozen=True, tag=3, kw_only=True):
    """Select all nodes, and the `limit` allocations that use most. That is always one page. Empty filters match all.

    Attributes:
        allowed: The namespaces that the reader may see.
    """

    sort: Literal["cpu", "memory"]
    limit: int
    node: str = ""
    namespace: str = ""
    job: str = ""
    allowed: tuple[str, ...] = ()

    @property
    def column(self) -> int:
        """The position in `AllocationUsage` to sort by."""
        return 0 if self.sort == "cpu" else 1


Selection = InPools | OfJobs | Busiest


class Sample(Struct, frozen=True, gc=False, array_like=True, omit_defaults=True):
    """The latest usage of one attempt. Only `Busiest` fills in the fields that have defaults."""

    allocation: str
    epoch: int
    node: str
    usage: AllocationUsage
    requests: tuple[int, int] = (0, 0)
    """(millicores, bytes), as are the limits."""
    limits: tuple[int, int] = (0, 0)
    pressure: Pressure = NO_PRESSURE


class NodeSample(Struct, frozen=True, gc=False, array_like=True):
    """The latest usage of one node, and the number of the heartbeat that reported it."""

    heartbeat: int
    cpu_millicores: int
    memory_bytes: int
    pressure: Pressure


class Page(Struct, frozen=True):
    """A part of one replica's answer.

    Attributes:
        nodes: The selected nodes with a recent heartbeat. `OfJobs` selects none.
        rest: What to ask for next, or None on the last page.
        is_truncated: Whether more allocations matched than `Busiest.limit`.
    """

    samples: list[Sample]
    nodes: dict[str, NodeSample] = {}
    rest: Selection | None = None
    is_truncated: bool = False


class UsageFeed:
    """Read usage from any replica, and serve the usage of the nodes that are connected to this one.

    Args:
        heartbeats: Returns the recent heartbeat of each node that is connected to this replica.
    """

    def __init__(
        self, replicas: Replicas, state: ClusterState, heartbeats: Callable[[], Mapping[str, Heartbeat]]
    ) -> None:
        self._replicas = replicas
        self._state = state
        self._heartbeats = heartbeats
        self._rpc = replicas.add_rpc("usage", Selection, Page, self._page, is_frequent=True)

    async def read_all(self, selection: Selection, on_page: Callable[[Page], None]) -> list[str]:
        """Read from all replicas at once. Return the replicas whose answer is missing or incomplete."""
        asked = (self._replicas.node, *self._replicas.others())
        complete = await asyncio.gather(*(self.read(replica, selection, on_page) for replica in asked))
        return [replica for replica, is_complete in zip(asked, complete, strict=True) if not is_complete]

    async def read(self, replica: str, selection: Selection, on_page: Callable[[Page], None]) -> bool:
        """Pass each of one replica's pages to `on_page`. Return whether all of them arrived."""
        while True:
            try:
                page = await self._rpc.ask(replica, selection)
            except SkerryError:
                return False
            on_page(page)
            if page.rest is None:
                return True
            selection = page.rest
            await asyncio.sleep(0)

    async def _page(self, selection: Selection) -> Page:
        match selection:
            case InPools():
                return await self._in_pools(selection)
            case OfJobs():
                return await self._of_jobs(selection)
            case Busiest():
                return await self._busiest(selection)

    async def _in_pools(self, selection: InPools) -> Page:
        heartbeats, work = self._heartbeats(), _WorkCounter()
        nodes: dict[str, NodeSample] = {}
        samples: list[Sample] = []
        for node in sorted(node for node in heartbeats if node > selection.after):
            if len(nodes) + len(samples) >= PAGE_SAMPLES:
                return Page(samples, nodes, rest=replace(selection, after=max(nodes)))
            store, heartbeat = self._state.store, heartbeats[node]
            slot = store.nodes.slot_of.get(node)
            if slot is not None and store.nodes.entries[slot].pool in selection.pools:
                nodes[node] = _node_sample(heartbeat)
                for row in store.nodes.rows[slot]:
                    if not store.attempts.stop_index[row] and (sample := _sample(store, row, heartbeats)):
                        samples.append(sample)
                if work.is_due(1 + len(store.nodes.rows[slot])):
                    await asyncio.sleep(0)
        return Page(samples, nodes)

    async def _of_jobs(self, selection: OfJobs) -> Page:
        """Go by job and not by node, so that the cost does not depend on the jobs that are not selected."""
        heartbeats, work = self._heartbeats(), _WorkCounter()
        unsteady = {node: frozenset(beat.unsteady) for node, beat in heartbeats.items() if beat.unsteady}
        samples: list[Sample] = []
        for position, number in enumerate(selection.jobs):
            store = self._state.store
            if (job := store.jobs.by_number.get(number)) is None:
                continue
            for ordinal in range(0 if position else selection.first_ordinal, job.wanted):
                if len(samples) >= PAGE_SAMPLES:
                    return Page(samples, rest=OfJobs(selection.jobs[position:], ordinal))
                row = job.newest_row(ordinal)
                sample = _sample(store, row, heartbeats) if store.is_live(row) else None
                if sample is not None and sample.allocation not in unsteady.get(sample.node, ()):
                    samples.append(sample)
                if work.is_due(1):
                    await asyncio.sleep(0)
        return Page(samples)

    async def _busiest(self, selection: Busiest) -> Page:
        heartbeats, work, column = self._heartbeats(), _WorkCounter(), selection.column
        nodes: dict[str, NodeSample] = {}
        samples: list[Sample] = []
        is_truncated = False
        floor = -1  # once the limit is exceeded, a node needs an allocation that uses more than this
        for node, heartbeat in heartbeats.items():
            if selection.node not in ("", node):
                continue
            nodes[node] = _node_sample(heartbeat)
            if any(usage[column] > floor for usage in heartbeat.usage.values()):
                samples += _described_samples(self._state.store, node, heartbeats, selection)
            if len(samples) >= selection.limit + STEP_SAMPLES:
                samples, is_truncated = keep_busiest(samples, selection), True
                floor = samples[-1].usage[column] if samples else 1 << 63
            if work.is_due(1 + len(heartbeat.usage)):
                await asyncio.sleep(0)
        is_truncated = is_truncated or len(samples) > selection.limit
        return Page(keep_busiest(samples, selection), nodes, is_truncated=is_truncated)


def keep_busiest(samples: list[Sample], selection: Busiest) -> list[Sample]:
    """Return the `selection.limit` samples with the highest usage, in descending order."""
    column = selection.column
    return sorted(samples, key=lambda sample: (-sample.usage[column], sample.allocation))[: selection.limit]


class _WorkCounter:
    """Counts work, to say when the event loop should get a turn."""

    def __init__(self) -> None:
        self._work = 0

    def is_due(self, work: int) -> bool:
        self._work += work
        if self._work < STEP_SAMPLES:
            return False
        self._work = 0
        return True


def _sample(store: StateStore, row: int, heartbeats: Mapping[str, Heartbeat]) -> Sample | None:
    """Return an attempt's usage as its own node reports it. Every sample comes from here."""
    node = store.nodes.names[store.attempts.node[row]]
    if node not in heartbeats:
        return None
    allocation = store.allocation_of(row)
    usage = heartbeats[node].usage.get(allocation)
    return None if usage is None else Sample(allocation, store.attempts.epoch[row], node, usage)


def _node_sample(heartbeat: Heartbeat) -> NodeSample:
    cpu_millicores = min(sum(usage[0] for usage in heartbeat.usage.values()), 1 << 62)  # msgpack has 64 bits
    pressure = heartbeat.metrics.pressure if heartbeat.metrics else NO_PRESSURE
    return NodeSample(heartbeat.number, cpu_millicores, heartbeat.node_usage[1], pressure)


def _described_samples(
    store: StateStore, node: str, heartbeats: Mapping[str, Heartbeat], selection: Busiest
) -> Iterator[Sample]:
    """Yield the matching samples of a node, with their requests, limits and pressure."""
    slot, metrics = store.nodes.slot_of.get(node), heartbeats[node].metrics
    pressures = metrics.allocation_pressure if metrics else {}
    # An allocation can have two attempts on a node, but the node reports only one usage for it.
    rows = {} if slot is None else {store.allocation_of(row): row for row in store.nodes.rows[slot]}
    for row in rows.values():
        job = store.job_of(row)
        is_wanted = selection.namespace in ("", job.namespace) and selection.job in ("", job.name)
        is_allowed = not selection.allowed or job.namespace in selection.allowed
        if is_wanted and is_allowed and (sample := _sample(store, row, heartbeats)):
            requests = store.attempts.need(row)
            limits = store.jobs.spec_of(job, store.attempts.version[row]).workload.limits
            yield replace(
                sample,
                requests=(requests.cpu_millicores, requests.memory_bytes),
                limits=(limits.cpu_millicores, limits.memory_bytes),
                pressure=pressures.get(sample.allocation, NO_PRESSURE),
            )
