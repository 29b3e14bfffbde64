"""Run a user's tests with the pytest plugin of this checkout, and a project whose test tries the relay."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

PLUGIN = Path(__file__).parents[2] / "pytest-skerry"

ECHO_JOB = """
name: echo
replicas: 2
terminationGracePeriodSeconds: 1
command:
  - python3
  - -c
  - |
    import os, signal, socketserver, threading
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    class Echo(socketserver.BaseRequestHandler):
        def handle(self):
            while data := self.request.recv(65536):
                if data == b"crash":
                    threading.Timer(1, os.abort).start()
                self.request.sendall(data)
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer(("", 7000), Echo).serve_forever()
"""
ECHO_TEST = """
import asyncio, os, pytest

async def echo(address, data=b"x", timeout_s=30):
    reader, writer = await asyncio.open_connection(*address)
    try:
        writer.write(data)
        writer.write_eof()
        assert await asyncio.wait_for(reader.read(), timeout_s) == data
    finally:
        writer.close()

async def is_reset(address):
    with pytest.raises(OSError) as caught:
        await echo(address)
    return caught.type is not TimeoutError

async def exercise(system):
    direct = system.address("job:echo/0", 7000, via="node")
    from_test = system.address("job:echo/0", 7000)
    from_peer = system.address("job:echo/0", 7000, via="job:echo/1")
    await asyncio.gather(echo(direct, os.urandom(2 << 20)), echo(from_peer))
    assert await is_reset(system.address("job:echo/0", 7001))
    async with system.fault("cut", from_="job:echo/1", to="job:echo/0"):
        await echo(direct)
        with pytest.raises(TimeoutError):
            await echo(from_peer, timeout_s=1)
    await echo(from_peer)
    async with system.fault("isolate", target="job:echo/0"):
        await echo(direct)
        with pytest.raises(TimeoutError):
            await echo(from_test, timeout_s=1)
    async with system.fault("pause", target="job:echo/0"):
        with pytest.raises(TimeoutError):
            await echo(direct, timeout_s=0.5)
    async with system.fault("restart", target="job:echo/0"):
        assert await is_reset(direct)
    system.wait_until_ready()
    await echo(direct)
    await echo(system.address("job:echo/1", 7000, via="job:echo/0"))

def test_echo(skerry):
    asyncio.run(exercise(skerry.deploy("echo.yaml", watch="0s")))
"""


def write_echo_project(directory: Path) -> None:
    (directory / "echo.yaml").write_text(ECHO_JOB)
    (directory / "test_echo.py").write_text(ECHO_TEST)


def start_pytest(directory: Path, command: str, *options: str, **variables: str) -> subprocess.Popen[str]:
    """Start pytest in a process group of its own. The command may write the results as any user."""
    (directory / "pytest.ini").touch()
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", "-p", "pytest_skerry.plugin", f"--skerry={command}", *options],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(PLUGIN), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        umask=0,
    )


def run_pytest(directory: Path, command: str, *options: str, **variables: str) -> str:
    """Return pytest's output."""
    with start_pytest(directory, command, *options, **variables) as process:
        try:
            return process.communicate(timeout=240)[0]
        finally:
            process.kill()
