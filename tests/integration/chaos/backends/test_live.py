"""Scenarios against three real replicas behind the chaos proxy, and faults that outlive their injector."""

from __future__ import annotations

import asyncio
import copy
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from chaos.backends.live import heal_everything, open_backend
from chaos.backends.toxiproxy_client import ToxiproxyClient
from chaos.cluster_status import StatusReader
from chaos.errors import ProxyRefused, SelectorUnresolved
from chaos.faults.engine import Engine
from chaos.faults.steps import ScheduledFault, Step
from chaos.report.story.summary import explain_trace
from chaos.scenario.judging.judgement import ended_early
from chaos.scenario.live import run_scenario
from chaos.scenario.results import RunResult
from chaos.scenario.schema import parse_scenario
from chaos.trace.clients.load_jobs import belongs_to_run
from chaos.trace.excerpt.checkpoint import Checkpoint, RunTrace, save_checkpoint
from chaos.trace.faults import fault_intervals
from chaos.trace.reader import damage, read_trace
from skerry.dev.control import DevCluster, RemoteCluster
from skerry.errors import Unreachable
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import eventually
from tests.support.toxiproxy import stock_toxiproxy

SHORT = """
name = "short"
duration = "10s"
[cluster]
replicas = 3
[load]
rate = "30/s"
jobs = 20
order = "sequential"
replicas = 1
[[at]]
t = "1s"
fault = "partition"
groups = ["minority", "rest+agent:*"]
id = "p"
for = "8s"  # an agent whose session is on the isolated leader needs 4.5 s to notice and move
[expect]
always = ["election-safety", "no-acknowledged-placement-lost", "link-cut-silent", "commit-by-quorum"]
eventually = { leader = "5s", state-hash-equal = "10s", all-placed = "15s" }
sometimes = ["leader-changed", "write-during-fault", "placed-during-fault", "link-cut"]
budget = { acked_lost = 0 }
"""


EXTERNAL = """
name = "external"
duration = "3s"
[cluster]
replicas = 3
[load]
rate = "20/s"
[[at]]
t = "0.5s"
fault = "isolate"
target = "follower"
for = "2s"
[expect]
always = ["election-safety", "link-cut-silent"]
sometimes = ["link-cut"]
"""

BRIEF = """
name = "brief"
duration = "300ms"
cluster = {replicas = 3}
load = {rate = "20/s"}
at = [{t = "0s", fault = "pause", target = "agent:a1", for = "100ms"}]
"""

INJECTOR = """
import asyncio, sys
from pathlib import Path
from random import Random
from chaos.backends.live import open_backend
from chaos.cluster_status import StatusReader
from chaos.faults.engine import Engine
from chaos.faults.steps import ScheduledFault, Step
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.dev.control import DevCluster
from skerry.client.discovery import read_cluster_info

async def main():
    async with open_backend(DevCluster(read_cluster_info(Path(sys.argv[1]))), lease_ms=3000) as backend:
        engine = Engine(backend, StatusReader(backend.api), Random(1), "doomed")
        for fault, target in (("isolate", "replica:n3"), ("pause", "agent:a1"), ("kill", "replica:n3")):
            await engine.inject(ScheduledFault(fault, Step("0s", fault=fault, target=target), 0, 600))
        await asyncio.sleep(4)  # longer than the lease
        print("injected", flush=True)
        await asyncio.sleep(600)

patch_asyncio_timeout()
asyncio.run(main())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    dev = CliCluster(tmp_path_factory.mktemp("live") / "cluster")
    facts = dev.start("--replicas", "3", "--agents", "1")
    try:
        yield DevCluster(facts)
    finally:
        dev.run("dev", "stop")


@pytest.mark.slow
async def test_a_partitioned_leader_loses_nothing_and_a_cancelled_run_heals(cluster: DevCluster) -> None:
    said: list[str] = []
    result = await run_scenario(parse_scenario(SHORT, "short.toml"), cluster, seed=3, say=said.append)
    assert result.reasons == ()
    assert result.verdict == "pass"
    assert result.metrics["acked"] is not None
    assert result.metrics["acked"] > 30
    assert result.metrics["acked_lost"] == 0
    assert result.metrics["elections"] is not None
    assert result.metrics["elections"] >= 1
    assert {finding.name for finding in result.invariants if finding.ok is False} == set()
    story = "\n".join(sentence.line for sentence in explain_trace(read_trace(cluster.trace)))
    assert "no bytes had crossed" in story
    assert re.search(r"Partial outage: clients of n\d had no write acknowledged for", story)

    running = asyncio.create_task(run_scenario(parse_scenario(SHORT, "short.toml"), cluster))
    client = ToxiproxyClient(cluster.chaos_api, token=cluster.chaos_token)
    async with asyncio.timeout(30):
        while not await client.toxics():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert await client.toxics() == []
    listed = await asyncio.to_thread(CliCluster(cluster.trace.parent).json, "job", "ls")
    assert listed["jobs"] == []
    with pytest.raises(ProxyRefused, match="401"):
        await ToxiproxyClient(cluster.chaos_api).set_enabled("n1~n2", False)

    larger = SHORT.replace("replicas = 3", "replicas = 5\nagents = 1")
    result = await run_scenario(parse_scenario(larger, "larger.toml"), cluster)
    assert result.verdict == "unknown"
    assert "needs 5 replicas and 1 agents" in result.reasons[0]

    await cluster.kill("n1")
    await cluster.pause("n2")
    await client.set_enabled("n1~n2", False)
    assert sorted(await heal_everything(cluster)) == ["n1 started", "n1~n2", "n2 resumed"]
    assert "n1" in await cluster.pids()
    assert await heal_everything(cluster) == []
    async with open_backend(cluster) as backend:

        async def has_recovered() -> bool:
            roles = await StatusReader(backend.api).roles()
            return bool(roles.leader and roles.agents)

        await eventually(has_recovered, "the next test can use the cluster", pause_s=0.1)


@pytest.mark.slow
async def test_stock_toxiproxy_server_gets_a_verdict(cluster: DevCluster, tmp_path: Path) -> None:
    class Untraced(RemoteCluster):
        async def collect_trace(self) -> None:
            await super().collect_trace()
            for file in self.trace.glob("proxy-*"):
                file.unlink()

    async with stock_toxiproxy(cluster.chaos_api) as url:
        remote = Untraced(
            cluster.apis, token=cluster.token, chaos_api=url, chaos_token=cluster.chaos_token, trace=tmp_path
        )
        remote.ca_file = cluster.ca_file
        remote.checkpoint = tmp_path / "checkpoint"
        earlier = RunTrace(cluster.trace, Checkpoint(), {}, tmp_path / "earlier").finish("earlier")
        save_checkpoint(remote.checkpoint, earlier)
        result = await run_scenario(parse_scenario(EXTERNAL, "external.toml"), remote, own_trace=tmp_path / "own")
    assert (result.verdict, result.reasons) == ("pass", ())
    assert_only_own_trace(result)
    assert not read_trace(remote.trace).kind("store"), "the start of a replica was downloaded again"


async def test_failed_download_keeps_the_events_at_hand(
    cluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "collect_trace", AsyncMock(side_effect=[None, Unreachable("interrupted")]))
    with pytest.raises(Unreachable):
        await run_scenario(parse_scenario(BRIEF, "brief.toml"), cluster, own_trace=tmp_path / "own")
    assert read_trace(tmp_path / "own").incarnations_of("client")


def assert_only_own_trace(result: RunResult) -> None:
    trace = read_trace(Path(result.trace))
    assert [meta.text("scenario") for meta in trace.kind("meta") if meta.text("scenario")] == [result.scenario]
    assert all(result.run in event.text("id") for event in trace.kind("fault"))
    assert all(belongs_to_run(event.text("key"), result.run) for event in trace.kind("op"))
    assert damage(trace) == []
    assert {"commit-by-quorum", "deterministic-apply"} <= {finding.name for finding in result.invariants if finding.ok}


@pytest.mark.parametrize(
    ("fault", "when"),
    [
        ("pause", "start"),
        ("isolate", "start"),
        ("pause", "run"),
        ("isolate", "run"),
        ("by-hand", "run"),
        ("pause", "past"),
    ],
)
@pytest.mark.slow
async def test_fault_of_another_client_makes_a_run_unknown(
    cluster: DevCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, when: str
) -> None:
    other = copy.copy(cluster)
    other.trace = tmp_path  # like a remote client, whose events are not in the cluster's trace
    run_faults = Engine.run
    async with open_backend(other) as backend:
        engine = Engine(backend, StatusReader(backend.api), Random(1), "other")

        async def inject() -> None:
            if fault == "by-hand":
                await ToxiproxyClient(cluster.chaos_api, token=cluster.chaos_token).set_enabled("a1~n1", False)
            else:
                await engine.inject(ScheduledFault("f", Step("0s", fault=fault, target="agent:a1"), 0, 600))

        async def disturb_and_run(*arguments: Any) -> None:
            await inject()
            await engine.heal_all()
            await run_faults(*arguments)

        if when == "run":
            monkeypatch.setattr(Engine, "run", disturb_and_run)
        else:
            await inject()
        if when == "past":
            await engine.heal_all()
        try:
            result = await run_scenario(parse_scenario(BRIEF, "brief.toml"), cluster, own_trace=tmp_path / "own")
        finally:
            await engine.heal_all()
            await heal_everything(cluster)
    assert result.verdict == ("pass" if when == "past" else "unknown"), result.reasons
    assert when == "past" or result.reasons[0].startswith("another client's fault")
    if when == "past":
        assert_only_own_trace(result)


@pytest.mark.slow
async def test_run_keeps_no_name_of_another_namespace(cluster: DevCluster, tmp_path: Path) -> None:
    job = {"name": "payroll", "namespace": "finance", "command": ["sleep", "600"], "terminationGracePeriodSeconds": 0}
    async with open_backend(cluster) as backend:
        await backend.api.request("n1", "/v1/jobs", body={"job": job, "request_id": "bonuses"}, timeout_s=30)
        try:
            result = await run_scenario(parse_scenario(BRIEF, "brief.toml"), cluster, own_trace=tmp_path)
        finally:
            await backend.api.request("n1", "/v1/jobs/finance/payroll/stop", body={"request_id": "end"}, timeout_s=30)
    assert result.reasons == ()
    trace = read_trace(tmp_path)
    assert re.findall("finance|payroll|bonuses", f"{result} {trace.events}") == []
    assert all(event.text("job").startswith("default/") for event in trace.kind("job", "place"))


async def test_process_without_a_supervisor_is_rejected_before_any_fault(cluster: DevCluster, tmp_path: Path) -> None:
    remote = RemoteCluster(cluster.apis, token=cluster.token, chaos_api="", chaos_token=None, trace=tmp_path)
    remote.ca_file = cluster.ca_file
    async with open_backend(remote) as backend:
        engine = Engine(backend, StatusReader(backend.api), Random(1), "r")
        with pytest.raises(SelectorUnresolved, match="no supervisor controls n2"):
            await engine.check([ScheduledFault("f", Step("0s", fault="kill", target="replica:n2"), 0, 1)])


@pytest.mark.soak
async def test_faults_of_a_killed_injector_end_and_their_heals_are_traced(cluster: DevCluster) -> None:
    command = sys.executable, "-c", INJECTOR, str(cluster.trace.parent)
    async with open_backend(cluster) as observer, asyncio.timeout(100):
        injector = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        try:
            assert injector.stdout is not None
            assert await injector.stdout.readline() == b"injected\n"
            assert await cluster.states() == {"n1": "running", "n2": "running", "n3": "stopped", "a1": "paused"}
            assert (await observer.links.active())["n3", "a1"].cut
        finally:
            injector.kill()
            await injector.wait()
        while await observer.links.active() or set((await cluster.states()).values()) != {"running"}:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        while len(ended_early(trace := await asyncio.to_thread(read_trace, cluster.trace), "doomed")) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    assert all("lease expired" in reason for reason in ended_early(trace, "doomed"))
    assert [fault.kind for fault in fault_intervals(trace) if fault.heal is None] == []
