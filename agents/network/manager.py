"""Keep a node's routes, firewall rules and DNS server in step with the catalog and the node's workloads."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import re
import socket
import time
from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import structlog

from agents.network import files, host, routing
from agents.network.addresses import AddressPool
from agents.network.dns.lookups import serve_lookups
from agents.network.dns.resolv_conf import DOMAIN, resolv_conf
from agents.network.dns.resolver_launcher import ResolverOptions, ensure_resolver, host_resolvers
from agents.network.forwarding import PATHS, probe_forwarding
from agents.network.kernel_modules import NETWORK_MODULES, probe_rules, run_nft
from agents.network.netfilter import probe_queue
from agents.network.policy import LocalWorkload, policies_of
from agents.network.probe import probe_peers
from agents.network.ruleset import STALE_FLOWS_MAX, USED_SERVICES, ConntrackFilter, Node, Ruleset, flows_of, is_ipv4
from agents.network.subscription import Subscription
from agents.network.table import Table
from agents.prestart.hooks import POD, Launch, NodeFault, PrestartDelayed
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import BRIDGE, GATEWAY_OFFSET, HOST, HOST_FALLBACK, NONE, Bridge, tunnel_name
from agents.sandboxer.messages import Mount
from agents.sandboxer.protocol import directory_name
from agents.settings import AgentSettings
from cluster.runtime.clock import Wakeup
from cluster.runtime.version import build_version
from scheduler.model.agent_protocol import Assignment, Key, ProbeReply, ProbeRequest
from scheduler.model.containers.task import Task, is_pod
from scheduler.model.networking.catalog import LISTS, Catalog, CatalogUpdate
from scheduler.model.networking.catalog_stream import EVERYTHING, CatalogPage
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.types import PortMapping

log = structlog.get_logger(__name__)

CHECK_INTERVAL_S: Final = 1.0
USAGE_INTERVAL_S: Final = 0.2
SLOW_CHECK_EVERY: Final = 5
"""The host's own chains and the routes can be many, so only every fifth check lists them."""
FIREWALL_CHECK_EVERY: Final = 60
"""Changes to iptables-legacy, ipsets and routes do not show in the nftables generation."""
LISTED_ELEMENTS_MAX: Final = 10_000
"""Updates wait while nft lists the table, so the check of a larger table covers only its chains, rules and sets."""
REPLICA_LOOKUP_INTERVAL_S: Final = 30.0
FIRST_LOOKUP_TIMEOUT_S: Final = 0.5
"""A restarted agent must renew its lease soon, even while DNS is down."""
RESOLVER_EXITS_MAX: Final = 3
INCOMPLETE_HOLD_S: Final = 300.0
"""The least time between two changes of the warning about incomplete rules. Each change makes the agent reconnect."""
OWN_RESOLV_CONFS: Final = "resolv.d"

T = TypeVar("T")


class NodeNetwork:
    """The node's network, and the prestart hook that connects a workload to it.

    The hook returns once the rules for the workload's address are in the kernel. The rules, the routes and the DNS
    server all stay when the agent exits.

    Work that grows with the catalog runs in a thread, so that heartbeats do not wait for it. It is not the default
    pool's, which log reads and volumes can fill.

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
        self._directory = settings.directory.absolute() / "network"
        self._bridge = Bridge(settings.cluster, settings.node)
        self._state_file = Path(firewall.state_path(self._bridge.name))
        with contextlib.closing(files.CatalogReader(self._directory / "catalog")) as reader:
            reader.refresh()
        self._catalogs = reader.catalogs
        self._catalog_file = files.CatalogWriter(self._directory / "catalog")
        self.addresses = AddressPool(files.read_address_history(self._directory / "addresses"))
        self._workloads = {
            (workload.allocation, workload.epoch): workload for workload in files.read_workloads(self._state_file)
        }
        self.subscription = Subscription()
        self._lookups_socket = Path(firewall.state_path(self._bridge.name, firewall.LOOKUPS))
        self._lookups: asyncio.Server | None = None
        self._saved_workloads: tuple[LocalWorkload, ...] | None = None
        self._reserved: dict[Key, contextlib.ExitStack] = {}
        self._sandboxer_error = ""
        self._bridge_error = ""
        """Why the node has no bridge network."""
        self._failure = ""
        """Why the last update failed."""
        self._warnings: dict[str, str] = {}
        self._rules: Ruleset | None = None
        self._tunnel: routing.Tunnel | None = None
        self._mtu = 0
        self._is_set_up = False
        """Whether the bridge, the route to the range and the DNS server are known to exist."""
        self._is_table_current = False
        """Whether the kernel has the last script, so that the next needs to hold only the changes."""
        self._resolver_exits = 0
        """How many checks in a row have found the DNS server dead."""
        self._generation = 0
        """The last nftables generation that is accounted for. Any other means that the table must be checked."""
        self._firewall_changed = True
        self._is_blocked = False
        """Whether the host's firewall has dropped every test packet."""
        self._uplinks: tuple[str, ...] = ()
        self._stale_flows: dict[str, deque[ConntrackFilter]] = {}
        """The conntrack entries to delete, by namespace. The namespaces take turns."""
        self._has_stale_flows = Wakeup()
        self._thread = ThreadPoolExecutor(1, "network")
        self._incomplete_until_s = 0.0
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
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
    def has_bridge(self) -> bool:
        """Whether workloads get the bridge network by default."""
        return not self._bridge_error

    @property
    def workloads(self) -> tuple[LocalWorkload, ...]:
        """The attempts that run on this node or are about to start."""
        return tuple(self._workloads.values())

    def require_node(self) -> Node:
        """Return the node's name and subnet. Raises OSError if it has no bridge network, or none yet."""
        if self._rules is None:
            reason = self._bridge_error or self._failure or "it has no subnet yet"
            raise OSError(f"{self._settings.node} has no bridge network: {reason}")
        return self._rules.node

    @property
    def problems(self) -> list[str]:
        """Network problems and their remedies, for the node's status. The sandboxer reports its own."""
        problems = [warning for warning in self._warnings.values() if warning]
        if self._bridge_error and not self._sandboxer_error:
            problems.append(f"no bridge network ({self._bridge_error}): {HOST_FALLBACK}")
        if self._bridge_error and self.catalog.policies:
            problems.append("network policies do not restrict the workloads that already run on this node")
        if self._failure:
            problems.append(self.fault())
        return problems

    def fault(self) -> str:
        """Return the one of `problems` that keeps the node from connecting any workload, or ""."""
        if self._failure:
            return f"the workload network does not work ({self._failure})"
        not_forwarded = self._warnings["firewall"] if self._is_blocked else self._warnings.get("forwarding")
        # A node on loopback serves only its own machine, which reaches the workloads without forwarding.
        if not_forwarded and not self._address.startswith("127."):
            return not_forwarded
        # The other warnings, such as one namespace's oversized policies, leave the node usable.
        return self._warnings.get("dns", "")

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
        self._sandboxer_error = bridge_error
        self._bridge_error = bridge_error or await self._probe()
        self.addresses.bridge_error = self._bridge_error
        if self._bridge_error:
            log.warning(HOST_FALLBACK, why=self._bridge_error)
            return
        self._warn("conntrack netlink", await self._in_thread(host.probe_conntrack))
        if self._settings.chaos_listen:
            self._warn("queue", await self._in_thread(probe_queue))
        with contextlib.suppress(OSError):  # a killed agent's faults also expire by themselves
            await self._in_thread(firewall.remove_faults, self._bridge.name)
        for key, workload in self._workloads.items():
            with contextlib.suppress(NodeFault):
                self._reserve(key, workload.ports if workload.address else ())
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._resolve_replicas(), FIRST_LOOKUP_TIMEOUT_S)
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
        if self._bridge_error:
            return
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._check_periodically())
            tasks.create_task(self._delete_stale_flows())
            tasks.create_task(self._follow_replicas())
            tasks.create_task(self._follow_used_services())
            is_firewall_tested = self._rules is not None
            while True:
                await self._changed.wait()
                await self._update()
                if not is_firewall_tested and self._rules is not None:  # a new node has got its subnet
                    is_firewall_tested = True
                    await self._check_firewall()

    async def _follow_used_services(self) -> None:
        """Subscribe to the virtual IPs that programs connect to, even without looking them up."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S if self.subscription.has_everything else USAGE_INTERVAL_S)
            await self._read_used_services()

    async def _read_used_services(self) -> None:
        try:
            self.subscription.use(await self._in_thread(host.list_addresses, self._bridge.name, USED_SERVICES))
        except FileNotFoundError:  # there is no table yet
            return
        except OSError:
            self.subscription.use([EVERYTHING])

    async def _follow(self, topics: Collection[str] = ()) -> None:
        """Subscribe to topics, and wait until the rules and the catalog file are current for all topics."""
        is_followed = bool(topics) and self.subscription.follows(topics)
        self.subscription.use(topics)
        if is_followed:
            return  # a lookup of a name that is followed already must not wait for unrelated rules
        await self.subscription.wait_until_confirmed()
        await asyncio.shield(self._update())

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
        if self._lookups is not None:
            self._lookups.close()
        for sockets in self._reserved.values():
            sockets.close()
        self._thread.shutdown(wait=False)

    def on_catalog(self, update: CatalogPage) -> None:
        """Take a page of a catalog update. Raises CatalogGap."""
        if self._catalogs.on_committed(update):
            self._follow_subnet()
            self._changed.set()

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
        if self._catalogs.set_cut_off(is_cut_off):
            self._changed.set()

    def drop_provisional_catalog(self) -> None:
        """Forget the rest of a fork's overlay."""
        if self._catalogs.drop_overlay():
            self._changed.set()

    async def probe(self, request: ProbeRequest) -> ProbeReply:
        """Ping other nodes through the tunnel."""
        if self._failure or self._rules is None:
            return ProbeReply(request.id, failure=self._failure or self._bridge_error or "the node has no subnet yet")
        if problem := self._warnings.get("firewall"):  # pings between nodes are not forwarded, so they would succeed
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
        if self._bridge_error:
            self._check_host_fallback(assignment)
            launch.spec["network"] = HOST
            if _has_own_resolv_conf(workload.task):
                self._mount_resolv_conf(launch, "")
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
            await self._follow()
        if self._failure:
            raise NodeFault(f"preparing its network: {self._failure}")
        if self._rules is None:
            raise PrestartDelayed("waiting for the node's subnet", first_s=0.05, longest_s=2.0)
        if address and IPv4Address(address) not in self._rules.node.subnet:
            raise NodeFault(f"the node's subnet has changed since it chose the address {address}")
        joins_pod = is_pod(workload.task) and launch.container is not POD  # the flows are those of its other containers
        if is_restricted and not joins_pod:
            # The rules let established flows pass, which must not include the flows of the address's previous owner.
            await asyncio.gather(*map(self._delete_flows, flows_of(address)))
        self._mount_resolv_conf(launch, self._rules.node.gateway)
        launch.env.update(port_variables(assignment.ports, on_host=not address))
        if address:
            launch.spec["mtu"] = self._mtu
        if address and docker_names is None:
            launch.spec["domain"] = f"{workload.subdomain or workload.job}.{workload.namespace}.svc.{DOMAIN}"

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
        self.retain(live)
        if paths := list((self._directory / OWN_RESOLV_CONFS).glob("*")):
            kept = {directory_name(*key) for key in live}
            for path in paths:
                if path.name not in kept:
                    path.unlink()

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
        mode = assignment.workload.network
        workload = LocalWorkload(assignment.allocation, assignment.epoch, "", labels=assignment.labels)
        if mode != HOST and policies_of(self.catalog, workload, self.catalog.policies.values()):
            raise NodeFault(
                f"this node cannot enforce network policies, because it has no bridge network: {self._bridge_error}"
            )
        if mode == BRIDGE:
            remedy = "run its agent as root with nftables" if os.geteuid() else "see `skerry doctor` on the node"
            raise NodeFault(
                f"this node has no bridge network: {self._bridge_error}; {remedy}, or open "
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

    def _mount_resolv_conf(self, launch: Launch, cluster_server: str) -> None:
        """Mount the namespace's ``resolv.conf``, or the attempt's if its job has DNS settings. Raises NodeFault."""
        assignment, workload = launch.assignment, launch.assignment.workload
        is_own = _has_own_resolv_conf(workload.task)
        path = self._directory / f"{workload.namespace}.resolv.conf"
        if is_own:
            path = self._directory / OWN_RESOLV_CONFS / directory_name(assignment.allocation, assignment.epoch)
        text = resolv_conf(workload, cluster_server, host_resolvers()).text().encode()
        try:
            if not path.exists() or path.read_bytes() != text:
                files.replace_file(path, text, 0o644)
        except OSError as error:
            raise NodeFault(f"preparing its network: {error.strerror or error}") from None
        launch.mounts.append(Mount(str(path), "/etc/resolv.conf", read_only=True, optional=not is_own))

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
                if failure != self._failure:
                    log.error("cannot update the workload network", why=failure)
                self._failure = failure
            except asyncio.CancelledError:  # the thread may still be changing the rules, or the update is lost
                self._rules = None
                raise
            else:
                self._failure = ""

    async def _apply(self) -> None:
        """Write the current catalog and workloads to the files, the nftables table and the tunnel. Raises OSError."""
        await self._save_workloads()
        own, network = self.catalog.nodes.get(self._settings.node), self.catalog.network
        if own is not None and network is not None:
            await self._set_up(network, IPv4Network(own.subnet))
        if self._rules is None or self._tunnel is None:
            return
        # Workloads may have started or exited during the awaits above.
        rules, workloads = self._rules, await self._save_workloads()
        update = self._catalogs.take_update()
        await self._save_catalog(update)  # first, so that the next agent does not go back to older rules
        delta, stale_flows = await self._in_thread(_update_rules, rules, update, workloads)
        # Faults and captures can involve any workload, and must know its address from their first packet on.
        self.subscription.require([EVERYTHING] if self._settings.chaos_listen else rules.enforcer.topics())
        try:
            await self._write_table(rules)
        finally:
            await self._in_thread(self._tunnel.update, delta, rules.catalog.nodes)
        for namespace, flows in stale_flows.items():
            self._stale_flows.setdefault(namespace, deque(maxlen=STALE_FLOWS_MAX)).extend(flows)
            self._has_stale_flows.set()
        self._warn_of_incomplete_rules()

    async def _set_up(self, network: ClusterNetwork, subnet: IPv4Network) -> None:
        """Create the bridge and the DNS server if necessary. Start with new rules if the node has changed."""
        self._follow_subnet()
        known = self._rules and self._rules.node
        if self._is_set_up and known and known == self._node(network, subnet, known.dns_port):
            return
        settings = self._settings
        await self._in_thread(routing.claim_range, self._bridge, network.range, subnet)
        if self._lookups is None:
            self._lookups = await serve_lookups(self._lookups_socket, self._follow)
        options = ResolverOptions(
            gateway=str(subnet[GATEWAY_OFFSET]),
            subnet=str(subnet),
            catalog_file=str(self._directory / "catalog"),
            workloads_file=str(self._state_file),
            upstream=settings.dns_servers,
            version=build_version(),
            lookups_socket="" if settings.chaos_listen else str(self._lookups_socket),
        )
        node = self._node(network, subnet, await self._in_thread(ensure_resolver, self._bridge.name, options))
        if node != known:
            self._mtu = await self._in_thread(routing.workload_mtu, node.address, settings.network_mtu)
            self._rules, self._tunnel = Ruleset(node), routing.Tunnel(node, self._mtu)
            self._is_table_current = False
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

    async def _write_table(self, rules: Ruleset) -> None:
        """Send the table's changes to the kernel, or the whole table if the kernel's copy is in doubt."""
        was_current, self._is_table_current = self._is_table_current, False
        if was_current:
            try:
                await self._run_nft(await self._in_thread(rules.table.take_changes))
            except OSError as error:
                log.warning("writing the network rules again, because a change failed", why=str(error))
                was_current = False
        if not was_current:
            self._uplinks = host.uplinks()
            rules.set_uplinks(self._uplinks)
            await self._run_nft(await self._in_thread(rules.table.take_all))
            self._warn("forwarding", host.enable_forwarding(self._uplinks))
        self._is_table_current = True

    async def _run_nft(self, script: str) -> None:
        if not script:
            return
        await run_nft(script, NETWORK_MODULES)
        if host.generation() == self._generation + 1:  # nobody else has changed anything
            self._generation += 1

    async def _in_thread(self, function: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)

    def _warn_of_incomplete_rules(self) -> None:
        problem = ""
        if self._rules is not None and (incomplete := self._rules.enforcer.incomplete):
            problem = (
                f"the network policies of namespace {', '.join(incomplete[:3])} need too many firewall entries, so "
                "some connections that they allow are dropped: simplify them, or raise agent.namespace_entries"
            )
        if problem != self._warnings.get("size", "") and time.monotonic() >= self._incomplete_until_s:
            self._incomplete_until_s = time.monotonic() + INCOMPLETE_HOLD_S
            self._warn("size", problem)

    async def _save_workloads(self) -> tuple[LocalWorkload, ...]:
        """Save the workloads and their addresses if they have changed, and return them.

        Replacing a file can take seconds on a busy disk, and the lease must be renewed meanwhile.
        """
        workloads, history = tuple(self._workloads.values()), self.addresses.history()
        if workloads != self._saved_workloads:
            self._saved_workloads = None  # the thread goes on if this task is cancelled
            await self._in_thread(files.replace_file, self._state_file, msgspec.json.encode(workloads))
            self._saved_workloads = workloads
            with contextlib.suppress(OSError):  # without it, addresses are only reused sooner
                await self._in_thread(files.replace_file, self._directory / "addresses", msgspec.json.encode(history))
        return workloads

    async def _save_catalog(self, update: CatalogUpdate) -> None:
        """Save an update that has just been taken. A full disk must not keep dead endpoints in the rules."""
        catalogs, problem = self._catalogs, ""
        try:
            if not update.since or self._catalog_file.needs_snapshot:
                await self._in_thread(self._catalog_file.write_snapshot, (catalogs.committed.full(), catalogs.overlay))
            elif any(getattr(update, name) for name in LISTS):
                await self._in_thread(self._catalog_file.append, update)
        except OSError as error:
            problem = f"names resolve to outdated addresses, because the catalog cannot be saved: {error.strerror}"
        self._warn("catalog", problem)

    def _warn(self, topic: str, problem: str) -> None:
        if problem and problem != self._warnings.get(topic):
            log.warning("workload networking is limited", why=problem)
        self._warnings[topic] = problem

    # Watching the kernel.

    async def _check_periodically(self) -> None:
        for number in itertools.count(1):
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self._check()
            self._firewall_changed |= number % FIREWALL_CHECK_EVERY == 0
            if number % SLOW_CHECK_EVERY == 0:
                await self._check_routes()
                await self._check_firewall()

    async def _check(self) -> None:
        """Notice failed updates, new interfaces, a dead DNS server and other programs' changes to the packet filter."""
        async with self._lock:
            if self._failure or self._warnings.get("catalog"):
                self._changed.set()
            if self._frozen or self._rules is None:
                return
            self._warn_of_incomplete_rules()
            turned_off = "0" in map(firewall.forwarding().get, self._uplinks) and not self._warnings.get("forwarding")
            if turned_off or host.uplinks() != self._uplinks:
                self._invalidate()
            self._check_resolver()
            with contextlib.suppress(OSError):  # the next check tries again
                if (generation := host.generation()) != self._generation:
                    self._generation, self._firewall_changed = generation, True
                    await self._check_table(self._rules.table)

    def _check_resolver(self) -> None:
        self._resolver_exits = 0 if firewall.resolver_pid(self._bridge.name) else self._resolver_exits + 1
        if self._resolver_exits:
            self._is_set_up = False
            self._changed.set()
        log_file = firewall.state_path(self._bridge.name, firewall.RESOLVER_LOG)
        problem = f"names do not resolve, because the DNS server keeps exiting: see {log_file}"
        self._warn("dns", problem if self._resolver_exits >= RESOLVER_EXITS_MAX else "")

    def _invalidate(self) -> None:
        """Make the next update check the bridge and the DNS server, and write the whole table."""
        self._is_set_up = self._is_table_current = False
        self._saved_workloads = None
        self._changed.set()

    async def _check_table(self, table: Table) -> None:
        """Schedule a rewrite of the table if the kernel's copy has too few or too many objects."""
        if not self._is_table_current:
            return
        with_elements = table.element_count <= LISTED_ELEMENTS_MAX
        options = ("--handle",) if with_elements else ("--handle", "--terse")
        try:
            listing = await host.run("nft", *options, "list", "table", "inet", table.name)
        except OSError:
            listing = ""
        if not table.is_listed_in(listing, with_elements=with_elements):
            log.warning("repairing the network rules, which another program has changed", table=table.name)
            self._invalidate()

    async def _check_routes(self) -> None:
        async with self._lock:
            if self._frozen or self._rules is None or self._tunnel is None:
                return
            addresses = [workload.address for workload in self._workloads.values() if workload.address]
            with contextlib.suppress(OSError):  # the next check tries again
                routes = await self._in_thread(routing.list_routes)
                await self._in_thread(self._bridge.restore_routes, addresses, routes)
                cluster_range, select_ours = self._rules.node.network.range, self._bridge.cluster_interfaces
                self._warn("overlap", await self._in_thread(routing.find_overlap, cluster_range, routes, select_ours))
                if not await self._in_thread(self._tunnel.check, self._bridge, routes):
                    log.warning("repairing the routes, which another program has changed")
                    self._invalidate()

    async def _check_firewall(self) -> None:
        if not self._firewall_changed:
            return
        self._firewall_changed = False
        async with self._lock:
            if self._frozen:
                return
            remedy = await self._open_firewall()
            try:
                await self._probe_firewall(remedy)
            except (OSError, ValueError) as error:  # a firewall that cannot be tested may well be open
                self._firewall_changed, self._is_blocked = True, False
                self._warn("firewall", f"cannot check the host's firewall: {error}")

    async def _open_firewall(self) -> str:
        """Open the host's firewall if that is allowed. Return the remedy in case it still drops packets."""
        settings, remedy = self._settings, "accept the interfaces sk* in it"
        interfaces = self._bridge.name, tunnel_name(settings.cluster)
        try:
            chain = await host.open_firewall(interfaces, allowed=settings.open_firewall)
        except (OSError, ValueError) as error:
            self._firewall_changed |= not isinstance(error, FileNotFoundError)
            return f"{remedy}, because the agent cannot ({error})"
        return "set agent.open_firewall=true" if chain in host.OPENED_WITH and not settings.open_firewall else remedy

    async def _probe_firewall(self, remedy: str) -> None:
        """Report the paths on which the host's firewall drops test packets. The caller must hold the lock.

        Nodes tend to have the same firewall, so a wrong verdict would stop all scheduling. A node therefore stays
        healthy if any packet passes.
        """
        chains, passed = await host.forward_chains(), {}
        if chains and self._rules is not None and self._is_table_current:
            used = {workload.address for workload in self.workloads}
            passed = await probe_forwarding(self._rules, used, "".join(chain.table_rules for chain in chains))
        # If there is a firewall but no path could be tested, the next check tries again.
        self._firewall_changed |= bool(chains) and not passed
        dropped = " or ".join(path for path in passed if not passed[path])
        if chains and self._rules is None and await host.blocking_chains(self._bridge.name):
            # The test needs a subnet, but `skerry dev` prints the problems with which a node first registers. The text
            # is the same as after the test, because a node registers again whenever its problems change.
            dropped = " or ".join(PATHS)
        suspects = [chain for chain in chains if chain.drops_by_default] or chains
        names = " or ".join(chain.name for chain in suspects[:3])
        problem = f"the host's firewall drops forwarded traffic (chain {names}), so workloads may not reach {dropped}"
        self._warn("firewall", dropped and f"{problem}: {remedy}")
        self._is_blocked = bool(passed) and not any(passed.values())

    async def _delete_stale_flows(self) -> None:
        """Delete the queued conntrack entries in round-robin order, so that no namespace can starve the others."""
        while True:
            while self._stale_flows:
                namespace = next(iter(self._stale_flows))
                flows = self._stale_flows.pop(namespace)
                flow = flows.popleft()
                if flows:
                    self._stale_flows[namespace] = flows
                await self._delete_flows(flow)
            await self._has_stale_flows.wait()

    async def _delete_flows(self, flows: ConntrackFilter) -> None:
        try:
            await host.run("conntrack", "-D", *flows)
        except FileNotFoundError:
            self._warn("conntrack", f"{host.STALE_FLOWS}: install conntrack")
        except OSError:
            return  # it also fails if nothing matches


def _has_own_resolv_conf(task: Task) -> bool:
    return task.dns_config is not None or task.docker_names is not None or task.dns_policy != "ClusterFirstWithHostNet"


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
