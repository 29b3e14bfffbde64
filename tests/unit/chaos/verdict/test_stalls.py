"""The measurement of stalls, and which missed limits they explain."""

from __future__ import annotations

import asyncio
import time

import pytest

from chaos.checkers import CHECKERS, Finding
from chaos.checkers.runner import CheckResult
from chaos.scenario.judging.expectations import TIMED_INVARIANTS, budget_claim, invariant_claims
from chaos.verdict import stalls
from chaos.verdict.stalls import Deadline, StallMeter, now_s
from tests.support.virtual_loop import run_virtually


async def test_stopped_process_is_a_stall_even_before_the_next_sample():
    meter = StallMeter()
    with meter.measuring():
        started_s = now_s()
        time.sleep(0.3)  # noqa: ASYNC251
        assert meter.since(started_s) > 0.2


@pytest.mark.parametrize(("share", "pressure", "expected_s"), [(0, 1, 0), (0.75, 1, 3), (0.75, 0.25, 1)])
def test_waiting_threads_are_a_stall_as_far_as_cpu_pressure_confirms_it(monkeypatch, share, pressure, expected_s):
    monkeypatch.setattr(stalls, "_waiting_share", lambda: share)
    monkeypatch.setattr(stalls, "_pressure_s", lambda: pressure * now_s())

    async def measure():
        meter = StallMeter()
        with meter.measuring():
            await asyncio.sleep(4)
            return meter.since(0)

    assert run_virtually(measure()) == pytest.approx(expected_s, abs=0.1)


@pytest.mark.parametrize(
    ("name", "limit", "value", "stall_s", "status"),
    [
        ("unavailable_ms", 3000, 4000, 1.5, "undecided"),
        ("unavailable_ms", 3000, 4000, 0.5, "violated"),
        ("unavailable_ms", 3000, 3000, 1.5, "held"),
        ("unavailable_ms", 1000, 12000, 9, "undecided"),
        ("unavailable_ms", 1000, 12000, 6, "violated"),
        ("write_p99_ms", 100, 900, 1.5, "undecided"),
        ("write_p50_ms", 100, 900, 1.5, "violated"),
        ("elections", 0, 1, 1.5, "undecided"),
        ("elections", 0, 1, 0.1, "violated"),
        ("availability_pct.east", 100, 95, 1.5, "undecided"),
        ("availability_pct.east", 100, 50, 1.5, "violated"),
        ("acked_lost", 0, 1, 5, "violated"),
        ("overlap_ms", 10, 11, 5, "violated"),
    ],
)
def test_missed_budget_is_undecided_only_if_the_stall_is_large_enough(name, limit, value, stall_s, status):
    meter = StallMeter()
    for sample in ((0, 0), (5, 0), (5 + stall_s, stall_s), (15, 0)):
        meter.record(*sample)
    claim = budget_claim(name, limit, value, None, meter, (0, 15))
    assert (claim.status, "stalled for" in claim.summary) == (status, status == "undecided")


def test_stall_excuses_only_the_invariants_with_a_time_limit():
    checked = CheckResult(False, 1, tuple(Finding(name, False, 1) for name in CHECKERS), ())
    undecided = {claim.name for claim in invariant_claims(checked, stall="it stalled") if claim.status != "violated"}
    assert undecided == set(TIMED_INVARIANTS)


def test_stall_during_a_pause_does_not_extend_the_deadline():
    async def remaining_s():
        meter, began_s = StallMeter(), now_s()
        meter.record(began_s, 0)
        deadline = Deadline(10, meter)
        await asyncio.sleep(5)
        deadline.pause_since(began_s)
        meter.record(now_s(), 5)
        return deadline.remaining_s

    assert run_virtually(remaining_s()) == pytest.approx(10)
