"""The lock checker, on examples and against brute force."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from chaos.history.check import check_history
from chaos.history.jepsen import Op, pair_calls
from chaos.history.models.base import Options
from tests.support.traces.brute_force import OUTCOMES, can_linearize, events, interleaved, timed


@pytest.mark.parametrize("lease_s", [None, 2.5, 6.5])
def test_lock_agrees_with_brute_force(lease_s):
    def step(state, call, now):
        holder, expiry = state
        leased = call.value, call.start + (lease_s or 1000)
        if call.f == "acquire":
            yield leased, max(now, expiry)
        elif call.f == "release":
            yield (None, 0) if holder == call.value else state, now
        elif holder == call.value:
            yield max(leased, state), now

    rng, verdicts = Random(1), Counter()
    for _ in range(600):
        scripts = []
        for holder in range(1, rng.randint(3, 5)):
            outcome = rng.choice(OUTCOMES)
            later = ["renew"] * rng.randint(0, 2) + ["release"] * rng.randint(0, 1) if outcome != "fail" else []
            scripts.append(events(holder, "acquire", holder, outcome))
            scripts[-1] += [event for f in later for event in events(holder, f, holder, rng.choice(OUTCOMES))]
        ops = timed(interleaved(scripts, rng))
        verdict = check_history(ops, "lock", Options(lease_s=lease_s))
        assert (verdict.ok is not False) == can_linearize(pair_calls(ops), (None, 0), step), ops
        assert bool(verdict.affected) == (verdict.ok is False)
        verdicts[verdict.ok] += 1
    assert min(verdicts[True], verdicts[False]) > 100


FIRST, SECOND, THIRD = (events(holder, "acquire", holder) for holder in (1, 2, 3))


def use(holder, previous=0, outcome="ok"):
    return events(holder, "use", holder, outcome, previous)


@pytest.mark.parametrize(
    ("calls", "lease_s", "ok", "text"),
    [
        ([FIRST, events(1, "renew", 1), events(1, "renew", 1, "fail"), SECOND], 10, False, "5 s of its 10 s lease"),
        ([FIRST, SECOND], 3.02, True, "2 grants"),
        ([FIRST, SECOND, events(1, "renew", 1)], 1, False, "renewed afterwards"),
        ([FIRST, use(1)[:1], SECOND, use(2), use(1, 2)[1:]], 3, False, "as holder 1, after process 2"),
        ([FIRST, use(1)[:1], SECOND, use(2), use(1, 1, "fail")[1:]], 3, True, "in order"),
        ([FIRST, use(1)[:1], SECOND, use(1)[1:], use(2, 1)], 3, True, "in order"),
        ([FIRST, use(1, 1, "info"), SECOND, use(2), use(2, 1)], 3, False, "between two uses"),
        ([FIRST, use(1, 1), SECOND, use(2, 2)], 3, None, "order of the uses is unknown"),
        ([FIRST, use(1, 1, "info"), SECOND, use(2), THIRD, use(3, 1)], 3, False, "process 3 saw its effect"),
        ([FIRST, use(1, 1, "info"), SECOND, use(2)[:1], THIRD, use(3, 1), use(2)[1:]], 1, False, "saw its effect"),
        ([FIRST, use(1, 1, "info"), SECOND, use(2, 1), THIRD, use(3, 2)], 3, True, "in order"),
        ([FIRST, use(1), SECOND, use(2, 1), use(1, 1, "fail"), THIRD, use(3, 1)], 3, False, "reported as failed"),
        ([FIRST, use(1, 1, "fail"), SECOND, use(2, 1)], 3, False, "reported as failed"),
        ([FIRST, use(1), SECOND, use(2, 1), THIRD, use(3, 1)], 3, None, "must keep its value"),
        ([events(1, "acquire", 1, "fail"), events(1, "renew", 1), SECOND], 1, False, "reported as failed"),
        ([FIRST], 3, None, "Nothing was checked"),
        ([events(1, "acquire"), events(2, "acquire")], None, False, "while process 1 held it"),
        ([events(1, "acquire", "name"), events(2, "acquire", "name")], None, False, "while process 1 held it"),
        ([events(1, "acquire", result=7), events(1, "release", 7), SECOND], None, True, "2 grants"),
        ([events(1, "acquire"), events(1, "acquire", None, "info"), events(3, "release"), SECOND], None, True, ""),
        ([events(1, "acquire"), events(1, "release", None, "info"), events(1, "acquire"), SECOND], None, True, ""),
    ],
)
def test_lock_examples(calls, lease_s, ok, text):
    verdict = check_history(timed(*calls), "lock", Options(lease_s=lease_s))
    assert verdict.ok is ok
    assert text in verdict.summary


def test_use_that_was_never_sent_is_not_blamed_for_a_resource_that_rolled_back():
    ops = timed(FIRST, use(1), use(1, 1, "fail"), SECOND, use(2, 1), THIRD, use(3, 1))
    ops = [replace(op, error="not sent: killed") if op.type == "fail" else op for op in ops]
    assert "must keep its value" in check_history(ops, "lock", Options(lease_s=3)).summary


def test_lease_needs_times():
    assert check_history([Op(*event) for event in FIRST + SECOND], "lock", Options(lease_s=1)).ok is None
