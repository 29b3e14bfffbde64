"""The supervisor of a Compose container, driven through `RemoteCluster`. Its child is `sleep`."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.backends.leases import FaultEvent, Lease
from chaos.trace.reader import read_trace
from skerry.errors import DevError, UsageError
from skerry.lab.dev.child_process import Child
from skerry.lab.dev.container import main, supervise
from skerry.lab.dev.control import RemoteCluster, named_addresses
from skerry.lab.dev.layout import free_ports
from skerry.lab.ui.access import supervisor_token
from tests.support.polling import eventually


def remote(token: str = "secret") -> RemoteCluster:
    return RemoteCluster({}, token=token, chaos_api="", chaos_token=None, trace=Path())


@pytest.fixture
async def supervisor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[asyncio.Task[int]]:
    port, unused = free_ports(2)
    monkeypatch.setenv("SKERRY_SUPERVISORS", f"n1=127.0.0.1:{port}, down=127.0.0.1:{unused}")
    child = Child("n1", [], None, dict(os.environ), launcher=["sh", "-c", "exec sleep 600"])
    task = asyncio.create_task(supervise(child, ("127.0.0.1", port), supervisor_token("secret", "n1"), tmp_path))
    await eventually(remote().pids)
    yield task
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert not child.running


async def test_supervisor_outlives_a_kill_fault_but_not_a_crash(supervisor: asyncio.Task[int]) -> None:
    cluster = remote()
    for operation, state in (
        (cluster.pause, "paused"), (cluster.resume, "running"), (cluster.kill, "stopped"), (cluster.start, "running"),
    ):  # fmt: skip
        await operation("n1")
        assert await cluster.states() == {"n1": state, "down": "stopped"}
    os.kill((await cluster.pids())["n1"], signal.SIGKILL)
    assert await asyncio.wait_for(supervisor, 30) == 137


async def test_wrong_token_and_unreachable_supervisor_are_errors(supervisor: asyncio.Task[int]) -> None:
    for token in ("", "wrong", "sécret"):
        with pytest.raises(DevError, match="rejected the token"):
            await remote(token).kill("n1")
    with pytest.raises(DevError, match="cannot pause down"):
        await remote().pause("down")
    assert (await remote().states())["n1"] == "running"


@pytest.mark.parametrize("op", ["kill", "pause"])
async def test_expired_fault_is_undone_and_traced(supervisor: asyncio.Task[int], tmp_path: Path, op: str) -> None:
    cluster = remote()
    await cluster.request(op, "n1", Lease("h", 50, (FaultEvent("f:n1", op, "n1"),)))

    async def running() -> bool:
        return (await cluster.states())["n1"] == "running"

    await eventually(running)
    supervisor.cancel()
    await asyncio.gather(supervisor, return_exceptions=True)
    [heal] = read_trace(tmp_path).kind("heal")
    assert (heal.text("id"), heal.text("kind"), heal.text("by")) == ("f:n1", op, "lease-expired")


def test_supervisor_does_not_start_without_a_token(tmp_path: Path) -> None:
    environment = {"SKERRY_REPLICA_ID": "n1", "SUPERVISOR_LISTEN": "127.0.0.1:1"}
    assert "SUPERVISOR_TOKEN_FILE" in str(main(["replica"], environment))
    (tmp_path / "token").write_text("\n")
    assert "empty" in str(main(["replica"], environment | {"SUPERVISOR_TOKEN_FILE": str(tmp_path / "token")}))


@pytest.mark.parametrize("text", ["n1", "n1=host", "=host:1", "n1=host:99999"])
def test_malformed_supervisor_list_is_rejected(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SKERRY_SUPERVISORS", text)
    with pytest.raises(UsageError, match="bad entry"):
        named_addresses("SKERRY_SUPERVISORS")
