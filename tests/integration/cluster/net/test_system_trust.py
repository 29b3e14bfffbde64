"""A connector without a CA file trusts the system's CAs."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from cluster.identity.certificates import Authority, Credentials
from cluster.identity.principal import Role

PROGRAM = """
import sys
import aiohttp, asyncio, uvloop
from cluster.net.connector import tcp_connector

async def fetch():
    async with aiohttp.ClientSession(connector=tcp_connector()) as session:
        try:
            async with session.get(sys.argv[1]) as response:
                print(response.status)
        except aiohttp.ClientConnectorCertificateError:
            print("untrusted")

asyncio.run(fetch())
uvloop.run(fetch())
"""


@pytest.mark.parametrize(("system_ca", "expected"), [("own", "204"), ("other", "untrusted")])
async def test_only_the_systems_cas_are_trusted(tmp_path: Path, system_ca: str, expected: str) -> None:
    Authority.create(tmp_path / "other", "other")
    Authority.create(tmp_path / "own", "own").provision(tmp_path / "n1", Role.REPLICA, "n1", 3600)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=Credentials(tmp_path / "n1").api) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        environment = os.environ | {"SSL_CERT_FILE": str(tmp_path / system_ca / "ca.pem")}
        client = await asyncio.create_subprocess_exec(
            sys.executable, "-c", PROGRAM, url, env=environment, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await client.communicate()
    assert output.decode().split() == [expected, expected]
