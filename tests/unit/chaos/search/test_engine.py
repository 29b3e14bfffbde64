"""The search's decisions, against made-up systems whose failures are known."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import count, cycle, pairwise

import pytest
from msgspec.structs import replace

from chaos.errors import SearchStopped
from chaos.faults.schedules import Schedule
from chaos.scenario.schema import parse_scenario
from chaos.search.engine import LIVE_CANDIDATES_MAX, Search
from chaos.search.results import SearchOptions, SearchState, Trial, summarize
from chaos.search.space import Limits, Space
from tests.support.scenarios import load_scenario

SCENARIO = parse_scenario('name = "nodes"\nduration = "10s"\ncluster = {replicas = 5, agents = 3}', "nodes.toml")
LOST = {"verdict": "fail", "failed": ("acked_lost",), "reasons": ("acked_lost is 1, over its budget of 0",)}
SLOW = {"verdict": "fail", "failed": ("unavailable_ms",), "reasons": ("unavailable_ms is 9, over its budget of 1",)}
UNSTARTED = {"verdict": "unknown", "reasons": ("not ready",), "began": False}
PASSED = {"verdict": "pass"}


def search(outcome: Callable[[Schedule], dict], backend: str = "sim", trials: int = 100) -> SearchState:
    numbers, limits = count(), Limits(faults=("kill", "pause", "partition"))

    def execute(schedule: Schedule, seed: int) -> Trial:
        injected = tuple(range(len(schedule)))
        return Trial(number=next(numbers), seed=seed, schedule=schedule, injected=injected, **outcome(schedule))

    state = SearchState(scenario="nodes", options=SearchOptions(backend=backend, limits=limits, trials=trials))
    Search(state, Space(SCENARIO, limits, backend), execute, lambda _: None).run()
    assert state.phase == "done"
    return state


def has(schedule: Schedule, kind: str, for_ms: int = 0) -> bool:
    return any(step.fault == kind and step.for_ms >= for_ms for step in schedule)


def test_failure_is_shrunk_in_faults_targets_and_durations():
    def outcome(schedule):
        is_large = len(schedule) == 4 and any(len(step.groups) > 2 for step in schedule)
        found.append(is_large and has(schedule, "kill", 2_000))
        return LOST if any(found) and has(schedule, "kill", 1_000) and has(schedule, "partition") else PASSED

    found: list[bool] = []
    state = search(outcome)
    steps = {step.fault: step for step in state.finding.trial.schedule}
    assert (state.outcome, state.finding.original_faults, len(state.finding.trial.schedule)) == ("found", 4, 2)
    assert 1_000 <= steps["kill"].for_ms < 1_400
    assert steps["partition"].for_ms == 50
    assert ["+" in group for group in steps["partition"].groups] == [False, False]


def test_shrinking_does_not_slip_to_another_failure():
    def outcome(schedule):
        if has(schedule, "kill") and has(schedule, "pause"):
            found.append(schedule)
            return LOST
        return SLOW if found and schedule else PASSED

    found: list[Schedule] = []
    finding = search(outcome).finding
    assert (finding.expectation, sorted(step.fault for step in finding.trial.schedule)) == (
        "acked_lost",
        ["kill", "pause"],
    )


@pytest.mark.parametrize("passes_once", [False, True])
def test_failure_without_faults_is_reported_as_a_baseline_failure(passes_once):
    outcomes = iter([PASSED] * passes_once)
    state = search(lambda _: next(outcomes, LOST))
    assert (state.outcome, state.trials) == ("fails-without-faults", passes_once)
    assert summarize(state)[0] == "acked_lost fails without any fault"


def test_clean_search_says_what_it_tried_and_claims_no_safety():
    state = search(lambda _: PASSED, trials=7)
    assert (state.outcome, state.trials, state.runs) == ("nothing-found", 7, 8)
    assert set(state.injected) == {"kill", "pause", "partition"}
    assert "does not show that the system is safe" in summarize(state)[-1]


def test_search_without_a_conclusive_trial_is_inconclusive():
    reasons = (f"{number} requests could not be resolved" for number in count())
    state = search(lambda _: {"verdict": "unknown", "reasons": (next(reasons),)}, trials=4)
    assert (state.outcome, state.unchecked) == ("inconclusive", {"N requests could not be resolved": 4})


@pytest.mark.parametrize(("trials", "outcome"), [(3, "nothing-found"), (4, "inconclusive")])
def test_search_is_inconclusive_unless_most_trials_pass(trials, outcome):
    outcomes = iter([PASSED] * 3)
    state = search(lambda _: next(outcomes, {"verdict": "unknown", "reasons": ("why",)}), trials=trials)
    assert (state.outcome, state.undecided_run) == (outcome, 3)


def test_system_that_never_starts_is_not_searched():
    with pytest.raises(SearchStopped, match="not ready"):
        search(lambda _: UNSTARTED)


def test_run_that_did_not_begin_is_retried_and_not_counted():
    outcomes = iter([PASSED, UNSTARTED, UNSTARTED])
    state = search(lambda _: next(outcomes, PASSED), trials=2)
    assert (state.trials, state.passed, state.runs) == (2, 2, 3)


@pytest.mark.parametrize(
    "broken",
    [
        {"verdict": "unknown", "unhealed": "not healed: kill n1", "reasons": ("not healed: kill n1",)},
        UNSTARTED,
    ],
)
def test_broken_cluster_stops_the_search_and_is_no_finding(broken):
    with pytest.raises(SearchStopped, match=broken["reasons"][0]):
        search(lambda schedule: broken if schedule else PASSED, "proxy")


def test_live_failure_comes_with_the_rate_of_new_runs():
    flaky = cycle([LOST, LOST, PASSED])
    state = search(lambda schedule: next(flaky) if has(schedule, "kill") else PASSED, "proxy")
    assert [step.fault for step in state.finding.trial.schedule] == ["kill"]
    assert "It failed again in 2 of 3 repeats." in summarize(state)
    assert state.runs <= 1 + state.trials + 2 * 3 + 2 * LIVE_CANDIDATES_MAX


def test_live_failure_that_never_recurs_is_kept_but_not_shrunk():
    outcomes = iter([PASSED, LOST])
    state = search(lambda _: next(outcomes, PASSED), "proxy")
    assert (state.outcome, state.runs, state.finding.trial.number) == ("found", 5, 1)
    assert "It failed again in 0 of 3 repeats." in summarize(state)


def test_violated_invariant_in_a_shared_trace_is_not_shrunk_to_nothing():
    outcomes = iter([PASSED])
    state = search(lambda _: next(outcomes, LOST | {"taints_cluster": True}), "proxy")
    assert (state.outcome, state.runs) == ("found", 2)
    assert "--temporary" in summarize(state)[-1]


@pytest.mark.parametrize(("needs", "expected"), [("kill", "nothing-found"), ("wipe", "inconclusive")])
def test_assertion_must_be_reached_in_some_run(needs, expected):
    state = search(lambda schedule: PASSED | {"reached": {"reachable: recovery": has(schedule, needs)}})
    assert (state.outcome, state.trials) == (expected, 100)
    assert ("Never satisfied: reachable: recovery" in summarize(state)) == (expected == "inconclusive")


@pytest.mark.parametrize("has_assertions", [False, True])
def test_result_says_which_processes_the_assertions_cover(has_assertions):
    state = search(lambda _: PASSED | {"has_assertions": has_assertions}, trials=2)
    assert "\n".join(summarize(state)).count("kept the SDK's environment variables") == has_assertions


def search_syncs(syncs: dict[str, int], outcome: Callable[[int], dict], trials: int = 40, seed: int = 0) -> SearchState:
    """Search a single Redis. `outcome` gets the count of a kill at a sync, and all other trials pass."""

    def execute(schedule: Schedule, seed: int) -> Trial:
        fields = {"injected": tuple(range(len(schedule))), "syncs": syncs}
        fields |= outcome(schedule[0].count) if schedule and schedule[0].count else PASSED
        return Trial(number=0, seed=seed, schedule=schedule, **fields)

    state = SearchState(scenario="redis", options=SearchOptions(backend="proxy", trials=trials, seed=seed))
    scenario = replace(load_scenario("redis-power-cut"), duration="10s")
    Search(state, Space(scenario, Limits(), "proxy"), execute, lambda _: None).run()
    return state


def test_failure_at_a_sync_is_found_and_shrunk_to_the_first_such_sync() -> None:
    state = search_syncs({"redis.0": 1000}, lambda number: PASSED if number % 3 else LOST)
    assert [(step.fault, step.on, step.count) for step in state.finding.trial.schedule] == [("kill", "sync", 3)]


@pytest.mark.parametrize(("syncs", "wasted_max"), [({}, 0), ({"redis.0": 1}, 2), ({"redis.0": 30}, 2)])
@pytest.mark.slow_except("syncs0-0")
def test_search_wastes_few_trials_on_syncs_that_do_not_come(syncs: dict[str, int], wasted_max: int) -> None:
    state = search_syncs(syncs, lambda _: {"verdict": "unknown", "reasons": ("never began",), "injected": ()})
    assert state.trials - state.passed <= wasted_max


@pytest.mark.parametrize("seed", [0, 1, 2])
@pytest.mark.slow_except("0")
def test_each_tenth_of_the_run_and_of_its_syncs_gets_faults(seed: int) -> None:
    counts: list[int] = []
    state = search_syncs({"redis.0": 1000}, lambda number: counts.append(number) or PASSED, trials=200, seed=seed)
    by_sync = Counter((number - 1) // 100 for number in counts)
    assert state.faults_by_sync == [by_sync[tenth] for tenth in range(10)]
    assert min(state.faults_by_sync) >= 5
    assert min(state.faults_by_time) >= 5
    assert f"each tenth of the 10 s: {' '.join(map(str, state.faults_by_time))}." in "\n".join(summarize(state))


def test_one_missed_sync_does_not_keep_the_search_from_the_late_ones() -> None:
    outcomes = iter([PASSED, {"verdict": "unknown", "reasons": ("never began",), "injected": ()}])
    state = search_syncs({"redis.0": 1000}, lambda _: next(outcomes, PASSED), trials=90)
    assert min(state.faults_by_sync) > 0
    assert sum(state.faults_by_sync) == 29


def test_inconclusive_trials_cover_nothing() -> None:
    state = search(lambda _: {"verdict": "unknown", "reasons": ("why",)}, trials=4)
    assert (sum(state.injected.values()) > 0, sum(state.faults_by_time)) == (True, 0)


def predictions(outcome: Callable[[Schedule], dict], backend: str) -> list[tuple[str, Trial, list]]:
    """Return each run of a search with its phase, and with the runs that were then predicted to follow."""
    runs, limits = [], Limits(faults=("kill", "pause", "partition"))

    def execute(schedule: Schedule, seed: int) -> Trial:
        trial = Trial(number=len(runs), seed=seed, schedule=schedule, **outcome(schedule))
        runs.append((state.phase, trial, list(searcher.upcoming())))
        return trial

    state = SearchState(scenario="nodes", options=SearchOptions(backend=backend, limits=limits, trials=20))
    searcher = Search(state, Space(SCENARIO, limits, backend), execute, lambda _: None)
    searcher.run()
    return runs


@pytest.mark.parametrize("backend", ["sim", "proxy"])
def test_next_run_is_predicted_unless_a_new_schedule_fails(backend: str) -> None:
    runs = predictions(
        lambda schedule: LOST if has(schedule, "kill", 2000) and has(schedule, "pause") else PASSED, backend
    )
    assert {"searching", "shrinking"} <= {phase for phase, _, _ in runs}
    seen = set()
    for (phase, trial, predicted), (_, following, _) in pairwise(runs):
        is_surprise = trial.failed and trial.schedule not in seen
        if predicted and not is_surprise:
            assert predicted[0] == (following.schedule, following.seed), phase
        assert predicted or phase in ("baseline", "confirming") or is_surprise
        seen.add(trial.schedule)


def test_live_failure_is_confirmed_alone() -> None:
    outcomes = iter([PASSED, LOST, PASSED, LOST])
    runs = predictions(lambda _: next(outcomes, PASSED), "proxy")
    is_alone = [(phase, not predicted) for phase, _, predicted in runs[:5]]
    assert is_alone == [("baseline", True), ("searching", False), *[("confirming", True)] * 2, ("confirming", False)]
