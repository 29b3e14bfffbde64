"""The linearizability checker, compared with brute force and on histories that are not linearizable."""

from __future__ import annotations

from random import Random

import pytest

from chaos.history.linearizability import check, check_key
from chaos.history.models.jobs import Job
from chaos.history.models.locks import Lock
from chaos.history.operations import NEVER, UNKNOWN, Operation
from tests.support.traces.histories import MODELS, Register, brute_force_check, linearizable_history, spoiled

SMALL = 1_500


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.slow_except("register")
def test_the_search_agrees_with_trying_every_order(kind: str) -> None:
    """Use small histories, both valid and corrupted, that include calls without a response."""
    verdicts = {True: 0, False: 0}
    for seed in range(SMALL):
        rng = Random(f"{kind}:{seed}")
        history = linearizable_history(rng, kind, rng.randint(1, 6), rng.randint(1, 4), unanswered=0.2)
        if seed % 3:
            history = spoiled(rng, kind, history)
        wanted = brute_force_check(history, MODELS[kind])
        assert check_key(history, MODELS[kind]).ok is wanted, (seed, history)
        assert wanted or seed % 3, "one copy's own answers have an order"
        verdicts[wanted] += 1
    assert min(verdicts.values()) > SMALL // 20, verdicts


@pytest.mark.parametrize("kind", MODELS)
def test_large_valid_history_is_linearizable(kind: str) -> None:
    history = linearizable_history(Random(7), kind, 3_000, 10, keys=3, unanswered=0.01)
    outcomes = check(history, MODELS[kind])
    assert sorted(outcome.key for outcome in outcomes) == [0, 1, 2]
    assert all(outcome.ok for outcome in outcomes)


def test_stale_read_is_reported_with_the_preceding_operations() -> None:
    history = [
        Operation("x", 1, 2, ("write", 1), None, "a"),
        Operation("x", 3, 4, ("write", 2), None, "b"),
        Operation("x", 5, 6, ("read",), 1, "c"),
        Operation("y", 5, 6, ("read",), 0, "d"),
    ]
    wrong, fine = check(history, Register(0))
    assert (wrong.ok, wrong.key, [o.ref for o in wrong.stuck], [o.ref for o in wrong.after]) == (
        False, "x", ["c"], ["a", "b"],
    )  # fmt: skip
    assert fine.ok


def test_calls_that_touch_in_time_count_as_concurrent() -> None:
    write, read = Operation("x", 1, 2, ("write", 1), None), Operation("x", 2, 3, ("read",), 0)
    assert check_key([write, read], Register(0)).ok
    later = Operation("x", 2.001, 3, ("read",), 0)
    assert check_key([write, later], Register(0)).ok is False


def test_indeterminate_operation_takes_effect_at_any_time_or_never() -> None:
    lost = Operation("x", 1, NEVER, ("write", 1), UNKNOWN)
    reads = [Operation("x", at, at + 0.5, ("read",), value) for at, value in ((2, 0), (3, 0), (4, 1), (5, 1))]
    assert check_key([lost, *reads], Register(0)).ok
    assert check_key([lost, *reads[:2]], Register(0)).ok
    back = Operation("x", 6, 7, ("read",), 0)
    assert check_key([lost, *reads, back], Register(0)).ok is False


def test_two_lock_holders_or_decreasing_tokens_are_not_linearizable() -> None:
    one, two = Operation("l", 1, 2, ("acquire", "a"), 5), Operation("l", 3, 4, ("acquire", "b"), 6)
    assert check_key([one, two], Lock()).ok is False
    free = Operation("l", 2.2, 2.5, ("release", "a", 5), True)
    assert check_key([one, free, two], Lock()).ok
    assert check_key([one, free, Operation("l", 3, 4, ("acquire", "b"), 5)], Lock()).ok is False


def test_decreasing_index_between_reads_is_not_linearizable() -> None:
    reads = [Operation("j", at, at + 0.5, "read", (0, index)) for at, index in ((1, 7), (2, 6))]
    assert check_key(reads, Job()).ok is False
    assert check_key([Operation("j", 1, 3, "read", (0, 7)), reads[1]], Job()).ok


def test_exhausted_budget_gives_unknown() -> None:
    history = linearizable_history(Random(3), "register", 200, 8)
    outcome = check_key(history, Register(0), steps_max=50)
    assert (outcome.ok, outcome.steps) == (None, 50)
    assert [verdict.ok for verdict in check([*history, Operation(9, 1, 2, ("read",), 0)], Register(0), 50)] == [
        None,
        None,
    ]
