"""Decide which allocations to replace next during a rolling update or a node drain.

An old allocation is *ready* while it runs. A new one is ready only after running for `ready_ms`, so that one that
crashes at once never counts. At most `unavailable_max` allocations may be unavailable for any reason (Kubernetes'
``maxUnavailable``), so a broken revision stalls its own rollout. Allocations that are not ready are replaced at once.
Drains come after the update's own replacements, and also respect the job's disruption budget.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from scheduler.model.types import UpdatePolicy


class Phase(StrEnum):
    """The phase of a rollout."""

    DONE = "done"
    ROLLING = "rolling"
    CANARY = "canary"
    """The canaries are ready, and the rest waits for promotion."""
    STALLED = "stalled"
    """No allocation became ready within the deadline. Nothing more is replaced until one does."""


class Fleet(Struct, frozen=True, eq=False):
    """A job's desired allocations, as arrays indexed by ordinal."""

    old: NDArray[np.bool_]
    """The attempt belongs to an earlier revision and is not stopping yet."""
    leaving: NDArray[np.bool_]
    """The attempt is on a draining node and is not stopping yet."""
    since_ms: NDArray[np.int64]
    """When the attempt started running, in Unix milliseconds. 0 if it is not running or is stopping."""


class Step(Struct, frozen=True):
    """The next action of a rollout, and its progress."""

    stop: tuple[int, ...]
    """The ordinals to stop. Each is placed again once its node reports the exit."""
    moved: tuple[int, ...]
    """The subset of `stop` that is stopped only because of a drain."""
    phase: Phase
    updated: int
    """How many allocations run, or will run, the newest revision."""
    ready: int
    due_ms: int | None
    """When the result may change through time alone, or None."""


NO_STEP: Final = Step((), (), Phase.DONE, 0, 0, None)


def next_step(
    update: UpdatePolicy, fleet: Fleet, *, began_ms: int, promoted: bool, now_ms: int, needed: int = 0
) -> Step:
    """Compute the next step of a rollout.

    Args:
        update: The job's update policy.
        fleet: The job's allocations.
        began_ms: When the newest revision was submitted, in Unix milliseconds. 0 if no rollout is in progress.
        promoted: Whether the rollout may continue past its canaries.
        now_ms: Unix milliseconds.
        needed: How many allocations must keep running during a drain.
    """
    count = len(fleet.old)
    ready_at = fleet.since_ms + np.where(fleet.old, 0, update.ready_ms)
    runs = fleet.since_ms > 0
    ready = runs & (fleet.old | (ready_at <= now_ms))  # `now_ms` may lag: a slow clock or a delayed command
    updated, ready_count = count - int(np.count_nonzero(fleet.old)), int(np.count_nonzero(ready))
    draining = bool(np.count_nonzero(fleet.leaving))
    if began_ms == 0 or updated == ready_count == count:
        phase, deadline_ms = Phase.ROLLING if draining else Phase.DONE, None
    else:
        phase, deadline_ms = _phase(update, ready_at[ready & ~fleet.old], count - updated, began_ms, promoted, now_ms)
    due = ready_at[runs & ~ready].tolist()
    if phase is Phase.ROLLING and deadline_ms is not None:
        due.append(deadline_ms)
    due_ms = min(due, default=None)
    if updated == count and not draining:  # the common case: waiting for replacements to become ready
        return Step((), (), phase, updated, ready_count, due_ms)
    rolls = phase is Phase.ROLLING and began_ms > 0
    rolled = _replaceable(update, fleet.old, updated, promoted) if rolls else np.zeros(count, dtype=np.bool_)
    budget = update.unavailable_max - (count - ready_count) if update.unavailable_max else count
    rolled = _within_budget(rolled, ready, budget)
    moved = _within_budget(fleet.leaving & ~rolled, ready, budget - int((rolled & ready).sum()))
    if needed:
        moved = _within_budget(moved, runs, int((runs & ~rolled).sum()) - needed)
    stop, moves = (tuple(flags.nonzero()[0].tolist()) for flags in (rolled | moved, moved))
    return Step(stop, moves, phase, updated, ready_count, due_ms)


def _phase(
    update: UpdatePolicy, ready_times: NDArray[np.int64], outdated: int, began_ms: int, promoted: bool, now_ms: int
) -> tuple[Phase, int | None]:
    if update.canary and not promoted and outdated and len(ready_times) >= update.canary:
        return Phase.CANARY, None
    if not update.deadline_ms:
        return Phase.ROLLING, None
    deadline_ms = max(began_ms, int(ready_times.max(initial=0))) + update.deadline_ms
    return (Phase.STALLED if now_ms >= deadline_ms else Phase.ROLLING), deadline_ms


def _replaceable(update: UpdatePolicy, old: NDArray[np.bool_], updated: int, promoted: bool) -> NDArray[np.bool_]:
    """Return the old allocations that may be replaced: all of them, or only enough to complete the canaries."""
    if promoted or not update.canary:
        return old
    return old & (old.cumsum() <= update.canary - updated)


def _within_budget(wanted: NDArray[np.bool_], costs: NDArray[np.bool_], budget: int) -> NDArray[np.bool_]:
    """Return the `wanted` entries that cost nothing, plus the first `budget` of the others."""
    return wanted & (~costs | ((wanted & costs).cumsum() <= max(0, budget)))
