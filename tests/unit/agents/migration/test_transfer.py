"""The transfer of a workload's state between two agents, over real TLS on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable

import pytest

from agents.migration import transfer
from agents.migration.transfer import TlsEndpoint

STATE = os.urandom(700_000)


async def carry(tamper: Callable[[bytes], bytes] = bytes, bytes_max: int = 1 << 20) -> bytes:
    source, destination, loaded = TlsEndpoint(), TlsEndpoint(), []

    def write(fd: int) -> int:
        with open(fd, "wb", closefd=False) as file:
            return file.write(STATE) * 0

    def read(fd: int) -> None:
        with open(os.dup(fd), "rb") as file:
            loaded.append(file.read())

    class Tampering:
        async def send_bytes(self, frame: bytes) -> None:
            await outgoing.send_bytes(tamper(frame))

    async with (
        transfer.listen(destination, source.certificate, "127.0.0.1") as (port, accept),
        transfer.connect(source, destination.certificate, f"127.0.0.1:{port}") as outgoing,
    ):
        with contextlib.closing(source.stream()) as out, contextlib.closing(destination.stream()) as into:
            sending = transfer.send(Tampering(), out, lambda fd: asyncio.to_thread(write, fd), lambda _: None)
            receiving = transfer.receive(await accept(), into, lambda fd: asyncio.to_thread(read, fd), bytes_max)
            task = asyncio.create_task(sending)
            try:
                await receiving
            finally:
                task.cancel()
                await asyncio.wait([task])
    return loaded[0]


async def test_state_arrives_intact() -> None:
    assert await carry() == STATE


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tamper": lambda frame: frame[:-1] + bytes([frame[-1] ^ 1]) if len(frame) > 99 else frame}, "SHA-256"),
        ({"tamper": lambda frame: frame[:1] if frame[:1] == transfer.END else frame}, "no digest"),
        ({"bytes_max": 1000}, "larger than"),
    ],
)
async def test_corrupt_or_oversized_state_is_refused(options: dict, message: str) -> None:
    with pytest.raises(ExceptionGroup) as caught:
        await carry(**options)
    assert caught.group_contains(transfer.TransferFailed, match=message)


@pytest.mark.parametrize("stranger", ["source", "destination"])
async def test_side_with_another_key_is_refused(stranger: str) -> None:
    sides = {"source": TlsEndpoint(), "destination": TlsEndpoint()}
    pins = {name: side.certificate for name, side in sides.items()}
    sides[stranger] = TlsEndpoint()
    async with transfer.listen(sides["destination"], pins["source"], "127.0.0.1") as (port, _):
        with pytest.raises(ConnectionError):
            async with transfer.connect(sides["source"], pins["destination"], f"127.0.0.1:{port}"):
                pass
