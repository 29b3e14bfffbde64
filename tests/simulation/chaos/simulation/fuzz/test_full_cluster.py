"""Random seeds with a full cluster or an outage show needless disruptions, and pass without the mutation."""

from __future__ import annotations

import pytest

from chaos.simulation.fuzz.oracles.disruption import CHECKER
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.seeds import draw_full_cluster, draw_outage

SEEDS_MAX = 30


@pytest.mark.parametrize(
    ("name", "draw", "first_seed"),
    [
        ("place-not-inherited", draw_full_cluster, 63),
        ("scaling-restarts-all", draw_full_cluster, 0),
        ("nominee-ignores-free-node", draw_full_cluster, 10),
        ("blind-time-counts", draw_outage, 2),
    ],
)
@pytest.mark.timeout(600)
@pytest.mark.slow
def test_mutation_is_caught_in_a_seed_that_passes_without_it(name, draw, first_seed):
    plans = (draw(seed, "direct") for seed in range(first_seed, first_seed + SEEDS_MAX))
    with runner([name]) as run:
        plan = next(plan for plan in plans if CHECKER in [failure.checker for failure in run(plan, False).failures])
    with runner() as run:
        assert run(plan, False).failures == ()
