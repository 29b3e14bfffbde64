"""The wire protocol between the agent and the sandboxer: JSON over a SOCK_SEQPACKET Unix socket.

A request is ``{"op": NAME, "id": N, …}``. Its response is ``{"re": N, "ok": true, …}`` or ``{"re": N, "ok": false,
"code", "message", "hint", "retryable"}``. After its hello, every client also receives events: ``{"ev": NAME,
"sequence": N, "record": {…}}``. Any message may carry the trace clocks ``lc`` and ``hlc``. A message larger than
`INLINE_BYTES_MAX` is sent as ``{"memfd": SIZE}`` plus a memfd that holds the JSON. Other descriptors that travel with
a message appear in its field ``fds``.

`messages` defines the requests, and the contents of the responses and events.
"""

from __future__ import annotations

import json
import os
import socket
from array import array
from collections.abc import Sequence
from typing import Any, Final

from cluster.compatibility import AGENT_PROTOCOL
from cluster.runtime import linux_fds

PROTOCOL_VERSION: Final = AGENT_PROTOCOL
IDENTITY_NAME: Final = "agent.json"
"""Written by the agent. Its format is that of the whole directory."""
SOCKET_NAME: Final = "sandboxer.sock"
LOCK_NAME: Final = "sandboxer.lock"
LOG_NAME: Final = "sandboxer.log"
JOURNAL_NAME: Final = "sandboxer.journal"
OUTPUT_DIRECTORY: Final = "allocations"
MAIN: Final = ".main"
"""The name of a pod's main container. It is fixed, so that logs and exec find it without knowing the job."""

INLINE_BYTES_MAX: Final = 64 << 10
"""Largest JSON sent inside a datagram."""
MEMFD_BYTES_MAX: Final = 32 << 20
"""Largest JSON sent by memfd. Larger messages are rejected."""
PATH_BYTES_MAX: Final = 100
"""Longest socket path bound directly; a longer one goes through /proc/self/fd."""

Json = dict[str, Any]


class ProtocolError(Exception):
    """The peer violated the protocol. Close the connection."""


def join_name(allocation: str, container: str) -> str:
    """Return the sandboxer's name for a container, such as ``default/web.0/migrate``."""
    return f"{allocation}/{container}"


def split_name(name: str) -> tuple[str, str]:
    """Return (allocation, container) for a name in the sandboxer. The container is "" for the attempt itself."""
    allocation, _, container = name.rpartition("/")
    return (allocation, container) if "/" in allocation else (name, "")


def directory_name(allocation: str, epoch: int) -> str:
    """Name of an attempt's cgroups and output directory: ``default_web.0@17``."""
    return f"{allocation.replace('/', '_')}@{epoch}"


def encode(message: Json) -> bytes:
    """Compact JSON of a message."""
    return json.dumps(message, separators=(",", ":"), ensure_ascii=False).encode()


def decode(data: bytes) -> Json:
    """Inverse of `encode`.

    Raises:
        ProtocolError: not a JSON object.
    """
    try:
        value = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"not JSON: {error}") from error
    if not isinstance(value, dict):
        raise ProtocolError("not a JSON object")
    return value


def send(sock: socket.socket, data: bytes, fds: Sequence[int] = ()) -> None:
    """Send one encoded message and copies of `fds`. A large message goes through a memfd.

    Raises:
        BlockingIOError: The socket buffer is full. Nothing was sent.
        ProtocolError: The message is larger than `MEMFD_BYTES_MAX`.
        OSError: The connection is closed.
    """
    if len(data) <= INLINE_BYTES_MAX:
        sock.sendmsg(
            [data], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", fds))] if fds else [], socket.MSG_NOSIGNAL
        )
        return
    if len(data) > MEMFD_BYTES_MAX:
        raise ProtocolError(f"a message of {len(data)} bytes; at most {MEMFD_BYTES_MAX} are sent")
    fd = linux_fds.memfd_create("skerry-message", linux_fds.MFD_CLOEXEC)
    try:
        view = memoryview(data)
        while view:
            view = view[os.write(fd, view) :]
        socket.send_fds(sock, [encode({"memfd": len(data)})], [fd, *fds], socket.MSG_NOSIGNAL)
    finally:
        os.close(fd)


def receive(sock: socket.socket) -> Json | None:
    """Receive one message, or return None at EOF. The caller closes the descriptors in its field ``fds``, if any.

    Raises:
        BlockingIOError: No message is available.
        ProtocolError: The message is malformed.
        OSError: The connection is broken.
    """
    data, fds, flags, _ = socket.recv_fds(sock, INLINE_BYTES_MAX, 4, socket.MSG_CMSG_CLOEXEC)
    try:
        if not data:
            return None
        if flags & socket.MSG_TRUNC:
            raise ProtocolError(f"a datagram above {INLINE_BYTES_MAX} bytes")
        message = decode(data)
        own = int("memfd" in message)
        if own:
            if not fds:
                raise ProtocolError("a memfd message without a descriptor")
            message = decode(_read_memfd(fds[0], message["memfd"]))
        message.pop("fds", None)
        if fds[own:]:
            message["fds"], fds = fds[own:], fds[:own]
        return message
    finally:
        for fd in fds:
            os.close(fd)


def _read_memfd(fd: int, size: object) -> bytes:
    if not isinstance(size, int) or not 0 < size <= MEMFD_BYTES_MAX:
        raise ProtocolError(f"a memfd message of {size!r} bytes")
    parts: list[bytes] = []
    offset = 0
    while offset < size:
        part = os.pread(fd, size - offset, offset)
        if not part:
            raise ProtocolError("a memfd message shorter than its declared size")
        parts.append(part)
        offset += len(part)
    return b"".join(parts)


def socket_path(directory: str, directory_fd: int) -> str:
    """Return a path to the socket in `directory` that is short enough for a Unix socket address."""
    path = os.path.join(directory, SOCKET_NAME)
    return path if len(os.fsencode(path)) <= PATH_BYTES_MAX else f"/proc/self/fd/{directory_fd}/{SOCKET_NAME}"
