"""Run ``docker-registry`` for the images of `skerry image push`.

    python -m skerry.dev.registry STORAGE PASSWORD_FILE HOST:PORT      (the Compose service)

Under `skerry dev`, the registry listens on a Unix socket. The supervisor relays to it from the loopback address of this
machine and of each node's network namespace. No other machine can connect, no fault cuts a node off from its images,
and the program runs only once an image was pushed. The supervisor always holds the port, so a workload cannot take it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import socket
import subprocess
import sys
from pathlib import Path

import bcrypt

from agents.images.local_registry import TIMEOUT_S, USER, LocalRegistry
from cluster.config.settings import ImagesSection
from cluster.runtime.files import write_private
from skerry.dev.layout import HOST

PROGRAM = "docker-registry"
STORAGE = "registry"
"""In the cluster's directory. `skerry image push` creates it."""
SOCKET = "registry.sock"
CONNECTIONS_MAX = 128
CONNECTION_S_MAX = 3600.0
CHUNK_BYTES = 256 << 10
POLL_S = 0.02
_BCRYPT_ROUNDS = 4
"""The minimum. The password is random, and the registry checks it for every request."""
_NOT_FOUND = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def shared_image_cache() -> str:
    """Return the directory of the image cache that this machine's development clusters share."""
    # Not under HOME: `sudo` may keep the user's, and only root can use images.
    return os.path.abspath(os.path.join(os.environ.get("XDG_CACHE_HOME") or "/var/cache", "skerry-images"))


def ensure_password(file: Path) -> None:
    """Create the registry's password, unless it exists."""
    if not file.exists():
        write_private(file, secrets.token_hex(24) + "\n")


def configure(storage: Path, password_file: Path, listen: dict[str, str]) -> list[str]:
    """Write the registry's configuration to `storage`, and return the command that runs it."""
    hashed = bcrypt.hashpw(password_file.read_bytes().strip(), bcrypt.gensalt(_BCRYPT_ROUNDS))
    write_private(storage / "htpasswd", f"{USER}:{hashed.decode()}\n")
    config = {
        "version": "0.1",
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(storage)}},
        "auth": {"htpasswd": {"realm": "skerry", "path": str(storage / "htpasswd")}},
        "http": listen,
    }
    write_private(storage / "config.yml", json.dumps(config))
    return [PROGRAM, "serve", str(storage / "config.yml")]


class DevRegistry:
    """The registry of the development cluster in `directory`. It listens in the current network namespace at once."""

    def __init__(self, directory: Path, images: ImagesSection) -> None:
        self._directory = directory
        self._storage = directory / STORAGE
        self._sockets = [socket.create_server((HOST, 0))]
        self._port = self._sockets[0].getsockname()[1]
        password_file = str(directory / "registry-password")
        self.access = LocalRegistry(f"{HOST}:{self._port}", password_file, images.shared_dir, images.cache_bytes)
        ensure_password(Path(self.access.password_file))
        self._servers: list[asyncio.Server] = []
        self._relays: set[asyncio.Task[None]] = set()
        self._process: asyncio.subprocess.Process | None = None
        self._starting = asyncio.Lock()

    def listen_here(self) -> None:
        """Listen on the same address in another network namespace, which the calling thread has entered."""
        self._sockets.append(socket.create_server((HOST, self._port)))

    async def start(self) -> None:
        """Start accepting connections."""
        for listener in self._sockets:
            self._servers.append(await asyncio.start_server(self._accept, sock=listener))

    async def close(self) -> None:
        """Close all connections and stop the registry."""
        for server in self._servers:
            server.close()
        for relay in self._relays:
            relay.cancel()
        await asyncio.gather(*self._relays, return_exceptions=True)
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._relays) >= CONNECTIONS_MAX:
            writer.close()
            return
        relay = asyncio.create_task(self._relay(reader, writer))
        self._relays.add(relay)
        relay.add_done_callback(self._relays.discard)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            async with asyncio.timeout(CONNECTION_S_MAX):
                if not self._storage.exists():
                    await reader.read(CHUNK_BYTES)
                    writer.write(_NOT_FOUND)
                    return
                registry_reader, registry_writer = await self._connect()
                await asyncio.gather(_copy(reader, registry_writer), _copy(registry_reader, writer))

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the registry, starting it if it is not running. Raises OSError."""
        storage = os.open(self._storage, os.O_PATH | os.O_CLOEXEC)  # its path may be too long for a socket address
        try:
            async with asyncio.timeout(TIMEOUT_S), self._starting:
                if self._process is None or self._process.returncode is not None:
                    self._process = await self._spawn()
                while self._process.returncode is None:
                    with contextlib.suppress(FileNotFoundError, ConnectionRefusedError):
                        return await asyncio.open_unix_connection(f"/proc/self/fd/{storage}/{SOCKET}")
                    await asyncio.sleep(POLL_S)
                raise OSError(f"{PROGRAM} has exited")
        finally:
            os.close(storage)

    async def _spawn(self) -> asyncio.subprocess.Process:
        command = configure(self._storage, Path(self.access.password_file), {"net": "unix", "addr": SOCKET})
        with (self._directory / "logs" / "registry.log").open("ab") as output:
            return await asyncio.create_subprocess_exec(
                "setpriv",
                "--pdeathsig=KILL",
                *command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self._storage,
                env={"PATH": os.environ.get("PATH", os.defpath)},  # REGISTRY_* variables would override the file
                start_new_session=True,
            )


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()


def main() -> None:
    """Become the registry of a Compose cluster."""
    storage, password_file, address = sys.argv[1:]
    ensure_password(Path(password_file))
    command = configure(Path(storage), Path(password_file), {"addr": address})
    os.execvp(command[0], command)  # noqa: S606


if __name__ == "__main__":
    main()
