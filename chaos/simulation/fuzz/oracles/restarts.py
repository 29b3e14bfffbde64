"""Check that attempts were restarted as `restartPolicy`, `backoffLimit` and the restart backoff require.

The rules are recomputed from each allocation's attempt history, independently of the scheduler's counters.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from msgspec import Struct

from scheduler.fsm import FSM
from scheduler.model.lifecycle import LIVE
from scheduler.model.provisional import is_provisional
from scheduler.model.types import AllocationState, ExitReason, RestartPolicy
from scheduler.state.tables.jobs import JobRecord

BACKOFF_FIRST_MS: Final = 1_000
BACKOFF_MAX_MS: Final = 30_000
LONG_RUN_MS: Final = 60_000
"""An attempt that ran this long resets the backoff."""


class AttemptRecord(Struct, frozen=True):
    """One entry in an allocation's attempt history."""

    epoch: int
    state: AllocationState
    stopped_index: int
    """The log index of the decision to stop it, or 0 if it exited on its own."""
    placed_ms: int
    started_ms: int
    ended_ms: int
    inherited_failures: int = 0
    """For an adopted attempt, the failures before it. The state does not have the attempts of its fork."""
    node_fault: bool = False
    """Whether its node kept it from running. It is then repeated, and is not counted as a failure."""
    container_failures: int = 0
    """The failures that its node counted, including the one that ended it."""
    weight: int = 1
    """How many failures it counts as if it failed. `podFailurePolicy` may ignore it, or let it use up all retries."""
    handed_back: bool = False
    """Whether its node ended it after a backoff. That is no further failure, and it is repeated at once."""


class RestartCounters(Struct, frozen=True):
    """An allocation's restart counters after a sequence of attempts."""

    failures: int = 0
    short_runs: int = 0

    @property
    def backoff_ms(self) -> int:
        """The backoff before the next attempt, which doubles after each short run."""
        return min(BACKOFF_FIRST_MS * 2 ** (self.short_runs - 1), BACKOFF_MAX_MS) if self.short_runs else 0


def check_restarts(state: FSM, *, check_backoff: bool = True) -> str:
    """Return the first violation of the restart rules, or "".

    Args:
        state: A state in which all exits have been reported.
        check_backoff: Whether to check delays. Pass False if a replica's wall clock was stepped.
    """
    for record in state.store.jobs:
        if record.stopped or record.awaits_first_run or record.gang_failed:
            continue
        for ordinal in range(min(record.replicas, record.admitted)):  # `oracles.progress` checks the others
            if not record.wants(ordinal):  # a gap, or a system job's node is gone; other checks cover the rest
                continue
            own = state.store.revisions.record(record, ordinal)
            history, complete = _history(state, own, ordinal)
            if history and (
                problem := _check_history(own, ordinal, history, complete=complete, check_backoff=check_backoff)
            ):
                return f"{record.allocation(ordinal)} {problem}"
    return ""


def _history(state: FSM, record: JobRecord, ordinal: int) -> tuple[list[AttemptRecord], bool]:
    """Return the attempts of the record's revision and run, oldest first, and whether the list is complete.

    The list begins at the newest adopted attempt, if there is one. That is an attempt which was placed without a
    quorum and merged later, so its predecessors are unknown.
    """
    attempts = state.store.attempts
    chain: list[int] = []
    for row in attempts.chain(record.newest_row(ordinal)):
        if not chain or attempts.attempt[row] < attempts.attempt[chain[-1]]:  # or else a migration to it was aborted
            chain.append(row)
    rows = [row for row in chain if record.is_current(attempts.version[row], attempts.epoch[row])]
    adopted = next((row for row in rows if is_provisional(attempts.epoch[row])), None)
    if adopted is not None:
        rows = rows[: rows.index(adopted) + 1]
    history = [_attempt_record(state, record, row, is_adopted=row == adopted) for row in reversed(rows)]
    # The state keeps only the last few attempts. Nothing is missing if it reaches back to where the counting began.
    reaches_first_attempt = len(chain) > 0 and attempts.attempt[chain[-1]] == 1
    reaches_older_revision = len(rows) < len(chain)
    return history, adopted is not None or reaches_older_revision or reaches_first_attempt


def _attempt_record(state: FSM, record: JobRecord, row: int, *, is_adopted: bool) -> AttemptRecord:
    attempts = state.store.attempts
    ended, containers = attempts.exits.get(row), attempts.containers.get(row, ())
    is_node_fault = ended is not None and ended.reason == ExitReason.NODE_FAULT
    own_failures = int(attempts.state(row) is AllocationState.FAILED and not is_node_fault)
    return AttemptRecord(
        epoch=attempts.epoch[row],
        state=attempts.state(row),
        stopped_index=attempts.stop_index[row],
        placed_ms=attempts.placed_ms[row],
        started_ms=attempts.started_ms[row],
        ended_ms=attempts.ended_ms[row],
        inherited_failures=attempts.failures[row] - own_failures if is_adopted else 0,
        node_fault=is_node_fault,
        container_failures=0 if is_adopted else sum(container.failures for container in containers),
        weight=_weight(record, attempts.exit_codes(row)),
        handed_back=any(container.is_handed_back for container in containers),
    )


def _weight(record: JobRecord, exit_codes: list[int]) -> int:
    policy = record.spec.batch.pod_failure_policy
    action = policy.action_for(exit_codes) if policy else "Count"
    return {"Ignore": 0, "FailIndex": 1 + (record.spec.batch.backoff_limit_per_index or 0)}.get(action, 1)


def _check_history(
    record: JobRecord, ordinal: int, history: list[AttemptRecord], *, complete: bool, check_backoff: bool
) -> str:
    """Replay an allocation's attempts. Describe a restart that was forbidden, too early or missing, or return "".

    Unless the history is `complete`, the failures are undercounted, so the decision after the last one is not judged.
    """
    count = RestartCounters(failures=history[0].inherited_failures)
    policy, limit = record.policy, record.spec.backoff_limit  # a negative limit allows any number of failures
    if record.spec.workload.kind == "batch":  # the checker `batch-limits` covers the limit for the whole job
        per_index = record.spec.batch.backoff_limit_per_index
        limit = -1 if per_index is None else per_index
    for before, after in pairwise(history):
        if before.stopped_index == after.epoch:  # replaced because its node was lost
            continue
        if before.stopped_index:  # a requested stop resets the backoff, and only a batch job keeps its failures
            count = RestartCounters(count.failures if record.spec.workload.kind == "batch" else 0)
            continue
        count = _update_counters(count, before)
        is_over_limit = 0 <= limit < count.failures
        if before.handed_back and not is_over_limit:  # its node has already waited for the backoff
            continue
        if not before.node_fault and not _should_restart(policy, before.state, count.failures, limit):
            return f"was restarted after {count.failures} failures (limit {limit}, last state {before.state.value})"
        # A negative delay is valid: the replacement was planned for a lost node, which then came back.
        delay_ms = after.placed_ms - before.ended_ms
        if check_backoff and before.state is AllocationState.FAILED and 0 <= delay_ms < count.backoff_ms:
            return f"was restarted after {delay_ms} ms, before its backoff of {count.backoff_ms} ms"
    last, pending = history[-1], ordinal in record.pending
    if last.state in LIVE:
        return ""
    count = _update_counters(count, last)
    is_restart_due = (
        last.stopped_index > 0
        or last.node_fault
        or last.handed_back
        or _should_restart(policy, last.state, count.failures, limit)
    )
    if pending == is_restart_due or not complete:
        return ""
    verdict = "is pending a restart" if pending else "was not restarted"
    return f"{verdict} after {count.failures} failures (limit {limit}, last state {last.state.value})"


def _update_counters(count: RestartCounters, ended: AttemptRecord) -> RestartCounters:
    failed = ended.state is AllocationState.FAILED and not ended.node_fault and not ended.handed_back
    long_run = ended.started_ms > 0 and ended.ended_ms - ended.started_ms >= LONG_RUN_MS
    failures = max(failed * ended.weight, ended.container_failures)
    return RestartCounters(count.failures + failures, 1 if long_run else count.short_runs + 1)


def _should_restart(policy: RestartPolicy, ended: AllocationState, failures: int, limit: int) -> bool:
    if policy is RestartPolicy.NEVER or ended is AllocationState.COMPLETE:
        return policy is RestartPolicy.ALWAYS
    return ended is not AllocationState.FAILED or limit < 0 or failures <= limit
