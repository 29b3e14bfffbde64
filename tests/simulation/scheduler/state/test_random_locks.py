"""Compare random histories of client sessions and locks with a simple model.

Requests are retried at random, often much later, and the state is restored from snapshots in between.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.state.tables import locks
from tests.support.budget import seeds
from tests.support.scheduler.scheduler_world import job

LOCKS = ("a", "b", "c")
STEPS = 400


class Walk:
    """Two states that apply the same commands. One of them is sometimes restored from its snapshot."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.state, self.restarted = FSM(), FSM()
        self.now_ms = 1_000
        self.sessions: list[str] = []
        self.over: list[str] = []
        self.lines: dict[str, list[str]] = {lock: [] for lock in LOCKS}
        """The holder of each lock, followed by its waiters in order."""
        self.tokens = dict.fromkeys(LOCKS, 0)
        self.asked: list[tuple[commands.Once, Any]] = []
        self.serials: Counter[str] = Counter()
        """Of each session's last request: every client begins with 1."""
        self.jobs = 0
        self.seen: Counter[str] = Counter()

    def apply(self, command: commands.Command) -> Any:
        self.now_ms += 1
        data, index = commands.encode(command), self.state.index + 1
        result = self.state.apply(index, 1, data)
        assert result == self.restarted.apply(index, 1, data)
        assert self.state.digest() == self.restarted.digest()
        for kind, fields in result.changes:
            if kind == "lock" and fields["do"] == "grant":
                assert fields["token"] > self.tokens[fields["lock"]], "tokens of a lock rise"
                self.tokens[fields["lock"]] = fields["token"]
        return result

    def ask(self, command: Any, session: str | None = None) -> Any:
        session = session or self.rng.choice(self.sessions)
        self.serials[session] += 1
        once = commands.Once(session, self.serials[session], command)
        result = self.apply(once)
        self.asked.append((once, result))
        self.seen[result.code or getattr(result, "outcome", "")] += 1
        return once, result

    def open(self) -> None:
        self.sessions.append(self.apply(commands.OpenSession(5_000, "", self.now_ms)).session)

    def end(self) -> None:
        gone = self.rng.sample(self.sessions, self.rng.randint(1, min(3, len(self.sessions))))
        again = self.rng.sample(self.over, min(1, len(self.over)))
        self.apply(commands.EndSessions((*again, *gone), "expired", self.now_ms))
        self.sessions = [session for session in self.sessions if session not in gone]
        self.over += gone
        for lock, line in self.lines.items():
            self.lines[lock] = [session for session in line if session not in gone]

    def acquire(self) -> None:
        lock, waits = self.rng.choice(LOCKS), self.rng.random() < 0.7
        once, result = self.ask(commands.AcquireLock(lock, waits, self.now_ms))
        line = self.lines[lock]
        if once.session in line:
            assert result.code == "lock-asked-already"
        elif line and not waits:
            assert result.code == "lock-held"
        else:
            assert result.outcome == ("waiting" if line else "held")
            line.append(once.session)

    def release(self) -> None:
        lock = self.rng.choice(LOCKS)
        once, result = self.ask(commands.ReleaseLock(lock, self.now_ms))
        line = self.lines[lock]
        if once.session in line:
            assert result.outcome == ("released" if line[0] == once.session else "left")
            line.remove(once.session)
        else:
            assert result.code == "lock-not-held"

    def submit(self) -> None:
        """Submit a job. A session deduplicates all its requests, not only those for locks."""
        self.jobs += 1
        self.ask(commands.SubmitJob(job("x", env={"N": str(self.jobs)}), f"r{self.jobs}", -1, self.now_ms))
        assert self.state.job_version("default/x") == self.jobs

    def again(self) -> None:
        """Retry an old request. It must get its first response and change nothing."""
        if not self.asked:
            return
        once, first = self.rng.choice(self.asked)
        result = self.apply(once)
        assert result.changes == ()
        if once.session in self.sessions:
            assert result == first.for_caller()
            self.seen["repeated"] += 1
        else:
            assert result.code == "session-expired"
            self.seen["repeated too late"] += 1

    def restart(self) -> None:
        data = b"".join(self.state.freeze().chunks())
        self.restarted = FSM()
        self.restarted.restore(self.state.index, self.state.term, [data])

    def is_valid(self) -> None:
        table = self.state.store.locks
        shown = {row.lock: [row.session, *row.waiting] for row in table.named}
        assert shown == {lock: line for lock, line in self.lines.items() if line}
        assert {session: set(of) for session, of in table.of_session.items()} == {
            session: {lock for lock, line in self.lines.items() if session in line}
            for session in self.sessions
            if any(session in line for line in self.lines.values())
        }
        for state in (self.state, self.restarted):
            newest_first = [row.session for row in state.store.clients.opened_after(0)]
            assert newest_first == self.sessions[::-1], "or a new leader would not find all that it has to end"


@pytest.mark.parametrize("seed", seeds(4))
def test_locks_have_one_holder_and_retried_requests_apply_once(seed: int) -> None:
    walk = Walk(seed)
    for _ in range(STEPS):
        act = walk.rng.choices(
            (walk.open, walk.end, walk.acquire, walk.release, walk.submit, walk.again, walk.restart),
            weights=(4, 2, 20, 12, 2, 12, 2),
        )[0]
        (act if walk.sessions else walk.open)()
        walk.is_valid()
    outcomes = ("held", "waiting", "released", "left", "lock-held", "lock-not-held", "lock-asked-already")
    assert [outcome for outcome in (*outcomes, "repeated", "repeated too late") if not walk.seen[outcome]] == []


def test_request_older_than_the_window_is_rejected_and_not_reapplied() -> None:
    walk = Walk(0)
    walk.open()
    first, _ = walk.ask(commands.AcquireLock("a", False, 0))
    walk.ask(commands.ReleaseLock("a", 0))
    walk.serials[first.session] += locks.WINDOW - 2
    walk.ask(commands.ReleaseLock("b", 0))  # takes the first one's place
    assert walk.apply(first).code == "answer-forgotten"
    assert walk.state.store.locks.get("a") is None


def test_lock_is_granted_once_when_several_sessions_end_together() -> None:
    walk = Walk(0)
    for _ in range(4):
        walk.open()
    for session in walk.sessions:
        walk.ask(commands.AcquireLock("a", True, 0), session)
    result = walk.apply(commands.EndSessions(tuple(walk.sessions[:3]), "expired", 0))
    grants = [fields for kind, fields in result.changes if kind == "lock" and fields["do"] == "grant"]
    assert [(grant["session"], grant["token"]) for grant in grants] == [(walk.sessions[3], result.index)]


def test_sessions_responses_locks_and_waiters_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "SESSIONS_MAX", 3)
    monkeypatch.setattr(locks, "RESPONSES_MAX", 6)
    monkeypatch.setattr(locks, "LOCKS_MAX", 2)
    monkeypatch.setattr(locks, "WAITING_MAX", 1)
    monkeypatch.setattr(locks, "SESSION_LOCKS_MAX", 2)
    walk = Walk(0)
    for _ in range(3):
        walk.open()
    assert walk.apply(commands.OpenSession(5_000, "", 0)).code == "too-many-sessions"
    one, two, three = walk.sessions

    def take(lock: str, session: str) -> str:
        return walk.ask(commands.AcquireLock(lock, True, 0), session)[1].code

    assert [take("a", one), take("b", one), take("c", one), take("c", two)] == ["", "", *["too-many-locks"] * 2]
    assert [take("a", two), take("a", three), take("b", three)] == ["", "too-many-waiting", "too-many-answers"]
