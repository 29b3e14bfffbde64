"""The store's client library. As a program, it reports that the store is up, and keeps the container running."""

import contextlib
import signal
import socket
import time
from pathlib import Path

from antithesis.lifecycle import setup_complete

ACKNOWLEDGED = Path("/acknowledged")


def call(request: str) -> list[str]:
    """Repeat a request until the store acknowledges it, and return the response."""
    while True:
        with contextlib.suppress(OSError), socket.create_connection(("store", 7000), timeout=1) as connection:
            connection.sendall(f"{request}\n".encode())
            lines = connection.makefile().read().split()
            if lines[-1:] == ["ok"]:
                return lines[:-1]
        time.sleep(0.2)


if __name__ == "__main__":
    call("list")
    setup_complete({})
    signal.pause()
