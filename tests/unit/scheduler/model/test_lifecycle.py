"""Attempt state transitions, restart policy and job states."""

from __future__ import annotations

import itertools

import pytest

from scheduler.model.lifecycle import (
    BACKOFF_MAX_MS,
    LIVE,
    TRANSITIONS,
    AttemptEvent,
    JobState,
    backoff_ms,
    exit_event,
    job_state,
    next_state,
    should_restart,
)
from scheduler.model.types import AllocationState, Exit, RestartPolicy

S = AllocationState
ENDED = (S.COMPLETE, S.FAILED, S.STOPPED, S.LOST)


def test_every_state_is_live_or_ended() -> None:
    assert sorted(LIVE + ENDED) == sorted(S)


@pytest.mark.parametrize("state", ENDED)
def test_terminal_states_have_no_transitions(state: AllocationState) -> None:
    assert [next_state(state, happening) for happening in AttemptEvent] == [None] * len(AttemptEvent)


@pytest.mark.parametrize(("state", "happening"), list(itertools.product(LIVE, AttemptEvent)))
def test_live_states_handle_every_event(state: AllocationState, happening: AttemptEvent) -> None:
    assert next_state(state, happening) is TRANSITIONS[state, happening]


def test_ordered_stop_is_never_reverted() -> None:
    after = {next_state(S.STOPPING, happening) for happening in AttemptEvent}
    assert after == {S.STOPPING, S.STOPPED, S.LOST, S.UNKNOWN}  # unknown keeps its `stop_index`: AttemptTable.standing


def test_an_attempt_never_returns_to_placed() -> None:
    assert S.PLACED not in TRANSITIONS.values()


@pytest.mark.parametrize(
    ("end", "happening"),
    [
        (Exit(0, None, "exited", True), AttemptEvent.SUCCEEDED),
        (Exit(1, None, "exited", True), AttemptEvent.FAILED),
        (Exit(None, None, "exited", False), AttemptEvent.FAILED),
        (Exit(0, None, "exited", False), AttemptEvent.FAILED),
        (Exit(None, 9, "signaled", True), AttemptEvent.FAILED),
        (Exit(None, 9, "oom", True), AttemptEvent.FAILED),
        (Exit(0, None, "oom", True), AttemptEvent.FAILED),
        (Exit(None, None, "start-failed", False), AttemptEvent.FAILED),
        (Exit(0, None, "timeout", True), AttemptEvent.FAILED),
        (Exit(None, None, "timeout", False), AttemptEvent.FAILED),
        (Exit(None, 15, "stopped", True), AttemptEvent.WAS_STOPPED),
        (Exit(None, None, "lost", False), AttemptEvent.VANISHED),
        (Exit(None, None, "something-new", False), AttemptEvent.FAILED),
    ],
)
def test_only_a_known_exit_code_of_zero_is_success(end: Exit, happening: AttemptEvent) -> None:
    assert exit_event(end) is happening


@pytest.mark.parametrize(
    ("policy", "ended", "failures", "limit", "again"),
    [
        ("Always", S.COMPLETE, 0, -1, True),
        ("Always", S.FAILED, 1_000_000, -1, True),
        ("Always", S.FAILED, 4, 3, False),
        ("Always", S.LOST, 9, 3, True),
        ("OnFailure", S.COMPLETE, 0, 6, False),
        ("OnFailure", S.FAILED, 6, 6, True),
        ("OnFailure", S.FAILED, 7, 6, False),
        ("OnFailure", S.FAILED, 1, 0, False),
        ("OnFailure", S.LOST, 0, 6, True),
        ("OnFailure", S.STOPPED, 0, 6, True),
        ("Never", S.COMPLETE, 0, 6, False),
        ("Never", S.FAILED, 1, 6, False),
        ("Never", S.LOST, 0, 6, False),
    ],
)
def test_restart_policy_decides_whether_an_allocation_restarts(
    policy: str, ended: AllocationState, failures: int, limit: int, again: bool
) -> None:
    assert should_restart(RestartPolicy(policy), ended, failures, limit) is again


def test_the_back_off_doubles_from_one_second_to_thirty() -> None:
    assert [backoff_ms(n) for n in range(8)] == [0, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000]
    assert backoff_ms(10**9) == BACKOFF_MAX_MS


@pytest.mark.parametrize(
    ("counts", "word"),
    [
        ({"waiting": 3}, JobState.PENDING),
        ({"running": 2, "waiting": 1, "live": 2}, JobState.PENDING),
        ({"live": 3}, JobState.STARTING),
        ({"live": 3, "running": 2}, JobState.STARTING),
        ({"live": 3, "running": 3}, JobState.RUNNING),
        ({"live": 1, "running": 1, "complete": 2}, JobState.RUNNING),
        ({"complete": 3}, JobState.COMPLETE),
        ({"complete": 2, "broken": 1}, JobState.FAILED),
        ({"live": 2, "running": 2, "broken": 1}, JobState.DEGRADED),
        ({"stopped": True, "live": 1}, JobState.STOPPING),
        ({"stopped": True}, JobState.STOPPED),
        ({"replicas": 0}, JobState.RUNNING),
        ({"replicas": 0, "batch": True}, JobState.COMPLETE),
        ({"replicas": 0, "live": 1}, JobState.STOPPING),
    ],
)
def test_job_state_is_derived_from_its_counts(counts: dict[str, int], word: JobState) -> None:
    values = {
        "replicas": 3,
        "live": 0,
        "running": 0,
        "waiting": 0,
        "complete": 0,
        "broken": 0,
        "stopped": False,
    } | counts
    assert job_state(**values) is word  # type: ignore[arg-type]
