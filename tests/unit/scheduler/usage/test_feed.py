"""The usage feed and the load meter, on two replicas."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from scheduler.features.rebalancing.meter import LoadMeter
from scheduler.model.agent_protocol import Heartbeat
from scheduler.usage.feed import InPools, OfJobs, Page, Selection, UsageFeed
from tests.support.scheduler.linked_replicas import LinkedReplicas
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

NODES = ("a0", "a1", "a2", "a3")
ALLOCATIONS = [f"default/{name}.{ordinal}" for name in ("api", "web") for ordinal in range(4)]
SELECTIONS = [InPools(("default",)), OfJobs((1, 2))]


def no_heartbeats() -> dict:
    return {}


class Cluster:
    """Node `aN` runs the allocations with index N and uses N millicores for each, but it reports all allocations."""

    def __init__(self) -> None:
        self.world, self.replicas = SchedulerWorld(*NODES), LinkedReplicas("n1", "n2")
        for name in ("api", "web"):
            self.world.submit(job(name, replicas=4))
        self.world.plan(*(self.world.at(name, f"a{name[-1]}") for name in ALLOCATIONS))
        self.beats = {node: Heartbeat(1, dict.fromkeys(ALLOCATIONS, (int(node[1]), 0, 1)), (0, 0)) for node in NODES}
        self.feed = UsageFeed(self.replicas.by_id["n1"], self.world.state, no_heartbeats)
        UsageFeed(self.replicas.by_id["n2"], self.world.state, self.beats.copy)


@pytest.mark.parametrize("selection", SELECTIONS)
@pytest.mark.parametrize("page_samples", [1, 3, 100])
async def test_bounded_pages_hold_each_allocation_once_as_its_own_node_reports_it(
    monkeypatch: pytest.MonkeyPatch, selection: Selection, page_samples: int
) -> None:
    monkeypatch.setattr("scheduler.usage.feed.PAGE_SAMPLES", page_samples)
    pages: list[Page] = []
    assert await Cluster().feed.read_all(selection, pages.append) == []
    usage = sorted((sample.allocation, sample.usage[0]) for page in pages for sample in page.samples)
    assert usage == [(name, int(name[-1])) for name in ALLOCATIONS]
    assert max(len(page.samples) for page in pages) <= max(2, page_samples)  # a node is not split


@pytest.mark.parametrize("selection", SELECTIONS)
async def test_replica_that_fails_between_pages_is_reported(
    monkeypatch: pytest.MonkeyPatch, selection: Selection
) -> None:
    monkeypatch.setattr("scheduler.usage.feed.PAGE_SAMPLES", 1)
    cluster = Cluster()
    assert await cluster.feed.read_all(selection, lambda page: page.samples and cluster.replicas.down.add("n2")) == [
        "n2"
    ]


async def test_jobs_have_no_samples_from_silent_nodes_or_unsteady_attempts() -> None:
    cluster, pages = Cluster(), []
    del cluster.beats["a0"]
    cluster.beats["a1"] = Heartbeat(1, cluster.beats["a1"].usage, (0, 0), unsteady=("default/web.1",))
    await cluster.feed.read_all(OfJobs((2, 99)), pages.append)
    assert [sample.allocation for page in pages for sample in page.samples] == ["default/web.2", "default/web.3"]


async def test_watchers_share_a_pools_samples_until_the_last_one_leaves() -> None:
    cluster = Cluster()
    meter = LoadMeter(cluster.feed, cluster.world.state, lambda: 1, Mock())
    for watcher in ("first", "second"):
        await meter.measure(watcher, ["default"], 60)
    assert cluster.replicas.sent == ["n2"]
    meter.watch("first", ())
    assert sorted(meter.tracker("default").loads(1, settled=False).allocations) == ALLOCATIONS
    meter.watch("second", ())
    assert meter.tracker("default") is None
