"""Compute a node's nftables table from the catalog and the node's workloads.

Every table sees every packet of its network namespace, so the rules match only this node's interfaces and ports. A
connection is translated once, at its first packet. Replacing the table therefore leaves established connections alone.

Services x ports x endpoints, and policies x ports x callers, are products that one tenant controls. Equal lists of
endpoints or callers therefore share a chain, and each namespace has a budget for what is left (`_Namespace`). A table
for each namespace was rejected: it would isolate their updates, but not bound the kernel's memory.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple

from msgspec import Struct

from scheduler.model.agent_protocol import Key
from scheduler.model.backends import PortIndex, Wanted, fair_limit, subset, wanted_by
from scheduler.model.catalog import DYNAMIC_PORTS, Catalog, Endpoint, Policy, Service, ServicePort
from scheduler.model.types import ALL_NAMESPACES, JOB_LABEL, IngressRule, PortMapping

ANY_NODE: Final = '"sk*"'
"""Matches the interfaces of every node on this machine."""
LOOPBACK: Final = "127.0.0.0/8"
BACKENDS_PER_PORT: Final = 4
CHECKS_PER_PORT: Final = 8
"""A namespace's budgets for the endpoints of services and for ingress rules, as multiples of `Node.namespace_ports`."""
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
    namespace_ports: int = 8192
    """How many ports of endpoints get rules in each namespace, and how many ports of services."""


class Target(NamedTuple):
    """Where a translated connection goes."""

    address: str
    port: int
    remote: bool


Translations = dict[tuple[str, str, int], tuple[Target, ...]]
"""The targets by (protocol, address, port). No address means any of ours. Equal tuples are often the same object."""


class Ruleset(NamedTuple):
    """An nft script that replaces the node's table in one transaction."""

    script: str
    translations: dict[str, Translations]
    """By namespace."""
    incomplete: tuple[str, ...] = ()
    """The namespaces that exceed their budget."""


def build(catalog: Catalog, node: Node) -> Ruleset:
    """Return the node's ruleset. Equal input gives equal text."""
    table = _Table(catalog, node)
    jobs, services = defaultdict[str, list[str]](list), defaultdict[str, list[Service]](list)
    workloads = defaultdict[str, list[LocalWorkload]](list)
    for job in sorted(catalog.endpoints):
        jobs[job.partition("/")[0]].append(job)
    for _, service in sorted(catalog.services.items()):
        services[service.namespace].append(service)
    for workload in table.here.values():
        workloads[workload.namespace].append(workload)
    namespaces = {name: _Namespace(table, catalog, node) for name in sorted({*jobs, *services, *workloads})}
    for workload in node.workloads:  # first, because a host port takes precedence over a node port
        namespaces[workload.namespace].publish_workload(workload)
    for name, namespace in namespaces.items():
        namespace.protect_workloads(workloads[name])
        namespace.add_endpoints(jobs[name])
        namespace.add_services(services[name])
    return Ruleset(
        replace_table(node.bridge, table.lines()),
        {name: namespace.translations for name, namespace in namespaces.items()},
        tuple(name for name, namespace in namespaces.items() if namespace.is_incomplete),
    )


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


class _Namespace:
    """Adds one namespace's rules to the table, within its budgets. What exceeds them is refused, never left open."""

    def __init__(self, table: _Table, catalog: Catalog, node: Node) -> None:
        self.translations: Translations = {}
        self.is_incomplete = False
        self._table, self._catalog, self._node = table, catalog, node
        self._listed: dict[str, list[Endpoint]] = {}
        """The endpoints that have rules, by job."""
        self._index = PortIndex(lambda job: self._listed.get(job, ()))
        self._backends_left = node.namespace_ports * BACKENDS_PER_PORT
        self._checks_left = node.namespace_ports * CHECKS_PER_PORT
        self._callers_of: dict[tuple[str | None, tuple[tuple[str, str], ...]], frozenset[str]] = {}
        self._admissions: dict[tuple[str, tuple[int | str, ...]], str] = {}
        self._admitting: dict[tuple[frozenset[str], ...], str] = {}

    def publish_workload(self, workload: LocalWorkload) -> None:
        """Publish the host ports of one of this node's workloads. The node's ports bound these."""
        for port in workload.ports if workload.address else ():
            self._publish(port.protocol, port.host_port, (Target(workload.address, port.container_port, False),))
            self._table.sets["hairpin"].add(f"{workload.address} . {workload.address}")

    def protect_workloads(self, workloads: Iterable[LocalWorkload]) -> None:
        """Add the ingress rules of the workloads on this machine."""
        maps = self._table.maps
        for workload in workloads:
            if (policy := self._catalog.policies.get(workload.job)) is None:
                continue
            for port in workload.ports:
                maps["ingress_host"][_host_port(port)] = admit = self._admit(policy, port)
                self._table.sets["protected"].add(_host_port(port))
                if workload.address:
                    maps["ingress"][f"{workload.address} . {_protocol(port.protocol)} . {port.container_port}"] = admit
            if workload.address:
                maps["ingress_other"][workload.address] = self._admit(policy, None)

    def add_endpoints(self, jobs: Sequence[str]) -> None:
        """Add the virtual IPs and ingress rules of endpoints. Beyond the budget, the largest jobs get a subset."""
        catalog, left = self._catalog, self._node.namespace_ports
        sizes = [sum([len(each.ports) for each in catalog.endpoints[job].values()]) for job in jobs]
        limit = fair_limit(sizes, left)
        for job, size in zip(jobs, sizes, strict=True):
            listed = everyone = list(catalog.of_job(job))
            if size > limit:
                self.is_incomplete = True
                widest = max(len(each.ports) for each in everyone)
                ready = [each for each in everyone if each.ready] or everyone
                # Each node takes another subset, so that together they use all endpoints.
                listed = subset([ready], min(max(limit, widest), max(left, 0)) // widest, self._node.name)
                self._close_fixed_ports(job, everyone)
            left -= sum(len(each.ports) for each in listed)
            self._listed[job] = listed
            self._add_job(job, listed)

    def _close_fixed_ports(self, job: str, endpoints: Iterable[Endpoint]) -> None:
        """Refuse what the `egress` chain would accept without a rule. Only privileged jobs have fixed host ports."""
        for endpoint in endpoints if job in self._catalog.policies else ():
            for port in endpoint.ports:
                if port.host_port not in DYNAMIC_PORTS and self._table.is_remote(endpoint):
                    self._guard(endpoint, port, "refuse")

    def _add_job(self, job: str, endpoints: Sequence[Endpoint]) -> None:
        table, policy = self._table, self._catalog.policies.get(job)
        serving = {(each.allocation, each.epoch) for each in self._catalog.allocations(job)}
        for endpoint in endpoints:
            has_address = endpoint.address and (endpoint.allocation, endpoint.epoch) in serving
            is_remote = table.is_remote(endpoint) and is_ipv4(endpoint.node_address)
            for port in endpoint.ports:
                if has_address and (to := table.target(endpoint, port)):
                    self._translate("services", port.protocol, endpoint.address, port.container_port, (to,))
                if is_remote:
                    table.sets["remote"].add(f"{endpoint.node_address} . {_host_port(port)}")
                if policy is not None:
                    self._guard(endpoint, port, self._admit(policy, port))

    def _guard(self, endpoint: Endpoint, port: PortMapping, verdict: str) -> None:
        maps = self._table.maps
        if not self._table.is_remote(endpoint):
            if _host_port(port) not in self._table.sets["protected"]:  # a workload that runs here takes precedence
                maps["ingress_host"][_host_port(port)] = verdict
        elif is_ipv4(endpoint.node_address):
            maps["ingress"][f"{endpoint.node_address} . {_host_port(port)}"] = verdict

    def add_services(self, services: Iterable[Service]) -> None:
        """Add virtual IPs and node ports until a budget is used up. The services of single jobs come first."""
        left = self._node.namespace_ports
        groups: dict[tuple[tuple[str, ...], bool], dict[Wanted, tuple[Target, ...]]] = {}
        for service in sorted(services, key=lambda each: not each.is_own):
            if not service.address:
                continue
            left -= len(service.ports)
            if left < 0:
                self.is_incomplete = True
                return
            shared = groups.setdefault((service.jobs, service.publish_not_ready), {})
            is_protected = any(job in self._catalog.policies for job in service.jobs)
            for port in service.ports:
                if (wanted := wanted_by(port)) not in shared:
                    shared[wanted] = self._targets(service, port)
                self._translate("services", port.protocol, service.address, port.port, shared[wanted])
                if port.node_port:
                    self._publish(port.protocol, port.node_port, shared[wanted])
                    if is_protected:
                        self._table.sets["closed"].add(f"{_protocol(port.protocol)} . {port.node_port}")

    def _targets(self, service: Service, port: ServicePort) -> tuple[Target, ...]:
        self._backends_left -= len(service.jobs)
        if self._backends_left <= 0:
            self.is_incomplete = True
            return ()
        lists = self._index.backends(service, port)
        backends = subset(lists, self._backends_left, self._node.name)
        self.is_incomplete |= len(backends) < sum(map(len, lists))
        self._backends_left -= len(backends)
        return tuple(to for backend in backends if (to := self._table.target(*backend)))

    def _translate(self, name: str, protocol: str, address: str, port: int, to: tuple[Target, ...]) -> None:
        """Add an entry to the map `name` that spreads connections over the targets `to`."""
        protocol, entries = _protocol(protocol), self._table.maps[name]
        key = f"{address} . {protocol} . {port}" if address else f"{protocol} . {port}"
        if to and key not in entries and (not address or is_ipv4(address)):
            self.translations.setdefault((protocol, address, port), to)
            entries[key] = self._table.balance(protocol, to)

    def _publish(self, protocol: str, port: int, targets: tuple[Target, ...]) -> None:
        self._translate("published", protocol, "", port, targets)
        # The kernel does not send a packet from 127.0.0.1 to another machine.
        self._translate("loopback", protocol, "", port, tuple(each for each in targets if not each.remote))

    def _admit(self, policy: Policy, port: PortMapping | None) -> str:
        """Return a chain that accepts those of this node's workloads that may connect to a port."""
        names = () if port is None else (port.container_port, port.name)
        if (policy.job, names) not in self._admissions:
            rules = policy.rules if self._spend_checks(len(policy.rules)) else ()
            open_rules = [rule for rule in rules if not rule.ports or any(each in rule.ports for each in names)]
            self._admissions[policy.job, names] = self._accept(tuple(map(self._callers, open_rules)))
        return self._admissions[policy.job, names]

    def _callers(self, rule: IngressRule) -> frozenset[str]:
        """Return the addresses of this node's workloads that a rule names."""
        key = rule.namespace, tuple(rule.labels.items())
        if key not in self._callers_of:
            conditions = (("", rule.namespace or ""), *key[1])
            fewest, *others = sorted((self._table.callers.get(each, set()) for each in conditions), key=len)
            self._callers_of[key] = frozenset(fewest.intersection(*others) if self._spend_checks(len(fewest)) else ())
        return self._callers_of[key]

    def _accept(self, groups: tuple[frozenset[str], ...]) -> str:
        if groups not in self._admitting:
            allowed = sorted(frozenset[str]().union(*groups)) if self._spend_checks(sum(map(len, groups))) else []
            accept = f"ip saddr {{ {', '.join(allowed)} }} accept"
            self._admitting[groups] = self._table.chain(accept, "goto refuse") if allowed else "refuse"
        return self._admitting[groups]

    def _spend_checks(self, count: int) -> bool:
        if count > self._checks_left:
            self.is_incomplete = True
            return False
        self._checks_left -= count
        return True


class _Table:
    """Collects the table's chains, and the elements of its sets and maps."""

    def __init__(self, catalog: Catalog, node: Node) -> None:
        self._catalog, self._node = catalog, node
        self.here: dict[Key, LocalWorkload] = {
            (each.allocation, each.epoch): each
            for workloads in (node.workloads, *node.neighbours.values())
            for each in workloads
        }
        self.callers: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
        """The addresses of this node's workloads by (label, value). The label "" is the namespace."""
        for each in node.workloads:
            labels = {**each.labels, JOB_LABEL: each.job.partition("/")[2]}
            for condition in (("", each.namespace), ("", ALL_NAMESPACES), *labels.items()) if each.address else ():
                self.callers[condition].add(each.address)
        self.maps: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self.sets: defaultdict[str, set[str]] = defaultdict(set)
        self._chains: dict[tuple[str, ...], str] = {}
        """The name of each generated chain, by its rules."""
        self._balancers: dict[tuple[str, int], tuple[str, tuple[Target, ...]]] = {}
        """Chains by the identity of their targets, which takes no time to hash. Holding them keeps it unique."""

    def chain(self, *rules: str) -> str:
        """Return the name of a chain with these rules."""
        return self._chains.setdefault(rules, f"c{len(self._chains)}")

    def balance(self, protocol: str, to: tuple[Target, ...]) -> str:
        """Return the name of a chain that spreads connections over `to`."""
        if (protocol, id(to)) not in self._balancers:
            if len(to) == 1:
                rule = f"dnat ip to {to[0].address}:{to[0].port}"
            else:
                choices = ", ".join(f"{number} : {each.address} . {each.port}" for number, each in enumerate(to))
                rule = f"dnat ip addr . port to numgen random mod {len(to)} map {{ {choices} }}"
            self._balancers[protocol, id(to)] = self.chain(f"meta l4proto {protocol} {rule}"), to
        return self._balancers[protocol, id(to)][0]

    def is_remote(self, endpoint: Endpoint) -> bool:
        """Return whether an endpoint is on another machine."""
        node = self._node
        if endpoint.node == node.name or endpoint.node in node.neighbours:
            return False
        return endpoint.node_address != node.address and not endpoint.node_address.startswith("127.")

    def target(self, endpoint: Endpoint, port: PortMapping) -> Target | None:
        """Return where a port of an endpoint is, or None if this node cannot reach it."""
        node = self._node
        if self.is_remote(endpoint):
            return Target(endpoint.node_address, port.host_port, True) if is_ipv4(endpoint.node_address) else None
        workload = self.here.get((endpoint.allocation, endpoint.epoch))
        if workload is not None and workload.address:
            return Target(workload.address, port.container_port, False)
        if workload is None and (endpoint.node == node.name or endpoint.node in node.neighbours):
            return None
        return Target(node.gateway if node.address.startswith("127.") else node.address, port.host_port, False)

    def lines(self) -> Iterator[str]:
        """Yield the table's contents."""
        yield chain("refuse", "meta l4proto tcp reject with tcp reset", "reject")
        yield from (chain(name, *rules) for rules, name in self._chains.items())
        for name, key in (
            ("services", _SOCKET), ("published", _PORT), ("loopback", _PORT),
            ("ingress", _SOCKET), ("ingress_host", _PORT), ("ingress_other", "ipv4_addr"),
        ):  # fmt: skip
            yield _verdicts(name, key, self.maps[name])
        for name, key in (
            ("remote", _SOCKET), ("hairpin", "ipv4_addr . ipv4_addr"), ("protected", _PORT), ("closed", _PORT),
        ):  # fmt: skip
            yield _set(name, key, self.sets[name])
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
