"""Apply Rebalance: accept a round of voluntary moves, and give the queue of moves the rules for starting them.

A round is one batch in that queue. A move waits while its job or one of its nodes is busy with another migration, and
is skipped for any other obstacle.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from scheduler.model.commands import Migrate, Placement, Rebalance
from scheduler.model.features.rebalancing import Strategy
from scheduler.model.migration import Move, Phase
from scheduler.model.types import ALL_POOLS, RestartPolicy
from scheduler.state.apply.placement import migrations
from scheduler.state.apply.placement.checks import (
    check_constraints,
    check_job,
    check_node,
    check_quota,
    with_placeholders,
)
from scheduler.state.apply.placement.preemption import Rejection, check_capacity
from scheduler.state.blame import WorkingOn
from scheduler.state.evaluations import next_attempt
from scheduler.state.moves import Batch, BatchStep, MovePolicy, Obstacle, Reaction
from scheduler.state.results import Change, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

REBALANCER: Final = "rebalancer"
"""The name under which rounds are queued. Their scopes are pools."""
RETRY_MS: Final = 600_000
"""An attempt whose migration failed is left alone for this long."""
HINTS: Final = {
    "rebalancing-off": "enable the strategy with `skerry pool rebalancing`, or add --dry-run",
    "round-too-soon": "retry later; see `skerry pool show`",
    "round-outdated": "the cluster changed while the round was planned; retry",
}
_BUSY: Final = "migration-busy"


def start_round(store: StateStore, index: int, command: Rebalance) -> Result:
    """Record a round and nominate its beneficiary, or change nothing."""
    found = check_pool(store, command.pool, command.strategy, command.time_ms)
    if found is None and (obstacle := _check_round(store, command)) is not None:
        found = "round-outdated", obstacle[1]
    if found is not None:
        return Result(index=index, code=found[0], message=found[1], hint=HINTS[found[0]])
    moves = command.moves
    batch = Batch(
        id=index,
        requester=REBALANCER,
        scope=command.pool,
        purpose=command.strategy,
        beneficiary=command.beneficiary,
        time_ms=command.time_ms,
        moves=moves,
        waiting=moves,
    )
    store.moves.put(batch)
    job, ordinal = store.locate(command.beneficiary)
    if job is not None:
        with WorkingOn(job.id):
            store.holds.nominate(job, ordinal, store.nodes.slot_of[moves[0].source])
    fields = {"do": "round", "index": index, "pool": command.pool, "strategy": command.strategy, "moves": len(moves)}
    return Result(index=index, changes=(("rebalance", {**fields, "at_ms": command.time_ms}),))


def check_pool(store: StateStore, pool: str, strategy: Strategy | None, time_ms: int) -> Rejection | None:
    """Return why the pool allows no round of this strategy, or of any, at `time_ms` (Unix milliseconds)."""
    policy, last = store.pools.row(pool).rebalance, store.moves.get(REBALANCER, pool)
    if not (strategy in policy.strategies if strategy else policy.strategies):
        return "rebalancing-off", f"{strategy or 'rebalancing'} is not enabled in pool {pool}"
    if last is None:
        return None
    if store.moves.is_moving(last):
        return "round-too-soon", f"the last round of pool {pool} is still in progress"
    if abs(time_ms - last.time_ms) < 1000 * policy.cooldown_seconds:  # in either direction: a clock may have been wrong
        return "round-too-soon", f"pool {pool} is in its cooldown of {policy.cooldown_seconds} s"
    return None


def _check_round(store: StateStore, command: Rebalance) -> Rejection | None:
    moves, most = command.moves, store.pools.row(command.pool).rebalance.max_moves
    if len(moves) > most or len({move.allocation: None for move in moves}) < len(moves):
        return "too-many-moves", f"a round moves at most {most} different allocations"
    for move in moves:
        with WorkingOn(allocation=move.allocation):
            if (found := check_move(store, command.pool, move, command.time_ms)) is not None:
                return found
    if command.strategy != "defragment" and not command.beneficiary:
        return None
    (job, ordinal), rows = (
        store.locate_revision(command.beneficiary),
        [store.find(move.allocation, move.epoch) for move in moves],
    )
    if job is None or not may_benefit(job, command.pool) or any(move.source != moves[0].source for move in moves):
        return "may-not-move", f"nothing is moved for {command.beneficiary}"
    with WorkingOn(job.id):
        return check_beneficiary(store, job, ordinal, store.nodes.slot_of[moves[0].source], rows)


def forget_round(store: StateStore, pool: str) -> None:
    """End the round and the cooldown of a pool whose settings are removed."""
    store.moves.discard(REBALANCER, pool)


class RoundPolicy(MovePolicy):
    """The rules for the moves of a round.

    Attributes:
        started: The number of moves that were started in this store. It is not replicated.
    """

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self.started = 0

    def check_batch(self, batch: Batch, time_ms: int) -> Obstacle | None:
        """Give up a round that has lost its purpose."""
        if batch.purpose not in self._store.pools.row(batch.scope).rebalance.strategies:
            return Obstacle(Reaction.FAIL, "rebalancing-off", f"{batch.purpose} was turned off")
        job, ordinal = self._store.locate_revision(batch.beneficiary)
        if batch.beneficiary and (job is None or ordinal not in job.pending):
            return Obstacle(Reaction.FAIL, "round-outdated", f"{batch.beneficiary} is no longer pending")
        return None

    def check_move(self, batch: Batch, move: Move, time_ms: int) -> Obstacle | None:
        """Check every rule of a voluntary move again."""
        rejection = check_move(self._store, batch.scope, move, time_ms)
        if rejection is None:
            return None
        code, why = rejection
        if code == _BUSY:
            return Obstacle(Reaction.WAIT, code, why)
        # The other moves alone would not make enough room for a beneficiary.
        return Obstacle(Reaction.FAIL if batch.beneficiary else Reaction.SKIP, code, why)

    def stepped(self, index: int, batch: Batch, step: BatchStep) -> list[Change]:
        """Report the moves that were skipped or started."""
        changes = [_event("skip", index, batch, move, why) for move, why in step.skipped.items()]
        if (move := step.start) is not None:
            self.started += 1
            policy = self._store.job_of(self._store.find(move.allocation, move.epoch)).spec.workload.on_disconnect
            changes.append(_event("move", index, batch, move, move.reason, on_disconnect=policy, at_ms=batch.time_ms))
        return changes


def check_move(store: StateStore, pool: str, move: Move, time_ms: int) -> Rejection | None:
    """Return why a move cannot begin now, or None."""
    row, slots = store.find(move.allocation, move.epoch), store.nodes.slot_of
    if not store.is_live(row) or store.attempts.node[row] != slots.get(move.source):
        return "cannot-migrate", f"that attempt of {move.allocation} is no longer on {move.source}"
    if any(node not in slots or store.nodes.entries[slots[node]].pool != pool for node in (move.source, move.target)):
        return "other-pool", f"{move.source} and {move.target} are not both in pool {pool}"
    return check_source(store, row, time_ms) or check_target(store, row, slots[move.target])


def check_source(store: StateStore, row: int, time_ms: int) -> Rejection | None:
    """Return why a live attempt may not be moved voluntarily at `time_ms`, or None.

    Only the node knows whether a migration can be live, so this assumes a restart.
    """
    job, attempts = store.job_of(row), store.attempts
    allocation, epoch = store.allocation_of(row), attempts.epoch[row]
    if job.spec.workload.kind != "service" or job.policy is RestartPolicy.NEVER:
        return "may-not-move", f"{allocation} would lose its progress"
    if job.rollout.is_active:
        return "job-not-ready", f"{job.id} is being updated"
    if (found := migrations.check_source(store, allocation, epoch) or check_budget(store, job, row)) is not None:
        return found
    ready_ms = job.spec.update.ready_ms
    if ready_ms and attempts.ready_since_ms(job.replica_rows).max() + ready_ms > time_ms:
        return _BUSY, f"not all of {job.id} has been ready for minReadySeconds"
    for migration in store.migrations.all():
        is_same = migration.source_epoch == epoch and migration.allocation == allocation
        if is_same and migration.phase is Phase.FAILED and abs(time_ms - migration.began_ms) < RETRY_MS:
            return "failed-lately", f"the last migration of {allocation} failed"
    return None


def check_budget(store: StateStore, job: JobRecord, row: int) -> Rejection | None:
    """Check that the job is fully available, and that its budget allows a restart unless the new copy starts first."""
    if store.budgets.status(job).available < job.desired:
        return "job-not-ready", f"not all of {job.id} is ready"
    if job.spec.workload.on_disconnect != "replace" and (violation := store.budgets.violation([row])):
        return "budget-used-up", f"it would violate {violation}"
    return None


def check_target(store: StateStore, row: int, slot: int) -> Rejection | None:
    """Return why a live attempt cannot be migrated to a node now, or None."""
    command = Migrate(store.allocation_of(row), store.attempts.epoch[row], store.nodes.names[slot], "", 0)
    return migrations.check_migrate(store, command)


def may_benefit(job: JobRecord, pool: str) -> bool:
    """Return whether allocations in a pool may be moved for this job. A nomination cannot guarantee a whole gang."""
    spec = job.spec
    return spec.pool in (pool, ALL_POOLS) and spec.preemption != "Never" and not (spec.gang or job.is_pinned)


def check_beneficiary(
    store: StateStore, job: JobRecord, ordinal: int, slot: int, rows: Sequence[int]
) -> Rejection | None:
    """Check that a pending allocation fits on a node once these attempts have left, and that it may displace them."""
    if any(store.attempts.priority[row] > job.spec.priority for row in rows):
        return "may-not-move", f"nothing of a higher priority is moved for {job.id}"
    if any(holder is job for holder, _ in store.precedence.nominations()):
        return "already-nominated", f"{job.id} is already nominated to a node"
    entry, leaving = (
        store.nodes.entries[slot],
        tuple((store.allocation_of(row), store.attempts.epoch[row]) for row in rows),
    )
    attempt = next_attempt(job, store.attempts, ordinal)
    placement = Placement(job.allocation(ordinal), attempt, job.version, entry.node, entry.generation, leaving)

    def check_room() -> Rejection | None:
        lacking = check_capacity(store, job, ordinal, placement, store.command_time_ms)
        return lacking or check_constraints(store, job, entry.node)

    return (
        check_job(store, job, ordinal, placement)
        or check_quota(store, job, ordinal)
        or check_node(store, job, placement)
        or with_placeholders(store, job, ordinal, entry.node, check_room)
    )


def _event(do: str, index: int, batch: Batch, move: Move, why: str, **more: str | int) -> Change:
    return "rebalance", {
        "do": do,
        "index": index,
        "pool": batch.scope,
        "round": batch.id,
        "allocation": move.allocation,
        "job": move.allocation.rpartition(".")[0],
        "node": move.source,
        "target": move.target,
        "why": why,
        **more,
    }
