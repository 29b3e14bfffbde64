"""Keep a node's routes, firewall rules and DNS server in step with the catalog and the node's workloads."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import re
import socket
from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network
from typing import Final

import structlog

from agents.network import cut_off, files, host, routing
from agents.network.addresses import AddressPool
from agents.network.dns.lookups import Lookups
from agents.network.dns.node_dns import NodeDns, has_own_resolv_conf
from agents.network.forwarding import HostFirewall
from agents.network.kernel_modules import probe_rules
from agents.network.kernel_table import KernelTable
from agents.network.netfilter import probe_queue
from agents.network.policy import LocalWorkload, policies_of
from agents.network.probe import probe_peers
from agents.network.problems import NetworkProblems
from agents.network.ruleset import USED_SERVICES, WANTED_SERVICES, ConntrackFilter, Node, Ruleset, flows_of, is_ipv4
from agents.network.saved_state import SavedState
from agents.network.stale_flows import StaleFlows
from agents.network.subscription import CONFIRM_S, NODE, PARTIAL_CONFIRM_S, Subscription
from agents.network.table import Table
from agents.prestart.hooks import POD, Launch, NodeFault, PrestartDelayed
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import BRIDGE, HOST, HOST_FALLBACK, NONE, Bridge
from agents.settings import AgentSettings
from cluster.net.reachability import find_unreachable
from scheduler.model.agent_protocol import Assignment, Key, ProbeReply, ProbeRequest
from scheduler.model.containers.task import is_pod
from scheduler.model.networking.catalog import Catalog, CatalogUpdate
from scheduler.model.networking.catalog_stream import EVERYTHING, CatalogPage, rules_topic
from scheduler.model.networking.network import DOMAIN, ClusterNetwork
from scheduler.model.types import PortMapping

log = structlog.get_logger(__name__)

CHECK_INTERVAL_S: Final = 1.0
USAGE_INTERVAL_S: Final = 0.2
SLOW_CHECK_EVERY: Final = 5
"""The host's own chains and the routes can be many, so only every fifth check lists them."""
FIREWALL_CHECK_EVERY: Final = 60
"""Changes to iptables-legacy, ipsets and routes do not show in the nftables generation."""
REPLICA_LOOKUP_INTERVAL_S: Final = 30.0
FIRST_LOOKUP_TIMEOUT_S: Final = 0.5
"""A restarted agent must renew its lease soon, even while DNS is down."""


class NodeNetwork:
    """The node's network, and the prestart hook that connects a workload to it.

    The hook returns once the rules for the workload's address are in the kernel. The rules, the routes and the DNS
    server all stay when the agent exits.

    Attributes:
        addresses: The hook that chooses the address. It must run earlier.
        subscription: The names, virtual IPs and policy peers that the node uses.
    """

    def __init__(self, settings: AgentSettings) -> None:
        self._settings = settings
        self._address = settings.address
        self._private_address = ""
        hosts = (address.rpartition(":")[0] for address in settings.replicas)
        self._replica_addresses = {name: [name] if is_ipv4(name) else [] for name in hosts}
        directory = settings.directory.absolute() / "network"
        self._bridge = Bridge(settings.cluster, settings.node)
        self._thread = host.NetworkThread()
        self._problems = NetworkProblems()
        self._saved = SavedState(directory, self._bridge.name, self._thread, self._problems)
        self._dns = NodeDns(settings, directory, self._bridge.name, self._saved, self._thread, self._problems)
        self._kernel_table = KernelTable(self._thread, self._problems)
        self._firewall = HostFirewall(settings, self._bridge.name, self._problems)
        self._stale_flows = StaleFlows(self._problems)
        with contextlib.closing(files.CatalogReader(self._saved.catalog_file)) as reader:
            reader.refresh()
        self._catalogs = reader.catalogs
        self.addresses = AddressPool(files.read_address_history(self._saved.addresses_file))
        adopted = files.read_workloads(self._saved.workloads_file)
        self._workloads = {(workload.allocation, workload.epoch): workload for workload in adopted}
        self.subscription = Subscription()
        self.subscription.is_listed = lambda name: name in self.catalog.services or name in self.catalog.endpoints
        self._reserved: dict[Key, contextlib.ExitStack] = {}
        self._rules: Ruleset | None = None
        self._tunnel: routing.Tunnel | None = None
        self._mtu = 0
        self._is_set_up = False
        """Whether the bridge, the route to the range and the DNS server are known to exist."""
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._cut_off = asyncio.Event()
        self._frozen = False

    @property
    def catalog(self) -> Catalog:
        """The last committed catalog, combined with a fork's catalog if there is one."""
        return self._catalogs.current

    @property
    def catalog_position(self) -> tuple[int, int]:
        """See `NodeCatalog.position`."""
        return self._catalogs.position

    @property
    def network_digest(self) -> int:
        """See `AgentHello.network_digest`."""
        return self._catalogs.network_digest

    @property
    def has_bridge(self) -> bool:
        """Whether workloads get the bridge network by default."""
        return not self._problems.bridge_error

    @property
    def workloads(self) -> tuple[LocalWorkload, ...]:
        """The attempts that run on this node or are about to start."""
        return tuple(self._workloads.values())

    def require_node(self) -> Node:
        """Return the node's name and subnet. Raises OSError if it has no bridge network, or none yet."""
        if self._rules is None:
            reason = self._problems.bridge_error or self._problems.failure or "it has no subnet yet"
            raise OSError(f"{self._settings.node} has no bridge network: {reason}")
        return self._rules.node

    @property
    def problems(self) -> list[str]:
        """Network problems and their remedies, for the node's status. The sandboxer reports its own."""
        return self._problems.describe(has_policies=bool(self.catalog.policies))

    def fault(self) -> str:
        """Return the one of `problems` that keeps the node from connecting any workload, or ""."""
        return self._problems.fault(self._address, is_blocked=self._firewall.is_blocked)

    def set_address(self, address: str) -> None:
        """Move the tunnel and the rules to the node's new address."""
        self._address = address
        self._changed.set()

    def set_private_address(self, address: str) -> None:
        """See `Node.private_address`."""
        if address != self._private_address:
            self._private_address = address
            self._changed.set()

    async def attach(self, bridge_error: str) -> None:
        """Set the network up as far as it is known, unless the sandboxer has no bridge because of `bridge_error`."""
        self._problems.sandboxer_error = bridge_error
        self._problems.bridge_error = bridge_error or await self._probe()
        self.addresses.bridge_error = self._problems.bridge_error
        if self._problems.bridge_error:
            log.warning(HOST_FALLBACK, why=self._problems.bridge_error)
            return
        self._problems.warn("conntrack netlink", await self._thread.run(host.probe_conntrack))
        if self._settings.chaos_listen:
            self._problems.warn("queue", await self._thread.run(probe_queue))
        with contextlib.suppress(OSError):  # a killed agent's faults also expire by themselves
            await self._thread.run(firewall.remove_faults, self._bridge.name)
        for key, workload in self._workloads.items():
            with contextlib.suppress(NodeFault):
                self._reserve(key, workload.ports if workload.address else ())
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._resolve_replicas(), FIRST_LOOKUP_TIMEOUT_S)
        # A partial catalog would otherwise lose these names until the DNS server reports them again.
        self.subscription.use(await self._thread.run(files.read_topics, self._saved.topics_file))
        await self._read_used_services()  # before the previous agent's table is replaced
        self._invalidate()
        await self._update()
        await self._check_firewall()

    async def _probe(self) -> str:
        """Return why the kernel would reject the node's rules, or "". A node that has had a bridge keeps it."""
        if self._settings.node in self.catalog.nodes:
            return ""
        return await probe_rules()

    async def run(self) -> None:
        """Apply changes, and repair the network if somebody else changes it, until cancelled."""
        if self._problems.bridge_error:
            return
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._check_periodically())
            tasks.create_task(self._stale_flows.run())
            tasks.create_task(self._follow_replicas())
            tasks.create_task(self._follow_used_services())
            tasks.create_task(self._probe_while_cut_off())
            is_firewall_tested = self._rules is not None
            while True:
                await self._changed.wait()
                await self._update()
                if not is_firewall_tested and self._rules is not None:  # a new node has got its subnet
                    is_firewall_tested = True
                    await self._check_firewall()

    async def _probe_while_cut_off(self) -> None:
        """Keep names and virtual IPs away from the endpoints that do not answer."""
        while True:
            await self._cut_off.wait()
            unreachable = await find_unreachable(cut_off.probe_targets(self.catalog, self.subscription.used))
            if self._cut_off.is_set() and self._catalogs.set_unreachable(unreachable):
                log.warning("cut off from the replicas; avoiding unreachable endpoints", count=len(unreachable))
                self._changed.set()
            await asyncio.sleep(cut_off.probe_interval_s(self.catalog))

    async def _follow_used_services(self) -> None:
        """Subscribe to the virtual IPs that programs connect to, even without looking them up."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S if self.subscription.has_everything else USAGE_INTERVAL_S)
            await self._read_used_services()

    async def _read_used_services(self) -> None:
        try:
            used = await self._thread.run(host.list_addresses, self._bridge.name, USED_SERVICES)
            self.subscription.renew([address for (address,) in used])
            wanted = await self._thread.run(host.list_addresses, self._bridge.name, WANTED_SERVICES)
        except FileNotFoundError:  # there is no table yet
            return
        except OSError:
            self.subscription.use([EVERYTHING])
            return
        namespace_at = {workload.address: workload.namespace for workload in self.workloads} if wanted else {}
        by_owner: dict[str, list[str]] = {}
        for _, caller, address in wanted:
            by_owner.setdefault(namespace_at.get(caller, NODE), []).append(address)
        for owner, addresses in by_owner.items():
            self.subscription.use(addresses, owner)

    async def _follow(self, lookups: Lookups) -> list[str]:
        """Subscribe to topics. Wait briefly, and return those for which the rules and the catalog file are current."""
        subscription = self.subscription
        for namespace, topics in lookups.items():
            subscription.use(topics, namespace)
        requested = list(filter(subscription.has, itertools.chain(*lookups.values())))
        is_followed = all(map(subscription.follows, requested))
        if not is_followed:
            await self._wait_for_replica()
        followed = list(filter(subscription.follows, requested))
        # A lookup of a name that is followed already must not wait for unrelated rules.
        if not is_followed:
            await asyncio.shield(self._update())
        return followed

    async def _wait_for_replica(self) -> None:
        await self.subscription.wait_until_confirmed(PARTIAL_CONFIRM_S if self.catalog.is_partial else CONFIRM_S)

    async def _follow_replicas(self) -> None:
        while True:
            await self._resolve_replicas()
            await asyncio.sleep(REPLICA_LOOKUP_INTERVAL_S)

    async def _resolve_replicas(self) -> None:
        """Look up the replicas that are given by name; see `Node.replicas`."""
        for name in itertools.filterfalse(is_ipv4, self._replica_addresses):
            try:
                *_, addresses = await asyncio.to_thread(socket.gethostbyname_ex, name)
            except (OSError, UnicodeError):  # a DNS outage does not make the last addresses wrong
                continue
            if sorted(addresses) != self._replica_addresses[name]:
                self._replica_addresses[name] = sorted(addresses)
                self._changed.set()

    async def freeze(self) -> None:
        """Stop changing the machine, so that the sandboxer can remove the network."""
        async with self._lock:
            self._frozen = True

    async def aclose(self) -> None:
        """Release the host ports and the DNS server's socket to the agent."""
        self._dns.close()
        for sockets in self._reserved.values():
            sockets.close()
        self._thread.shutdown(wait=False)

    def on_catalog(self, update: CatalogPage) -> None:
        """Take a page of a catalog update. Raises CatalogGap."""
        was_partial = self.catalog.is_partial
        if self._catalogs.on_committed(update, self.subscription):
            self._follow_subnet()
            self._changed.set()
        if self.catalog.is_partial != was_partial:
            log.info("the service catalog is now whole" if was_partial else "the service catalog is now partial")

    def _follow_subnet(self) -> None:
        """Stop handing out an old subnet's addresses at once, because another node may have it by now."""
        own = self.catalog.nodes.get(self._settings.node)
        if own is not None and own.subnet != str(self.addresses.subnet):
            self.addresses.set_subnet(IPv4Network(own.subnet))

    def on_provisional_catalog(self, update: CatalogUpdate) -> None:
        """Take a page of a fork's overlay."""
        if self._catalogs.on_provisional(update):
            self._changed.set()

    def set_cut_off(self, is_cut_off: bool) -> None:
        """Note that the node has lost or regained the quorum."""
        if is_cut_off:
            self._cut_off.set()
        else:
            self._cut_off.clear()
        if self._catalogs.set_cut_off(is_cut_off):
            self._changed.set()

    def drop_provisional_catalog(self) -> None:
        """Forget the rest of a fork's overlay."""
        if self._catalogs.drop_overlay():
            self._changed.set()

    async def probe(self, request: ProbeRequest) -> ProbeReply:
        """Ping other nodes through the tunnel."""
        if self._problems.failure or self._rules is None:
            failure = self._problems.failure or self._problems.bridge_error or "the node has no subnet yet"
            return ProbeReply(request.id, failure=failure)
        # Pings between nodes are not forwarded, so they would pass a firewall that blocks workloads.
        if problem := self._problems.warnings.get("firewall"):
            return ProbeReply(request.id, failure=problem)
        return await probe_peers(request, self._rules.node, self._mtu, self.catalog.nodes)

    # The hook.

    async def prestart(self, launch: Launch) -> None:
        """Give the workload its rules, names, ``resolv.conf`` and port variables. Raises NodeFault."""
        assignment, workload = launch.assignment, launch.assignment.workload
        if workload.network == NONE:
            return
        # Without a bridge, no rule limits a port to the node's address, so the program has to. Any other address than
        # loopback would shut out the probes.
        launch.is_loopback_only = not self.has_bridge and self._address == "127.0.0.1"
        launch.env["SKERRY_LISTEN_IP"] = self._address if launch.is_loopback_only else "0.0.0.0"  # noqa: S104
        if self._problems.bridge_error:
            self._check_host_fallback(assignment)
            launch.spec["network"] = HOST
            if has_own_resolv_conf(workload.task):
                self._dns.mount_resolv_conf(launch, "")
            launch.env.update(port_variables(assignment.ports, on_host=True))
            return
        key, address = (assignment.allocation, assignment.epoch), launch.spec.get("address", "")
        if address:
            self._reserve(key, assignment.ports)
        docker_names = workload.task.docker_names
        local = self._workloads[key] = LocalWorkload(*key, address, assignment.ports, assignment.labels, docker_names)
        self._changed.set()
        await asyncio.shield(self._update())
        is_restricted = bool(address and policies_of(self.catalog, local, self.catalog.policies.values()))
        if is_restricted:  # the node may not have followed the peers of its rules until now
            await self._wait_for_replica()
            await asyncio.shield(self._update())
        if self._problems.failure:
            raise NodeFault(f"preparing its network: {self._problems.failure}")
        if self._rules is None:
            raise PrestartDelayed("waiting for the node's subnet", first_s=0.05, longest_s=2.0)
        if address and IPv4Address(address) not in self._rules.node.subnet:
            raise NodeFault(f"the node's subnet has changed since it chose the address {address}")
        joins_pod = is_pod(workload.task) and launch.container is not POD  # the flows are those of its other containers
        if is_restricted and not joins_pod:
            # The rules let established flows pass, which must not include the flows of the address's previous owner.
            await asyncio.gather(*map(self._stale_flows.delete, flows_of(address)))
        self._dns.mount_resolv_conf(launch, self._rules.node.gateway)
        launch.env.update(port_variables(assignment.ports, on_host=not address))
        if address:
            launch.spec["mtu"] = self._mtu
        if address and docker_names is None:
            launch.spec["domain"] = f"{workload.subdomain or workload.job}.{workload.namespace}.svc.{DOMAIN}"

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
        self.retain(live)
        self._dns.collect(live)

    def retain(self, live: Collection[Key]) -> None:
        """Release the addresses and ports of all attempts except `live`."""
        live = frozenset(live)
        self.addresses.retain(live)
        for key in self._workloads.keys() - live:
            del self._workloads[key]
            self._reserved.pop(key, contextlib.ExitStack()).close()
            self._changed.set()

    def _check_host_fallback(self, assignment: Assignment) -> None:
        """Raise NodeFault if a workload may not use the host network in place of the missing bridge."""
        mode, reason = assignment.workload.network, self._problems.bridge_error
        workload = LocalWorkload(assignment.allocation, assignment.epoch, "", labels=assignment.labels)
        if mode != HOST and policies_of(self.catalog, workload, self.catalog.policies.values()):
            raise NodeFault(f"this node cannot enforce network policies, because it has no bridge network: {reason}")
        if mode == BRIDGE:
            remedy = "run its agent as root with nftables" if os.geteuid() else "see `skerry doctor` on the node"
            raise NodeFault(
                f"this node has no bridge network: {reason}; {remedy}, or open "
                "the job's ports to other machines with `network: host` (in a manifest, `hostNetwork: true`)"
            )

    def _reserve(self, key: Key, ports: tuple[PortMapping, ...]) -> None:
        """Bind the host ports, because the rules would silently take a port away from another program."""
        if key in self._reserved:
            return
        with contextlib.ExitStack() as sockets:
            for port in ports:
                try:
                    if port.protocol == "UDP":
                        sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("", port.host_port))
                    else:  # SO_REUSEADDR only gets past TIME_WAIT; the socket stays bound but refuses connections
                        held = sockets.enter_context(socket.create_server(("", port.host_port)))
                        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
                        held.shutdown(socket.SHUT_RD)
                except OSError as error:
                    reason = "already in use" if error.errno == errno.EADDRINUSE else error.strerror
                    raise NodeFault(f"port {port.host_port} of this node: {reason}") from None
            self._reserved[key] = sockets.pop_all()

    # Updating the kernel.

    async def _update(self) -> None:
        """Apply all changes so far. Callers that wait for the lock together share one transaction."""
        async with self._lock:
            changed = self._changed.is_set()
            self._changed.clear()
            if not changed or self._frozen:
                return
            try:
                await self._apply()
            except OSError as error:
                failure = str(error.strerror or error)
                if failure != self._problems.failure:
                    log.error("cannot update the workload network", why=failure)
                self._problems.failure = failure
            except asyncio.CancelledError:  # the thread may still be changing the rules, or the update is lost
                self._rules = None
                raise
            else:
                self._problems.failure = ""

    async def _apply(self) -> None:
        """Write the current catalog and workloads to the files, the nftables table and the tunnel. Raises OSError."""
        await self._saved.save_workloads(self.workloads, self.addresses)
        own, network = self.catalog.nodes.get(self._settings.node), self.catalog.network
        if own is not None and network is not None:
            await self._set_up(network, IPv4Network(own.subnet))
        if self._rules is None or self._tunnel is None:
            return
        # Workloads may have started or exited during the awaits above.
        rules, workloads = self._rules, self.workloads
        await self._saved.save_workloads(workloads, self.addresses)
        update = self._catalogs.take_update()
        # The catalog is saved first, so that the next agent does not go back to older rules.
        await self._saved.save_catalog(self._catalogs, update)
        delta, stale_flows = await self._thread.run(_update_rules, rules, update, workloads)
        # A workload can outlive its attempt in the replicas' state, and a partial catalog must keep its rules.
        own_rules = [rules_topic(workload.job) for workload in workloads if workload.job in rules.catalog.policies]
        # Faults and captures can involve any workload, and must know its address from their first packet on.
        self.subscription.require(
            [EVERYTHING] if self._settings.chaos_listen else [*rules.enforcer.topics(), *own_rules]
        )
        try:
            await self._kernel_table.write(rules)
        finally:
            await self._thread.run(self._tunnel.update, delta, rules.catalog.nodes)
        self._stale_flows.add(stale_flows)
        self._problems.warn_of_incomplete_rules(self._rules)

    async def _set_up(self, network: ClusterNetwork, subnet: IPv4Network) -> None:
        """Create the bridge and the DNS server if necessary. Start with new rules if the node has changed."""
        self._follow_subnet()
        known = self._rules and self._rules.node
        if self._is_set_up and known and known == self._node(network, subnet, known.dns_port):
            return
        await self._thread.run(routing.claim_range, self._bridge, network.range, subnet)
        node = self._node(network, subnet, await self._dns.ensure_server(subnet, self._follow))
        if node != known:
            self._mtu = await self._thread.run(routing.workload_mtu, node.address, self._settings.network_mtu)
            self._rules, self._tunnel = Ruleset(node), routing.Tunnel(node, self._mtu)
            self._kernel_table.is_current = False
            self._catalogs.start_over()
        self._is_set_up = True

    def _node(self, network: ClusterNetwork, subnet: IPv4Network, dns_port: int) -> Node:
        settings = self._settings
        return Node(
            cluster=settings.cluster,
            name=settings.node,
            address=self._address,
            private_address=self._private_address,
            network=network,
            subnet=subnet,
            dns_port=dns_port,
            http_gateways=settings.gateway_addresses,
            replicas=tuple(sorted(set(itertools.chain(*self._replica_addresses.values())))),
            namespace_entries=settings.namespace_entries,
            translates_remote_ports=bool(settings.chaos_listen),
        )

    # Watching the kernel.

    async def _check_periodically(self) -> None:
        for number in itertools.count(1):
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self._check()
            await self._saved.save_topics(self.subscription.used)
            self._firewall.is_check_due |= number % FIREWALL_CHECK_EVERY == 0
            if number % SLOW_CHECK_EVERY == 0:
                await self._check_routes()
                await self._check_firewall()

    async def _check(self) -> None:
        """Notice failed updates, new interfaces, a dead DNS server and other programs' changes to the packet filter."""
        async with self._lock:
            if self._problems.failure or self._problems.warnings.get("catalog"):
                self._changed.set()
            if self._frozen or self._rules is None:
                return
            self._problems.warn_of_incomplete_rules(self._rules)
            if self._kernel_table.have_uplinks_changed():
                self._invalidate()
            if not self._dns.check_server():
                self._is_set_up = False
                self._changed.set()
            with contextlib.suppress(OSError):  # the next check tries again
                if self._kernel_table.take_foreign_change():
                    self._firewall.is_check_due = True
                    await self._check_table(self._rules.table)

    async def _check_table(self, table: Table) -> None:
        if await self._kernel_table.is_damaged(table):
            log.warning("repairing the network rules, which another program has changed", table=table.name)
            self._invalidate()

    def _invalidate(self) -> None:
        """Make the next update check the bridge and the DNS server, and write the whole table."""
        self._is_set_up = self._kernel_table.is_current = False
        self._saved.invalidate()
        self._changed.set()

    async def _check_routes(self) -> None:
        async with self._lock:
            if self._frozen or self._rules is None or self._tunnel is None:
                return
            addresses = self._used_addresses()
            with contextlib.suppress(OSError):  # the next check tries again
                routes = await self._thread.run(routing.list_routes)
                await self._thread.run(self._bridge.restore_routes, addresses, routes)
                cluster_range, select_ours = self._rules.node.network.range, self._bridge.cluster_interfaces
                overlap = await self._thread.run(routing.find_overlap, cluster_range, routes, select_ours)
                self._problems.warn("overlap", overlap)
                if not await self._thread.run(self._tunnel.check, self._bridge, routes):
                    log.warning("repairing the routes, which another program has changed")
                    self._invalidate()

    async def _check_firewall(self) -> None:
        if not self._firewall.is_check_due:
            return
        self._firewall.is_check_due = False
        async with self._lock:
            if self._frozen:
                return
            await self._firewall.check(self._rules, self._used_addresses, is_written=self._kernel_table.is_current)

    def _used_addresses(self) -> list[str]:
        return [workload.address for workload in self._workloads.values() if workload.address]


def port_variables(ports: tuple[PortMapping, ...], *, on_host: bool) -> dict[str, str]:
    """Return the variables that tell a workload where to listen, and where its ports are published."""
    variables = {}
    for port in ports:
        name = re.sub(r"\W", "_", port.name.upper()) or port.container_port
        variables[f"SKERRY_PORT_{name}"] = str(port.host_port if on_host else port.container_port)
        variables[f"SKERRY_HOST_PORT_{name}"] = str(port.host_port)
    return variables


def _update_rules(
    rules: Ruleset, update: CatalogUpdate, workloads: tuple[LocalWorkload, ...]
) -> tuple[CatalogUpdate, dict[str, list[ConntrackFilter]]]:
    delta = rules.delta_to(update)
    return delta, rules.update(delta, workloads)
