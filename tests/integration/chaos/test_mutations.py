"""A real agent started with `--break stop-unlisted-allocations` misbehaves, and the checker catches it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.checkers.runner import check_trace
from chaos.trace.reader import read_trace
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.task import Task
from scheduler.model.types import Limits, Workload
from tests.support.clusters.agent_process import AgentProcess
from tests.support.fakes.replica import FakeReplica

pytestmark = pytest.mark.root

ALLOCATION = "default/web.0"


class BrokenAgent(AgentProcess):
    """An agent that is started through the CLI, with a mutation."""

    breaks: tuple[str, ...] = ()

    def start(self) -> None:
        words = [word for name in self.breaks for word in ("--break", name)]
        with self._log_path.open("ab") as log:
            clean = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
            command = [sys.executable, "-m", "skerry", "agent", "--config", str(self._config), *words]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=clean)


@pytest.fixture
async def replica() -> AsyncIterator[FakeReplica]:
    one = await FakeReplica().open()
    yield one
    await one.close()


@pytest.fixture
async def agent(tmp_path: Path, replica: FakeReplica) -> AsyncIterator[BrokenAgent]:
    one = BrokenAgent(tmp_path / "a1", "a1", f"b{os.getpid()}", [replica.address])
    yield one
    await one.clean_up()


def _web(epoch: int, name: str = ALLOCATION) -> Assignment:
    work = Workload(
        "web",
        "default",
        "service",
        Task(command=("/bin/sleep", "60"), termination_grace_period_seconds=1),
        Limits(0, 0, 0),
        (),
        "keep",
    )
    return Assignment(name, epoch, 1, work)


async def _runs(replica: FakeReplica, name: str) -> None:
    await replica.until(lambda: any(report.state == "running" for report in replica.reports(name)))


async def _ran_into_an_empty_set(agent: BrokenAgent, replica: FakeReplica) -> None:
    """Have the agent run a workload, and then send it a desired set that omits the workload."""
    agent.start()
    await replica.until(lambda: replica.connected)
    replica.assignments = [_web(50)]
    await replica.push()
    await _runs(replica, ALLOCATION)
    replica.assignments = [_web(60, "default/other.0")]
    await replica.push()
    await _runs(replica, "default/other.0")  # so the agent has processed the set


async def test_mutated_agent_stops_unlisted_allocation_and_checker_reports_it(agent, replica, tmp_path):
    agent.breaks = ("stop-unlisted-allocations",)
    await _ran_into_an_empty_set(agent, replica)
    await replica.until(lambda: any(report.state == "exited" for report in replica.reports(ALLOCATION)))
    assert "DELIBERATELY BROKEN" in agent.log
    await agent.end()
    found = {invariant.name: invariant for invariant in check_trace(read_trace(tmp_path / "trace")).invariants}[
        "no-unrequested-stop"
    ]
    assert found.ok is False
    assert ALLOCATION in found.detail
    assert any(
        "stop-unlisted-allocations" in file.read_text().splitlines()[0]
        for file in (tmp_path / "trace").glob("a1-*.jsonl")
    )


async def test_unmutated_agent_keeps_unlisted_allocation_running(agent, replica, tmp_path):
    await _ran_into_an_empty_set(agent, replica)
    assert not any(report.state == "exited" for report in replica.reports(ALLOCATION))
    await agent.end()
    found = {invariant.name: invariant for invariant in check_trace(read_trace(tmp_path / "trace")).invariants}[
        "no-unrequested-stop"
    ]
    assert found.ok is not False
