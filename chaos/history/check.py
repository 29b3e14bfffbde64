"""Check a history against a model, one key at a time. docs/guides/histories.md defines the models."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any

from msgspec.structs import replace

from chaos.errors import HistoryInvalid
from chaos.history.jepsen import FUNCTIONS, Call, ModelName, Op, Verdict, hashable, pair_calls
from chaos.history.models.logs import check_log
from chaos.history.models.registers import RegisterChecker
from chaos.history.models.sets import check_set
from chaos.history.wording import abbreviate, show

_PASSED = {
    "register": "The history is linearizable, with {checked:,} reads and compare-and-sets of written values.",
    "set": "All {checked:,} acknowledged elements are in the final read, and no element is unexpected.",
    "log": "The readers saw {checked:,} entries in one valid order, without gaps or duplicates.",
}
_NOTHING_CHECKED = {
    "register": "no read or compare-and-set observed a written value",
    "set": "no add was acknowledged before a final read",
    "log": "no read returned an entry, and no poller received two",
}


def check_history(ops: Sequence[Op], model: ModelName, initial: Any = None) -> Verdict:
    """Check a history. A malformed history, or one that gives the model nothing to check, is `unknown`.

    `initial` is the value of a register before its first write.
    """
    try:
        calls = valid_calls(ops, model)
    except HistoryInvalid as error:
        return Verdict(None, model, f"The history is malformed: {error.message}.")
    by_key: dict[Hashable, list[Call]] = {}
    for call in calls:
        by_key.setdefault(hashable(call.invocation.key), []).append(call)
    check_register = RegisterChecker(hashable(initial)).check
    check_key = {"register": check_register, "set": check_set, "log": check_log}[model]
    verdicts = [check_key(key_calls) for key_calls in by_key.values()]
    counts = Counter({"operations": len(calls), "ok": 0, "fail": 0, "info": 0, "keys": len(by_key), "checked": 0})
    counts.update(call.outcome for call in calls)
    for verdict in verdicts:
        counts.update(verdict.counts)
    for ok in (False, None):
        for verdict in verdicts:
            if verdict.ok is ok:
                summary = verdict.summary
                summary = "P" + summary[1:] if summary.startswith("process ") else summary
                return Verdict(ok, model, summary, _events(verdict.calls), dict(counts))
    if not counts["checked"]:
        return Verdict(None, model, f"Nothing was checked: {_NOTHING_CHECKED[model]}.", (), dict(counts))
    summary = _PASSED[model].format_map(counts)
    if counts["unread"]:
        summary = f"{summary[:-1]}, but did not reach {counts['unread']:,} acknowledged entries."
    return Verdict(True, model, summary, (), dict(counts))


def valid_calls(ops: Sequence[Op], model: ModelName) -> list[Call]:
    """Pair the events of a history, and check that the calls have the form that the model needs.

    Raises:
        HistoryInvalid: `details["position"]` is the index of the offending event.
    """
    calls = pair_calls(ops)
    for call in calls:
        is_list = isinstance(call.value, tuple)
        if call.f not in FUNCTIONS[model]:
            known = ", ".join(FUNCTIONS[model])
            raise HistoryInvalid(f"the {model} model has no {show(call.f)}, only {known}", position=call.start)
        if call.f == "cas" and not (is_list and len(call.value) == 2):
            raise HistoryInvalid(f"a cas needs [old, new], not {show(call.value)}", position=call.start)
        if model != "register" and call.f in ("read", "poll") and call.outcome == "ok" and not is_list:
            if call.value is not None:
                raise HistoryInvalid(f"a {call.f} must return a list, not {show(call.value)}", position=call.end)
            call.value = ()  # Clojure's nil is also an empty collection
    return calls


def _events(calls: Sequence[Call]) -> tuple[Op, ...]:
    """Return the events of the calls in order. Long values are abbreviated, because results are stored and shown."""
    events: dict[float, Op] = {call.start: call.invocation for call in calls}
    events |= {call.end: call.completion for call in calls if call.completion}
    ordered = (events[position] for position in sorted(events))
    return tuple(replace(op, value=abbreviate(op.value), error=abbreviate(op.error)) for op in ordered)
