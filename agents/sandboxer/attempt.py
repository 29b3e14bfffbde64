from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Final

from agents.sandboxer import events as ev
from agents.sandboxer import terms
from agents.sandboxer.spec import AttemptMeta, Spec

SIGKILL: Final = 9


class AttemptState(Enum):
    """Lifecycle state of an attempt. See the diagram in the module docstring."""

    PENDING = terms.STARTING
    SPAWNED = "spawned"
    RUNNING = terms.RUNNING
    STOPPING = terms.STOPPING
    DRAINING = "draining"
    EXITED = terms.EXITED


_PUBLIC_STATES: Final = {AttemptState.SPAWNED: terms.STARTING, AttemptState.DRAINING: terms.STOPPING}


@dataclass(slots=True)
class Attempt:
    """Mutable state of one attempt."""

    meta: AttemptMeta
    state: AttemptState
    spec: Spec | None = None
    intent_sequence: int = 0
    """Journal sequence of its intent record."""
    floor_before: int = 0
    pid: int = 0
    unix_ms: int = 0
    sequence: int = 0
    adopted: bool = False
    stop_reason: str = ""
    """The first reason for stopping it (STOPPED, LEASE or TIMEOUT), or ""."""
    killed: bool = False
    """Whether SIGKILL was sent."""
    kill_at_ns: int | None = None
    """When to send or repeat SIGKILL."""
    timeout_at_ns: int | None = None
    """When its active deadline expires. None if it has none, or if that was already handled."""
    status: ev.ExitStatus | None = None
    failure: str = ""
    reason: str = ""
    oom_kills: int = 0
    exit_sequence: int = 0
    """Journal sequence of its exit record."""
    released: bool = False
    forgotten: bool = False
    """Whether to drop it as soon as its exit is durable."""
    waiters: list[ev.Caller] = field(default_factory=list)


def client_record(attempt: Attempt) -> dict[str, Any]:
    """Return the record that clients see for an attempt."""
    meta = attempt.meta
    return {
        "allocation": meta.allocation,
        "epoch": meta.epoch,
        "attempt": meta.attempt,
        "job": meta.job,
        "on_disconnect": meta.on_disconnect,
        "state": _PUBLIC_STATES.get(attempt.state, attempt.state.value),
        "pid": attempt.pid,
        "sequence": attempt.sequence,
        "adopted": attempt.adopted,
        "oom_kills": attempt.oom_kills,
        "started_unix_ms": attempt.unix_ms,
        "exit": exit_fields(attempt) if attempt.state is AttemptState.EXITED else None,
    }


def exit_reason(attempt: Attempt) -> str:
    """Determine why an attempt ended, as an `ExitReason` value."""
    status = attempt.status
    if attempt.failure:
        return "start-failed"
    exited_unprompted = status is not None and status.known and not attempt.stop_reason
    if attempt.oom_kills and (exited_unprompted or (status is not None and status.signal == SIGKILL)):
        return "oom"  # even if the main process exited before the whole cgroup could be killed
    if attempt.stop_reason:
        return attempt.stop_reason
    if status is None or not status.known:
        return "lost"
    return "signaled" if status.signal is not None else "exited"


def exit_fields(attempt: Attempt) -> dict[str, Any]:
    """Describe an attempt's exit, using the fields of the scheduler's `Exit`."""
    status = attempt.status or ev.ExitStatus(None, None)
    failed = attempt.reason == "start-failed"
    detail = attempt.failure or status.detail
    notes = []
    if attempt.reason == terms.TIMEOUT:
        notes.append(f"ran longer than its activeDeadlineSeconds of {attempt.meta.active_deadline_ms // 1000}")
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


def meta_to_record(meta: AttemptMeta) -> dict[str, Any]:
    """Encode attempt metadata with the journal's one-letter keys."""
    return {
        "a": meta.allocation,
        "e": meta.epoch,
        "n": meta.attempt,
        "j": meta.job,
        "g": meta.grace_ms,
        "d": meta.on_disconnect,
        "h": meta.digest,
        "m": meta.active_deadline_ms,
    }
