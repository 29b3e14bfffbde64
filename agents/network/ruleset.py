"""Keep a node's nftables table in step with the catalog and the node's workloads. No I/O.

This module has the fixed chains. `balancing` fills in the services, and `policy` the network policies. Every table sees
every packet of its network namespace, so the rules match only this node's interfaces and ports.

Traffic within the cluster's range keeps its source address. A policy can rely on it, because each way in is checked: a
veth may only send from its workload's address, the tunnel only from another node's subnet, and no other interface from
the range at all. Only nodes may send to the tunnel. These checks use sets, because the kernels of LinuxKit and WSL 2
may lack ``fib``, and because the machine's ``rp_filter=2`` would override a strict setting on our interfaces.

Ports are published only at the node's address. A dynamic host port exists for the gateways' sake, without the job
asking for it, so it is *internal*: only the cluster's own machines may connect.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from agents.network.balancing import Balancer, Flow, Target
from agents.network.policy import EGRESS, INGRESS, Enforcer, LocalWorkload
from agents.network.table import Table
from agents.sandboxer.linux.network import FIRST_OFFSET, GATEWAY_OFFSET, Bridge, tunnel_name
from scheduler.model.agent_protocol import Key
from scheduler.model.networking.catalog import (
    DYNAMIC_PORTS,
    SERVICE_RANGE,
    Catalog,
    CatalogChanges,
    CatalogUpdate,
    Endpoint,
    Policy,
    ServicePort,
)
from scheduler.model.networking.catalog_stream import TOPICS_MAX
from scheduler.model.networking.network import ClusterNetwork, NodeSubnet

ANY_NODE: Final = '"sk*"'
"""Matches the interfaces of every node on this machine."""
LOOPBACK: Final = "127.0.0.0/8"
MASQUERADED_PORTS: Final = range(1024, 30_000)
"""The source ports of connections that a node masquerades.

Policies accept a node's own connections, which come from the ephemeral ports above these. A workload could otherwise
pass for its node by calling a host port, at any address of another node.
"""
FIRST_UNPRIVILEGED_PORT: Final = 1024
STALE_FLOWS_MAX: Final = 1024
"""How many conntrack deletions may be queued for each namespace."""
TUNNEL_PRIORITY: Final = 0x534B << 16
"""Tells the tunnel's packets from packets that a workload on the host network writes to a UDP socket.

The outer packet inherits it, and no unprivileged socket can set it. A mark would turn off the tunnel's route cache.
"""
BEFORE_FIREWALL, AFTER_FIREWALL = "before_firewall", "after_firewall"
"""The chains that count the test packets of `agents.network.forwarding`."""
USED_SERVICES: Final = "used_services"
"""The set in which the kernel records the virtual IPs that carry traffic."""
WANTED_SERVICES: Final = "wanted_services"
"""The map in which the kernel records calls to virtual IPs without a backend, from (slot, caller) to the virtual IP.

Each caller has 16 slots, so that a scan of the range cannot hide the calls of other workloads.
"""
_RECORD_USE: Final = (
    f"ct original ip daddr {SERVICE_RANGE} ct status dnat add @{USED_SERVICES} {{ ct original ip daddr }}"
)
_RECORD_WANT: Final = f"add @{WANTED_SERVICES} {{ ip daddr & 0.0.0.15 . ip saddr : ip daddr }}"
_TCP_OR_UDP: Final = "meta l4proto { tcp, udp }"
_TO_PORT: Final = "meta l4proto . th dport"
_ESTABLISHED: Final = "ct state established,related accept"
_IS_FROM_NODE: Final = "meta skuid >= 0"
"""Matches the packets of every local socket. A forwarded packet has no socket."""

ConntrackFilter = tuple[str, ...]


class Node(Struct, frozen=True, kw_only=True):
    """What the rules need to know about this node. It does not change while a `Ruleset` is in use."""

    cluster: str
    name: str
    address: str
    """The IPv4 address at which other nodes reach it."""
    network: ClusterNetwork
    subnet: IPv4Network
    dns_port: int
    private_address: str = ""
    """Behind one-to-one NAT, as in many clouds: the address at which packets for `address` arrive."""
    http_gateways: tuple[str, ...] = ()
    """The IPv4 addresses or networks of HTTP gateways. Ingress rules do not apply to them."""
    replicas: tuple[str, ...] = ()
    """The IPv4 addresses of replicas. A gateway there may report through loopback, so the catalog does not list it."""
    namespace_entries: int = 65_536
    """The budget of each namespace for its services, and for its policies."""
    translates_remote_ports: bool = False
    """Whether its workloads' calls to the published ports of other nodes go straight to the backend.

    They are otherwise masqueraded, and a chaos fault cannot tell which backend of a node port they reach.
    """

    @property
    def gateway(self) -> str:
        """The node's address in its subnet."""
        return str(self.subnet[GATEWAY_OFFSET])

    @property
    def vni(self) -> int:
        """The VXLAN network identifier. It differs between clusters, so that they can share machines."""
        return zlib.crc32(self.cluster.encode()) % 0xFF_FFFF + 1

    @property
    def published_at(self) -> str:
        """The destination addresses at which its ports respond, in the syntax of nftables."""
        return f"{{ {self.address}, {self.private_address} }}" if self.private_address else self.address

    @property
    def is_on_loopback(self) -> bool:
        """Whether only its own machine can reach it."""
        return self.address.startswith("127.")

    def is_remote(self, address: str) -> bool:
        """Return whether a node with this address is on another machine."""
        return address != self.address and not address.startswith("127.")

    def is_peer(self, other: NodeSubnet) -> bool:
        """Return whether a node's subnet is behind the tunnel."""
        # After a change of address, the catalog lists this node at its old one for a while.
        return other.node != self.name and is_ipv4(other.address) and self.is_remote(other.address)


class Ruleset:
    """One node's table. `update` takes time in proportion to the change, plus the number of local workloads.

    Attributes:
        table: The wanted rules.
        catalog: The catalog that they were made from.
        probe_interfaces: The veth pair of `agents.network.forwarding`. Test packets arrive on the first.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        bridge = Bridge(node.cluster, node.name)
        self.table = table = Table(bridge.name)
        self.catalog = Catalog()
        self.probe_interfaces = f"{table.name}-src", f"{table.name}-dst"
        self._workloads: dict[Key, LocalWorkload] = {}
        self._node_addresses = Counter[str]()
        self._remote_backends: defaultdict[str, set[tuple[int, str]]] = defaultdict(set)
        """The (epoch, backend) of each attempt with a host port. An attempt may be listed beside its successor."""
        self._ours, self._tunnel = f'"{table.name}-*"', f'"{tunnel_name(node.cluster)}"'
        # The VNI is the 24 bits that begin 96 bits after the start of the UDP header.
        self._is_vxlan = f"udp dport {node.network.vxlan_port} @th,96,24 {node.vni}"
        self._balancer = Balancer(table, self.catalog, node.name, node.namespace_entries, self._find_target)
        not_reserved = (f"{{0}} & {node.subnet.hostmask} != 0.0.0.{offset}" for offset in range(FIRST_OFFSET))
        any_workload = " ".join((f"{{0}} {node.network.range}", *not_reserved))
        self.enforcer = Enforcer(table, self.catalog, any_workload, node.namespace_entries)
        table.put_set("nodes", "type ipv4_addr")
        table.put_set("remote_subnets", "type ipv4_addr")
        table.put_set("veth_addresses", "type ifname . ipv4_addr")
        table.put_set("host_ports", "type inet_proto . inet_service : ipv4_addr . inet_service")
        table.put_set("gateways", "type ipv4_addr")
        table.put_set("bound_ports", "type inet_proto . inet_service")
        table.put_set("internal_ports", "type inet_proto . inet_service")
        # nft cannot compare two fields, so this lists every address twice.
        table.put_set("hairpin", "type ipv4_addr . ipv4_addr")
        for offset in range(FIRST_OFFSET, node.subnet.num_addresses - 1):
            address = str(node.subnet[offset])
            table.put("hairpin", f"{address} . {address}")
            table.put("veth_addresses", f'"{bridge.veth_name(address)}" . {address}')
        self._add_source_checks()
        self._add_translations()
        self._add_filters()
        self._add_port_filters()
        self._add_probe_counters()
        self.set_uplinks(())

    def delta_to(self, update: CatalogUpdate) -> CatalogUpdate:
        """Return an update as a delta against `catalog`, also if it is a full set."""
        if update.since:
            return update
        delta = CatalogChanges.between(self.catalog, update).as_update(update.index)
        return replace(delta, is_partial=bool(update.is_partial))

    def update(self, delta: CatalogUpdate, workloads: Sequence[LocalWorkload]) -> dict[str, list[ConntrackFilter]]:
        """Bring `table` up to date with a catalog delta and the node's current workloads. Does no I/O.

        The kernel translates a flow once, at its first packet. New rules therefore do not redirect existing flows, and
        the caller must delete the stale ones from conntrack.

        Returns:
            By namespace, the conntrack filters for the flows that would otherwise keep going to the wrong place.
        """
        # These steps look up the entries that the delta replaces, so they precede the merge.
        self._update_nodes(delta)
        for address in delta.gone_gateways:
            self.table.drop("gateways", address)
        for address in filter(is_ipv4, delta.gateways):
            self.table.put("gateways", address)
        stale: defaultdict[str, list[ConntrackFilter]] = defaultdict(list)
        self._find_flows_of_gone_peers(delta, stale)
        if self.node.translates_remote_ports:
            self._update_remote_ports(delta, stale)
        was_partial = self.catalog.is_partial
        self.catalog.merge(delta)
        if self.catalog.is_partial != was_partial or (was_partial and (delta.services or delta.gone_services)):
            self._handle_unserved()

        policies_changed = bool(delta.policies or delta.gone_policies)
        if self.node.translates_remote_ports and (policies_changed or delta.nodes):
            self._translate_remote_ports()
        before = self._workloads
        self._workloads = {(workload.allocation, workload.epoch): workload for workload in workloads}
        started_or_ended = sorted(before.keys() ^ self._workloads.keys())
        if started_or_ended:
            self._publish_host_ports(stale)
        if started_or_ended or policies_changed:
            self._classify_host_ports()

        # The node knows of its own starts and exits before the catalog does, so they count as changes too.
        changed_by_job: defaultdict[str, list[Key]] = defaultdict(list)
        for allocation, epoch in (*_changed_endpoints(delta), *started_or_ended):
            changed_by_job[allocation.rpartition(".")[0]].append((allocation, epoch))
        # A lost backend leaves flows that still go to it. A gained one may find UDP flows that began untranslated.
        # Flows beyond the limit are not deleted, and keep their destination until their conntrack entries expire.
        for flow, backends_gained in self._balancer.update(delta, changed_by_job).items():
            if backends_gained and len(stale[flow.namespace]) < STALE_FLOWS_MAX:
                stale[flow.namespace] += _removed_flows(flow) if backends_gained < 0 else self._missed_flows(flow)
        self.enforcer.update(delta, changed_by_job, workloads)
        return {namespace: list(dict.fromkeys(filters)) for namespace, filters in stale.items() if filters}

    def _handle_unserved(self) -> None:
        """Refuse connections to a virtual IP without a backend, unless a partial catalog may just lack its service.

        The dropped packet makes the node subscribe to the address, and TCP's retransmission then succeeds.
        """
        is_partial = self.catalog.is_partial
        services = self.catalog.services.values() if is_partial else ()
        self.table.set_elements("known_services", {s.address: "" for s in services if is_ipv4(s.address)})
        drop_unknown = ["ip daddr != @known_services drop"] if is_partial else []
        self.table.put_chain("unserved", _RECORD_WANT, *drop_unknown, "goto refuse")

    def _find_flows_of_gone_peers(self, delta: CatalogUpdate, stale: defaultdict[str, list[ConntrackFilter]]) -> None:
        """Add to `stale` the UDP flows of the removed endpoints that a network policy names as peers.

        The address's next owner could continue these flows. TCP connections end with their process.
        """
        for key in filter(self.enforcer.is_peer, delta.gone_endpoints):
            if endpoint := self.catalog.endpoint(key):
                namespace = endpoint.allocation.partition("/")[0]
                stale[namespace] += [("-p", "udp", *flow) for flow in flows_of(endpoint.address)]

    def _update_nodes(self, delta: CatalogUpdate) -> None:
        for name in (*delta.gone_nodes, *(peer.node for peer in delta.nodes)):
            if (old := self.catalog.nodes.get(name)) is not None and is_ipv4(old.address):
                self.table.drop("remote_subnets", _first_address(old.subnet))
                self._node_addresses[old.address] -= 1
                if not self._node_addresses[old.address]:
                    del self._node_addresses[old.address]
                    self.table.drop("nodes", old.address)
        for peer in delta.nodes:
            if is_ipv4(peer.address):
                self._node_addresses[peer.address] += 1
                self.table.put("nodes", peer.address)
            if self.node.is_peer(peer):
                self.table.put("remote_subnets", _first_address(peer.subnet))

    def _translate_remote_ports(self) -> None:
        """Send calls to other nodes' ports straight to the backend, unless a policy might then deny them."""
        nodes = sorted(map(IPv4Address, self._node_addresses))
        cluster_range = IPv4Network(self.node.network.range)
        if any(_relies_on_node_addresses(policy, nodes, cluster_range) for policy in self.catalog.policies.values()):
            self.table.put_chain("to_remote_port", "return")
            return
        self.table.put_chain(
            "to_remote_port",
            f"{_TCP_OR_UDP} dnat ip addr . port to ip daddr . {_TO_PORT} map @remote_ports",
            f"ip daddr @nodes {_TO_PORT} vmap @node_ports",
        )

    def _update_remote_ports(self, delta: CatalogUpdate, stale: defaultdict[str, list[ConntrackFilter]]) -> None:
        before = self._remote_ports(filter(None, map(self.catalog.endpoint, _changed_endpoints(delta))))
        after = self._remote_ports(delta.endpoints)
        for entry in (*sorted(before - after), *sorted(after - before)):
            namespace, address, protocol, port, epoch, backend = entry
            key = f"{address} . {protocol} . {port}"
            backends = self._remote_backends[key]
            if entry in after:
                backends.add((epoch, backend))
            else:
                backends.discard((epoch, backend))
            if backends:
                _, newest_backend = max(backends)
                self.table.put("remote_ports", key, newest_backend)
            else:
                del self._remote_backends[key]
                self.table.drop("remote_ports", key)
            if protocol == "udp" and len(stale[namespace]) < STALE_FLOWS_MAX:
                stale[namespace].append(("-p", "udp", "--orig-dst", address, "--dport", str(port)))

    def _remote_ports(self, endpoints: Iterable[Endpoint]) -> set[tuple[str, str, str, int, int, str]]:
        """Return the (namespace, node address, protocol, port, epoch, backend) of each host port on another machine."""
        entries = set()
        for endpoint in endpoints:
            namespace, address = endpoint.allocation.partition("/")[0], endpoint.node_address
            if endpoint.is_bridged and is_ipv4(endpoint.address) and is_ipv4(address) and self.node.is_remote(address):
                for port in endpoint.ports:
                    backend = f"{endpoint.address} . {port.container_port}"
                    entries.add((namespace, address, port.protocol.lower(), port.host_port, endpoint.epoch, backend))
        return entries

    def _publish_host_ports(self, stale: defaultdict[str, list[ConntrackFilter]]) -> None:
        published = self.table.elements("host_ports")
        wanted = {}
        for workload in self._workloads.values():
            for port in workload.ports if workload.address else ():
                key = f"{port.protocol.lower()} . {port.host_port}"
                wanted[key] = f"{workload.address} . {port.container_port}"
                if port.protocol == "UDP" and published.get(key) != wanted[key]:
                    stale[workload.namespace].append(("-p", "udp", "--dport", str(port.host_port)))
        self.table.set_elements("host_ports", wanted)

    def _classify_host_ports(self) -> None:
        """List the host ports that are closed at the node's other addresses, and the ports that are internal."""
        bound, internal = {}, {}
        for workload in self._workloads.values():
            for port in workload.ports:
                key = f"{port.protocol.lower()} . {port.host_port}"
                # A job on the host network cannot bind a low port. Declaring 22 must not cut off the machine's sshd.
                if workload.address or port.host_port >= FIRST_UNPRIVILEGED_PORT:
                    bound[key] = ""
                if port.host_port in DYNAMIC_PORTS and not self._admits_other_machines(workload):
                    internal[key] = ""
        self.table.set_elements("bound_ports", bound)
        self.table.set_elements("internal_ports", internal)

    def _admits_other_machines(self, workload: LocalWorkload) -> bool:
        """Return whether the job's own ingress rules name an address range. They then decide who may connect.

        A NetworkPolicy does not count, because in Kubernetes it never publishes a port.
        """
        own = self.catalog.policies.get(workload.job)
        return own is not None and any(rule.cidr for rule in own.ingress or ())

    def _missed_flows(self, flow: Flow) -> list[ConntrackFilter]:
        """Return the filter for UDP flows that reached a node port before it had a backend."""
        if flow.protocol != "udp" or f"udp . {flow.port}" not in self.table.elements("open_node_ports"):
            return []
        return [("-p", "udp", "--dport", str(flow.port), "--reply-port-src", str(flow.port))]

    def _find_target(self, endpoint: Endpoint, port: ServicePort) -> Target | None:
        """Return the address and port at which this node reaches an endpoint's service port, or None."""
        node = self.node
        has_exited = endpoint.node == node.name and (endpoint.allocation, endpoint.epoch) not in self._workloads
        if has_exited or not is_ipv4(endpoint.address):
            return None
        declared, is_remote = port.target(endpoint.ports), node.is_remote(endpoint.node_address)
        if endpoint.is_bridged:
            number = declared.container_port if declared else port.target_port or port.port
            return Target(endpoint.address, number, is_remote) if isinstance(number, int) else None
        if declared is None:  # any other port of the node belongs to somebody else
            return None
        address = node.gateway if endpoint.address.startswith("127.") else endpoint.address
        return Target(address, declared.host_port, is_remote)

    # The fixed chains.

    def _add_source_checks(self) -> None:
        """Add the chains that drop spoofed source addresses and forged tunnel packets."""
        table, cluster_range = self.table, self.node.network.range
        table.put_chain(
            "from_workload",
            "meta nfproto ipv6 drop",
            # The veths have route_localnet, which must not expose the node's loopback services (CVE-2020-8558).
            f"ip daddr {LOOPBACK} drop",
            f'iifname != "{self.probe_interfaces[0]}" iifname . ip saddr != @veth_addresses drop',
            f"{self._is_vxlan} drop",
        )
        table.put_chain(
            "from_tunnel",
            f"ip saddr & {self.node.subnet.netmask} @remote_subnets ip daddr {cluster_range} accept",
            "drop",
        )
        table.put_chain(
            "sources",
            f"iifname {self._ours} goto from_workload",
            f"iifname {self._tunnel} goto from_tunnel",
            f"{self._is_vxlan} ip saddr @nodes notrack accept",
            f"{self._is_vxlan} drop",
            f"iifname {ANY_NODE} accept",
            "iifname lo accept",
            f"ip saddr {cluster_range} drop",
            f"ip daddr {cluster_range} drop",
            hook="filter hook prerouting priority -300",
        )
        table.put_chain(
            "into_tunnel",
            f"oifname {self._tunnel} meta priority set {TUNNEL_PRIORITY >> 16:x}:0",
            hook="filter hook postrouting priority 0",
        )
        table.put_chain(
            "encapsulated",
            f"{self._is_vxlan} meta priority {TUNNEL_PRIORITY >> 16:x}:0 notrack accept",
            f"{self._is_vxlan} drop",
            hook="filter hook output priority -300",
        )
        # Address translation can turn a harmless packet into one for the tunnel, so the check is repeated after it.
        # Packets that have passed the earlier checks are untracked, and so cannot have been translated.
        table.put_chain(
            "translated",
            f"{self._is_vxlan} meta priority != {TUNNEL_PRIORITY >> 16:x}:0 ct state != untracked drop",
            hook="filter hook postrouting priority 200",
        )

    def _add_translations(self) -> None:
        """Add the NAT chains: DNAT for DNS, virtual IPs and published ports, and SNAT so that replies return here."""
        table, node, ours = self.table, self.node, self._ours
        table.put_chain(
            "virtual",
            redirect_dns(node.gateway, node.dns_port),
            f"ip daddr . {_TO_PORT} vmap @services",
        )
        table.put_chain(
            "published",
            f"{_TCP_OR_UDP} dnat ip addr . port to {_TO_PORT} map @host_ports",
            f"{_TO_PORT} vmap @node_ports",
        )
        published = arriving = f"ip daddr {node.published_at} jump published"
        if node.is_on_loopback:
            # A neighbour can send packets for 127.0.0.1, and they would be translated before routing rejects them.
            # Workloads have a loopback of their own, so they use the node's address in its subnet instead.
            to_gateway = f"ip daddr {node.network.range} ip daddr & {node.subnet.hostmask} == 0.0.0.{GATEWAY_OFFSET}"
            arriving = f"iifname {ANY_NODE} {to_gateway} jump published"
        incoming = [f"iifname {ours} jump virtual", arriving]
        if node.translates_remote_ports:
            table.put_set("remote_ports", "type ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service")
            self._translate_remote_ports()
            incoming.append(f"iifname {ours} jump to_remote_port")
        table.put_chain("nat_in", *incoming, hook="nat hook prerouting priority -100")
        table.put_chain("nat_out", "jump virtual", published, hook="nat hook output priority -100")
        low_ports = f"{MASQUERADED_PORTS[0]}-{MASQUERADED_PORTS[-1]}"
        table.put_chain("outbound", f"{_TCP_OR_UDP} masquerade to :{low_ports}", "masquerade")
        into_tunnel = f"oifname {self._tunnel} ip saddr != {node.network.range}"
        table.put_chain(
            "nat_source",
            f"{into_tunnel} {_IS_FROM_NODE} snat ip to {node.gateway}",
            # A client of a node port gets the subnet's first address, so that it cannot pass for the node.
            f"{into_tunnel} snat ip to {node.subnet.network_address}",
            f"ip saddr {LOOPBACK} oifname {ours} masquerade",
            "ip saddr . ip daddr @hairpin masquerade",
            f"oifname {ANY_NODE} accept",
            "oifname lo accept",
            f"ip saddr {node.subnet} goto outbound",
            f"ct status dnat {_TCP_OR_UDP} meta l4proto . ct original proto-dst @open_node_ports goto outbound",
            hook="nat hook postrouting priority 100",
        )

    def _add_filters(self) -> None:
        """Add the chains that lead to the network policies, and that refuse virtual IPs without a backend."""
        table, node = self.table, self.node
        cluster_range = node.network.range
        table.put_chain("refuse", "meta l4proto tcp reject with tcp reset", "reject")
        recorded = f"size {4 * TOPICS_MAX}; flags dynamic,timeout"
        table.put_set(USED_SERVICES, f"type ipv4_addr; {recorded}; timeout 60s")
        table.put_set(WANTED_SERVICES, f"type ipv4_addr . ipv4_addr : ipv4_addr; {recorded}; timeout 2s")
        table.put_set("known_services", "type ipv4_addr")
        self._handle_unserved()
        outside = f"ip saddr != @nodes ip saddr != {cluster_range}"
        table.put_chain(
            "to_workload",
            # The nodes' own connections and the configured HTTP gateways are exempt from ingress rules.
            f"ip saddr {cluster_range} ip saddr & {node.subnet.hostmask} == 0.0.0.{GATEWAY_OFFSET} accept",
            f"ip saddr @nodes {_TCP_OR_UDP} th sport >= {MASQUERADED_PORTS.stop} accept",
            *(f"{outside} ip saddr {IPv4Network(gateway, strict=False)} accept" for gateway in node.http_gateways),
            f"{outside} {_TCP_OR_UDP} meta l4proto . ct original proto-dst @internal_ports jump to_internal_port",
            f"ip daddr vmap @{INGRESS}",
        )
        table.put_chain(
            "input",
            f'iifname "{self.probe_interfaces[0]}" drop',
            f"iifname {ANY_NODE} {self._is_vxlan} drop",
            f"iifname != {ANY_NODE} iifname != lo goto from_outside",
            f"iifname != {self._ours} accept",
            _RECORD_USE,
            _ESTABLISHED,
            f"ip daddr {node.gateway} {_TCP_OR_UDP} th dport {node.dns_port} accept",
            f"ip saddr vmap @{EGRESS}",
            hook="filter hook input priority 0",
        )
        table.put_chain(
            "output", _RECORD_USE, f"ip daddr {SERVICE_RANGE} goto unserved", hook="filter hook output priority 0"
        )

    def _add_port_filters(self) -> None:
        table, node = self.table, self.node
        table.put_chain(
            "to_internal_port",
            "ip saddr @gateways return",
            *(f"ip saddr {address} return" for address in node.replicas),
            # A new gateway may connect before the catalog lists it. TCP's retransmission then succeeds.
            "meta l4proto tcp drop",
            "reject",
        )
        table.put_chain(
            "from_outside",
            "ct direction reply accept",
            # The agent's placeholder sockets, and most programs on the host network, are bound to all addresses.
            *(() if node.is_on_loopback else (f"ip daddr {node.published_at} accept",)),
            f"{_TO_PORT} @bound_ports goto refuse",
        )

    def _add_probe_counters(self) -> None:
        # They are permanent, because each change of a table makes the machine's other nodes test their firewall again.
        sender, receiver = self.probe_interfaces
        paths = [f'iifname "{sender}" oifname {operator} "{receiver}"' for operator in ("==", "!=")]
        for chain, priority, verdict in ((BEFORE_FIREWALL, -(1 << 30), "accept"), (AFTER_FIREWALL, 1 << 30, "drop")):
            counters = (f"{path} counter {verdict}" for path in paths)
            self.table.put_chain(chain, *counters, hook=f"filter hook forward priority {priority}")

    def set_uplinks(self, uplinks: Iterable[str]) -> None:
        """Name the interfaces that forward only because an agent has turned forwarding on."""
        ours, cluster_range = self._ours, self.node.network.range
        self.table.put_chain(
            "forward",
            *uplink_guard(uplinks),
            _RECORD_USE,
            _ESTABLISHED,
            f"iifname {ours} ct state invalid drop",
            f"iifname {ours} ip daddr {SERVICE_RANGE} goto unserved",
            f"ip daddr {cluster_range} ip saddr != {cluster_range} ct status & dnat == 0 drop",
            "ip saddr . ip daddr @hairpin accept",
            f"iifname {ours} ip saddr vmap @{EGRESS}",
            f"oifname {ours} goto to_workload",
            hook="filter hook forward priority 0",
        )


def _first_address(subnet: str) -> str:
    return str(IPv4Network(subnet).network_address)


def _relies_on_node_addresses(policy: Policy, nodes: Sequence[IPv4Address], cluster_range: IPv4Network) -> bool:
    """Return whether a policy allows one of the sorted `nodes` by a range, but perhaps not its workloads."""
    for direction in (INGRESS, EGRESS):
        for rule in getattr(policy, direction) or ():
            if not rule.cidr:
                continue
            allowed = IPv4Network(rule.cidr, strict=False)
            has_node = bisect_left(nodes, allowed[0]) < bisect_right(nodes, allowed[-1])
            has_workloads = cluster_range.subnet_of(allowed) and not rule.excluded
            names_published_ports = direction == EGRESS and rule.ports  # translation changes the port too
            if has_node and (names_published_ports or not has_workloads):
                return True
    return False


def _changed_endpoints(delta: CatalogUpdate) -> tuple[Key, ...]:
    """Return the keys of the endpoints that a delta removes, adds or replaces."""
    return (*delta.gone_endpoints, *((endpoint.allocation, endpoint.epoch) for endpoint in delta.endpoints))


def _removed_flows(flow: Flow) -> list[ConntrackFilter]:
    """Return the filter for UDP flows to a removed backend, or for unanswered TCP handshakes with a remote one."""
    if flow.protocol == "tcp" and not flow.target.is_remote:
        return []
    original = "-p", flow.protocol, "--dport", str(flow.port), "--dst-nat"
    reply = "--reply-src", flow.target.address, "--reply-port-src", str(flow.target.port)
    return [(*original, *reply, *(("--state", "SYN_SENT") if flow.protocol == "tcp" else ()))]


def flows_of(address: str) -> list[ConntrackFilter]:
    """Return the filters for the flows from and to an address, including flows that were translated to it."""
    return [("--orig-src", address), ("--reply-src", address)]


def uplink_guard(uplinks: Iterable[str]) -> list[str]:
    """Return forward rules that keep the machine from becoming a router for anything but workloads."""
    return [f'iifname "{name}" oifname != {ANY_NODE} ct status & dnat == 0 drop' for name in uplinks]


def redirect_dns(address: str, port: int) -> str:
    """Return a rule that sends DNS queries for `address` to another of its ports."""
    return f"ip daddr {address} {_TCP_OR_UDP} th dport 53 dnat ip to {address}:{port}"


@lru_cache(maxsize=1 << 16)
def is_ipv4(text: str) -> bool:
    """Return whether `text` is an IPv4 address, and therefore safe to put into a script."""
    try:
        IPv4Address(text)
    except ValueError:
        return False
    return True
