"""Check that a set keeps every acknowledged element, and contains no element that was not added."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import ClassVar

from msgspec.structs import replace

from chaos.errors import HistoryInvalid
from chaos.history.jepsen import Call, KeyVerdict
from chaos.history.models.base import Model
from chaos.history.wording import client, interval, key_of, no_source, show

LOST_SHOWN = 3


class SetModel(Model):
    """A grow-only set, which may be eventually consistent."""

    claim = "no-lost-elements"
    writes: ClassVar[tuple[str, ...]] = ("add",)
    result_type = list[int]
    has_elements = True
    nothing_checked = "no add was acknowledged before a final read"

    def validate(self, call: Call) -> None:
        """See `Model.validate`."""
        if call.f in self.reads and call.outcome == "ok" and not isinstance(call.value, tuple):
            if call.value is not None:
                raise HistoryInvalid(f"a {call.f} must return a list, not {show(call.value)}", position=call.end)
            call.value = ()  # Clojure's nil is also an empty collection

    def describe_pass(self, counts: Counter[str]) -> str:
        """See `Model.describe_pass`."""
        return (
            f"All {counts['checked']:,} acknowledged or observed elements are in a final read, and none is unexpected."
        )

    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """See `Model.check`."""
        adds = [call for call in calls if call.f == "add"]
        finals = final_reads(calls)
        unexpected = check_sources(calls, adds)
        lost = check_losses(calls, adds)
        present = {element for read in finals for element in read.value}
        acknowledged = {add.value for add in adds if add.outcome == "ok"}
        recovered = {add.value for add in adds if add.outcome == "info" and add.value in present} - acknowledged
        counts = {**lost.counts, **unexpected.counts, "recovered": len(recovered)}
        if unexpected.ok and not finals and _proofs(calls, adds):
            summary = f"There is no final read{key_of(calls[0], 'of')}, so lost elements cannot be detected."
            return KeyVerdict(None, counts, summary)
        affected = [*unexpected.affected, *lost.affected]
        return replace(lost if unexpected.ok else unexpected, counts=counts, affected=affected, lost=lost.lost)


def final_reads(calls: Sequence[Call]) -> list[Call]:
    """Return the last read of each client, if it succeeded and no write began after it."""
    last_write = max((call.start for call in calls if call.f in ("add", "append")), default=-1)
    last_reads = {call.invocation.node or call.invocation.process: call for call in calls if call.f == "read"}
    return [read for read in last_reads.values() if read.outcome == "ok" and read.end > last_write]


def check_sources(calls: Sequence[Call], writes: Sequence[Call]) -> KeyVerdict:
    """Check that each element in a read or poll has a write that began in time and did not fail."""
    began = {write.value: write.start for write in reversed(writes) if write.outcome != "fail"}
    unexpected: dict[Hashable, Call] = {}
    readers: dict[Call, None] = {}
    for call in calls:
        if call.f in ("read", "poll") and call.outcome == "ok":
            for element in call.value:
                if began.get(element, call.end) >= call.end:
                    unexpected.setdefault(element, call)
                    readers[call] = None
    counts = {"unexpected": len(unexpected)}
    if not unexpected:
        return KeyVerdict(True, counts)
    element, reader = next(iter(unexpected.items()))
    attempts = [write for write in writes if write.value == element][:1]
    reason = no_source(attempts, reader, attempts[0].f if attempts else "write")
    summary = f"{client(reader)} received {show(element)}{key_of(reader, 'from')}, but {reason}."
    affected = [*readers, *(write for write in writes if write.value in unexpected)]
    return KeyVerdict(False, counts, summary, [*attempts, reader], affected=affected, elements=[element])


def check_losses(calls: Sequence[Call], writes: Sequence[Call]) -> KeyVerdict:
    """Check that the final reads contain every element that was acknowledged or observed before they began.

    An element is lost if no final read has it. If only some lack it, their members may be slow. That is `unknown`.
    """
    finals = final_reads(calls)
    if not finals or not writes:
        return KeyVerdict(True, {"checked": 0, "lost": 0})
    last_read = max(finals, key=lambda read: read.start)
    due = {element: proof for element, proof in _proofs(calls, writes).items() if proof.end < last_read.start}
    contents = {read: set(read.value) for read in finals}
    present = set().union(*contents.values())
    lost = [element for element in due if element not in present]
    counts = {"checked": len(due), "lost": len(lost)}

    def describe(read: Call, missing: Sequence[Hashable]) -> str:
        element, proof = missing[0], due[missing[0]]
        are_acknowledged = all(due[element].f == writes[0].f for element in missing)
        return (
            f"The final read{key_of(read, 'of')} by {client(read)} lacks {len(missing):,} of {len(due):,} "
            f"{'acknowledged' if are_acknowledged else 'acknowledged or observed'} {writes[0].f}s, "
            f"such as {show(element)}, which {client(proof)} had {'written' if proof.f == writes[0].f else 'received'} "
            f"{interval(proof, read)}earlier."
        )

    if lost:
        examples = [*lost[: LOST_SHOWN - 1], lost[-1]]
        shown = [*(due[element] for element in examples), last_read]
        carriers = _carriers(calls, set(lost))
        lost_writes = [call for call in carriers if call.f == writes[0].f]
        return KeyVerdict(False, counts, describe(last_read, lost), shown, "loss", carriers, examples, lost=lost_writes)
    if unread := [write for write in writes if write.outcome == "ok" and write.value not in present]:
        summary = (
            f"The final read{key_of(last_read, 'of')} began before {show(unread[0].value)} was acknowledged, "
            "so it does not show whether that was lost."
        )
        return KeyVerdict(None, counts, summary, [unread[0], last_read])
    for read, elements in contents.items():
        if missing := [element for element, proof in due.items() if proof.end < read.start and element not in elements]:
            holder = next(other for other in finals if missing[0] in contents[other])
            summary = (
                f"{describe(read, missing)} But {client(holder)} has it, so the members may not have converged yet."
            )
            return KeyVerdict(
                None, counts, summary, [due[missing[0]], read, holder], "divergence", elements=missing[:1]
            )
    return KeyVerdict(True, counts)


def _carriers(calls: Sequence[Call], elements: set[Hashable]) -> list[Call]:
    """Return the calls that wrote or returned any of these elements."""

    def carries(call: Call) -> bool:
        if call.f in ("read", "poll"):
            return call.outcome == "ok" and not elements.isdisjoint(call.value)
        return call.outcome != "fail" and call.value in elements

    return list(filter(carries, calls))


def _proofs(calls: Sequence[Call], writes: Sequence[Call]) -> dict[Hashable, Call]:
    """Return the first completed call that shows each element to be written: its acknowledgement, or a reader."""
    attempted = {write.value for write in writes if write.outcome != "fail"}
    proofs: dict[Hashable, Call] = {}
    for call in sorted((call for call in calls if call.outcome == "ok"), key=lambda call: call.end):
        for element in call.value if call.f in ("read", "poll") else [call.value]:
            if element in attempted:
                proofs.setdefault(element, call)
    return proofs
