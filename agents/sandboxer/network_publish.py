"""Publish workload ports on the node, through a userspace TCP proxy.

The sandboxer binds each port itself, so that a port conflict fails the start. It passes the listening sockets to one
unprivileged helper process, `Forwarder`. If the helper dies, it is restarted with the same sockets: open connections
break, but new ones are not refused. The helper dies with the sandboxer, so ports are not served until the next one
starts.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import socket
from dataclasses import dataclass
from typing import Any, Final

from agents.sandboxer import capabilities, linux, network_forward
from agents.sandboxer.loop import Loop

BACKLOG: Final = 512
RESTART_S: Final = 0.05
SEND_TIMEOUT_S: Final = 1.0
HELPER_NAME: Final = "skerry-forward"


@dataclass(slots=True)
class _Published:
    address: str
    listeners: list[tuple[socket.socket, int]]
    """(listening socket, workload port)"""


class PortPublisher:
    """Own a node's listening sockets and supervise the forwarder process."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._published: dict[str, _Published] = {}
        self._control: socket.socket | None = None
        self.pid = 0
        """PID of the forwarder, or 0 if it is not running."""

    def publish(self, name: str, address: str, ports: tuple[tuple[int, int], ...]) -> None:
        """Forward each (host port, workload port) to `address`. On OSError, none of the ports stays bound."""
        if not ports:
            return
        listeners: list[tuple[socket.socket, int]] = []
        try:
            for host, workload_port in ports:
                listeners.append((_listen(host), workload_port))
        except OSError:
            _close_listeners(listeners)
            raise
        self._published[name] = _Published(address, listeners)
        if self._control is None:
            self._start_helper()
        else:
            self._send_listeners(name)

    def unpublish(self, name: str) -> None:
        """Stop listening for attempt `name`, and close its connections."""
        published = self._published.pop(name, None)
        if published is not None:
            _close_listeners(published.listeners)
            self._send({"withdraw": name}, [])

    def close(self) -> None:
        """Unpublish all ports and stop the forwarder."""
        for name in list(self._published):
            self.unpublish(name)
        self._stop_helper()

    def _start_helper(self) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.settimeout(SEND_TIMEOUT_S)
        parent = os.getpid()
        self.pid = os.fork()
        if self.pid == 0:
            _helper_main(theirs, parent)
        theirs.close()
        self._control = ours
        self._loop.add_reader(ours.fileno(), self._helper_gone)
        for name in list(self._published):
            self._send_listeners(name)

    def _send_listeners(self, name: str) -> None:
        published = self._published[name]
        message: dict[str, Any] = {
            "publish": name,
            "address": published.address,
            "ports": [port for _, port in published.listeners],
        }
        self._send(message, [listener.fileno() for listener, _ in published.listeners])

    def _send(self, message: dict[str, Any], descriptors: list[int]) -> None:
        if self._control is None:
            return
        try:
            socket.send_fds(self._control, [json.dumps(message).encode()], descriptors)
        except OSError:
            self._helper_gone()

    def _helper_gone(self) -> None:
        """Schedule a restart. The forwarder never writes, so a readable control socket means that it exited."""
        self._stop_helper()
        self._loop.call_later(RESTART_S, self._restart)

    def _restart(self) -> None:
        if self._control is None and self._published:
            self._start_helper()

    def _stop_helper(self) -> None:
        if self._control is None:
            return
        self._loop.remove(self._control.fileno())
        self._control.close()
        self._control = None
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)  # safe: an unreaped child's PID cannot be reused
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)
        self.pid = 0


def _listen(port: int) -> socket.socket:
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("0.0.0.0", port))  # noqa: S104 - publishing is what this is for
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        reason = "already in use" if error.errno == errno.EADDRINUSE else str(error.strerror)
        raise OSError(error.errno, f"port {port} of this node: {reason}") from error
    return listener


def _close_listeners(listeners: list[tuple[socket.socket, int]]) -> None:
    for listener, _ in listeners:
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        listener.close()


def _helper_main(control: socket.socket, parent: int) -> None:
    """Run as the forwarder process, after dropping the sandboxer's signal handlers, fds and privileges."""
    try:
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD):
            signal.signal(number, signal.SIG_DFL)
        linux.prctl(linux.PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(0)
        linux.set_name(HELPER_NAME)
        for entry in os.listdir("/proc/self/fd"):
            if int(entry) > 2 and int(entry) != control.fileno():
                with contextlib.suppress(OSError):
                    os.close(int(entry))
        capabilities.drop_capabilities()
        linux.prctl(linux.PR_SET_NO_NEW_PRIVS, 1)
        network_forward.run(control)
    finally:
        os._exit(0)
