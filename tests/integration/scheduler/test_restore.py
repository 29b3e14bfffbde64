"""Backup, restore and single-survivor recovery, while an agent's workloads keep running."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.runtime.disk import RealDisk
from cluster.runtime.rng import SystemRng
from raft.messages import COMMAND, Entry
from raft.storage.log_store import LogStore
from testbed.clusters.dev_cluster import COMMAND_S
from testbed.clusters.fork_server import run_skerry
from testbed.clusters.replicas import ProblemResponse, ReplicaCluster
from tests.support.clusters.agent_process import AgentProcess

pytestmark = pytest.mark.root

NODE = f"r{os.getpid()}"


async def skerry(cluster: ReplicaCluster, node: str, *arguments: str) -> tuple[int, dict[str, Any]]:
    """Run the command line as an operator of `node` does; returns exit code and answer."""
    settings = {key: value for key, value in cluster.settings(node).items() if not key.endswith("PEERS")}
    environ = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
    environ |= settings | {"SKERRY_TOKEN": cluster.api_token, "SKERRY_ADDRESS": cluster.url(node)}
    ran = await asyncio.to_thread(run_skerry, [*arguments, "-o", "json"], environ, timeout_s=COMMAND_S)
    return ran.returncode, msgspec.json.decode(ran.stdout)


@pytest.fixture
async def cluster(tmp_path: Path, other_cgroups: object) -> AsyncIterator[ReplicaCluster]:
    async with ReplicaCluster(tmp_path, 3, election_timeout_ms=1000) as cluster:
        await cluster.start()
        await cluster.formed(60.0)
        yield cluster


@pytest.fixture
async def agent(cluster: ReplicaCluster) -> AsyncIterator[AgentProcess]:
    addresses = [f"127.0.0.1:{port}" for port in cluster.link_ports.values()]
    agent = AgentProcess(cluster.directory / "a1", NODE, "test", addresses, token=cluster.link_token)
    agent.start()
    try:
        yield agent
    finally:
        await agent.clean_up()


async def running(cluster: ReplicaCluster, job: str, *, via: str) -> dict[str, Any]:
    """Wait until the job's allocation runs, and return it."""

    async def probe() -> dict[str, Any] | None:
        try:
            found = (await cluster.call("GET", f"/v1/jobs/default/{job}", via=via))["allocations"]
        except (ProblemResponse, OSError):
            return None
        return found[0] if found and found[0]["state"] == "running" else None

    return dict(await cluster.until(probe, 60.0))


def alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


async def test_restored_cluster_adopts_known_stops_unknown_and_restarts_exited_workloads(
    cluster: ReplicaCluster, agent: AgentProcess
) -> None:
    strict = {"command": ["/bin/sleep", "600"], "on_disconnect": "stop"}
    await cluster.submit("kept", via="n1", **strict)
    kept = await running(cluster, "kept", via="n1")
    await cluster.submit("ended", via="n1", command=["/bin/sleep", "600"])
    ended = await running(cluster, "ended", via="n1")
    file = cluster.directory / "backup"
    code, made = await skerry(cluster, "n2", "backup", "--out", str(file))
    assert code == 0, made
    assert file.stat().st_mode & 0o077 == 0, "it holds what the jobs' environment does"
    assert (await skerry(cluster, "n2", "backup", "--out", str(file)))[0] == 2, "a backup is not written over"
    fillers = [cluster.submit(f"f{number}", via="n1", kind="batch", replicas=0) for number in range(100)]
    await asyncio.gather(*fillers)  # nodes have seen a log that is far longer than the backup's
    await cluster.submit("later", via="n1", command=["/bin/sleep", "600"])
    later = await running(cluster, "later", via="n1")
    await cluster.call("POST", "/v1/jobs/default/ended/stop", {"request_id": "end"}, via="n1")

    async def over() -> bool:
        return (await cluster.call("GET", "/v1/jobs/default/ended", via="n1"))["state"] == "stopped"

    await cluster.until(over, 30.0)
    for name in cluster.names:
        await cluster.replicas[name].kill()
        (cluster.directory / name).rename(cluster.directory / f"lost-{name}")

    code, told = await skerry(cluster, "n1", "restore", str(file))
    assert (code, told["index"]) == (0, made["index"])
    await cluster.start("n1")
    again = await running(cluster, "kept", via="n1")
    assert (again["pid"], again["epoch"]) == (kept["pid"], kept["epoch"]), "it was not restarted"

    async def stopped() -> bool:
        return not alive(later["pid"])

    await cluster.until(stopped, 30.0)

    async def started_again() -> bool:
        return (await running(cluster, "ended", via="n1"))["pid"] != ended["pid"]

    await cluster.until(started_again, 30.0)
    await cluster.submit("new", via="n1", **strict)
    new = await running(cluster, "new", via="n1")  # a `stop` workload starts only under a lease of its registration
    assert new["epoch"] > later["epoch"]
    members = await cluster.call("GET", "/v1/members", via="n1")
    assert members["generation"] == told["generation"] > 1
    assert [member["id"] for member in members["members"]] == ["n1"]


@pytest.mark.slow
async def test_reverted_cluster_halts_until_it_is_recovered(cluster: ReplicaCluster, agent: AgentProcess) -> None:
    await cluster.submit("kept", via="n1", command=["/bin/sleep", "600"])
    kept = await running(cluster, "kept", via="n1")
    saved = {path: path.read_bytes() for path in cluster.directory.glob("n?/log-*.seg")}
    await cluster.submit("later", via="n1", command=["/bin/sleep", "600"])
    later = await running(cluster, "later", via="n1")
    for replica in cluster.replicas.values():
        await replica.kill()
    for path, content in saved.items():
        path.write_bytes(content)
    await cluster.start()
    for name in cluster.names:
        await running(cluster, "kept", via=name)

    async def names_the_way_out() -> bool:
        status = await cluster.call("GET", "/v1/status", via="n1")
        return any("skerry recover" in alert for alert in status["alerts"])

    await cluster.until(names_the_way_out, 30.0)
    with pytest.raises(ProblemResponse) as refusal:
        await cluster.submit("refused", via="n2")
    assert (refusal.value.code, refusal.value.outcome) == ("log-reverted", "not-done")
    assert alive(later["pid"])

    for replica in cluster.replicas.values():
        await replica.kill()
    assert (await skerry(cluster, "n1", "recover", "--accept-data-loss"))[0] == 0
    await cluster.start("n1")
    await running(cluster, "kept", via="n1")
    await cluster.submit("new", via="n1", command=["/bin/sleep", "600"])
    assert (await running(cluster, "new", via="n1"))["epoch"] > later["epoch"]
    assert alive(kept["pid"])


async def test_a_survivor_becomes_a_cluster_of_one_that_the_others_cannot_rejoin(cluster: ReplicaCluster) -> None:
    await cluster.submit("before", via="n1")
    await cluster.whole(60.0)
    for name in cluster.names:
        await cluster.replicas[name].kill()
    code, asked = await skerry(cluster, "n2", "recover")
    assert (code, asked["error"]["code"]) == (2, "usage")
    assert "would be lost" in asked["error"]["message"]
    code, told = await skerry(cluster, "n2", "recover", "--accept-data-loss")
    assert code == 0, told
    await cluster.start("n2")

    async def serves() -> bool:
        try:
            return "default/before" in await cluster.jobs("n2")
        except (ProblemResponse, OSError):
            return False

    await cluster.until(serves, 60.0)
    await cluster.submit("after", via="n2")
    await cluster.start("n1")

    async def refused() -> bool:
        return "wrong-generation" in cluster.replicas["n1"].said()

    await cluster.until(refused, 60.0)
    members = await cluster.call("GET", "/v1/members", via="n2")
    assert [member["id"] for member in members["members"]] == ["n2"]
    with pytest.raises(ProblemResponse):
        await cluster.call("GET", "/v1/jobs", via="n1")


@pytest.mark.slow
async def test_recover_until_index_repairs_a_log_that_crashes_the_replica(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster:
        replica = cluster.replicas["n1"]
        await cluster.start()
        await cluster.formed(60.0)
        await cluster.submit("kept", via="n1")
        await replica.kill()
        store = LogStore.open(RealDisk(tmp_path / "n1"), node_id="n1", cluster_name="test", rng=SystemRng())
        good = store.last_index
        store.append(None, (Entry(store.last_term, good + 1, COMMAND, bytes.fromhex("dc000263c0")),))
        store.close()
        await replica.start()
        assert await replica.exited() == 1

        code, response = await skerry(cluster, "n1", "recover", "--accept-data-loss")
        assert code == 1
        assert f"--until-index {good} " in response["error"]["hint"]
        code, response = await skerry(cluster, "n1", "recover", f"--until-index={good}")
        assert code == 2
        assert f"entries {good + 1} to " in response["error"]["message"]
        code, response = await skerry(cluster, "n1", "recover", f"--until-index={good}", "--accept-data-loss")
        assert (code, response["index"]) == (0, good)

        await cluster.start()
        await cluster.formed(60.0)
        await cluster.submit("new", via="n1")
        assert sorted(await cluster.jobs("n1")) == ["default/kept", "default/new"]


PLANTED_BUG = """
from scheduler.state.store import StateStore
end = StateStore.end
StateStore.end = lambda store, row, exit, **more: 1 / 0 if exit.code == 42 else end(store, row, exit, **more)
"""


@pytest.mark.slow
async def test_job_whose_report_crashes_apply_is_set_aside(tmp_path: Path, other_cgroups: object) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster, contextlib.AsyncExitStack() as stack:
        replica = cluster.replicas["n1"]
        replica.before = PLANTED_BUG
        addresses = [f"127.0.0.1:{cluster.link_ports['n1']}"]
        agent = AgentProcess(tmp_path / "a1", NODE, "test", addresses, token=cluster.link_token)
        agent.start()
        stack.push_async_callback(agent.clean_up)
        await cluster.start()
        await cluster.formed(60.0)
        await cluster.submit("kept", via="n1", command=["/bin/sleep", "600"])
        kept = await running(cluster, "kept", via="n1")
        command = ["/bin/sh", "-c", "case $SKERRY_ALLOCATION in *.0) exec sleep 600; esac; exit 42"]
        await cluster.submit("bad", via="n1", kind="batch", restartPolicy="Never", command=command)
        sibling = await running(cluster, "bad", via="n1")
        await cluster.call("POST", "/v1/jobs/default/bad/scale", {"replicas": 2, "request_id": "more"}, via="n1")
        assert await replica.exited(60.0) == 70
        assert f"(ReportStatuses, job default/bad, node {NODE})" in replica.said()

        options = re.findall(r"--until-index \d+ --quarantine default/bad", replica.said())[0].split()
        code, response = await skerry(cluster, "n1", "recover", *options, "--quarantine=typo", "--accept-data-loss")
        assert (code, response["error"]["code"]) == (1, "restore-refused")
        assert (await skerry(cluster, "n1", "recover", *options, "--accept-data-loss"))[0] == 0
        await cluster.start()
        await cluster.formed(60.0)
        assert (await cluster.jobs("n1"))["default/bad"]["state"] == "quarantined"

        async def sibling_stopped() -> bool:
            return not alive(sibling["pid"])

        await cluster.until(sibling_stopped, 30.0)
        await cluster.submit("bad", via="n1", request_id="corrected", kind="batch", command=["/bin/sleep", "600"])
        await running(cluster, "bad", via="n1")
        assert (await running(cluster, "kept", via="n1"))["pid"] == kept["pid"]
