"""Query a cluster's API during a scenario for roles, health, convergence and pending allocations."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Set
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from chaos.backends import paths
from chaos.backends.protocols import Api
from chaos.faults.selectors import Roles
from scheduler.model.responses.jobs import JobDetail, JobList, JobSummary
from scheduler.model.responses.nodes import NodeList
from scheduler.model.responses.status import ReadinessResponse, StatusResponse

REQUEST_TIMEOUT_S = 3.0
POLL_S = 0.1
LEADER_TIMEOUT_S = 0.5
LEADER_GRACE_S = 0.1
"""How long to wait for the other replicas once one has named the leader, or reported that it knows none."""

T = TypeVar("T")
Page = TypeVar("Page", JobList, NodeList)

_RESPONSIVE_ROLES = ("leader", "follower", "observer", "candidate", "pre-candidate")


class StatusReader:
    """Read cluster status from whichever replica responds. A malformed response raises `ResponseInvalid`."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._known: Roles | None = None

    async def get(self, path: str, returns: type[T], *, replica: str | None = None) -> T | None:
        """Return the response from the first replica that serves it, or None. Provisional answers do not count."""
        for name in [replica] if replica is not None else self._api.replicas:
            try:
                result = await self._api.request(name, path, timeout_s=REQUEST_TIMEOUT_S)
            except ConnectionError:
                continue
            if result.status == 200:
                response = result.decode(returns)
                if not getattr(response, "provisional", False):
                    return response
        return None

    async def _pages(self, path: str, returns: type[Page], replica: str | None = None) -> list[Page] | None:
        """Return all pages of a list, or None if no replica serves one of them."""
        pages: list[Page] = []
        next_token = ""
        while page := await self.get(paths.join(path, next_token=next_token), returns, replica=replica):
            pages.append(page)
            next_token = page.next_token
            if not next_token:
                return pages
        return None

    async def job(self, id: str) -> JobDetail | None:
        """Return a job, or None if no replica serves it."""
        return await self.get(paths.join(paths.JOBS, id), JobDetail)

    async def jobs(self, replica: str | None = None) -> list[JobSummary] | None:
        """Return all jobs, or None if the list is unavailable."""
        pages = await self._pages(paths.JOBS, JobList, replica)
        return None if pages is None else [job for page in pages for job in page.jobs]

    async def status(self) -> StatusResponse | None:
        """Return the status from a replica that reports the cluster available, or else from any replica."""
        fallback = None
        for replica in self._api.replicas:
            found = await self.get(paths.STATUS, StatusResponse, replica=replica)
            if found is not None and found.available:
                return found
            fallback = fallback or found
        return fallback

    async def roles(self) -> Roles:
        """Return the current leader, replicas and agents."""
        status = await self.status()
        if status is None:
            return Roles(None, self._api.replicas, ())
        nodes = status.nodes
        if status.next_token and (pages := await self._pages(paths.NODES, NodeList)):
            nodes = [node for page in pages for node in page.nodes]
        agents = tuple(sorted(node.id for node in nodes))
        leader = status.leader if status.available else None
        observers = tuple(row.id for row in status.replicas if row.role == "observer")
        self._known = Roles(leader, self._api.replicas, agents, observers=observers)
        return self._known

    async def known_roles(self, *, refresh_leader: bool) -> Roles:
        """Return the roles without the wait for unreachable peers that `roles` has during a fault.

        The agents come from the last call of `roles`. The leader is the replica most replicas follow or, if they follow
        none, the last one seen.
        """
        known = self._known or await self.roles()
        if refresh_leader and (leader := await self._followed()) is not None:
            known = self._known = replace(known, leader=leader)
        return known

    async def _followed(self) -> str | None:
        """Return the replica that most replicas name as their leader. Each answers from its own state."""
        votes: Counter[str | None] = Counter()
        asked = [self._api.request(name, paths.READINESS, timeout_s=REQUEST_TIMEOUT_S) for name in self._api.replicas]
        tasks = [asyncio.ensure_future(request) for request in asked]
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEADER_TIMEOUT_S) as deadline:
                    for answer in asyncio.as_completed(tasks):
                        with contextlib.suppress(ConnectionError):
                            response = await answer
                            if not votes:
                                deadline.reschedule(asyncio.get_running_loop().time() + LEADER_GRACE_S)
                            votes[response.decode(ReadinessResponse).leader if response.status == 200 else ""] += 1
                        if any(name and 2 * count > len(tasks) for name, count in votes.items()):
                            break
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return next((name for name, _ in votes.most_common() if name in self._api.replicas), None)

    async def status_with_leader(self) -> StatusResponse | None:
        """Return the status if the cluster has a leader and a quorum, otherwise None."""
        status = await self.status()
        return status if status is not None and status.available and status.leader else None

    async def steady(self) -> StatusResponse | None:
        """Return the status if the cluster has a leader and every replica responds, otherwise None."""
        status = await self.status_with_leader()
        if status is None:
            return None
        return status if all(row.role in _RESPONSIVE_ROLES for row in status.replicas) else None

    async def confirms_leader(self, replica: str) -> bool:
        """Whether the replica serves a linearizable read, which requires a leader with a quorum."""
        return await self.get(paths.NODES, NodeList, replica=replica) is not None

    async def converged(self, replica: str, index: int | None = None) -> bool:
        """Whether all replicas have caught up, with equal state hashes at equal log indexes.

        Args:
            replica: The replica to ask.
            index: The log index that all must have applied. None requires the same index everywhere, which can only
                be observed reliably when no writes arrive.
        """
        if index is not None and not await self._have_applied(replica, index):
            return False
        status = await self.get(paths.STATUS, StatusResponse, replica=replica)
        rows = status.replicas if status else []
        if len(rows) < len(self._api.replicas) or not all(row.digest for row in rows):
            return False
        indexes = {row.applied_index for row in rows}
        states = {(row.applied_index, row.digest) for row in rows}
        return len(states) == len(indexes) and min(indexes) >= (max(indexes) if index is None else index)

    async def _have_applied(self, replica: str, index: int) -> bool:
        """Ask without digests. Under load, every poll would hash every replica's state while the cluster recovers."""
        status = await self.get(paths.join(paths.STATUS, digest="false"), StatusResponse, replica=replica)
        return status is not None and all(row.applied_index >= index for row in status.replicas)

    async def placed(self, replica: str, jobs: Set[str]) -> bool:
        """Whether there are jobs and none of them has a pending allocation."""
        found = await self.jobs(replica) if jobs else None
        return found is not None and not any(job.job in jobs and _has_pending(job) for job in found)

    async def are_ready(self, replica: str, minimums: Mapping[str, int]) -> bool:
        """Whether each of these jobs has at least so many ready allocations."""
        ready = {job.job: job.counts.ready for job in await self.jobs(replica) or ()}
        return all(job in ready and ready[job] >= minimum for job, minimum in minimums.items())

    async def never_started(self, jobs: Set[str], timeout_s: float) -> list[str]:
        """Wait until each job has started a process. Return the jobs that have not by the timeout."""
        left = sorted(jobs)

        async def all_started() -> bool:
            for job in list(left):
                detail = await self.job(job)
                if detail is not None and _has_started(detail):
                    left.remove(job)
            return not left

        await until(all_started, timeout_s)
        return left

    async def exited(self, jobs: Set[str]) -> bool:
        """Whether every allocation of these jobs has exited."""
        found = await self.jobs()
        return found is not None and not any(job.job in jobs and job.state == "stopping" for job in found)

    async def until_any(self, condition: Callable[[str], Awaitable[bool]]) -> bool:
        """Poll all replicas concurrently, so that a slow one cannot use up the time. True once one confirms."""
        async with asyncio.TaskGroup() as tasks:
            polls = [tasks.create_task(until(partial(condition, name), timeout_s=None)) for name in self._api.replicas]
            done, _ = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
            for poll in polls:
                poll.cancel()
        return any(poll.result() for poll in done)


def _has_pending(job: JobSummary) -> bool:
    return bool(job.replicas) and job.counts.waiting > job.counts.backing_off


def _has_started(job: JobDetail) -> bool:
    return any(
        attempt.state == "running"
        or (attempt.exit and attempt.exit.reason not in ("start-failed", "node-fault", "lost"))
        for allocation in job.allocations
        for attempt in (allocation, *allocation.previous)
    )


async def until(condition: Callable[[], Awaitable[T]], timeout_s: float | None) -> T | None:
    """Poll `condition` every 100 ms. Return its first truthy result, or None on timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                if result := await condition():
                    return result
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        return None
