from __future__ import annotations

import socket
from typing import Final

GO: Final = b"go"
SYNC_BYTES_MAX: Final = 512


class SyncSocket:
    """Socket pair that synchronizes a workload's init and main process before exec, like runc's sync pipe.

    Create it before forking either. Init exits unless it receives `GO`. Otherwise it could sleep forever after a
    sandboxer crash, unknown to the next sandboxer.
    """

    def __init__(self) -> None:
        self._init, self._main = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._own = self._init

    def close(self) -> None:
        """Close both ends. Called in the parent."""
        self._init.close()
        self._main.close()

    def as_init(self) -> int:
        """Keep only init's end, and return its file descriptor."""
        self._main.close()
        return self._own.fileno()

    def as_main(self) -> None:
        """Keep only the main process's end."""
        self._init.close()
        self._own = self._main

    def send(self, message: bytes) -> None:
        """Send a message to the other process. Raises OSError."""
        self._own.send(message[:SYNC_BYTES_MAX])

    def receive(self) -> bytes:
        """Wait for the other process's next message. Return b"" if it has exited."""
        return self._own.recv(SYNC_BYTES_MAX)
