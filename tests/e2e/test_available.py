"""Available jobs on a real cluster: they start without a quorum, and the merge adopts them without a restart."""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import Any, TypeVar

import pytest

from cluster.errors import SkerryError
from scheduler.model.provisional import is_provisional
from scheduler.model.responses.jobs import MergeRecord
from skerry.client.client import Client
from skerry.dev.control import DevCluster
from testbed.clusters.dev_cluster import COMMAND_S, CliCluster
from testbed.polling import eventually
from testbed.sandboxer.rig import alive

T = TypeVar("T")
Running = dict[str, tuple[str, int, int]]
"""(node, epoch, PID) by allocation."""


class Splittable(CliCluster):
    dev: DevCluster

    def client(self, *replicas: str, timeout_s: float = 10.0) -> Client:
        addresses = [self.dev.apis[replica] for replica in replicas]
        return Client(addresses, token=self.dev.token, ca_file=self.dev.ca_file, timeout_s=timeout_s)

    @contextlib.asynccontextmanager
    async def split(self, *sides: str) -> AsyncIterator[None]:
        """Partition the cluster into `sides`, such as ``n3 a1 a2``."""
        groups = ["+".join(f"{'replica' if n[0] == 'n' else 'agent'}:{n}" for n in side.split()) for side in sides]
        injecting = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "skerry", "chaos", "inject", "partition", "--for=10m",
            *(f"--group={group}" for group in groups), stderr=subprocess.PIPE, env=self.environment,
        )  # fmt: skip
        try:
            assert (await injecting.stderr.readline()).startswith(b"injected")
            yield
        finally:
            injecting.send_signal(signal.SIGINT)
            await asyncio.wait_for(injecting.communicate(), COMMAND_S)

    async def agree(self) -> bool:
        async with self.client("n1") as client:
            rows = (await client.cluster.status()).replicas
        return len(rows) == 3 and len({row.digest for row in rows}) == 1 and bool(rows[0].digest)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Splittable]:
    running = Splittable(tmp_path_factory.mktemp("available") / "dev")
    try:
        running.dev = DevCluster(running.start("--replicas=3", "--agents=3", "--no-ui", "--no-gateway"))
        yield running
    finally:
        running.run("dev", "stop")


def job(name: str, replicas: int = 1, consistency: str = "available") -> dict[str, Any]:
    resources = {"requests": {"cpu": "50m", "memory": "16Mi"}}
    return {
        "name": name, "command": ["sleep", "600"], "replicas": replicas, "consistency": consistency,
        "resources": resources,
    }  # fmt: skip


async def running(client: Client, name: str, count: int, *, provisional: bool) -> Running:
    """Wait until exactly `count` allocations of a job run, according to a fork or else to the quorum."""

    async def look() -> Running:
        shown = await client.jobs.get(name)
        rows = [row for row in shown.allocations if row.state == "running" and row.ready and row.pid]
        is_settled = len(rows) == count and shown.provisional == provisional
        return {row.id: (row.node, row.epoch, row.pid) for row in rows if is_settled}

    return await eventually(look, ignoring=(SkerryError,), pause_s=0.1)


async def start_provisionally(client: Client, name: str, count: int, **fields: Any) -> Running:
    response = await eventually(
        lambda: client.jobs.submit(job(name, count) | fields, request_id=name), ignoring=(SkerryError,), pause_s=0.1
    )
    assert response.provisional
    started = await running(client, name, count, provisional=True)
    assert all(is_provisional(epoch) for _, epoch, _ in started.values())
    return started


async def assert_adopted(cluster: Splittable, name: str, before: Running) -> None:
    for replica in cluster.dev.apis:
        async with cluster.client(replica) as client:
            assert await running(client, name, len(before), provisional=False) == before
    assert all(alive(pid) for _, _, pid in before.values())
    await eventually(cluster.agree, ignoring=(SkerryError,), pause_s=0.1)


async def test_minority_runs_an_available_job_through_restarts_and_the_merge_adopts_it(cluster: Splittable) -> None:
    async def is_strong_job_refused() -> bool:
        async with cluster.client("n3", timeout_s=1) as impatient:
            with pytest.raises(SkerryError) as refusal:
                await impatient.jobs.submit(job("ledger", consistency="strong"))
        return refusal.value.code == "no-quorum" and "consistency: strong" in refusal.value.message

    async with cluster.client("n3") as client:
        await client.secrets.put("default", "edge", {"key": b"value"})
        await client.jobs.list()  # a read barrier, so that n3 has the secret
    check = ["sh", "-c", 'test "$KEY" = value']
    env = {"KEY": {"secretKeyRef": {"name": "edge", "key": "key"}}}
    prepared = {
        # The partition lasts about as long as a lease. If the merge finds a node lost, the default replaces its work.
        "on_disconnect": "keep",
        "env": env,
        "initContainers": [{"name": "check", "command": check, "env": env}],
        "readinessProbe": {"exec": {"command": check}, "periodSeconds": 1},
    }

    async with cluster.client("n3") as client, cluster.split("n3 a1 a2", "n1 n2 a3"):
        first = await start_provisionally(client, "edge", 2, **prepared)
        assert {node for node, _, _ in first.values()} <= {"a1", "a2"}
        await eventually(is_strong_job_refused, ignoring=(SkerryError,), pause_s=0.1)

        restarted = ("n3", first["default/edge.0"][0])
        await asyncio.gather(*map(cluster.dev.kill, restarted))
        await asyncio.gather(*map(cluster.dev.start, restarted))
        await eventually(
            lambda: client.allocations.logs("edge.0"), ignoring=(SkerryError,), pause_s=0.1
        )  # its agent has found the fork again
        assert (
            await eventually(
                lambda: client.jobs.scale("edge", 3, request_id="grow"), ignoring=(SkerryError,), pause_s=0.1
            )
        ).provisional
        second = await running(client, "edge", 3, provisional=True)
        assert first.items() < second.items()
        async with cluster.client("n3", "n1") as gateway:
            catalog = await gateway.services.catalog()
            assert catalog.provisional

            async def has_moved_to_the_quorum() -> bool:
                return not (await gateway.services.catalog(catalog.index)).provisional

            await eventually(has_moved_to_the_quorum, ignoring=(SkerryError,), pause_s=0.1)

    await assert_adopted(cluster, "edge", second)
    async with cluster.client("n3") as client:
        assert "default/ledger" not in [row.job for row in (await client.jobs.list()).jobs]
        await client.jobs.stop("edge")

    async def has_stopped() -> bool:
        return not any(alive(pid) for _, _, pid in second.values())

    await eventually(has_stopped, ignoring=(SkerryError,), pause_s=0.1)


@pytest.mark.soak
async def test_every_side_of_a_three_way_split_keeps_its_work(cluster: Splittable) -> None:
    async def start_on(side: int) -> Running:
        async with cluster.client(f"n{side}") as client:
            return await start_provisionally(client, f"side{side}", 1)

    async with cluster.split("n1 a1", "n2 a2", "n3 a3"):
        started = await asyncio.gather(*map(start_on, (1, 2, 3)))
    for side, before in enumerate(started, 1):
        assert before[f"default/side{side}.0"][0] == f"a{side}"
        await assert_adopted(cluster, f"side{side}", before)


@pytest.mark.slow
async def test_command_line_marks_provisional_work_and_recovers_the_edit_that_lost(cluster: Splittable) -> None:
    def skerry(*arguments: str) -> Awaitable[str]:
        return asyncio.to_thread(lambda: cluster.run(*arguments).stdout)

    minority = f"--address={cluster.dev.apis['n3']}"
    async with cluster.client("n3") as cut_off, cluster.split("n3 a1", "n1 n2 a2 a3"):
        await start_provisionally(cut_off, "both", 2)
        assert re.search(r"both\.1 +a1 +running \(provisional\)", await skerry("job", "show", "both", minority))
        status = await cut_off.cluster.status()
        assert [node.provisional_session for node in status.nodes if node.id == "a1"] == ["n3"]
        assert not any("a1" in alert and "disconnected" in alert for alert in status.alerts)
        with pytest.raises(SkerryError) as refusal:
            await cut_off._transport._exchange.send("GET", cluster.dev.apis["n3"], "/v1/jobs?prefer_quorum=true")
        assert refusal.value.details["provisional"]
        async with cluster.client("n1") as majority:
            await eventually(
                lambda: majority.jobs.submit(job("both", 1), request_id="committed"),
                ignoring=(SkerryError,),
                pause_s=0.1,
            )

    async with cluster.client("n3") as client:

        async def lost_edit() -> MergeRecord | None:
            return (await client.jobs.get("both")).lost_edit

        edit = (await eventually(lost_edit, ignoring=(SkerryError,), pause_s=0.1)).edit
        assert f"skerry job recover both {edit}" in await skerry("job", "history", "both")
        await skerry("job", "recover", "both", edit)
        await running(client, "both", 2, provisional=False)
        assert await lost_edit() is None
