"""A cluster keeps serving during each gray failure, and the oracles notice when it does not."""

from __future__ import annotations

import pytest

from chaos.simulation.fuzz.gray_failures import Impairment, SharedStall
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.mutations import MUTATIONS
from chaos.simulation.profile import draw_profile

PROFILE = draw_profile(44, "direct")  # three replicas in a star, with short timeouts
HUNG_FOLLOWER = Impairment("hung-disk", 1)
CUT_BETWEEN_FOLLOWERS = Impairment("cut", 1, peer=2)
STALL = SharedStall("pause", 160)


def violated(failure: Impairment | SharedStall, *breaks: str) -> dict[str, str]:
    """Run a plan with nothing but one gray failure, and return the violations by checker."""
    fields = {"shared_stall": failure} if isinstance(failure, SharedStall) else {"half_broken": (failure,)}
    plan = Plan(PROFILE, (), (), (*PROFILE.replica_names, *PROFILE.agent_names), (), **fields)
    with runner(breaks) as run:
        return {violation.checker: violation.detail for violation in run(plan, False).failures}


@pytest.mark.parametrize(
    "failure", [HUNG_FOLLOWER, CUT_BETWEEN_FOLLOWERS, Impairment("revert-disk", 1), STALL], ids=lambda case: case.fault
)
@pytest.mark.slow_except("hung-disk", "cut")
def test_cluster_keeps_serving(failure):
    assert violated(failure) == {}


@pytest.mark.slow
@pytest.mark.parametrize("replica", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("fault", ["full-disk", "failing-disk", "drop-inbound", "drop-outbound", "delay"])
def test_cluster_keeps_serving_whichever_replica_is_half_broken(fault, replica):
    assert violated(Impairment(fault, replica, latency_ms=1_500 if fault == "delay" else 0)) == {}


@pytest.mark.parametrize(
    ("name", "failure"),
    [
        ("stuck-replica-keeps-shard", HUNG_FOLLOWER),
        ("sessions-not-relayed", CUT_BETWEEN_FOLLOWERS),
        ("ready-without-progress", HUNG_FOLLOWER),
        ("survives-ignores-links", CUT_BETWEEN_FOLLOWERS),
        ("own-stall-blamed-on-peers", STALL),
    ],
)
@pytest.mark.slow_except("stuck-*", "own-stall-*", "sessions-*")
def test_mutation_is_caught_by_its_oracle(name, failure):
    assert list(violated(failure, name)) == [MUTATIONS[name].checker]


@pytest.mark.slow
def test_process_that_is_shown_as_running_must_exist():
    assert "is shown as running, but has no process" in violated(HUNG_FOLLOWER, "exit-not-shown")["true-status"]


@pytest.mark.slow
def test_backlog_of_reports_does_not_excuse_a_missing_process(monkeypatch):
    monkeypatch.setattr("agents.connection.reporter.REPORTS_MAX", 1)
    slow_leader = Impairment("delay", 0, latency_ms=400)
    assert violated(slow_leader) == {}
    assert "is shown as running, but has no process" in violated(slow_leader, "exit-not-shown")["true-status"]
