"""A fork's catalog, as an agent combines it with the committed one before, during and after the merge."""

from __future__ import annotations

from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from agents.network.overlay import NodeCatalog
from scheduler.model.commands import PutService
from scheduler.model.networking.catalog import CatalogUpdate, ServicePort, ServiceSpec, paginate
from scheduler.model.types import PlacementRules
from scheduler.provisional.catalog import ForkFeed
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from tests.support.scheduler.forks import WEB, WEB_0, ForkedWorld, available
from tests.support.scheduler.scheduler_world import STOPPED, SchedulerWorld, job


class Node(NodeCatalog):
    """An agent's catalog, fed by `world` and by a fork of it."""

    def __init__(self, world: SchedulerWorld) -> None:
        super().__init__()
        self.world, self.feed = world, CatalogFeed(world.state)
        self.hear_quorum()

    def fork(self, *nodes: str) -> ForkedWorld:
        side = ForkedWorld(self.world, 1, *nodes)
        self.fork_feed = ForkFeed(side.state, lambda: self.feed)
        self.fork_feed.refresh()
        return side

    def hear_quorum(self) -> None:
        for page in self.feed.updates(0, Cursor()):
            self.on_committed(decode(encode(page), type=CatalogUpdate))

    def hear_fork(self) -> None:
        (overlay,) = self.fork_feed.updates(0, Cursor())
        for page in paginate(overlay, 100):
            self.on_provisional(page)

    def resolve(self, name: str = WEB) -> list[str] | None:
        service = self.current.services.get(name)
        return service and [endpoint.node for endpoint in self.current.members(service)]


def run_committed(world: SchedulerWorld, spec) -> None:
    world.submit(spec)
    allocation = f"default/{spec.workload.job}.0"
    world.plan(world.at(allocation, "a1"))
    world.runs(allocation)


def test_name_resolves_without_a_gap_until_the_committed_catalog_takes_over() -> None:
    world = SchedulerWorld("a1", "a2")
    selector = {"skerry/job": "web"}
    world.apply(PutService(ServiceSpec(name="front", selector=selector, ports=(ServicePort(port=80),))))
    node = Node(world)
    side = node.fork("a2")
    side.submit(available(ports=(80,)))
    side.start(WEB_0)
    for step in (node.hear_fork, node.hear_quorum, side.merge, node.hear_quorum):
        step()
        assert node.resolve() == node.resolve("default/front") == ["a2"]
    world.stop()
    node.hear_quorum()
    assert node.resolve() is None


def test_name_that_is_never_merged_disappears_with_the_overlay() -> None:
    node = Node(SchedulerWorld("a1"))
    side = node.fork("a1")
    side.submit(available(ports=(80,)))
    node.hear_fork()
    assert node.resolve() == []
    node.drop_overlay()
    assert node.resolve() is None


def test_lost_node_stays_listed_for_strong_jobs_and_until_an_available_one_is_replaced() -> None:
    world = SchedulerWorld("a1", "a2")
    run_committed(world, job("db", ports=(81,)))
    run_committed(world, available(ports=(80,)))
    node = Node(world)
    side = node.fork("a2")
    side.lose("a1")
    side.start()
    node.hear_fork()
    assert node.resolve() == node.resolve("default/db") == ["a1"]
    side.runs(WEB_0)
    node.hear_fork()
    assert (node.resolve(), node.resolve("default/db")) == (["a2"], ["a1"])
    node.hear_quorum()
    assert node.resolve() == ["a1"]


def test_labels_that_a_fork_removes_no_longer_select_the_job() -> None:
    world = SchedulerWorld("a1", "a2")
    plain = available(ports=(80,))
    run_committed(world, replace(plain, rules=PlacementRules(labels=(("role", "admin"),))))
    node = Node(world)
    assert "role" in node.current.job(WEB).all_labels()
    node.fork("a1", "a2").submit(plain)
    node.hear_fork()
    assert "role" not in node.current.job(WEB).all_labels()


def test_stale_fork_overrides_only_what_it_changed() -> None:
    world = SchedulerWorld("a1")
    run_committed(world, available("old", ports=(81,)))
    world.submit(available(ports=(80,)))
    node = Node(world)
    side = node.fork("a1")
    world.schedule()
    world.runs(WEB_0)
    node.hear_quorum()
    side.stop("old")
    side.ends("default/old.0", STOPPED)
    node.hear_fork()
    assert (node.resolve(), node.resolve("default/old"), list(node.current.endpoints)) == (["a1"], None, [WEB])


def test_overlay_never_takes_a_committed_virtual_ip() -> None:
    world = SchedulerWorld("a1")
    run_committed(world, job("db", ports=(81,)))
    node = Node(world)
    thief = replace(node.current.services["default/db"], name="web", jobs=(WEB,))
    node.on_provisional(CatalogUpdate(0, 1, services=(thief,)))
    assert node.resolve() is None
