"""Failover probes: the calls they make and the faults they accompany."""

from __future__ import annotations

import pytest

from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.plan import (
    PROBE_AFTER_MS,
    PROBE_BEFORE_MS,
    PROBES_MAX,
    FailoverProbe,
    draw_failover_probes,
    draw_plan,
)
from chaos.simulation.fuzz.workloads.clients import PROBE_JOB, FailoverWorkload
from chaos.simulation.profile import draw_profile
from tests.support.virtual_loop import run_virtually

REPLICAS = ("n1", "n2", "n3")


class Clients:
    def __init__(self):
        self.calls = []

    async def execute(self, call):
        self.calls.append((call.kind, call.target, call.replica))
        return True


def kept(probe, leader="n2"):
    clients = Clients()
    run_virtually(FailoverWorkload((probe,), clients, REPLICAS, lambda: leader).run())
    return clients.calls


def test_probe_writes_to_the_leader_then_to_another_replica_and_reads_both():
    calls = kept(FailoverProbe(10, "v1", writes=2, wait_ms=5, other=2))
    assert calls[:3] == [("submit", PROBE_JOB, "n2"), ("submit", PROBE_JOB, "n2"), ("submit", PROBE_JOB, "n1")]
    assert sorted(calls[3:]) == [(kind, PROBE_JOB, replica) for kind in ("list", "read") for replica in ("n1", "n2")]


def test_transfer_is_requested_from_the_leader_and_may_name_a_target():
    assert ("transfer-leader", "n3", "n2") in kept(
        FailoverProbe(10, "v1", writes=1, wait_ms=5, other=1, transfer=True, to="n3")
    )


def test_first_replica_is_used_when_there_is_no_leader():
    assert kept(FailoverProbe(10, "v1", writes=1, wait_ms=5, other=1), leader=None)[0] == ("submit", PROBE_JOB, "n1")


def test_probes_accompany_replica_faults_and_prefer_leader_faults():
    faults = (
        step_on("kill-agent", 1_000, 9, ("a1",)),
        Step("2s", fault="clock-offset", for_="9ms", target="replica:n1", offset="1s"),
        step_on("kill", 3_000, 9, ("n1",)),
        step_on("isolate", 5_000, 9, ("leader",)),
        step_on("partition", 7_000, 9, ("n1", "a1"), ("n2", "n3")),
    )
    for seed in range(20):
        found = draw_failover_probes(draw_profile(seed), faults)
        assert [round(probe.at_ms, -3) for probe in found] == [5_000, 7_000]
    assert draw_failover_probes(draw_profile(0), faults[:2]) == ()


@pytest.mark.slow
def test_most_seeds_have_probes_close_to_their_faults():
    plans = [draw_plan(seed) for seed in range(100)]
    assert sum(len(plan.failover_probes) == PROBES_MAX for plan in plans) > 50
    for plan in plans:
        for probe in plan.failover_probes:
            assert any(-PROBE_BEFORE_MS <= probe.at_ms - fault.at_ms <= PROBE_AFTER_MS for fault in plan.faults)
    assert any(plan.successor for plan in plans)
