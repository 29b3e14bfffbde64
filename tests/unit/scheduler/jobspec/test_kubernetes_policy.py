"""A translated NetworkPolicy allows the same connections as in Kubernetes, or is refused by name."""

from __future__ import annotations

import re
from ipaddress import ip_address, ip_network
from itertools import product
from random import Random
from typing import Any, NamedTuple

import msgspec
import pytest

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.network import resolve_network_policy
from scheduler.model.networking.catalog import NetworkPolicySpec
from scheduler.model.types import NAMESPACE_NAME, NetworkRule, PortMatch, matches

Json = dict[str, Any]


class Peer(NamedTuple):
    address: str
    namespace: str | None = None
    """None outside the cluster."""
    labels: dict[str, str] = {}  # noqa: RUF012


PODS = [
    Peer(f"10.0.{number}.2", namespace, labels)
    for number, (namespace, labels) in enumerate(product(("a", "b", "c"), ({}, {"app": "a"}, {"app": "b", "x": "a"})))
]
PEERS = [*PODS, Peer("192.0.2.1"), Peer("192.0.2.200")]
PORTS = [(80, "TCP", "http"), (80, "UDP", ""), (53, "UDP", "dns"), (85, "TCP", ""), (86, "TCP", ""), (0, "ICMP", "")]
"""(number, protocol, its name at the destination)."""


def manifest(spec: Json) -> Json:
    metadata = {"name": "p", "namespace": "a"}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec}


def translate(spec: Json) -> NetworkPolicySpec:
    (resource,) = convert([manifest(spec)]).resources
    return resolve_network_policy(msgspec.convert(resource.body | {"name": "p", "namespace": "a"}, NetworkPolicySpec))


def selects(selector: Json, labels: dict[str, str]) -> bool:
    for expression in selector.get("matchExpressions", ()):
        found = (
            labels.get(expression["key"]) in expression["values"]
            if "values" in expression
            else expression["key"] in labels
        )
        if found != (expression["operator"] in ("In", "Exists")):
            return False
    return selector.get("matchLabels", {}).items() <= labels.items()


def in_range(peer: Peer, cidr: str, excluded: Any) -> bool:
    inside = [ip_address(peer.address) in ip_network(block, strict=False) for block in (cidr, *excluded)]
    return inside[0] and not any(inside[1:])


def kubernetes_allows(spec: Json, direction: str, pod: Peer, peer: Peer, port: tuple[int, str, str]) -> bool:
    """Evaluate a manifest as the Kubernetes API reference describes it."""

    def has_peer(entry: Json) -> bool:
        if "ipBlock" in entry:
            return in_range(peer, entry["ipBlock"]["cidr"], entry["ipBlock"].get("except", ()))
        namespaces = entry.get("namespaceSelector", {"matchLabels": {NAMESPACE_NAME: "a"}})
        if peer.namespace is None or not selects(namespaces, {NAMESPACE_NAME: peer.namespace}):
            return False
        return selects(entry.get("podSelector", {}), peer.labels)

    def has_port(entry: Json) -> bool:
        wanted = entry.get("port", port[0])
        found = wanted == port[2] if isinstance(wanted, str) else wanted <= port[0] <= entry.get("endPort", wanted)
        return found and entry.get("protocol", "TCP") == port[1]

    types = spec.get("policyTypes") or (["Ingress", "Egress"] if spec.get("egress") else ["Ingress"])
    if direction.title() not in types or not selects(spec.get("podSelector", {}), pod.labels):
        return True
    for rule in spec.get(direction, ()):
        peers, ports = rule.get("from") or rule.get("to"), rule.get("ports")
        if (not peers or any(map(has_peer, peers))) and (not ports or any(map(has_port, ports))):
            return True
    return False


def skerry_allows(spec: NetworkPolicySpec, direction: str, pod: Peer, peer: Peer, port: tuple[int, str, str]) -> bool:
    def has_peer(rule: NetworkRule) -> bool:
        if rule.cidr is not None:
            return in_range(peer, rule.cidr, rule.excluded)
        if peer.namespace is None or rule.namespace not in ("*", peer.namespace):
            return False
        labels = peer.labels | {NAMESPACE_NAME: peer.namespace}
        return rule.labels.items() <= labels.items() and matches(rule.expressions, labels)

    def has_port(match: PortMatch) -> bool:
        found = match.name == port[2] if match.name else match.first <= port[0] <= match.last
        return found and port[1] in match.protocols

    rules = getattr(spec, direction)
    if rules is None or not matches(spec.selector.requirements(), pod.labels):
        return True
    return any(
        has_peer(rule) and (not rule.ports or any(has_port(PortMatch.parse(port_text)) for port_text in rule.ports))
        for rule in rules
    )


def random_spec(rng: Random) -> Json:
    def some(**fields: Any) -> Json:
        return {key: value for key, value in fields.items() if rng.random() < 0.65}

    def several(make: Any) -> list[Any]:
        return [make() for _ in range(rng.randrange(3))]

    def selector(*keys: str) -> Json:
        def expression() -> Json:
            operator = rng.choice(["In", "In", "NotIn", "Exists", "DoesNotExist"])
            values = {"values": rng.sample("abc", rng.randint(1, 2))} if operator in ("In", "NotIn") else {}
            return {"key": rng.choice(keys), "operator": operator, **values}

        labels = rng.choice([{}, {rng.choice(keys): rng.choice(["a", "b", "B"])}])
        return some(matchLabels=labels, matchExpressions=several(expression))

    def peer() -> Json:
        pods, namespaces = {"podSelector": selector("app", "x")}, {"namespaceSelector": selector(NAMESPACE_NAME)}
        blocks = [{"cidr": "::/0"}, {"cidr": "10.0.1.1/22"}, {"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]}]
        return rng.choice([pods, namespaces, pods | namespaces, {"ipBlock": rng.choice(blocks)}])

    def port() -> Json:
        ports: list[Json] = [{}, {"port": 80}, {"port": 53, "endPort": 85}, {"port": "http"}, {"port": "dns"}]
        return rng.choice(ports) | some(protocol=rng.choice(["TCP", "UDP"]))

    return some(
        podSelector=selector("app", "x"),
        policyTypes=rng.sample(["Ingress", "Egress"], rng.randrange(3)),
        ingress=several(lambda: some(**{"from": several(peer), "ports": several(port)})),
        egress=several(lambda: some(to=several(peer), ports=several(port))),
    )


def test_random_policies_allow_the_same_connections_as_in_kubernetes() -> None:
    verdicts = set()
    for seed in range(300):
        spec = random_spec(Random(seed))
        translated = translate(spec)
        for connection in product(("ingress", "egress"), PODS[:3], PEERS, PORTS):
            expected = kubernetes_allows(spec, *connection)
            assert skerry_allows(translated, *connection) == expected, (seed, spec, connection)
            verdicts.add((connection[0], expected))
    assert len(verdicts) == 4


def peer(**fields: Any) -> Json:
    return {"ingress": [{"from": [fields]}]}


def port(**fields: Any) -> Json:
    return {"ingress": [{"ports": [fields]}]}


def test_empty_list_allows_nothing_and_empty_rule_allows_everything() -> None:
    assert (translate({"ingress": []}).ingress, translate({"egress": []}).egress) == ((), None)
    assert translate({"ingress": [{}]}).ingress == (NetworkRule(cidr="0.0.0.0/0"),)


@pytest.mark.parametrize(
    ("spec", "warning"),
    [
        (
            peer(ipBlock={"cidr": "::/0", "except": ["::1/128"]}),
            "spec.ingress[0].from[0].ipBlock.cidr: matches nothing",
        ),
        ({"policyTypes": ["Ingress"], "egress": [{}]}, "spec.egress: ignored"),
    ],
)
def test_rules_without_effect_cause_a_warning(spec: Json, warning: str) -> None:
    (found,) = convert([manifest(spec)]).warnings
    assert warning in found
    assert (translate(spec).ingress, translate(spec).egress) == ((), None)


@pytest.mark.parametrize(
    ("spec", "refusal"),
    [
        (port(protocol="SCTP"), "ports[0].protocol: SCTP is not supported"),
        (port(port="80"), "ports[0].port: expected a number"),
        (port(port=0), "ports[0].port: expected a number"),
        (port(port=True), "ports[0].port: expected a number"),
        (port(port=90, endPort=80), "ports[0].endPort: expected a number from 90"),
        (port(port="http", endPort=80), "ports[0].endPort: needs a port"),
        (port(endPort=80), "ports[0].endPort: needs a port"),
        (peer(), "a peer needs"),
        (peer(ipBlock={"cidr": "0.0.0.0/0"}, podSelector={}), "ipBlock: cannot be combined"),
        (peer(ipBlock={}), "ipBlock.cidr: expected an address range"),
        (peer(ipBlock={"cidr": "10.0.0.0/8", "except": ["11.0.0.0/8"]}), "is not within"),
        (peer(namespaceSelector={"matchLabels": {"team": "a"}}), "no namespace has the label team"),
        (peer(namespaceSelector={"matchLabels": {NAMESPACE_NAME: "*"}}), "namespaceSelector: Expected"),
        (peer(podSelector={"matchLabels": {NAMESPACE_NAME: "a"}}), "use a namespaceSelector"),
        (peer(podSelector={"app": "web"}), "podSelector.app: not supported"),
        ({"podSelector": {"matchLabels": {"controller-uid": "a"}}}, "does not add the label controller-uid"),
        ({"podSelector": {"matchExpressions": [{"key": "a", "operator": "NotIn"}]}}, "NotIn needs at least one"),
        ({"policyTypes": ["ingress"]}, "spec.policyTypes: expected"),
        ({"ingress": [{"to": [{"podSelector": {}}]}]}, "spec.ingress[0].to: not supported"),
        ({"ingress": [{"from": [{"podSelector": {}}] * 65}]}, "spec.ingress: has more than 64 peers"),
    ],
)
def test_unsupported_policy_is_refused_by_name(spec: Json, refusal: str) -> None:
    with pytest.raises(JobFileError, match=re.escape(refusal)):
        convert([manifest(spec)])


def test_network_policy_of_another_api_is_refused() -> None:
    with pytest.raises(JobFileError, match="apiVersion: not supported"):
        convert([manifest({}) | {"apiVersion": "projectcalico.org/v3"}])
