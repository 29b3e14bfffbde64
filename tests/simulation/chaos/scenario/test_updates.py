"""A step updates a job of the load, in the simulator."""

from __future__ import annotations

import asyncio

import pytest

from chaos.backends.protocols import NotSent
from chaos.errors import ScenarioInvalid
from chaos.scenario.schema import parse_scenario
from chaos.simulation.cluster import SimApi
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace
from skerry.experiments.outside import list_outside

SCENARIO = """
name = "update"
duration = "6s"
cluster.agents = 1
load = { rate = "6/s", files = ["web.toml"] }
at = [{ t = "2s", fault = "apply", file = "v2.toml" }]
expect.eventually.services-ready = "2s"
"""
WEB = """
name = "web"
replicas = 2
command = ["/bin/sleep", "600"]
readinessProbe = { exec = { command = ["/bin/true"] }, initialDelaySeconds = 1, periodSeconds = 1 }
"""
WORKING = WEB.replace("600", "900")
BROKEN = WEB.replace("/bin/sleep", "/bin/false")
REAL_REQUEST = SimApi.request


@pytest.fixture
def scenario(tmp_path):
    def with_update(update):
        (tmp_path / "web.toml").write_text(WEB)
        (tmp_path / "v2.toml").write_text(update)
        return parse_scenario(SCENARIO, str(tmp_path / "update.toml"))

    return with_update


def last_version(run):
    """Return the job's version after the last submission."""
    return max(event.number("version") for event in read_trace(run).kind("job") if event.get("do") == "submit")


def test_update_replaces_every_allocation(scenario, tmp_path):
    result = run_scenario(scenario(WORKING), out=tmp_path / "run")
    assert result.verdict == "pass", result.reasons
    starts = [event for event in read_trace(tmp_path / "run").kind("run") if event.get("do") == "start"]
    assert sorted(event.text("allocation")[-2:] for event in starts) == [".0", ".0", ".1", ".1"]


@pytest.mark.parametrize(("strategy", "verdict"), [("RollingUpdate", "pass"), ("Recreate", "fail")])
def test_broken_update_fails_the_run_only_if_it_takes_the_service_down(scenario, tmp_path, strategy, verdict):
    result = run_scenario(scenario(f'{BROKEN}strategy.type = "{strategy}"'), out=tmp_path / "run")
    assert result.verdict == verdict, result.reasons
    assert [claim.name for claim in result.unmet_claims] == ["services-ready"] * (verdict == "fail")


def test_services_ready_is_undecided_if_no_allocation_has_to_be_ready(scenario, tmp_path):
    result = run_scenario(scenario(BROKEN.replace("replicas = 2", "replicas = 1")), out=tmp_path / "run")
    assert result.verdict == "unknown"
    assert result.reasons[0].startswith("services-ready had nothing to check")


def test_load_does_not_undo_an_automatic_rollback(scenario, tmp_path):
    update = f"{BROKEN}progressDeadlineSeconds = 2\nstrategy.auto_rollback = true"
    run_scenario(scenario(update), out=tmp_path / "run")
    assert last_version(tmp_path / "run") == 2
    assert any(event.has("back_to") for event in read_trace(tmp_path / "run").kind("roll"))


def test_slow_submission_of_the_old_version_does_not_undo_the_update(scenario, tmp_path, monkeypatch):
    async def delay_the_load(api, replica, path, *, body=None, timeout_s):
        if path == "/v1/jobs" and body and body["job"]["command"][-1] == "600":
            await asyncio.sleep(0.5)
        return await REAL_REQUEST(api, replica, path, body=body, timeout_s=timeout_s)

    monkeypatch.setattr(SimApi, "request", delay_the_load)
    run_scenario(scenario(WORKING), out=tmp_path / "run")
    assert last_version(tmp_path / "run") == 2


def test_update_that_no_replica_acknowledges_makes_the_run_inconclusive(scenario, tmp_path, monkeypatch):
    async def drop_the_update(api, replica, path, *, body=None, timeout_s):
        if path == "/v1/jobs" and body and body["job"]["command"][-1] == "900":
            raise NotSent
        return await REAL_REQUEST(api, replica, path, body=body, timeout_s=timeout_s)

    monkeypatch.setattr(SimApi, "request", drop_the_update)
    monkeypatch.setattr("chaos.scenario.load.UPDATE_TIMEOUT_S", 2)
    result = run_scenario(scenario(WORKING), out=tmp_path / "run")
    assert result.verdict == "unknown"
    assert "no replica acknowledged the file v2.toml within 2 s" in result.reasons


def test_update_of_a_job_that_the_load_lacks_is_rejected(scenario):
    with pytest.raises(ScenarioInvalid, match=r"v2\.toml updates default/api, which is not in load\.files"):
        scenario(WORKING.replace('"web"', '"api"'))


def test_what_only_the_update_uses_is_listed_before_the_run(scenario, tmp_path):
    update = scenario(f'{WORKING}image = "example.org/web:2"')
    assert any("example.org/web:2" in line for line in list_outside(update, tmp_path, "proxy"))
