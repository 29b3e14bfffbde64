"""The leased captures of one node.

Packets wait in the kernel's ring until the harness asks for them, so the agent buffers nothing and writes no file.
A node withholds the packets whose peer it knows to be in another namespace. An unknown address may just have gone to a
member on another node, so the harness decides on those after the run, from the attempts that all nodes have reported.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Iterator
from functools import cache
from ipaddress import IPv4Network
from itertools import islice
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from agents.capture.clock import clock_id, now_us
from agents.capture.foreign import ForeignAddresses
from agents.capture.headers import DESTINATION, IP_HEADER_BYTES, SOURCE, TCP, UDP, peer_address, without_payload
from agents.capture.protocol import Attempt, CaptureBatch, CaptureRequest, Frontend, Interval, Record
from agents.capture.ring import HEADER_FRAME_BYTES, PAYLOAD_FRAME_BYTES, PacketRing
from agents.errors import CaptureFailed
from agents.network.manager import NodeNetwork
from agents.network.policy import LocalWorkload
from agents.network.ruleset import is_ipv4
from agents.prestart.hooks import Launch
from agents.sandboxer.linux.network import GATEWAY_OFFSET, Bridge
from cluster.errors import BadRequest
from scheduler.model.agent_protocol import Key

log = structlog.get_logger(__name__)

CAPTURES_MAX: Final = 4
BYTES_PER_S_MAX: Final = 4 << 20
"""Bounds the CPU time of a capture. It is enough for the headers of about 50,000 packets a second."""
BATCH_BYTES_MAX: Final = 512 << 10
"""Bounds the time for which one request keeps the event loop from heartbeats."""
PACKET_COST_BYTES: Final = 32
"""What a packet counts for in these limits, besides its data."""
ENTRIES_MAX: Final = 4096
"""For a capture's attempts and frontends together."""
OVERFLOWS_MAX: Final = 256
_PROTOCOLS: Final = {"TCP": TCP, "UDP": UDP}


class Captures:
    """The node's captures by ID. It is also a prestart hook, which must run after `network`."""

    def __init__(self, network: NodeNetwork) -> None:
        self._network = network
        self._recorders: dict[str, _Recorder] = {}
        self._leases: dict[str, asyncio.TimerHandle] = {}

    def read(self, capture_id: str, request: CaptureRequest) -> CaptureBatch:
        """Start or renew a capture, and take its next packets. Raises SkerryError."""
        try:
            recorder = self._recorders.get(capture_id) or self._start(capture_id, request)
            if recorder.request != request:
                raise BadRequest("a renewal of the capture has other settings", hint="use a new ID")
            if lease := self._leases.get(capture_id):
                lease.cancel()
            loop = asyncio.get_running_loop()
            self._leases[capture_id] = loop.call_later(request.ttl_ms / 1000, self.remove, capture_id)
            return recorder.read()
        except OSError as error:
            self.remove(capture_id)
            hint = "the agent needs a bridge network, CAP_NET_RAW and a kernel with CONFIG_PACKET"
            raise CaptureFailed(f"cannot capture packets: {error.strerror or error}", hint=hint) from None

    def _start(self, capture_id: str, request: CaptureRequest) -> _Recorder:
        if len(self._recorders) >= CAPTURES_MAX:
            raise CaptureFailed(f"the node already has {CAPTURES_MAX} captures", hint="run fewer experiments at once")
        recorder = self._recorders[capture_id] = _Recorder(self._network, request)
        log.info("packet capture started", id=capture_id, namespace=request.namespace, payloads=request.has_payloads)
        return recorder

    def remove(self, capture_id: str) -> None:
        """End a capture, if it exists, and discard its unread packets."""
        if recorder := self._recorders.pop(capture_id, None):
            self._leases.pop(capture_id).cancel()
            recorder.close()
            log.info("packet capture ended", id=capture_id)

    def close(self) -> None:
        """End all captures."""
        for capture_id in list(self._recorders):
            self.remove(capture_id)

    async def prestart(self, launch: Launch) -> None:
        """Watch the workload's address from its first packet, or stop watching it if it has left the namespace."""
        for capture_id, recorder in list(self._recorders.items()):
            try:
                recorder.follow_workloads()
            except OSError:  # the workload starts anyway, and the harness notices the gap
                self.remove(capture_id)

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""


class _Recorder:
    """One capture. Its methods raise OSError."""

    def __init__(self, network: NodeNetwork, request: CaptureRequest) -> None:
        self.request = request
        self._network = network
        self._node = network.require_node()
        self._bridge = Bridge(self._node.cluster, self._node.name)
        self._foreign = ForeignAddresses(request.namespace, self._node.name)
        self._attempts: dict[Key, Attempt] = {}
        self._owners: dict[str, Key] = {}
        """The last attempt at each watched address."""
        self._frontends: dict[Frontend, int] = {}
        """Since when each current frontend has belonged to the namespace."""
        self._past_frontends: list[tuple[Frontend, Interval]] = []
        self._overflows: list[Interval] = []
        self._followed_us = now_us()
        self._read_us = self._covered_us = 0
        self._allowance_bytes, self._allowance_s = float(BATCH_BYTES_MAX), time.monotonic()
        self._ring = PacketRing(PAYLOAD_FRAME_BYTES if request.has_payloads else HEADER_FRAME_BYTES)

    def close(self) -> None:
        self._ring.close()

    def follow_workloads(self) -> None:
        """Bring the kernel's filter, the attempts and the frontends up to date."""
        owners = dict(self._owners)
        members: dict[Key, LocalWorkload] = {}
        for workload in self._network.workloads:
            owners.pop(workload.address, None)
            if workload.namespace == self.request.namespace:
                members[workload.allocation, workload.epoch] = workload
        owners |= {member.address: key for key, member in members.items() if member.address}
        if owners.keys() != self._owners.keys():
            self._ring.watch(owners)
        at_us = now_us()
        self._foreign.follow_workloads(self._network.workloads, at_us)
        for key, member in members.items():
            attempt = self._attempts.get(key) or Attempt(*key, member.address, at_us, at_us, at_us)
            self._attempts[key] = replace(attempt, until_us=at_us)
        for key in self._owners.values():
            self._attempts[key] = replace(self._attempts[key], address_until_us=at_us)

        # No hook announces a service, so it may have been in use since the last call.
        frontends = dict.fromkeys(self._service_frontends(), self._followed_us)
        for member in members.values():
            for port in member.ports:
                frontends |= dict.fromkeys(_at_addresses(self._published_at(), port.protocol, port.host_port), at_us)
        for frontend in self._frontends.keys() - frontends:
            self._past_frontends.append((frontend, (self._frontends[frontend], at_us)))
        self._frontends = {frontend: self._frontends.get(frontend, new_us) for frontend, new_us in frontends.items()}
        self._owners, self._followed_us = owners, at_us
        if len(self._attempts) + len(self._frontends) + len(self._past_frontends) > ENTRIES_MAX:
            raise OSError(f"the namespace has had more than {ENTRIES_MAX} attempts, services and published ports")

    def _service_frontends(self) -> set[Frontend]:
        catalog = self._network.catalog
        frontends: set[Frontend] = set()
        for service in catalog.services.values():
            if service.namespace == self.request.namespace and service.address:
                frontends.add(Frontend(service.address))
                for port in service.ports:
                    if port.node_port:
                        addresses = [*self._published_at(), *(node.address for node in catalog.nodes.values())]
                        frontends |= _at_addresses(addresses, port.protocol, port.node_port)
        return frontends

    def _published_at(self) -> list[str]:
        """Return the addresses at which workloads reach this node's ports."""
        if not self._node.is_on_loopback:
            return [self._node.address, self._node.private_address]
        return [str(IPv4Network(node.subnet)[GATEWAY_OFFSET]) for node in self._network.catalog.nodes.values()]

    def read(self) -> CaptureBatch:
        self._node = node = self._network.require_node()
        self.follow_workloads()
        at_us = self._followed_us
        since_us = self._covered_us or at_us
        records, is_drained = self._take_packets()
        last_us = records[-1][0] if records else since_us
        self._covered_us = at_us if is_drained else min(at_us, max(since_us, last_us))
        records, withheld = self._withhold_foreign(records)
        if self._ring.take_drops():
            self._note_overflow(self._read_us or at_us, now_us())
        self._read_us = at_us
        current = [(frontend, (began_us, at_us)) for frontend, began_us in self._frontends.items()]
        own_addresses = (node.address, node.private_address, node.gateway, str(node.subnet.network_address))
        return CaptureBatch(
            packets=msgspec.msgpack.encode(records),
            covers=(since_us, self._covered_us),
            now_us=at_us,
            clock_id=clock_id(),
            overflows=tuple(self._overflows),
            withheld=tuple(withheld.items()),
            attempts=tuple(self._attempts.values()),
            frontends=(*self._past_frontends, *current),
            node_addresses=tuple(filter(is_ipv4, own_addresses)),
            placements=tuple(islice(self._placements(), ENTRIES_MAX)),
        )

    def _placements(self) -> Iterator[tuple[str, str]]:
        prefix = f"{self.request.namespace}/"
        for job, endpoints in self._network.catalog.endpoints.items():
            if job.startswith(prefix):
                yield from ((endpoint.allocation, endpoint.node) for endpoint in endpoints.values())

    def _take_packets(self) -> tuple[list[Record], bool]:
        """Return as many packets as the limits allow, and whether those were all."""
        now_s = time.monotonic()
        earned_bytes = (now_s - self._allowance_s) * BYTES_PER_S_MAX
        self._allowance_bytes, self._allowance_s = min(BATCH_BYTES_MAX, self._allowance_bytes + earned_bytes), now_s
        is_own_veth = cache(self._is_own_veth)
        records: list[Record] = []
        for interface, at_us, is_sent, size_bytes, packet in self._ring.take():
            data = packet if self.request.has_payloads else without_payload(packet)
            if len(data) >= IP_HEADER_BYTES and is_own_veth(interface, data[SOURCE if is_sent else DESTINATION]):
                records.append((at_us, is_sent, size_bytes, data))
            self._allowance_bytes -= len(data) + PACKET_COST_BYTES
            if self._allowance_bytes <= 0:
                return records, False
        return records, True

    def _withhold_foreign(self, records: list[Record]) -> tuple[list[Record], dict[str, Interval]]:
        """Return the records that may leave the node, and the peers and times of the others."""
        self._foreign.follow_catalog(self._network.catalog)
        kept = []
        withheld: dict[str, Interval] = {}
        for record in records:
            at_us, is_sent, _, data = record
            if peer := self._foreign.find(peer_address(data, is_sent=is_sent), at_us):
                since_us, until_us = withheld.get(peer, (at_us, at_us))
                withheld[peer] = min(since_us, at_us), max(until_us, at_us)
            else:
                kept.append(record)
        return kept, withheld

    def _is_own_veth(self, interface: int, address: bytes) -> bool:
        """Return False for a forged source address, which the socket sees before the firewall drops the packet."""
        try:
            return socket.if_indextoname(interface) == self._bridge.veth_name(socket.inet_ntoa(address))
        except OSError:  # these are the last packets of a workload that has exited
            return True

    def _note_overflow(self, since_us: int, until_us: int) -> None:
        if self._overflows and (self._overflows[-1][1] >= since_us or len(self._overflows) >= OVERFLOWS_MAX):
            since_us, _ = self._overflows.pop()
        self._overflows.append((since_us, until_us))


def _at_addresses(addresses: list[str], protocol: str, port: int) -> set[Frontend]:
    return {Frontend(address, _PROTOCOLS[protocol], port) for address in addresses if is_ipv4(address)}
