"""Apply AdvanceMoves: take one step in a batch of the queue of moves, which `scheduler.state.moves` describes.

The controller calls `next_step` to see whether an entry is worth proposing, and apply calls it again to decide. So a
command that is late or repeated does only what is right at its own log index.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from scheduler.model.commands import AdvanceMoves, Migrate
from scheduler.model.migration import LIVE_DRAIN, BatchState, Move, MoveOutcome
from scheduler.state.apply.nodes.live_drain import LiveDrainPolicy
from scheduler.state.apply.placement import migrations
from scheduler.state.blame import WorkingOn
from scheduler.state.moves import Batch, BatchStep, MovePolicy, Obstacle, Reaction
from scheduler.state.results import Result
from scheduler.state.store import StateStore

STALLED_MS: Final = 600_000
"""A batch fails once none of its moves has started for this long."""


def advance(store: StateStore, index: int, command: AdvanceMoves) -> Result:
    """Start the next move of a batch that can begin, and skip those before it that never will."""
    batch = store.moves.get(command.requester, command.scope)
    if batch is None or batch.id != command.batch:
        return Result(index=index)
    step = next_step(store, batch, command.time_ms)
    if step is None:
        return Result(index=index)
    policy, started = _policy(store, batch), Result(index=index)
    if step.start is not None:
        move = step.start
        if not move.target and move.allocation != command.allocation:
            return Result(index=index)  # the leader chose a target for another move, and will choose again
        target = move.target or command.target
        with WorkingOn(allocation=move.allocation, node=target):
            started = _start(store, index, replace(move, target=target), batch.requester, policy, command.time_ms)
        if not started.ok:
            step = _failed(batch, step.skipped, Obstacle(Reaction.FAIL, started.code, started.message))
    batch = _after(batch, step, policy, index, command.time_ms)
    store.moves.put(batch)
    return Result(index=index, changes=(*policy.stepped(index, batch, step), *started.changes))


def next_step(store: StateStore, batch: Batch, time_ms: int) -> BatchStep | None:
    """Return what can be done for a batch at `time_ms` (Unix milliseconds), or None if nothing can."""
    if batch.state is not BatchState.RUNNING:
        return None
    was_clock_ahead = time_ms <= batch.time_ms - STALLED_MS
    if was_clock_ahead or time_ms >= store.blind_time.deadline_ms(batch.time_ms, STALLED_MS):
        why = f"the {batch.requester} has stalled for {STALLED_MS // 1000} s"
        return _failed(batch, {}, Obstacle(Reaction.FAIL, "migration-failed", why))
    policy = _policy(store, batch)
    if (obstacle := policy.check_batch(batch, time_ms)) is not None:
        return None if obstacle.reaction is Reaction.WAIT else _failed(batch, {}, obstacle)
    skipped: dict[Move, str] = {}
    for move in batch.waiting:
        with WorkingOn(allocation=move.allocation):
            obstacle = policy.check_move(batch, move, time_ms)
        if obstacle is None:
            return BatchStep(skipped, start=move)
        if obstacle.reaction is Reaction.FAIL:
            return _failed(batch, skipped, obstacle)
        if obstacle.reaction is Reaction.SKIP:
            skipped[move] = obstacle.why
    return BatchStep(skipped) if skipped or not batch.waiting else None


def _policy(store: StateStore, batch: Batch) -> MovePolicy:
    if batch.requester == LIVE_DRAIN:
        return LiveDrainPolicy(store)
    policies = (feature.move_policy(batch.requester) for feature in store.features)
    return next(policy for policy in policies if policy is not None)


def _start(store: StateStore, index: int, move: Move, requester: str, policy: MovePolicy, time_ms: int) -> Result:
    if not move.target:
        return Result(index=index, code="destination-refused", message=f"{move.allocation} fits on no other node")
    command = Migrate(move.allocation, move.epoch, move.target, move.reason, time_ms, policy.live_only)
    return migrations.migrate(store, index, command, requester)


def _failed(batch: Batch, skipped: dict[Move, str], failure: Obstacle) -> BatchStep:
    return BatchStep({move: skipped.get(move, failure.why) for move in batch.waiting}, failure=failure)


def _after(batch: Batch, step: BatchStep, policy: MovePolicy, index: int, time_ms: int) -> Batch:
    """Return the batch as it is after a step."""
    waiting = tuple(move for move in batch.waiting if move != step.start and move not in step.skipped)
    if step.failure is not None:
        return replace(batch, waiting=waiting, state=BatchState.FAILED, code=step.failure.code, error=step.failure.why)
    outcomes = [MoveOutcome(move.allocation, why=why) for move, why in step.skipped.items()]
    if step.start is not None:
        outcomes.append(MoveOutcome(step.start.allocation, migration=index))
        batch = replace(batch, time_ms=time_ms)
    is_running = bool(waiting) or (step.start is not None and policy.awaits_migrations)
    state = BatchState.RUNNING if is_running else BatchState.DONE
    return replace(batch, waiting=waiting, outcomes=(*batch.outcomes, *outcomes), state=state)
