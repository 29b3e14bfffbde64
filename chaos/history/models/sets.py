"""Check that a set keeps every acknowledged element, and contains no element that was not added."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from chaos.history.jepsen import Call, KeyVerdict
from chaos.history.wording import client, interval, key_of, no_source, show

LOST_SHOWN = 3


def check_set(calls: Sequence[Call]) -> KeyVerdict:
    """Check the calls on one set."""
    adds = [call for call in calls if call.f == "add"]
    finals = final_reads(calls)
    unexpected = check_sources(calls, adds)
    lost = check_losses(finals, adds)
    present = {element for read in finals for element in read.value}
    acknowledged = {add.value for add in adds if add.outcome == "ok"}
    recovered = {add.value for add in adds if add.outcome == "info" and add.value in present} - acknowledged
    counts = {**lost.counts, **unexpected.counts, "recovered": len(recovered)}
    if unexpected.ok and acknowledged and not finals:
        summary = f"There is no final read{key_of(calls[0], 'of')}, so lost elements cannot be detected."
        return KeyVerdict(None, counts, summary)
    worst = lost if lost.ok is False or unexpected.ok else unexpected
    return KeyVerdict(worst.ok, counts, worst.summary, worst.calls)


def final_reads(calls: Sequence[Call]) -> list[Call]:
    """Return the last read of each client, if it succeeded and no write began after it."""
    last_write = max((call.start for call in calls if call.f in ("add", "append")), default=-1)
    last_reads = {call.invocation.node or call.invocation.process: call for call in calls if call.f == "read"}
    return [read for read in last_reads.values() if read.outcome == "ok" and read.end > last_write]


def check_sources(calls: Sequence[Call], writes: Sequence[Call]) -> KeyVerdict:
    """Check that each element in a read or poll has a write that began in time and did not fail."""
    began = {write.value: write.start for write in reversed(writes) if write.outcome != "fail"}
    unexpected: dict[Hashable, Call] = {}
    for call in calls:
        if call.f in ("read", "poll") and call.outcome == "ok":
            for element in call.value:
                if began.get(element, call.end) >= call.end:
                    unexpected.setdefault(element, call)
    counts = {"unexpected": len(unexpected)}
    if not unexpected:
        return KeyVerdict(True, counts)
    element, reader = next(iter(unexpected.items()))
    attempts = [write for write in writes if write.value == element][:1]
    reason = no_source(attempts, reader, attempts[0].f if attempts else "write")
    summary = f"{client(reader)} received {show(element)}{key_of(reader, 'from')}, but {reason}."
    return KeyVerdict(False, counts, summary, [*attempts, reader])


def check_losses(finals: Sequence[Call], writes: Sequence[Call]) -> KeyVerdict:
    """Check that the final reads contain every element that was acknowledged before they began.

    If one final read is complete and another is not, the second member may only be slow. That is `unknown`.
    """
    acknowledged: dict[Hashable, Call] = {}
    for write in sorted((write for write in writes if write.outcome == "ok"), key=lambda write: write.end):
        acknowledged.setdefault(write.value, write)
    if not finals:
        return KeyVerdict(True, {"checked": 0, "lost": 0})
    # An early read has fewer elements to contain, so its completeness says nothing about the later ones.
    last_start = max(read.start for read in finals)
    due = {element: write for element, write in acknowledged.items() if write.end < last_start}
    last_due = max((write.end for write in due.values()), default=-1)
    contents = {read: set(read.value) for read in finals if read.start > last_due}
    found = {read: sum(element in due for element in elements) for read, elements in contents.items()}
    best, worst = max(found, key=found.__getitem__), min(found, key=found.__getitem__)
    counts = {"checked": len(due), "lost": len(due) - found[best]}
    if found[worst] == len(due):
        return KeyVerdict(True, counts)
    reader = best if counts["lost"] else worst
    missing = [write for element, write in due.items() if element not in contents[reader]]
    first = missing[0]
    summary = f"The final read{key_of(reader, 'of')} by {client(reader)} lacks {len(missing):,} of {len(due):,} "
    summary += f"acknowledged {first.f}s"
    if not counts["lost"]:
        summary += f", but that by {client(best)} has them all, so the members may not have converged yet."
        return KeyVerdict(None, counts, summary, [first, worst, best])
    summary += f", such as {show(first.value)}, which {client(first)} had written {interval(first, reader)}earlier."
    return KeyVerdict(False, counts, summary, [*missing[: LOST_SHOWN - 1], missing[-1], reader])
