"""Isolated nodes must fence their workloads before replacements start, and the checkers must notice if they do not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chaos.faults.engine import Engine
from chaos.scenario.live import run_scenario
from chaos.scenario.results import RunResult
from chaos.scenario.schema import parse_scenario
from skerry.dev.control import DevCluster
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import eventually

pytestmark = pytest.mark.root

LEASE_MS, GRACE_S = 1500, 1
WORKLOADS = 4

START = f"""
name = "isolated-agents"
duration = "7500ms"
[cluster]
replicas = 3
agents = 4
[load]
rate = "6/s"
jobs = 1
replicas = {WORKLOADS}
kind = "service"
command = ["/bin/sleep", "3600"]
on_disconnect = "stop"
grace = {GRACE_S}
[expect]
always = ["at-most-one-process", "no-unrequested-stop", "fencing", "election-safety", "no-acknowledged-placement-lost"]
eventually = {{ leader = "5s" }}
sometimes = ["replaced", "link-cut"]
budget = {{ acked_lost = 0, overlap_ms = 0, double_run_ms = 0 }}
[[at]]
t = "500ms"
fault = "isolate"
id = "i"
for = "6s"
"""
ALIVE_STOPPED_AND_KILLED = (
    START
    + """
target = "agent:1+agent:2+agent:3"
[[at]]
t = "700ms"
fault = "pause"
target = "agent:2"
id = "p"
for = "5500ms"
[[at]]
t = "700ms"
fault = "kill"
target = "agent:3"
id = "k"
for = "5500ms"
"""
)
ALIVE = START + 'target = "agent:1"\n'


@pytest.fixture
async def home(tmp_path: Path) -> AsyncIterator[CliCluster]:
    dev = CliCluster(tmp_path / "cluster")
    yield dev
    await asyncio.to_thread(dev.run, "dev", "stop")


@pytest.fixture(autouse=True)
def _faults_wait_for_the_workloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Begin the faults once every node runs a workload, and end them once the isolated workloads run elsewhere.

    Fixed times do not work on a busy machine: workloads start late, and a leader that is behind declares no node lost.
    """
    run, heal = Engine.run, Engine.heal

    async def nodes(engine: Engine) -> list[str]:
        allocations = await engine._backend.workloads.allocations()
        return [allocation.node for allocation in allocations if allocation.state == "running"]

    async def run_when_started(engine: Engine, *arguments: Any) -> None:
        async def have_started() -> bool:
            return len(await nodes(engine)) == WORKLOADS

        await eventually(have_started, "the workloads run", pause_s=0.1)
        await run(engine, *arguments)

    async def heal_when_replaced(engine: Engine, id: str) -> str | None:
        async def are_replaced() -> bool:
            isolation = engine._active.get("i")
            return not isolation or sum(node not in isolation.fault.nodes for node in await nodes(engine)) == WORKLOADS

        await eventually(are_replaced, "the workloads run on the connected nodes", pause_s=0.1)
        return await heal(engine, id)

    monkeypatch.setattr(Engine, "run", run_when_started)
    monkeypatch.setattr(Engine, "heal", heal_when_replaced)


async def _run(dev: CliCluster, scenario: str, *more: str) -> RunResult:
    settings = ("--replicas", "3", "--agents", "4", "--set", f"lease.duration_ms={LEASE_MS}", *more)
    facts = await asyncio.to_thread(dev.start, *settings)
    return await run_scenario(parse_scenario(scenario, "isolated-agents.toml"), DevCluster(facts), seed=3)


async def test_isolated_nodes_fence_workloads_with_agent_running_paused_or_killed(home):
    result = await _run(home, ALIVE_STOPPED_AND_KILLED)
    assert result.reasons == ()
    assert result.verdict == "pass"
    numbers = result.metrics
    assert numbers["replaced"] is not None
    assert numbers["replaced"] >= 3, "each of the three nodes had a workload that went on elsewhere"
    assert numbers["overlap_ms"] == 0
    assert numbers["gap_ms"] is not None
    assert numbers["gap_ms"] >= 0


@pytest.mark.soak
async def test_without_fencing_two_processes_run_at_once_and_the_run_fails(home):
    result = await _run(home, ALIVE, "--break", "no-fencing")
    assert result.verdict == "fail"
    found = {invariant.name: invariant for invariant in result.invariants}["at-most-one-process"]
    assert found.ok is False
    assert {ref.split("/")[0] for ref in found.refs} >= {"a1"}
    assert (result.metrics["overlap_ms"] or 0) > 0
