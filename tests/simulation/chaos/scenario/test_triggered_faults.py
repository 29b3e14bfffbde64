"""Faults start at their trigger's event and act on its subject, and ``keep_majority`` skips faults."""

from __future__ import annotations

from functools import partial

import pytest

from chaos.faults.triggers import TRIGGERS
from chaos.scenario.schema import parse_scenario
from chaos.simulation.profile import Profile
from chaos.simulation.scenarios import run_scenario
from chaos.trace.reader import read_trace
from scheduler.server.server import Replica

ELECTION = '{t = "0.5s", fault = "isolate", target = "leader", for = "1s"}'
CAUSES = {
    "election": ELECTION,
    "vote": ELECTION,
    "new-leader": ELECTION,
    "snapshot": "",
    "placement": "",
    "node-lost": '{t = "0.5s", fault = "isolate", target = "agent:2", for = "8s"}',
}


def run(tmp_path, *steps: str, top: str = 'duration = "3s"'):
    text = f'name = "t"\n{top}\nat = [{", ".join(filter(None, steps))}]'
    return run_scenario(parse_scenario(text, "t.toml"), out=tmp_path)


@pytest.mark.parametrize("name", [name for name, trigger in TRIGGERS.items() if trigger.subject != "allocation"])
@pytest.mark.slow_except("election", "placement")
def test_fault_hits_the_subject_right_after_the_event(tmp_path, name):
    top = f"""
        duration = "{9 if name == "node-lost" else 3}s"
        settings = {{raft.snapshot_entries = 16, lease.duration_ms = 3000, agent.heartbeat_ms = 500}}
        cluster.agents = 2
        load = {{rate = "10/s", jobs = 3, replicas = 1, order = "sequential"}}
    """
    step = f'{{t = "0.4s", on = "{name}", fault = "pause", target = "trigger", for = "0.3s"}}'
    result = run(tmp_path, CAUSES[name], step, top=top)
    assert result.verdict == "pass", result.reasons
    trace, trigger = read_trace(tmp_path), TRIGGERS[name]
    event = next(
        event for event in trace.kind(trigger.kind) if trigger.matches(event) and event.t > result.started_s + 0.4
    )
    pause, heal = (event for event in trace.kind("fault", "heal") if event.text("kind") == "pause")
    assert trigger.subject_of(event) == f"{trigger.subject}:{pause.text('target')}"
    assert 0 <= pause.t - event.t < 0.002
    assert heal.t - pause.t == pytest.approx(0.3, abs=0.002)


def test_run_whose_trigger_never_fires_cannot_pass(tmp_path):
    result = run(tmp_path, '{t = "1s", on = "election", within = "1s", fault = "kill", target = "trigger", for = "1s"}')
    assert (result.verdict, result.injected) == ("unknown", {})
    assert result.reasons == ("kill never began: there was no election between 1 s and 2 s",)


@pytest.mark.parametrize("keeps", [True, False])
@pytest.mark.slow_except("True")
def test_fault_that_would_take_the_majority_is_skipped(tmp_path, keeps):
    steps = [
        f'{{t = "{t}s", fault = "kill", target = "replica:{n}", for = "1s"}}' for n, t in enumerate((0, 0.5, 1), 1)
    ]
    result = run(tmp_path, *steps, top=f'duration = "3s"\nkeep_majority = {str(keeps).lower()}')
    assert list(result.injected) == (["f1", "f3"] if keeps else ["f1", "f2", "f3"])
    assert ("skipped to keep a majority: kill n2" in result.notes) is keeps


def test_observers_count_towards_no_majority(tmp_path, monkeypatch):
    monkeypatch.setattr("chaos.simulation.scenarios.Profile", partial(Profile, observers=("n4", "n5")))
    top = 'duration = "2s"\nkeep_majority = true\ncluster.replicas = 5'
    targets = {0: "replica:1+replica:2", 0.1: "leader+1", 0.2: "minority+replica:4+replica:5"}
    steps = [f'{{t = "{t}s", fault = "kill", target = "{target}", for = "1s"}}' for t, target in targets.items()]
    result = run(tmp_path, *steps, top=top)
    assert (list(result.injected), result.verdict) == (["f3"], "pass"), result.reasons


def test_run_in_which_every_fault_was_skipped_cannot_pass(tmp_path):
    step = '{t = "1s", fault = "kill", target = "replicas", for = "1s"}'
    assert run(tmp_path, step, top='duration = "3s"\nkeep_majority = true').verdict == "unknown"


@pytest.mark.parametrize(
    "omitted",
    [
        '{t = "2.8s", fault = "kill", target = "replicas", for = "0.1s"}',
        '{t = "0s", on = "snapshot", fault = "kill", target = "trigger", for = "0.1s"}',
    ],
)
@pytest.mark.parametrize(("limit", "failed"), [("10ms", ("state-hash-equal",)), ("1s", ())])
@pytest.mark.slow_combinations
def test_fault_that_never_begins_does_not_extend_a_deadline(tmp_path, omitted, limit, failed):
    top = f'duration = "3s"\nkeep_majority = true\nexpect.eventually.state-hash-equal = "{limit}"'
    assert (
        run(tmp_path, '{t = "0.5s", fault = "kill", target = "follower", for = "1s"}', omitted, top=top).failed
        == failed
    )


@pytest.mark.slow
def test_step_may_name_a_replica_beside_its_trigger(tmp_path):
    step = '{t = "0s", on = "new-leader", fault = "cut", from = "trigger", to = "replica:1", for = "1s"}'
    assert run(tmp_path, ELECTION, step).started_s is not None


def test_replica_that_crashes_by_itself_fails_the_run(tmp_path, monkeypatch):
    real_run, starts = Replica.run, []

    async def crash_on_restart(replica, *arguments):
        starts.append(replica)
        assert len(starts) <= 3, "a planted bug"
        await real_run(replica, *arguments)

    monkeypatch.setattr(Replica, "run", crash_on_restart)
    result = run(tmp_path, '{t = "0.5s", fault = "kill", target = "follower", for = "1s"}')
    assert result.failed[0] == "no-unexpected-exit"
    assert "a planted bug" in result.reasons[0]
