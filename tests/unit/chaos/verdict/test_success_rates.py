"""How often the comparison of success rates errs."""

from __future__ import annotations

from random import Random

import pytest

from chaos.verdict.success_rates import Tally, baselines


def draw(rng, rate, count):
    return [rng.random() < rate for _ in range(count)]


@pytest.mark.parametrize(("rate", "passes"), [(0.1, 0), (0.5, 0), (0.9, 20)])
def test_retries_do_not_help_a_degraded_member(rate, passes):
    (baseline,), rng = baselines([Tally(5, 5)], 1), Random(0)
    runs = [draw(rng, rate, 200) for _ in range(20)]
    assert sum(any(baseline.is_reached(run[:end]) for end in range(len(run))) for run in runs) == passes


@pytest.mark.parametrize("rate", [0.2, 0.5, 0.8])
@pytest.mark.parametrize("count", [3, 10, 50])
def test_unchanged_rate_is_hardly_ever_accused(rate, count):
    rng = Random(0)
    found = [baseline for _ in range(500) for baseline in baselines([Tally.of(draw(rng, rate, count))], 1)]
    assert sum(baseline.is_missed(Tally.of(draw(rng, rate, 100))) for baseline in found) <= 5


def test_unreliable_member_does_not_lower_the_baseline_of_another():
    high, low = baselines([Tally(10, 30), Tally(0, 0), Tally(30, 30)], 2)
    assert (high.rate, low.tally) == (1, Tally(10, 30))


def test_chance_matches_fishers_tea_experiment():
    assert Tally(3, 4).chance_of(Tally(1, 4)) == pytest.approx(17 / 70)
