"""Ask every replica for its own view of the cluster, and the chaos API for the faults in effect.

Nothing here runs in the background. Requests from browsers drive the polling, and all browsers share its results.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from functools import lru_cache, reduce
from itertools import permutations, product
from typing import Any

from msgspec.structs import asdict

from chaos.backends.protocols import Allocation, LiveBackend, NotSent, WorkloadFault
from chaos.scenario.cluster_status import StatusReader
from chaos.scenario.selectors import Roles
from chaos.trace.reachability import LinkState
from cluster.sharding import SPACE, position, ring_of
from scheduler.replication.health import UNREACHABLE
from skerry.base.errors import OutcomeUnknown, SkerryError
from skerry.errors import ApiError, Unreachable

FRESH_S = 0.8
"""How long a replica's response is reused."""
WAIT_S = 0.7
"""How long a snapshot waits for responses. A paused replica must not delay the view of the others."""
STATUS_TIMEOUT_S = 2.0
READ_TIMEOUT_S = 5.0
WRITE_TIMEOUT_S = 15.0
ALLOCATIONS_DRAWN_MAX = 7
"""Each has an arrow to every other."""
_FAULTS = ""
"""The key of the poll of the chaos API. The other polls are keyed by replica ID."""

Document = dict[str, Any]


class Monitor(StatusReader):
    """The latest status of each replica. As a `StatusReader`, it resolves selectors to what the user sees."""

    def __init__(self, backend: LiveBackend) -> None:
        super().__init__(backend.api)
        self._backend = backend
        self._views: dict[str, Document | None] = dict.fromkeys(backend.api.replicas)
        self._links: list[Document] = []
        self._processes: dict[str, str] = {}
        self._chaos_error = ""
        self._polls: dict[str, asyncio.Task[None]] = {}
        self._started_s = -math.inf

    async def _refresh(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s - self._started_s >= FRESH_S:
            self._started_s = now_s
            for name in (_FAULTS, *self._views):
                if name not in self._polls or self._polls[name].done():
                    self._polls[name] = asyncio.create_task(self._poll_replica(name) if name else self._poll_faults())
        await asyncio.wait(self._polls.values(), timeout=max(0.0, self._started_s + WAIT_S - now_s))

    async def _poll_replica(self, replica: str) -> None:
        try:
            response = await self._api.request(replica, "/v1/status?digest=false", timeout_s=STATUS_TIMEOUT_S)
            self._views[replica] = response.document if response.status == 200 else None
        except ConnectionError:
            self._views[replica] = None

    async def _poll_faults(self) -> None:
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                links = await self._backend.links.active()
                self._links = [{"from": a, "to": b, **asdict(each)} for (a, b), each in links.items()]
                self._processes, self._chaos_error = dict(await self._backend.processes.states()), ""
        except (SkerryError, OSError) as error:
            self._chaos_error = str(error) or "the chaos API does not respond"

    def invalidate(self) -> None:
        """Make the next snapshot poll again, because a fault was injected or healed."""
        self._started_s = -math.inf

    async def close(self) -> None:
        """Cancel the polls in flight."""
        for poll in self._polls.values():
            poll.cancel()
        await asyncio.gather(*self._polls.values(), return_exceptions=True)

    def _live_views(self) -> dict[str, Document]:
        return {
            id: view for id, view in self._views.items() if view and self._processes.get(id, "running") == "running"
        }

    async def status(self) -> Document | None:
        """Return the best view: with a quorum, in the latest term, and from the leader if possible."""
        await self._refresh()
        return max(
            self._live_views().values(),
            key=lambda view: (view["available"], view["term"], view["leader"] == view["answered_by"]),
            default=None,
        )

    async def known_roles(self, *, refresh_leader: bool) -> Roles:
        """Return the current roles, because agents may join while the dashboard runs."""
        return await self.roles()

    async def snapshot(self) -> Document:
        """Return the cluster's status, each replica's own view, the nodes and the impaired links."""
        best, views = await self.status(), self._live_views()
        replicas = [_own_view(id, views.get(id)) | {"process": self._processes.get(id)} for id in self._views]
        committed = max(replica.get("commit_index", 0) for replica in replicas)
        for replica in replicas:
            if replica["responding"]:
                replica["lag"] = committed - replica["commit_index"]
        # A node may have its session with a replica on the other side of a partition.
        sessions = {node["id"]: id for id, view in views.items() for node in view["nodes"] if node["session"] == id}
        provisional = {
            node["id"]: id
            for id, view in views.items()
            for node in view["nodes"]
            if node.get("provisional_session") == id
        }
        return {
            "status": best and {key: value for key, value in best.items() if key not in ("nodes", "replicas")},
            "replicas": replicas,
            "nodes": [self._node(node, sessions, provisional) for node in (best["nodes"] if best else ())],
            "links": self._links,
            "chaos_error": self._chaos_error,
        }

    def _node(self, node: Document, sessions: dict[str, str], provisional: dict[str, str]) -> Document:
        id = node["id"]
        kept = {key: node[key] for key in ("id", "state", "connected", "owner", "pool", "allocations")}
        return kept | {
            "offered": node["offered"],
            "allocated": node["allocated"],
            "session": provisional.get(id) or node["session"] or sessions.get(id),
            "provisional": id in provisional,
            "position": position(id) / SPACE,
            "process": self._processes.get(id),
        }

    async def job_network(self, job: str) -> Document:
        """Return a job's first allocations and the impaired links between them, or why they are `unavailable`."""
        if (workloads := self._backend.workloads) is None:
            return {"unavailable": self._backend.workloads_unavailable}
        allocations, faults = await asyncio.gather(workloads.allocations(), workloads.active())
        killed = {id for fault in faults if fault.kind == "kill" for id in fault.allocations}
        found = [each for each in allocations if each.id.rpartition(".")[0] == job]
        found = [each for each in found if each.state != "exited" or each.id in killed]
        drawn = sorted(found, key=lambda each: int(each.id.rpartition(".")[2]))[:ALLOCATIONS_DRAWN_MAX]
        return {
            "allocations": [asdict(each) | ({"state": "killed"} if each.id in killed else {}) for each in drawn],
            "total": len(found),
            "links": list(_impaired_links(drawn, faults)),
            "is_faulty": bool(faults),
        }

    async def request(self, path: str, body: Document | None = None) -> Any:
        """Send a request to the replica with the best view, and return its response.

        Raises:
            Unreachable: No replica responds.
            OutcomeUnknown: A write was sent, but not answered.
            ApiError: The replica rejected the request.
        """
        best = await self.status()
        if best is None:
            raise Unreachable("no replica responds", hint="heal the cluster, or check that it is running")
        replica, timeout_s = best["answered_by"], READ_TIMEOUT_S if body is None else WRITE_TIMEOUT_S
        try:
            response = await self._api.request(replica, path, body=body, timeout_s=timeout_s)
        except ConnectionError as error:
            if body is not None and not isinstance(error, NotSent):
                raise OutcomeUnknown(f"no response from {replica}") from None
            raise Unreachable(f"no response from {replica}") from None
        if response.status >= 400:
            raise ApiError(response.document, response.status)
        return response.document

    async def provisional(self, path: str) -> list[Document]:
        """Send a read to every replica without a quorum. Return the successful responses, each with its `replica`."""

        async def ask(replica: str) -> list[Document]:
            try:
                response = await self._api.request(replica, path, timeout_s=STATUS_TIMEOUT_S)
            except ConnectionError:
                return []
            return [response.document | {"replica": replica}] if response.status == 200 else []

        await self._refresh()
        answers = await asyncio.gather(*(ask(id) for id, view in self._live_views().items() if not view["available"]))
        return [document for answer in answers for document in answer]


def _impaired_links(allocations: Sequence[Allocation], faults: Sequence[WorkloadFault]) -> Iterator[Document]:
    """Yield the combined effect of the faults on each link. A fault on a node includes its allocations."""
    effects = [(frozenset(fault.pairs), LinkState(**asdict(fault.effect))) for fault in faults]
    for source, target in permutations(allocations, 2):
        ends = list(product((source.id, source.node), (target.id, target.node)))
        if states := [state for pairs, state in effects if not pairs.isdisjoint(ends)]:
            yield {"from": source.id, "to": target.id, **asdict(reduce(LinkState.combined, states))}


def _own_view(id: str, view: Document | None) -> Document:
    """Return what a replica says about itself and the cluster."""
    if view is None:
        return {"id": id, "responding": False, "role": UNREACHABLE}
    own: Document = next((row for row in view["replicas"] if row["id"] == id), {"role": "removed", "commit_index": 0})
    reaches = [row["id"] for row in view["replicas"] if row["id"] != id and row["role"] != UNREACHABLE]
    return own | {"id": id, "responding": True, "reaches": reaches, "summary": view["summary"]}


@lru_cache(maxsize=8)
def ring_document(owners: tuple[str, ...]) -> Document:
    """Return each owner's share of the hash ring and its arcs, as [start, end] fractions of the circle."""
    if not owners:
        return {"owners": []}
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
    return {"owners": [{"id": owner, "share": share, "arcs": arcs[owner]} for owner, share in ring.shares().items()]}
