from __future__ import annotations

from scheduler.commands import ReleaseLock
from scheduler.state.clients import SessionTable
from scheduler.state.locks import LockTable
from scheduler.state.results import LockResult
from scheduler.state.state import FSM

_advance = FSM.advance


def advance_and_forget(self: FSM, index: int, term: int) -> None:
    """`lost-sessions`: forget the cached responses of client sessions when the leader changes."""
    if term > self.term:
        self.store.clients.responses = SessionTable().responses
    _advance(self, index, term)


def release_without_owner_check(locks: LockTable, index: int, session: str, command: ReleaseLock) -> LockResult:
    """`release-by-non-holder`: let any session release a lock."""
    row = locks.get(command.lock)
    if row is None:
        return LockResult(index=index, lock=command.lock, code="lock-not-held", message="it is free")
    changes = locks.pass_on(row, index, "release", command.time_ms)
    return LockResult(index=index, lock=command.lock, outcome="released", token=row.token, changes=tuple(changes))
