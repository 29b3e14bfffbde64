"""Tell whether a workload has opened a port. That is the only sign of life of one without a health check.

The files are described in proc_pid_net(5), and show the network namespace of the process.
"""

from __future__ import annotations

from typing import Final

_TCP_LISTEN, _UDP_UNCONNECTED = b"0A", b"07"
_FIRST_EPHEMERAL_PORT: Final = 32768
_FIRST_ROW_BYTES: Final = 260
"""Listening sockets come first. A longer read would make the kernel walk the connections of the whole machine."""
_PAGE_BYTES: Final = 4096


def is_listening(pid: int) -> bool:
    """Return whether the process's network namespace has a TCP listener, or a UDP socket on a fixed port."""
    for family in ("", "6"):
        in_use = [row[0][:3] for row in _rows(pid, f"sockstat{family}", _PAGE_BYTES) if row[2:3] != [b"0"]]
        if b"TCP" in in_use and any(row[3:4] == [_TCP_LISTEN] for row in _rows(pid, f"tcp{family}", _FIRST_ROW_BYTES)):
            return True
        for row in _rows(pid, f"udp{family}", _PAGE_BYTES) if b"UDP" in in_use else ():
            if row[3:4] == [_UDP_UNCONNECTED] and int(row[1].partition(b":")[2], 16) < _FIRST_EPHEMERAL_PORT:
                return True
    return False


def _rows(pid: int, table: str, size: int) -> list[list[bytes]]:
    try:
        with open(f"/proc/{pid}/net/{table}", "rb", buffering=0) as file:
            return [line.split() for line in file.read(size).splitlines() if line.strip()]
    except OSError:  # the process has exited, or the kernel has no IPv6
        return []
