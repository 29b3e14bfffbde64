"""Translate the spec of a Kubernetes NetworkPolicy to the fields of a `NetworkPolicySpec`.

A Kubernetes rule has several peers and a `NetworkRule` has one, so each peer becomes a rule with the same ports.
In Kubernetes an empty list of peers or ports means all of them. The manifest's own lists therefore decide whether a
rule allows everything, never the translated ones: a rule whose only peer was dropped allows nothing.
"""

from __future__ import annotations

import re
from ipaddress import ip_network
from typing import Final

import msgspec

from scheduler.errors import JobFileError
from scheduler.jobspec.affinity import check_requirement
from scheduler.jobspec.kubernetes.labels import refuse_missing_labels
from scheduler.jobspec.manifest import Fields, Json
from scheduler.model.types import (
    ALL_NAMESPACES,
    NAME_PATTERN,
    NAMESPACE_NAME,
    NETWORK_RULES_MAX,
    LabelSelector,
)

_EVERYONE: Final = {"cidr": "0.0.0.0/0"}
_PORT_MAX: Final = 65535
_PORT_NAME: Final = re.compile(r"(?=.*[a-z])[a-z0-9]+(-[a-z0-9]+)*")
"""A port name has a letter, so that it cannot be mistaken for a number or a range."""


def translate_network_policy(spec: Fields) -> Json:
    """Return the policy's selector and rules. Whatever cannot be translated is refused in `spec`."""
    policy: Json = {"selector": msgspec.to_builtins(_pod_selector(spec))}
    types = spec.get("policyTypes", list, []) or ["Ingress", *(["Egress"] if spec.value.get("egress") else [])]
    if any(policy_type not in ("Ingress", "Egress") for policy_type in types):
        spec.refuse("policyTypes", "expected Ingress, Egress or both")
    for direction, peers_key in (("ingress", "from"), ("egress", "to")):
        if direction.title() in types:
            policy[direction] = [
                translated for rule in spec.children(direction) for translated in _rules(rule, peers_key)
            ]
            if len(policy[direction]) > NETWORK_RULES_MAX:
                spec.refuse(direction, f"has more than {NETWORK_RULES_MAX} peers in total; split the policy")
        elif spec.get(direction, list, []):
            spec.warn(direction, f"ignored, as in Kubernetes, because policyTypes lacks {direction.title()}")
    return policy


def _rules(rule: Fields, peers_key: str) -> list[Json]:
    ports = [_port(port) for port in rule.children("ports")]
    peers = [_peer(peer) for peer in rule.children(peers_key)] or [_EVERYONE]
    return [peer | {"ports": ports} for peer in peers if peer is not None]


def _port(port: Fields) -> str:
    protocol = port.get("protocol", str, "") or "TCP"
    if protocol not in ("TCP", "UDP"):
        port.refuse("protocol", f"{protocol[:40]} is not supported; use TCP or UDP")
    port.take("port")  # which drops "", but that must not open every port
    first, last = port.value.get("port"), port.get("endPort", int, 0)
    if type(first) is int and 1 <= first <= _PORT_MAX:
        if port.value.get("endPort") is not None and not first <= last <= _PORT_MAX:
            port.refuse("endPort", f"expected a number from {first} to {_PORT_MAX}")
        return f"{first}-{last}/{protocol}" if last else f"{first}/{protocol}"
    if last:
        port.refuse("endPort", "needs a port that is a number")
    if first is None:
        return f"1-{_PORT_MAX}/{protocol}"
    if not isinstance(first, str) or not _PORT_NAME.fullmatch(first):
        port.refuse("port", f"expected a number from 1 to {_PORT_MAX} without quotes, or a port's name")
    return f"{first}/{protocol}"


def _peer(peer: Fields) -> Json | None:
    """Return the fields of a rule that select the peer, or None if it matches nothing."""
    given = list(peer.take("ipBlock", "namespaceSelector", "podSelector"))
    if not given:
        peer.refuse("podSelector", "a peer needs a podSelector, a namespaceSelector or an ipBlock")
    if "ipBlock" in given:
        if len(given) > 1:
            peer.refuse("ipBlock", "cannot be combined with a selector; write two peers")
        return _ip_block(peer.child("ipBlock"))
    pods = _pod_selector(peer)
    rule: Json = {"labels": pods.match_labels, "matchExpressions": msgspec.to_builtins(list(pods.match_expressions))}
    if "namespaceSelector" not in given:
        return rule
    requirements = _selector(peer, "namespaceSelector").requirements()
    for key in dict.fromkeys(requirement.key for requirement in requirements if requirement.key != NAMESPACE_NAME):
        peer.refuse("namespaceSelector", f"no namespace has the label {key}; select by {NAMESPACE_NAME}")
    names = requirements[0].values if len(requirements) == 1 and requirements[0].operator == "In" else ()
    if len(names) == 1 and re.match(NAME_PATTERN, names[0]):
        return rule | {"namespace": names[0]}
    rule["matchExpressions"] += msgspec.to_builtins(requirements)
    return rule | {"namespace": ALL_NAMESPACES}


def _ip_block(block: Fields) -> Json | None:
    cidr, excluded = block.get("cidr", str, ""), block.get("except", list, [])
    try:
        version = ip_network(cidr, strict=False).version
    except ValueError:
        block.refuse("cidr", "expected an address range, such as 192.0.2.0/24")
        return None
    if version == 6:
        block.warn("cidr", "matches nothing, because workloads have only IPv4")
        return None
    return {"cidr": cidr, "except": excluded}


def _pod_selector(parent: Fields) -> LabelSelector:
    selector = _selector(parent, "podSelector")
    keys = [requirement.key for requirement in selector.requirements()]
    refuse_missing_labels(parent, "podSelector", keys)
    if NAMESPACE_NAME in keys:  # Skerry's rules would compare it with the namespace, and not with a pod's label
        parent.refuse("podSelector", f"{NAMESPACE_NAME} is a label of namespaces; use a namespaceSelector")
    return selector


def _selector(parent: Fields, key: str) -> LabelSelector:
    fields = parent.child(key)
    labels = fields.get("matchLabels", dict, {})
    expressions = [expression.take("key", "operator", "values") for expression in fields.children("matchExpressions")]
    try:
        selector = msgspec.convert({"matchLabels": labels, "matchExpressions": expressions}, LabelSelector)
        for position, requirement in enumerate(selector.match_expressions):
            check_requirement(f"matchExpressions[{position}]", requirement, of_nodes=False)
    except msgspec.ValidationError as error:
        parent.refuse(key, str(error)[:300])
    except JobFileError as error:
        parent.refuse(key, error.message)
    else:
        return selector
    return LabelSelector()
