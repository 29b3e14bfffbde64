"""Last known endpoints: where requests go while nodes are lost, and while they return."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from agents.network.overlay import NodeCatalog
from scheduler.api.endpoints.exports import traefik_config
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.routes import parse_route
from scheduler.model import commands
from scheduler.model.types import Capacity, ContainerStatus, ExitReason
from scheduler.state.apply.nodes.node_lifecycle import awaits_lost_nodes
from scheduler.state.apply.placement.surplus import DEFERRAL_MS_MAX
from scheduler.state.catalog.feed import CatalogFeed
from skerry.gateway.routing import Table
from tests.support.scheduler.scheduler_world import BAD, SchedulerWorld

WEB = {"name": "web", "command": ["/bin/true"], "ports": [{"containerPort": 80}], "replicas": 2, "network": "host"}


class Cluster(SchedulerWorld):
    """A route to web.0 on a1 and web.1 on a2."""

    def __init__(self, **fields: Any) -> None:
        super().__init__()
        self.feed = CatalogFeed(self.state)
        self.apply(commands.PutRoute(parse_route({"name": "web", "backends": [{"service": "web"}]}), ()))
        self.update(**fields)
        for ordinal, node in enumerate(("a1", "a2")):
            self.connect(node)
            self.plan(self.at(f"default/web.{ordinal}", node))
            self.runs(f"default/web.{ordinal}")
        assert self.served() == ["a1", "a2"]

    def connect(self, node: str) -> None:
        self.apply(commands.RegisterNode(node, "i1", "b1", Capacity(4000, 1 << 32, 1000), "", "", node, 1))

    def update(self, **fields: Any) -> None:
        self.submit(resolve_object(WEB | fields))

    def served(self) -> list[str]:
        """Return the nodes that a new gateway uses, after checking that Traefik would use the same."""
        self.feed.refresh()
        table = Table(lambda *change: None)
        list(table.update(self.feed.catalog))
        nodes = [target.address[0] for target in table.routes["default/web"].targets.values()]
        exported = traefik_config(self.feed.catalog, lambda _: True).http.services
        for name in ("default_web_80", "default_web_route_0"):
            servers = exported[name].load_balancer.servers if name in exported else None
            assert [server.url for server in servers or ()] == [f"http://{node}:80" for node in nodes]
        return nodes


@pytest.mark.parametrize("on_disconnect", ["replace", "keep"])
def test_lost_endpoints_serve_only_while_none_is_ready(on_disconnect: str) -> None:
    cluster = Cluster(on_disconnect=on_disconnect)
    cluster.lose("a1")
    assert cluster.served() == ["a2"]
    cluster.lose("a2")
    assert cluster.served() == ["a1", "a2"]
    cluster.connect("a1")
    assert cluster.served() == ["a1", "a2"], "it has not reported yet"
    cluster.report("default/web.0", "running", ready=False)
    assert cluster.served() == ["a2"]
    cluster.apply(commands.RemoveNode("a2", cluster.now_ms))
    assert cluster.served() == []


def test_fenced_endpoints_are_never_used() -> None:
    cluster = Cluster(on_disconnect="stop")
    cluster.lose("a1", "a2")
    assert cluster.served() == []


def test_endpoint_that_was_unready_or_stopping_is_not_used() -> None:
    cluster = Cluster()
    cluster.update(replicas=1)
    cluster.report("default/web.0", "running", ready=False)
    cluster.lose("a1", "a2")
    assert cluster.served() == []


def test_replaced_endpoint_serves_until_its_replacement_has_been_ready() -> None:
    cluster = Cluster()
    cluster.lose("a1", "a2")
    cluster.connect("a3")
    assert not cluster.plan(cluster.at("default/web.0", "a3")).refused
    assert cluster.served() == ["a1", "a2"]
    cluster.runs("default/web.0")
    assert cluster.served() == ["a3"]
    cluster.report("default/web.0", "running", ready=False)
    assert cluster.served() == ["a2"]


def test_scaling_in_and_stopping_end_the_state_but_an_update_does_not() -> None:
    cluster = Cluster()
    cluster.lose("a1", "a2")
    cluster.connect("a3")
    cluster.plan(cluster.at("default/web.0", "a3"))
    cluster.update(replicas=1)
    assert cluster.served() == ["a1"]
    cluster.update(env={"A": "b"})
    assert cluster.served() == ["a1"]
    cluster.stop()
    cluster.update()
    assert cluster.served() == []


def test_first_node_to_return_does_not_take_over_from_the_others() -> None:
    cluster = Cluster()
    cluster.connect("a3")
    cluster.lose("a1", "a2", "a3")
    cluster.connect("a3")
    (refusal,) = cluster.plan(cluster.at("default/web.0", "a3")).refused
    assert refusal.code == "node-not-settled"
    cluster.connect("a1")
    cluster.connect("a2")
    assert cluster.state.registration("a2").settled
    assert not awaits_lost_nodes(cluster.state.store)


class Healed(Cluster):
    """Node a1 has returned, a2 is gone, and the replacement of web.0 runs on a3, but is not ready."""

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)
        self.epoch = self.formatted("default/web.0").epoch
        self.lose("a1", "a2")
        self.apply(commands.RemoveNode("a2", self.now_ms))
        self.connect("a3")
        assert not self.plan(self.at("default/web.0", "a3")).refused
        self.report("default/web.0", "running", ready=False)
        self.connect("a1")
        self.report_copy(ready=True)

    def report_copy(self, *, ready: bool) -> None:
        self.report("default/web.0", "running", node="a1", epoch=self.epoch, ready=ready)

    def is_stop_sent(self, after_ms: int = 0) -> bool:
        self.apply(commands.Evict(("a1",), 1 + after_ms))
        return bool(self.state.desired_for("a1")[1])


@pytest.mark.parametrize(
    "change",
    [
        lambda cluster: cluster.runs("default/web.0"),
        lambda cluster: cluster.report_copy(ready=False),
        lambda cluster: (cluster.stop(), cluster.update()),
        lambda cluster: cluster.update(replicas=0),
        lambda cluster: cluster.update(env={"A": "b"}, strategy={"type": "Recreate"}),
        lambda cluster: cluster.cordon("a1", "draining"),
    ],
    ids=["replaced", "unready", "stopped", "scaled-in", "recreated", "drained"],
)
def test_deferred_stop_is_sent_early(change: Callable[[Healed], object]) -> None:
    cluster = Healed()
    assert not cluster.is_stop_sent()
    assert cluster.served() == ["a1"]
    change(cluster)
    assert cluster.is_stop_sent()
    assert "a1" not in cluster.served()


def test_deferral_holds_capacity_and_survives_an_update_a_snapshot_and_another_loss() -> None:
    cluster = Healed()
    assert cluster.free("a1") == cluster.free("a3")
    cluster.update(env={"A": "b"})
    cluster.state.restore(cluster.state.index, cluster.state.term, cluster.state.freeze().chunks())
    cluster.lose("a1")
    assert not cluster.is_stop_sent(DEFERRAL_MS_MAX)
    assert cluster.served() == ["a1"]
    cluster.connect("a1")
    assert not cluster.is_stop_sent(DEFERRAL_MS_MAX - 1)
    assert cluster.is_stop_sent(DEFERRAL_MS_MAX)


@pytest.mark.parametrize("priority", [0, 10])
def test_only_a_higher_priority_job_triggers_a_deferred_stop_early(priority: int) -> None:
    cluster = Healed()
    cluster.update(name="big", replicas=1, priority=priority, resources={"requests": {"cpu": "4"}})
    assert not cluster.plan(cluster.at("default/big.0", "a1", victims=(("default/web.0", cluster.epoch),))).refused
    assert cluster.is_stop_sent() is (priority > 0)


def test_stop_of_fenced_work_is_not_deferred() -> None:
    assert Healed(on_disconnect="stop").state.desired_for("a1")[1]


@pytest.mark.parametrize(
    ("policy", "state", "reason", "failure", "is_used"),
    [
        ("replace", "waiting", ExitReason.EXITED, "", True),
        ("replace", "running", ExitReason.EXITED, "", True),
        ("stop", "waiting", ExitReason.EXITED, "", False),
        ("replace", "waiting", ExitReason.UNHEALTHY, "", False),
        ("replace", "waiting", ExitReason.EXITED, "readiness probe failed", False),
        ("replace", "running", ExitReason.EXITED, "readiness probe failed", False),
    ],
)
def test_restarting_endpoint_is_used_only_without_contact(
    policy: str, state: Any, reason: str, failure: str, is_used: bool
) -> None:
    cluster = Cluster(on_disconnect=policy)
    cluster.update(on_disconnect=policy, replicas=1)
    container = ContainerStatus("main", state, False, 0, 1, 1, 1, replace(BAD, reason=reason))
    epoch = cluster.formatted("default/web.0").epoch
    status = commands.AllocationStatus("default/web.0", epoch, 99, "running", 1, "", None, False, failure)
    cluster.apply(commands.ReportStatus("a1", "i1", (replace(status, containers=(container,)),), cluster.now_ms))
    assert not cluster.served()

    node = NodeCatalog(cluster.feed.catalog.full())
    assert node.set_cut_off(True) is is_used
    node.set_cut_off(False)
    assert node.current.full() == cluster.feed.catalog.full()

    cluster.lose("a1")
    assert bool(cluster.served()) is is_used
