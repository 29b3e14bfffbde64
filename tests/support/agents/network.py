"""Addresses and network namespaces for tests of a node's network in a real kernel."""

from __future__ import annotations

import contextlib
import errno
import socket
import subprocess

import pytest

from chaos.backends.netns.namespaces import Namespace
from scheduler.model.networking.catalog import Endpoint
from scheduler.model.networking.network import ClusterNetwork

HERE, THERE, STRANGER, VIP = "198.18.0.1", "198.18.0.2", "198.18.0.3", "242.64.0.1"
NETWORK, REMOTE_SUBNET = ClusterNetwork("10.200.0.0/16"), "10.200.9.0/24"
TIMEOUT_S, SILENCE_S = 5.0, 0.2


class SocketNamespace:
    """A network namespace in which the test opens sockets."""

    endpoint: Endpoint

    def __init__(self, namespace: Namespace, cleanup: contextlib.ExitStack, address: str = "") -> None:
        self.namespace = cleanup.enter_context(contextlib.closing(namespace))
        self.address, self._cleanup = address, cleanup

    def socket(self, kind: int = socket.SOCK_STREAM, port: int = 0, address: str = "") -> socket.socket:
        with self.namespace.entered():
            made = self._cleanup.enter_context(socket.socket(type=kind))
        made.settimeout(TIMEOUT_S)
        made.bind((address, port))
        if port and kind == socket.SOCK_STREAM:
            made.listen()
        return made

    def connect(self, address: str, port: int, source: str = "", timeout_s: float = TIMEOUT_S) -> str:
        client = self.socket(address=source)
        client.settimeout(timeout_s)
        results = {0: "open", errno.ECONNREFUSED: "refused", errno.EAGAIN: "dropped", errno.EHOSTUNREACH: "no route"}
        return results[client.connect_ex((address, port))]

    def is_udp_refused(self, address: str, port: int, source: str = "") -> bool:
        client = self.socket(socket.SOCK_DGRAM, address=source)
        client.connect((address, port))
        client.send(b"scan")
        with pytest.raises((ConnectionRefusedError, TimeoutError)) as raised:
            client.recv(9)
        return raised.type is ConnectionRefusedError


def shell(command: str) -> str:
    return subprocess.run(["sh", "-c", command], check=True, stdout=subprocess.PIPE, text=True).stdout
