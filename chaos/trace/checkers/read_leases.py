"""Checkers for linearizable reads: no stale reads, and a new leader waits out the old leader's lease."""

from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event, Life


class OldLeaseWaitedOut(Rule):
    """A new leader commits nothing until one lease duration after the last entry of an earlier term.

    The entry's creation time is known only to within a disk write, so half the lease is required. If a disk stalled,
    the time its leader stepped down is used instead. A leadership transfer gives up the lease, so it needs no wait.
    Entry 1 is exempt because no leader wrote it.
    """

    name = "leader-lease-wait"
    nothing = "no leader succeeded one that could hold a lease"

    def __init__(self) -> None:
        super().__init__()
        self._lease_s: dict[Life, float] = {}
        self._first: dict[tuple[int, str], Event] = {}
        """The first `append` event of each (index, prefix hash)."""
        self._ends: dict[Life, Event] = {}
        self._handed: dict[Life, bool] = {}
        self._elected: dict[Life, tuple[Event, Event]] = {}
        """(election, last append before it) of each leader that has not committed yet."""
        self._leads: dict[Life, int] = {}
        self._led_by: dict[int, Life] = {}
        """The leader of each term. A re-elected leader need not wait for its own lease."""
        self._over_s: dict[int, float] = {}
        """The time at which each term's leader stepped down."""

    def on_note(self, event: Event) -> None:
        """Record the lease duration from a configuration."""
        if "voters" in event.f:
            self._lease_s[event.n, event.inc] = max(0, event.number("lease_ms")) / 1000

    def on_append(self, event: Event) -> None:
        """Record when entries first became durable."""
        for pair in event.marks:
            self._first.setdefault(pair, event)
        self._ends[event.n, event.inc] = event

    def on_role(self, event: Event) -> None:
        """Track elections, transfers and step-downs."""
        life = (event.n, event.inc)
        self._elected.pop(life, None)
        if led := self._leads.pop(life, 0):
            self._over_s[led] = event.t
        if event.f.get("role") == "leader":
            self._leads[life] = event.number("term")
            self._led_by[event.number("term")] = life
        if event.f.get("role") == "candidate":
            self._handed[life] = "hands its leadership over" in event.text("why")
        elif event.f.get("role") == "leader" and life in self._ends and not self._handed.get(life):
            self._elected[life] = (event, self._ends[life])

    def on_commit(self, event: Event) -> None:
        """Check the time of a leader's first commit."""
        life = (event.n, event.inc)
        lease_s = self._lease_s.get(life, 0)
        elected = self._elected.pop(life, None)
        if elected is None or not lease_s:
            return
        leader, end = elected
        if end.number("index") <= 1 or self._led_by.get(end.number("last_term")) == life:
            return
        first = self._first.get((end.number("index"), end.text("ph")), end)
        made_s = min(first.t, self._over_s.get(end.number("last_term"), first.t))
        self.verdict.checked += 1
        if event.t < made_s + lease_s / 2:
            waited_ms = 1000 * (event.t - made_s)
            self.verdict.violated(
                f"{event.n} committed {waited_ms:.0f} ms after an entry of the previous leader, whose lease lasts "
                f"for {1000 * lease_s:.0f} ms",
                first,
                leader,
                event,
            )
