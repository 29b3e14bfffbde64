"""Measure the CPU time and memory of reading and matching a capture of a million TCP segments."""

from __future__ import annotations

import resource
import socket
import struct
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from chaos.trace.packets.headers import ACK
from chaos.trace.packets.matching import match
from chaos.trace.packets.model import Address, Capture, CaptureInfo, Sighting
from chaos.trace.packets.pcapng import read_capture, write_capture

PACKETS = 1_000_000
CONNECTIONS = 100
PAYLOAD_BYTES = 60
INTERVAL_US = 100
CLIENT, SERVER, SERVICE = "10.1.0.2", "10.1.0.3", "10.2.0.1"


def sightings() -> Iterator[Sighting]:
    """Yield segments that go through a service's address. About 1 % are lost."""
    for number in range(PACKETS):
        turn, connection = divmod(number, CONNECTIONS)
        tcp = struct.pack("!HHIIBB6x", 40_000 + connection, 80, turn * PAYLOAD_BYTES, number, 5 << 4, ACK)
        size_bytes = 40 + PAYLOAD_BYTES
        ip = struct.pack("!BxHH3xB2x", 0x45, size_bytes, turn, socket.IPPROTO_TCP) + socket.inet_aton(CLIENT)
        yield Sighting(number * INTERVAL_US, "client", True, ip + socket.inet_aton(SERVICE) + tcp, size_bytes)
        if number % 101:
            yield Sighting(number * INTERVAL_US + 20, "server", False, ip + socket.inet_aton(SERVER) + tcp, size_bytes)


def main() -> None:
    """Print the figures."""
    end_us = PACKETS * INTERVAL_US
    info = CaptureInfo(0, end_us, (Address("client", CLIENT, 0, end_us), Address("server", SERVER, 0, end_us)))
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "traffic.pcapng"
        write_capture(path, Capture(info, sightings()))
        began_s = time.process_time()
        traffic = match(read_capture(path))
        cpu_s = time.process_time() - began_s
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    print(f"{cpu_s:.1f} s of CPU, {peak_mib} MiB, {dict(Counter(packet.fate for packet in traffic.packets))}")


if __name__ == "__main__":
    main()
