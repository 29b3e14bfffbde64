"""Which faults hide each other, and that drawn schedules avoid them."""

from __future__ import annotations

from random import Random

import pytest

from chaos.faults.registry import FAULTS
from chaos.faults.steps import Step
from chaos.search.masking import Masking
from chaos.search.space import Limits, Space
from tests.support.scenarios import load_scenario

REDIS = load_scenario("redis-lost-writes")


@pytest.mark.parametrize(
    ("outer", "inner", "target", "is_useful"),
    [
        ("kill", "pause", "0", False),
        ("kill", "isolate", "0", False),
        ("isolate", "delay", "0", False),
        ("isolate", "kill", "primary", False),
        ("hung-disk", "failing-disk", "0", False),
        ("hung-disk", "power", "primary", False),
        ("failing-disk", "power", "0", True),
        ("kill", "pause", "1", True),
        ("isolate", "kill", "0", True),
        ("delay", "isolate", "0", True),
    ],
)
def test_nested_fault_is_useful_only_if_it_is_not_masked(outer, inner, target, is_useful):
    def step(fault, member, at, duration):
        latency = "50ms" if fault == "delay" else None
        return Step(t=at, for_=duration, fault=fault, target=f"job:redis/{member}", latency=latency)

    masking, first = Masking(REDIS), step(outer, "0", "1s", "5s")
    assert masking.is_useful([first, step(inner, target, "3s", "2s")]) == is_useful
    assert masking.is_useful([first, step(inner, target, "8s", "2s")])


def test_schedules_for_a_system_mix_process_and_network_faults_without_masking():
    space, masking, rng = Space(REDIS, Limits(), "proxy"), Masking(REDIS), Random(1)
    schedules = [space.draw_schedule(rng) for _ in range(40)]
    assert all(map(masking.is_useful, schedules))
    groups = [FAULTS[step.fault].group for schedule in schedules for step in schedule]
    assert len(groups) > 2 * len(schedules)
    assert 0.25 < groups.count("process") / len(groups) < 0.6
