"""An edit that loses in a merge is shown, and its specification can be recovered."""

from __future__ import annotations

from itertools import permutations

import pytest

from chaos.trace.coverage import sometimes
from scheduler.explain.merges import losing_spec, lost_edit, merge_history
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.commands import MergeProvisional, StopJob, SubmitJob
from scheduler.model.provisional import PROVISIONAL_BASE, Edit, JobMerge
from tests.support.api_calls import as_json
from tests.support.traces.reworded import reworded_trace

JOB = "default/web"


def spec(replicas):
    return resolve_object(
        {"name": "web", "kind": "service", "command": ["/bin/true"], "consistency": "available", "replicas": replicas}
    )


def apply(state, command):
    return state.apply(state.index + 1, 1, commands.encode(command))


def merge(origin, *edits, tokens=()):
    """Build the merge of a fork of the empty state. Each edit is (request ID, clock, replicas)."""
    made = tuple(
        Edit(PROVISIONAL_BASE + hlc, hlc, 0, "submit", spec(replicas), request, request.encode(), tokens)
        for request, hlc, replicas in edits
    )
    return MergeProvisional(f"{origin}/store", 0, made[-1].index, (JobMerge(JOB, False, made),), True, 0)


@pytest.mark.parametrize("merges", list(permutations([merge("n1", ("a", 1, 2)), merge("n2", ("b", 2, 3))])))
def test_earlier_edit_is_recoverable_whichever_fork_merges_first(merges):
    state = FSM()
    for command in merges:
        apply(state, command)
    lost = lost_edit(state.store, JOB)
    assert (lost.replica, as_json(lost.changes)) == ("n1", [{"field": "replicas", "before": 3, "after": 2}])
    assert losing_spec(state.store, JOB, lost.edit) == spec(2)
    assert losing_spec(state.store, JOB, "unknown") is None
    apply(state, SubmitJob(spec(5), "c", -1, 0))
    assert lost_edit(state.store, JOB) is None


def test_edit_that_equals_the_winner_is_not_reported_as_lost():
    state = FSM()
    apply(state, SubmitJob(spec(2), "a", -1, 0))
    apply(state, merge("n1", ("b", 1, 2)))
    (decision,) = merge_history(state.store, JOB)
    assert decision.decision == "unchanged"
    assert "edit" not in as_json(decision)
    assert lost_edit(state.store, JOB) is None


@pytest.mark.parametrize(
    ("replicas", "expected", "is_lost"),
    [((2, 3), ["unchanged", "conflict"], True), ((3, 2), ["conflict", "unchanged"], False)],
)
def test_only_edits_that_differ_from_the_committed_job_conflict(replicas, expected, is_lost):
    state = FSM()
    apply(state, SubmitJob(spec(2), "a", -1, 0))
    apply(state, merge("n1", ("b", 1, replicas[0]), ("c", 2, replicas[1])))
    assert [merged.decision for merged in reversed(merge_history(state.store, JOB))] == expected
    assert (lost_edit(state.store, JOB) is not None, state.store.jobs.get(JOB).replicas) == (is_lost, 2)


@pytest.mark.parametrize("merges", list(permutations([merge("n1", ("a", 1, 2)), merge("n2", ("b", 2, 2))])))
def test_identical_edits_of_two_forks_do_not_conflict(merges):
    state = FSM()
    for command in merges:
        apply(state, command)
    assert "conflict" not in [merged.decision for merged in merge_history(state.store, JOB)]
    assert state.store.merges.vectors.get(JOB).winner.request_id == "b"


@pytest.mark.parametrize(
    "merges", list(permutations([merge("n1", ("a", 1, 2)), merge("n2", ("b", 2, 2), ("c", 3, 3), ("d", 4, 4))]))
)
def test_identical_edit_does_not_hide_that_a_later_one_overrides_the_other_fork(merges):
    state = FSM()
    for command in merges:
        apply(state, command)
    assert [merged.request_id for merged in merge_history(state.store, JOB) if merged.decision == "conflict"] == ["a"]
    assert losing_spec(state.store, JOB, lost_edit(state.store, JOB).edit) == spec(2)


def test_job_that_was_never_created_has_a_recoverable_edit():
    state = FSM()
    apply(state, merge("n1", ("a", 1, 2), tokens=("revoked",)))
    assert state.store.jobs.get(JOB) is None
    assert losing_spec(state.store, JOB, lost_edit(state.store, JOB).edit) == spec(2)


@pytest.mark.parametrize(
    "merges", list(permutations([merge("n1", ("same", 1, 1), ("a", 9, 9)), merge("n2", ("same", 2, 1), ("b", 5, 5))]))
)
def test_submission_that_two_forks_accepted_does_not_hide_their_later_conflict(merges):
    state = FSM()
    for command in merges:
        apply(state, command)
    assert state.store.jobs.get(JOB).replicas == 9
    assert lost_edit(state.store, JOB).subject == "submit (request b)"


@pytest.mark.parametrize(
    ("earlier", "lost_request", "points"),
    [
        ([SubmitJob(spec(2), "a", -1, 0)], "b", {"conflict-with-committed-edit"}),
        (
            [SubmitJob(spec(2), "a", -1, 0), StopJob("default", "web", "s", 0)],
            "b",
            {"conflict-with-committed-edit", "stop-against-update"},
        ),
        ([merge("n1", ("a", 1, 2))], "a", {"conflict-between-forks"}),
        ([merge("n1", ("a", 9, 2))], "b", {"conflict-between-forks"}),
    ],
)
def test_conflict_has_codes_for_its_kind_and_its_request(earlier, lost_request, points):
    state = FSM()
    for command in earlier:
        apply(state, command)
    trace = reworded_trace(apply(state, merge("n2", ("b", 5, 3))).changes)
    assert {point for point, count in sometimes(trace).items() if count} == points
    assert lost_edit(state.store, JOB).request_id == lost_request
