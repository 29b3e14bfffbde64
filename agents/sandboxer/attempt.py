from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Final

from agents.sandboxer import events as ev
from agents.sandboxer import terms
from agents.sandboxer.spec import Card, Spec

SIGKILL: Final = 9


class State(Enum):
    """Lifecycle state of an attempt. See the diagram in the module docstring."""

    PENDING = terms.STARTING
    SPAWNED = "spawned"
    RUNNING = terms.RUNNING
    STOPPING = terms.STOPPING
    DRAINING = "draining"
    EXITED = terms.EXITED


_SHOWN: Final = {State.SPAWNED: terms.STARTING, State.DRAINING: terms.STOPPING}


@dataclass(slots=True)
class Attempt:
    """Mutable state of one attempt."""

    card: Card
    state: State
    spec: Spec | None = None
    intent: int = 0
    """Journal sequence of its intent record."""
    floor_before: int = 0
    pid: int = 0
    unix_ms: int = 0
    sequence: int = 0
    adopted: bool = False
    stopped_for: str = ""
    """The first reason for stopping it (STOPPED, LEASE or TIMEOUT), or ""."""
    killed: bool = False
    """Whether SIGKILL was sent."""
    deadline_ns: int | None = None
    """When to send or repeat SIGKILL."""
    over_ns: int | None = None
    """When its active deadline expires. None if it has none, or if that was already handled."""
    status: ev.Status | None = None
    failure: str = ""
    reason: str = ""
    oom_kills: int = 0
    exit_record: int = 0
    """Journal sequence of its exit record."""
    released: bool = False
    forgotten: bool = False
    """Whether to drop it as soon as its exit is durable."""
    waiting: list[ev.Caller] = field(default_factory=list)


def record_of(attempt: Attempt) -> dict[str, Any]:
    """Return the record that clients see for an attempt."""
    card = attempt.card
    return {
        "allocation": card.allocation,
        "epoch": card.epoch,
        "attempt": card.attempt,
        "job": card.job,
        "on_disconnect": card.on_disconnect,
        "state": _SHOWN.get(attempt.state, attempt.state.value),
        "pid": attempt.pid,
        "sequence": attempt.sequence,
        "adopted": attempt.adopted,
        "oom_kills": attempt.oom_kills,
        "started_unix_ms": attempt.unix_ms,
        "exit": exit_fields(attempt) if attempt.state is State.EXITED else None,
    }


def conclude(attempt: Attempt) -> str:
    """Determine why an attempt ended, as an `ExitReason` value."""
    status = attempt.status
    if attempt.failure:
        return "start-failed"
    by_itself = status is not None and status.known and not attempt.stopped_for
    if attempt.oom_kills and (by_itself or (status is not None and status.signal == SIGKILL)):
        return "oom"  # even if the main process exited before the whole cgroup could be killed
    if attempt.stopped_for:
        return attempt.stopped_for
    if status is None or not status.known:
        return "lost"
    return "signaled" if status.signal is not None else "exited"


def exit_fields(attempt: Attempt) -> dict[str, Any]:
    """Describe an attempt's exit, using the fields of the scheduler's `Exit`."""
    status = attempt.status or ev.Status(None, None)
    failed = attempt.reason == "start-failed"
    detail = attempt.failure or status.detail
    notes = []
    if attempt.reason == terms.TIMEOUT:
        notes.append(f"ran longer than its activeDeadlineSeconds of {attempt.card.active_deadline_ms // 1000}")
    if attempt.oom_kills and attempt.reason != "oom":
        notes.append(f"the OOM killer killed {attempt.oom_kills} of its processes")
    detail = "; ".join(filter(None, (detail, *(note for note in notes if note not in detail))))
    return {
        "code": None if failed else status.code,
        "signal": None if failed else status.signal,
        "reason": attempt.reason,
        "status_known": status.known and not failed,
        "detail": detail,
    }


def card_fields(card: Card) -> dict[str, Any]:
    """Encode attempt metadata with the journal's one-letter keys."""
    return {
        "a": card.allocation,
        "e": card.epoch,
        "n": card.attempt,
        "j": card.job,
        "g": card.grace_ms,
        "d": card.on_disconnect,
        "h": card.digest,
        "m": card.active_deadline_ms,
    }
