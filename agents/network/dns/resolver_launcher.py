"""Start the node's DNS server as a detached process, or adopt the one that an earlier agent started.

The server inherits a lock on its record in `firewall.STATE_DIRECTORY`. The lock thus says whether it is alive, and the
PID in a locked record cannot belong to another process. The record has a line of settings, and then one with the PID.
The shell that starts the server writes that one, so it is there even if the agent is killed in between.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from agents.network.dns.resolv_conf import ResolvConf
from agents.sandboxer.linux import firewall

DNS_PORT: Final = 1023
"""Port 53 is translated to this one, so that a resolver on the host can keep listening on all addresses."""
HOST_RESOLV_CONF: Final = Path("/etc/resolv.conf")


class ResolverOptions(Struct, frozen=True, kw_only=True):
    """A server's settings. One with other settings is replaced."""

    gateway: str
    subnet: str
    catalog_file: str
    workloads_file: str
    upstream: tuple[str, ...]
    """The name servers to forward to. Empty means the host's."""
    version: str
    """Skerry's version, because the files' format may change with it."""
    lookups_socket: str = ""
    """See `agents.network.dns.lookups`. It is "" if the agent subscribes to everything anyway."""


class _Record(Struct, frozen=True):
    port: int
    options: ResolverOptions


def ensure_resolver(bridge: str, options: ResolverOptions) -> int:
    """Make sure that a server with these options runs, and return its port. Blocks briefly. Raises OSError.

    The sockets are bound here, so queries wait in the kernel while the server starts.
    """
    path = Path(firewall.state_path(bridge, firewall.RESOLVER))
    if firewall.resolver_pid(bridge):
        with contextlib.suppress(msgspec.MsgspecError):
            running = msgspec.json.decode(path.read_bytes().splitlines()[0], type=_Record)
            if running.options == options:
                return running.port
    firewall.stop_resolver(bridge)  # it also removes the record, so nobody holds the new one's lock
    try:
        tcp, udp = listen(options.gateway, DNS_PORT)
    except OSError:
        tcp, udp = listen(options.gateway, 0)
    with tcp, udp, path.open("wb") as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        port: int = tcp.getsockname()[1]
        record.write(msgspec.json.encode(_Record(port, options)) + b"\n")
        record.flush()
        _spawn(bridge, options, (tcp.fileno(), udp.fileno()), record.fileno())
    return port


def _spawn(bridge: str, options: ResolverOptions, sockets: tuple[int, int], record_fd: int) -> None:
    command = [sys.executable, "-P", "-m", "agents.network.dns.resolver", msgspec.json.encode(options).decode()]
    log = Path(firewall.state_path(bridge, firewall.RESOLVER_LOG))
    root = Path(__file__).resolve().parents[3]
    with log.open("wb") as errors:  # the shell exits at once, so the server is no child of the agent
        started = subprocess.run(  # noqa: S603 - our own module
            ["/bin/sh", "-c", '"$@" >&2 & echo $!', "sh", *command, *map(str, sockets)],
            stdin=subprocess.DEVNULL,
            stdout=record_fd,
            stderr=errors,
            pass_fds=(*sockets, record_fd),
            env={"PATH": os.defpath, "PYTHONPATH": str(root)},
            cwd="/",
            start_new_session=True,
            check=False,
        )
    if started.returncode:
        raise OSError(f"cannot start the DNS server; see {log}")


def listen(address: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a listening TCP socket and a UDP socket with the same port. 0 picks a free one. Raises OSError."""
    with contextlib.ExitStack() as stack:
        tcp = stack.enter_context(socket.create_server((address, port)))
        udp = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp.bind((address, tcp.getsockname()[1]))
        stack.pop_all()
    return tcp, udp


def host_resolvers() -> ResolvConf:
    """Return the host's current resolver settings."""
    try:
        return ResolvConf.parse(HOST_RESOLV_CONF.read_text(errors="replace"))
    except OSError:
        return ResolvConf()
