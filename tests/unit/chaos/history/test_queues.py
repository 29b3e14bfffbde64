"""The queue checker, on examples and against brute force."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from chaos.history.check import check_history
from chaos.history.formats import read_history
from chaos.history.jepsen import Op, pair_calls
from chaos.history.models.base import Options
from tests.support.traces.brute_force import OUTCOMES, can_linearize, events, interleaved, timed


def test_undecided_queue_says_why_its_drain_failed():
    why = "the machine was starved of CPU, and stalled for 13.87 s of 24.12 s"
    ops = timed(events(0, "enqueue", 1), events(0, "enqueue", 2), events(1, "dequeue", result=1))
    ops += [Op(2, "invoke", "drain"), Op(2, "fail", "drain", error=why)]
    verdict = check_history(ops, "queue", Options(delivery="at-least-once"))
    assert verdict.ok is None
    assert why in verdict.summary


@pytest.mark.parametrize("delivery", ["at-least-once", "exactly-once"])
def test_queue_agrees_with_brute_force(delivery):
    def step(state, call, now):
        waiting, taken = state
        available = waiting | taken if delivery == "at-least-once" else waiting
        if call.f == "enqueue":
            yield (waiting | {call.value}, taken), now
        elif call.f == "drain":
            yield from [(state, now)] * (waiting <= set(call.value) <= available)
        else:
            for message in waiting if call.outcome == "info" else available & {call.value}:
                yield (waiting - {message}, taken | {message}), now

    rng, verdicts = Random(1), Counter()
    for _ in range(1500):
        scripts = [events(value, "enqueue", value, rng.choice(OUTCOMES)) for value in (1, 2, 3)]
        for process in range(4, rng.randint(5, 7)):
            scripts.append(events(process, "dequeue", None, rng.choice([*OUTCOMES, "info"]), rng.randint(1, 3)))
        ops = timed(interleaved(scripts, rng), events(9, "drain", result=rng.sample([1, 2, 3], rng.randint(1, 3))))
        verdict = check_history(ops, "queue", Options(delivery=delivery))
        assert (verdict.ok is not False) == can_linearize(pair_calls(ops), (set(), set()), step), ops
        assert bool(verdict.affected) == (verdict.ok is False)
        verdicts[verdict.ok] += 1
    assert min(verdicts[True], verdicts[False]) > max(100, verdicts[None])


@pytest.mark.parametrize(
    ("missing", "unknown", "drain", "ok"),
    [
        (1, 0, "ok", False),
        (1, 0, "fail", None),
        (1, 0, "info", None),
        (1, 1, "ok", None),
        (2, 30, "ok", None),
        (31, 30, "ok", False),
    ],
)
def test_missing_message_never_passes(missing, unknown, drain, ok):
    calls = [events(0, "enqueue", value) for value in range(missing + 1)]
    calls += [events(0, "dequeue", result=0), *(events(process, "dequeue", None, "info") for process in range(unknown))]
    ops = timed(*calls, events(99, "drain", None, drain, []))
    verdict = check_history(ops, "queue", Options(delivery="at-least-once"))
    assert verdict.ok is ok
    assert verdict.affected == (tuple(range(1, missing + 1)) if ok is False else ())


def test_scattered_unknown_dequeues_do_not_excuse_mass_loss():
    calls = [events(0, "enqueue", value) for value in range(40)]
    calls += [events(value, "dequeue", result=value) + events(value, "dequeue", None, "info") for value in range(20)]
    assert check_history(timed(*calls, events(99, "drain")), "queue", Options(delivery="at-least-once")).ok is None


def test_queue_history_of_jepsen_is_read(tmp_path):
    (tmp_path / "history.edn").write_text("""
        {:process 0 :type :invoke :f :enqueue :value 1} {:process 0 :type :fail :f :enqueue :value 1}
        {:process 0 :type :invoke :f :dequeue} {:process 0 :type :fail :f :dequeue :value :exhausted}
        {:process 0 :type :invoke :f :drain} {:process 0 :type :ok :f :drain :value [1]}""")
    verdict = check_history(read_history(tmp_path / "history.edn", "queue"), "queue", Options(delivery="exactly-once"))
    assert verdict.summary == "Process 0 received 1, but the enqueue of that value had been reported as failed."


SENT, RECEIVED, AGAIN = events(0, "enqueue", 1), events(1, "dequeue", result=1), events(2, "dequeue", result=1)
TIMEOUT, DRAIN = events(3, "dequeue", None, "info"), events(9, "drain")


def ack(process=1, outcome="ok"):
    return events(process, "ack", 1, outcome)


@pytest.mark.parametrize(
    ("calls", "at_least_once", "exactly_once"),
    [
        ([SENT, TIMEOUT, RECEIVED, ack()], True, True),
        ([SENT, RECEIVED, ack(1, "info"), DRAIN], True, True),
        ([SENT, RECEIVED, ack(1, "info"), AGAIN, ack(2)], True, True),
        ([SENT, RECEIVED, ack(), ack()], True, True),
        ([SENT, RECEIVED, ack(), AGAIN], True, False),
        ([SENT, RECEIVED, AGAIN, ack(), ack(2)], True, False),
        ([SENT, RECEIVED, ack(1, "fail")], None, None),
        ([events(0, "enqueue", 1, "info"), RECEIVED, ack(1, "fail"), DRAIN], False, False),
        ([SENT, RECEIVED, ack(), events(0, "enqueue", 2), TIMEOUT, DRAIN], False, False),
        ([SENT, RECEIVED, ack(), events(0, "enqueue", 2), DRAIN[:1], TIMEOUT, DRAIN[1:]], None, None),
        ([SENT, TIMEOUT, ack(), DRAIN], None, None),
    ],
)
def test_only_an_ack_removes_a_message(calls, at_least_once, exactly_once):
    assert check_history(timed(*calls), "queue", Options(delivery="at-least-once")).ok is at_least_once
    assert check_history(timed(*calls), "queue", Options(delivery="exactly-once")).ok is exactly_once
