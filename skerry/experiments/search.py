"""Run a search with real or simulated trials, and keep its directory up to date so that it can stop at any time."""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections import Counter
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from msgspec.structs import replace

from chaos.errors import SearchInvalid
from chaos.faults.schedules import Schedule
from chaos.params import secrets_of
from chaos.scenario.results import REPORT_FILE, RunResult
from chaos.scenario.runner import Progress
from chaos.scenario.schema import Scenario, parse_scenario
from chaos.scenario.writer import format_scenario
from chaos.search.engine import Search
from chaos.search.results import (
    BASE_FILE,
    MINIMAL_FILE,
    STATE_FILE,
    STATE_FORMAT,
    TRIAL_FORMAT,
    TRIALS_FILE,
    SearchOptions,
    SearchState,
    Trial,
    read_state,
)
from chaos.search.space import DRAW_VERSION, Space
from chaos.system.suites.run import SUITE
from chaos.verdict.claims import ASSERTIONS, HEALED
from cluster.runtime.files import replace_file
from cluster.runtime.trees import remove_tree
from skerry.experiments.campaign.record import Record, open_record
from skerry.experiments.campaign.scenarios import PlannedRun, ScenarioRuns
from skerry.experiments.campaign.workers import Placement
from skerry.experiments.runs import Experiment, Runner
from skerry.experiments.signals import INTERRUPTION

_Key = tuple[Schedule, int, int]
"""A schedule, a seed, and how often the search has run the two before."""


class _OutOfTime(Exception):
    """The time limit has passed, so no further run starts."""


def base_scenario(experiment: Experiment, *, keep_majority: bool) -> Scenario:
    """Return the scenario to search, in a form that runs from any directory."""
    scenario, expect = experiment.scenario, experiment.scenario.expect
    # `sometimes` says what the scenario's own faults must reach.
    expect = replace(expect, sometimes=())
    if expect.check is not None:
        expect = replace(expect, check_directory=expect.check_directory or str(experiment.home))
    keep_majority = keep_majority or scenario.keep_majority
    return replace(scenario, expect=expect, keep_majority=keep_majority, lesson="", verdict="pass")


def check_resumable(saved: SearchState, directory: Path) -> None:
    """Raise SearchInvalid unless this version draws the schedules that the search has run."""
    if saved.draw_version != DRAW_VERSION:
        age = "an older" if saved.draw_version < DRAW_VERSION else "a newer"
        raise SearchInvalid(
            f"the search cannot be resumed, because it began with {age} version of Skerry that drew other schedules",
            hint=f"its results stay readable; start a new one with `skerry chaos search {directory / BASE_FILE}`",
        )


class SearchDirectory:
    """Start or resume the search in a directory.

    Args:
        directory: An empty directory, or that of an earlier search with the same `base` and `options`. Only
            ``options.trials`` may differ.
        base: The result of `base_scenario`.
        options: How to search.
        space: The schedules that the options allow.
        runner: Runs the trials.
        placement: Where it runs them.
        say: Called with each line of progress.

    Attributes:
        state: The result so far, also after `run` has raised.
    """

    _record: Record[Trial]

    def __init__(
        self,
        directory: Path,
        base: Scenario,
        options: SearchOptions,
        space: Space,
        runner: Runner,
        placement: Placement,
        say: Progress,
    ) -> None:
        self.state = SearchState(scenario=base.name, options=options)
        self._directory = directory
        self._base = base
        self._space = space
        self._runner = runner
        self._say = say
        experiment = Experiment(base, "", directory)
        self._runs: ScenarioRuns[_Key] = ScenarioRuns(runner, placement, [experiment], self._plan, directory, say)
        self._search = Search(self.state, space, self._execute, self._progress, self._runs.time_left)
        self._started: Counter[tuple[Schedule, int]] = Counter()
        self._is_replaying = False
        self._deadline_s: float | None = None
        self._published: Trial | None = None

    def run(self, time_limit_s: float | None) -> None:
        """Search until the result is final, or until the runs that began within the time limit have ended.

        Raises:
            SkerryError: The directory is in use, its record does not fit, or a run could not be carried out.
            KeyboardInterrupt: On an interruption, once the current run has cleaned up and written its report.
        """
        self._deadline_s = None if time_limit_s is None else time.monotonic() + time_limit_s
        with open_record(self._directory / TRIALS_FILE, TRIAL_FORMAT) as self._record, self._runs:
            self._check_record()
            try:
                self._runs.check_sources()
                self._search.run()
                self._is_replaying = False
            except _OutOfTime:
                self.state.notes.append("The search reached its time limit.")
            finally:
                self._publish()

    def _check_record(self) -> None:
        """Raise SearchInvalid unless the runs of an earlier search would lead to its saved state."""
        base = format_scenario(self._base).encode()
        self.state.digest = hashlib.sha256(base).hexdigest()
        self._is_replaying = bool(self._record.count)
        if (saved := read_state(self._directory)) is None:
            replace_file(self._directory / BASE_FILE, base)
        elif saved.digest != self.state.digest:
            raise SearchInvalid(
                f"{self._directory / BASE_FILE} was edited, or the search began with another --set or --param",
                hint="pass the options that its first line names, if any, or make it the scenario of a new search",
            )
        elif self._record.count < saved.runs:
            raise SearchInvalid(f"{self._directory / TRIALS_FILE} lacks some runs", hint="start a new search")
        elif saved.finding is not None:
            self._published = saved.finding.trial

    def _progress(self, line: str) -> None:
        if not self._is_replaying:
            self._publish()
            self._say(line)

    def _execute(self, schedule: Schedule, seed: int) -> Trial:
        if (trial := self._record.replay()) is not None:
            if (trial.schedule, trial.seed) != (schedule, seed):
                hint = "start a new search; this one was edited, or made by another version of Skerry"
                raise SearchInvalid(f"run {trial.number} in {self._directory} is not the expected one", hint=hint)
            return trial
        self._is_replaying = False
        self._publish()
        key, upcoming = (schedule, seed, self._started[schedule, seed]), self._upcoming()
        if self._deadline_s is not None and time.monotonic() >= self._deadline_s:
            # Those that have started still count. Failing ones end early, so they are often among them.
            if not self._runs.has_started(key):
                raise _OutOfTime
            upcoming = takewhile(self._runs.has_started, upcoming)
        if INTERRUPTION.is_requested:
            raise KeyboardInterrupt
        directory = self._run_directory(self.state.runs)
        remove_tree(directory, ignore_errors=True)  # left by a run that was interrupted
        self._started[schedule, seed] += 1
        result = self._runs.result(key, upcoming, directory)
        if result.interrupted:  # it is not recorded, so a resumed search repeats it
            self._say(f"the interrupted run ({result.verdict}) is in {directory} until the search is resumed")
            raise KeyboardInterrupt
        trial = self._trial(result, schedule)
        if trial.is_result:
            self._record.append(trial)
        if trial.verdict in self._discarded_verdicts and trial.began:
            remove_tree(directory)
        return trial

    def _upcoming(self) -> Iterator[_Key]:
        predicted: Counter[tuple[Schedule, int]] = Counter()
        for run in self._search.upcoming():
            yield *run, self._started[run] + predicted[run]
            predicted[run] += 1

    def _plan(self, key: _Key) -> PlannedRun:
        schedule, seed, _ = key
        scenario = self._scenario(schedule, seed)
        if scenario.system is not None and self.state.phase == "baseline" and self._space.sync_points.kinds:
            scenario = replace(scenario, system=replace(scenario.system, count_syncs=True))
        # Parsing the text ensures that a trial is exactly what `skerry chaos run` would make of the file.
        text = format_scenario(scenario)
        scenario = parse_scenario(text, str(self._directory / BASE_FILE), secrets_of(self._base.params))
        experiment = Experiment(replace(scenario, settings=self._base.settings), text, self._directory)
        return PlannedRun(experiment, seed, no_report_for=self._discarded_verdicts)

    def _scenario(self, schedule: Schedule, seed: int) -> Scenario:
        duration = self.state.finding.duration if self.state.finding else self._space.duration_of(schedule)
        return replace(self._base, at=schedule, seed=seed, duration=duration)

    @property
    def _discarded_verdicts(self) -> tuple[str, ...]:
        lacks_undecided = self.state.phase == "searching" and self.state.undecided_run is None
        return ("pass",) if lacks_undecided else ("pass", "unknown")

    def _trial(self, result: RunResult, schedule: Schedule) -> Trial:
        claims = [claim for claim in result.claims if not claim.waived]
        reached = {claim.name: claim.is_reached for claim in claims if claim.is_reached is not None}
        if not all(reached.values()):  # these are judged over the whole search
            result = result.with_claims([claim for claim in claims if claim.is_reached is not False])
        is_complete = any(claim.name == SUITE and claim.status == "held" for claim in result.claims)
        return Trial(
            number=self.state.runs,
            seed=result.seed,
            schedule=schedule,
            verdict=result.verdict,
            failed=result.failed,
            reasons=result.reasons,
            reached=reached,
            began=result.started_s is not None,
            injected=tuple(position for position in range(len(schedule)) if f"f{position + 1}" in result.injected),
            test_commands=result.test_commands if is_complete else dict.fromkeys(result.test_commands, 0),
            has_assertions=any(claim.name == ASSERTIONS for claim in result.claims),
            syncs=result.syncs,
            taints_cluster=self._runner.reuses_cluster
            and any(invariant.ok is False for invariant in result.invariants),
            unhealed=next((claim.summary for claim in result.claims if claim.name == HEALED), ""),
        )

    def _run_directory(self, number: int) -> Path:
        return self._directory / "runs" / f"{number:04}"

    def _publish(self) -> None:
        """Write the finding and then the state, unless the files on disk are still ahead of a resumed search."""
        if self._is_replaying:
            return
        finding = self.state.finding
        if finding is not None and finding.trial != self._published:
            trial = finding.trial
            lesson = f"A search found that these faults make {finding.expectation} fail."
            if not trial.schedule:
                lesson = f"{finding.expectation} fails without any fault."
            minimal = self._scenario(trial.schedule, trial.seed)
            minimal = replace(minimal, verdict="fail", lesson=lesson)
            heading = f"# Run it with: skerry chaos run {MINIMAL_FILE} --backend {self.state.options.backend}\n"
            replace_file(self._directory / MINIMAL_FILE, (heading + format_scenario(minimal)).encode())
            self._publish_report(trial.number)
            self._published = trial
        elif finding is None and self.state.undecided_run is not None and not (self._directory / REPORT_FILE).exists():
            self._publish_report(self.state.undecided_run)
        replace_file(self._directory / STATE_FILE, STATE_FORMAT.encode_indented(self.state))

    def _publish_report(self, number: int) -> None:
        (self._directory / REPORT_FILE).unlink(missing_ok=True)
        with contextlib.suppress(FileNotFoundError):  # the run could not write one, and said so
            report = self._run_directory(number) / REPORT_FILE
            replace_file(self._directory / REPORT_FILE, report.read_bytes(), report.stat().st_mode & 0o666)
