from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import timing_fault

TTL_MARGIN = 0.95
"""Fraction of the TTL that is required, allowing for clock drift and disk latency."""


class NoEarlySessionExpiry(Rule):
    """A session expires no sooner than one TTL after it opened, or after the election of the leader that expires it.

    A new leader knows of no renewals, so it must wait a full TTL. Renewals are not traced and are not checked.
    """

    name = "no-early-session-expiry"
    empty_reason = "no client session expired"

    def __init__(self) -> None:
        super().__init__()
        self._opened: dict[str, Event] = {}
        self._ended: dict[str, Event] = {}
        self._leaders: dict[Incarnation, Event] = {}
        self._leader_appends: list[tuple[Event, Event]] = []
        """(election, append by that leader), in time order."""

    def on_role(self, event: Event) -> None:
        """Track which incarnations are leaders."""
        if event.f.get("role") == "leader":
            self._leaders[event.n, event.inc] = event
        else:
            self._leaders.pop((event.n, event.inc), None)

    def on_append(self, event: Event) -> None:
        """Record which leader wrote the entries."""
        election = self._leaders.get((event.n, event.inc))
        if election is not None:
            self._leader_appends.append((election, event))

    def on_session(self, event: Event) -> None:
        """Record the first event that opens or expires each session."""
        if event.f.get("do") == "open":
            self._opened.setdefault(event.text("session"), event)
        elif event.f.get("do") == "expired":
            self._ended.setdefault(event.text("session"), event)

    def finish(self, trace: Trace) -> None:
        """Check the time of each expiry."""
        for session, ended in self._ended.items():
            opened, index = self._opened.get(session), ended.number("index")
            appends = [
                pair for pair in self._leader_appends if pair[1].number("first") <= index <= pair[1].number("index")
            ]
            if opened is None or not appends:
                continue
            leader, entry = max(appends, key=lambda pair: pair[0].number("term"))
            since = max(opened, leader, key=lambda event: event.t)
            if timing_fault(trace, [leader.n], since.t, entry.t) is not None:
                self.verdict.unknown(f"the clock of {leader.n} was out of bounds")
                continue
            self.verdict.checked += 1
            if entry.t - since.t < TTL_MARGIN * opened.number("ttl_ms") / 1000:
                what = "its election" if since is leader else "it was opened"
                text = f"{leader.n} expired session {session} {1000 * (entry.t - since.t):.0f} ms after {what}"
                self.verdict.violated(f"{text}, but its TTL is {opened.number('ttl_ms')} ms", since, entry, ended)
