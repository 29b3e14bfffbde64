"""Find the user at the other end of a loopback TCP connection, with Linux's sock_diag(7)."""

from __future__ import annotations

import socket
import struct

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


def owner_of(local: tuple[str, int], remote: tuple[str, int] = ("0.0.0.0", 0)) -> int | None:  # noqa: S104
    """Return the UID of the TCP socket with these endpoints. Without `remote`, it is a listening socket.

    Returns None if the socket has been closed, or if the platform cannot tell.
    """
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
