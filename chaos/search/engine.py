"""The steps of a search: a run without faults, trials until one fails, and then shrinking and repeats.

A search is a deterministic function of its seed and of the outcomes of its runs, even when those runs are live. So it
is resumed by running it again from the start, with an `Execute` that first returns the recorded outcomes. That works in
every phase, and needs no checkpoint of the generator or the shrinker.

A search asks for one run at a time, so its result does not depend on the number of workers. To keep several workers
busy, `Search.upcoming` predicts the runs that it will ask for next.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import Final

from chaos.errors import SearchStopped
from chaos.faults.schedules import Schedule
from chaos.faults.steps import Step
from chaos.faults.triggers import SYNC
from chaos.scenario.runner import no_progress
from chaos.scenario.schema import EVENTUALLY
from chaos.search.results import PARTS, Finding, SearchState, Trial, describe_step
from chaos.search.shrink import shrink
from chaos.search.simplify import earlier_sync, fewer_targets, shorter
from chaos.search.space import Space
from chaos.verdict.assertions import SCOPE_NOTE

SIMULATED_CANDIDATES_MAX: Final = 80
LIVE_CANDIDATES_MAX: Final = 16
"""How many smaller schedules are tried. A live run takes about thirty times as long as a simulated one."""
STARTS_MAX: Final = 3
"""How often a run with faults is started before the cluster is taken to be broken."""
REASONS_MAX: Final = 20
REACHED_MAX: Final = 20_000
DRAWS_CACHED: Final = 20_000
ASSERTIONS_NOTE: Final = f"The {SCOPE_NOTE}."

Execute = Callable[[Schedule, int], Trial]
"""Runs a schedule with a seed. It may raise to stop the search, whose state then stays valid."""


class Search:
    """One search. `run` keeps `state` up to date.

    Args:
        state: A new state, with the options.
        space: The schedules to choose from.
        execute: Runs one schedule.
        say: Called with a line of progress after each run, when `state` includes that run.
        time_left: Returns a suffix for the number of a trial, given how many trials remain.
    """

    def __init__(
        self,
        state: SearchState,
        space: Space,
        execute: Execute,
        say: Callable[[str], None],
        time_left: Callable[[int], str] = lambda _: "",
    ) -> None:
        self.state = state
        self._options = state.options
        self._execute = execute
        self._say = say
        self._time_left = time_left
        self._space = space
        # Each prediction lists the same trials again, and drawing one takes milliseconds.
        self._draw = lru_cache(DRAWS_CACHED)(partial(space.draw_trial, state.options.seed))
        self._since_failure: list[Trial] = []
        """The trial that failed, and all later runs."""
        self._is_live = state.options.backend != "sim"
        self._tried: dict[Schedule, bool] = {}
        self._is_reliable = True
        self._is_tainted = False

    def run(self) -> None:
        """Search until the result is final.

        Raises:
            SearchStopped: A fault could not be healed, or the cluster or the system did not become ready.
        """
        if self._baseline_allows_search() and (finding := self._find_failure()):
            self._minimize(finding)
        self.state.phase = "done"

    def upcoming(self) -> Iterator[tuple[Schedule, int]]:
        """Yield the schedules and seeds that will probably follow the run for which `execute` has been called."""
        state = self.state
        if state.phase == "searching":
            yield from map(self._draw, range(state.trials + 1, self._options.trials))
        # The run without faults is the control, and a live failure must recur without the load of other runs.
        elif state.finding is not None and (state.phase != "confirming" or state.finding.failures):
            yield from self._predict_minimizing()[1:]

    def _predict_minimizing(self) -> list[tuple[Schedule, int]]:
        """Replay the search from its failure, and go on with guesses: a schedule ends as it last did, or passes."""
        failure, *later = self._since_failure
        known = iter(later)
        latest = {trial.schedule: trial for trial in self._since_failure}
        guessed = []

        def execute(schedule: Schedule, seed: int) -> Trial:
            if (trial := next(known, None)) is not None:
                return trial
            guessed.append((schedule, seed))
            return latest.get(schedule) or Trial(number=0, seed=seed, schedule=schedule, verdict="pass")

        state = SearchState(scenario=self.state.scenario, options=self._options)
        Search(state, self._space, execute, no_progress)._minimize(self._finding(failure))
        return guessed

    def _run(self, schedule: Schedule, seed: int) -> Trial:
        for _ in range(STARTS_MAX if schedule else 1):
            trial = self._execute(schedule, seed)
            if trial.is_result:
                self.state.runs += 1
                for name, is_reached in trial.reached.items():
                    if name in self.state.reached or len(self.state.reached) < REACHED_MAX:
                        self.state.reached[name] = is_reached or self.state.reached.get(name, False)
                self._is_tainted |= trial.taints_cluster
                if trial.failed or self._since_failure:
                    self._since_failure.append(trial)
                return trial
            if trial.unhealed:
                hint = "run `skerry chaos heal`, and resume the search"
                raise SearchStopped(f"a fault was {trial.unhealed}", hint=hint)
        raise SearchStopped(f"a run did not begin: {trial.reasons[0]}", hint="fix the cause, and resume the search")

    def _baseline_allows_search(self) -> bool:
        trial = self._run((), self._options.seed)
        if trial.failed:
            self.state.finding = self._finding(trial)
        self._space.sync_points.learn(trial.syncs)
        self.state.window_ms, self.state.syncs_max = self._space.window_ms, self._space.sync_points.total_max
        self._say(f"without faults: {_verdict(trial)}")
        return not trial.failed

    def _find_failure(self) -> Finding | None:
        state = self.state
        state.phase = "searching"
        while state.trials < self._options.trials and state.finding is None:
            trial = self._run(*self._draw(state.trials))
            self._count(trial)
            if trial.failed:
                state.finding = self._finding(trial)
            omitted = len(trial.schedule) - len(trial.injected)
            names = [str(step.fault) for step in trial.injected_steps]
            kinds = ", ".join([*names, *([f"{omitted} not injected"] if omitted else [])])
            for step in trial.schedule:
                if step.on == SYNC:
                    kinds += f" at sync {step.count} of {step.target}"
                    self._space.sync_points.record(step, has_begun=not omitted)
                    if omitted:
                        self._draw.cache_clear()  # the target may have been given up
            time_left = self._time_left(0 if trial.failed else self._options.trials - state.trials)
            self._say(f"trial {state.trials}/{self._options.trials}{time_left} ({kinds}): {_verdict(trial)}")
        return state.finding

    def _count(self, trial: Trial) -> None:
        state = self.state
        state.trials += 1
        state.passed += trial.verdict == "pass"
        if trial.has_assertions and ASSERTIONS_NOTE not in state.notes:
            state.notes.append(ASSERTIONS_NOTE)
        state.omitted += len(trial.schedule) - len(trial.injected)
        for command, count in trial.test_commands.items():
            state.test_commands[command] = state.test_commands.get(command, 0) + count
        for step in trial.injected_steps:
            state.injected[str(step.fault)] = state.injected.get(str(step.fault), 0) + 1
            if trial.verdict == "unknown":  # nothing was checked
                continue
            if step.on == SYNC:
                state.faults_by_sync[int(PARTS * self._space.sync_points.position(step))] += 1
            else:
                state.faults_by_time[PARTS * step.at_ms // state.window_ms] += 1
        if trial.verdict == "unknown":
            if state.undecided_run is None:
                state.undecided_run = trial.number
            # Without numbers and the run's namespace, similar reasons are counted together.
            reason = re.sub(r"\b[0-9][0-9.]*", "N", re.sub(r"\bc[0-9a-f]+f/", "", trial.reasons[0]))
            if reason in state.unchecked or len(state.unchecked) < REASONS_MAX:
                state.unchecked[reason] = state.unchecked.get(reason, 0) + 1

    def _finding(self, trial: Trial) -> Finding:
        # A cluster that violated an invariant often fails to recover too, but the invariant is closer to the cause.
        expectation = min(trial.failed, key=lambda name: name in EVENTUALLY)
        duration = self._space.duration_of(trial.schedule)
        return Finding(expectation=expectation, trial=trial, original_faults=len(trial.schedule), duration=duration)

    def _minimize(self, finding: Finding) -> None:
        state = self.state
        if self._is_live:
            state.phase = "confirming"
            self._repeat(finding)
            self._is_reliable = finding.failures == finding.repeats
        original, repeats, failures = finding.trial, finding.repeats, finding.failures
        if self._is_live and not failures and not self._is_tainted:
            state.notes.append("It was not shrunk, because it is too rare. Its report shows the run that failed.")
            return
        state.phase = "shrinking"
        self._shrink(finding)
        if self._is_live and finding.trial is not original:
            state.phase = "repeating"
            self._repeat(finding)
            if finding.repeats and not finding.failures:
                finding.trial, finding.repeats, finding.failures = original, repeats, failures
                state.notes.append("A smaller schedule failed, but not in its repeats. This is the original one.")
        if self._is_tainted:
            state.notes.append(
                "The search ended early. A violated invariant may have damaged the cluster, so further runs on it "
                "would prove little. To shrink and repeat the failure, search again with --temporary."
            )

    def _repeat(self, finding: Finding) -> None:
        """Measure the failure rate with new runs. The runs that selected the schedule would overstate it."""
        while finding.repeats < self._options.repeats and not self._is_tainted:
            trial = self._run(finding.trial.schedule, finding.trial.seed)
            finding.repeats += 1
            finding.failures += finding.expectation in trial.failed
            self._say(f"repeat {finding.repeats}/{self._options.repeats}: {_verdict(trial)}")

    def _shrink(self, finding: Finding) -> None:
        """Remove faults, then targets, then time. Each can enable the others, so go on until nothing changes."""
        if self._space.has_suite and self._accept(finding, ()):  # the baseline may have run other commands
            return
        before = None
        while finding.trial.schedule != before:
            before = finding.trial.schedule
            shrink(before, lambda schedule: self._accept(finding, schedule))
            self._simplify_steps(finding, fewer_targets)
            self._simplify_steps(finding, earlier_sync)
            # A live failure needs a margin. The shortest fault that fails once would rarely fail again.
            self._simplify_steps(finding, lambda step: shorter(step, fine=not self._is_live))

    def _simplify_steps(self, finding: Finding, simpler: Callable[[Step], Iterator[Step]]) -> None:
        for position in range(len(finding.trial.schedule)):
            before, after = finding.trial.schedule[:position], finding.trial.schedule[position + 1 :]
            while any(
                self._accept(finding, (*before, step, *after)) for step in simpler(finding.trial.schedule[position])
            ):
                pass

    def _accept(self, finding: Finding, schedule: Schedule) -> bool:
        """Make a schedule the finding if it fails in the same way. Return whether it does."""
        candidates_max = LIVE_CANDIDATES_MAX if self._is_live else SIMULATED_CANDIDATES_MAX
        if schedule in self._tried or len(self._tried) >= candidates_max or self._is_tainted:
            return False
        if not all(map(self._space.allows, schedule)):
            return False  # for example, only agents are left of a partition, and they have no simulated links
        trial = self._run(schedule, finding.trial.seed)
        fails = finding.expectation in trial.failed
        # A reliable live failure must stay so, and so has to happen twice. A rare one gets a second chance.
        if self._is_live and fails == self._is_reliable and not self._is_tainted:
            trial = self._run(schedule, finding.trial.seed)
            fails = finding.expectation in trial.failed
        self._tried[schedule] = fails
        change = _describe_change(finding.trial.schedule, schedule)
        if fails:
            finding.trial, finding.repeats, finding.failures = trial, 0, 0
        otherwise = "is inconclusive" if trial.verdict == "unknown" else "does not fail"
        self._say(f"shrinking, {'still fails' if fails else otherwise} {change}")
        return fails


def _describe_change(before: Schedule, after: Schedule) -> str:
    if changed := [step for step in after if step not in before]:
        return f"with: {describe_step(changed[0])}"
    return f"without: {', '.join(str(step.fault) for step in before if step not in after)}"


def _verdict(trial: Trial) -> str:
    return "; ".join((trial.verdict, *trial.reasons[:1]))
