"""Check that a queue delivers every acknowledged message, and no other, in any order. See Jepsen's `total-queue`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from typing import Final

from msgspec.structs import replace

from chaos.errors import HistoryInvalid
from chaos.history.jepsen import Call, KeyVerdict
from chaos.history.models.base import Model
from chaos.history.wording import abbreviate, client, key_of, no_source, show

LOST_SHOWN: Final = 3
EXCUSED_MAX: Final = 5
EXCUSED_SHARE_MAX: Final = 0.01
"""A history that passes lacks at most `EXCUSED_MAX` messages, or this share of them if that is more."""

_ByMessage = defaultdict[Hashable, list[Call]]


class QueueModel(Model):
    """A queue that delivers each message at least once, or exactly once."""

    claim = "message-delivery"
    writes = ("enqueue",)
    reads = ("dequeue", "drain")
    optional = ("drain",)
    result_type = int | None
    has_elements = True
    nothing_checked = "no message was delivered"
    accepted_options = required_options = ("delivery",)

    def validate(self, call: Call) -> None:
        """See `Model.validate`."""
        if call.f == "enqueue" and call.outcome == "ok" and call.value is None:
            raise HistoryInvalid("an enqueue needs a value, because null stands for an empty queue", position=call.end)
        if call.f == "drain" and call.outcome == "ok" and not isinstance(call.value, tuple | None):
            raise HistoryInvalid(f"a drain must return a list, not {show(call.value)}", position=call.end)

    def describe_pass(self, counts: Counter[str]) -> str:
        """See `Model.describe_pass`."""
        how_often = "exactly once" if self.options.delivery == "exactly-once" else "at least once"
        text = f"{counts['checked']:,} messages were delivered {how_often}, and none is unexpected"
        if counts["missing"]:
            return (
                f"{text}. No client reported {counts['missing']:,} more, which dequeues with unknown outcomes "
                "can have taken; the history cannot tell that from a loss."
            )
        return f"{text} or lost."

    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """See `Model.check`."""
        enqueues: _ByMessage = defaultdict(list)
        deliveries: _ByMessage = defaultdict(list)
        for call in calls:
            if call.f == "enqueue":
                enqueues[call.value].append(call)
        for call in sorted(calls, key=lambda call: call.end):
            for message in _messages(call):
                deliveries[message].append(call)
        counts = {"checked": len(deliveries)}
        unexpected, duplicated = _check_deliveries(enqueues, deliveries)
        if self.options.delivery != "exactly-once":
            duplicated = KeyVerdict(True, duplicated.counts)
        verdicts = [unexpected, duplicated, _check_losses(calls, enqueues, deliveries)]
        for verdict in verdicts:
            counts |= verdict.counts
        worst = next((verdict for verdict in verdicts if not verdict.ok), unexpected)
        return replace(worst, counts=counts, affected=[call for verdict in verdicts for call in verdict.affected])


def _messages(call: Call) -> Sequence[Hashable]:
    """Return what a call delivered. A drain that was interrupted may still report what it had received."""
    if call.f == "drain" and call.outcome != "fail" and isinstance(call.value, tuple):
        return call.value
    return [call.value] if call.f == "dequeue" and call.outcome == "ok" and call.value is not None else []


def _check_deliveries(enqueues: _ByMessage, deliveries: _ByMessage) -> tuple[KeyVerdict, KeyVerdict]:
    """Return the verdicts on deliveries without any enqueue, and on those without an enqueue of their own."""
    unexpected: list[Hashable] = []
    duplicated: dict[Hashable, Sequence[Call]] = {}
    for message, receivers in deliveries.items():
        sources = [enqueue for enqueue in enqueues[message] if enqueue.outcome != "fail"]
        for index, receiver in enumerate(receivers):
            if index < len(sources) and sources[index].start < receiver.end:
                continue
            if index:
                duplicated[message] = [sources[index - 1], receivers[index - 1], receiver]
            else:
                unexpected.append(message)
            break

    def violation(name: str, messages: Sequence[Hashable], summary: str, shown: Sequence[Call]) -> KeyVerdict:
        affected = [call for message in messages for call in (*enqueues[message], *deliveries[message])]
        return KeyVerdict(False, {name: len(messages)}, summary, shown, affected=affected, elements=messages[:1])

    on_unexpected, on_duplicates = KeyVerdict(True, {"unexpected": 0}), KeyVerdict(True, {"duplicated": 0})
    if unexpected:
        message = unexpected[0]
        attempts, receiver = enqueues[message][:1], deliveries[message][0]
        reason = no_source(attempts, receiver, "enqueue")
        summary = f"{client(receiver)} received {show(message)}{key_of(receiver, 'from')}, but {reason}."
        on_unexpected = violation("unexpected", unexpected, summary, [*attempts, receiver])
    if duplicated:
        message, (source, first, second) = next(iter(duplicated.items()))
        summary = (
            f"The queue{key_of(first)} delivered {len(duplicated):,} of {len(deliveries):,} messages more than once, "
            f"such as {show(message)}, to {client(first)} and then to {client(second)}."
        )
        on_duplicates = violation("duplicated", list(duplicated), summary, [source, first, second])
    return on_unexpected, on_duplicates


def _check_losses(calls: Sequence[Call], enqueues: _ByMessage, deliveries: _ByMessage) -> KeyVerdict:
    """Check that each acknowledged message was delivered, or went to a dequeue whose response was lost.

    A missing message may simply still be in the queue. A loss is therefore proven only if a final drain emptied the
    queue, and more messages are missing than dequeues with unknown outcomes can have taken.
    """
    missing: list[Call] = []
    total = 0
    for message, attempts in enqueues.items():
        acknowledged = sorted((call for call in attempts if call.outcome == "ok"), key=lambda call: call.end)
        # A value may be enqueued several times. Each delivery accounts for one enqueue, the earliest first.
        delivered = len(deliveries.get(message, ()))
        missing += acknowledged[delivered:]
        total += len(acknowledged)
    counts = {"missing": len(missing), "lost": 0}
    if not missing:
        return KeyVerdict(True, counts)
    text = f"The queue{key_of(missing[0])} never delivered {len(missing):,} of {total:,} acknowledged messages"

    last_enqueue = max(call.start for call in calls if call.f == "enqueue")
    drains = [call for call in calls if call.f == "drain" and call.outcome == "ok" and call.end > last_enqueue]
    if not drains:
        return KeyVerdict(None, counts, f"{text}, but {_why_undrained(calls)}, so it may still have them.")
    drain = drains[-1]

    # The drain had to find only the messages that were acknowledged before it began.
    due = [enqueue for enqueue in missing if enqueue.end < drain.start]
    unknown = [call for call in calls if call.f != "enqueue" and call.outcome == "info" and call.start < drain.end]
    if any(call.f == "drain" for call in unknown):
        return KeyVerdict(None, counts, f"{text}, but a drain with an unknown outcome may have taken them.")
    if len(due) > len(unknown):  # unlike a drain, a dequeue takes at most one message
        text += f", such as {show(due[0].value)} from {client(due[0])}"
        text += f"; dequeues with unknown outcomes can have taken only {len(unknown):,}" if unknown else ""
        counts["lost"] = len(due) - len(unknown)
        shown = [*due[: LOST_SHOWN - 1], due[-1], drain]
        return KeyVerdict(False, counts, f"{text}.", calls=shown, anomaly="loss", affected=due)
    if len(due) < len(missing):
        return KeyVerdict(None, counts, f"{text}, but the drain began before all of them were acknowledged.")

    # A fault cuts off a few responses even from a correct queue. Excusing more than those could hide a real loss.
    are_few = len(due) <= max(EXCUSED_MAX, EXCUSED_SHARE_MAX * total)
    if are_few and _were_in_flight(due, calls, drain):
        return KeyVerdict(True, counts)
    return KeyVerdict(
        None,
        counts,
        f"{text}. They are lost, unless the {len(unknown):,} dequeues with unknown outcomes took them; "
        "report a dequeue that reached no server as failed.",
    )


def _why_undrained(calls: Sequence[Call]) -> str:
    errors = [call.completion.error for call in calls if call.f == "drain" and call.completion]
    return f"its drain was incomplete ({abbreviate(errors[-1])})" if errors and errors[-1] else "it was not drained"


def _were_in_flight(missing: Sequence[Call], calls: Sequence[Call], drain: Call) -> bool:
    """Return whether each message can have gone to a dequeue that was in flight when its node's trouble began.

    A client records many unknown outcomes while its server is down. They could explain any loss, so they earn no pass.
    """
    dequeues = [call for call in calls if call.f == "dequeue" and call.start < drain.end]
    events = [(position, call) for call in dequeues for position in (call.start, call.end)]
    is_failing: dict[str, bool] = {}
    ends = []
    for position, call in sorted(events, key=lambda event: event[0]):
        if position == call.start and call.outcome == "info" and not is_failing.get(call.invocation.node):
            ends.append(call.end)
        elif position == call.end and call.outcome != "fail":
            is_failing[call.invocation.node] = call.outcome == "info"
    starts = sorted((enqueue.start for enqueue in missing), reverse=True)
    latest_ends = sorted(ends, reverse=True)
    return len(starts) <= len(ends) and all(start < end for start, end in zip(starts, latest_ends, strict=False))
