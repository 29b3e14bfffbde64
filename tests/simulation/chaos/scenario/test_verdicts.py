"""Every scenario expectation and budget can fail, and none passes without evidence.

The `always` expectations are the trace checkers; test_forged_traces.py makes each of them fail.
"""

from __future__ import annotations

import functools

import pytest

from chaos.backends.protocols import ApiResponse, NoResponse
from chaos.scenario.schema import BUDGET, EVENTUALLY, SOMETIMES, builtin_scenarios, parse_scenario
from chaos.simulation.cluster import SimApi
from chaos.simulation.mutations import apply_mutations
from chaos.simulation.scenarios import run_scenario
from chaos.trace.attempts import attempts
from chaos.trace.reader import read_trace
from scheduler.model.responses.jobs import JobWriteResponse
from scheduler.model.types import Exit
from skerry.cli import main
from tests.support.fakes.responses import document_of
from tests.support.scenarios import load_scenario

SPLIT = 'fault = "partition", groups = ["replica:n1", "replica:n2", "replica:n3"]'
KILL_ALL = 'fault = "kill", target = "replicas"'
SERVICE = 'jobs = 1, replicas = 2, kind = "service", command = ["/bin/sleep", "3600"], grace = 1'
SIMULATED_BUDGETS = [name for name in BUDGET if not name.startswith(("http_", "client_"))]  # these need real processes
ZERO_BUDGETS = "expect.budget = {" + ", ".join(f"{name} = 0" for name in SIMULATED_BUDGETS) + "}"
REAL_ASK = SimApi.request


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Run a scenario; `ask` replaces the client's API calls, to simulate a cluster that misbehaves."""

    @functools.cache
    def run(text, ask=REAL_ASK):
        scenario = parse_scenario(f'name = "test"\n{text}', "test.toml")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SimApi, "request", ask)
            return run_scenario(scenario, out=tmp_path_factory.mktemp("trace"))

    return run


async def lose_a_write(api, replica, path, *, body=None, timeout_s):
    if path == "/v1/jobs" and body and body["request_id"].endswith(".n1.3"):
        return ApiResponse(200, document_of(JobWriteResponse, index=2, version=1))
    return await REAL_ASK(api, replica, path, body=body, timeout_s=timeout_s)


async def lose_responses(api, replica, path, *, body=None, timeout_s):
    answer = await REAL_ASK(api, replica, path, body=body, timeout_s=timeout_s)
    if path == "/v1/jobs" and body:
        raise NoResponse("timeout")
    return answer


async def diverge(api, replica, path, **options):
    answer = await REAL_ASK(api, replica, path, **options)
    if path == "/v1/status":
        answer.document["replicas"][0]["digest"] = "different"
    return answer


@pytest.mark.parametrize("name", EVENTUALLY)
@pytest.mark.slow_except("leader", "all-placed")
def test_eventually_counts_from_the_last_heal(run, name):
    text = f"""
        duration = "6s"
        cluster.agents = 1
        load = {{ rate = "5/s", {SERVICE} }}
        at = [{{ t = "1s", for = "1s", {KILL_ALL} }}]
        expect.eventually.{name} = """
    late = run(text + '"50ms"')
    assert (late.verdict, late.reasons) == ("fail", (f"{name} did not hold within 50ms after the last heal",))
    assert run(text + '"3s"').verdict == "pass"


@pytest.mark.parametrize("name", SOMETIMES)
def test_situation_that_is_not_reached_does_not_pass(run, name):
    result = run(f'duration = "1s"\ncluster.agents = 1\nload = {{ {SERVICE} }}\nexpect.sometimes = {list(SOMETIMES)}')
    assert result.verdict == "unknown"
    assert f"the run never reached: {name}" in result.reasons


@pytest.mark.parametrize("name", SIMULATED_BUDGETS)
def test_every_budget_can_be_exceeded(run, name):
    text = f"""
        duration = "24s"
        cluster.agents = 2
        load = {{ rate = "3/s", reads = "1/s", on_disconnect = "stop", {SERVICE} }}
        at = [
            {{ t = "1s", for = "1s", fault = "isolate", target = "leader" }},
            {{ t = "3s", for = "20s", fault = "isolate", target = "agent:1" }},
        ]
        {ZERO_BUDGETS}"""
    with apply_mutations(["no-fencing"]):
        result = run(text, lose_a_write)
    assert result.verdict == "fail"
    assert f"{name} is {result.metrics[name]}, over its budget of 0" in result.reasons


@pytest.mark.parametrize("name", SIMULATED_BUDGETS)
def test_budget_without_a_measurement_does_not_pass(run, name):
    result = run(f'at = [{{ t = "1s", for = "1s", fault = "kill", target = "agent:b7" }}]\n{ZERO_BUDGETS}')
    assert f"{name} has a budget, but the run produced nothing to measure" in result.reasons


@pytest.mark.parametrize(
    "expectation",
    ['always = ["fencing"]', 'eventually.all-placed = "1s"', "budget.double_run_ms = 0", "budget.elect_ms = 9"],
)
def test_expectation_with_nothing_to_check_is_unknown(run, expectation):
    assert run(f'duration = "1s"\nexpect.{expectation}').verdict == "unknown"


@pytest.mark.parametrize(("start_s", "length_s"), [(0, 3), (0.5, 3), (1, 3), (0, 4)])
@pytest.mark.slow_except("0.5-3", "0-4")
def test_outage_counts_anywhere_in_the_load_period(run, start_s, length_s):
    result = run(f"""
        duration = "4s"
        at = [{{ t = "{start_s}s", for = "{length_s}s", {KILL_ALL} }}]
        expect.budget.unavailable_ms = 1000""")
    assert result.verdict == "fail"
    assert result.metrics["unavailable_ms"] == pytest.approx(length_s * 1000, abs=600)
    assert not any("did not stop" in reason for reason in result.reasons)


@pytest.mark.slow
def test_write_whose_response_is_lost_is_not_availability(run):
    result = run('duration = "2s"\nload.rate = "2/s"', lose_responses)
    assert result.verdict == "unknown"
    assert result.metrics["unavailable_ms"] >= 2000


def test_idle_time_is_neither_an_outage_nor_recovery(run):
    result = run("""
        duration = "8s"
        load.rate = "1/s"
        at = [{ t = "1s", for = "1100ms", fault = "delay", target = "replicas", latency = "1ms" }]""")
    assert (result.metrics["unavailable_ms"], result.metrics["recovery_ms"]) == (0, 0)


@pytest.mark.slow
def test_clients_that_all_use_a_cut_off_replica_have_an_outage(run):
    result = run("""
        duration = "5s"
        load.sides = { only = "replica:n3" }
        at = [{ t = "1s", for = "3s", fault = "isolate", target = "replica:n3" }]""")
    assert result.metrics["unavailable_ms"] >= 2900


@pytest.mark.parametrize(
    "fault", ['"isolate", target = "agent:a1"', '"partition", groups = ["follower+agent:a1", "rest+agent:a2"]']
)
def test_replacement_is_timed_from_the_fault_on_its_node(run, fault):
    cut = f'{{ t = "6s", for = "22s", fault = {fault} }}'
    unrelated = '{ t = "1s", for = "20s", fault = "delay", target = "replicas", latency = "1ms" }'
    text = f'duration = "29s"\ncluster.agents = 2\nload = {{ rate = "1/s", {SERVICE} }}\nat = [{unrelated}, {cut}]'
    assert 10_000 < run(text).metrics["replaced_ms"] < 15_000


def test_writes_between_two_outages_are_not_during_a_fault(run):
    result = run(f"""
        duration = "6s"
        at = [{{ t = "1s", for = "1s", {SPLIT} }}, {{ t = "4s", for = "1s", {SPLIT} }}]
        expect.sometimes = ["write-during-fault"]""")
    assert result.reasons == ("the run never reached: write-during-fault",)


def test_different_state_hashes_fail(run):
    assert run('duration = "1s"\nexpect.eventually.state-hash-equal = "1s"', diverge).verdict == "fail"


@pytest.mark.slow
def test_all_placed_covers_jobs_submitted_after_the_heal(run):
    result = run("""
        duration = "3s"
        cluster.agents = 1
        load = { jobs = 3, order = "sequential", replicas = 15, command = ["/bin/sleep", "3600"] }
        expect.eventually.all-placed = "1s" """)
    assert result.reasons == ("all-placed held after the last heal, but not at the end of the run",)


@pytest.mark.slow
def test_minority_leader_fails_when_every_node_is_cordoned(tmp_path, monkeypatch):
    nodes = ["a1", "a2", "a3"]

    async def cordon_first(api, replica, path, **options):
        while path == "/v1/jobs" and nodes:
            assert (await REAL_ASK(api, replica, f"/v1/nodes/{nodes.pop()}/cordon", body={}, timeout_s=1)).status == 200
        return await REAL_ASK(api, replica, path, **options)

    monkeypatch.setattr(SimApi, "request", cordon_first)
    result = run_scenario(load_scenario("minority-leader"), out=tmp_path)
    assert result.verdict == "fail"
    assert result.reasons[0].startswith("all-placed did not hold")
    assert not result.sometimes["placed-during-fault"]


def test_shipped_scenarios_require_allocations_during_the_fault():
    on_skerry = [scenario for scenario in builtin_scenarios() if scenario.system is None]
    without = [scenario.name for scenario in on_skerry if "placed-during-fault" not in scenario.expect.sometimes]
    assert without == ["control-plane-outage"], "only its faults leave no way to place anything"


def test_run_leaves_no_allocation_running(tmp_path):
    text = f'name = "test"\nduration = "1s"\ncluster.agents = 1\nload = {{ {SERVICE} }}'
    run_scenario(parse_scenario(text, "test.toml"), out=tmp_path)
    assert [attempt.ended is not None for (attempt,) in attempts(read_trace(tmp_path)).values()] == [True, True]


@pytest.mark.parametrize(("command", "detail"), [("check", "ok   election-safety"), ("explain", "  [n")])
def test_details_are_shown_only_with_verbose(run, capsys, command, detail):
    trace = run('duration = "1s"').trace
    for flags in ([], ["--verbose"]):
        assert main.run(["trace", command, trace, *flags]) == 0
        assert (detail in capsys.readouterr().out) == bool(flags)


async def fail_to_start(api, replica, path, **options):
    answer = await REAL_ASK(api, replica, path, **options)
    if path.startswith("/v1/jobs/"):
        for allocation in answer.document.get("allocations", ()):
            allocation.update(state="failed", exit=document_of(Exit, reason="start-failed"))
    return answer


def test_all_placed_is_unknown_if_no_process_starts(run):
    text = f'duration = "1s"\ncluster.agents = 1\nload = {{ {SERVICE} }}\nexpect.eventually.all-placed = "2s"'
    result = run(text, fail_to_start)
    assert result.verdict == "unknown"
    assert result.reasons == ("all-placed had nothing to check: 1 job(s) never started a process",)


@pytest.mark.slow
def test_run_is_inconclusive_if_the_leader_of_its_sides_is_replaced_before_the_fault(run):
    async def transfer_leadership(api, replica, path, *, body=None, timeout_s):
        if path == "/v1/jobs" and body and body["request_id"].endswith(".n1.2"):
            await REAL_ASK(api, replica, "/v1/members/transfer", body={}, timeout_s=timeout_s)
        return await REAL_ASK(api, replica, path, body=body, timeout_s=timeout_s)

    text = """
        duration = "4s"
        load.sides = { east = "leader", west = "rest" }
        at = [{ t = "2s", for = "1s", fault = "isolate", target = "leader" }]"""
    assert run(text).verdict == "pass"
    result = run(text, transfer_leadership)
    assert result.verdict == "unknown"
    assert "load.sides and the fault selected different replicas" in result.reasons[0]
