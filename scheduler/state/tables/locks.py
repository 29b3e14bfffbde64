"""Client sessions and distributed locks.

A session makes each request take effect once, however often it is retried (Raft dissertation §6.3). It caches a
response in slot ``serial mod WINDOW``, so its memory is bounded without acknowledgements. The client must use
increasing serials and keep at most `WINDOW` requests outstanding. A request whose response was evicted, or whose
session has ended, is rejected and never applied again.

A lock is held by at most one session and granted in request order. The fencing token is the log index of the grant, so
tokens increase without any record of free locks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.commands import AcquireLock, EndSessions, Once, OpenSession, ReleaseLock
from scheduler.model.limits import LOCKS_MAX, RESPONSES_MAX, SESSIONS_MAX
from scheduler.state import results
from scheduler.state.pages import NamedRows, Objects, Section
from scheduler.state.results import Change, LockResult, Result, SessionResult

WAITING_MAX: Final = 1_024
"""The most sessions that may wait for one lock."""
SESSION_LOCKS_MAX: Final = 1_024
"""The most locks that one session may hold or wait for."""

WINDOW: Final = 1_024
"""Cached responses per session, and so the most requests that may be outstanding."""


class LockRow(Struct, frozen=True, array_like=True):
    """A held lock. Free locks have no row."""

    lock: str
    session: str
    token: int
    since_ms: int
    waiting: tuple[str, ...] = ()
    """The waiting sessions, in request order."""


class LockTable:
    """The held locks."""

    def __init__(self) -> None:
        self.named: NamedRows[LockRow] = NamedRows(LockRow, lambda row: row.lock)
        self.of_session: dict[str, dict[str, None]] = {}
        """Session -> the locks that it holds or waits for."""
        self.changed_index = 0
        """The log index of the last grant, release or withdrawal. Used to wake waiters, and not replicated."""

    def get(self, lock: str) -> LockRow | None:
        """Return the lock's holder and waiters, or None if it is free."""
        return self.named.get(lock)

    def grant(self, row: LockRow, session: str, index: int, time_ms: int, waiting: tuple[str, ...]) -> Change:
        """Grant a lock that has just become free. `row` is its previous state."""
        assert row.token < index, "tokens of a lock rise"
        self.named.put(LockRow(row.lock, session, index, time_ms, waiting))
        self.of_session.setdefault(session, {})[row.lock] = None
        self.changed_index = index
        return _lock_event("grant", row.lock, session, index, index)

    def release_to_next(self, row: LockRow, index: int, why: str, time_ms: int) -> list[Change]:
        """Release a lock and grant it to the first waiter."""
        self._forget(row.session, row.lock)
        self.changed_index = index
        changes = [_lock_event(why, row.lock, row.session, row.token, index)]
        if row.waiting:
            changes.append(self.grant(row, row.waiting[0], index, time_ms, row.waiting[1:]))
        else:
            self.named.remove(row.lock)
        return changes

    def remove_waiters(self, row: LockRow, gone: Collection[str], index: int) -> LockRow:
        """Remove these sessions from the lock's waiters, and return the new row."""
        leaving = [session for session in row.waiting if session in gone]
        if not leaving:
            return row
        for session in leaving:
            self._forget(session, row.lock)
        self.changed_index = index
        row = replace(row, waiting=tuple(session for session in row.waiting if session not in gone))
        self.named.put(row)
        return row

    def end(self, gone: dict[str, None], index: int, why: str, time_ms: int) -> list[Change]:
        """Release the locks of ended sessions.

        The sessions stop waiting first. A lock may be granted only once per log entry, or its token would not increase.
        """
        touched = dict.fromkeys(lock for session in gone for lock in self.of_session.get(session, ()))
        changes: list[Change] = []
        for lock in sorted(touched):
            row = self.remove_waiters(self.named.rows[self.named.number_of[lock]], gone, index)
            if row.session in gone:
                changes += self.release_to_next(row, index, why, time_ms)
        return changes

    def rebuild(self, index: int) -> None:
        """Rebuild the derived indexes after loading a snapshot taken at `index`."""
        self.named.rebuild()
        self.changed_index = index
        for _, row in self.named.rows.items():
            for session in (row.session, *row.waiting):
                self.of_session.setdefault(session, {})[row.lock] = None

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"locks/rows": self.named.rows}

    def _forget(self, session: str, lock: str) -> None:
        locks = self.of_session[session]
        del locks[lock]
        if not locks:
            del self.of_session[session]


def acquire(locks: LockTable, index: int, session: str, command: AcquireLock) -> LockResult:
    """Take the lock or start waiting for it. The caller has checked that the session is open."""
    lock, row = command.lock, locks.get(command.lock)
    session_locks = locks.of_session.get(session, {})
    if lock in session_locks:
        return _rejected_lock(
            index,
            lock,
            "lock-asked-already",
            f"the session holds {lock}, or waits for it",
            "locks are not reentrant: use a separate session for each part of your program",
        )
    if len(session_locks) >= SESSION_LOCKS_MAX:
        return _rejected_lock(
            index, lock, "too-many-locks", f"the session has {SESSION_LOCKS_MAX} locks", "open another session"
        )
    if row is None:
        if len(locks.named) >= LOCKS_MAX:
            return _rejected_lock(index, lock, "too-many-locks", f"{LOCKS_MAX} locks are held", "release some first")
        change = locks.grant(LockRow(lock, "", 0, 0), session, index, command.time_ms, ())
        return LockResult(index=index, lock=lock, outcome="held", token=index, changes=(change,))
    if not command.waits:
        return _rejected_lock(
            index, lock, "lock-held", f"{lock} is held by the session {row.session}", "wait for it, or retry later"
        )
    if len(row.waiting) >= WAITING_MAX:
        return _rejected_lock(index, lock, "too-many-waiting", f"{WAITING_MAX} sessions wait for {lock}", "retry later")
    locks.named.put(replace(row, waiting=(*row.waiting, session)))
    locks.of_session.setdefault(session, {})[lock] = None
    change = _lock_event("wait", lock, session, 0, index)
    return LockResult(index=index, lock=lock, outcome="waiting", changes=(change,))


def release(locks: LockTable, index: int, session: str, command: ReleaseLock) -> LockResult:
    """Release the lock if the session holds it, or stop waiting for it."""
    lock, row = command.lock, locks.get(command.lock)
    if row is not None and row.session == session:
        changes = locks.release_to_next(row, index, "release", command.time_ms)
        return LockResult(index=index, lock=lock, outcome="released", token=row.token, changes=tuple(changes))
    if row is not None and session in row.waiting:
        locks.remove_waiters(row, (session,), index)
        return LockResult(
            index=index, lock=lock, outcome="left", changes=(_lock_event("leave", lock, session, 0, index),)
        )
    return _rejected_lock(
        index,
        lock,
        "lock-not-held",
        f"the session {session} does not hold {lock}",
        "the lock was released or has expired",
    )


def _rejected_lock(index: int, lock: str, code: str, message: str, hint: str) -> LockResult:
    return LockResult(index=index, lock=lock, code=code, message=message, hint=hint)


def _lock_event(do: str, lock: str, session: str, token: int, index: int) -> Change:
    fields: dict[str, Any] = {"do": do, "index": index, "lock": lock, "session": session, "token": token}
    return "lock", fields


class SessionRow(Struct, frozen=True, array_like=True):
    """A session's replicated record, without its cached responses."""

    session: str
    ttl_ms: int
    client: str
    opened_index: int
    opened_ms: int


class CachedResponse(Struct, frozen=True, array_like=True):
    """The serial and encoded result of an applied request."""

    serial: int
    result: bytes


class SessionTable:
    """The open sessions."""

    def __init__(self) -> None:
        self.named: NamedRows[SessionRow] = NamedRows(SessionRow, lambda row: row.session)
        self.responses: Objects[CachedResponse] = Objects(CachedResponse)
        """Keyed by session number * `WINDOW` + slot."""

    def __len__(self) -> int:
        return len(self.named)

    def __contains__(self, session: str) -> bool:
        return session in self.named

    def get(self, session: str) -> SessionRow | None:
        """Return the session, if it is open."""
        return self.named.get(session)

    def opened_after(self, index: int) -> list[SessionRow]:
        """Return the sessions opened after `index`, newest first, in O(result)."""
        found = []
        for session in reversed(self.named.number_of):
            row = self.named.rows[self.named.number_of[session]]
            if row.opened_index <= index:
                break
            found.append(row)
        return found

    def forget(self, session: str) -> None:
        """Remove a session and its cached responses."""
        first = self.named.remove(session) * WINDOW
        for slot in range(first, first + WINDOW):
            self.responses.discard(slot)

    def rebuild(self) -> None:
        """Rebuild the name index after loading, in the order in which the sessions were opened."""
        self.named.rebuild()
        opened = sorted(self.named.number_of.items(), key=lambda item: self.named.rows[item[1]].opened_index)
        self.named.number_of = dict(opened)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"clients/sessions": self.named.rows, "clients/answers": self.responses}


def open_session(sessions: SessionTable, index: int, command: OpenSession) -> SessionResult:
    """Open a session. Its id is never reused, even after a restore to an earlier index."""
    session = f"{command.time_ms:x}-{index}"
    if len(sessions) >= SESSIONS_MAX:
        return SessionResult(
            index=index,
            session="",
            code="too-many-sessions",
            message=f"{SESSIONS_MAX} client sessions are open",
            hint="close unused sessions; a session also expires when it is not renewed",
        )
    sessions.named.put(SessionRow(session, command.ttl_ms, command.client, index, command.time_ms))
    fields = {"do": "open", "index": index, "session": session, "ttl_ms": command.ttl_ms, "client": command.client}
    return SessionResult(index=index, session=session, ttl_ms=command.ttl_ms, changes=(("session", fields),))


def end_sessions(sessions: SessionTable, locks: LockTable, index: int, command: EndSessions) -> Result:
    """End the sessions that are still open, and pass on their locks."""
    ended = {session: None for session in command.sessions if session in sessions}
    changes: list[Change] = []
    for session in ended:
        sessions.forget(session)
        changes.append(("session", {"do": command.why, "index": index, "session": session}))
    changes += locks.end(ended, index, command.why, command.time_ms)
    return Result(index=index, changes=tuple(changes))


def apply_once(sessions: SessionTable, index: int, command: Once, execute: Callable[[], Result]) -> Result:
    """Apply a session's request, or return the cached response if it was applied before."""
    number = sessions.named.number_of.get(command.session)
    if number is None:
        return _rejected_request(
            index,
            "session-expired",
            f"the session {command.session} has ended",
            "an earlier try may have taken effect: check its outcome, then open a new session",
        )
    slot = number * WINDOW + command.serial % WINDOW
    cached = sessions.responses.get(slot)
    if cached is not None and cached.serial == command.serial:
        return results.decode_result(cached.result)
    if cached is not None and cached.serial > command.serial:
        return _rejected_request(
            index,
            "answer-forgotten",
            f"request {command.serial} is older than the last {WINDOW} of its session",
            "use increasing serials, and retry only requests that have no response",
        )
    if cached is None and len(sessions.responses) >= RESPONSES_MAX:
        return _rejected_request(
            index,
            "too-many-answers",
            f"{RESPONSES_MAX} responses are cached for client sessions",
            "close sessions that are not needed",
        )
    result = execute()
    sessions.responses[slot] = CachedResponse(command.serial, results.encode_result(result))
    return replace(result, changes=tuple(_tag_with_request(command, change) for change in result.changes))


def _tag_with_request(command: Once, change: Change) -> Change:
    """Tag a trace event with its request, so that checkers can verify that no request is applied twice."""
    kind, fields = change
    caused: dict[str, Any] = {"session": command.session, "serial": command.serial}
    return kind, {**fields, "request": caused}


def _rejected_request(index: int, code: str, message: str, hint: str) -> Result:
    return Result(index=index, code=code, message=message, hint=hint)
