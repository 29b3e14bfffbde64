"""The ruleset as a function of its input, and nodes that have no bridge."""

from __future__ import annotations

import asyncio
import threading
from ipaddress import IPv4Network
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from agents.hooks import Launch, PrestartFailed
from agents.network import host, manager, ruleset
from agents.network.manager import NodeNetwork
from agents.network.ruleset import LocalWorkload, Node, Ruleset, build
from agents.sandboxer_client import spec_of
from agents.settings import AgentSettings
from scheduler.model.agent_protocol import Assignment
from scheduler.model.catalog import Catalog, CatalogUpdate, Endpoint, Policy, Service, ServicePort
from scheduler.model.task import Task
from scheduler.model.types import IngressRule, Limits, PortMapping, Workload

NODE = Node(name="a", address="192.0.2.1", bridge="sk0", subnet="10.192.0.0/22", gateway="10.192.0.1", dns_port=1023)
PORTS = (PortMapping("web-ui", "TCP", 80, 61000), PortMapping("", "UDP", 53, 61001))
SERVICE = Service("n", "web", "242.64.0.1", (ServicePort(port=80), ServicePort(port=53, protocol="UDP")), ("n/web",))
FIRST, SECOND = (Endpoint(f"n/web.{n}", 1, "", f"b{n}", f"192.0.2.{n}", PORTS, ready=True) for n in (2, 3))


def rules(*endpoints: Endpoint, node: Node = NODE) -> Ruleset:
    catalog = Catalog()
    nodes = tuple((each.node, each.node_address) for each in endpoints)
    catalog.merge(CatalogUpdate(0, 1, 0, (SERVICE,), endpoints, (Policy("n/web", ()),), nodes))
    return build(catalog, node)


def reached(ruleset: Ruleset, namespace: str) -> set[str]:
    return {each.address for targets in ruleset.translations[namespace].values() for each in targets}


def test_text_depends_neither_on_order_nor_on_workloads_without_rules() -> None:
    busy = replace(NODE, workloads=(LocalWorkload("n/batch.0", 1, "10.192.0.2"),))
    assert rules(FIRST, SECOND).script == rules(SECOND, FIRST, node=busy).script != rules(FIRST).script


def test_only_ready_endpoints_get_traffic() -> None:
    assert reached(rules(FIRST, replace(SECOND, ready=False)), "n") == {"192.0.2.2"}


def test_another_nodes_address_cannot_inject_rules() -> None:
    assert "flush" not in rules(replace(FIRST, node_address="1.1.1.1 }; flush ruleset")).script


def test_only_flows_to_removed_endpoints_are_stale() -> None:
    both, one = rules(FIRST, SECOND).translations["n"], rules(FIRST).translations["n"]
    assert list(host.stale_flows(one, both)) == []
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


def hostile(*, services: int, jobs: int = 1, copies: int = 40, ports: int = 1, policy: bool = False) -> Catalog:
    """Namespace m with services of 64 ports, each of which selects other jobs if it can. And the service n/web."""
    mappings = tuple(PortMapping("", "TCP", 1 + n, 61000 + n) for n in range(ports))
    exposed = tuple(ServicePort(port=1 + n, target_port=1 + n % ports) for n in range(64))
    names = tuple(f"m/j{n:03}" for n in range(jobs))
    selecting = [
        Service("m", f"s{n}", f"242.65.{n >> 8}.{n & 255}", exposed, names[n % jobs :]) for n in range(services)
    ]
    endpoints = [
        Endpoint(f"{job}.{n}", 1, f"242.66.{j}.{n}", f"b{j}-{n}", f"10.0.{j}.{n}", mappings, ready=True)
        for j, job in enumerate(names)
        for n in range(copies)
    ]
    policies = tuple(Policy(job, (IngressRule("*"),)) for job in names if policy)
    catalog = Catalog()
    catalog.merge(CatalogUpdate(0, 1, 0, (*selecting, SERVICE), (*endpoints, FIRST, SECOND), policies))
    return catalog


@pytest.mark.parametrize(
    "shape",
    [
        {"services": 2000},
        {"services": 4, "jobs": 4, "copies": 200, "ports": 64},
        {"services": 200, "jobs": 200, "copies": 1},
        {"services": 0, "jobs": 250, "copies": 1, "ports": 64, "policy": True},
    ],
    ids=["services", "endpoints", "selected jobs", "policies"],
)
def test_one_namespace_gets_bounded_rules_and_leaves_the_others_complete(shape: dict[str, int]) -> None:
    callers = tuple(LocalWorkload(f"m/c.{n}", 1, f"10.192.0.{n}") for n in range(2, 250))
    built = build(hostile(**shape), replace(NODE, namespace_ports=256, workloads=callers))
    assert len(built.script) < 400 * 256
    assert built.incomplete == ("m",)
    assert reached(built, "n") == {"192.0.2.2", "192.0.2.3"}


def test_ports_with_the_same_endpoints_share_one_chain() -> None:
    built = build(hostile(services=100), NODE)
    assert (built.incomplete, len(built.translations["m"])) == ((), 100 * 64 + 40)
    assert built.script.count("numgen random mod 40") == 1


def test_nodes_use_different_endpoints_of_a_job_that_exceeds_the_budget() -> None:
    catalog = hostile(services=1, copies=200)
    subsets = [reached(build(catalog, replace(NODE, name=name, namespace_ports=64)), "m") for name in "abcdef"]
    assert {len(each) for each in subsets} == {64}
    assert len(set().union(*subsets)) > 100


def test_protected_fixed_port_is_refused_even_beyond_the_budget() -> None:
    fixed = (PortMapping("", "TCP", 80, 8080),)
    endpoints = [Endpoint(f"n/web.{n}", 1, "", f"b{n}", f"10.0.0.{n}", fixed, ready=True) for n in range(100)]
    script = rules(*endpoints, node=replace(NODE, namespace_ports=64)).script
    assert script.count("tcp . 8080 : goto refuse") == 100


LABELS = st.dictionaries(st.sampled_from(["role", "skerry/job"]), st.sampled_from(["api", "db"]))
RULES = st.builds(IngressRule, st.sampled_from("nm*"), LABELS, st.sampled_from([(), (80,), ("web-ui",), (81,)]))


@given(st.lists(RULES, max_size=3), st.sampled_from("nm"), st.sampled_from(["api", "db"]), LABELS)
def test_rules_admit_the_callers_that_the_policy_allows(
    ingress: list[IngressRule], namespace: str, job: str, labels: dict[str, str]
) -> None:
    policy, catalog = Policy("n/web", tuple(ingress)), Catalog()
    catalog.merge(CatalogUpdate(0, 1, endpoints=(replace(FIRST, ports=PORTS[:1]),), policies=(policy,)))
    caller = LocalWorkload(f"{namespace}/{job}.0", 1, "10.192.0.2", labels=labels)
    script = build(catalog, replace(NODE, workloads=(caller,))).script
    assert ("ip saddr { 10.192.0.2 } accept" in script) == policy.allows(PORTS[0], namespace, job, labels)


async def test_event_loop_runs_while_rules_are_computed_and_incomplete_ones_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, turned = asyncio.get_running_loop(), threading.Event()

    def build_after_a_turn_of_the_loop(catalog: Catalog, node: Node) -> Ruleset:
        loop.call_soon_threadsafe(turned.set)
        assert turned.wait(30)
        return build(catalog, node)

    monkeypatch.setattr(ruleset, "build", build_after_a_turn_of_the_loop)
    monkeypatch.setattr(manager.firewall, "STATE_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(manager, "host", Mock(run=AsyncMock(), uplinks=tuple, enable_forwarding=lambda _: ""))
    for name in ("Netlink", "DnsServer"):
        monkeypatch.setattr(manager, name, Mock())
    settings = AgentSettings(node="a", directory=tmp_path, cluster="unit", replicas=(), token="", namespace_ports=64)
    network = NodeNetwork(settings)
    network._bridge = Mock(ensure=lambda: IPv4Network(NODE.subnet))
    network.on_catalog(hostile(services=2).full())
    await network._update()
    [problem] = network.problems
    assert "namespace m need too many network rules" in problem
