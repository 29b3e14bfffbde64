"""Long API lists yield to the event loop and tolerate state changes while they are built."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from scheduler.api.common import CHUNK_ITEMS
from scheduler.api.endpoints.jobs import JobHandlers, JobsQuery
from scheduler.api.endpoints.nodes import NodeHandlers
from scheduler.api.endpoints.status import StatusHandler, StatusQuery
from scheduler.model.commands import StopJob
from scheduler.model.lifecycle import JobState
from scheduler.state import views
from tests.support.api_calls import api_call
from tests.support.scheduler.scheduler_world import BAD, OK, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_summaries

PARTS = 4


async def _nothing(*_: object, **__: object) -> list[Any]:
    return []


def _services(world: SchedulerWorld) -> Any:
    return SimpleNamespace(
        node="n1",
        state=world.state,
        read_barrier=_nothing,
        replica_statuses=_nothing,
        wall_ms=lambda: 0,
        forked=SimpleNamespace(),
        provisional=SimpleNamespace(fork=None),
    )


def _asked(work: Callable[[], Awaitable[dict[str, Any]]], between: Callable[[int], object]) -> dict[str, Any]:
    """Return the result of `work`, and call `between` each time it yields to the event loop."""

    async def main() -> dict[str, Any]:
        answer = asyncio.ensure_future(work())
        turn = 0
        while not answer.done():
            between(turn)
            turn += 1
            await asyncio.sleep(0)
        return await answer

    return msgspec.json.decode(msgspec.json.encode(asyncio.run(main())))  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    "ask", [lambda of, call: NodeHandlers(of).ls(call), lambda of, call: StatusHandler(of).show(call)]
)
def test_listing_nodes_yields_to_other_tasks(ask: Callable[..., Any]) -> None:
    names = [f"a{number:04}" for number in range(PARTS * CHUNK_ITEMS)]
    turns: list[int] = []
    services = _services(SchedulerWorld(*names))
    answer = _asked(lambda: ask(services, api_call(query=StatusQuery(limit=1000))), turns.append)
    assert [node["id"] for node in answer["nodes"]] == names
    assert len(turns) >= PARTS


def test_job_removed_during_a_listing_is_omitted() -> None:
    world = SchedulerWorld("a1")
    names = [f"j{number:04}" for number in range(PARTS * CHUNK_ITEMS)]
    for name in names:
        world.submit(job(name))

    def between(turn: int) -> None:
        if turn == 2:
            world.state.store.jobs.remove(world.state.store.jobs.by_id[f"default/{names[-1]}"])

    jobs = JobHandlers(_services(world))
    answer = _asked(lambda: jobs.ls(api_call(query=JobsQuery())), between)
    assert [job["job"] for job in answer["jobs"]] == [f"default/{name}" for name in names[:-1]]


@pytest.mark.parametrize(
    ("query", "names"),
    [
        (JobsQuery(), ["a/web", "aa/web", "b/api", "b/web"]),
        (JobsQuery(namespace="a"), ["a/web"]),
        (JobsQuery(state=JobState.STOPPED), ["b/web"]),
        (JobsQuery(namespace="b", state=JobState.PENDING), ["b/api"]),
        (JobsQuery(namespace="c"), []),
    ],
)
def test_job_list_can_be_filtered(query: JobsQuery, names: list[str]) -> None:
    world = SchedulerWorld("a1")
    for name in ("b/web", "b/api", "a/web", "aa/web"):
        namespace, _, of = name.partition("/")
        world.submit(job(of, namespace=namespace))
    world.apply(StopJob("b", "web", "r", 0))
    answer = _asked(lambda: JobHandlers(_services(world)).ls(api_call(query=query)), lambda _: None)
    assert [job["job"] for job in answer["jobs"]] == names


def test_small_and_large_jobs_count_allocations_the_same_way(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SchedulerWorld("a1", "a2")
    for replicas in (1, 2, 3):
        for kind in ("batch", "service"):
            world.submit(job(f"{kind}-{replicas}", kind=kind, replicas=replicas))
    world.submit(job("large", cpu_millicores=10**6))
    world.schedule()
    for allocation in ("batch-1.0", "batch-2.1", "batch-3.0", "service-2.0", "service-3.2"):
        world.runs(f"default/{allocation}")
    for allocation, end in (("batch-1.0", OK), ("batch-3.0", BAD), ("service-2.0", BAD)):
        world.ends(f"default/{allocation}", end)
    world.apply(StopJob("default", "service-3", "stop", 1))
    one_by_one = job_summaries(world.state)
    monkeypatch.setattr(views, "_FEW", 0)
    assert job_summaries(world.state) == one_by_one
    assert len({job.state for job in one_by_one}) > 3
