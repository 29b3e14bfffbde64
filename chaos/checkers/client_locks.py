"""Checkers for locks and client sessions: mutual exclusion, FIFO order, exactly-once requests and session TTLs."""

from __future__ import annotations

from chaos.checkers.base import Rule
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import replica_clock_drifted, timing_fault
from chaos.trace.raft_state import STATE_REPLACED

END_ACTIONS = ("release", "expired", "closed")

TTL_MARGIN = 0.95
"""Fraction of the TTL that is required, allowing for clock drift and disk latency."""


class LockExclusive(Rule):
    """At most one client believes that it holds a lock, and fencing tokens increase from holder to holder.

    A client stops believing so when it starts to release the lock or its own lease timer expires. A store protected by
    the lock always accepts the current holder's token, and never a token lower than one it has accepted.
    """

    name = "lock-exclusive"
    empty_reason = "no lock was held"

    def __init__(self) -> None:
        super().__init__()
        self._granted: dict[tuple[Incarnation, str], Event] = {}
        """The current grant of each lock, per replica incarnation."""
        self._highest: dict[tuple[Incarnation, str], Event] = {}
        self._client_holders: dict[str, Event] = {}
        self._accepted: dict[str, Event] = {}
        self._overlaps: list[tuple[str, Event, Event]] = []
        """(description, earlier holder, later holder) for each time two clients believed they held a lock."""

    def on_disk(self, event: Event) -> None:
        """Forget the grants of a replica whose state was replaced by a snapshot."""
        if event.get("op") in STATE_REPLACED:
            incarnation = (event.n, event.inc)
            self._granted = {key: grant for key, grant in self._granted.items() if key[0] != incarnation}

    def on_lock(self, event: Event) -> None:
        """Check a grant, the end of a grant, or a write to the protected store."""
        do, key = event.get("do"), ((event.n, event.inc), event.text("lock"))
        if do == "write":
            self._write(event)
        elif do == "grant":
            self._grant(key, event)
        elif do in END_ACTIONS:
            before = self._granted.pop(key, None)
            if before is not None and before.get("session") != event.get("session"):
                self.verdict.violated(f"{key[1]} was released by a session that did not hold it", before, event)

    def on_op(self, event: Event) -> None:
        """Track which client believes that it holds each lock."""
        op, phase, key = event.get("op"), event.get("ph"), event.text("key")
        if op == "acquire" and phase == "ok":
            self.verdict.checked += 1
            other = self._client_holders.get(key)
            if other is not None:
                text = f"{event.text('client')} got {key} while {other.text('client')} held it"
                self._overlaps.append((text, other, event))
            self._client_holders[key] = event
        elif op == "release" and phase == "invoke":
            holder = self._client_holders.get(key)
            if holder is not None and holder.get("client") == event.get("client"):
                del self._client_holders[key]

    def finish(self, trace: Trace) -> None:
        """Report the overlaps, unless clock drift on a replica could have expired the first lease early."""
        for text, before, after in self._overlaps:
            if replica_clock_drifted(trace, before.t, after.t):
                self.verdict.retract(text)
            else:
                self.verdict.violated(text, before, after)

    def _grant(self, key: tuple[Incarnation, str], event: Event) -> None:
        holder, highest = self._granted.get(key), self._highest.get(key)
        if holder is not None:
            self.verdict.violated(f"{key[1]} was granted twice without a release", holder, event)
        if highest is not None and highest.number("token") >= event.number("token"):
            self.verdict.violated(f"a later holder of {key[1]} has no higher token", highest, event)
        self._granted[key] = self._highest[key] = event

    def _write(self, event: Event) -> None:
        """Check that the protected store accepts the holder's token, and no token below one that it has accepted."""
        lock = event.text("lock")
        before, holder = self._accepted.get(lock), self._client_holders.get(f"lock/{lock}")
        if event.get("accepted") is not True:
            if holder is not None and holder.get("client") == event.get("client"):
                self.verdict.violated(f"the store rejected the token of the holder of {lock}", holder, event)
            return
        if before is not None and _token(before) > _token(event):
            self.verdict.violated(f"the store behind {lock} accepted a stale token", before, event)
        self._accepted[lock] = event


class LockFifo(Rule):
    """A released lock goes to the session that has waited longest."""

    name = "lock-fifo"
    empty_reason = "no session waited for a lock"

    def __init__(self) -> None:
        super().__init__()
        self._queues: dict[tuple[Incarnation, str], dict[str, Event]] = {}
        """The known waiters for each lock, oldest first, per replica incarnation."""

    def on_disk(self, event: Event) -> None:
        """Forget the queues of a replica whose state was replaced by a snapshot."""
        if event.get("op") in STATE_REPLACED:
            self._queues = {key: queue for key, queue in self._queues.items() if key[0] != (event.n, event.inc)}

    def on_session(self, event: Event) -> None:
        """Remove an ended session from all queues."""
        for (incarnation, _), queue in self._queues.items():
            if incarnation == (event.n, event.inc) and event.get("do") in END_ACTIONS:
                queue.pop(event.text("session"), None)

    def on_lock(self, event: Event) -> None:
        """Track the queue and check each grant against it."""
        do, session = event.get("do"), event.text("session")
        queue = self._queues.setdefault(((event.n, event.inc), event.text("lock")), {})
        if do == "wait":
            queue[session] = event
        elif do in ("leave", "grant") and (waited := queue.get(session)) is not None:
            self.verdict.checked += do == "grant"
            first = next(iter(queue.values()))
            if do == "grant" and first is not waited:
                self.verdict.violated(f"{event.text('lock')} was granted out of order", first, waited, event)
            del queue[session]


class SessionRequestOnce(Rule):
    """A session's request takes effect at one log index, however often it is retried (dissertation §6.3)."""

    name = "session-request-once"
    empty_reason = "no client session sent a request"

    def __init__(self) -> None:
        super().__init__()
        self._done: dict[tuple[str, int], Event] = {}

    def on_lock(self, event: Event) -> None:
        """Check an applied change that carries a session request ID."""
        request = event.mapping("request")
        session, serial = request.get("session"), request.get("serial")
        if not isinstance(session, str) or not isinstance(serial, int):
            return
        first = self._done.setdefault((session, serial), event)
        self.verdict.checked += 1
        if first.number("index") != event.number("index"):
            text = f"request {serial} of {session} took effect at two indexes"
            self.verdict.violated(f"{text}, {first.number('index')} and {event.number('index')}", first, event)

    on_job = on_node = on_lock


def _token(event: Event) -> tuple[int, ...]:
    return tuple(part for part in event.sequence("token") if isinstance(part, int))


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
        self._leader_appends: list[tuple[Event, Event]] = []
        """(election, append of that leader's entries on any replica), in time order."""
        self._elections: dict[int, Event] = {}
        self._first_index: dict[int, int] = {}
        """By term, the first entry that its leader wrote."""

    def on_role(self, event: Event) -> None:
        """Record the election of each term."""
        if event.get("role") == "leader":
            self._elections[event.number("term")] = event

    def on_append(self, event: Event) -> None:
        """Record which leader wrote the entries."""
        # An append is traced once it is durable. By then its leader may have stepped down, or crashed.
        term = event.number("last_term")
        election = self._elections.get(term)
        if election is None:
            return
        self._leader_appends.append((election, event))
        if (event.n, event.inc) == (election.n, election.inc):
            self._first_index.setdefault(term, event.number("first"))

    def _first_appends(self, index: int) -> list[tuple[Event, Event]]:
        """Return (election, earliest append) for each leader that wrote an entry at this index."""
        by_term: dict[int, tuple[Event, Event]] = {}
        for election, append in self._leader_appends:
            term = election.number("term")
            # A follower that catches up gets the entries of earlier terms in the same append.
            if max(append.number("first"), self._first_index.get(term, 0)) <= index <= append.number("index"):
                by_term.setdefault(term, (election, append))
        return list(by_term.values())

    def on_session(self, event: Event) -> None:
        """Record the first event that opens or expires each session."""
        if event.get("do") == "open":
            self._opened.setdefault(event.text("session"), event)
        elif event.get("do") == "expired":
            self._ended.setdefault(event.text("session"), event)

    def finish(self, trace: Trace) -> None:
        """Check the time of each expiry."""
        for session, ended in self._ended.items():
            opened, index = self._opened.get(session), ended.number("index")
            appends = self._first_appends(index)
            if opened is None or not appends:
                continue
            # Several leaders may have written this index, and even the oldest entry can win (Raft, Figure 8). The trace
            # does not say which one did, so the leader that waited longest for this session is judged.
            waited_s = [append.t - max(opened.t, election.t) for election, append in appends]
            leader, entry = appends[waited_s.index(max(waited_s))]
            since = max(opened, leader, key=lambda event: event.t)
            if timing_fault(trace, [leader.n], since.t, entry.t) is not None:
                self.verdict.unknown(f"the clock of {leader.n} was out of bounds")
                continue
            self.verdict.checked += 1
            if entry.t - since.t < TTL_MARGIN * opened.number("ttl_ms") / 1000:
                what = "its election" if since is leader else "it was opened"
                text = f"{leader.n} expired session {session} {1000 * (entry.t - since.t):.0f} ms after {what}"
                self.verdict.violated(f"{text}, but its TTL is {opened.number('ttl_ms')} ms", since, entry, ended)
