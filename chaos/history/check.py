"""Check a history against a model. docs/guides/histories.md defines the models."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from chaos.errors import HistoryInvalid
from chaos.history.jepsen import Call, KeyVerdict, Op, Verdict, hashable, pair_calls
from chaos.history.models.base import NO_OPTIONS, Model, Options
from chaos.history.models.leases import LockModel
from chaos.history.models.list_append import ListAppendModel
from chaos.history.models.logs import LogModel
from chaos.history.models.queues import QueueModel
from chaos.history.models.registers import RegisterModel
from chaos.history.models.sets import SetModel
from chaos.history.wording import abbreviate, abbreviate_around, show
from cluster.runtime.collector import gc_disabled

MODELS: Final[dict[str, type[Model]]] = {
    "register": RegisterModel,
    "set": SetModel,
    "log": LogModel,
    "queue": QueueModel,
    "lock": LockModel,
    "list-append": ListAppendModel,
}
STDERR_SHOWN: Final = 200


@gc_disabled()  # the collector would scan a large history again and again, and find nothing to free
def check_history(ops: Sequence[Op], model: str, options: Options = NO_OPTIONS) -> Verdict:
    """Check a history. A malformed history, or one that gives the model nothing to check, is `unknown`."""
    try:
        calls = valid_calls(ops, model)
    except HistoryInvalid as error:
        return Verdict(None, model, f"The history is malformed: {error.message}.")
    checker = MODELS[model](options)
    by_key: dict[Hashable, list[Call]] = {}
    for call in calls:
        by_key.setdefault(None if checker.has_transactions else hashable(call.invocation.key), []).append(call)
    checker.prepare(calls)
    verdicts = [checker.check(key_calls) for key_calls in by_key.values()]
    # A run may excuse an anomaly of the final reads. That must not hide another key's problem.
    verdicts.sort(key=lambda verdict: bool(verdict.anomaly))
    counts = Counter({"operations": len(calls), "ok": 0, "fail": 0, "info": 0, "keys": 0, "checked": 0})
    if not checker.has_transactions:  # otherwise only the model knows the keys
        counts["keys"] = len(by_key)
    counts.update(call.outcome for call in calls)
    for verdict in verdicts:
        counts.update(verdict.counts)
    affected = {call for verdict in verdicts if verdict.ok is False for call in verdict.affected}
    numbers = tuple(number for number, call in enumerate(calls) if call in affected)
    lost_calls = {call for verdict in verdicts for call in verdict.lost if call.outcome == "ok"}
    lost = tuple(number for number, call in enumerate(calls) if call in lost_calls)
    for ok in (False, None):
        for verdict in verdicts:
            if verdict.ok is ok:
                summary = verdict.summary
                summary = "P" + summary[1:] if summary.startswith("process ") else summary
                if verdict.anomaly == "loss" and counts["lost"] > verdict.counts.get("lost", 0):
                    summary += f" On all keys together, {counts['lost']:,} are lost."
                events = _events(verdict, checker)
                return Verdict(ok, model, summary, events, dict(counts), verdict.anomaly, numbers, verdict.cycles, lost)
    if not counts["checked"]:
        return Verdict(None, model, f"Nothing was checked: {checker.nothing_checked}.", (), dict(counts))
    return Verdict(True, model, checker.describe_pass(counts), (), dict(counts))


def valid_calls(ops: Sequence[Op], model: str) -> list[Call]:
    """Pair the events of a history, and check that the calls have the form that the model needs.

    Raises:
        HistoryInvalid: `details["position"]` is the index of the offending event.
    """
    calls, checker = pair_calls(ops), MODELS[model]()
    functions = (*checker.writes, *checker.reads)
    for call in calls:
        if call.f not in functions:
            known = ", ".join(functions)
            raise HistoryInvalid(f"the {model} model has no {show(call.f)}, only {known}", position=call.start)
        checker.validate(call)
    return calls


def _events(verdict: KeyVerdict, model: Model) -> tuple[Op, ...]:
    """Return the events of the calls in order. Long values are abbreviated, because results are stored and shown."""
    calls = verdict.calls
    evidence = [*verdict.elements, *(call.value for call in calls if call.f in model.writes)]

    def shortened(op: Op) -> Any:
        has_elements = model.has_elements and op.f in model.reads and isinstance(op.value, list | tuple)
        return abbreviate_around(op.value, evidence) if has_elements else abbreviate(op.value)

    events: dict[float, Op] = {call.start: call.invocation for call in calls}
    events |= {call.end: call.completion for call in calls if call.completion}
    ordered = (events[position] for position in sorted(events))
    return tuple(
        replace(op, value=shortened(op), error=abbreviate(op.error), stderr=op.stderr[-STDERR_SHOWN:]) for op in ordered
    )
