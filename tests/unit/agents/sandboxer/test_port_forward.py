"""The port forwarder's connection limit is shared fairly between workloads."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

DEADLINE_S = 10.0


HELPER = """
import resource, socket, sys
from agents.sandboxer.linux import port_forward
control, port_forward.CONNECTIONS_MAX, files = map(int, sys.argv[1:])
resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
port_forward.Forwarder(socket.socket(fileno=control)).run()
"""


@pytest.mark.parametrize(("connections_max", "files", "most"), [(8, 1000, 4), (1000, 32, 6)])
def test_flooding_one_port_does_not_starve_another(connections_max: int, files: int, most: int) -> None:
    control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    numbers = [str(number) for number in (theirs.fileno(), connections_max, files)]
    with theirs:
        helper = subprocess.Popen([sys.executable, "-c", HELPER, *numbers], pass_fds=[theirs.fileno()])
    with helper, ExitStack() as opened:
        opened.enter_context(control)  # without it the helper ends

        def listen() -> socket.socket:
            listener = opened.enter_context(socket.create_server(("127.0.0.1", 0)))
            listener.settimeout(DEADLINE_S)
            return listener

        def dial(port: socket.socket) -> socket.socket:
            return opened.enter_context(socket.create_connection(port.getsockname(), DEADLINE_S))

        def publish(name: str) -> tuple[socket.socket, socket.socket]:
            """The published port, and where the workload listens."""
            port, workload = listen(), listen()
            message = {"publish": name, "address": "127.0.0.1", "ports": [workload.getsockname()[1]]}
            socket.send_fds(control, [json.dumps(message).encode()], [port.fileno()])
            return port, workload

        flooded, busy = publish("busy")
        other, quiet = publish("quiet")
        for _ in range(most):
            dial(flooded)
            opened.enter_context(busy.accept()[0])
        assert dial(flooded).recv(1) == b"", "it has as many as it leaves free"
        client = dial(other)
        opened.enter_context(quiet.accept()[0]).send(b"here")
        assert client.recv(4) == b"here"
