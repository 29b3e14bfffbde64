"""The ruleset as a function of its input, and nodes that have no bridge."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from agents.hooks import Launch, PrestartFailed
from agents.network import host
from agents.network.manager import NodeNetwork
from agents.network.ruleset import LocalWorkload, Node, Ruleset, build
from agents.sandboxer_client import spec_of
from agents.settings import AgentSettings
from scheduler.model.agent_protocol import Assignment
from scheduler.model.catalog import Catalog, CatalogUpdate, Endpoint, Policy, Service, ServicePort
from scheduler.model.task import Task
from scheduler.model.types import Limits, PortMapping, Workload

NODE = Node(name="a", address="192.0.2.1", bridge="sk0", subnet="10.192.0.0/22", gateway="10.192.0.1", dns_port=1023)
PORTS = (PortMapping("web-ui", "TCP", 80, 61000), PortMapping("", "UDP", 53, 61001))
SERVICE = Service("n", "web", "242.64.0.1", (ServicePort(port=80), ServicePort(port=53, protocol="UDP")), ("n/web",))
FIRST, SECOND = (Endpoint(f"n/web.{n}", 1, "", f"b{n}", f"192.0.2.{n}", PORTS, ready=True) for n in (2, 3))


def rules(*endpoints: Endpoint, node: Node = NODE) -> Ruleset:
    catalog = Catalog()
    nodes = tuple((each.node, each.node_address) for each in endpoints)
    catalog.merge(CatalogUpdate(0, 1, 0, (SERVICE,), endpoints, (Policy("n/web", ()),), nodes))
    return build(catalog, node)


def test_text_depends_neither_on_order_nor_on_workloads_without_rules() -> None:
    busy = replace(NODE, workloads=(LocalWorkload("n/batch.0", 1, "10.192.0.2"),))
    assert rules(FIRST, SECOND).script == rules(SECOND, FIRST, node=busy).script != rules(FIRST).script


def test_only_ready_endpoints_get_traffic() -> None:
    assert {each.to_address for each in rules(FIRST, replace(SECOND, ready=False)).translations} == {"192.0.2.2"}


def test_another_nodes_address_cannot_inject_rules() -> None:
    assert "flush" not in rules(replace(FIRST, node_address="1.1.1.1 }; flush ruleset")).script


def test_only_flows_to_removed_endpoints_are_stale() -> None:
    both, one = rules(FIRST, SECOND).translations, rules(FIRST).translations
    assert host.stale_flows(one, both) == []
    tcp, udp = host.stale_flows(both, one)
    assert {"tcp", "192.0.2.3", "SYN_SENT"} <= set(tcp), "established connections are kept"
    assert {"udp", "192.0.2.3", "61001"} <= set(udp)


async def test_node_without_a_bridge_uses_host_ports_and_refuses_policies(tmp_path: Path) -> None:
    network = NodeNetwork(AgentSettings(node="a", directory=tmp_path, cluster="unit", replicas=(), token=""))
    await network.attach("nft is missing")
    task = Task(command=("serve", "$(SKERRY_PORT_WEB_UI)", "$(SKERRY_HOST_PORT_53)"))
    workload = Workload("web", "n", "service", task, Limits(1, 1, 1), (("web-ui", 0), ("", 0)), "keep", "", (80, 53))
    launch = Launch.of(Assignment("n/web.0", 1, 1, workload, ports=PORTS))
    await network.prestart(launch)
    spec = spec_of(launch.assignment, launch=launch)
    assert (spec["network"], spec["task"]["command"]) == ("host", ["serve", "61000", "61001"])
    network.on_catalog(CatalogUpdate(0, 1, policies=(Policy("n/web", ()),)))
    with pytest.raises(PrestartFailed, match=r"cannot enforce ingress rules.*nft is missing"):
        await network.prestart(launch)
    assert "ingress rules" in network.problems[0]
