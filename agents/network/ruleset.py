"""Compute a node's nftables table from the catalog and the node's workloads.

Every table sees every packet of its network namespace, so the rules match only this node's interfaces and ports. A
connection is translated once, at its first packet. Replacing the table therefore leaves established connections alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple

from msgspec import Struct

from scheduler.model.agent_protocol import Key
from scheduler.model.catalog import DYNAMIC_PORTS, Catalog, Endpoint, Policy
from scheduler.model.types import PortMapping

ANY_NODE: Final = '"sk*"'
"""Matches the interfaces of every node on this machine."""
LOOPBACK: Final = "127.0.0.0/8"
_PORT: Final = "inet_proto . inet_service"
_SOCKET: Final = f"ipv4_addr . {_PORT}"
_TO_PORT: Final = "meta l4proto . th dport"
_TO_SOCKET: Final = f"ip daddr . {_TO_PORT}"


class LocalWorkload(Struct, frozen=True):
    """An attempt on this machine, from just before its start until its exit."""

    allocation: str
    epoch: int
    address: str
    """Its bridge address, or "" on the host network."""
    ports: tuple[PortMapping, ...] = ()
    labels: dict[str, str] = {}

    @property
    def job(self) -> str:
        """The job's ID."""
        return self.allocation.rpartition(".")[0]

    @property
    def namespace(self) -> str:
        """The job's namespace."""
        return self.allocation.partition("/")[0]


class Node(Struct, frozen=True, kw_only=True):
    """What the rules need to know about this node and its machine."""

    name: str
    address: str
    """The IPv4 address at which other nodes reach it."""
    bridge: str
    subnet: str
    gateway: str
    dns_port: int
    workloads: tuple[LocalWorkload, ...] = ()
    neighbours: Mapping[str, tuple[LocalWorkload, ...]] = {}
    """The workloads of the other nodes in this network namespace. Their host ports cannot be used, because a
    connection is translated only once.
    """
    uplinks: tuple[str, ...] = ()
    """The interfaces that forward only because an agent has turned forwarding on."""
    http_gateways: tuple[str, ...] = ()
    """The IPv4 addresses or networks of HTTP gateways. Ingress rules do not apply to them."""


class Translation(NamedTuple):
    """Connections to `address` and `port` may go to `to_address` and `to_port`. No `address` means any of ours."""

    protocol: str
    address: str
    port: int
    to_address: str
    to_port: int
    remote: bool


class Ruleset(NamedTuple):
    """An nft script that replaces the node's table in one transaction, and the translations in it."""

    script: str
    translations: tuple[Translation, ...]


def build(catalog: Catalog, node: Node) -> Ruleset:
    """Return the node's ruleset. Equal input gives equal text."""
    table = _Table(catalog, node)
    table.add_translations()
    table.add_policies()
    return Ruleset(replace_table(node.bridge, table.lines()), tuple(table.translations))


def replace_table(name: str, lines: Iterable[str]) -> str:
    """Return a script that atomically replaces a table, whether or not it exists."""
    return "\n".join((f"table inet {name}", f"delete table inet {name}", f"table inet {name} {{", *lines, "}\n"))


def chain(name: str, *rules: str, hook: str = "") -> str:
    """Format a chain. `hook`, such as ``nat hook output priority -100``, makes it a base chain."""
    return "\n    ".join((f"  chain {name} {{", *([f"type {hook};"] if hook else []), *rules)) + "\n  }"


def uplink_guard(uplinks: Iterable[str]) -> list[str]:
    """Return forward rules that keep the machine from becoming a router for anything but workloads."""
    return [f'iifname "{name}" oifname != {ANY_NODE} ct status & dnat == 0 drop' for name in uplinks]


def redirect_dns(address: str, port: int) -> str:
    """Return a rule that sends DNS queries for `address` to another of its ports."""
    return f"ip daddr {address} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {address}:{port}"


@lru_cache(maxsize=1 << 16)
def is_ipv4(text: str) -> bool:
    """Return whether `text` is an IPv4 address, and therefore safe to put into a script."""
    try:
        IPv4Address(text)
    except ValueError:
        return False
    return True


def _set(name: str, key: str, elements: Iterable[str], kind: str = "set") -> str:
    listed = ", ".join(sorted(elements))
    return f"  {kind} {name} {{ type {key}; {f'elements = {{ {listed} }};' if listed else ''} }}"


def _verdicts(name: str, key: str, chains: Mapping[str, str]) -> str:
    return _set(name, f"{key} : verdict", (f"{each} : goto {target}" for each, target in chains.items()), "map")


def _protocol(name: str) -> str:
    return "udp" if name == "UDP" else "tcp"


def _host_port(port: PortMapping) -> str:
    return f"{_protocol(port.protocol)} . {port.host_port}"


class _Table:
    """Collects the elements of the table's sets and maps."""

    def __init__(self, catalog: Catalog, node: Node) -> None:
        self._catalog, self._node = catalog, node
        self._here: dict[Key, LocalWorkload] = {
            (each.allocation, each.epoch): each
            for workloads in (node.workloads, *node.neighbours.values())
            for each in workloads
        }
        self.translations: list[Translation] = []
        self._chains: dict[tuple[str, ...], str] = {}
        """The name of each generated chain, by its rules."""
        self._maps: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self._sets: defaultdict[str, set[str]] = defaultdict(set)

    def _chain(self, *rules: str) -> str:
        return self._chains.setdefault(rules, f"c{len(self._chains)}")

    def _is_remote(self, endpoint: Endpoint) -> bool:
        node = self._node
        if endpoint.node == node.name or endpoint.node in node.neighbours:
            return False
        return endpoint.node_address != node.address and not endpoint.node_address.startswith("127.")

    def _target(self, endpoint: Endpoint, port: PortMapping) -> tuple[str, int, bool] | None:
        """Return (address, port, remote) for a port of an endpoint, or None if this node cannot reach it."""
        node = self._node
        if self._is_remote(endpoint):
            return (endpoint.node_address, port.host_port, True) if is_ipv4(endpoint.node_address) else None
        workload = self._here.get((endpoint.allocation, endpoint.epoch))
        if workload is not None and workload.address:
            return workload.address, port.container_port, False
        if workload is None and (endpoint.node == node.name or endpoint.node in node.neighbours):
            return None
        return node.gateway if node.address.startswith("127.") else node.address, port.host_port, False

    def _translate(self, name: str, protocol: str, address: str, port: int, to: list[tuple[str, int, bool]]) -> None:
        """Add an entry to the map `name` that spreads connections over the targets `to`."""
        protocol = _protocol(protocol)
        key = f"{address} . {protocol} . {port}" if address else f"{protocol} . {port}"
        if not to or key in self._maps[name] or (address and not is_ipv4(address)):
            return
        self.translations += [Translation(protocol, address, port, *target) for target in to]
        if len(to) == 1:
            rule = f"dnat ip to {to[0][0]}:{to[0][1]}"
        else:
            choices = ", ".join(f"{number} : {host} . {at}" for number, (host, at, _) in enumerate(to))
            rule = f"dnat ip addr . port to numgen random mod {len(to)} map {{ {choices} }}"
        self._maps[name][key] = self._chain(f"meta l4proto {protocol} {rule}")

    def _publish(self, protocol: str, port: int, targets: list[tuple[str, int, bool]]) -> None:
        self._translate("published", protocol, "", port, targets)
        # The kernel does not send a packet from 127.0.0.1 to another machine.
        self._translate("loopback", protocol, "", port, [each for each in targets if not each[2]])

    def add_translations(self) -> None:
        """Add published ports, node ports and virtual IPs."""
        catalog = self._catalog
        for workload in self._node.workloads:
            for port in workload.ports if workload.address else ():
                self._publish(port.protocol, port.host_port, [(workload.address, port.container_port, False)])
                self._sets["hairpin"].add(f"{workload.address} . {workload.address}")
        for _, service in sorted(catalog.services.items()):
            for exposed in service.ports:
                targets = [to for backend in catalog.backends(service, exposed) if (to := self._target(*backend))]
                if service.address:
                    self._translate("services", exposed.protocol, service.address, exposed.port, targets)
                if exposed.node_port:
                    self._publish(exposed.protocol, exposed.node_port, targets)
                    if any(job in catalog.policies for job in service.jobs):
                        self._sets["closed"].add(f"{_protocol(exposed.protocol)} . {exposed.node_port}")
        for job in sorted(catalog.endpoints):
            for endpoint in catalog.allocations(job):
                for port in endpoint.ports:
                    if endpoint.address and (to := self._target(endpoint, port)):
                        self._translate("services", port.protocol, endpoint.address, port.container_port, [to])
            for endpoint in catalog.endpoints[job].values():
                if self._is_remote(endpoint) and is_ipv4(endpoint.node_address):
                    self._sets["remote"].update(f"{endpoint.node_address} . {_host_port(p)}" for p in endpoint.ports)

    def _admit(self, policy: Policy, port: PortMapping | None) -> str:
        """Return a chain that accepts those of this node's workloads that may connect to a port."""
        allowed = sorted(
            each.address
            for each in self._node.workloads
            if each.address and policy.allows(port, each.namespace, each.job.partition("/")[2], each.labels)
        )
        return self._chain(f"ip saddr {{ {', '.join(allowed)} }} accept", "goto refuse") if allowed else "refuse"

    def add_policies(self) -> None:
        """Add the ingress rules of every job, for the callers on this node, and protect this node's ports."""
        catalog, maps = self._catalog, self._maps
        for job, policy in sorted(catalog.policies.items()):
            for _, endpoint in sorted(catalog.endpoints.get(job, {}).items()):
                for port in endpoint.ports:
                    if not self._is_remote(endpoint):
                        maps["ingress_host"][_host_port(port)] = self._admit(policy, port)
                    elif is_ipv4(endpoint.node_address):
                        maps["ingress"][f"{endpoint.node_address} . {_host_port(port)}"] = self._admit(policy, port)
        for workload in self._here.values():
            if (rules := catalog.policies.get(workload.job)) is None:
                continue
            for port in workload.ports:
                maps["ingress_host"][_host_port(port)] = admit = self._admit(rules, port)
                self._sets["protected"].add(_host_port(port))
                if workload.address:
                    maps["ingress"][f"{workload.address} . {_protocol(port.protocol)} . {port.container_port}"] = admit
            if workload.address:
                maps["ingress_other"][workload.address] = self._admit(rules, None)

    def lines(self) -> Iterator[str]:
        """Yield the table's contents."""
        yield chain("refuse", "meta l4proto tcp reject with tcp reset", "reject")
        yield from (chain(name, *rules) for rules, name in self._chains.items())
        for name, key in (
            ("services", _SOCKET), ("published", _PORT), ("loopback", _PORT),
            ("ingress", _SOCKET), ("ingress_host", _PORT), ("ingress_other", "ipv4_addr"),
        ):  # fmt: skip
            yield _verdicts(name, key, self._maps[name])
        for name, key in (
            ("remote", _SOCKET), ("hairpin", "ipv4_addr . ipv4_addr"), ("protected", _PORT), ("closed", _PORT),
        ):  # fmt: skip
            yield _set(name, key, self._sets[name])
        yield _set("nodes", "ipv4_addr", set(filter(is_ipv4, self._catalog.nodes.values())))
        yield from self._nat_chains()
        yield from self._filter_chains()

    def _nat_chains(self) -> Iterator[str]:
        node, ours = self._node, f'"{self._node.bridge}-*"'
        published = f"meta nfproto ipv4 fib daddr type local {_TO_PORT} vmap @published"
        yield chain(
            "virtual",
            redirect_dns(node.gateway, node.dns_port),
            f"{_TO_SOCKET} vmap @services",
        )
        yield chain("nat_in", f"iifname {ours} jump virtual", published, hook="nat hook prerouting priority -100")
        yield chain(
            "nat_out", "jump virtual", f"ip daddr {LOOPBACK} {_TO_PORT} vmap @loopback",
            f"ip daddr != {LOOPBACK} {published}", hook="nat hook output priority -100",
        )  # fmt: skip
        yield chain(
            "nat_source",
            f"ip saddr {node.subnet} oifname != {ANY_NODE} oifname != lo masquerade",
            f"ip saddr {LOOPBACK} oifname {ours} masquerade",
            "ip saddr . ip daddr @hairpin masquerade",
            f"ct status dnat {_TO_SOCKET} @remote masquerade",
            hook="nat hook postrouting priority 100",
        )

    def _filter_chains(self) -> Iterator[str]:
        node, ours = self._node, f'"{self._node.bridge}-*"'
        services = IPv4Network(self._catalog.service_range)
        established = "ct state established,related accept"
        yield chain(
            "sources",
            f"iifname != {ours} accept",
            "meta nfproto ipv6 drop",
            # The veths have route_localnet, which must not expose the node's loopback services (CVE-2020-8558).
            f"ip daddr {LOOPBACK} drop",
            "fib saddr . iif oif missing drop",
            hook="filter hook prerouting priority -300",
        )
        yield chain(
            "outsiders",
            established,
            f"iifname {ANY_NODE} accept",
            "iifname lo accept",
            "fib daddr type != local accept",
            f"{_TO_PORT} @closed drop",
            f"ip daddr {node.gateway} meta l4proto {{ tcp, udp }} th dport {node.dns_port} drop",
            # Other nodes have checked their workloads, but only for connections to this node's advertised address.
            f"ip saddr @nodes ip daddr {node.address} accept",
            *(f"ip saddr != @nodes ip saddr {IPv4Network(each, strict=False)} accept" for each in node.http_gateways),
            f"{_TO_PORT} @protected drop",
            hook="filter hook prerouting priority -110",
        )
        host_port = "meta l4proto . ct original proto-dst vmap @ingress_host"
        yield chain(
            "egress",
            "ct state invalid drop",
            f"ip daddr {services} goto refuse",
            f"{_TO_SOCKET} vmap @ingress",
            "ip daddr vmap @ingress_other",
            f"ct status dnat ct original ip daddr != {services} meta l4proto {{ tcp, udp }} {host_port}",
            # A dynamic port that this node's catalog does not list yet may belong to a job with a policy.
            f"{_TO_SOCKET} @remote accept",
            f"ip daddr @nodes meta l4proto {{ tcp, udp }} th dport >= {DYNAMIC_PORTS[0]} goto refuse",
        )
        yield chain(
            "forward", *uplink_guard(node.uplinks), established, f"iifname {ours} goto egress",
            f"oifname {ours} ct status dnat accept", f"oifname {ours} drop", hook="filter hook forward priority 0",
        )  # fmt: skip
        yield chain(
            "input", established, f"iifname {ours} {_TO_PORT} vmap @ingress_host", hook="filter hook input priority 0"
        )
        yield chain("output", f"ip daddr {services} goto refuse", hook="filter hook output priority 0")
