"""Test the path to other nodes, for ``skerry doctor``.

The node pings a peer's gateway address through the tunnel, with a small packet and with one of the workloads' MTU. The
peer's kernel answers, so its agent takes no part.

That alone would miss a path whose MTU is too small, because the kernel lets routers fragment the tunnel's outer packets
whatever the inner ones say. Each size is therefore also sent in an outer packet that is built here and must not be
fragmented. Pinging the peer's own address was rejected, because many firewalls allow nothing but the tunnel's port.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Network
from typing import Final

from agents.network.routing import hardware_address
from agents.network.ruleset import TUNNEL_PRIORITY, Node
from agents.sandboxer.linux.network import GATEWAY_OFFSET
from scheduler.model.agent_protocol import PROBE_MS, PROBE_PEERS_MAX, ProbeReply, ProbeRequest
from scheduler.model.networking.network import NodeSubnet, PeerPath

SMALL_BYTES: Final = 68
"""Every IPv4 link carries a packet of this size (RFC 791)."""
TRIES: Final = 3
REPLY_S_MIN, REPLY_S_MAX = 0.05, 0.4
_IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE = 10, 3
"""Set "don't fragment", and ignore the path MTU that the kernel has learned. See ip(7)."""
_IP_HEADER_BYTES: Final = 20
_ECHO_REQUEST, _ECHO_REPLY = b"\x08\0", b"\0\0"
_ECHO_ID: Final = slice(4, 12)
"""An echo's identifier, its sequence number and the start of its data."""

Send = Callable[[bytes], object]


async def probe_peers(request: ProbeRequest, node: Node, mtu: int, nodes: Mapping[str, NodeSubnet]) -> ProbeReply:
    """Test the requested peers in parallel. Only the catalog's `nodes` get packets."""
    loop, threads = asyncio.get_running_loop(), ThreadPoolExecutor(PROBE_PEERS_MAX, "probe")
    try:
        paths = await asyncio.gather(
            *(loop.run_in_executor(threads, _probe, node, mtu, name, nodes.get(name)) for name in request.peers)
        )
    finally:
        threads.shutdown(wait=False)
    return ProbeReply(request.id, mtu, tuple(paths))


def _probe(node: Node, mtu: int, name: str, peer: NodeSubnet | None) -> PeerPath:
    if peer is None:
        return PeerPath(name, "untested", why="the peer is not in this node's catalog")
    try:
        with (
            socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_ICMP) as icmp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
        ):
            return _Pinger(node, peer, icmp, udp).measure(mtu)
    except OSError as error:
        return PeerPath(name, "untested", why=f"cannot send pings: {error.strerror or error}")


def largest_passing(passes: Callable[[int], bool], failing: int, deadline_s: float) -> int:
    """Return the largest size below `failing` that passes, or the largest found by the monotonic `deadline_s`."""
    passing = SMALL_BYTES
    while failing - passing > 1 and time.monotonic() < deadline_s:
        size = (passing + failing) // 2
        if passes(size):
            passing = size
        else:
            failing = size
    return passing


class _Pinger:
    """Pings one peer. Every call blocks. Sizes refer to the inner IP packet."""

    def __init__(self, node: Node, peer: NodeSubnet, icmp: socket.socket, udp: socket.socket) -> None:
        self._node, self._peer, self._icmp, self._udp = node, peer, icmp, udp
        self._target = str(IPv4Network(peer.subnet)[GATEWAY_OFFSET])
        self._identifier = os.urandom(2)
        """All pings share it, so that a stateful firewall also expects the replies to pings that bypass it."""
        self._reply_s = REPLY_S_MAX
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, TUNNEL_PRIORITY)  # or the node's rules drop its packets
        for probe_socket in (icmp, udp):
            probe_socket.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
            probe_socket.settimeout(REPLY_S_MAX)

    def measure(self, mtu: int) -> PeerPath:
        """Return whether the peer is reachable, and the largest packet that reaches it. Takes at most `PROBE_MS`."""
        name, began_s = self._peer.node, time.monotonic()
        deadline_s = began_s + PROBE_MS / 1000 - 2 * TRIES * REPLY_S_MAX  # the last size may take that long
        try:
            self._icmp.connect((self._target, 0))
        except OSError:
            return PeerPath(name, "unreachable", why="no route")
        if self._icmp.getsockname()[0] == self._target:
            return PeerPath(name, "local")
        if not self._ping(SMALL_BYTES, self._icmp.send):
            return PeerPath(name, "unreachable", why="no reply")
        self._reply_s = min(REPLY_S_MAX, REPLY_S_MIN + 2 * (time.monotonic() - began_s))
        with contextlib.suppress(OSError):  # behind NAT, the machine does not have the node's address
            self._udp.bind((self._node.address, 0))
        if not self._ping(SMALL_BYTES, self._send_whole):
            return PeerPath(name, "untested", why="only some small pings were answered")
        arrives = self._ping(mtu, self._icmp.send)
        if arrives and self._ping(mtu, self._send_whole):
            return PeerPath(name, "ok", mtu)
        largest = largest_passing(self._passes_whole, mtu + 1, deadline_s)
        if largest == mtu:  # the earlier pings were lost for another reason
            return PeerPath(name, "ok", mtu)
        return PeerPath(name, "fragmented" if arrives else "too-large", largest)

    def _passes_whole(self, size: int) -> bool:
        return self._ping(size, self._send_whole) and self._ping(size, self._icmp.send)

    def _ping(self, size: int, send: Send) -> bool:
        echo = _ECHO_REQUEST + bytes(2) + self._identifier + os.urandom(6)
        echo = with_checksum(echo.ljust(size - _IP_HEADER_BYTES, b"\0"), offset=2)
        for _ in range(TRIES):
            with contextlib.suppress(OSError):  # a timeout, an ICMP error, or a packet that is too large to send
                send(echo)
                if self._receive_reply(echo):
                    return True
        return False

    def _receive_reply(self, echo: bytes) -> bool:
        deadline_s = time.monotonic() + self._reply_s
        while (left_s := deadline_s - time.monotonic()) > 0:
            self._icmp.settimeout(left_s)
            reply = self._icmp.recv(SMALL_BYTES)[_IP_HEADER_BYTES:]
            if reply.startswith(_ECHO_REPLY) and reply[_ECHO_ID] == echo[_ECHO_ID]:
                return True
        return False

    def _send_whole(self, echo: bytes) -> None:
        """Send an echo as the tunnel would (RFC 7348, section 5), but forbid fragmenting the outer packet."""
        node, peer = self._node, self._peer
        vxlan = struct.pack("!B3xI", 0x08, node.vni << 8)
        ethernet = hardware_address(peer.address) + hardware_address(node.address) + b"\x08\0"
        ip = struct.pack("!BxH4xBB2x", 0x45, _IP_HEADER_BYTES + len(echo), 64, socket.IPPROTO_ICMP)
        ip += socket.inet_aton(self._icmp.getsockname()[0]) + socket.inet_aton(self._target)
        packet = vxlan + ethernet + with_checksum(ip, offset=10) + echo
        self._udp.sendto(packet, (peer.address, node.network.vxlan_port))


def with_checksum(data: bytes, offset: int) -> bytes:
    """Put the Internet checksum (RFC 1071) into the two zero bytes at `offset`."""
    # 2**16 is 1 modulo 0xFFFF, so the remainder of the whole number is the ones' complement sum of its words.
    checksum = -int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF
    return data[:offset] + checksum.to_bytes(2) + data[offset + 2 :]
