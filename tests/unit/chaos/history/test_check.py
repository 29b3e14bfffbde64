"""The register, set and log models: agreement with brute force, explanations, and histories of partitions."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from typing import Any, NamedTuple

import pytest

from benchmarks.histories import register_history
from chaos.history.check import check_history
from chaos.history.jepsen import Op
from chaos.history.models import registers
from chaos.history.wording import operation_rows

INF = float("inf")
CASES = 2000


class Span(NamedTuple):
    process: int
    f: str
    value: Any
    outcome: str
    start: int
    end: float


def random_spans(rng: random.Random, count: int, draw: Any) -> list[Span]:
    """Interleave the operations of three processes. `draw` gives (f, value) from the operation's number."""
    spans: list[Span] = []
    running: dict[int, Span] = {}
    clock, begun = itertools.count(), 0
    while begun < count or running:
        process = rng.randrange(3)
        if process in running:
            spans.append(running.pop(process)._replace(end=next(clock)))
        elif begun < count:
            outcome = rng.choice(["ok"] * 5 + ["info", "info", "fail"])
            running[process] = Span(process, *draw(begun), outcome, next(clock), INF)
            begun += 1
    return sorted(spans, key=lambda span: span.start)


def events(spans: list[Span]) -> list[Op]:
    timed: dict[float, Op] = {}
    for span in spans:
        timed[span.start] = Op(span.process, "invoke", span.f, None if span.f in ("read", "poll") else span.value)
        timed[span.end] = Op(span.process, span.outcome, span.f, span.value)
    return [timed[time] for time in sorted(timed)]


def serial(*steps: tuple[Any, ...], key: Any = None) -> list[Op]:
    """Return a history of (process, f, value[, outcome]), in which a step begins every second and takes 0.1 s."""
    ops = []
    for second, (process, f, value, *outcome) in enumerate(steps):
        argument, node = None if f in ("read", "poll") else value, f"default/db.{process}"
        ops.append(Op(process, "invoke", f, argument, key, second * 10**9, node=node))
        ops.append(Op(process, outcome[0] if outcome else "ok", f, value, key, second * 10**9 + 10**8, node=node))
    return ops


def assert_agreement(model: Any, cases: Any) -> None:
    tally: Counter[bool | None] = Counter()
    for spans, valid in cases:
        verdict = check_history(events(spans), model)
        assert (verdict.ok is not False) == valid, (spans, verdict)
        assert bool(verdict.affected) == (not valid)
        if verdict.ok is False:
            assert 1 <= len(operation_rows(verdict.operations)) <= 7
        tally[verdict.ok] += 1
    assert min(tally[True], tally[False]) > tally.total() / 20, tally


# --- Registers ---


def is_linearizable(spans: list[Span], value: Any = None) -> bool:
    required = [span for span in spans if span.outcome == "ok"]
    if not required:
        return True
    for span in spans:
        if span.outcome == "fail" or any(other.end < span.start for other in required):
            continue
        old, new = {"read": (span.value,) * 2, "write": (value, span.value), "cas": span.value}[span.f]
        if old == value and is_linearizable([other for other in spans if other is not span], new):
            return True
    return False


def register_case(seed: int, unique: bool) -> tuple[list[Span], bool]:
    rng = random.Random(seed)
    written: list[Any] = [None]

    def draw(number: int) -> tuple[str, Any]:
        f, old = rng.choice(["read", "read", "write", "write", "cas"]), rng.choice(written[-2:] + written[-3:])
        if f == "read":
            return f, old
        written.append(number if unique else rng.choice([None, 1, 1, 2, 2, 3]))
        return f, written[-1] if f == "write" else [old, written[-1]]

    spans = random_spans(rng, rng.randint(3, 9), draw)
    return spans, is_linearizable(spans)


@pytest.mark.parametrize("unique", [True, False])
@pytest.mark.parametrize("scans", [True, False])
@pytest.mark.slow_combinations
def test_register_agrees_with_brute_force(unique: bool, scans: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not scans:  # the scans would hide a search that accepts too much
        monkeypatch.setattr(registers, "_stale_reads", lambda key: [])
        monkeypatch.setattr(registers, "_explain_unwritten", lambda key: None)
    assert_agreement("register", (register_case(seed, unique) for seed in range(CASES)))


@pytest.mark.parametrize("values", [None, 5])
def test_register_with_hundreds_of_unknown_writes_is_decided(values: int | None) -> None:
    ops = register_history(3000, keys=1, values=values, unknown=0.3)
    verdict = check_history(ops, "register")
    assert verdict.ok is True
    assert verdict.counts["info"] > 500


def test_violation_that_needs_the_search_is_found_after_many_unknown_writes() -> None:
    ops = register_history(3000, keys=1, unknown=0.3, clients=20)
    ops += serial((-1, "write", "a"), key=0)
    swaps = [Op(-1, "invoke", "cas", ["a", "b"], 0), Op(-2, "invoke", "cas", ["a", "c"], 0)]
    verdict = check_history([*ops, *swaps, Op(-1, "ok", "cas"), Op(-2, "ok", "cas")], "register")
    assert verdict.ok is False
    assert verdict.summary.startswith('Process -2 replaced "a" with "c" in key 0, which no order')


def test_correct_read_after_a_stale_one_is_not_blamed() -> None:
    steps = [(0, "write", 1), (0, "write", 2), (1, "read", 1), *[(0, "read", 2)] * 5]
    assert check_history(serial(*steps), "register").summary.startswith("db.1 read 1")


def test_stale_read_is_explained_with_three_operations() -> None:
    verdict = check_history(serial((0, "write", 3), (0, "write", 5), (2, "read", 5), (1, "read", 3), key=2), "register")
    assert verdict.summary == "db.1 read 3 from key 2, 1.9 s after the write of 5 had been acknowledged."
    assert operation_rows(verdict.operations) == [
        ("0.000 s", "0.100 s", "db.0", "write 3 on key 2", "ok"),
        ("1.000 s", "1.100 s", "db.0", "write 5 on key 2", "ok"),
        ("3.000 s", "3.100 s", "db.1", "read on key 2", "ok: 3"),
    ]


def test_exhausted_budget_is_unknown_unless_another_key_is_violated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registers, "KEY_STEPS_MAX", 1)
    ops = serial((0, "write", 1), (0, "read", 1), key="a")
    assert "gave up" in check_history(ops, "register").summary
    assert check_history(ops, "register").ok is None
    assert check_history(ops + serial((0, "read", 1), key="b"), "register").ok is False


# --- Sets ---


def set_case(seed: int) -> tuple[list[Span], bool]:
    """Return adds and one read. A valid read is some subset of the adds that could have happened before it."""
    rng = random.Random(seed)
    place = rng.choice([4, 5])
    content = [element for element in range(4) if rng.random() < 0.8]
    spans = random_spans(rng, 6, lambda number: ("add", rng.randrange(4)) if number != place else ("read", content))
    read, adds = spans[place], [span for span in spans if span.f == "add"]
    if read.outcome != "ok":
        return spans, True
    is_final = all(add.start < read.end for add in adds)
    for applied in itertools.product([True, False], repeat=len(adds)):
        done = list(itertools.compress(adds, applied))
        possible = all(add.outcome != "fail" and add.start < read.end for add in done)
        complete = all(add in done for add in adds if add.outcome == "ok" and add.end < read.start)
        if possible and (complete or not is_final) and {add.value for add in done} == set(content):
            return spans, True
    return spans, False


def test_set_agrees_with_brute_force() -> None:
    assert_agreement("set", map(set_case, range(CASES)))


def test_set_counts_lost_unexpected_and_recovered_elements() -> None:
    adds = [(0, "add", 1), (0, "add", 2), (0, "add", 3, "info"), (1, "add", 4, "fail"), (1, "add", 5, "info")]
    counts = check_history(serial(*adds, (2, "read", [1, 3, 4])), "set").counts
    assert (counts["lost"], counts["unexpected"], counts["recovered"]) == (1, 1, 1)


def test_long_read_is_abbreviated_in_the_verdict() -> None:
    adds = [(0, "add", number) for number in range(100)]
    verdict = check_history(serial(*adds, (1, "read", list(range(1, 100)))), "set")
    assert verdict.operations[-1].value == [1, 2, "… 95 more …", 98, 99, "… but not 0"]


@pytest.mark.parametrize(("model", "f", "result"), [("register", "write", 7), ("set", "add", [7])])
def test_value_that_the_client_chose_is_taken_from_the_completion(model: Any, f: str, result: Any) -> None:
    ops = [Op(0, "invoke", f), Op(0, "ok", f, 7), *serial((1, "read", result))]
    assert check_history(ops, model).ok is True


# --- Logs ---


def log_case(seed: int) -> tuple[list[Span], bool]:
    rng = random.Random(seed)
    appended: list[int] = []

    def draw(number: int) -> tuple[str, Any]:
        if len(appended) < 5 and rng.random() < (0.9 if number < 4 else 0.3):
            appended.append(number)
            return "append", number
        f = rng.choice(["read", "poll", "poll"])
        entries = [entry for entry in appended if rng.random() < 0.85][: rng.randint(1, 5)]
        entries = entries[rng.randrange(3) :][:2] if f == "poll" else entries
        return f, rng.sample(entries, len(entries)) if rng.random() < 0.2 else entries

    spans = random_spans(rng, rng.randint(4, 8), draw)
    spans.append(Span(0, "append", "last", "fail", 100, 101))  # no read is final
    possible = [span for span in spans if span.f == "append" and span.outcome != "fail"]
    orders = (order for size in range(6) for order in itertools.permutations(possible, size))
    return spans, any(explains(order, spans) for order in orders)


def explains(order: tuple[Span, ...], spans: list[Span]) -> bool:
    log = [append.value for append in order]
    if any(span.f == "append" and span.outcome == "ok" and span not in order for span in spans):
        return False
    if any(b.outcome == "ok" and b.end < a.start for a, b in itertools.combinations(order, 2)):
        return False
    polled: dict[int, list[int]] = {}
    for span in spans:
        if span.f == "poll" and span.outcome == "info":
            polled[span.process] = []
        if span.f == "append" or span.outcome != "ok":
            continue
        existing = [append.value for append in itertools.takewhile(lambda a, end=span.end: a.start < end, order)]
        if span.f == "read":
            seen, offsets = span.value, [0]
        else:
            seen = polled[span.process] = polled.get(span.process, []) + span.value
            offsets = list(range(len(log) + 1))
        if not any(existing[offset : offset + len(seen)] == seen for offset in offsets):
            return False
    return True


def test_log_agrees_with_brute_force() -> None:
    assert_agreement("log", map(log_case, range(CASES)))


@pytest.mark.parametrize(
    ("polls", "ok"),
    [
        ([(None, [2, 3])], None),
        ([(0, [2, 3])], False),
        ([(0, []), (0, [1]), (1, [2, 3])], True),
        ([(0, [1, 2]), (0, [1, 2, 3])], True),
    ],
)
def test_poll_from_offset_zero_must_begin_with_the_first_entry(polls: list[tuple[Any, Any]], ok: bool) -> None:
    ops = serial(*APPENDS)
    for offset, entries in polls:
        ops += [Op(1, "invoke", "poll", offset), Op(1, "ok", "poll", entries)]
    assert check_history(ops, "log").ok is ok


# --- Sentences ---

ADDS = [(0, "add", 1), (0, "add", 2)]
APPENDS = [(0, "append", 1), (0, "append", 2), (0, "append", 3)]
UNKNOWN_APPENDS = [(0, "append", entry, "info") for entry in (1, 2, 3)]


@pytest.mark.parametrize(
    ("model", "steps", "ok", "words"),
    [
        ("register", [], None, "Nothing was checked"),
        ("register", [(0, "write", 1)], None, "Nothing was checked"),
        ("register", [(0, "write", 1, "info"), (1, "read", None)], None, "Nothing was checked"),
        ("register", [(0, "add", 1)], None, 'malformed: the register model has no "add"'),
        ("register", [(0, "read", 7)], False, "db.0 read 7, but no client had tried to write that value."),
        ("register", [(0, "write", 7, "fail"), (0, "read", 7)], False, "had been reported as failed"),
        ("register", [(0, "read", 7), (0, "write", 7)], False, "began only later"),
        ("register", [(0, "write", 1, "info"), (1, "read", 1), (2, "read", None)], False, "db.1 had read the newer"),
        ("set", ADDS, None, "no final read"),
        ("set", [(0, "add", 1), (1, "read", []), (0, "add", 2)], None, "no final read"),
        ("set", [*ADDS, (1, "read", []), (1, "read", None, "info")], None, "no final read"),
        ("set", [(0, "add", 1, "info"), (1, "read", [])], None, "Nothing was checked"),
        ("set", [*ADDS, (1, "read", "OK")], None, "malformed: a read must return a list"),
        ("set", [*ADDS, (1, "read", [1]), (1, "read", [2, 1]), (2, "read", [1, 2])], True, "All 2 acknowledged"),
        ("set", [*ADDS, (1, "read", [1, 2]), (2, "read", [1])], None, "may not have converged"),
        ("set", [*ADDS, (1, "read", [2]), (2, "read", [1])], None, "db.1 lacks 1 of 2 acknowledged adds, such as 1"),
        ("set", [*ADDS, (1, "read", [2]), (2, "read", [2])], False, "db.2 lacks 1 of 2 acknowledged adds, such as 1"),
        ("set", [(0, "add", 1, "info"), (1, "read", [1]), (1, "read", [])], False, "which db.1 had received"),
        ("log", [*UNKNOWN_APPENDS, (1, "poll", [1, 2]), (2, "read", [1])], False, "2, which db.1 had received"),
        ("set", [*ADDS, (1, "read", [1, 2, 9])], False, "db.1 received 9, but no client"),
        ("log", [*APPENDS, (1, "poll", [1, 2])], None, "No reader received 1 of"),
        ("log", [*UNKNOWN_APPENDS, (1, "poll", [])], None, "Nothing was checked"),
        ("log", [*APPENDS, (0, "append", 1), (1, "read", [1, 2, 3, 1])], None, "needs unique entries"),
        ("log", [*APPENDS, (1, "poll", [1, 2]), (2, "poll", [2, 3])], True, "valid order"),
        ("log", [*APPENDS, (1, "poll", [1, 2]), (1, "poll", [1])], False, "had already received 1"),
        ("log", [*APPENDS, (1, "poll", [1]), (1, "poll", [3])], False, "3 right after 1 and so skipped 2"),
        ("log", [*APPENDS, (1, "read", [2, 3])], False, "2 as the first entry and so skipped 1"),
        ("log", [*APPENDS, (1, "poll", [2, 1])], False, "1 follows 2 in the log, although 1 had been acknowledged"),
        ("log", [*APPENDS, (1, "read", [1, 2])], False, "lacks 1 of 3 acknowledged appends"),
        ("log", [*UNKNOWN_APPENDS, (1, "poll", [1, 2]), (2, "poll", [1, 3])], False, "but db.1 received 2 right after"),
        ("log", [*UNKNOWN_APPENDS, (1, "poll", [1, 2]), (2, "poll", [2, 1])], False, "opposite order"),
    ],
)
def test_verdict_and_sentence(model: Any, steps: list[tuple[Any, ...]], ok: bool | None, words: str) -> None:
    verdict = check_history(serial(*steps), model)
    assert (verdict.ok, words in verdict.summary) == (ok, True), verdict.summary


def test_add_that_overlaps_the_final_read_and_is_missing_is_undecided() -> None:
    invocation, completion = serial((0, "add", 3))
    assert check_history([*serial(*ADDS), invocation, *serial((1, "read", [1, 2])), completion], "set").ok is None


def test_lagging_member_does_not_hide_a_key_without_a_final_read() -> None:
    ops = serial(*ADDS, (1, "read", [1, 2]), (2, "read", [1]), key="a")
    ops += serial((0, "add", 1, "info"), (1, "read", [1]), (1, "read", None, "fail"), key="b")
    assert "no final read" in check_history(ops, "set").summary


# --- Affected operations ---

SIX = [(0, "append", entry) for entry in range(6)]


@pytest.mark.parametrize(
    ("model", "steps", "affected"),
    [
        ("set", [*((0, "add", element) for element in range(6)), (1, "read", [2])], (0, 1, 3, 4, 5)),
        ("set", [(0, "add", 1, "fail"), (1, "read", [1]), (1, "read", []), (2, "read", [7])], (0, 1, 3)),
        ("register", [(0, "write", 1), (0, "write", 2), (1, "read", 1), (0, "read", 2), (1, "read", 1)], (2, 4)),
        ("register", [(1, "read", 9), (0, "read", None)], (0,)),
        ("register", [(1, "read", 2), (0, "write", 1), (0, "write", 2), (0, "read", 2)], (0,)),
        ("log", [*SIX[:3], (1, "read", [0, 1, 2]), (2, "read", [0, 2])], (4,)),
        ("log", [*SIX[:2], (1, "read", [0, 1]), (2, "read", [0, 1]), (3, "read", [1, 0])], (4,)),
        ("log", [*SIX[:2], (1, "read", [0, 1]), SIX[2], (1, "read", [2, 1, 0])], (4,)),
        ("log", [*SIX[:3], (1, "poll", [0, 1, 2]), (2, "poll", [0, 2])], (4,)),
        ("log", [*SIX, (1, "poll", [0, 2]), (1, "poll", [3]), (1, "poll", [5]), (2, "read", [*range(6)])], (6, 8)),
        ("log", [*SIX, (1, "poll", [0, 2]), (1, "poll", [3]), (1, "poll", [5])], (1, 4, 6, 8)),
        ("log", [*SIX, (1, "poll", [1, 0]), (1, "poll", [2, 3]), (1, "poll", [5, 4])], (0, 1, 4, 5, 6, 8)),
        ("log", [*SIX[:2], (1, "read", [0, 1]), SIX[2], (1, "read", [0, 2])], (1, 2)),
    ],
)
def test_verdict_names_every_affected_operation_on_every_key(model, steps, affected) -> None:
    verdict = check_history(serial(*steps, key="a") + serial(*steps, key="b"), model)
    assert verdict.affected == (*affected, *(number + len(steps) for number in affected))


def test_abbreviated_read_shows_the_evidence_in_its_middle() -> None:
    appends = [(0, "append", entry) for entry in range(100)]
    verdict = check_history(serial(*appends, (1, "read", [*range(50), *range(51, 100)])), "log")
    outcome = operation_rows(verdict.operations)[-1][-1]
    assert "49, 51" in outcome
    assert "but not 50" in outcome
