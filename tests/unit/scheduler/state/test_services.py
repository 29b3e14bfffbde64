"""Services, virtual IPs, dynamic host ports and the catalog that agents receive."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from scheduler.explain.placement import why_not_placed
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.networking.catalog import DYNAMIC_PORTS, Catalog, CatalogGap, CatalogUpdate, Policy
from scheduler.model.networking.network import ClusterNetwork, NodeSubnet
from scheduler.model.types import Capacity, NetworkRule
from scheduler.planner.planner import Planner
from scheduler.state import views
from scheduler.state.catalog import feed as catalog
from scheduler.state.catalog import parts as catalog_parts
from scheduler.state.catalog.feed import CatalogFeed, describe_endpoint
from scheduler.state.tables import services
from tests.support.budget import seeds
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.scheduler.services import CatalogReader, job, put_service
from tests.support.scheduler.snapshots import restored


def collect(world: SchedulerWorld) -> None:
    world.apply(commands.Collect(world.now_ms + 1, 0, 1000, world.now_ms))


def host_ports(world: SchedulerWorld, node: str) -> list[int]:
    return [port.host_port for assignment in world.state.desired_for(node)[0] for port in assignment.ports]


def test_endpoint_is_published_while_ready_until_its_stop_or_loss() -> None:
    world = SchedulerWorld("a1", "a2")
    reader = CatalogReader(CatalogFeed(world.state))
    world.submit(job(replicas=3))
    world.plan(*(world.at(f"default/web.{n}", node) for n, node in enumerate(("a1", "a2", "a1"))))
    assert reader.backends() == []
    for n in range(3):
        world.runs(f"default/web.{n}")
    assert reader.backends() == ["web-0", "web-1", "web-2"]
    world.submit(job(replicas=2))
    assert reader.backends() == ["web-0", "web-1"]
    assert [(len(page.endpoints), page.services) for page in reader.pages] == [(1, ())], "a delta has only the change"
    world.lose("a2")
    assert reader.backends() == ["web-0"]


def test_dynamic_ports_are_shared_by_address_not_reused_at_once_and_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "DYNAMIC_PORTS", DYNAMIC_PORTS[:3])
    world = SchedulerWorld("a1", "a2")  # both have one address
    world.submit(job(replicas=4))
    world.plan(world.at("default/web.0", "a1"), world.at("default/web.1", "a2"))
    (freed,), (kept,) = host_ports(world, "a1"), host_ports(world, "a2")
    world.ends("default/web.0")
    world.plan(world.at("default/web.2", "a1"))
    assert sorted([freed, kept, *host_ports(world, "a1")]) == list(DYNAMIC_PORTS[:3])
    assert [refusal.code for refusal in world.plan(world.at("default/web.3", "a1")).refused] == ["no-free-port"]
    result = world.plan(world.at("default/web.0", "a1"), world.at("default/web.3", "a1"))
    assert freed in host_ports(world, "a1")
    assert [refusal.code for refusal in result.refused] == ["no-free-port"]


def test_node_without_a_bridge_publishes_the_container_port() -> None:
    world = SchedulerWorld()
    world.apply(commands.RegisterNode("a1", "i1", "b1", Capacity(4000, 1 << 32, 1000), "", "", "a1", 1, bridge=False))
    world.submit(job())
    world.schedule()
    assert host_ports(world, "a1") == [80]
    reader = CatalogReader(CatalogFeed(world.state))
    (warning,) = reader.feed.warnings(reader.read().services["default/web"])
    assert "may listen on all of its addresses" in warning
    world.runs("default/web.0")
    catalog = reader.read()
    [endpoint] = catalog.endpoints["default/web"].values()
    assert describe_endpoint(world.state.store, catalog.services["default/web"], endpoint).on_all_addresses
    assert views.allocation(world.state.store, "default/web.0").on_all_addresses
    world.ends("default/web.0")
    assert not world.state.store.nodes.port_holders


def test_virtual_ip_is_stable_until_collected_and_reused_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "ADDRESSES", 4)
    world = SchedulerWorld("a1")
    reader = CatalogReader(CatalogFeed(world.state))

    def addresses() -> dict[str, str]:
        return {service.name: service.address for service in reader.read().services.values()}

    world.submit(job("old"))
    world.submit(job(replicas=2))
    world.submit(job(replicas=4, env={"A": "b"}))
    put_service(world, "web")
    assert addresses() == {"old": "242.64.0.1", "web": "242.64.0.2"}
    world.stop()
    world.stop("old")
    collect(world)
    world.submit(job("next"))
    world.submit(job("last"))
    assert addresses() == {"web": "242.64.0.2", "next": "242.64.0.3", "last": "242.64.0.1"}


def test_selector_service_follows_labels_and_warns_about_missing_ports() -> None:
    world = SchedulerWorld("a1")
    reader = CatalogReader(CatalogFeed(world.state))
    put_service(world, ports=[{"port": 8000, "targetPort": "http"}])
    world.submit(job(labels={"app": "shop"}, ports=[{"name": "http", "containerPort": 80}]))
    world.submit(job("mute", labels={"app": "shop"}, ports=[]))
    world.submit(job("stranger", labels={"app": "shop"}, namespace="other"))
    world.schedule()
    world.runs("default/web.0")
    assert reader.backends("front") == ["web-0"]
    (warning,) = reader.feed.warnings(reader.catalog.services["default/front"])
    assert "default/mute" in warning
    assert "port http/TCP" in warning
    world.submit(job(labels={"app": "blog"}))
    assert reader.backends("front") == []


def test_node_port_has_one_owner() -> None:
    world = SchedulerWorld()
    world.submit(job(ports=[{"hostPort": 30_001}]))
    assert put_service(world, ports=[{"port": 80, "nodePort": 30_001}]).code == "port-taken"
    assert put_service(world, ports=[{"port": 80, "nodePort": 30_002}]).outcome == "created"
    assert put_service(world, "second", ports=[{"port": 80, "nodePort": 30_002}]).code == "port-taken"
    assert world.submit(job(ports=[{"hostPort": 30_002}])).code == "port-taken"
    world.apply(commands.RemoveService("default", "front"))
    assert not world.submit(job(ports=[{"hostPort": 30_002}])).code


def test_ingress_rules_change_in_place() -> None:
    world = SchedulerWorld("a1")
    reader = CatalogReader(CatalogFeed(world.state))
    world.submit(job(ingress=[]))
    world.schedule()
    assert reader.read().policies == {"default/web": Policy("default/web", ingress=())}
    world.submit(job(ingress=[{"labels": {"skerry/job": "api"}, "ports": [80]}, {"namespace": "*"}]))
    assert world.state_of("default/web.0") == "placed"
    rules = NetworkRule("default", {"skerry/job": "api"}, ports=(80,)), NetworkRule("*")
    assert reader.read().policies["default/web"].ingress == rules
    world.submit(job())
    assert not reader.read().policies


def test_numeric_target_port_needs_a_declaration_only_on_the_host_network() -> None:
    world = SchedulerWorld("a1")
    reader = CatalogReader(CatalogFeed(world.state))
    put_service(world)
    world.submit(job("bridged", labels={"app": "shop"}, ports=[]))
    world.submit(job("hosted", labels={"app": "shop"}, ports=[], network="host"))
    (warning,) = reader.feed.warnings(reader.read().services["default/front"])
    assert "default/hosted" in warning


def test_catalog_ignores_older_updates_and_detects_gaps() -> None:
    received, node = Catalog(), NodeSubnet("a1", "10.0.0.1", "10.192.0.0/24")
    assert received.apply(CatalogUpdate(1, 9, nodes=(node,)))
    assert not received.apply(CatalogUpdate(1, 8))
    assert not received.apply(CatalogUpdate(1, 12, more=True))
    assert received.nodes == {"a1": node}
    for update in (CatalogUpdate(1, 12, page=2), CatalogUpdate(1, 12, since=10)):
        with pytest.raises(CatalogGap):
            received.apply(update)
    assert received.apply(CatalogUpdate(2, 1))


@pytest.mark.parametrize("seed", seeds(4))
def test_deltas_add_up_to_the_catalog_of_a_restored_snapshot(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_parts, "PAGE_BYTES_MAX", 600)
    monkeypatch.setattr(catalog, "DELTAS_KEPT", 3)
    monkeypatch.setattr(catalog, "STEP_ENTRIES", 4)
    monkeypatch.setattr(catalog_parts, "STEP_ENTRIES", 4)
    rng, world = Random(seed), SchedulerWorld("a1", "a2", network=ClusterNetwork())
    reader = CatalogReader(CatalogFeed(world.state))
    for step in range(250):
        name, node, store = rng.choice(("web", "db")), rng.choice(("a1", "a2")), world.state.store
        live = [store.allocation_of(row) for rows in store.nodes.rows for row in rows]
        match rng.randrange(10):
            case 0 | 1:
                ports = [{"containerPort": port} for port in rng.sample((80, 81), rng.randrange(3))]
                labels, ingress = {"app": rng.choice(("shop", "blog"))}, rng.choice((None, None, []))
                world.submit(job(name, replicas=rng.randrange(4), ports=ports, labels=labels, ingress=ingress))
            case 2:
                world.stop(name)
                collect(world)
            case 3:
                put_service(world, name) if rng.random() < 0.5 else world.apply(commands.RemoveService("default", name))
            case 4:
                world.lose(node) if rng.random() < 0.3 else world.register(node)
            case 5 if live:
                world.report(rng.choice(live), "running", address=f"10.192.{rng.randrange(2)}.{rng.randrange(2, 9)}")
            case 6 | 7 if live:
                rng.choice((world.runs, world.ends))(rng.choice(live))
            case _:
                world.now_ms += 60_000
                world.schedule()
        if step == 100:
            world.state.store = restored(world.state).store
        reader.feed.advance(rng.choice((1, 2, 100)))
        if rng.random() < 0.4:
            reader.feed.seal()
        if rng.random() < 0.2:
            reader.read(sealed=True)
        if rng.random() < 0.2:
            wanted = CatalogReader(CatalogFeed(restored(world.state))).read()
            for got in (reader.read(), CatalogReader(reader.feed).read()):
                for part in ("services", "endpoints", "policies", "nodes", "jobs", "network"):
                    assert getattr(got, part) == getattr(wanted, part), f"{part} at step {step}"
    replayed = FSM()
    for index, data in enumerate(world.log, 1):
        replayed.apply(index, 1, data)
    assert replayed.digest() == world.state.digest()


@pytest.mark.parametrize("more", [{}, {"gang": True}, {"kind": "system"}], ids=str)
def test_planner_avoids_and_explains_an_address_without_dynamic_ports(
    monkeypatch: pytest.MonkeyPatch, more: dict[str, Any]
) -> None:
    monkeypatch.setattr(services, "DYNAMIC_PORTS", DYNAMIC_PORTS[:2])
    world = SchedulerWorld("a1")
    planner = Planner(world.state)
    world.submit(job(replicas=2))
    assert len(world.schedule().placed) == 2
    world.submit(resolve_object({"name": "late", "command": ["x"], "ports": [{"containerPort": 80}], **more}))
    assert not planner.plan(world.now_ms).placements
    assert "too few dynamic host ports are free on a1" in why_not_placed(world.state, "default/late", world.now_ms)
    world.apply(commands.RegisterNode("a2", "i1", "b1", Capacity(200, 1 << 27, 100), "", "", "10.0.0.2", 1))
    assert [placement.node for placement in planner.plan(world.now_ms).placements] == ["a2"]
    world.apply(commands.RegisterNode("a1", "i1", "b1", Capacity(4000, 1 << 32, 1000), "", "", "10.0.0.3", 1))
    assert +world.state.store.nodes.dynamic_held == {"10.0.0.3": 2}
