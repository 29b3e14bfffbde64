"""An agent meets a running sandboxer of 0.3.0. This version's, with that protocol number, stands in for it."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from agents.cleanup import stop_sandboxer
from agents.sandboxer import protocol
from agents.sandboxer_client import PROTOCOL_OF_0_3_0, SandboxClient
from testbed.polling import eventually
from testbed.sandboxer.rig import CLUSTER, Rig, alive, assignment

pytestmark = pytest.mark.root

OLD_SANDBOXER = f"""
import runpy
from agents.sandboxer import protocol
protocol.PROTOCOL_VERSION = {PROTOCOL_OF_0_3_0}
runpy.run_module("agents.sandboxer", run_name="__main__")
"""


@pytest.fixture
async def old(tmp_path: Path) -> AsyncIterator[tuple[Rig, int]]:
    """A node with such a sandboxer, and the PID of its workload."""
    rig = Rig(tmp_path, f"old{os.getpid()}")
    options = ["--detach", f"--dir={tmp_path}", f"--node={rig.node}", f"--cluster={CLUSTER}", "--drivers="]
    launcher = await asyncio.create_subprocess_exec(sys.executable, "-c", OLD_SANDBOXER, *options)
    assert await launcher.wait() == 0
    try:
        client = await SandboxClient.connect(tmp_path, start_if_absent=False)
        assert client.hello.protocol == PROTOCOL_OF_0_3_0
        record = await client.start(assignment("default/web.0", "/bin/sleep", "100"))
        await client.close()
        yield rig, record.pid
    finally:
        await rig.end()


async def test_agent_replaces_it_and_keeps_the_workload(old: tuple[Rig, int]) -> None:
    rig, pid = old
    client = await rig.connect()
    assert client.hello.protocol == protocol.PROTOCOL_VERSION
    assert [(record.state, record.pid) for record in await client.list()] == [("running", pid)]


async def test_cleanup_stops_it_with_its_workload(old: tuple[Rig, int]) -> None:
    rig, pid = old
    assert await stop_sandboxer(rig.directory)
    await eventually(lambda: not alive(pid), "the workload has ended")
