"""The list-append checker: each anomaly at each level, agreement with brute force, and large histories."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import get_args

import pytest

from benchmarks.histories import transaction_history
from chaos.history.check import check_history
from chaos.history.jepsen import Verdict
from chaos.history.models.base import Isolation, Options
from chaos.history.models.list_append import ListAppendModel
from chaos.history.transactions import unread
from tests.support.budget import SOAK
from tests.support.traces.transactions import Transaction, brute_force, random_transactions, to_ops, unread_transactions

LEVELS = COMMITTED, SNAPSHOT, SERIAL, STRICT = get_args(Isolation)
UNREAD_CONFLICT = "x= y+1 z+1 | y= x+1 z+2"


def parse(text: str) -> list[Transaction]:
    """Return transactions that run one after another. `x+1` appends, `x=12` reads, and a word is the outcome."""
    transactions = []
    for number, words in enumerate(part.split() for part in text.split("|")):
        outcome = words.pop() if words[-1].isalpha() else "ok"
        steps = [
            ["append", key, int(digits[0])] if sign == "+" else ["r", key, list(map(int, digits))]
            for key, sign, *digits in words
        ]
        transactions.append(Transaction(steps, outcome, number, number + 0.5))
    return transactions


def check(transactions: list[Transaction], level: Isolation, **options) -> Verdict:
    return check_history(to_ops(transactions), "list-append", Options(isolation=level, **options))


@pytest.mark.parametrize(
    ("text", "weakest", "name"),
    [
        ("x+1 | x=17", COMMITTED, "garbage-read"),
        ("x+1 | x=11", COMMITTED, "duplicate-elements"),
        ("x+1 fail | x=1", COMMITTED, "G1a"),
        ("x+1 x+2 | x=1", COMMITTED, "G1b"),
        ("x=1 x+1", COMMITTED, "future-read"),
        ("x+1 x=", COMMITTED, "internal"),
        ("x+1 | x+2 | x=12 | x=21", COMMITTED, "incompatible-order"),
        ("x+1 x+2 | x=2", COMMITTED, "incompatible-order"),
        ("x+1 y+1 | x+2 y+2 | x=12 y=21", COMMITTED, "G0"),
        ("x+1 x+3 | x+2 | x=12", COMMITTED, "G0"),
        ("x+1 y=1 | y+1 x=1", COMMITTED, "G1c"),
        ("x= x+1 | x= x+2", SNAPSHOT, "lost-update"),
        ("x+1 y+1 info | x=1 y=", SNAPSHOT, "G-single"),
        ("x+1 | y+1 | x=1 y= | x= y=1", SNAPSHOT, "G-nonadjacent"),
        (UNREAD_CONFLICT, SNAPSHOT, "G-single"),
        ("x= y+1 | y= x+1", SERIAL, "G2-item"),
        ("x+1 | x+2 | x=21", STRICT, "G0-realtime"),
        ("x=1 | x+1 info", STRICT, "G1c-realtime"),
        ("x+1 | y+1 | x=", STRICT, "G-single-realtime"),
    ],
)
def test_anomaly_is_named_and_violates_its_level_and_the_stronger_ones(text, weakest, name):
    verdicts = {level: check(parse(text), level) for level in LEVELS}
    assert tuple(level for level in LEVELS if verdicts[level].ok is False) == LEVELS[LEVELS.index(weakest) :]
    assert verdicts[weakest].summary.startswith(f"{name} (")
    assert verdicts[weakest].affected


@pytest.mark.parametrize(("text", "name"), [("x+1 fail | x+2 | x=12", "dirty-update"), ("x+1 | x= x=1", "internal")])
def test_further_anomalies_are_listed(text, name):
    assert check(parse(text), SNAPSHOT).summary.endswith(f"Also found: {name}.")


@pytest.mark.parametrize(
    ("text", "ok"),
    [
        ("x+1 info | x= | x=1", True),
        ("x+1 fail | x+1 | x=1", True),
        ("x+1 | x+1 | x=11", None),
        ("x+1 | x+1 | y=1", False),
        ("x+1 | x= info", None),
    ],
)
def test_late_commits_retries_and_undecidable_histories(text, ok):
    assert check(parse(text), STRICT).ok is ok


@pytest.mark.parametrize(
    ("generate", "level", "cases"),
    [*((random_transactions, level, 250) for level in LEVELS), (unread_transactions, SNAPSHOT, 60)],
)
def test_verdicts_agree_with_brute_force(generate, level, cases):
    outcomes = Counter()
    for seed in range(cases * (50 if SOAK else 1)):
        transactions = generate(Random(seed))
        verdict = check(transactions, level)
        assert verdict.ok is not None or not verdict.counts["checked"] or "stale or" in verdict.summary, seed
        assert (verdict.ok is not False) == brute_force(transactions, level), seed
        outcomes[verdict.ok] += 1
    assert min(outcomes[True], outcomes[False]) > cases / 10


def test_both_orders_of_unread_appends_are_explained():
    reasons = sorted(cycle[0].reason for cycle in check(parse(UNREAD_CONFLICT), SNAPSHOT).cycles)
    assert [reason.partition(". ")[2] for reason in reasons] == ["Suppose T1 came first.", "Suppose T2 came first."]


def test_exhausted_search_is_unknown(monkeypatch):
    monkeypatch.setattr(unread, "STEPS_MIN", 0)
    monkeypatch.setattr(unread, "STEPS_PER_EDGE", 0)
    assert check(parse(UNREAD_CONFLICT), SNAPSHOT).ok is None


@pytest.mark.parametrize("text", ["x+1 | x+2 | x=1", "x+1 info | x=1 | y+1 | x=", "x+1 y+1 info | x=1 | y="])
def test_append_is_lost_only_if_the_reads_are_known_to_be_final(text):
    assert check(parse(text), SERIAL).ok is None
    assert all(check(parse(text), level, has_final_reads=True).counts["lost"] == 1 for level in LEVELS)


@pytest.mark.parametrize(
    ("text", "ok"),
    [
        ("x+1 | y+1 | y=1 x=", None),
        ("x+1 | x= | y+1 | y=1", None),
        ("x+1 | x= y+1 | y=1", None),
        ("x+1 | x+2 x=2", None),
        ("x+1 | x= | x=1", True),
        ("x+1 | x=1 | x+2", True),
        ("x+1 | x+2 info | x=1", True),
    ],
)
def test_last_read_that_lacks_an_earlier_append_is_undecided(text, ok):
    assert check(parse(text), COMMITTED).ok is ok


@pytest.mark.parametrize(("text", "count"), [("x+1 | x=1", 0), ("x+1 | x=1 | x+2 y+1 | y+2 info", 2)])
def test_pass_counts_the_appends_that_no_read_followed(text, count):
    verdict = check(parse(text), STRICT)
    assert (verdict.ok, verdict.counts["unread"]) == (True, count)
    assert ("Durability was not tested" in verdict.summary) == bool(count)


def test_long_cycle_is_abbreviated_and_a_short_one_is_preferred():
    ring = [Transaction([["append", number, 1], ["r", (number + 1) % 2000, []]]) for number in range(2000)]
    verdict = check(ring, SERIAL)
    assert (len(verdict.affected), len(verdict.cycles[0])) == (2000, 13)
    ring[1501].steps.append(["r", 1500, []])
    assert check(ring, SERIAL).affected == (1500, 1501)


@pytest.mark.parametrize("database", [COMMITTED, SNAPSHOT, STRICT])
def test_generated_histories_have_exactly_their_level(database):
    ops = transaction_history(1000, database)
    holds = [level for level in LEVELS if check_history(ops, "list-append", Options(isolation=level)).ok]
    assert holds == list(LEVELS[: LEVELS.index(database) + 1])


@pytest.mark.parametrize("value", [None, [], [["r", "k2", []]], [["r", "k1", 1]], [["r", "k1", ["1"]]]])
def test_response_must_repeat_the_steps_of_the_request(value):
    with pytest.raises(ValueError, match=r"Expected|request's steps"):
        ListAppendModel.decode_result([["r", "k1", None]], value)


def test_conflict_between_two_hot_keys_without_a_read_order_is_decided():
    transactions = [Transaction([["r", number % 2, []], ["append", 1 - number % 2, number]]) for number in range(5000)]
    assert check(transactions, SNAPSHOT).ok is False
