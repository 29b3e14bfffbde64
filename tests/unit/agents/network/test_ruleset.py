"""A node's rules: what they mean after any history of changes, and what a change or a hostile tenant costs."""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest
from msgspec.structs import replace

from agents.network.manager import NodeNetwork
from agents.network.policy import LocalWorkload
from agents.network.ruleset import Node, Ruleset
from agents.network.table import Table
from agents.prestart.hooks import Launch, PrestartFailed
from agents.prestart.start_request import spec_of
from agents.settings import AgentSettings
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.task import Task
from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint, JobEntry, Policy, Service, ServicePort
from scheduler.model.networking.network import NodeSubnet
from scheduler.model.types import Limits, NetworkRule, PortMapping, PortMatch, Requirement, Workload, matches
from tests.support.catalogs import NODE, history, labels_of

VIP = "242.64.0.1"
WEB = Service("n", "web", VIP, (ServicePort(port=80), ServicePort(port=53, protocol="UDP")), ("n/web",))
LOCAL = LocalWorkload("n/db.0", 1, "10.200.0.2")


def endpoint(job: str, number: int, ready: bool = True) -> Endpoint:
    address = str(IPv4Address("10.200.1.0") + number)
    return Endpoint(f"{job}.{number}", 1, address, "b", "192.0.2.2", (), ready)


def made(node: Node = NODE, workloads: tuple[LocalWorkload, ...] = (), **entries: tuple) -> Ruleset:
    rules = Ruleset(node)
    rules.update(CatalogUpdate(0, 1, **entries), workloads)
    rules.table.take_all()
    return rules


def backends(table: Table, address: str, protocol: str, port: int) -> list[str]:
    """Follow the lookups as the kernel does."""
    verdict = table.elements("services").get(f"{address} . {protocol} . {port}")
    if verdict is None:
        return []
    reached = {}
    for rule in table._chains[verdict.removeprefix("goto ")].rules:
        mask, name = re.search(r"random & (\d+) .* map @(\w+)", rule).groups()
        keys = {f"{number} . {address} . {port}" for number in range(int(mask) + 1)}
        reached |= {key: table.elements(name)[key] for key in keys if key in table.elements(name)}
    assert keys <= reached.keys(), "the last rule always finds a backend"
    return sorted(reached.values())


def allowed(table: Table, direction: str, own: str, peer: str, protocol: str, port: int) -> bool:
    """Evaluate a workload's chain as the kernel does."""
    verdict = table.elements(direction).get(own)
    if verdict is None:
        return True

    def holds(match: re.Match[str]) -> bool:
        if match["sockets"]:
            return f"{peer} . {protocol} . {port}" in table.elements(match["sockets"])
        if match["set"]:
            return peer in table.elements(match["set"])
        if match["cidr"]:
            return (IPv4Address(peer) in IPv4Network(match["cidr"])) != bool(match["negated"])
        return match["protocol"] == protocol and int(match["first"]) <= port <= int(match["last"] or match["first"])

    pattern = (
        r"th dport @(?P<sockets>\w+)|addr @(?P<set>\w+)|addr (?P<negated>!= )?(?P<cidr>[\d.]+/\d+)"
        r"|(?P<protocol>tcp|udp) dport (?P<first>\d+)(-(?P<last>\d+))?"
    )
    *rules, last = table._chains[verdict.removeprefix("jump ")].rules
    assert last == "drop"
    return any(all(map(holds, re.finditer(pattern, rule))) for rule in rules)


def model_allows(catalog: Catalog, direction: str, own: Endpoint, peer: Endpoint, protocol: str, port: int) -> bool:
    """Say what the policies mean, without indexes or sets."""
    labels, peer_labels = (JobEntry(one.job, labels_of(one, catalog.job(one.job))).all_labels() for one in (own, peer))
    lists = [
        getattr(policy, direction)
        for policy in catalog.policies.values()
        if policy.id == own.job or (policy.namespace == own.job[0] and matches(policy.selector, labels))
    ]
    declared = (own if direction == "ingress" else peer).ports

    def names_peer(rule: NetworkRule) -> bool:
        if rule.cidr:
            inside = [IPv4Address(peer.address) in IPv4Network(block) for block in (rule.cidr, *rule.excluded)]
            return inside[0] and not any(inside[1:])
        is_labelled = rule.labels.items() <= peer_labels.items() and matches(rule.expressions, peer_labels)
        return rule.namespace in ("*", peer.job[0]) and is_labelled

    def names_port(match: PortMatch) -> bool:
        named = any((p.name, p.protocol, p.container_port) == (match.name, protocol.upper(), port) for p in declared)
        return protocol.upper() in match.protocols and (named or match.first <= port <= match.last)

    rules = [rule for rules in lists for rule in rules or ()]
    return all(rules is None for rules in lists) or any(
        names_peer(rule) and (not rule.ports or any(names_port(PortMatch.parse(port_text)) for port_text in rule.ports))
        for rule in rules
    )


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow_except("[0-3]")
def test_rules_match_the_catalog_after_every_change(seed: int) -> None:
    rules = Ruleset(NODE)
    table, catalog = rules.table, rules.catalog
    for full, workloads in history(seed, 30):
        rules.update(rules.delta_to(full), workloads)
        addressed = [endpoint for endpoint in full.endpoints if endpoint.address]
        count = 0
        for service in full.services:
            members = [
                endpoint for endpoint in addressed if endpoint.job in service.jobs and service.publishes(endpoint)
            ]
            if not any(member.ready for member in members):
                members += [lost for lost in addressed if lost.job in service.jobs and lost.last_known]
            for port in service.ports:
                numbers = [
                    (
                        endpoint.address,
                        declared.container_port if (declared := port.target(endpoint.ports)) else port.port,
                    )
                    for endpoint in members
                    if port.target_port is None or port.target(endpoint.ports)
                ]
                expected = sorted(f"{address} . {number}" for address, number in numbers)
                assert backends(table, service.address, port.protocol.lower(), port.port) == expected
                count += len(expected)
        assert len(table.elements("tcp_backends")) + len(table.elements("udp_backends")) == count
        assert set(table.elements("nodes")) == {node.address for node in full.nodes}
        for own in (endpoint for endpoint in addressed if endpoint.node == NODE.name):
            for peer in addressed[:6]:
                for case in (("tcp", 80), ("udp", 53), ("tcp", 8080)):
                    for direction in ("ingress", "egress"):
                        actual = allowed(table, direction, own.address, peer.address, *case)
                        assert actual == model_allows(catalog, direction, own, peer, *case), (direction, own, peer)
    rules.update(rules.delta_to(CatalogUpdate(0, 99)), [])
    assert sorted(table.take_all().splitlines()) == sorted(Ruleset(NODE).table.take_all().splitlines())


def test_endpoint_change_writes_as_much_in_a_large_catalog_as_in_a_small_one() -> None:
    lengths = []
    for count in (10, 5000):
        policy = Policy("n/db", (NetworkRule("n"),))
        endpoints = tuple(endpoint("n/web", number) for number in range(count))
        rules = made(workloads=(LOCAL,), services=(WEB,), endpoints=endpoints, policies=(policy,))
        rules.update(CatalogUpdate(0, 2, 1, gone_endpoints=(("n/web.3", 1),)), [LOCAL])
        script = rules.table.take_changes()
        lengths.append((script.count("\n"), script.count(",")))
        assert "10.200.1.3 . 80" not in backends(rules.table, VIP, "tcp", 80)
    assert lengths[0] == lengths[1]


def test_workload_without_ports_or_policy_and_a_repeated_catalog_change_no_rule() -> None:
    rules = made(services=(WEB,), endpoints=(endpoint("n/web", 1),))
    rules.update(rules.delta_to(rules.catalog.full()), [LOCAL])
    assert rules.table.take_changes() == ""


def test_removed_backend_names_the_flows_that_still_go_to_it() -> None:
    rules = made(services=(WEB,), endpoints=(endpoint("n/web", 1), endpoint("n/web", 2)))
    assert rules.update(CatalogUpdate(0, 2, 1, services=(replace(WEB, publish_not_ready=True),)), []) == {}
    stale = rules.update(CatalogUpdate(0, 3, 2, gone_endpoints=(("n/web.1", 1),)), [])
    assert [" ".join(element) for element in stale["n"]] == [
        "-p tcp --dport 80 --dst-nat --reply-src 10.200.1.1 --reply-port-src 80 --state SYN_SENT",
        "-p udp --dport 53 --dst-nat --reply-src 10.200.1.1 --reply-port-src 53",
    ]


def test_service_reaches_only_the_declared_ports_of_a_job_on_the_host_network() -> None:
    on_host = Endpoint("n/web.0", 1, "192.0.2.2", "b", "192.0.2.2", (PortMapping("", "TCP", 80, 80),), ready=True)
    table = made(services=(WEB,), endpoints=(on_host,)).table
    assert (backends(table, VIP, "tcp", 80), backends(table, VIP, "udp", 53)) == (["192.0.2.2 . 80"], [])


def test_local_endpoint_leaves_its_service_when_it_exits_even_without_a_new_catalog() -> None:
    own = Endpoint("n/web.0", 1, "10.200.0.2", NODE.name, NODE.address, (), ready=True)
    rules = made(workloads=(LocalWorkload("n/web.0", 1, own.address),), services=(WEB,), endpoints=(own,))
    assert backends(rules.table, VIP, "tcp", 80)
    rules.update(CatalogUpdate(0, 1, 1), [])
    assert not backends(rules.table, VIP, "tcp", 80)


def test_services_beyond_the_budget_use_samples_that_differ_between_nodes() -> None:
    ports = tuple(ServicePort(port=number) for number in range(1, 9))
    services = tuple(Service("m", f"s{n}", f"242.64.1.{n}", ports, ("m/big",)) for n in range(4))
    used = set()
    for name in range(12):
        rules = made(replace(NODE, name=f"node{name}", namespace_entries=256), services=(WEB, *services))
        for number in range(20):  # one at a time, so that the first ones must not win
            rules.update(CatalogUpdate(0, 2, 1, endpoints=(endpoint("m/big", number), endpoint("n/web", number))), [])
        assert len(rules.table.elements("tcp_backends")) == 256 + 20
        assert len(backends(rules.table, VIP, "tcp", 80)) == 20, "another namespace has its own budget"
        used |= set(backends(rules.table, "242.64.1.0", "tcp", 1))
    assert len(used) == 20
    rules.update(CatalogUpdate(0, 3, 2, gone_endpoints=tuple((f"m/big.{n}", 1) for n in range(17))), [])
    assert backends(rules.table, "242.64.1.0", "tcp", 1) == [f"10.200.1.{n} . 1" for n in (17, 18, 19)]


def test_policy_beyond_the_budget_denies_and_recovers() -> None:
    other = LocalWorkload("m/db.0", 1, "10.200.0.3")
    policies = (Policy("n/db", (NetworkRule("n"),)), Policy("m/db", (NetworkRule("m"),)))
    peers = tuple(endpoint("n/web", number) for number in range(200))
    node = replace(NODE, namespace_entries=256)
    rules = made(node, (LOCAL, other), endpoints=(*peers, endpoint("m/web", 300)), policies=policies)
    assert rules.enforcer.incomplete == ["n"]
    assert allowed(rules.table, "ingress", other.address, endpoint("m/web", 300).address, "tcp", 80)
    assert not allowed(rules.table, "ingress", LOCAL.address, peers[-1].address, "tcp", 80)
    rules.update(CatalogUpdate(0, 2, 1, gone_endpoints=tuple((f"n/web.{n}", 1) for n in range(190))), [LOCAL, other])
    assert rules.enforcer.incomplete == []
    assert allowed(rules.table, "ingress", LOCAL.address, peers[-1].address, "tcp", 80)


def test_jobs_of_unselected_namespaces_do_not_count_against_the_budget() -> None:
    selector = Requirement("kubernetes.io/metadata.name", "In", ("a", "b"))
    policy = Policy("n/db", (NetworkRule("*", expressions=(selector,)),))
    peers = endpoint("a/web", 1), endpoint("b/web", 2)
    others = tuple(endpoint(f"other/job{number}", number) for number in range(3, 250))
    rules = made(replace(NODE, namespace_entries=256), (LOCAL,), endpoints=(*peers, *others), policies=(policy,))
    assert rules.enforcer.incomplete == []
    assert all(allowed(rules.table, "ingress", LOCAL.address, peer.address, "tcp", 80) for peer in peers)
    assert not allowed(rules.table, "ingress", LOCAL.address, others[0].address, "tcp", 80)


def test_rules_times_ports_times_workloads_stay_within_the_budget() -> None:
    many = tuple(NetworkRule(cidr=f"192.0.2.{n}/32", ports=tuple(range(1, 65))) for n in range(64))
    workloads = tuple(LocalWorkload(f"n/job{n}.0", 1, f"10.200.0.{n + 2}") for n in range(200))
    rules = Ruleset(NODE)
    rules.update(
        CatalogUpdate(0, 1, policies=tuple(Policy(workload.job, many, many) for workload in workloads)), workloads
    )
    assert rules.table.take_all().count("\n") < 10_000
    assert len(rules.table.elements("ingress")) == len(rules.table.elements("egress")) == 200


def test_excluded_ranges_count_against_the_budget() -> None:
    excluded = tuple(f"192.0.2.{n}/32" for n in range(32))
    many = tuple(
        NetworkRule(cidr=f"192.0.0.0/{n % 8}", excluded=excluded, ports=tuple(range(64 * n + 1, 64 * n + 65)))
        for n in range(64)
    )
    assert len(made(workloads=(LOCAL,), policies=(Policy("n/db", many),)).table.take_all()) < 500_000


def test_job_cannot_forge_its_name_or_namespace_with_labels() -> None:
    forged = JobEntry("m/evil", (("skerry/job", "web"), ("kubernetes.io/metadata.name", "n")))
    policy = Policy("n/db", (NetworkRule("n"), NetworkRule("*", {"skerry/job": "web"})))
    rules = made(workloads=(LOCAL,), endpoints=(endpoint("m/evil", 1),), jobs=(forged,), policies=(policy,))
    assert not allowed(rules.table, "ingress", LOCAL.address, "10.200.1.1", "tcp", 80)


def test_another_nodes_address_cannot_inject_rules() -> None:
    evil = "1.1.1.1 }; flush ruleset"
    on_host = Endpoint("n/web.0", 1, evil, "b", evil, (PortMapping("", "TCP", 80, 80),), ready=True)
    policy, node = Policy("n/db", (NetworkRule("n"),)), NodeSubnet("b", evil, "10.200.1.0/24")
    rules = made(workloads=(LOCAL,), services=(WEB,), endpoints=(on_host,), nodes=(node,), policies=(policy,))
    assert "flush" not in rules.table.take_all()


async def test_node_without_a_bridge_uses_host_ports_and_refuses_policies(tmp_path: Path) -> None:
    network = NodeNetwork(AgentSettings(node="a", directory=tmp_path, cluster="unit", replicas=(), token=""))
    await network.attach("nft is missing")
    task = Task(command=("serve", "$(SKERRY_PORT_WEB_UI)", "$(SKERRY_HOST_PORT_53)"))
    workload = Workload("web", "n", "service", task, Limits(1, 1, 1), (("web-ui", 0), ("", 0)), "keep", "", (80, 53))
    ports = (PortMapping("web-ui", "TCP", 80, 61000), PortMapping("", "UDP", 53, 61001))
    launch = Launch.of(Assignment("n/web.0", 1, 1, workload, ports=ports))
    for hook in (network.addresses, network):
        await hook.prestart(launch)
    spec = spec_of(launch.assignment, launch=launch)
    assert (spec["network"], spec["task"]["command"]) == ("host", ["serve", "61000", "61001"])
    for address, listen_ip in (("192.0.2.1", "0.0.0.0"), ("127.0.0.1", "127.0.0.1")):
        network.set_address(address)
        await network.prestart(launch)
        assert launch.env["SKERRY_LISTEN_IP"] == listen_ip
    for index, policy in enumerate((Policy("n/web", ()), Policy("n/policy:all", egress=(), selector=())), start=1):
        network.on_catalog(CatalogUpdate(0, index, policies=(policy,)))
        with pytest.raises(PrestartFailed, match=r"cannot enforce network policies.*nft is missing"):
            await network.prestart(launch)
    assert "network policies do not restrict" in network.problems[0]


@pytest.mark.parametrize("address", ["10.200.1.2", "10.200.1.3"])
@pytest.mark.parametrize("gone", [0, 1])
def test_remote_host_port_leads_to_the_attempt_that_remains(address, gone):
    old = replace(
        endpoint("n/web", 2), ports=(PortMapping(name="", protocol="TCP", container_port=80, host_port=8080),)
    )
    attempts = [old, replace(old, epoch=2, address=address)]
    rules = made(replace(NODE, translates_remote_ports=True), endpoints=(old,))
    rules.update(CatalogUpdate(1, 2, endpoints=(attempts[1],)), ())
    assert list(rules.table.elements("remote_ports").values()) == [f"{address} . 80"]
    for index, attempt in enumerate((attempts[gone], attempts[1 - gone]), start=2):
        attempts.remove(attempt)
        rules.update(CatalogUpdate(index, index + 1, gone_endpoints=((attempt.allocation, attempt.epoch),)), ())
        assert list(rules.table.elements("remote_ports").values()) == [
            f"{endpoint.address} . 80" for endpoint in attempts
        ]
