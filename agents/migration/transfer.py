"""Carry a workload's state from one agent to another, and verify it.

The destination listens on a free port for one WebSocket. Each side has a key for this migration only, and trusts just
the certificate that the other has committed to the cluster, so no CA is needed. The source sends data frames and, once
the workload is paused, a `Trailer`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, Protocol

import msgspec
from msgspec import Struct

from cluster.errors import SkerryError
from cluster.identity.certificates import PinnedKey
from cluster.net.interfaces import Channel, Network, UpgradeRequest
from cluster.net.tcp import AiohttpNetwork
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.model.migration import Count

PATH: Final = "/v1/migration"
CHUNK_BYTES: Final = 256 << 10
FRAME_BYTES_MAX: Final = 2 * CHUNK_BYTES
KEEPALIVE_S: Final = 3.0
SILENCE_S: Final = 15.0
"""A transfer fails if the peer neither sends nor accepts anything for this long."""
DATA, END = b"D", b"E"


class TransferFailed(SkerryError):
    """The state did not arrive intact."""

    code = "transfer-failed"


class Trailer(Struct, frozen=True, array_like=True):
    """The last frame. By sending it, the source promises not to run again unless the migration is aborted."""

    size_bytes: Count
    sha256: bytes
    paused_ms: Count
    """For how long the workload has been paused."""


class Stream(Protocol):
    """The agent's end of the local connection to a driver. `fd` is the other end."""

    fd: int

    async def read(self) -> bytes:
        """Return up to `CHUNK_BYTES` from the driver, or b"" after `end_reading`."""

    async def write(self, data: bytes) -> None:
        """Pass data to the driver."""

    def end_reading(self) -> None:
        """Note that the driver has written everything."""

    def end_writing(self) -> None:
        """Tell the driver that it has been given everything."""

    def close(self) -> None:
        """Close both ends."""


class Endpoint(Protocol):
    """One side of one migration. The simulator has its own."""

    @property
    def certificate(self) -> bytes:
        """What the peer needs to recognize this side."""

    def server_context(self, peer: bytes) -> ssl.SSLContext | None:
        """Return a context that accepts only the client with this certificate."""

    def network(self, peer: bytes) -> Network:
        """Return a network whose clients accept only the server with this certificate."""

    def stream(self) -> Stream:
        """Open a connection for a driver."""


class SocketStream:
    """A `Stream` over a pair of Unix sockets."""

    def __init__(self) -> None:
        self._ours, self._theirs = socket.socketpair()
        self._ours.setblocking(False)
        self.fd = self._theirs.fileno()

    async def read(self) -> bytes:
        """See `Stream.read`."""
        return await asyncio.get_running_loop().sock_recv(self._ours, CHUNK_BYTES)

    async def write(self, data: bytes) -> None:
        """See `Stream.write`."""
        await asyncio.get_running_loop().sock_sendall(self._ours, data)

    def end_reading(self) -> None:
        """See `Stream.end_reading`. This works even if the runtime keeps its descriptor."""
        self._theirs.shutdown(socket.SHUT_WR)

    def end_writing(self) -> None:
        """See `Stream.end_writing`."""
        self._ours.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """See `Stream.close`."""
        self._ours.close()
        self._theirs.close()


class TlsEndpoint(PinnedKey):
    """The `Endpoint` of a real node."""

    def network(self, peer: bytes) -> Network:
        """See `Endpoint.network`."""
        return AiohttpNetwork(tls=self.client_context(peer))

    def stream(self) -> Stream:
        """See `Endpoint.stream`."""
        return SocketStream()


@contextlib.asynccontextmanager
async def connect(endpoint: Endpoint, peer: bytes, address: str) -> AsyncIterator[Channel]:
    """Connect to the destination at ``host:port``. Raises ConnectionError or TimeoutError."""
    async with endpoint.network(peer).client() as client:
        async with asyncio.timeout(SILENCE_S):
            channel = await client.dial(address, PATH, headers={}, frame_bytes_max=FRAME_BYTES_MAX, close_s=1)
        try:
            yield channel
        finally:
            await channel.hang_up()


@contextlib.asynccontextmanager
async def listen(
    endpoint: Endpoint, peer: bytes, host: str
) -> AsyncIterator[tuple[int, Callable[[], Awaitable[Channel]]]]:
    """Listen for the source, and yield the port and a function that waits for its connection."""
    channels: asyncio.Queue[Channel] = asyncio.Queue()
    done = asyncio.Event()

    async def accept(request: UpgradeRequest) -> None:
        channel = await request.accept(frame_bytes_max=FRAME_BYTES_MAX, close_s=1)
        channels.put_nowait(channel)
        await done.wait()
        await channel.hang_up()

    listening = await endpoint.network(peer).listen(
        f"{host}:0", key="agent.address", sockets={PATH: accept}, tls=endpoint.server_context(peer)
    )
    try:
        yield int(listening.address.rpartition(":")[2]), channels.get
    finally:
        done.set()
        await listening.close()


async def send(
    channel: Channel, stream: Stream, save: Callable[[int], Awaitable[int]], progress: Callable[[int], None]
) -> None:
    """Send what `save` writes to the descriptor that it is given. It returns the milliseconds since the pause.

    `progress` is called with the number of bytes sent. Raises an exception group.
    """
    loop, digest, size, turn = asyncio.get_running_loop(), hashlib.sha256(), 0, asyncio.Lock()

    async def put(frame: bytes) -> None:
        async with turn, asyncio.timeout(SILENCE_S):
            await channel.send_bytes(frame)

    async def keep_alive() -> None:
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            await put(DATA)

    async def pause() -> float:
        paused_ms = await save(stream.fd)
        stream.end_reading()
        return loop.time() - paused_ms / 1000

    async with asyncio.TaskGroup() as tasks:
        pausing, alive = tasks.create_task(pause()), tasks.create_task(keep_alive())
        while chunk := await stream.read():
            digest.update(chunk)
            await put(DATA + chunk)
            progress(size := size + len(chunk))
        paused_s = await pausing
        await put(END + msgspec.msgpack.encode(Trailer(size, digest.digest(), round((loop.time() - paused_s) * 1000))))
        alive.cancel()


async def receive(
    channel: Channel, stream: Stream, load: Callable[[int], Awaitable[object]], bytes_max: int
) -> tuple[int, float]:
    """Pass the source's data to `load`, which reads the descriptor that it is given. Raises an exception group.

    Returns:
        The number of bytes, and the loop time at which the source was paused, not counting the network's latency.
    """
    digest, size = hashlib.sha256(), 0

    async def run_load() -> None:
        await load(stream.fd)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run_load())
        while True:
            async with asyncio.timeout(SILENCE_S):
                frame = await channel.receive()
            if frame[:1] != DATA:
                break
            if (size := size + len(frame) - 1) > bytes_max:
                raise TransferFailed(f"the state is larger than {bytes_max >> 20} MiB")
            digest.update(chunk := frame[1:])
            if chunk:
                await stream.write(chunk)
        try:
            trailer = msgspec.msgpack.decode(frame[1:], type=Trailer)
        except DECODE_ERRORS:
            raise TransferFailed("the checkpoint is corrupt: it has no digest") from None
        if (trailer.size_bytes, trailer.sha256) != (size, digest.digest()):
            raise TransferFailed("the checkpoint is corrupt: its SHA-256 differs from that at the source")
        paused_s = asyncio.get_running_loop().time() - trailer.paused_ms / 1000
        stream.end_writing()
    return size, paused_s
