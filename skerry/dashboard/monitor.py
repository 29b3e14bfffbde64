"""Ask every replica for its own view of the cluster, and the chaos API for the faults in effect.

Nothing here runs in the background. Requests from browsers drive the polling, and all browsers share its results.

Replicas are slowest during a fault, when the user most wants to see it. So a snapshot waits for the chaos API, but
hardly for the replicas: it has each one's last response, with its age.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from functools import lru_cache, partial, reduce
from itertools import permutations, product
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from chaos.backends.protocols import (
    Allocation,
    ApiResponse,
    LiveBackend,
    MachineFault,
    NotSent,
    ProcessState,
    WorkloadFault,
)
from chaos.cluster_status import StatusReader
from chaos.errors import ResponseInvalid
from chaos.faults.selectors import Roles
from chaos.report.picture.state import Copy, ImpairedLink
from chaos.trace.members import job_of
from chaos.trace.reachability import sides_of
from cluster.errors import OutcomeUnknown, SkerryError
from cluster.faults.effects import DNS, LinkEffect
from cluster.sharding import SPACE, position, ring_of
from scheduler.model.responses.nodes import NodeSummary
from scheduler.model.responses.status import ReplicaSummary, StatusResponse
from scheduler.replication.health import UNREACHABLE
from skerry.dashboard.copies import read_copies
from skerry.dashboard.observed import RecentFaults
from skerry.dashboard.views import (
    AllocationView,
    ClusterView,
    NetworkView,
    NodeView,
    ObservedView,
    ReplicaView,
    RingOwner,
    RingView,
)
from skerry.errors import ApiError, Unreachable

FRESH_S = 0.8
"""How long a replica's response is reused."""
FAULTS_FRESH_S = 0.3
WAIT_S = 0.7
"""How long a request waits for responses. A paused replica must not delay the view of the others."""
SNAPSHOT_WAIT_S = 0.1
"""How long a snapshot waits for the replicas if they have been polled recently."""
CURRENT_S = 3.0
"""The age beyond which a response is only the last known state."""
SIMULTANEOUS_S = 0.1
"""Responses that arrive within this time count as one moment."""
PROVISIONAL_TIMEOUT_S = 2.0
READ_TIMEOUT_S = 5.0
WRITE_TIMEOUT_S = 15.0
ALLOCATIONS_DRAWN_MAX = 32
"""Each has a link to every other."""


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class _Poll:
    """A read that callers share. At most one is in flight, and at most one starts per `fresh_s`."""

    def __init__(self, read: Callable[[], Coroutine[Any, Any, None]], fresh_s: float) -> None:
        self._read = read
        self._fresh_s = fresh_s
        self._task: asyncio.Task[None] | None = None
        self._started_s = -math.inf

    async def run(self, wait_s: float) -> None:
        """Start the read if it is due, and wait until it ends or has taken `wait_s`."""
        if self._task is None or (self._task.done() and _now_s() - self._started_s >= self._fresh_s):
            self._task, self._started_s = asyncio.create_task(self._read()), _now_s()
        await asyncio.wait([self._task], timeout=max(0.0, self._started_s + wait_s - _now_s()))

    def expire(self) -> None:
        """Make the next read due at once."""
        self._started_s = -math.inf

    def cancel(self) -> asyncio.Task[None] | None:
        """Abandon the read in flight, and return its task."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
        return task


class Monitor(StatusReader):
    """The latest status of each replica. As a `StatusReader`, it resolves selectors to what the user sees.

    `trace` is the directory into which the cluster's processes trace, if it is on this machine.
    """

    def __init__(self, backend: LiveBackend, trace: Path | None = None) -> None:
        super().__init__(backend.api)
        self._backend = backend
        self._views: dict[str, StatusResponse] = {}
        """Each replica's last response."""
        self._seen_s: dict[str, float] = {}
        self._highest_commit: dict[str, int] = {}
        """The highest commit index of any replica at the time of each replica's last response."""
        self._has_failed: dict[str, bool] = {}
        self._error: SkerryError | None = None
        """The latest refusal of the dashboard's token or malformed status, unless a valid status has followed."""
        self._links: list[ImpairedLink] = []
        self._processes: dict[str, ProcessState] = {}
        self._machine_faults: dict[str, list[MachineFault]] = {}
        self._workload_faults = 0
        self._links_error = self._processes_error = ""
        self._recent_faults = None if trace is None else RecentFaults(trace)
        self._observed: list[ObservedView] = []
        self._polls = {id: _Poll(partial(self._poll_replica, id), FRESH_S) for id in backend.api.replicas}
        # A supervisor that does not respond must not hide the state of the links, nor the other way round.
        self._fault_polls = _Poll(self._poll_links, FAULTS_FRESH_S), _Poll(self._poll_processes, FAULTS_FRESH_S)
        self._trace_poll = _Poll(self._poll_trace, FRESH_S)
        self._workloads_poll = _Poll(self._poll_workloads, FRESH_S)
        self._copies_poll = _Poll(self._poll_copies, FRESH_S)
        self._copies: list[Copy] | None = None
        self._refreshed_s = -math.inf

    async def _refresh(self, wait_s: float) -> None:
        self._refreshed_s = _now_s()
        await asyncio.gather(
            *(poll.run(WAIT_S) for poll in self._fault_polls), *(poll.run(wait_s) for poll in self._polls.values())
        )
        self._check_access()

    async def _poll_replica(self, replica: str) -> None:
        try:
            response = await self._api.request(replica, "/v1/status?digest=false", timeout_s=READ_TIMEOUT_S)
        except ConnectionError:
            self._has_failed[replica] = True
            return
        self._has_failed[replica] = response.status != 200
        if response.status == 200:
            try:
                self._views[replica], self._seen_s[replica] = response.decode(StatusResponse), _now_s()
                self._note_highest_commit(replica)
                self._error = None
            except ResponseInvalid as error:
                self._has_failed[replica], self._error = True, error
        elif response.status in (401, 403):
            detail = f"the replicas refuse the dashboard's API token: {response.error_detail}"
            hint = "start `skerry ui` with a valid token that is not limited to namespaces"
            self._error = ApiError(response.document | {"detail": detail, "hint": hint}, response.status)

    def _note_highest_commit(self, replica: str) -> None:
        """Record the highest commit index for `replica`, and for the others that have just responded.

        A slow response puts a replica's polls out of step with the others. Under load, a comparison with later
        responses would then show a lag for every other replica, even the leader.
        """
        highest = max((row.commit_index for row in map(self._own_report, self._views) if row), default=0)
        for id in self._views:
            if self._seen_s[replica] - self._seen_s[id] <= SIMULTANEOUS_S:
                self._highest_commit[id] = highest

    def _check_access(self) -> None:
        """Raise the latest error if no replica is usable. One that lags may refuse a token that is only new."""
        if self._error is not None and not self._live_views():
            raise self._error.with_traceback(None)  # each raise would lengthen the traceback

    async def _poll_links(self) -> None:
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                links = await self._backend.links.active()
        except (SkerryError, OSError) as error:
            # A proxy that restarts has no faults, so the last known ones would be a guess.
            self._links, self._links_error = [], str(error) or "the chaos proxy does not respond"
        else:
            self._links = [ImpairedLink(source=a, target=b, **asdict(link)) for (a, b), link in links.items()]
            self._links_error = ""

    async def _poll_processes(self) -> None:
        nodes = self._backend.nodes
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                self._machine_faults, states = await asyncio.gather(nodes.impaired(), nodes.states())
                self._processes, self._processes_error = dict(states), ""
        except (SkerryError, OSError) as error:
            self._processes_error = str(error) or "the supervisor does not respond"

    async def _poll_trace(self) -> None:
        if self._recent_faults is not None:
            with contextlib.suppress(OSError):
                self._observed = await asyncio.to_thread(self._recent_faults.read)

    async def _poll_workloads(self) -> None:
        if self._backend.workloads is not None:
            with contextlib.suppress(SkerryError, OSError):  # a job's page shows the error
                self._workload_faults = len(await self._backend.workloads.active())

    async def _poll_copies(self) -> None:
        views = self._current_views()
        best = views[_best_informed(views)] if views else None
        self._copies = None if best is None else await read_copies(self._backend, best)

    def invalidate(self) -> None:
        """Make the next snapshot poll again, because a fault was injected or healed."""
        for poll in (*self._fault_polls, self._workloads_poll):
            poll.cancel()  # its response may predate the change
        for poll in self._polls.values():
            poll.expire()

    async def close(self) -> None:
        """Cancel the polls in flight."""
        polls = (*self._fault_polls, self._workloads_poll, self._trace_poll, self._copies_poll, *self._polls.values())
        tasks = [poll.cancel() for poll in polls]
        await asyncio.gather(*filter(None, tasks), return_exceptions=True)

    def _age_s(self, replica: str) -> float:
        return _now_s() - self._seen_s[replica]

    def _live_views(self) -> dict[str, StatusResponse]:
        """Return the views of the replicas that are worth asking, even if they are slow."""
        running = [id for id in self._views if self._processes.get(id) not in ("paused", "stopped", "exited")]
        return {id: self._views[id] for id in running if not self._has_failed[id]}

    def _current_views(self) -> dict[str, StatusResponse]:
        return {id: view for id, view in self._live_views().items() if self._age_s(id) < CURRENT_S}

    async def status(self) -> StatusResponse | None:
        """Return the best view of a replica that responds."""
        await self._refresh(WAIT_S)
        views = self._current_views() or self._live_views()
        return views[_best_informed(views)] if views else None

    async def known_roles(self, *, refresh_leader: bool) -> Roles:
        """Return the current roles, because agents may join while the dashboard runs."""
        return await self.roles()

    async def snapshot(self) -> ClusterView:
        """Return the cluster's status, each replica's own view, the nodes and the faults in effect."""
        is_watched = _now_s() - self._refreshed_s < CURRENT_S
        wait_s = SNAPSHOT_WAIT_S if is_watched else WAIT_S
        await asyncio.gather(self._refresh(wait_s), self._workloads_poll.run(0), self._trace_poll.run(0))
        await self._copies_poll.run(0 if is_watched else SNAPSHOT_WAIT_S)
        views = self._current_views()
        source = _best_informed(views) if views else min(self._views, key=self._age_s, default="")
        best = self._views.get(source)
        # A node may have its session with a replica on the other side of a partition.
        sessions = {node.id: id for id, view in views.items() for node in view.nodes if node.session == id}
        provisional = {
            node.id: id for id, view in views.items() for node in view.nodes if node.provisional_session == id
        }
        replicas = [self._replica(id, responding=id in views) for id in self._polls]
        nodes = [self._node(node, sessions, provisional) for node in (best.nodes if best else ())]
        cuts = {(link.source, link.target) for link in self._links if link.cut or link.reset}
        reports = (replica.report for replica in replicas if replica.responding and replica.report)
        return ClusterView(
            status=replace(best, nodes=[]) if best else None,
            stale_s=self._age_s(source) if best and not views else None,
            replicas=replicas,
            nodes=nodes,
            copies=self._copies,
            waiting=list(best.jobs.waiting) if best and best.jobs else [],
            sides=sides_of(list(self._polls), [node.id for node in nodes], cuts),
            routes=[[report.id, *route.via, route.to] for report in reports for route in report.routes if route.via],
            links=self._links,
            machine_faults=self._machine_faults,
            workload_faults=self._workload_faults,
            observed=self._observed,
            chaos_error=self._links_error or self._processes_error,
        )

    def _own_report(self, id: str) -> ReplicaSummary | None:
        return next((row for row in self._views[id].replicas if row.id == id), None)

    def _replica(self, id: str, *, responding: bool) -> ReplicaView:
        if id not in self._views:
            return ReplicaView(id=id, process=self._processes.get(id))
        view, report = self._views[id], self._own_report(id)
        return ReplicaView(
            id=id,
            process=self._processes.get(id),
            responding=responding,
            age_s=self._age_s(id),
            role=report.role if report else "removed",
            term=report.term if report else None,
            report=report,
            lag=self._highest_commit[id] - report.commit_index if report and responding else None,
            reaches=[row.id for row in view.replicas if row.id != id and row.role != UNREACHABLE],
            summary=view.summary,
        )

    def _node(self, node: NodeSummary, sessions: dict[str, str], provisional: dict[str, str]) -> NodeView:
        return NodeView(
            id=node.id,
            process=self._processes.get(node.id),
            state=node.state,
            connected=node.connected,
            failing_check=node.failing_check,
            owner=node.owner,
            pool=node.pool,
            allocations=node.allocations,
            offered=node.offered,
            allocated=node.allocated,
            session=provisional.get(node.id) or node.session or sessions.get(node.id),
            provisional=node.id in provisional,
            position=position(node.id) / SPACE,
        )

    async def network(self, jobs: Sequence[str]) -> NetworkView:
        """Return the allocations of jobs and the impaired links between them, or why they are `unavailable`.

        If there are too many, those that are down come first, and then the jobs take turns in the given order.
        """
        self._check_access()  # the agents are asked with other credentials
        if (workloads := self._backend.workloads) is None:
            return NetworkView(unavailable=self._backend.workloads_unavailable)
        allocations, faults = await asyncio.gather(workloads.allocations(), workloads.active())
        killed = {id for fault in faults if fault.kind in ("kill", "restart") for id in fault.allocations}
        affected = {fault.id: set(fault.allocations).union(*fault.pairs) for fault in faults}
        rank = {job: number for number, job in enumerate(jobs)}
        found = [allocation for allocation in allocations if job_of(allocation.id) in rank]
        # An exited allocation stays in the picture if it will be back, after its backoff or when the fault ends.
        found = [
            allocation
            for allocation in found
            if allocation.state != "exited" or allocation.is_backing_off or allocation.id in killed
        ]

        def priority(allocation: Allocation) -> tuple[bool, int, int]:
            is_down = allocation.id in killed or allocation.state == "paused"
            return not is_down, int(allocation.id.rpartition(".")[2]), rank[job_of(allocation.id)]

        def describe(allocation: Allocation) -> AllocationView:
            id = allocation.id
            return AllocationView(
                id=id,
                node=allocation.node,
                attempt=allocation.attempt,
                address=allocation.address,
                state="killed" if id in killed else "restarting" if allocation.is_backing_off else allocation.state,
                faults=[fault for fault, members in affected.items() if id in members],
            )

        drawn = sorted(found, key=priority)[:ALLOCATIONS_DRAWN_MAX]
        return NetworkView(
            allocations=[describe(allocation) for allocation in drawn],
            total=len(found),
            links=list(_impaired_links(drawn, faults)),
            is_faulty=bool(faults),
        )

    async def request(self, path: str, body: object = None) -> ApiResponse:
        """Send a request to the replica with the best view, and return its response.

        Raises:
            Unreachable: No replica responds.
            OutcomeUnknown: A write was sent, but not answered.
            ApiError: The replica rejected the request.
        """
        best = await self.status()
        if best is None:
            raise Unreachable("no replica responds", hint="heal the cluster, or check that it is running")
        replica, timeout_s = best.answered_by, READ_TIMEOUT_S if body is None else WRITE_TIMEOUT_S
        try:
            response = await self._api.request(replica, path, body=body, timeout_s=timeout_s)
        except ConnectionError as error:
            if body is not None and not isinstance(error, NotSent):
                raise OutcomeUnknown(f"no response from {replica}") from None
            raise Unreachable(f"no response from {replica}") from None
        if response.status >= 400:
            raise ApiError(response.document, response.status)
        return response

    async def provisional(self, path: str) -> dict[str, ApiResponse]:
        """Send a read to every replica without a quorum. Return the successful responses by replica."""

        async def ask(replica: str) -> ApiResponse | None:
            try:
                response = await self._api.request(replica, path, timeout_s=PROVISIONAL_TIMEOUT_S)
            except ConnectionError:
                return None
            return response if response.status == 200 else None

        await self._refresh(WAIT_S)
        replicas = [id for id, view in self._live_views().items() if not view.available]
        responses = await asyncio.gather(*map(ask, replicas))
        return {id: response for id, response in zip(replicas, responses, strict=True) if response}


def _best_informed(views: Mapping[str, StatusResponse]) -> str:
    """Return the replica with the best view: with a quorum, in the latest term, and the leader if possible."""
    return max(sorted(views), key=lambda id: (views[id].available, views[id].term, views[id].leader == id))


def _impaired_links(allocations: Sequence[Allocation], faults: Sequence[WorkloadFault]) -> Iterator[ImpairedLink]:
    """Yield the `faults` on each link, and their combined effect. A fault on a node includes its allocations."""
    by_pairs = [(frozenset(fault.pairs), fault) for fault in faults]
    names = [(allocation.id, allocation.node) for allocation in allocations]
    for source, target in (*permutations(names, 2), *product([(DNS,)], names)):
        ends = list(product(source, target))
        if on_link := [fault for pairs, fault in by_pairs if not pairs.isdisjoint(ends)]:
            effect = reduce(LinkEffect.combined, (fault.effect for fault in on_link))
            ids = tuple(fault.id for fault in on_link)
            yield ImpairedLink(source=source[0], target=target[0], faults=ids, **asdict(effect))


@lru_cache(maxsize=8)
def ring_view(owners: tuple[str, ...]) -> RingView:
    """Return each owner's part of the hash ring."""
    if not owners:
        return RingView([])
    ring = ring_of(owners)
    arcs: dict[str | None, list[list[float]]] = {owner: [] for owner in owners}
    start = 0.0
    for point in (*ring.points.tolist(), SPACE):
        own, end = arcs[ring.owner_at(point)], round(point / SPACE, 5)
        if own and own[-1][1] == start:
            own[-1][1] = end
        else:
            own.append([start, end])
        start = end
    return RingView([RingOwner(owner, share, arcs[owner]) for owner, share in ring.shares().items()])
