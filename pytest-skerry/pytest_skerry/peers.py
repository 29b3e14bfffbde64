"""Find the user at the other end of a loopback TCP connection, with Linux's sock_diag(7) or else with lsof."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import socket
import struct
import subprocess
import threading
from collections.abc import Callable

from pytest_skerry.command import SkerryError

Endpoint = tuple[str, int]
OwnerLookup = Callable[[Endpoint, Endpoint], int | None]
"""Returns the UID of the TCP socket with this local and remote endpoint, or None if it is closed or not visible."""

LSOF_TIMEOUT_S = 10.0
_MAPPED_ADDRESS = re.compile(r"\[::(?:ffff:)?([0-9]+(?:\.[0-9]+){3})\]")
"""How lsof may print the IPv4 address of a dual-stack socket."""

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ANY = 0xFFFFFFFF
_HEADER = struct.Struct("=IHH8x")
"""The length, type and flags of a netlink message."""
_REQUEST = struct.Struct("=BB2xI36s4xII")
"""``inet_diag_req_v2``: the family, protocol, states, endpoints and cookie."""
_ENDPOINTS = struct.Struct("!HH16s16s")
_RESPONSE = struct.Struct("=6x2s56xII")
"""The remote port, UID and inode in ``inet_diag_msg``."""


def choose_lookup() -> OwnerLookup:
    """Return the first lookup that identifies a connection of this process. Raises SkerryError."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        for lookup in (_ask_kernel, _Lsof().owner_of):
            if lookup(client.getsockname(), server.getsockname()) == os.geteuid():
                return lookup
    raise SkerryError(
        "cannot open a local address: neither sock_diag nor lsof can tell which user connects to it\n"
        "hint: install lsof; if it is installed, check that `lsof -iTCP` lists your connections"
    )


def _ask_kernel(local: Endpoint, remote: Endpoint) -> int | None:
    if not hasattr(socket, "AF_NETLINK"):
        return None
    endpoints = _ENDPOINTS.pack(local[1], remote[1], socket.inet_aton(local[0]), socket.inet_aton(remote[0]))
    request = _REQUEST.pack(socket.AF_INET, socket.IPPROTO_TCP, _ANY, endpoints, _ANY, _ANY)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + request)
            response = kernel.recv(4096, socket.MSG_DONTWAIT)
    except OSError:
        return None
    if _HEADER.unpack_from(response)[1] != _SOCK_DIAG_BY_FAMILY:
        return None
    remote_port, uid, inode = _RESPONSE.unpack_from(response, _HEADER.size)
    is_other_socket = int.from_bytes(remote_port) != remote[1]  # the kernel falls back to a listener on that port
    is_closed = not inode and not uid  # it then reports the UID 0, whoever owned it
    return None if is_other_socket or is_closed else int(uid)


class _Lsof:
    """Recognises only this user's sockets. lsof is slow, so the lookups that wait for it share its next run."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._runs_started = 0
        self._connections: set[str] = set()

    def owner_of(self, local: Endpoint, remote: Endpoint) -> int | None:
        runs_before = self._runs_started  # these may have begun before the connection existed
        with self._lock:
            if self._runs_started == runs_before:
                self._runs_started += 1
                self._connections = _own_connections()
            # The direction matters: the relay's accepted socket has the same endpoints, whoever has connected.
            is_own = f"{local[0]}:{local[1]}->{remote[0]}:{remote[1]}" in self._connections
        return os.geteuid() if is_own else None


def _own_connections() -> set[str]:
    """Return this user's TCP sockets as ``LOCAL->REMOTE``, or none if lsof fails."""
    program = shutil.which("lsof") or "/usr/sbin/lsof"  # its place on macOS, which a short PATH omits
    # -b avoids calls that hang on a dead network mount. -a requires all of the filters.
    arguments = [program, "-b", "-w", "-n", "-P", "-Fn", "-a", "-iTCP", "-u", str(os.geteuid())]
    if os.geteuid() == 0:
        # lsof knows who holds a socket, not who opened it, and any user can pass one to a setuid program such as su.
        arguments += ["-g", str(os.getpgrp())]
    output = b""
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        output = subprocess.run(  # noqa: S603
            arguments, stdin=subprocess.DEVNULL, capture_output=True, timeout=LSOF_TIMEOUT_S, check=False
        ).stdout
    lines = output.decode(errors="replace").splitlines()
    return {_MAPPED_ADDRESS.sub(r"\1", line[1:]) for line in lines if line.startswith("n")}
