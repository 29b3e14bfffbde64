"""The rebalancer balances a simulated cluster within its limits, and the checker catches its mutation."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from chaos.simulation.fuzz.plan import draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.profile import draw_profile


@pytest.mark.parametrize("mutation", ["", "rebalancer-ignores-budget"])
def test_limits_are_violated_only_by_a_mutation(mutation: str) -> None:
    seed = next(seed for seed in range(100) if draw_profile(seed).rebalances)
    plan = draw_plan(seed, "direct", available=False)
    policy = {
        "strategies": ["balance"],
        "max_moves": 2,
        "cooldown_seconds": 3,
        "window_seconds": 1,
        "min_age_seconds": 0,
    }
    load = [replace(call, policy=policy) for call in plan.load if call.policy]
    # Given a job that may move, the mutated rebalancer might never choose the one that may not.
    names = ("guarded",) if mutation else ("guarded", "roaming")
    jobs = (call for call in plan.load if call.target in names)
    load += [replace(call, job=call.job | {"schedulerName": "binpack"}) for call in jobs]
    with runner((mutation,) if mutation else ()) as run:
        # No replica is turned off either: its nodes would be absent during the only round.
        plan = replace(plan, core=(*plan.profile.replica_names, *plan.profile.agent_names), rest=())
        result = run(replace(plan, faults=(), load=tuple(load), node_loss=None, migrations=()), False)
    assert {failure.checker for failure in result.failures} == ({"rebalancing-limits"} if mutation else set())
