from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.runs import is_lease_granted
from chaos.trace.events import Event, Trace
from chaos.trace.faults import timing_fault

PERSIST_DELAY_S = 1.0
"""Time within which a sandboxer has either persisted a renewal or died."""


class LeaseSurvivesRestart(Rule):
    """A renewal survives a sandboxer restart: a lease never expires at a deadline that was already extended.

    The most recent renewals are exempt, because they may have been lost with the sandboxer.
    """

    name = "lease-survives-restart"
    empty_reason = "no lease expired"

    def __init__(self) -> None:
        super().__init__()
        self._persisted: dict[str, Event] = {}
        """By node, the latest renewal that is old enough to have been persisted."""
        self._last: dict[str, Event] = {}
        self._early: list[tuple[Event, Event]] = []

    def on_lease(self, event: Event) -> None:
        """Record a renewal or check an expiry."""
        last = self._last.get(event.n)
        if last is not None and last.t < event.t - PERSIST_DELAY_S:
            self._persisted[event.n] = last
        if event.f.get("do") == "expire":
            self.verdict.checked += 1
            renewal = self._persisted.get(event.n)
            if renewal is not None and _extension_ms(renewal, event) > renewal.number("lease_ms") / 2:
                self._early.append((renewal, event))
        elif is_lease_granted(event):
            if last is not None and last.number("registration") != event.number("registration"):
                self._persisted.pop(event.n, None)
            self._last[event.n] = event

    def finish(self, trace: Trace) -> None:
        """Report the violations, except after a pause, when a sandboxer may see the expiry before the renewal."""
        for renewal, expired in self._early:
            if timing_fault(trace, [expired.n], renewal.t, expired.t) is not None:
                self.verdict.retract(f"{expired.n} was paused, or its clock drifted out of bounds")
            else:
                self.verdict.violated(f"{expired.n} expired a lease that had already been renewed", renewal, expired)


def _extension_ms(renewal: Event, expired: Event) -> float:
    return (renewal.number("deadline_ns") - expired.number("deadline_ns")) / 1e6
