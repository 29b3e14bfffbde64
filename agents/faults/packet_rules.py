"""Turn network faults into an nftables script. No I/O.

The table filters forwarded packets by address, after destination NAT and whatever their conntrack state. A fault thus
covers service addresses and open connections. A one-way cut drops every packet in that direction, as in Jepsen. That
includes TCP's acknowledgements, so connections stall in both directions, while UDP still flows the other way.

Both ends of a link enforce a cut or a reset, so it holds as long as one of them knows both addresses. The first table
that sees a packet drops it, so no other table counts it. Loss and delay would add up, so only the sender's node applies
them. None of this depends on whether the nodes share a network namespace.

A fault's rules apply only while its lease, a set element with a timeout, exists. The agent renews the lease by sending
a datagram that a rule recognizes. A transaction would cost a process, and would make every agent in the namespace list
its own table to see what has changed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network
from itertools import product
from typing import Final, NamedTuple

from agents.faults.protocol import NetworkFault
from agents.network.policy import LocalWorkload
from agents.network.ruleset import MASQUERADED_PORTS, Node, is_ipv4
from agents.sandboxer.linux.network import FIRST_OFFSET
from scheduler.model.network import NodeSubnet
from skerry.base.effects import Pair

QUEUE_CHAIN: Final = "enqueue"
RENEWAL_ADDRESS: Final = ("127.0.0.1", 9)
ROUTES_MAX: Final = 4096
"""For each fault on each node. A packet is compared with the routes one by one."""
_HELD_MARK: Final = 0x20
"""Prevents a second delay. A queued packet passes its chain again if another table is added in the meantime."""
_LOSS_STEPS: Final = 1_000_000
_PHASES: Final = {
    "count_blocked": "forwarded",
    "block": "forwarded",
    "lose": "forwarded",
    "count_held": "delays",
    "hold": "delays",
}
"""Each fault has a chain for each phase, called from the named chain. A packet passes a phase of all faults before the
next phase. Overlapping faults therefore all count it, although only one of them drops or queues it.
"""
_BASE_CHAINS: Final = {
    "renewals": "output priority -400",
    "forwarded": "forward priority 10",
    "translated": "postrouting priority 110",
}


class Span(NamedTuple):
    """The IPv4 addresses of a member, as numbers."""

    first: int
    last: int
    is_local: bool
    is_masqueraded: bool = False
    """Whether it is another node's own address, and stands only for the connections of that node's workloads."""

    def __str__(self) -> str:
        return "-".join(str(IPv4Address(number)) for number in sorted({self.first, self.last}))


class Route(NamedTuple):
    """The addresses of a link. A link has several routes while an allocation has several attempts."""

    link: Pair
    source: Span
    target: Span


@dataclass(slots=True)
class ActiveFault:
    """A fault on this node."""

    token: int
    """A random number. It names the fault's objects, and is the socket priority of its renewals."""
    fault: NetworkFault
    ttl_ms: int
    counters: dict[Pair, str] = field(default_factory=dict)
    """The name of each link's counter. Counters stay when addresses change."""
    lapse: str = ""
    """Why the fault was not in place at some time, until that has been reported."""


def find_routes(fault: NetworkFault, node: Node, workloads: Iterable[LocalWorkload]) -> list[Route]:
    """Return the routes that begin or end on this node. Raises ValueError if an address is invalid."""
    spans: defaultdict[str, list[Span]] = defaultdict(list)
    spans[node.name].append(_span(node.subnet, is_local=True))
    for workload in workloads:
        if workload.address:
            spans[workload.allocation].append(_span(IPv4Network(workload.address), is_local=True))
    cluster_range = IPv4Network(node.network.range)
    for member, address in fault.addresses.items():
        if not address or member == node.name:
            continue
        network = IPv4Network(address)
        if not network.subnet_of(cluster_range):
            raise ValueError(f"the address {address} of {member} is outside the cluster's range {cluster_range}")
        # The harness's view of this subnet may be outdated, and the address may belong to another workload by now.
        if not network.overlaps(node.subnet):
            spans[member].append(_span(network, is_local=False))
    return [
        Route(link, source, target)
        for link in fault.links
        for source, target in product(spans[link[0]], spans[link[1]])
        if source.is_local or target.is_local
    ]


def masqueraded_routes(routes: list[Route], node: Node, others: Collection[NodeSubnet]) -> list[Route]:
    """Repeat the routes from and to a whole node with that node's own address.

    A node that is cut off does not learn of new host ports, so it masquerades its workloads' calls to them.
    """
    nodes_at = Counter(other.address for other in others)
    machines = {}
    for other in others:
        if is_ipv4(other.address) and node.is_remote(other.address) and nodes_at[other.address] == 1:
            number = int(IPv4Address(other.address))
            machines[other.node] = Span(number, number, is_local=False, is_masqueraded=True)
    return [
        Route(link, machines.get(link[0], source), machines.get(link[1], target))
        for link, source, target in routes
        if link[0] in machines or link[1] in machines
    ]


def _span(network: IPv4Network, *, is_local: bool) -> Span:
    """Leave out a subnet's first addresses, which the node uses for probes, DNS and clients from outside."""
    last = int(network.broadcast_address)
    return Span(min(int(network.network_address) + FIRST_OFFSET, last), last, is_local)


def render(table: str, faults: Sequence[tuple[ActiveFault, list[Route]]], healed: Iterable[ActiveFault]) -> str:
    """Return a script that brings the table up to date from any state, and name the counters that are new.

    Base chains are flushed but never replaced, because the kernel drops all queued packets when a hook is removed.
    """
    chains: dict[str, list[str]] = {name: [] for name in (*_BASE_CHAINS, "delays")}
    lines = [f"add table ip {table}", f"add chain ip {table} {QUEUE_CHAIN}"]
    lines += (f"add chain ip {table} {name} {{ type filter hook {hook}; }}" for name, hook in _BASE_CHAINS.items())
    chains["delays"].append(f"meta mark & {_HELD_MARK} != 0 return")
    for phase, caller in _PHASES.items():
        for active, _ in faults:
            chains[f"{phase}_{active.token}"] = []
            chains[caller].append(f"meta protocol @lease_{active.token} jump {phase}_{active.token}")
    # Conntrack records a flow only when its first packet leaves. If that packet were held before source NAT, the next
    # ones would pass for a second flow and get another source port. Replies must be held earlier, while they still have
    # their real source address.
    chains["forwarded"].append("ct state != new jump delays")
    chains["translated"].append("ct state new jump delays")
    for active, routes in faults:
        chains["renewals"].append(
            f"ip daddr {RENEWAL_ADDRESS[0]} meta priority {active.token >> 16:x}:{active.token & 0xFFFF:x} "
            f"update @lease_{active.token} {{ meta protocol timeout {active.ttl_ms}ms }} drop"
        )
        for route in routes:
            for phase, rule in _rules(active, route):
                chains[f"{phase}_{active.token}"].append(rule)
        lines += (f"add {kind} ip {table} {name} {body}" for kind, name, body in _objects(active))
    for name in chains:
        lines += (f"add chain ip {table} {name}", f"flush chain ip {table} {name}")
    lines += (f"add rule ip {table} {name} {rule}" for name, rules in chains.items() for rule in rules)
    for active in healed:
        for kind, name, body in _objects(active):
            lines += (f"add {kind} ip {table} {name} {body}", f"delete {kind} ip {table} {name}")
    return "\n".join(lines) + "\n"


def _objects(active: ActiveFault) -> Iterator[tuple[str, str, str]]:
    """Yield the kind, name and declaration of everything that belongs to a fault, in an order fit for deletion."""
    yield from (("chain", f"{phase}_{active.token}", "") for phase in _PHASES)
    yield "set", f"lease_{active.token}", "{ type ether_type; flags dynamic, timeout; size 16; }"
    yield from (("counter", name, "") for name in active.counters.values())


def _rules(active: ActiveFault, route: Route) -> Iterator[tuple[str, str]]:
    """Yield phases and rules. A packet that matches several links of one fault belongs to the first."""
    effect, match = active.fault.effect, f"ip saddr {route.source} ip daddr {route.target}"
    if route.source.is_masqueraded:
        match += f" ct direction original th sport < {MASQUERADED_PORTS.stop}"
    elif route.target.is_masqueraded:
        match += f" ct direction reply th dport < {MASQUERADED_PORTS.stop}"
    counter = active.counters.setdefault(route.link, f"link_{active.token}_{len(active.counters)}")
    count = f"counter name {counter}"
    if effect.cut:
        yield "count_blocked", f"{match} {count} return"
        yield "block", f"{match} drop"
    elif effect.reset:
        yield "count_blocked", f"{match} meta l4proto tcp {count} return"
        yield "block", f"{match} meta l4proto tcp reject with tcp reset"
    if effect.loss and route.source.is_local:
        yield "lose", f"{match} numgen random mod {_LOSS_STEPS} < {round(effect.loss * _LOSS_STEPS)} {count} drop"
        yield "lose", f"{match} return"
    if effect.holds_packets and route.source.is_local:
        yield "count_held", f"{match} {count} return"
        yield "hold", f"{match} meta mark set meta mark | {_HELD_MARK} jump {QUEUE_CHAIN}"
