"""The expectations of ``load.http.crash``."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.backends.protocols import Allocation, ApiResponse
from chaos.errors import ScenarioInvalid
from chaos.scenario.http_load import HttpLoadGenerator
from chaos.scenario.schema import fault_schedule
from chaos.verdict.stalls import now_s
from scheduler.model.responses.jobs import JobDetail
from tests.support.fakes.responses import document_of
from tests.support.scenarios import load_scenario
from tests.support.virtual_loop import run_virtually


class Cluster:
    """The API and gateway of a cluster that restarts a server after `delay_s`, and reports `restarts`."""

    replicas = ("n1",)

    def __init__(self, delay_s: float, restarts: int) -> None:
        self._delay_s = delay_s
        self._job = {"restarts": restarts, "replicas": 3, "counts": {"ready": 3}}

    async def get(self, host, path, timeout_s):
        return "" if path == "/crash" or float(path.rpartition("/")[2]) > self._delay_s else "status 404"

    async def request(self, replica, path, timeout_s):
        return ApiResponse(200, document_of(JobDetail, **self._job))


@pytest.mark.parametrize(
    ("delay_s", "restarts", "failed"),
    [(1, 2, []), (11, 2, ["server-restarted"] * 2), (1, 1, ["restart-count"]), (1, 3, ["restart-count"])],
)
def test_server_must_return_before_the_heal_and_be_counted_once(delay_s, restarts, failed):
    scenario, cluster = load_scenario("control-plane-outage", {"outage": "3m"}), Cluster(delay_s, restarts)
    faults = fault_schedule(scenario)
    assert [(fault.start_s, fault.end_s) for fault in faults] == [(1, 181), (198, 378)]
    load = HttpLoadGenerator(scenario.load.http, cluster, cluster, None, "run")
    run_virtually(load.crash_servers(faults, asyncio.Event(), print))
    run_virtually(load.check_restart_count(print))
    assert [claim.name for claim in load.claims if claim.status == "violated"] == failed


def test_fault_that_would_begin_after_the_crash_is_rejected():
    with pytest.raises(ScenarioInvalid, match="at least 12 s"):
        load_scenario("control-plane-outage", {"outage": "5s"})


@pytest.mark.parametrize(("pull", "is_deployed"), [("active", True), ("failing", False)])
def test_deployment_waits_for_a_pull_that_makes_progress(monkeypatch, pull, is_deployed):
    status = AsyncMock()
    status.get.side_effect = lambda *_: Mock(ready=100) if now_s() > 300 else None
    status.job.return_value.progress = {"default/load-http-run.0": "the download stalled"}
    monkeypatch.setattr("chaos.scenario.http_load.StatusReader", lambda _: status)
    cluster = AsyncMock(replicas=["n1"])
    cluster.write.return_value.status, cluster.get.return_value = 200, ""
    cluster.allocations.return_value = [Allocation("default/load-http-run.0", "a1", 1, "", "starting", pull=pull)]
    load = HttpLoadGenerator(load_scenario("control-plane-outage", {}).load.http, cluster, cluster, None, "run")
    problem = run_virtually(load.deploy(cluster))
    assert not problem if is_deployed else problem.endswith("the download stalled")
