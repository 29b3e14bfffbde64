from __future__ import annotations

from operator import attrgetter

from chaos.trace.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Trace

_BY_TIME = attrgetter("t", "hlc", "n", "i")


def no_stale_read(trace: Trace) -> Finding:
    """Check that a read reflects at least the index of every operation that completed before it began.

    Operations are ordered by wall clock, which is exact in the simulator and on one machine. Reads that explicitly
    allow stale data are skipped.
    """
    verdict = Verdict("no-stale-read")
    newest: Event | None = None
    pending_reads: dict[tuple[str, str], Event | None] = {}
    for event in sorted(trace.kind("op"), key=_BY_TIME):
        phase, key = event.f.get("ph"), (event.text("id"), event.text("client"))
        if event.f.get("stale") is True:
            continue
        if phase == "invoke":
            if event.f.get("op") == "read":
                pending_reads[key] = newest if newest is None or newest.t < event.t else None
            continue
        index = event.mapping("value").get("index")
        if phase != "ok" or not isinstance(index, int):
            continue
        if key in pending_reads:
            before = pending_reads.pop(key)
            if before is not None:
                verdict.checked += 1
                known = before.mapping("value")["index"]
                if index < known:
                    verdict.violated(
                        f"{event.text('id')} read index {index}, but began after {before.text('id')} had "
                        f"returned index {known}",
                        before,
                        event,
                    )
        if newest is None or index > newest.mapping("value")["index"]:
            newest = event
    return verdict.finding("no read began after another operation completed")
