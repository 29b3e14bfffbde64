"""A packet socket with a receive ring; see packet(7) and the kernel's ``networking/packet_mmap.rst``.

The socket sees a packet on the sender's veth before the firewall, and on the receiver's after it. It listens on all
interfaces and filters by address, because a workload sends its first packet right after its veth is created.

Unlike a socket's queue, a ring needs no system call per packet, and ``net.core.rmem_max`` does not limit its size in a
user namespace.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import socket
import struct
from collections.abc import Collection, Iterator
from ipaddress import IPv4Address
from typing import Final

from agents.capture.headers import DESTINATION, SOURCE

RING_BYTES: Final = 16 << 20
HEADER_FRAME_BYTES, PAYLOAD_FRAME_BYTES = 256, 2048
"""The kernel uses 80 bytes of a frame, and cuts the packet off at the frame's end."""
_BLOCK_BYTES: Final = 64 << 10
# From linux/if_packet.h, if_ether.h and filter.h.
_SOL_PACKET, _RX_RING, _STATISTICS, _VERSION, _TPACKET_V2 = 263, 5, 6, 10, 1
_SO_ATTACH_FILTER, _ALL_PROTOCOLS, _IPV4, _IS_FILLED = 26, 0x0003, 0x0800, 1
_LOAD, _JUMP, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x05, 0x15, 0x06
_PROTOCOL, _PACKET_TYPE = 0xFFFF_F000, 0xFFFF_F004
_STATUS: Final = struct.Struct("I")
_FRAME: Final = struct.Struct("=4xII2xHII12xi2xB")
"""Parts of ``tpacket2_hdr``, and of the ``sockaddr_ll`` after it."""


def probe_capture() -> str:
    """Return a problem if this process cannot capture packets, or "". Its socket has no protocol, and receives none."""
    try:
        socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM).close()
    except OSError as error:
        return f"experiments cannot record packets: {error.strerror}"
    return ""


class PacketRing:
    """Receive the packets from and to some local addresses. Raises OSError."""

    def __init__(self, frame_bytes: int) -> None:
        self._frame_bytes = frame_bytes
        self._offset = 0
        with contextlib.ExitStack() as stack:
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ALL_PROTOCOLS))
            stack.enter_context(self._socket)
            self.watch(())
            self._socket.setsockopt(_SOL_PACKET, _VERSION, _TPACKET_V2)
            # This also discards the packets that arrived before the filter.
            layout = struct.pack("4I", _BLOCK_BYTES, RING_BYTES // _BLOCK_BYTES, frame_bytes, RING_BYTES // frame_bytes)
            self._socket.setsockopt(_SOL_PACKET, _RX_RING, layout)
            self._ring = stack.enter_context(mmap.mmap(self._socket.fileno(), RING_BYTES))
            self.take_drops()
            self._resources = stack.pop_all()

    def watch(self, addresses: Collection[str]) -> None:
        """Replace the addresses. Raises OSError."""
        reject = (_RETURN, 0, 0, 0)
        # Classic BPF: the operation, how many instructions to skip if true and if false, and the operand.
        program = [
            (_LOAD, 0, 0, _PROTOCOL),
            (_JUMP_IF_EQUAL, 1, 0, _IPV4),
            reject,
            (_LOAD, 0, 0, _PACKET_TYPE),
            (_JUMP_IF_EQUAL, 0, 2, socket.PACKET_OUTGOING),
            (_LOAD, 0, 0, DESTINATION.start),
            (_JUMP, 0, 0, 1),
            (_LOAD, 0, 0, SOURCE.start),
        ]
        for address in addresses:
            program += [(_JUMP_IF_EQUAL, 0, 1, int(IPv4Address(address))), (_RETURN, 0, 0, self._frame_bytes)]
        program.append(reject)
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
        pointer = struct.pack("HP", len(program), ctypes.addressof(code))
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, pointer)

    def take(self) -> Iterator[tuple[int, int, bool, int, bytes]]:
        """Remove and yield the waiting packets, each as its interface's index and the fields of a `Record`."""
        ring = self._ring
        while _STATUS.unpack_from(ring, self._offset)[0] & _IS_FILLED:
            frame = self._offset
            size, kept, start, seconds, nanoseconds, interface, direction = _FRAME.unpack_from(ring, frame)
            data = ring[frame + start : frame + start + kept]
            ring[frame : frame + _STATUS.size] = b"\0\0\0\0"  # returns the frame to the kernel
            self._offset = (frame + self._frame_bytes) % RING_BYTES
            yield interface, seconds * 1_000_000 + nanoseconds // 1000, direction != socket.PACKET_OUTGOING, size, data

    def take_drops(self) -> int:
        """Return how many packets have found the ring full since the last call."""
        _, drops = struct.unpack("II", self._socket.getsockopt(_SOL_PACKET, _STATISTICS, 8))
        return int(drops)

    def close(self) -> None:
        """Free the ring."""
        self._resources.close()
