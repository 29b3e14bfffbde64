"""Check that a queue delivers every acknowledged message, and no other, in any order. See Jepsen's `total-queue`.

A dequeue removes its message, unless the history has an `ack`. Then only an `ack` or a drain removes one, and the queue
must deliver a message again until that has happened.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from typing import Final

from msgspec.structs import replace

from chaos.errors import HistoryInvalid
from chaos.history.jepsen import READS, Call, KeyVerdict
from chaos.history.models.base import Model
from chaos.history.operations import NEVER
from chaos.history.wording import abbreviate, client, key_of, no_source, show

LOST_SHOWN: Final = 3

_ByMessage = defaultdict[Hashable, list[Call]]


class QueueModel(Model):
    """A queue that delivers each message at least once, or exactly once."""

    claim = "message-delivery"
    writes = ("enqueue", "ack")
    reads = ("dequeue", "drain")
    optional = ("ack", "drain")
    result_type = int | None
    has_elements = True
    nothing_checked = "no message was delivered"
    accepted_options = required_options = ("delivery",)
    _has_acks = False

    def validate(self, call: Call) -> None:
        """See `Model.validate`."""
        if call.f == "enqueue" and call.outcome == "ok" and call.value is None:
            raise HistoryInvalid("an enqueue needs a value, because null stands for an empty queue", position=call.end)
        if call.f == "ack" and call.value is None:
            raise HistoryInvalid("an ack needs its message as the value", position=call.start)
        if call.f == "drain" and call.outcome == "ok" and not isinstance(call.value, tuple | None):
            raise HistoryInvalid(f"a drain must return a list, not {show(call.value)}", position=call.end)

    def describe_pass(self, counts: Counter[str]) -> str:
        """See `Model.describe_pass`."""
        how_often = "exactly once" if self.options.delivery == "exactly-once" else "at least once"
        verb = "consumed" if counts["acks"] else "delivered"
        return f"{counts['checked']:,} messages were {verb} {how_often}, and none is unexpected or lost."

    def prepare(self, calls: Sequence[Call]) -> None:
        """See `Model.prepare`. A key that lost all of its messages has no `ack` of its own."""
        self._has_acks = any(call.f == "ack" for call in calls)

    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """See `Model.check`."""
        enqueues: _ByMessage = defaultdict(list)
        deliveries: _ByMessage = defaultdict(list)
        acks: _ByMessage = defaultdict(list)
        for call in calls:
            if call.f == "enqueue":
                enqueues[call.value].append(call)
            elif call.f == "ack" and call.outcome != "fail":
                acks[call.value].append(call)
        for call in sorted(calls, key=lambda call: call.end):
            for message in _messages(call):
                deliveries[message].append(call)
        counts = {"checked": len(deliveries)}
        unexpected, duplicated = _check_deliveries(enqueues, deliveries)
        if self._has_acks:
            if unexpected.ok and (stray := _stray_ack(deliveries, acks)):
                summary = f"{client(stray)} sent an ack of {show(stray.value)}, which no dequeue had returned."
                return KeyVerdict(None, counts, summary, [stray])
            counts["acks"] = sum(map(len, acks.values()))
            _, duplicated = _check_deliveries(enqueues, _without_redeliveries(enqueues, deliveries, acks))
            evidence = [ack for message in duplicated.elements for ack in acks[message] if ack.outcome == "ok"]
            duplicated = replace(duplicated, calls=[*duplicated.calls, *evidence[:2]])
        if self.options.delivery != "exactly-once":
            duplicated = KeyVerdict(True, duplicated.counts)
        lost = _check_losses(calls, enqueues, deliveries, acks if self._has_acks else None)
        verdicts = [unexpected, duplicated, lost]
        for verdict in verdicts:
            counts |= verdict.counts
        worst = next((verdict for verdict in verdicts if not verdict.ok), unexpected)
        affected = [call for verdict in verdicts for call in verdict.affected]
        return replace(worst, counts=counts, affected=affected, lost=lost.lost)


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


def _stray_ack(deliveries: _ByMessage, acks: _ByMessage) -> Call | None:
    """Return an ack that precedes every delivery of its message, which means that the history is incomplete."""
    for message, (first, *_) in acks.items():
        if message not in deliveries or first.end < min(receiver.start for receiver in deliveries[message]):
            return first
    return None


def _without_redeliveries(enqueues: _ByMessage, deliveries: _ByMessage, acks: _ByMessage) -> _ByMessage:
    """Return the deliveries that count as duplicates of each other: those with a successful ack, or after one."""
    counted: _ByMessage = defaultdict(list)
    for message, receivers in deliveries.items():
        successes = [ack for ack in acks[message] if ack.outcome == "ok"]
        drains = [receiver for receiver in receivers if receiver.f == "drain"]
        confirmed = set(drains)
        latest: dict[int | str, Call] = {}
        for call in sorted([*receivers, *successes], key=lambda call: call.start):
            process = call.invocation.process
            if call.f != "ack":
                latest[process] = call
            elif process in latest:
                confirmed.add(latest[process])
        # If the value was enqueued several times, a later delivery may be that of another copy.
        if sum(enqueue.outcome != "fail" for enqueue in enqueues[message]) == 1:
            removed = min((call.end for call in (*successes, *drains)), default=NEVER)
            if late := [receiver for receiver in receivers if receiver.start > removed]:
                confirmed.update([receivers[0], *late])
        counted[message] = [receiver for receiver in receivers if receiver in confirmed]
    return counted


def _unconsumed(enqueues: _ByMessage, deliveries: _ByMessage, acks: _ByMessage | None) -> list[Call]:
    """Return a call for each message that must still be in the queue: its enqueue, or else its last delivery."""
    proofs: list[Call] = []
    for message, attempts in enqueues.items():
        acknowledged = sorted((call for call in attempts if call.outcome == "ok"), key=lambda call: call.end)
        receivers = deliveries.get(message, [])
        # A value may be enqueued several times. Each delivery accounts for one enqueue, the earliest first.
        proofs += acknowledged[len(receivers) :]
        # A delivery proves that the queue had the message, even if its enqueue timed out.
        if acks is not None and not acks[message] and all(receiver.f == "dequeue" for receiver in receivers):
            proofs += receivers[-1:]
    return proofs


def _check_losses(
    calls: Sequence[Call], enqueues: _ByMessage, deliveries: _ByMessage, acks: _ByMessage | None
) -> KeyVerdict:
    """Check that each message was consumed. `acks` is None if a dequeue does that by itself.

    A missing message may simply still be in the queue. A loss is therefore proven only if a final drain emptied the
    queue, and more messages are missing than dequeues with unknown outcomes can have taken. Otherwise it is undecided.
    """
    missing = _unconsumed(enqueues, deliveries, acks)
    counts = {"missing": len(missing), "lost": 0}
    if not missing:
        return KeyVerdict(True, counts)
    text = f"The queue{key_of(missing[0])} never delivered "
    if all(proof.f == "enqueue" for proof in missing):
        total = sum(call.f == "enqueue" and call.outcome == "ok" for call in calls)
        text += f"{len(missing):,} of {total:,} acknowledged messages"
    else:
        text += f"or redelivered {len(missing):,} of the messages that no ack had removed"

    last_enqueue = max(call.start for call in calls if call.f == "enqueue")
    drains = [call for call in calls if call.f == "drain" and call.outcome == "ok" and call.end > last_enqueue]
    if not drains:
        return KeyVerdict(None, counts, f"{text}, but {_why_undrained(calls)}, so it may still have them.")
    drain = drains[-1]

    # The drain had to find only the messages that were acknowledged before it began.
    due = [proof for proof in missing if proof.end < drain.start]
    unknown = [call for call in calls if call.f in READS and call.outcome == "info" and call.start < drain.end]
    if any(call.f == "drain" for call in unknown):
        return KeyVerdict(None, counts, f"{text}, but a drain with an unknown outcome may have taken them.")
    if acks is not None:  # such a dequeue removes nothing, but it can hide a message from a drain that is under way
        unknown = [call for call in unknown if call.end > drain.start]
    if len(due) > len(unknown):  # unlike a drain, a dequeue takes at most one message
        text += f", such as {show(due[0].value)} {'from' if due[0].f == 'enqueue' else 'to'} {client(due[0])}"
        text += f"; dequeues with unknown outcomes can have taken only {len(unknown):,}" if unknown else ""
        counts["lost"] = len(due) - len(unknown)
        shown = [*due[: LOST_SHOWN - 1], due[-1], drain]
        # Which messages the unknown dequeues took is open, so only the number is exact.
        proofs = due[len(unknown) :]
        lost = [call for proof in proofs for call in ([proof] if proof.f == "enqueue" else enqueues[proof.value][-1:])]
        return KeyVerdict(False, counts, f"{text}.", calls=shown, anomaly="loss", affected=due, lost=lost)
    if len(due) < len(missing):
        return KeyVerdict(None, counts, f"{text}, but some were still in flight during the drain.")
    text += f". They are lost, unless the {len(unknown):,} dequeues with unknown outcomes took them"
    advice = "; to decide that, let the client acknowledge each message with a separate `ack`" if acks is None else ""
    return KeyVerdict(None, counts, f"{text}{advice}.")


def _why_undrained(calls: Sequence[Call]) -> str:
    errors = [call.completion.error for call in calls if call.f == "drain" and call.completion]
    return f"its drain was incomplete ({abbreviate(errors[-1])})" if errors and errors[-1] else "it was not drained"
