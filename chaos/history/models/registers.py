"""Check that a register with reads, writes and compare-and-set is linearizable.

Two linear scans come first. They find reads of values that nobody wrote, and stale reads, which are the usual
violations and have the clearest explanations. The general search decides the rest.

A partition leaves hundreds of writes with unknown outcomes, and a plain search would try their subsets. But an unknown
write matters only if an operation observes its value, so `_operations` drops the others. If it is the only write of an
observed value, it certainly took effect, just before its first observer.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from itertools import accumulate
from typing import Any

from msgspec.structs import replace

from chaos.errors import HistoryInvalid
from chaos.history.jepsen import Call, KeyVerdict, hashable
from chaos.history.linearizability import STEPS_MAX, Outcome, check_key
from chaos.history.models.base import NO_OPTIONS, Model, Options
from chaos.history.operations import NEVER, UNKNOWN, Operation
from chaos.history.wording import client, interval, key_of, no_source, show

STEPS_PER_OPERATION = 50
KEY_STEPS_MAX = 10_000_000
"""Bounds the memory of one search."""

NEIGHBOURS_SHOWN = 5
NOTHING = object()
"""A placeholder for the observed value of a write, and for the written value of a read."""


def _observed(call: Call) -> Any:
    if call.f == "cas":
        return call.value[0]
    return call.value if call.f == "read" else NOTHING


def _written(call: Call) -> Any:
    if call.f == "cas":
        return call.value[1]
    return call.value if call.f == "write" else NOTHING


def _result(call: Call) -> Any:
    """Return the register's value right after the call."""
    return call.value[1] if call.f == "cas" else call.value


class _Key:
    """The calls on one register, indexed by value."""

    def __init__(self, calls: Sequence[Call], initial: Hashable) -> None:
        self.calls, self.initial = calls, initial
        self.acknowledged = [call for call in calls if call.outcome == "ok"]
        self.observers: dict[Any, list[Call]] = defaultdict(list)
        self.writers: dict[Any, list[Call]] = defaultdict(list)
        for call in calls:
            if call.f != "write" and call.outcome == "ok":
                self.observers[_observed(call)].append(call)
            if call.f != "read" and call.outcome != "fail":
                self.writers[_written(call)].append(call)

    def is_unique(self, value: Hashable) -> bool:
        """Return whether the register can take this value at most once."""
        return len(self.writers.get(value, ())) + (value == self.initial) <= 1

    def is_unwritten(self, observer: Call) -> bool:
        """Return whether no write can have produced the observed value."""
        value = _observed(observer)
        return value != self.initial and (value not in self.writers or self.writers[value][0].start > observer.end)

    def source(self, observer: Call) -> list[Call]:
        """Return the latest write that can have produced the observed value, if there is one."""
        return [call for call in self.writers.get(_observed(observer), ()) if call.start < observer.end][-1:]


class RegisterModel(Model):
    """Linearizable registers. Each key's check has a step budget for its size, and all share a reserve."""

    claim = "linearizable"
    writes = ("write", "cas")
    optional = ("cas",)
    result_type = int | None
    nothing_checked = "no read or compare-and-set observed a written value"
    accepted_options = ("initial",)

    def __init__(self, options: Options = NO_OPTIONS) -> None:
        super().__init__(options)
        self._reserve = STEPS_MAX

    def validate(self, call: Call) -> None:
        """See `Model.validate`."""
        if call.f == "cas" and not (isinstance(call.value, tuple) and len(call.value) == 2):
            raise HistoryInvalid(f"a cas needs [old, new], not {show(call.value)}", position=call.start)

    def describe_pass(self, counts: Counter[str]) -> str:
        """See `Model.describe_pass`."""
        return f"The history is linearizable, with {counts['checked']:,} reads and compare-and-sets of written values."

    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """See `Model.check`."""
        key = _Key(calls, hashable(self.options.initial))
        checked = sum(len(observers) for value, observers in key.observers.items() if value in key.writers)
        stale = _stale_reads(key)
        counts = {"checked": checked, "stale": len(stale)}
        explanation = _explain_unwritten(key) or _explain_stale(key, stale)
        if explanation:
            unwritten = [call for call in key.acknowledged if call.f != "write" and key.is_unwritten(call)]
            return KeyVerdict(False, counts, *explanation, affected=[*unwritten, *(call for call, _ in stale)])
        allowance = STEPS_PER_OPERATION * len(calls)
        steps_max = min(allowance + self._reserve, KEY_STEPS_MAX)
        outcome = _search(key, steps_max)
        self._reserve = max(0, self._reserve - max(0, outcome.steps - allowance))
        if outcome.ok is None:
            summary = f"The search for an order of the operations{key_of(calls[0])} gave up after {steps_max:,} steps."
            return KeyVerdict(None, counts, summary)
        if outcome.ok:
            return KeyVerdict(True, counts)
        summary, shown = _explain_order(key, min(steps_max, allowance + 2 * outcome.steps))
        # After the first impossible operation, the register has no defined value by which to judge the later ones.
        return KeyVerdict(False, counts, summary, shown, affected=shown[-1:])


# --- The search ---


class _Register:
    """A register that rejects hopeless orders early. An input is (the value observed, the value written).

    State: (value, observers still to come, whether an unknown write just set the value). A unique value never returns,
    so it must not be overwritten before all its observers. An unknown write is pointless unless it is observed next.
    """

    def __init__(self, key: _Key, operations: Sequence[Operation]) -> None:
        self._initial = key.initial
        self._observers = Counter(o.input[0] for o in operations if o.definite and key.is_unique(o.input[0]))
        self._all_unique = all(o.definite and key.is_unique(o.input[0]) for o in operations)

    def initial_state(self) -> Hashable:
        return self._initial, self._observers[self._initial], False

    def step(self, state: Any, call: Any, output: Any) -> Sequence[Hashable]:
        value, waiting, unobserved = state
        observed, written = call
        if observed is NOTHING:
            if unobserved:
                return ()
        elif observed != value:
            return ()
        elif waiting and output is not UNKNOWN:
            waiting -= 1
        if written is NOTHING:
            return ((value, waiting, False),)
        return () if waiting else ((written, self._observers[written], output is UNKNOWN),)

    def rank(self, call: Any, output: Any) -> float:
        return 0.0 if self.is_greedy(call, output) else 1.0

    def is_greedy(self, call: Any, output: Any) -> bool:
        # If all observed values are unique, a write is possible only when no operation needs the current value.
        observed, written = call
        return written is NOTHING or (self._all_unique and observed is NOTHING and not self._observers[written])


def _search(key: _Key, steps_max: int) -> Outcome:
    operations = _operations(key)
    return check_key(operations, _Register(key, operations), steps_max)


def _operations(key: _Key) -> list[Operation]:
    """Return the acknowledged operations, and the unknown writes that may have led to an observed value."""
    operations = [Operation(None, c.start, c.end, (_observed(c), _written(c)), None) for c in key.acknowledged]
    # For each needed value: the period in which its first observer took effect, or None if there may be no observer.
    needed: dict[Any, tuple[float, float] | None] = {
        value: (observers[0].start, min(call.end for call in observers)) for value, observers in key.observers.items()
    }
    values = list(needed)
    for value in values:  # grows, because an unknown compare-and-set needs its old value
        period = needed[value] if key.is_unique(value) else None
        for call in key.writers.get(value, ()):
            if call.outcome == "ok":
                continue
            inputs = (_observed(call), value)
            if period is None:
                operations.append(Operation(None, call.start, NEVER, inputs, UNKNOWN))
            else:
                period = max(call.start, period[0]), max(call.start, period[1])
                operations.append(Operation(None, *period, inputs, None))
            if call.f == "cas" and inputs[0] not in needed:
                needed[inputs[0]] = period
                values.append(inputs[0])
    return operations


# --- Explanations ---

Explanation = tuple[str, list[Call]]


def _observation(call: Call) -> str:
    if call.f == "read":
        return f"{client(call)} read {show(call.value)}{key_of(call, 'from')}"
    return f"{client(call)} replaced {show(call.value[0])} with {show(call.value[1])}{key_of(call, 'in')}"


def _explain_unwritten(key: _Key) -> Explanation | None:
    """Explain the first observation of a value that no write can have produced."""
    for value, observers in key.observers.items():
        observer = min(observers, key=lambda call: call.end)
        if key.is_unwritten(observer):
            attempts = [call for call in key.calls if _written(call) == value][:1]
            return f"{_observation(observer)}, but {no_source(attempts, observer, 'write')}.", [*attempts, observer]
    return None


def _stale_reads(key: _Key) -> list[tuple[Call, float]]:
    """Return each observer whose value was certainly gone when it began, with the position of the value's last write.

    A value is gone if a call with another result began after every write of the value, and has completed.
    """
    last_write: dict[Call, float] = {}
    for value, observers in key.observers.items():
        writers = key.writers.get(value, [])
        starts = [call.start for call in writers]
        ends = list(accumulate((call.end if call.outcome == "ok" else NEVER for call in writers), max, initial=-1.0))
        sightings = (call.end for call in observers if not key.is_unwritten(call))
        first_seen = min(sightings, default=NEVER) if key.is_unique(value) else NEVER
        for call in observers:
            last_write[call] = min(first_seen, ends[bisect_left(starts, call.end)])
    stale: dict[Call, float] = {}
    completions = sorted(key.acknowledged, key=lambda call: call.end, reverse=True)
    # Of the completed calls: the latest start, that call's result, and the latest start with any other result.
    latest, result, latest_other = -1, NOTHING, -1
    for call in key.acknowledged:
        while completions[-1].end < call.start:
            done = completions.pop()
            if done.f == "read" and (done in stale or key.is_unwritten(done)):
                continue  # it would make the correct reads after it look stale
            if _result(done) == result:
                latest = max(latest, done.start)
            elif done.start > latest:
                latest, result, latest_other = done.start, _result(done), latest
            else:
                latest_other = max(latest_other, done.start)
        if call.f != "write" and last_write[call] < (latest_other if _observed(call) == result else latest):
            stale[call] = last_write[call]
    return list(stale.items())


def _explain_stale(key: _Key, stale: list[tuple[Call, float]]) -> Explanation | None:
    """Explain the last stale read of the first stale value."""
    if not stale:
        return None
    value = _observed(stale[0][0])
    reader, written_by = next(pair for pair in reversed(stale) if _observed(pair[0]) == value)
    between = [c for c in key.acknowledged if written_by < c.start and c.end < reader.start and _result(c) != value]
    newer = min(between, key=lambda call: (call.f == "read", call.end))
    if newer.f == "read":
        event = f"{client(newer)} had read the newer value {show(newer.value)}"
    else:
        event = f"the write of {show(_result(newer))} had been acknowledged"
    source = key.source(reader) + (key.source(newer) if newer.f == "read" else [])
    source += [call for call in key.acknowledged if call.end == written_by]
    return f"{_observation(reader)}, {interval(newer, reader)}after {event}.", [*source, newer, reader]


def _explain_order(key: _Key, steps_max: int) -> Explanation:
    """Blame the first observer whose completion makes the history impossible."""

    def is_impossible(last: Call) -> bool:
        begun = [call for call in key.calls if call.start < last.end and call.outcome != "fail"]
        prefix = [call if call.end <= last.end else replace(call, completion=None, end=NEVER) for call in begun]
        return _search(_Key(prefix, key.initial), steps_max).ok is False

    observers = sorted((call for call in key.acknowledged if call.f != "write"), key=lambda call: call.end)
    culprit = observers[bisect_left(observers, True, hi=len(observers) - 1, key=is_impossible)]
    earlier = [call for call in key.acknowledged if call.start < culprit.end and call is not culprit]
    summary = f"{_observation(culprit)}, which no order of the earlier and concurrent operations allows."
    return summary, [*key.source(culprit), *earlier[-NEIGHBOURS_SHOWN:], culprit]
