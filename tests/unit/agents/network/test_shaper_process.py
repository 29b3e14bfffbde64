"""The shaper as a process."""

from __future__ import annotations

import json
import socket
import subprocess
import sys

from agents.network import shaper

RULE = [1, "a~b", [1, 1], [2, 2], 0.1, 0.0, 0]


def test_rule_without_ports_is_confirmed() -> None:
    queue, kernel = socket.socketpair(type=socket.SOCK_DGRAM)
    with queue, kernel:
        finished = subprocess.run(
            [sys.executable, "-P", shaper.__file__, str(queue.fileno()), "0"],
            input=json.dumps([RULE]) + "\n",
            pass_fds=[queue.fileno()],
            capture_output=True,
            text=True,
            check=False,
        )
    assert (finished.returncode, finished.stdout) == (0, "\n"), finished.stderr
