"""A blocking client of the sandboxer.

It is also copied into virtual machines, so it may import only what the sandboxer itself does.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from agents.sandboxer import protocol

SLOW = 1.0
"""The factor by which to stretch every timeout. Programs in an emulated machine raise it."""


class BlockingClient:
    """A connection that sends one request at a time, and collects the events that arrive meanwhile."""

    def __init__(self, directory: Path) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.sock.settimeout(30 * SLOW)
        self.sock.connect(str(directory / protocol.SOCKET_NAME))
        self.number = 0
        self.events: list[dict[str, Any]] = []
        self.hello = self.ask("hello", protocol=protocol.PROTOCOL_VERSION)

    def ask(self, op: str, fds: Sequence[int] = (), **fields: Any) -> dict[str, Any]:
        self.number += 1
        protocol.send(self.sock, protocol.encode({"op": op, "id": self.number, **fields}), fds)
        while True:
            message = protocol.receive(self.sock)
            assert message is not None, "the sandboxer closed the connection"
            if message.get("re") == self.number:
                return message
            self.events.append(message)

    def start(self, allocation: str, *command: str, grace_ms: int = 2000, **more: Any) -> dict[str, Any]:
        spec = {
            "allocation": allocation,
            "epoch": 1,
            "attempt": 1,
            "job": allocation.split(".")[0],
            "task": {"command": list(command), "terminationGracePeriodSeconds": grace_ms / 1000},
            "cpu_millicores": 0,
            "memory_bytes": 64 << 20,
            "pids": 32,
            "on_disconnect": "keep",
            **more,
        }
        answer = self.ask("start", spec=spec)
        assert answer["ok"], answer
        record: dict[str, Any] = answer["record"]
        return record

    def record(self, allocation: str) -> dict[str, Any]:
        for record in self.ask("list")["records"]:
            if record["allocation"] == allocation:
                return dict(record)
        raise AssertionError(f"{allocation} is not listed")

    def exit_of(self, allocation: str) -> dict[str, Any]:
        wait(lambda: self.record(allocation)["state"] == "exited", f"{allocation} exited")
        return dict(self.record(allocation)["exit"])


def wait(condition: Any, what: str) -> None:
    deadline = time.monotonic() + 20 * SLOW
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.02)
