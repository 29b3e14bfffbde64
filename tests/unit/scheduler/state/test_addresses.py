"""Subnets of nodes, the addresses that agents report, and the resulting catalog entries."""

from __future__ import annotations

import pytest

from cluster.config.loader import load
from cluster.errors import ConfigError
from scheduler.model import commands
from scheduler.model.networking.catalog import JobEntry
from scheduler.model.networking.network import ClusterNetwork, NodeSubnet
from scheduler.model.types import Capacity
from scheduler.server.main import check_config
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.services import CatalogReader, job
from tests.support.scheduler.snapshots import restored
from tests.support.scheduler.state_queries import node_detail

NETWORK = ClusterNetwork("10.9.0.0/27", 29)
"""Four subnets with five addresses each."""
WEB_0 = "default/web.0"


def subnets(world: SchedulerWorld) -> dict[str, str]:
    nodes = world.state.store.nodes
    return {node: nodes.entries[slot].subnet for node, slot in nodes.slot_of.items()}


def remove(world: SchedulerWorld, node: str) -> None:
    world.lose(node)
    assert world.apply(commands.RemoveNode(node, world.now_ms)).ok


def register_without_bridge(world: SchedulerWorld, node: str) -> None:
    capacity = Capacity(4000, 1 << 32, 1000)
    command = commands.RegisterNode(node, "i1", "b1", capacity, "", "", "10.0.0.7", 1, bridge=False, network=NETWORK)
    assert world.apply(command).ok


def placed(**fields: object) -> tuple[SchedulerWorld, CatalogReader]:
    world = SchedulerWorld("a1", "a2", network=NETWORK)
    world.submit(job(ports=[], **fields))
    world.plan(world.at(WEB_0, "a1"))
    return world, CatalogReader(CatalogFeed(world.state))


def addresses(reader: CatalogReader) -> list[str]:
    return [endpoint.address for endpoint in reader.read().of_job("default/web")]


def test_node_gets_a_subnet_once_it_has_a_bridge_and_keeps_it() -> None:
    world = SchedulerWorld("a1", network=NETWORK)
    reader = CatalogReader(CatalogFeed(world.state))
    register_without_bridge(world, "a2")
    assert subnets(world) == {"a1": "10.9.0.0/29", "a2": ""}
    assert reader.read().nodes == {"a1": NodeSubnet("a1", "10.0.0.1", "10.9.0.0/29")}
    assert reader.catalog.network == NETWORK
    world.register("a2")
    world.lose("a1")
    world.register("a1", incarnation="i2", boot="b2")
    assert subnets(world) == {"a1": "10.9.0.0/29", "a2": "10.9.0.8/29"}
    remove(world, "a1")
    assert list(reader.read().nodes) == ["a2"]


@pytest.mark.parametrize("restores", [False, True])
def test_subnet_of_a_removed_node_is_reused_last_and_subnets_run_out(restores: bool) -> None:
    world = SchedulerWorld("a1", "a2", network=NETWORK)
    remove(world, "a1")
    if restores:
        world.state.store = restored(world.state).store
    for node in ("a3", "a4", "a5"):
        world.register(node)
    assert subnets(world) == {"a2": "10.9.0.8/29", "a3": "10.9.0.16/29", "a4": "10.9.0.24/29", "a5": "10.9.0.0/29"}
    rejected = world.register("a6")
    assert (rejected.code, world.state.registration("a6")) == ("no-free-subnet", None)
    assert "all 4 subnets" in rejected.message
    assert world.register("a5", incarnation="i2", boot="b2").ok, "it has its subnet"
    remove(world, "a3")
    assert world.register("a6").ok
    assert subnets(world)["a6"] == "10.9.0.16/29"


def test_settings_can_change_only_while_no_node_has_a_subnet() -> None:
    world = SchedulerWorld("a1", network=NETWORK)
    world.state.store = restored(world.state).store
    world.network = ClusterNetwork("10.8.0.0/16")
    rejected = world.register("a2")
    assert rejected.code == "network-mismatch"
    assert "10.8.0.0/16 in /24 subnets" in rejected.message
    assert "10.9.0.0/27 in /29 subnets" in rejected.message
    assert world.register("a1", incarnation="i2", boot="b2").ok, "a wrong replica does not lock out existing nodes"
    remove(world, "a1")
    assert world.register("a2").ok
    assert subnets(world)["a2"].startswith("10.8.")


def test_attempt_without_ports_is_an_endpoint_from_its_report_until_its_exit() -> None:
    world, reader = placed()
    assert addresses(reader) == []
    world.report(WEB_0, "running", address="10.9.0.2")
    world.report(WEB_0, "running", ready=False)
    assert addresses(reader) == [world.formatted(WEB_0).address] == ["10.9.0.2"]
    assert CatalogReader(CatalogFeed(restored(world.state))).read().endpoints == reader.catalog.endpoints
    assert node_detail(restored(world.state), "a1").free_addresses == 4
    world.ends(WEB_0)
    assert addresses(reader) == []
    assert node_detail(world.state, "a1").free_addresses == 4, "its successor will need it"
    world.stop("web")
    assert node_detail(world.state, "a1").free_addresses == 5


@pytest.mark.parametrize("address", ["10.9.0.10", "8.8.8.8", "10.9.0.0", "10.9.0.1", "10.9.0.7"])
def test_reported_address_that_the_node_may_not_assign_is_ignored(address: str) -> None:
    world, reader = placed()
    world.report(WEB_0, "running", address=address)
    assert (world.state_of(WEB_0), addresses(reader)) == ("running", [])


def test_starting_report_gives_only_the_address() -> None:
    world, reader = placed()
    world.report(WEB_0, "starting", address="10.9.0.10", node="a2")
    assert addresses(reader) == []
    world.report(WEB_0, "starting", address="10.9.0.2", sequence=99)
    assert [(endpoint.address, endpoint.ready) for endpoint in reader.read().of_job("default/web")] == [
        ("10.9.0.2", False)
    ]
    assert world.state_of(WEB_0) == "placed"
    assert world.ends(WEB_0).applied == 1, "it used up no sequence number"
    assert not world.report(WEB_0, "starting", address="10.9.0.2").unknown
    assert not world.report("default/other.0", "starting", address="10.9.0.3", node="a1", epoch=1).unknown
    assert reader.read().endpoints == {}


@pytest.mark.parametrize(("network", "expected"), [("host", ["10.0.0.1"]), ("none", [])])
def test_endpoint_outside_the_bridge_network(network: str, expected: list[str]) -> None:
    world, reader = placed(network=network)
    world.runs(WEB_0)
    assert addresses(reader) == expected
    assert not any(endpoint.is_bridged for endpoint in reader.catalog.of_job("default/web"))
    assert CatalogReader(CatalogFeed(restored(world.state))).read().endpoints == reader.catalog.endpoints


def test_job_entry_follows_the_labels_while_the_job_has_endpoints() -> None:
    world, reader = placed(labels={"app": "shop"})
    assert reader.read().jobs == {}
    world.report(WEB_0, "running", address="10.9.0.2")
    assert reader.read().jobs == {"default/web": JobEntry("default/web", (("app", "shop"),))}
    world.submit(job(ports=[]))
    assert reader.read().jobs == {"default/web": JobEntry("default/web", earlier_labels=((("app", "shop"),),))}
    assert CatalogReader(CatalogFeed(restored(world.state))).read().endpoints == reader.catalog.endpoints
    world.submit(job(ports=[], labels={"app": "shop"}))
    assert [endpoint.labels for endpoint in reader.read().of_job("default/web")] == [None]
    world.submit(job(ports=[], labels={"app": "blog"}))
    assert reader.read().job("default/web").all_labels()["app"] == "blog"
    world.ends(WEB_0)
    assert reader.read().jobs == {}


@pytest.mark.parametrize(
    ("network", "prefix", "reason"),
    [
        ("10.192.0.1/10", 24, "host bits"),
        ("10.300.0.0/16", 24, "300"),
        ("10.0.0.0/25", 24, "smaller than one /24"),
        ("242.0.0.0/8", 24, "virtual IPs"),
        ("242.65.0.0/16", 24, "virtual IPs"),
        ("127.0.0.0/8", 24, "loopback"),
        ("239.0.0.0/8", 24, "multicast"),
        ("", 24, "network.range"),
        ("10.0.0.0/16", 30, "network.subnet_prefix"),
    ],
)
def test_invalid_range_is_a_configuration_error(network: str, prefix: int, reason: str) -> None:
    flags = {"replica.id": "n1", "replica.data_dir": "d", "replica.peers": "n1=127.0.0.1:1"}
    flags |= {"security.link_token": "12345678", "security.api_token": "12345678"}
    check_config(load(flags=flags | {"network.range": "100.64.0.0/24"}))
    with pytest.raises(ConfigError, match=reason):
        check_config(load(flags=flags | {"network.range": network, "network.subnet_prefix": prefix}))
