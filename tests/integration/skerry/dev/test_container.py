"""The supervisor of a Compose container, driven through `RemoteCluster`. Its child is a small script."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from itertools import product
from pathlib import Path

import pytest

from chaos.backends.leases import FaultEvent, Lease
from chaos.errors import SupervisorUnreachable, TraceUnreadable
from chaos.trace.reader import read_trace
from skerry.dev import child_process
from skerry.dev.child_process import FAULT_OPS, Child
from skerry.dev.container import main, supervise
from skerry.dev.control import RemoteCluster, named_addresses
from skerry.dev.layout import free_ports
from skerry.errors import DevError, UsageError
from skerry.tokens import supervisor_token
from testbed.polling import eventually

CHILD = """
import os, signal, sys, time
flags = os.listdir(sys.argv[1])
if "broken" in flags:
    sys.exit(3)
if "stubborn" in flags:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
if "hung" not in flags:
    os.eventfd_write(int(os.environ["SUPERVISOR_READY_FD"]), 1)
time.sleep(600)
"""


def remote(token: str = "secret") -> RemoteCluster:
    return RemoteCluster({}, token=token, chaos_api="", chaos_token=None, trace=Path())


@pytest.fixture
async def supervisor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[asyncio.Task[int]]:
    port, unused = free_ports(2)
    monkeypatch.setenv("SKERRY_SUPERVISORS", f"n1=127.0.0.1:{port}, down=127.0.0.1:{unused}")
    launcher = sys.executable, "-S", "-c", CHILD, str(tmp_path)
    child = Child("n1", [], None, dict(os.environ), launcher, reports_ready=True)
    task = asyncio.create_task(supervise(child, ("127.0.0.1", port), supervisor_token("secret", "n1"), tmp_path))
    await eventually(remote().pids)
    await eventually(lambda: child.is_ready)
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
        assert await cluster.states() == {"n1": state, "down": "unresponsive"}
        assert await cluster.faults() == ([] if state == "running" else [f"{operation.__name__} of n1"])
    os.kill((await cluster.pids())["n1"], signal.SIGKILL)
    assert await asyncio.wait_for(supervisor, 30) == 137


async def test_wrong_token_and_unreachable_supervisor_are_errors(supervisor: asyncio.Task[int]) -> None:
    for token in ("", "wrong", "sécret"):
        with pytest.raises(DevError, match="rejected the token"):
            await remote(token).kill("n1")
    with pytest.raises(SupervisorUnreachable, match="no response from the supervisor of down"):
        await remote().pause("down")
    assert (await remote().states())["n1"] == "running"


async def test_frozen_supervisor_gets_no_fault_to_carry_out_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("skerry.dev.control.QUERY_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        monkeypatch.setenv("SKERRY_SUPERVISORS", f"a1=127.0.0.1:{frozen.getsockname()[1]}")
        async with asyncio.timeout(10):
            with pytest.raises(SupervisorUnreachable):
                await remote().kill("a1")
        frozen.setblocking(False)
        with frozen.accept()[0] as connection:
            assert b"kill" not in connection.recv(4096)
        with pytest.raises(BlockingIOError):
            frozen.accept()


async def reaches(state: str) -> None:
    """Wait until the kernel shows n1 as sleeping (S), stopped (T) or gone ("")."""

    async def matches() -> bool:
        pid = (await remote().pids()).get("n1")
        return state == ((await asyncio.to_thread(Path(f"/proc/{pid}/stat").read_text)).split()[2] if pid else "")

    await eventually(matches, f"state {state!r}", 10, ignoring=(OSError,))


async def test_one_injector_does_not_end_the_fault_of_another(supervisor: asyncio.Task[int]) -> None:
    cluster = remote()
    for first, second, order in product(FAULT_OPS, FAULT_OPS, ("ab", "ba")):
        ops, (healed, kept), pids = {"a": first, "b": second}, order, await cluster.pids()
        for holder, op in ops.items():
            await cluster.request(op, "n1", Lease(holder))
        await cluster.request(f"end-{ops[healed]}", "n1", Lease(healed))
        await reaches("T" if ops[kept] == "pause" else "")
        await cluster.request(f"end-{ops[kept]}", "n1", Lease(kept))
        await reaches("S")
        assert (await cluster.pids() == pids) == (first == second == "pause")
    await cluster.request("kill", "n1", Lease("alive"))
    await cluster.request("kill", "n1", Lease("dead", 1))
    await asyncio.sleep(0.1)
    assert await cluster.pids() == {}


async def test_restart_waits_for_the_shutdown_until_its_grace_period_ends(
    supervisor: asyncio.Task[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(child_process, "STOP_GRACE_S", 0.3)
    cluster, loop = remote(), asyncio.get_running_loop()
    (tmp_path / "stubborn").touch()
    await cluster.kill("n1")
    await cluster.start("n1")
    (tmp_path / "stubborn").unlink()
    pids, began_s = await cluster.pids(), loop.time()
    for op in ("terminate", "end-terminate"):
        await cluster.request(op, "n1", Lease("h"))
    assert loop.time() - began_s >= 0.3
    assert await cluster.pids() not in ({}, pids)


@pytest.mark.parametrize(("flag", "message"), [("broken", "exited with code 3"), ("hung", "is not ready")])
async def test_process_that_does_not_come_back_is_an_error(
    supervisor: asyncio.Task[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flag: str, message: str
) -> None:
    monkeypatch.setattr(child_process, "RESTART_TIMEOUT_S", 0.2 if flag == "hung" else 30)
    (tmp_path / flag).touch()
    await remote().request("kill", "n1", Lease("h"))
    with pytest.raises(DevError, match=message):
        await remote().request("end-kill", "n1", Lease("h"))


async def test_no_heal_is_traced_if_the_process_does_not_come_back(
    supervisor: asyncio.Task[int], tmp_path: Path
) -> None:
    (tmp_path / "broken").touch()
    await remote().request("kill", "n1", Lease("h", 1, (FaultEvent("f:n1", "kill", "n1"),)))
    assert await asyncio.wait_for(supervisor, 30) == 3
    assert not read_trace(tmp_path).kind("heal")


@pytest.mark.parametrize("op", FAULT_OPS)
async def test_expired_fault_is_undone_and_traced(supervisor: asyncio.Task[int], tmp_path: Path, op: str) -> None:
    cluster = remote()
    await cluster.request(op, "n1", Lease("h", 50, (FaultEvent("f:n1", op, "n1"),)))
    await eventually(lambda: read_trace(tmp_path).kind("heal"), "the heal", ignoring=(TraceUnreadable,))
    assert (await cluster.states())["n1"] == "running"
    supervisor.cancel()
    await asyncio.gather(supervisor, return_exceptions=True)
    [heal] = read_trace(tmp_path).kind("heal")
    assert (heal.text("id"), heal.text("kind"), heal.text("by")) == ("f:n1", op, "lease-expired")


async def test_fault_is_traced_after_the_file_was_pruned(supervisor: asyncio.Task[int], tmp_path: Path) -> None:
    for _ in range(2):
        await remote().pause("n1")
        await eventually(lambda: read_trace(tmp_path).kind("note"), "the note", ignoring=(TraceUnreadable,))
        [name] = os.listdir(tmp_path)
        os.unlink(tmp_path / name)


async def test_events_in_quick_succession_share_one_file(supervisor: asyncio.Task[int], tmp_path: Path) -> None:
    await eventually(lambda: os.listdir(tmp_path), "the first file")
    [name] = os.listdir(tmp_path)
    os.unlink(tmp_path / name)
    await remote().pause("n1")  # traces a note and the fault
    await eventually(lambda: read_trace(tmp_path).kind("applied-fault"), "the fault", ignoring=(TraceUnreadable,))
    assert len(os.listdir(tmp_path)) == 1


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
