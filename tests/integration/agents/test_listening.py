"""Whether a process's network namespace has an open port, with real sockets."""

from __future__ import annotations

import subprocess
import sys

import pytest

from agents.faults.listening import is_listening

pytestmark = pytest.mark.root


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("s = socket()", False),
        ("s = create_server(('', 80))", True),
        ("s = create_server(('::', 80), family=AF_INET6)", True),
        ("s = create_server(('', 80)); c = create_connection(('127.0.0.1', 80)); a = s.accept(); s.close()", False),
        ("s = socket(type=SOCK_DGRAM); s.bind(('', 53))", True),
        ("s = socket(type=SOCK_DGRAM); s.sendto(b'', ('127.0.0.1', 53))", False),
    ],
)
def test_servers_listen_and_clients_do_not(code: str, expected: bool) -> None:
    program = (
        f"import os; from socket import *; os.system('ip link set lo up'); {code}; os.write(1, b'.'); os.read(0, 1)"
    )
    command = ["unshare", "--net", sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.read(1) == b"."
        assert is_listening(process.pid) == expected
    assert not is_listening(process.pid)
