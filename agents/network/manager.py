"""Keep a node's firewall rules and DNS server in step with the catalog and the node's workloads."""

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
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final, TypeVar

import dns.message
import msgspec
import structlog
from msgspec import Struct

from agents.hooks import Launch, NodeFault
from agents.network import host, names, ruleset
from agents.network.dns_server import DnsServer, host_resolvers
from agents.network.overlay import NodeCatalog
from agents.network.ruleset import LocalWorkload
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import BRIDGE, GATEWAY_OFFSET, HOST, NONE, Bridge, next_address
from agents.sandboxer.spec import Mount
from agents.settings import AgentSettings
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.catalog import Catalog, CatalogUpdate
from scheduler.model.types import PortMapping

log = structlog.get_logger(__name__)

CHECK_INTERVAL_S: Final = 1.0
FIREWALL_CHECK_EVERY: Final = 5
"""The host's own chains can be large, so only every fifth check lists them."""
DNS_PORT: Final = 1023
"""Port 53 is translated to this one, so that a resolver on the host can keep listening on all addresses."""
STALE_FLOWS_MAX: Final = 1024
"""For each namespace."""
INCOMPLETE_HOLD_S: Final = 300.0
"""The least time between two changes of the warning about incomplete rules. Each change makes the agent reconnect."""

T = TypeVar("T")

_SavedCatalog = tuple[CatalogUpdate, CatalogUpdate | None]
"""The committed catalog, and a fork's overlay."""


class _State(Struct, frozen=True):
    """The node's file in `firewall.STATE_DIRECTORY`, for its next agent and for the other nodes on the machine."""

    cluster: str
    node: str
    workloads: tuple[LocalWorkload, ...]


class NodeNetwork:
    """The node's network, and the prestart hook that connects a workload to it.

    The hook chooses the workload's address and returns once the rules for it are in the kernel. All rules stay there
    when the agent exits.

    Work that grows with the catalog runs in a thread, so that heartbeats do not wait for it. It is not the default
    pool's, which log reads and volumes can fill.
    """

    def __init__(self, settings: AgentSettings) -> None:
        self._settings = settings
        self._directory = settings.directory / "network"
        self._bridge = Bridge(settings.cluster, settings.node, settings.bridge_subnet)
        self._state_file = Path(firewall.state_path(self._bridge.name))
        self._catalogs = NodeCatalog()
        with contextlib.suppress(OSError, msgspec.MsgspecError):  # the first session sends a new one
            saved = (self._directory / "catalog").read_bytes()
            self._catalogs = NodeCatalog(*msgspec.msgpack.decode(saved, type=_SavedCatalog))
        self._saved_catalog = self.catalog.generation, self.catalog.index, self._catalogs.overlay
        state = _read_state(self._state_file)
        self._workloads: dict[Key, LocalWorkload] = (
            {(w.allocation, w.epoch): w for w in state.workloads} if state else {}
        )
        self._saved_state = b""
        self._reserved: dict[Key, contextlib.ExitStack] = {}
        self._last_address = ""
        self._subnet = IPv4Network("0.0.0.0/32")
        self._dns: DnsServer | None = None
        self._sandboxer_error = ""
        self._failure = ""
        """Why the last update failed."""
        self._warnings: dict[str, str] = {}
        self._applied: ruleset.Ruleset | None = None
        self._listing = ""
        """The table as nft listed it after the last update. "" until it has been listed."""
        self._generation = b""
        self._firewall_changed = False
        self._uplinks: tuple[str, ...] = ()
        self._stale_flows: dict[str, deque[tuple[str, ...]]] = {}
        """By namespace. The namespaces take turns."""
        self._thread = ThreadPoolExecutor(1, "network")
        self._incomplete_until_s = 0.0
        self._incomplete: tuple[str, ...] = ()
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._frozen = False

    @property
    def catalog(self) -> Catalog:
        """The last committed catalog, combined with that of a fork if there is one."""
        return self._catalogs.current

    @property
    def has_bridge(self) -> bool:
        """Whether workloads get the bridge network by default."""
        return self._applied is not None

    @property
    def problems(self) -> list[str]:
        """Network problems and their remedies, for the node's status. The sandboxer reports its own."""
        problems = [each for each in self._warnings.values() if each]
        if self._failure and self._applied is None:
            problems.append(f"no bridge network ({self._failure}): jobs use the host network, without service names")
        elif self._failure:
            problems.append(f"cannot update the network rules ({self._failure})")
        if self._applied is None and self.catalog.policies:
            problems.append("ingress rules treat this node's workloads as the node itself, and accept them")
        return problems

    async def attach(self, bridge_error: str) -> None:
        """Set the network up, unless the sandboxer has no bridge because of `bridge_error`."""
        self._sandboxer_error = bridge_error
        if bridge_error:
            log.warning("using the host network, without virtual IPs or service names", why=bridge_error)
            return
        for key, workload in self._workloads.items():
            with contextlib.suppress(NodeFault):
                self._reserve(key, workload.ports if workload.address else ())
        self._changed.set()
        await self._update()
        await self._check()
        await self._check_firewall()

    async def run(self) -> None:
        """Apply changes, and repair the rules if somebody else changes them, until cancelled."""
        if self._sandboxer_error:
            return
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._check_periodically())
            tasks.create_task(self._delete_stale_flows())
            while True:
                await self._changed.wait()
                await self._update()

    async def freeze(self) -> None:
        """Stop changing the machine, so that the sandboxer can remove the network."""
        async with self._lock:
            self._frozen = True

    async def aclose(self) -> None:
        """Stop serving DNS, and release the host ports."""
        if self._dns is not None:
            await self._dns.close()
        for sockets in self._reserved.values():
            sockets.close()
        self._thread.shutdown(wait=False)

    def on_catalog(self, update: CatalogUpdate) -> None:
        """Take a page of a catalog update. Raises CatalogGap."""
        if self._catalogs.on_committed(update):
            self._changed.set()

    def on_provisional_catalog(self, update: CatalogUpdate) -> None:
        """Take a page of a fork's overlay."""
        if self._catalogs.on_provisional(update):
            self._changed.set()

    def drop_provisional_catalog(self) -> None:
        """Forget what is left of a fork's overlay."""
        if self._catalogs.drop_overlay():
            self._changed.set()

    # The hook.

    async def prestart(self, launch: Launch) -> None:
        """Give the workload its address, rules, ``resolv.conf`` and port variables. Raises NodeFault."""
        assignment = launch.assignment
        mode = assignment.workload.network
        if mode == NONE:
            return
        if self._applied is None:
            self._check_host_fallback(assignment)
            launch.spec["network"] = HOST
            launch.env.update(port_variables(assignment.ports, on_host=True))
            return
        try:
            workload = self._register(assignment, on_host=mode == HOST)
            launch.mounts.append(Mount(self._resolv_conf(workload.namespace), "/etc/resolv.conf", read_only=True))
        except OSError as error:
            raise NodeFault(f"preparing its network: {error.strerror or error}") from None
        launch.spec["address"] = workload.address
        launch.env.update(port_variables(assignment.ports, on_host=mode == HOST))
        self._changed.set()
        await asyncio.shield(self._update())
        if self._failure:
            raise NodeFault(f"preparing its network: {self._failure}")

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
        self.retain(live)

    def retain(self, live: Collection[Key]) -> None:
        """Release the addresses and ports of all attempts except `live`."""
        for key in self._workloads.keys() - live:
            del self._workloads[key]
            self._reserved.pop(key, contextlib.ExitStack()).close()
            self._changed.set()

    def _check_host_fallback(self, assignment: Assignment) -> None:
        why, workload = self._sandboxer_error or self._failure, assignment.workload
        if f"{workload.namespace}/{workload.job}" in self.catalog.policies:
            raise NodeFault(f"this node cannot enforce ingress rules, because it has no bridge network: {why}")
        if workload.network == BRIDGE:
            raise NodeFault(f"this node has no bridge network: {why}")

    def _register(self, assignment: Assignment, *, on_host: bool) -> LocalWorkload:
        key = assignment.allocation, assignment.epoch
        if key not in self._workloads:
            address = ""
            if not on_host:
                used = {each.address for each in self._workloads.values()}
                address = self._last_address = next_address(self._subnet, used, self._last_address)
                self._reserve(key, assignment.ports)
            self._workloads[key] = LocalWorkload(*key, address, assignment.ports, dict(assignment.labels))
        return self._workloads[key]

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

    def _resolv_conf(self, namespace: str) -> str:
        """Return the path of a namespace's ``resolv.conf``."""
        path = self._directory / f"{namespace}.resolv.conf"
        text = names.resolv_conf(str(self._subnet[GATEWAY_OFFSET]), namespace, host_resolvers()[1]).encode()
        if not path.exists() or path.read_bytes() != text:
            _replace(path, text, 0o644)
        return str(path)

    def _resolve(self, query: dns.message.Message, client: str) -> dns.message.Message | None:
        namespace = next((each.namespace for each in self._workloads.values() if each.address == client), "default")
        return names.answer(query, self.catalog, namespace, self._subnet)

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
                    log.error("cannot update the network rules", why=failure)
                self._failure = failure
            else:
                self._failure = ""

    async def _apply(self) -> None:
        settings = self._settings
        subnet = self._bridge.ensure()
        if self._dns is None or subnet != self._subnet:
            await self._listen(subnet)
        assert self._dns is not None
        catalog, workloads = self.catalog.copy(), tuple(self._workloads.values())  # as `_save` finds them
        await self._save()
        with contextlib.closing(Netlink()) as netlink:  # the node may have no default route
            netlink.add_route(self._bridge.index, catalog.service_range)
        self._uplinks = host.uplinks()
        node = ruleset.Node(
            name=settings.node, address=settings.address if ruleset.is_ipv4(settings.address) else "127.0.0.1",
            bridge=self._bridge.name, subnet=str(subnet), gateway=str(subnet[GATEWAY_OFFSET]), dns_port=self._dns.port,
            workloads=workloads, neighbours=self._neighbours(), uplinks=self._uplinks,
            http_gateways=settings.gateway_addresses, namespace_ports=settings.namespace_ports,
        )  # fmt: skip
        rules = await self._in_thread(ruleset.build, catalog, node)
        self._incomplete = rules.incomplete
        self._warn_of_incomplete_rules()
        if self._applied is not None and rules.script == self._applied.script:
            return
        await host.run("nft", "-f", "-", script=rules.script)
        before, self._applied, self._listing = self._applied, rules, ""
        self._warn("forwarding", host.enable_forwarding(node.uplinks))
        if before is not None:
            for namespace, flows in (await self._in_thread(_stale_flows, before, rules)).items():
                self._stale_flows.setdefault(namespace, deque(maxlen=STALE_FLOWS_MAX)).extend(flows)

    async def _in_thread(self, function: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)

    def _warn_of_incomplete_rules(self) -> None:
        problem = ""
        if self._incomplete:
            problem = (
                f"the services and ingress rules of namespace {', '.join(self._incomplete[:3])} need too many network "
                "rules, so some of its addresses refuse connections: remove some, or raise agent.namespace_ports"
            )
        if problem != self._warnings.get("size", "") and time.monotonic() >= self._incomplete_until_s:
            self._incomplete_until_s = time.monotonic() + INCOMPLETE_HOLD_S
            self._warn("size", problem)

    async def _listen(self, subnet: IPv4Network) -> None:
        if self._dns is not None:
            await self._dns.close()
        self._dns, self._subnet, gateway = None, subnet, str(subnet[GATEWAY_OFFSET])
        try:
            self._dns = DnsServer(gateway, DNS_PORT, subnet, self._resolve, self._settings.dns_servers)
        except OSError:
            self._dns = DnsServer(gateway, 0, subnet, self._resolve, self._settings.dns_servers)

    async def _save(self) -> None:
        """Save what the rules are computed from, first, so that the next agent does not go back to older rules."""
        settings, committed, overlay = self._settings, self._catalogs.committed, self._catalogs.overlay
        version = committed.generation, committed.index, overlay
        state = msgspec.json.encode(_State(settings.cluster, settings.node, tuple(self._workloads.values())))
        if state != self._saved_state or not self._state_file.exists():
            _replace(self._state_file, state, 0o600)
            self._saved_state = state
        if version != self._saved_catalog:
            try:
                await self._in_thread(_save_catalog, self._directory / "catalog", committed.copy(), overlay)
            except OSError as error:  # a full disk must not keep dead endpoints in the rules
                log.warning("cannot save the catalog", why=str(error))
            self._saved_catalog = version

    def _neighbours(self) -> dict[str, tuple[LocalWorkload, ...]]:
        """Return the workloads of the cluster's other nodes in this network namespace."""
        bridges = (name for _, name in socket.if_nameindex() if re.fullmatch("sk[0-9a-f]{8}", name))
        states = (_read_state(Path(firewall.state_path(name))) for name in bridges if name != self._bridge.name)
        return {each.node: each.workloads for each in states if each and each.cluster == self._settings.cluster}

    def _warn(self, topic: str, problem: str) -> None:
        if problem and problem != self._warnings.get(topic):
            log.warning("workload networking is limited", why=problem)
        self._warnings[topic] = problem

    # Watching the kernel.

    async def _check_periodically(self) -> None:
        for number in itertools.count(1):
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self._check()
            if number % FIREWALL_CHECK_EVERY == 0:
                await self._check_firewall()

    async def _check(self) -> None:
        """Notice failed updates, new interfaces and other programs' changes to the packet filter."""
        async with self._lock:
            if self._frozen:
                return
            self._warn_of_incomplete_rules()
            turned_off = "0" in map(firewall.forwarding().get, self._uplinks) and not self._warnings.get("forwarding")
            if self._failure or turned_off or host.uplinks() != self._uplinks:
                self._invalidate()
            with contextlib.suppress(OSError):  # the next check tries again
                if self._applied is not None and (generation := host.generation()) != self._generation:
                    self._generation, self._firewall_changed = generation, True
                    self._changed.set()  # another node on this machine may have new workloads
                    await self._check_table()

    def _invalidate(self) -> None:
        """Make the next update write the table even if its text is the same."""
        if self._applied is not None:
            self._applied = self._applied._replace(script="")
        self._changed.set()

    async def _check_table(self) -> None:
        try:
            listing = await host.run("nft", "--terse", "list", "table", "inet", self._bridge.name)
        except OSError:
            listing = ""
        if "masquerade" not in listing or self._listing not in ("", listing):
            log.warning("repairing the network rules, which another program has changed", table=self._bridge.name)
            self._invalidate()
        self._listing = listing

    async def _check_firewall(self) -> None:
        if not self._firewall_changed:
            return
        self._firewall_changed = False
        try:
            async with self._lock:
                if self._settings.open_firewall and not self._frozen:
                    await host.open_firewall(self._bridge.name)
            chain = await host.blocking_chain(self._bridge.name)
        except (OSError, ValueError) as error:
            self._firewall_changed = True
            self._warn("firewall", f"cannot check or open the host's firewall: {error}")
            return
        remedy = "accept the interfaces sk* in it" if self._settings.open_firewall else "set agent.open_firewall=true"
        problem = (
            f"the host's firewall drops forwarded traffic (chain {chain}; Docker does this), so workloads cannot reach "
            f"services or other machines: {remedy}"
        )
        self._warn("firewall", chain and problem)

    async def _delete_stale_flows(self) -> None:
        while True:
            while self._stale_flows:
                namespace = next(iter(self._stale_flows))
                flows = self._stale_flows.pop(namespace)
                flow = flows.popleft()
                if flows:
                    self._stale_flows[namespace] = flows
                try:
                    await host.run("conntrack", "-D", *flow)
                except FileNotFoundError:
                    self._warn("conntrack", "UDP flows can stay with a stopped endpoint: install conntrack")
                except OSError:
                    continue  # it also fails if nothing matches
            await asyncio.sleep(CHECK_INTERVAL_S / 4)


def port_variables(ports: tuple[PortMapping, ...], *, on_host: bool) -> dict[str, str]:
    """Return the variables that tell a workload where to listen, and where its ports are published."""
    variables = {}
    for port in ports:
        name = re.sub(r"\W", "_", port.name.upper()) or port.container_port
        variables[f"SKERRY_PORT_{name}"] = str(port.host_port if on_host else port.container_port)
        variables[f"SKERRY_HOST_PORT_{name}"] = str(port.host_port)
    return variables


def _stale_flows(old: ruleset.Ruleset, new: ruleset.Ruleset) -> dict[str, list[tuple[str, ...]]]:
    """Return the conntrack filters for a change, by namespace. No list is empty."""
    stale = {}
    for name in old.translations | new.translations:
        flows = host.stale_flows(old.translations.get(name, {}), new.translations.get(name, {}))
        if distinct := dict.fromkeys(itertools.islice(flows, STALE_FLOWS_MAX)):
            stale[name] = list(distinct)
    return stale


def _save_catalog(path: Path, committed: Catalog, overlay: CatalogUpdate | None) -> None:
    _replace(path, msgspec.msgpack.encode((committed.full(), overlay)), 0o600)


def _read_state(path: Path) -> _State | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=_State)
    except (OSError, msgspec.MsgspecError):
        return None


def _replace(path: Path, data: bytes, mode: int) -> None:
    """Replace a file atomically. It is not synced, because no workload survives a power loss."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.new")
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(data)
        os.fchmod(file.fileno(), mode)
    temporary.replace(path)
