"""A node's lease outlives its sandboxer: the next one goes on under it.

Owns: which lease runs out, against those that the node had been given.  Must not know: where a lease is kept.
"""

from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.runs import is_given
from chaos.trace.events import Event, Trace
from chaos.trace.faults import beyond_promise

TAKEN_S = 1.0
"""So long after its agent told of it a sandboxer has taken a renewal in, and kept it, or died meanwhile."""


class LeaseKept(Rule):
    """No lease runs out that was renewed since, but for the last renewals, which may have died with a sandboxer."""

    name = "lease-kept"
    nothing = "no lease ran out"

    def __init__(self) -> None:
        super().__init__()
        self._given: dict[str, Event] = {}
        """By node: the last that was told long enough before the next one."""
        self._last: dict[str, Event] = {}
        self._early: list[tuple[Event, Event]] = []

    def on_lease(self, event: Event) -> None:
        """A lease is given, or one runs out."""
        last = self._last.get(event.n)
        if last is not None and last.t < event.t - TAKEN_S:
            self._given[event.n] = last
        if event.f.get("do") == "expire":
            self.verdict.checked += 1
            given = self._given.get(event.n)
            if given is not None and _ahead_ms(given, event) > given.number("lease_ms") / 2:
                self._early.append((given, event))
        elif is_given(event):
            if last is not None and last.number("registration") != event.number("registration"):
                self._given.pop(event.n, None)
            self._last[event.n] = event

    def finish(self, trace: Trace) -> None:
        """After a pause a sandboxer may notice the end of its lease before it reads that it was renewed."""
        for given, expired in self._early:
            if beyond_promise(trace, [expired.n], given.t, expired.t) is not None:
                self.verdict.retract(f"{expired.n} stood still, or its clock ran out of bounds")
            else:
                self.verdict.violated(f"{expired.n} let a lease run out that had been renewed before", given, expired)


def _ahead_ms(given: Event, expired: Event) -> float:
    return (given.number("deadline_ns") - expired.number("deadline_ns")) / 1e6
