"""Keep a node's network faults in the kernel, as they are renewed and healed and as workloads come and go."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import time
from collections.abc import Iterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import msgspec

from agents.faults import idle_connections, packet_rules
from agents.faults.packet_rules import ROUTES_MAX, ActiveFault, Route, find_relays, find_routes
from agents.faults.protocol import NetworkFault
from agents.network import files
from agents.network.kernel_modules import FAULT_MODULES, run_nft
from agents.network.manager import NodeNetwork
from agents.network.netfilter import ShaperProcess, read_counters
from agents.network.ruleset import Node
from agents.network.shaper import Rule
from agents.prestart.hooks import Launch, NodeFault
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import bridge_name
from cluster.faults.effects import DNS, Pair
from scheduler.model.agent_protocol import Key

FAULTS_MAX: Final = 64
TTL_MS_MAX: Final = 24 * 3_600_000


class PacketFaults:
    """The network faults of one node. It is also a prestart hook, which must run after `network`.

    The node has a table only while it has a fault, and a shaper only while a fault holds packets back.
    """

    def __init__(self, network: NodeNetwork) -> None:
        self._network = network
        self._node: Node | None = None
        self._bridge = ""
        self._faults: dict[str, ActiveFault] = {}
        self._healed: list[ActiveFault] = []
        """The faults that may still have objects in the table."""
        self._applied: object = None
        """What the table was made from, or None if its state is unknown."""
        self._failing_dns: dict[str, float] = {}
        self._shaper: ShaperProcess | None = None
        self._lock = asyncio.Lock()

    async def put(self, fault_id: str, fault: NetworkFault, ttl_ms: int) -> None:
        """Create or renew a fault. The kernel ends it `ttl_ms` after the last call.

        Raises:
            ValueError: The fault is invalid, or exceeds a limit.
            OSError: The node cannot apply the fault, or has had to repair it since the last call.
        """
        if not 0 < ttl_ms <= TTL_MS_MAX:
            raise ValueError(f"ttl_ms must be between 1 and {TTL_MS_MAX}")
        async with self._lock:
            self._node = self._network.require_node()
            self._bridge = bridge_name(self._node.cluster, self._node.name)
            active = self._faults.get(fault_id)
            is_new = active is None
            if active is None:
                if len(self._faults) >= FAULTS_MAX:
                    raise ValueError(f"a node can have at most {FAULTS_MAX} network faults")
                active = ActiveFault(secrets.randbits(30) | 1 << 30, fault, ttl_ms)
            else:
                self._check_table(active)
            if is_new or fault != active.fault:
                routes = find_routes(fault, self._node, self._network.workloads, others=())
                if max(len(routes), len({route.link for route in routes}.union(active.counters))) > ROUTES_MAX:
                    raise ValueError(f"a fault can have at most {ROUTES_MAX} links on one node: name nodes instead")
            self._faults[fault_id], active.fault, active.ttl_ms = active, fault, ttl_ms
            try:
                await self._apply()
                if not _renew(active):
                    raise OSError("cannot start the fault's lease, because packets to 127.0.0.1 miss its rule")
                active.expires_s = time.monotonic() + ttl_ms / 1000
                await self._save_failing_dns()
                # Also at a renewal, because a socket that has just answered such a packet ignores the next one.
                if fault.effect.reset and self._network.workloads:
                    await asyncio.to_thread(idle_connections.provoke, active)
            except OSError:
                if is_new:
                    with contextlib.suppress(OSError):
                        await self._heal(fault_id)
                raise
            _report_lapse(active)

    async def counters(self, fault_id: str) -> dict[Pair, int]:
        """Return the affected packets of each link, to be summed over all nodes. Raises OSError.

        Loss counts only the packets that it drops. A batch of TCP segments that the kernel has not split counts as one.
        """
        async with self._lock:
            return await self._read_counters(self._faults[fault_id]) if fault_id in self._faults else {}

    async def remove(self, fault_id: str) -> dict[Pair, int]:
        """Heal a fault, also an expired one, and return its counters from just before: none if it is unknown.

        Raises:
            OSError: The fault was damaged since the last `put`, or it cannot be removed and will expire instead.
        """
        async with self._lock:
            if (active := self._faults.get(fault_id)) is None:
                return {}
            try:
                counters = await self._read_counters(active)
            finally:
                await self._heal(fault_id)
            _report_lapse(active)
            return counters

    async def aclose(self) -> None:
        """Heal all faults."""
        async with self._lock:
            with contextlib.suppress(OSError):  # they expire
                await self._heal(*self._faults)

    async def prestart(self, launch: Launch) -> None:
        """Extend the faults to the workload's address. Raises NodeFault."""
        try:
            await asyncio.shield(self._follow_workloads())
        except OSError as error:
            raise NodeFault(f"applying the network faults: {error}") from None

    async def collect(self, live: frozenset[Key]) -> None:
        """Forget the addresses of attempts that have ended."""
        with contextlib.suppress(OSError):  # the next renewal reports it
            await self._follow_workloads()

    async def _follow_workloads(self) -> None:
        async with self._lock:
            await self._apply()
            await self._save_failing_dns()

    def _check_table(self, active: ActiveFault) -> None:
        if not _renew(active) and self._applied is not None:
            self._applied = None
            for damaged in self._faults.values():
                damaged.lapse = "another program removed its firewall rules"

    async def _read_counters(self, active: ActiveFault) -> dict[Pair, int]:
        try:
            packets = await asyncio.to_thread(
                read_counters, firewall.fault_table(self._bridge), tuple(active.counters.values())
            )
        except FileNotFoundError:
            raise OSError("the fault was interrupted: its firewall rules are gone") from None
        return dict(zip(active.counters, packets, strict=True))

    async def _heal(self, *fault_ids: str) -> None:
        self._healed += map(self._faults.pop, fault_ids)
        await self._save_failing_dns()
        await self._apply()

    async def _save_failing_dns(self) -> None:
        """Tell the DNS server whose queries must fail. The rules cannot: the kernel limits the rate of ICMP errors."""
        failing = {
            str(route.target): active.expires_s
            for active in sorted(self._faults.values(), key=lambda active: active.expires_s)
            for route in active.routes
            if active.fault.effect.cut and DNS in route.link
        }
        if failing != self._failing_dns:
            path = Path(firewall.state_path(self._bridge, firewall.FAILING_DNS))
            await asyncio.to_thread(files.replace_file, path, msgspec.json.encode(failing))
            self._failing_dns = failing

    async def _apply(self) -> None:
        """Bring the shaper and the table up to date, unless nothing has changed."""
        if self._node is None or not (self._faults or self._healed):
            return
        if self._shaper is not None and self._shaper.has_exited:
            self._shaper = self._applied = None
            for active in (*self._faults.values(), *self._healed):
                if active.fault.effect.holds_packets:
                    active.lapse = "the process that delays packets exited"
        node, workloads = self._node, self._network.workloads
        others = tuple(self._network.catalog.nodes.values())
        relays = find_relays(node, others, self._network.catalog.gateways)
        wanted = (
            node,
            relays,
            others,
            workloads,
            [(active.token, active.fault, active.ttl_ms) for active in self._faults.values()],
        )
        if wanted == self._applied:
            return
        self._applied = None
        for active in self._faults.values():
            active.routes = find_routes(active.fault, node, workloads, others)
        faults = [(active, active.routes) for active in self._faults.values()]
        # The shaper's start takes longer than the rest of an injection. An empty node leaves it to `prestart`.
        needs_shaper = bool(workloads) and any(active.fault.effect.holds_packets for active in self._faults.values())
        if needs_shaper and self._shaper is None:
            self._shaper = await ShaperProcess.start()
        try:
            # First, so that packets which no longer enter the queue cannot overtake the queued packets.
            if self._shaper is not None:
                await self._shaper.configure([rule for fault in faults for rule in _shaper_rules(*fault, node)])
            await self._write_table(faults, relays)
        finally:
            if self._shaper is not None and not needs_shaper:
                await self._shaper.kill()
                self._shaper = None
        self._healed, self._applied = [], wanted

    async def _write_table(self, faults: list[tuple[ActiveFault, list[Route]]], relays: list[str]) -> None:
        if not faults:
            await asyncio.to_thread(firewall.remove_faults, self._bridge)
            return
        table = firewall.fault_table(self._bridge)
        await asyncio.to_thread(Path(firewall.state_path(self._bridge, firewall.FAULTS)).touch)
        await run_nft(packet_rules.render(table, faults, self._healed, relays), FAULT_MODULES)
        if self._shaper is not None:
            await asyncio.to_thread(self._shaper.connect, table, packet_rules.QUEUE_CHAIN)


def _renew(active: ActiveFault) -> bool:
    """Renew a lease, and return whether its rule exists. The rule drops the datagram, which fails the system call."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, active.token)
        try:
            probe.sendto(b"", packet_rules.RENEWAL_ADDRESS)
        except PermissionError:
            return True
    return False


def _report_lapse(active: ActiveFault) -> None:
    lapse, active.lapse = active.lapse, ""
    if lapse:
        raise OSError(f"the fault was interrupted: {lapse}")


def _shaper_rules(active: ActiveFault, routes: list[Route], node: Node) -> Iterator[Rule]:
    effect = active.fault.effect
    timing = effect.latency_ms / 1000, effect.jitter_ms / 1000, effect.bytes_per_s
    for route in routes:
        if not effect.holds_packets or not route.is_shaped_here:
            continue
        rule = Rule(
            active.token,
            f"{active.token} {route.link}",
            route.source[:2],
            route.target[:2],
            *timing,
            source_ports=[port for _, port in route.source.host_ports],
            target_ports=[port for _, port in route.target.host_ports],
        )
        if effect.port and not (rule.source_ports or rule.target_ports):
            # The packets to other ports may be in the queue too, for another fault.
            yield from (rule._replace(source_ports=[effect.port]), rule._replace(target_ports=[effect.port]))
            continue
        yield rule
        if rule.target_ports:  # a flow's first packet has been masqueraded already
            own = int(IPv4Address(node.private_address or node.address))
            yield rule._replace(source=(own, own))
