"""Turn network faults into an nftables script. No I/O.

The table filters forwarded packets by address, after destination NAT and whatever their conntrack state. A fault thus
covers service addresses and open connections. A one-way cut drops every packet in that direction, as in Jepsen. That
includes TCP's acknowledgements, so connections stall in both directions, while UDP still flows the other way.

Both ends of a link enforce a cut or a reset, so it holds as long as one of them knows both addresses. The first table
that sees a packet drops it, so no other table counts it. Loss and delay would add up, so only the sender's node applies
them. None of this depends on whether the nodes share a network namespace.

A call to another node's published port is normally translated on the caller's node. If it was not, because the catalog
lacked the port when the connection began, only the caller's node knows both ends, and applies the fault in both
directions. A gateway, or an untranslated node port, chooses the backend out of that node's sight. Blocking such a relay
would also cut links that the fault does not name, so its calls are counted, and the harness does not trust the fault.

The node's own DNS server is the first end of some links. Its responses are counted and held on their way out.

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

from agents.faults.protocol import RELAY, HostPort, NetworkFault
from agents.network.policy import LocalWorkload
from agents.network.ruleset import MASQUERADED_PORTS, Node, is_ipv4
from agents.sandboxer.linux.network import FIRST_OFFSET
from cluster.faults.effects import DNS, Pair
from scheduler.model.networking.catalog import NODE_PORTS
from scheduler.model.networking.network import NodeSubnet

QUEUE_CHAIN: Final = "enqueue"
RENEWAL_ADDRESS: Final = ("127.0.0.1", 9)
ROUTES_MAX: Final = 4096
"""The most routes of one fault on one node. A packet is compared with the routes one by one."""
_HELD_MARK: Final = 0x20
"""Prevents a second delay. A queued packet passes its chain again if another table is added in the meantime."""
_NEW_CONNECTIONS_MAX: Final = 1 << 20
"""How many connections can begin while older ones are silenced."""
_RANDOM_MAX: Final = 0xFFFF_FFFF
_PHASES: Final = {
    "count_blocked": "blocked",
    "reject": "rejected",
    "block": "forwarded",
    "lose": "forwarded",
    "count_relayed": "relays",
    "count_held": "delays",
    "hold": "delays",
}
"""Each fault has a chain for each phase, called from the named chain. A packet passes a phase of all faults before the
next phase. Overlapping faults therefore all count it, although only one of them drops or queues it.
"""
_BASE_CHAINS: Final = {
    "renewals": "output priority -400",
    # Before the drops of every table in the namespace, or a reset would spare the connections that a fault has cut.
    "rejected": "forward priority 9",
    "forwarded": "forward priority 10",
    "delivered": "input priority 10",
    "translated": "postrouting priority 110",
}


class Span(NamedTuple):
    """The IPv4 addresses of a member, as numbers."""

    first: int
    last: int
    is_local: bool
    is_masqueraded: bool = False
    """Whether it is another node's own address, and stands only for the connections of that node's workloads."""
    host_ports: tuple[HostPort, ...] = ()
    """If set, the span is a node's own address, and matches only these ports."""

    def includes(self, address: int) -> bool:
        """Return whether an address is in the span, whatever the port."""
        return self.first <= address <= self.last

    def __str__(self) -> str:
        return "-".join(str(IPv4Address(number)) for number in sorted({self.first, self.last}))


class Route(NamedTuple):
    """The addresses of a link. A link has several routes while an allocation has several attempts."""

    link: Pair
    source: Span
    target: Span

    @property
    def is_shaped_here(self) -> bool:
        """Whether this is the one node that applies loss and delay."""
        return bool(self.source.host_ports) or (self.source.is_local and not self.target.is_masqueraded)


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
    routes: list[Route] = field(default_factory=list)
    expires_s: float = 0.0
    """When its lease ends, on the monotonic clock."""


def find_routes(
    fault: NetworkFault, node: Node, workloads: Iterable[LocalWorkload], others: Collection[NodeSubnet]
) -> list[Route]:
    """Return the routes that begin or end on this node. Raises ValueError if an address is invalid."""
    spans: defaultdict[str, list[Span]] = defaultdict(list)
    spans[node.name].append(_span(node.subnet, is_local=True))
    gateway = int(IPv4Address(node.gateway))
    spans[DNS].append(Span(gateway, gateway, is_local=False, host_ports=(("tcp", 53), ("udp", 53))))
    for workload in workloads:
        if workload.address:
            spans[workload.allocation].append(_span(IPv4Network(workload.address), is_local=True))
    cluster_range = IPv4Network(node.network.range)
    machines = {other.subnet: other.address for other in others if _is_remote(other.address, node)}
    nodes_at = Counter(machines.values())
    for member, address in fault.addresses.items():
        if not address or member == node.name:
            continue
        network = IPv4Network(address)
        if not network.subnet_of(cluster_range):
            raise ValueError(f"the address {address} of {member} is outside the cluster's range {cluster_range}")
        # The harness's view of this subnet may be outdated, and the address may belong to another workload by now.
        if network.overlaps(node.subnet):
            continue
        spans[member].append(_span(network, is_local=False))
        subnet = IPv4Network((network.network_address, node.subnet.prefixlen), strict=False)
        if machine := machines.get(str(subnet)):
            number = int(IPv4Address(machine))
            if ports := fault.host_ports.get(member):
                spans[member].append(Span(number, number, is_local=False, host_ports=ports))
            if network == subnet and nodes_at[machine] == 1:
                # The cut of a whole node holds even for a port that the harness has not announced yet.
                spans[member].append(Span(number, number, is_local=False, is_masqueraded=True))
    return [
        Route(link, source, target)
        for link in fault.links
        for source, target in product(spans[link[0]], spans[link[1]])
        if source.is_local or target.is_local
    ]


def find_relays(node: Node, others: Iterable[NodeSubnet], gateways: Iterable[str]) -> list[str]:
    """Return the matches for calls that go on to a workload which this node cannot identify."""
    relays = []
    if addresses := sorted(address for address in gateways if is_ipv4(address) and not address.startswith("127.")):
        relays.append(f"ip daddr {_set(addresses)} meta l4proto tcp")
    if machines := sorted({other.address for other in others if _is_remote(other.address, node)}):
        relays.append(
            f"ip daddr {_set(machines)} meta l4proto {{ tcp, udp }} th dport {NODE_PORTS[0]}-{NODE_PORTS[-1]}"
        )
    return relays


def _is_remote(address: str, node: Node) -> bool:
    return is_ipv4(address) and node.is_remote(address)


def _set(elements: Iterable[str]) -> str:
    return f"{{ {', '.join(elements)} }}"


def _span(network: IPv4Network, *, is_local: bool) -> Span:
    """Leave out a subnet's first addresses, which the node uses for probes, DNS and clients from outside."""
    last = int(network.broadcast_address)
    return Span(min(int(network.network_address) + FIRST_OFFSET, last), last, is_local)


def render(
    table: str, faults: Sequence[tuple[ActiveFault, list[Route]]], healed: Iterable[ActiveFault], relays: Sequence[str]
) -> str:
    """Return a script that brings the table up to date from any state, and name the counters that are new.

    Base chains are flushed but never replaced, because the kernel drops all queued packets when a hook is removed.
    """
    chains = _chains(faults, relays)  # first, because it names the counters that `_objects` declares
    lines = [f"add table ip {table}", f"add chain ip {table} {QUEUE_CHAIN}"]
    lines += (f"add chain ip {table} {name} {{ type filter hook {hook}; }}" for name, hook in _BASE_CHAINS.items())
    for active, _ in faults:
        lines += (f"add {kind} ip {table} {name} {body}" for kind, name, body in _objects(active))
    for name in chains:
        lines += (f"add chain ip {table} {name}", f"flush chain ip {table} {name}")
    lines += (f"add rule ip {table} {name} {rule}" for name, rules in chains.items() for rule in rules)
    # Deleting a missing object would fail the whole transaction, so each one is added first.
    for active in healed:
        for kind, name, body in _objects(active):
            lines += (f"add {kind} ip {table} {name} {body}", f"delete {kind} ip {table} {name}")
    return "\n".join(lines) + "\n"


def _chains(faults: Sequence[tuple[ActiveFault, list[Route]]], relays: Sequence[str]) -> dict[str, list[str]]:
    """Return the rules of every chain, by its name. See `_PHASES` for the order in which a packet passes them."""
    chains: dict[str, list[str]] = {name: [] for name in (*_BASE_CHAINS, "blocked", "relays", "delays")}
    chains["delays"].append(f"meta mark & {_HELD_MARK} != 0 return")
    # A link from an allocation to its own node does not include the allocation, which may call its own service.
    ends = {end for _, routes in faults for route in routes for end in (route.source, route.target)}
    hairpins = sorted(f"{end} . {end}" for end in ends if end.is_local and end.first == end.last)
    for name in ("rejected", "forwarded") if hairpins else ():
        chains[name].append(f"ip saddr . ip daddr {_set(hairpins)} accept")
    chains["forwarded"].append("jump blocked")
    # A fault's chains are entered only while its lease exists, so the kernel ends the fault if the agent dies.
    for phase, caller in _PHASES.items():
        for active, _ in faults:
            chains[f"{phase}_{active.token}"] = []
            chains[caller].append(f"meta protocol @lease_{active.token} jump {phase}_{active.token}")
    for name in ("forwarded", "delivered"):
        chains[name].append("ct direction original ct status & dnat == 0 jump relays")
    # Conntrack records a flow only when its first packet leaves. If that packet were held before source NAT, the next
    # ones would pass for a second flow and get another source port. Replies must be held earlier, while they still have
    # their real source address.
    chains["forwarded"].append("ct state != new jump delays")
    chains["translated"].append("ct state new jump delays")
    chains["translated"].append("ct direction reply meta l4proto { tcp, udp } th sport 53 jump delays")
    for active, routes in faults:
        # The agent's own packets carry the fault's token as their priority.
        is_from_agent = f"meta priority {active.token >> 16:x}:{active.token & 0xFFFF:x}"
        # Conntrack would take the forged packets of `agents.faults.idle_connections` for new flows, and translate them.
        chains["renewals"].append(f"{is_from_agent} meta l4proto tcp notrack")
        chains["renewals"].append(
            f"ip daddr {RENEWAL_ADDRESS[0]} {is_from_agent} "
            f"update @lease_{active.token} {{ meta protocol timeout {active.ttl_ms}ms }} drop"
        )
        for route in routes:
            for phase, rule in _rules(active, route):
                chains[f"{phase}_{active.token}"].append(rule)
        chains[f"count_relayed_{active.token}"] += _relay_rules(active, routes, relays)
    return chains


def _objects(active: ActiveFault) -> Iterator[tuple[str, str, str]]:
    """Yield the kind, name and declaration of everything that belongs to a fault, in an order fit for deletion."""
    yield from (("chain", f"{phase}_{active.token}", "") for phase in _PHASES)
    yield "set", f"lease_{active.token}", "{ type ether_type; flags dynamic, timeout; size 16; }"
    if active.fault.effect.silence:
        yield "set", f"new_{active.token}", f"{{ typeof ct id; flags dynamic; size {_NEW_CONNECTIONS_MAX}; }}"
    yield from (("counter", name, "") for name in active.counters.values())


def _count(active: ActiveFault, link: Pair) -> str:
    name = active.counters.setdefault(link, f"link_{active.token}_{len(active.counters)}")
    return f"counter name {name}"


def _relay_rules(active: ActiveFault, routes: list[Route], relays: Sequence[str]) -> list[str]:
    """Count the relayed calls of both ends of each link, because a response travels in the other direction."""
    routes = [route for route in routes if DNS not in route.link]
    ends = {end for route in routes for end in zip(route.link, (route.source, route.target), strict=True)}
    return [
        f"ip saddr {span} {relay} {_count(active, (member, RELAY))} return"
        for member, span in sorted(ends)
        if span.is_local
        for relay in relays
    ]


def _match(source: Span, target: Span) -> str:
    addresses = f"ip saddr {source} ip daddr {target}"
    ports = _set(f"{protocol} . {port}" for protocol, port in source.host_ports or target.host_ports)
    if source.is_masqueraded:
        return f"{addresses} ct direction original th sport < {MASQUERADED_PORTS.stop}"
    if target.is_masqueraded:
        return f"{addresses} ct direction reply th dport < {MASQUERADED_PORTS.stop}"
    if source.host_ports:
        return f"{addresses} ct direction reply meta l4proto . th sport {ports}"
    if target.host_ports:  # a flow's first packet is held after it has been masqueraded
        return f"ct original ip saddr {source} ip daddr {target} meta l4proto . th dport {ports}"
    return addresses


def random_share(probability: float) -> str:
    """Return a match for a random share of the packets. Unlike ``numgen``, it needs no optional kernel module."""
    return f"meta random <= {round(probability * _RANDOM_MAX)}"


def _rules(active: ActiveFault, route: Route) -> Iterator[tuple[str, str]]:
    """Yield phases and rules. A packet that matches several links of one fault belongs to the first."""
    effect, count = active.fault.effect, _count(active, route.link)
    # The source of a flow's replies is the server's own port, also if the client called a service's port.
    on_port = f" ct reply proto-src {effect.port}" if effect.port else ""
    match = _match(route.source, route.target) + (on_port and f" meta l4proto {{ tcp, udp }}{on_port}")
    # A connection has two directions, so a fault on connections acts on both, whichever one the link names.
    directions = _match(route.source, route.target), _match(route.target, route.source)
    on_connections = [f"{direction} meta l4proto tcp{on_port}" for direction in directions]
    if effect.cut and DNS in route.link:  # the DNS server itself makes the queries fail
        yield "count_held", f"{match} {count} return"
    elif effect.cut:
        yield "count_blocked", f"{match} {count} return"
        yield "block", f"{match} drop"
    for segments in on_connections if effect.reset else ():
        # Where a connection has ended already, its two ends respond to `idle_connections` with SYN-ACK and RST.
        is_real = "tcp flags & (syn | ack) != syn | ack tcp flags & rst == 0"
        yield "count_blocked", f"{segments} {is_real} {count} return"
        yield "reject", f"{segments} jump blocked"
        yield "reject", f"{segments} reject with tcp reset"
    for segments in on_connections if effect.silence else ():
        yield "count_blocked", f"{segments} tcp flags & (syn | ack) == syn add @new_{active.token} {{ ct id }}"
        yield "count_blocked", f"{segments} ct id != @new_{active.token} {count} return"
        yield "block", f"{segments} ct id != @new_{active.token} drop"
    if effect.loss and route.is_shaped_here:
        yield "lose", f"{match} {random_share(effect.loss)} {count} drop"
        yield "lose", f"{match} return"
    if effect.holds_packets and route.is_shaped_here:
        yield "count_held", f"{match} {count} return"
        yield "hold", f"{match} meta mark set meta mark | {_HELD_MARK} jump {QUEUE_CHAIN}"
