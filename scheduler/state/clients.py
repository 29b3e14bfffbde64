"""Client sessions and distributed locks.

A session makes each request take effect once, however often it is retried (Raft dissertation §6.3). It caches a
response in slot ``serial mod WINDOW``, so its memory is bounded without acknowledgements. The client must use
increasing serials and keep at most `WINDOW` requests outstanding. A request whose response was evicted, or whose
session has ended, is rejected and never applied again.

A lock is held by at most one session and granted in request order. The fencing token is the log index of the grant, so
tokens increase without any record of free locks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler import outcomes
from scheduler.commands import EndSessions, Once, OpenSession
from scheduler.state.locks import LockTable
from scheduler.state.named import NamedRows
from scheduler.state.paged import Objects, Section
from scheduler.state.results import Change, Result, SessionResult

SESSIONS_MAX: Final = 10_000
WINDOW: Final = 1_024
"""Cached responses per session, and so the most requests that may be outstanding."""
ANSWERS_MAX: Final = 1 << 18
"""Cached responses in all sessions together."""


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
            index=index, session="", code="too-many-sessions", message=f"{SESSIONS_MAX} client sessions are open",
            hint="close unused sessions; a session also expires when it is not renewed",
        )  # fmt: skip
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
            index, "session-expired", f"the session {command.session} is over",
            "an earlier try may have taken effect: check its outcome, then open a new session",
        )  # fmt: skip
    slot = number * WINDOW + command.serial % WINDOW
    cached = sessions.responses.get(slot)
    if cached is not None and cached.serial == command.serial:
        return outcomes.decode_result(cached.result)
    if cached is not None and cached.serial > command.serial:
        return _rejected_request(
            index, "answer-forgotten", f"request {command.serial} is older than the last {WINDOW} of its session",
            "use increasing serials, and retry only requests that have no response",
        )  # fmt: skip
    if cached is None and len(sessions.responses) >= ANSWERS_MAX:
        return _rejected_request(
            index, "too-many-answers", f"{ANSWERS_MAX} responses are cached for client sessions",
            "close sessions that are not needed",
        )  # fmt: skip
    result = execute()
    sessions.responses[slot] = CachedResponse(command.serial, outcomes.encode_result(result))
    return replace(result, changes=tuple(_tag_with_request(command, change) for change in result.changes))


def _tag_with_request(command: Once, change: Change) -> Change:
    """Tag a trace event with its request, so that checkers can verify that no request is applied twice."""
    kind, fields = change
    caused: dict[str, Any] = {"session": command.session, "serial": command.serial}
    return kind, {**fields, "request": caused}


def _rejected_request(index: int, code: str, message: str, hint: str) -> Result:
    return Result(index=index, code=code, message=message, hint=hint)
