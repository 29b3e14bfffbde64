from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.runs import is_given
from chaos.trace.events import Event, Trace
from chaos.trace.faults import beyond_promise

TAKEN_S = 1.0
"""Time within which a sandboxer has either persisted a renewal or died."""


class LeaseKept(Rule):
    """A renewal survives a sandboxer restart: a lease never expires at a deadline that was already extended.

    The most recent renewals are exempt, because they may have been lost with the sandboxer.
    """

    name = "lease-survives-restart"
    nothing = "no lease expired"

    def __init__(self) -> None:
        super().__init__()
        self._given: dict[str, Event] = {}
        """By node, the latest renewal that is old enough to have been persisted."""
        self._last: dict[str, Event] = {}
        self._early: list[tuple[Event, Event]] = []

    def on_lease(self, event: Event) -> None:
        """Record a renewal or check an expiry."""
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
        """Report the violations, except after a pause, when a sandboxer may see the expiry before the renewal."""
        for given, expired in self._early:
            if beyond_promise(trace, [expired.n], given.t, expired.t) is not None:
                self.verdict.retract(f"{expired.n} was paused, or its clock drifted out of bounds")
            else:
                self.verdict.violated(f"{expired.n} expired a lease that had already been renewed", given, expired)


def _ahead_ms(given: Event, expired: Event) -> float:
    return (given.number("deadline_ns") - expired.number("deadline_ns")) / 1e6
