"""The client side of an exec session."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

from cluster.errors import SkerryError
from cluster.serialization.encoding import if_set
from scheduler.model.responses.logs import ExecOutput

CHUNK_BYTES = 64 << 10
WAIT_MS = 2_000
KEEPALIVE_S = 2.0
"""Well below the time after which an agent closes a silent session."""
CLOSE_S = 2.0


class ExecSession:
    """A command that runs in an allocation. Get one from `client.allocations.exec`.

    One task may read while another writes. Every request is safe to repeat, so a session survives a replica's failure.

    Attributes:
        status: The exit code, or 128 plus the number of the fatal signal. None until `output` has ended.
    """

    def __init__(self, call: Callable[..., Awaitable[ExecOutput]], allocation: str, epoch: int) -> None:
        self.status: int | None = None
        self._call = call
        self._path = f"/v1/exec/{allocation}/{epoch}-{secrets.token_hex(16)}"
        self._written = 0

    @contextlib.asynccontextmanager
    async def running(
        self, argv: Sequence[str], size: tuple[int, int] | None, container: str | None = None
    ) -> AsyncIterator[None]:
        """Start the command and keep its session open. Leaving the context kills the command."""
        body = {"argv": list(argv), **if_set(size=size, container=container)}
        await self._call("POST", self._path, body, returns=ExecOutput)
        keepalive = asyncio.create_task(self._keep_alive())
        try:
            yield
        finally:
            keepalive.cancel()
            with contextlib.suppress(SkerryError, TimeoutError):  # otherwise the session expires
                async with asyncio.timeout(CLOSE_S):
                    await self._step(close=True)

    async def write(self, data: bytes) -> None:
        """Send data to standard input. Waits while the command is not reading."""
        for first in range(0, len(data), CHUNK_BYTES):
            chunk, offset = data[first : first + CHUNK_BYTES], self._written
            while self._written == offset:
                self._written = (await self._step(stdin=chunk, offset=offset, wait_ms=WAIT_MS)).written

    async def close_stdin(self) -> None:
        """Signal the end of input."""
        await self._step(offset=self._written, eof=True)

    async def resize(self, size: tuple[int, int]) -> None:
        """Set the terminal's (rows, columns)."""
        await self._step(size=size)

    async def output(self) -> AsyncIterator[tuple[bytes, bytes]]:
        """Yield (stdout, stderr) chunks until the command has exited. A terminal has only stdout."""
        read = (0, 0)
        while self.status is None:
            response = await self._step(read=read, wait_ms=WAIT_MS)
            stdout, stderr = response.stdout, response.stderr
            read = (read[0] + len(stdout), read[1] + len(stderr))
            if stdout or stderr:
                yield stdout, stderr
            self.status = response.status

    async def _keep_alive(self) -> None:
        """Keep the session open while the caller is neither reading nor writing."""
        while True:
            await asyncio.sleep(KEEPALIVE_S)
            with contextlib.suppress(SkerryError):  # the caller's next request reports it
                await self._step()

    async def _step(self, **step: Any) -> ExecOutput:
        return await self._call("POST", f"{self._path}/io", step, returns=ExecOutput, extra_s=WAIT_MS / 1000)
