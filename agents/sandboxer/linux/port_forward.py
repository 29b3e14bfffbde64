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
import resource
import select
import signal
import socket
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

from agents.sandboxer.linux import syscalls
from agents.sandboxer.loop import Loop

CONNECTIONS_MAX: Final = 8192
"""Limit across all workloads. One workload may use at most as many as remain free, so a flood on one port cannot starve
the others.
"""
CHUNK_BYTES: Final = 64 << 10
MESSAGE_BYTES_MAX: Final = 64 << 10
DESCRIPTORS_MAX: Final = 64

BACKLOG: Final = 512
RESTART_S: Final = 0.05
SEND_TIMEOUT_S: Final = 1.0
HELPER_NAME: Final = "skerry-forward"


@dataclass(slots=True)
class Endpoint:
    """One side of a forwarded connection. `pending` is data waiting to be written to it."""

    sock: socket.socket
    name: str
    other: Endpoint | None = None
    pending: bytearray = field(default_factory=bytearray)
    connecting: bool = False
    eof_received: bool = False
    """Whether EOF was received from this side."""
    eof_sent: bool = False
    """Whether EOF was sent to this side."""
    hung_up: bool = False
    """Whether epoll reported EPOLLHUP. That repeats on every poll, so an idle socket must be unregistered."""
    watched: bool = False


class Forwarder:
    """Copy bytes between published ports and workloads. A workload sees the node as its client.

    Each direction has one buffer, and its source is not read until the buffer is empty, which gives backpressure.
    Half-closes are forwarded.
    """

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._epoll = select.epoll()
        self._epoll.register(control.fileno(), select.EPOLLIN)
        self._listeners: dict[int, tuple[socket.socket, str, tuple[str, int]]] = {}
        self._ends: dict[int, Endpoint] = {}
        self._socket_counts: Counter[str] = Counter()
        """Number of open sockets per workload."""
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._ends_max = min(2 * CONNECTIONS_MAX, files * 3 // 4)  # the rest is for listeners

    def run(self) -> None:
        """Run until the sandboxer closes the control socket."""
        while True:
            for fd, mask in self._epoll.poll():
                if fd == self._control.fileno():
                    if not self._read_control():
                        return
                elif fd in self._listeners:
                    self._accept(fd)
                elif fd in self._ends:
                    self._transfer(self._ends[fd], mask)

    def _read_control(self) -> bool:
        data, descriptors, _, _ = socket.recv_fds(self._control, MESSAGE_BYTES_MAX, DESCRIPTORS_MAX)
        if not data:
            return False
        message = json.loads(data)
        if "publish" in message:
            for descriptor, port in zip(descriptors, message["ports"], strict=True):
                listener = socket.socket(fileno=descriptor)
                self._listeners[descriptor] = (listener, message["publish"], (message["address"], port))
                self._epoll.register(descriptor, select.EPOLLIN)
        else:
            self._unpublish(message["withdraw"])
        return True

    def _unpublish(self, name: str) -> None:
        for fd, (listener, owner, _) in list(self._listeners.items()):
            if owner == name:
                self._epoll.unregister(fd)
                del self._listeners[fd]
                listener.close()
        for end in list(self._ends.values()):
            if end.name == name:
                self._drop(end)

    def _accept(self, fd: int) -> None:
        listener, name, target = self._listeners[fd]
        try:
            client, _ = listener.accept()
        except OSError:
            return
        if self._socket_counts[name] >= self._ends_max - len(self._ends):
            client.close()
            return
        server = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        for sock in (client, server):
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client_end, server_end = Endpoint(client, name), Endpoint(server, name, connecting=True)
        client_end.other, server_end.other = server_end, client_end
        for end in (client_end, server_end):
            self._ends[end.sock.fileno()] = end
        self._socket_counts[name] += 2
        if server.connect_ex(target) not in (0, errno.EINPROGRESS):
            self._drop(client_end)
            return
        self._update_epoll(client_end)
        self._update_epoll(server_end)

    def _transfer(self, end: Endpoint, mask: int) -> None:
        other = end.other
        assert other is not None, "ends come in pairs"
        try:
            if end.connecting and mask & (select.EPOLLOUT | select.EPOLLERR | select.EPOLLHUP):
                failed = end.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if failed:
                    raise OSError(failed, "connecting")
                end.connecting = False
            if mask & select.EPOLLERR and not mask & select.EPOLLIN:
                raise ConnectionResetError
            end.hung_up = bool(mask & select.EPOLLHUP)  # unread data may remain
            if mask & select.EPOLLIN and not other.pending and not end.eof_received:
                data = end.sock.recv(CHUNK_BYTES)
                end.eof_received = not data
                other.pending += data
            self._flush(end)
            self._flush(other)
        except BlockingIOError:
            pass
        except OSError:
            self._drop(end)
            return
        if end.eof_sent and other.eof_sent:
            self._drop(end)
            return
        self._update_epoll(end)
        self._update_epoll(other)

    def _flush(self, end: Endpoint) -> None:
        """Write the data pending for `end`, then forward EOF if the other side has sent it."""
        if end.connecting:
            return
        if end.pending:
            try:
                sent = end.sock.send(end.pending)
            except BlockingIOError:
                return
            del end.pending[:sent]
        assert end.other is not None, "ends come in pairs"
        if not end.pending and end.other.eof_received and not end.eof_sent:
            end.eof_sent = True
            with contextlib.suppress(OSError):
                end.sock.shutdown(socket.SHUT_WR)

    def _update_epoll(self, end: Endpoint) -> None:
        assert end.other is not None, "ends come in pairs"
        mask = select.EPOLLOUT if end.connecting or end.pending else 0
        if not end.connecting and not end.eof_received and not end.other.pending:
            mask |= select.EPOLLIN
        watched, end.watched = end.watched, bool(mask) or not end.hung_up
        if watched and end.watched:
            self._epoll.modify(end.sock.fileno(), mask)
        elif end.watched:
            self._epoll.register(end.sock.fileno(), mask)
        elif watched:
            self._epoll.unregister(end.sock.fileno())

    def _drop(self, end: Endpoint) -> None:
        for each in (end, end.other):
            if each is not None and self._ends.pop(each.sock.fileno(), None) is not None:
                each.sock.close()  # also removes it from epoll
                self._socket_counts[each.name] -= 1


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
        syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(0)
        syscalls.set_name(HELPER_NAME)
        syscalls.close_all_but(control.fileno())
        syscalls.drop_capabilities()
        syscalls.prctl(syscalls.PR_SET_NO_NEW_PRIVS, 1)
        Forwarder(control).run()
    finally:
        os._exit(0)
