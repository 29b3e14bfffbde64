"""Decide which allocations to replace next during a rolling update or a node drain.

An old allocation is *ready* while it runs and passes its probes. A new one is ready only after doing so for `ready_ms`.
At most `unavailable_max` allocations may be unavailable for any reason (Kubernetes' ``maxUnavailable``).

Replacing an old allocation that is not ready makes nothing unavailable, but it may only be failing for a moment. So new
allocations that are not ready limit that too, as in ``cleanupUnhealthyReplicas`` of Kubernetes' deployment controller.
A broken revision thus blocks its own rollout whatever happens to the old copies, and a fix still gets through.

Drains come after the update's own replacements, and also respect the job's disruption budget. Allocations that
are tied to the draining node cannot become ready elsewhere, so they do not wait for each other or for a surge.

A *surge* allocation is a temporary one, with an ordinal after the replicas. Each that is ready lets one more replica be
replaced. An allocation therefore never has two wanted attempts, and surge needs no rules of its own for placement.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from scheduler.model.lifecycle import Phase
from scheduler.model.types import UpdatePolicy


class Fleet(Struct, frozen=True, eq=False):
    """A job's desired allocations, as arrays in the order in which they are replaced."""

    old: NDArray[np.bool_]
    """The allocation has an earlier revision, whether or not it runs."""
    leaving: NDArray[np.bool_]
    """The attempt is on a draining node and is not stopping yet."""
    since_ms: NDArray[np.int64]
    """Since when the attempt runs and passes its probes, in Unix milliseconds. 0 if it does not, or is stopping."""
    surge: int = 0
    """How many of the allocations, at the end, are surge allocations."""
    tied: NDArray[np.bool_] | None = None
    """The allocation is or was on one draining node, the same for all, and can run nowhere else."""
    held: NDArray[np.bool_] | None = None
    """An update may not replace the allocation now, because the service is ordered or its state is not known."""
    revisions: NDArray[np.int64] | None = None
    """The first version of the allocation's revision."""
    unstarted: int = 0
    """How many new allocations of an ordered service wait for earlier ones. They say nothing about their revision."""
    waits: NDArray[np.bool_] | None = None
    """The allocation is old, and no place was found for its replacement. It is `held` too."""


class Step(Struct, frozen=True):
    """The next action of a rollout, and its progress."""

    stop: tuple[int, ...]
    """The allocations to stop, if they run. Each is placed again once its node reports the exit."""
    moved: tuple[int, ...]
    """The subset of `stop` that is stopped only because of a drain. The others advance to the newest revision."""
    phase: Phase
    updated: int
    """How many allocations have the newest revision."""
    ready: int
    due_ms: int | None
    """When the result may change through time alone, or None."""
    surge: int = 0
    """How many surge allocations the job should have from now on."""
    surge_ready: int = 0
    """How many surge allocations are ready. `ready` leaves them out."""
    resumes: bool = False
    """All allocations are ready, so the rollout waits for none of them and its deadline starts again."""
    tied: bool = False
    """The allocations in `moved` can run only on their node, so they were stopped without waiting for replacements."""
    unready: tuple[int, ...] = ()
    """The first few allocations, surge allocations included, that have the newest revision and are not ready."""
    has_ready_new: bool = False
    """An allocation of the newest revision is ready."""
    queued: tuple[int, ...] = ()
    """The allocations that the step would replace if their replacements had places. The caller sets this."""


UNREADY_MAX: Final = 16
"""The length of `Step.unready`. Finding out why an allocation is not ready can take a look at all nodes."""
NO_STEP: Final = Step((), (), Phase.DONE, 0, 0, None)


def next_step(
    update: UpdatePolicy,
    fleet: Fleet,
    *,
    began_ms: int,
    promoted: bool,
    now_ms: int,
    needed: int = 0,
    expiry: Callable[[int, int], int] = operator.add,
) -> Step:
    """Compute the next step of a rollout or drain: its phase, the allocations to stop, and the surge allocations.

    Args:
        update: The job's update policy.
        fleet: The job's allocations.
        began_ms: When the rollout began or last resumed, in Unix milliseconds. 0 if none is in progress.
        promoted: Whether the rollout may continue past its canaries.
        now_ms: Unix milliseconds.
        needed: How many allocations must stay ready during a drain.
        expiry: Returns the end of the progress deadline, given its start and length.
    """
    # Each array has one element per allocation: first the `count` replicas, and then the surge allocations.
    count = len(fleet.old) - fleet.surge
    replica = np.arange(len(fleet.old)) < count
    ready_at = fleet.since_ms + np.where(fleet.old, 0, update.ready_ms)
    passes = fleet.since_ms > 0
    # `now_ms` may lag, through a slow clock or a delayed command. It is therefore used only for new allocations with a
    # `ready_ms`. Otherwise running allocations could look unready, and would all be replaced at once.
    ready = passes & (fleet.old | (ready_at <= now_ms)) if update.ready_ms else passes
    old = fleet.old & replica
    updated, ready_count = count - _count(old), _count(ready[:count])

    # Find the phase, and when time alone will change the result.
    draining, resumes = bool(_count(fleet.leaving)), False
    if began_ms == 0 or updated == ready_count == count:
        phase, deadline_ms = Phase.ROLLING if draining else Phase.DONE, None
    elif update.canary and not promoted and updated < count and _count((ready & ~old)[:count]) >= update.canary:
        phase, deadline_ms = Phase.CANARY, None
    elif ready.all() and (fleet.waits is None or _count(old & ~fleet.waits)):
        # Only an allocation that becomes ready moves the deadline. None is left to do so, so the deadline restarts.
        phase, deadline_ms, resumes = Phase.ROLLING, None, True
    else:
        ready_times, warming_since = ready_at[ready & ~fleet.old], fleet.since_ms[passes & ~ready]
        phase, deadline_ms = _progress(update, ready_times, warming_since, began_ms, now_ms, expiry)
    warming = ready_at[passes & ~ready]
    due = [int(warming.min())] if len(warming) else []
    if phase is Phase.ROLLING and deadline_ms is not None:
        due.append(deadline_ms)
    due_ms = min(due, default=None)
    unready = tuple((~fleet.old & ~ready).nonzero()[0][:UNREADY_MAX].tolist())
    has_ready_new = _count(ready & ~fleet.old) > 0
    status = Step((), (), phase, updated, ready_count, due_ms, unready=unready, has_ready_new=has_ready_new)
    if updated == count and not draining and not fleet.surge:  # the common case: waiting for replacements
        return status

    # Choose the allocations that the update replaces (`rolled`).
    picks_canaries = update.canary > 0 and not promoted
    order = _worst_first(fleet, ready, picks_canaries=picks_canaries)
    canaries_left = update.canary - updated if picks_canaries else count
    outdated = _first(old & (began_ms > 0 and phase is not Phase.CANARY), order, canaries_left)
    budget = update.unavailable_max - (count - _count(ready)) if update.is_rolling else count
    rolled = outdated if fleet.held is None else outdated & ~fleet.held
    spare = budget + _count(old & ~ready) + fleet.unstarted  # what the new allocations leave of the budget
    rolled = _first(rolled, order, spare)
    if spare >= 0:  # otherwise an old surge allocation stands in for one of them, even if it is failing just now
        rolled |= fleet.old & ~replica & ~ready
    # A rollout may have stalled on a node that has since returned. Unless it looks broken, only the budget limits it.
    looks_broken = bool(unready) and not has_ready_new
    goes_on = began_ms > 0 and (phase is Phase.ROLLING or (phase is Phase.STALLED and not looks_broken))
    rolled = _within_budget(rolled & goes_on, ready, budget)

    # Choose the allocations that leave draining nodes (`moved`), with the budget that the update has left.
    moved = _within_budget(fleet.leaving & ~rolled, ready, budget - _count(rolled & ready))
    tied = False
    if fleet.tied is not None and update.is_rolling:
        # Tied allocations get no replacement to wait for. They stop together, once the rest of the job can bear it.
        unavailable_elsewhere = _count(((~ready | rolled) & ~fleet.tied)[:count])
        tied = unavailable_elsewhere < max(1, update.unavailable_max)
        moved = (fleet.leaving & ~rolled & (fleet.tied | ~ready)) if tied else moved
    if needed:  # the disruption budget
        moved = _within_budget(moved, passes, _count(passes & ~rolled) - needed)

    # Ask for surge allocations for the replicas that must go, but could not be stopped in this step.
    stays = ~(rolled | moved)
    waiting = _count(((outdated | (fleet.leaving & passes)) & stays)[:count])
    may_serve = passes | fleet.old  # an old one may recover, while the replica that it stands in for is broken
    surge = _surge(update, count, waiting, may_serve & stays, ready & stays)
    stop, moves = (tuple(flags.nonzero()[0].tolist()) for flags in (~stays, moved))
    surge_ready = _count(ready[count:])
    return replace(status, stop=stop, moved=moves, surge=surge, surge_ready=surge_ready, resumes=resumes, tied=tied)


def on_trial(update: UpdatePolicy, updated: int) -> UpdatePolicy:
    """Return the limits of a rollout that has lost its unready copies to a scale-down, until a new copy is ready.

    Those copies were blocking the rollout. It would now spend its budget on the good copies that were kept, perhaps on
    the last one. Never going on would be wrong too, because they may just have been slow to start. So one copy of the
    new revision must prove it first, as a surge allocation unless one of the `updated` replicas can.
    """
    if updated:  # they use up this budget
        return replace(update, unavailable_max=min(update.unavailable_max, updated))
    return replace(update, unavailable_max=0, surge_max=max(1, update.surge_max))


def _surge(update: UpdatePolicy, count: int, waiting: int, passes: NDArray[np.bool_], ready: NDArray[np.bool_]) -> int:
    """Return how many surge allocations a job of `count` replicas needs, while `waiting` of them wait to be stopped.

    An existing surge allocation stays as long as it makes up for a replica that is not ready.
    """
    surge, wanted, spare = len(ready) - count, min(update.surge_max, waiting), _count(ready) - count
    if surge <= wanted:
        return wanted
    needed = passes[count + wanted :][::-1] & (ready[count + wanted :][::-1].cumsum() > spare)  # from the last one
    return surge - int(needed.argmax()) if needed.any() else wanted


def _count(flags: NDArray[np.bool_]) -> int:
    return int(np.count_nonzero(flags))


def _progress(
    update: UpdatePolicy,
    ready_times: NDArray[np.int64],
    warming_since: NDArray[np.int64],
    began_ms: int,
    now_ms: int,
    expiry: Callable[[int, int], int],
) -> tuple[Phase, int | None]:
    """Return whether the rollout has stalled, and its deadline.

    `ready_times` says when each new allocation became ready. `warming_since` says when the others began to pass their
    probes, if they are still waiting for ``minReadySeconds``. Both are in Unix milliseconds.
    """
    if not update.deadline_ms:
        return Phase.ROLLING, None
    deadline_ms = expiry(max(began_ms, int(ready_times.max(initial=0))), update.deadline_ms)
    # An allocation that began to pass its probes in time may finish its `ready_ms`. It does not restart the deadline
    # before that, or a revision that keeps crashing shortly after its start would never stall.
    in_time = warming_since[warming_since < deadline_ms]
    if len(in_time):
        deadline_ms = max(deadline_ms, int(in_time.max()) + update.ready_ms)
    return (Phase.STALLED if now_ms >= deadline_ms else Phase.ROLLING), deadline_ms


def _worst_first(fleet: Fleet, ready: NDArray[np.bool_], *, picks_canaries: bool) -> NDArray[np.intp]:
    """Order the allocations for replacement: those that are not ready come first, starting with the latest revision.

    A fix then replaces the copies of the broken revision, and not those of the stable one that fail at the same time.
    Canaries prefer the latest revision among the ready ones too, so that they replace earlier, unpromoted canaries.
    """
    rank = ready.astype(np.int64)
    if fleet.held is not None:  # so that a held allocation is not chosen as the canary
        rank[fleet.held & ~ready] = 2
    if fleet.waits is not None:
        rank[fleet.waits] = 2
    revisions = 0 if fleet.revisions is None else fleet.revisions
    latest_first = np.where((rank == 0) | picks_canaries, -revisions, 0)
    return np.lexsort((latest_first, rank))  # it is stable, and its last key comes first


def _first(wanted: NDArray[np.bool_], order: NDArray[np.intp], limit: int) -> NDArray[np.bool_]:
    """Return the first `limit` of the `wanted` entries, taken in the given order of positions."""
    chosen = np.zeros_like(wanted)
    chosen[order[wanted[order]][: max(0, limit)]] = True
    return chosen


def _within_budget(wanted: NDArray[np.bool_], costs: NDArray[np.bool_], budget: int) -> NDArray[np.bool_]:
    """Return the `wanted` entries that cost nothing, plus the first `budget` of the others."""
    return wanted & (~costs | ((wanted & costs).cumsum() <= max(0, budget)))
