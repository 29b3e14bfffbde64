"""The queue and lock checkers, on histories of simulated services whose damage is known."""

from __future__ import annotations

import itertools
from collections import Counter
from random import Random

import pytest

from chaos.history.check import check_history
from chaos.history.jepsen import Op
from chaos.history.models.base import Options
from tests.support.traces.simulated_services import Lock, Queue


@pytest.mark.parametrize("count", [60, pytest.param(5000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("is_correct", [True, False], ids=["correct", "broken"])
@pytest.mark.parametrize(("model", "service"), [("queue", Queue), ("lock", Lock)])
def test_no_verdict_is_wrong(model, service, is_correct, count):
    verdicts, seeds = Counter(), itertools.count()
    while verdicts.total() < count:
        seed = next(seeds)
        rng = Random(seed)
        run = service(rng, "" if is_correct else rng.choice(service.BUGS))
        if not is_correct and not run.is_broken:
            continue
        verdict = check_history([Op(**event) for event in run.events], model, Options(**run.options))
        assert verdict.ok in (is_correct, None), (seed, run.bug, verdict.summary)
        if any(event["f"] == "ack" for event in run.events):
            assert verdict.ok is not None, (seed, verdict.summary)
        verdicts[verdict.ok] += 1
    print(f"{verdicts[None]} of {count} are undecided")
    assert verdicts[None] < count / 2
