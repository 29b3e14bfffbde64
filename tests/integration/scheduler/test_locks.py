"""Distributed locks against real replicas: leader changes, quorum loss and FIFO order."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from scheduler.errors import LockBusy, LockLost
from scheduler.lock_client import Lock
from skerry.client.client import Client
from skerry.errors import ApiError
from testbed.clusters.replicas import ProblemResponse, ReplicaCluster


def client_of(cluster: ReplicaCluster) -> Client:
    return Client([cluster.url(name) for name in cluster.names], token=cluster.api_token)


async def command_under_lock(cluster: ReplicaCluster, *arguments: str) -> asyncio.subprocess.Process:
    """Run ``skerry lock acquire …``."""
    environ = os.environ | {
        "SKERRY_ADDRESS": ",".join(cluster.url(name) for name in cluster.names),
        "SKERRY_TOKEN": cluster.api_token,
    }
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "skerry", "lock", "acquire", *arguments,
        env=environ, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip


async def hold_while(lock: Lock, happens: Callable[[], None]) -> None:
    async with lock:
        happens()
        await asyncio.sleep(30)


async def test_one_holder_at_a_time_in_order_while_the_leader_is_killed(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path) as cluster:
        await cluster.start()
        leader = await cluster.whole(timeout_s=30)
        inside: list[int] = []
        tokens: list[int] = []

        async def work(number: int) -> None:
            async with client_of(cluster) as client, client.locks.lock("db", ttl_s=5) as lock:
                inside.append(number)
                assert len(inside) == 1, "one holder at a time"
                tokens.append(int(lock.token.partition(":")[2]))
                if len(tokens) == 2:
                    await cluster.replicas[leader].kill()
                    await cluster.submit("later", via=next(cluster.followers(leader)))
                inside.remove(number)

        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            for number in range(6):
                group.create_task(work(number))
        assert len(tokens) == 6
        assert tokens == sorted(set(tokens)), "tokens rise from holder to holder"
        async with client_of(cluster) as client:
            assert (await client.locks.list()).locks == []


async def test_without_a_majority_a_holder_learns_in_time_that_its_lock_is_lost(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.whole(timeout_s=30)
        marker = tmp_path / "began"
        process = await command_under_lock(
            cluster,
            "shell",
            "--ttl",
            "3s",
            "--",
            "sh",
            "-c",
            f"trap '' TERM; : > {marker}; while :; do sleep 0.05; done",
        )

        async def began() -> bool:
            return marker.exists()

        def pause() -> None:
            for name in cluster.names[1:]:
                running = cluster.replicas[name].process
                assert running is not None
                running.send_signal(signal.SIGSTOP)

        await cluster.until(began)
        async with client_of(cluster) as client:
            with pytest.raises(LockBusy):
                await client.locks.lock("shell", wait_s=0).acquire()
            lock = client.locks.lock("python", ttl_s=2)
            with pytest.raises(LockLost):
                await hold_while(lock, pause)
            assert lock.left_s == 0
            _, said = await asyncio.wait_for(process.communicate(), 10)
            assert process.returncode == 1
            assert b"lock-lost" in said


async def test_lock_command_returns_its_exit_code_and_a_retry_gets_the_first_result(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster:
        await cluster.start()
        await cluster.formed()
        process = await command_under_lock(
            cluster, "a", "--", "sh", "-c", "echo $SKERRY_LOCK $SKERRY_LOCK_TOKEN; exit 7"
        )
        out, _ = await process.communicate()
        assert process.returncode == 7
        name, token = out.decode().split()
        assert name == "a"
        assert [part.isdigit() for part in token.split(":")] == [True, True]

        async def post(path: str, body: Any = None) -> dict[str, Any]:
            return await cluster.call("POST", f"/v1/{path}", body, via="n1")

        session = (await post("sessions", {"ttl_ms": 60_000}))["session"]
        taken = await post("locks/a/acquire", {"session": session, "serial": 1})
        await post("locks/a/release", {"session": session, "serial": 2})
        await cluster.replicas["n1"].kill()
        await cluster.start()
        await cluster.formed()
        assert await post("locks/a/acquire", {"session": session, "serial": 1}) == taken
        assert (await cluster.call("GET", "/v1/locks/a", via="n1"))["state"] == "free"
        with pytest.raises(ProblemResponse) as reused:
            await post("locks/b/acquire", {"session": session, "serial": 1})
        assert reused.value.code == "serial-reused"
        await post(f"sessions/{session}/close")
        with pytest.raises(ProblemResponse) as over:
            await post("locks/a/acquire", {"session": session, "serial": 1})
        assert (over.value.status, over.value.code, over.value.outcome) == (410, "session-expired", "unknown")


async def test_lock_can_be_released_after_an_invalid_name_was_tried(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster:
        await cluster.start()
        await cluster.formed()
        async with client_of(cluster) as client:
            lock = client.locks.lock("deploy", ttl_s=60)
            await lock.acquire()
            with pytest.raises(ApiError, match="does not hold depoly"):
                await client.locks.release("depoly", lock.session)
            given_back = await client.locks.release("deploy", lock.session)
            assert given_back.state == "released"
            assert await client.locks.release("deploy", lock.session) == given_back
            assert (await client.locks.list()).locks == []
            await lock.release()


@pytest.mark.parametrize(
    ("script", "victim", "number"),
    [
        ("sh -c 'trap \"sleep 1; exit\" TERM; echo $$ $0; while :; do sleep 0.1; done' $PPID; :", "cli", "SIGTERM"),
        pytest.param("setsid sleep 1 & echo $! $PPID", "cli", "SIGCONT", marks=pytest.mark.soak),
        ("setsid sleep 60 & echo $! $PPID; wait", "cli", "SIGKILL"),
        pytest.param("sleep 60 & echo $! $PPID; wait", "cli", "SIGSTOP", marks=pytest.mark.soak),
        ("sleep 60 & echo $! $PPID; wait", "supervisor", "SIGKILL"),
    ],
    ids=["slow-cleanup", "daemon", "cli-killed", "cli-suspended", "supervisor-killed"],
)
async def test_children_exit_before_the_next_holder(tmp_path: Path, script: str, victim: str, number: str) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster:
        await cluster.start()
        await cluster.formed()
        cli = await command_under_lock(cluster, "a", "--ttl", "2s", "--", "sh", "-c", script)
        assert cli.stdout is not None
        child, supervisor = map(int, (await cli.stdout.readline()).split())
        os.kill(cli.pid if victim == "cli" else supervisor, signal.Signals[number])
        try:
            async with client_of(cluster) as client, client.locks.lock("a", wait_s=20):
                with pytest.raises(ProcessLookupError):
                    os.kill(child, signal.SIGKILL)
        finally:
            if number == "SIGSTOP":
                cli.send_signal(signal.SIGCONT)
            _, stderr = await cli.communicate()
        assert (b"lock-lost" in stderr) == (number == "SIGSTOP")
