"""Run a search with real or simulated trials, and keep its directory up to date so that it can stop at any time."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shlex
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from chaos.errors import SearchInvalid
from chaos.faults.schedules import Schedule
from chaos.params import secrets_of
from chaos.scenario.results import REPORT_FILE, RunResult, prepare_run_directory
from chaos.scenario.runner import Progress
from chaos.scenario.schema import Scenario, parse_scenario
from chaos.scenario.writer import format_scenario
from chaos.search.engine import Search
from chaos.search.results import (
    BASE_FILE,
    LOCK_FILE,
    MINIMAL_FILE,
    STATE_FILE,
    TRIALS_FILE,
    SearchOptions,
    SearchState,
    Trial,
    read_state,
)
from chaos.search.space import Space
from chaos.system.suites.run import SUITE
from chaos.verdict.claims import HEALED
from cluster.runtime.files import replace_file
from cluster.runtime.trees import remove_tree
from skerry.experiments.runs import Experiment, Runner
from skerry.experiments.signals import INTERRUPTION

LOCK_ATTEMPTS: Final = 5
"""The dashboard takes the lock for an instant to see whether the search is running."""


class _OutOfTime(Exception):
    """The time limit has passed, so no further run starts."""


def base_scenario(experiment: Experiment, *, keep_majority: bool) -> Scenario:
    """Return the scenario to search, in a form that runs from any directory."""
    scenario, expect = experiment.scenario, experiment.scenario.expect
    # `sometimes` says what the scenario's own faults must reach.
    expect = replace(expect, sometimes=())
    if expect.check is not None:
        expect = replace(expect, check=f"cd {shlex.quote(str(experiment.home))} || exit 2\n{expect.check}")
    keep_majority = keep_majority or scenario.keep_majority
    return replace(scenario, expect=expect, keep_majority=keep_majority, lesson="", verdict="pass")


class SearchDirectory:
    """Start or resume the search in a directory.

    Args:
        directory: An empty directory, or that of an earlier search with the same `base` and `options`. Only
            ``options.trials`` may differ.
        base: The result of `base_scenario`.
        options: How to search.
        space: The schedules that the options allow.
        runner: Runs the trials.
        say: Called with each line of progress.

    Attributes:
        state: The result so far, also after `run` has raised.
    """

    def __init__(
        self, directory: Path, base: Scenario, options: SearchOptions, space: Space, runner: Runner, say: Progress
    ) -> None:
        self.state = SearchState(scenario=base.name, options=options)
        self._directory = directory
        self._base = base
        self._space = space
        self._runner = runner
        self._say = say
        self._recorded: deque[Trial] = deque()
        self._is_replaying = False
        self._deadline_s: float | None = None
        self._published: Trial | None = None

    def run(self, time_limit_s: float | None) -> None:
        """Search until the result is final, or until a run ends after the time limit.

        Raises:
            SearchInvalid: Another process is using the directory, or its record does not fit this search.
            SkerryError: A run could not be carried out.
            KeyboardInterrupt: On an interruption, once the current run has cleaned up and written its report.
        """
        search = Search(self.state, self._space, self._execute, self._progress)
        self._deadline_s = None if time_limit_s is None else time.monotonic() + time_limit_s
        with _locked(self._directory):
            self._load_record()
            try:
                search.run()
                self._is_replaying = False
            except _OutOfTime:
                self.state.notes.append("The search reached its time limit.")
            finally:
                self._publish()

    def _load_record(self) -> None:
        """Read the runs of an earlier search. Raise SearchInvalid unless they would lead to its saved state."""
        base = format_scenario(self._base).encode()
        self.state.digest = hashlib.sha256(base).hexdigest()
        self._recorded = deque(_read_trials(self._directory / TRIALS_FILE))
        self._is_replaying = bool(self._recorded)
        if (saved := read_state(self._directory)) is None:
            replace_file(self._directory / BASE_FILE, base)
        elif saved.digest != self.state.digest:
            raise SearchInvalid(
                f"{self._directory / BASE_FILE} was edited, or the search began with another --set or --param",
                hint="pass the options that its first line names, if any, or make it the scenario of a new search",
            )
        elif len(self._recorded) < saved.runs:
            raise SearchInvalid(f"{self._directory / TRIALS_FILE} lacks some runs", hint="start a new search")
        elif saved.finding is not None:
            self._published = saved.finding.trial

    def _progress(self, line: str) -> None:
        if not self._is_replaying:
            self._publish()
            self._say(line)

    def _execute(self, schedule: Schedule, seed: int) -> Trial:
        if self._recorded:
            trial = self._recorded.popleft()
            if (trial.schedule, trial.seed) != (schedule, seed):
                hint = "start a new search; this one was edited, or made by another version of Skerry"
                raise SearchInvalid(f"run {trial.number} in {self._directory} is not the expected one", hint=hint)
            return trial
        self._is_replaying = False
        self._publish()
        if self._deadline_s is not None and time.monotonic() >= self._deadline_s:
            raise _OutOfTime
        if INTERRUPTION.is_requested:
            raise KeyboardInterrupt
        directory = self._run_directory(self.state.runs)
        remove_tree(directory, ignore_errors=True)  # left by a run that was interrupted
        system = self._base.system
        if system is not None and self.state.phase == "baseline" and self._space.sync_points.kinds:
            system = replace(system, count_syncs=True)
        # Parsing the text ensures that a trial is exactly what `skerry chaos run` would make of the file.
        text = format_scenario(replace(self._base, at=schedule, seed=seed, system=system))
        scenario = parse_scenario(text, str(self._directory / BASE_FILE), secrets_of(self._base.params))
        experiment = Experiment(replace(scenario, settings=self._base.settings), text, self._directory)
        lacks_undecided = self.state.phase == "searching" and self.state.undecided_run is None
        discarded = ("pass",) if lacks_undecided else ("pass", "unknown")
        result = self._runner.run(experiment, seed, prepare_run_directory(directory), no_report_for=discarded)
        if result.interrupted:  # it is not recorded, so a resumed search repeats it
            self._say(f"the interrupted run ({result.verdict}) is in {directory} until the search is resumed")
            raise KeyboardInterrupt
        trial = self._trial(result, schedule)
        if trial.is_result:
            with (self._directory / TRIALS_FILE).open("ab") as file:
                file.write(msgspec.json.encode(trial) + b"\n")
        if trial.verdict in discarded and trial.began:
            remove_tree(directory)
        return trial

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
            injected=tuple(
                str(step.fault) for number, step in enumerate(schedule, 1) if f"f{number}" in result.injected
            ),
            test_commands=result.test_commands if is_complete else dict.fromkeys(result.test_commands, 0),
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
            minimal = replace(self._base, at=trial.schedule, seed=trial.seed, verdict="fail", lesson=lesson)
            heading = f"# Run it with: skerry chaos run {MINIMAL_FILE} --backend {self.state.options.backend}\n"
            replace_file(self._directory / MINIMAL_FILE, (heading + format_scenario(minimal)).encode())
            self._publish_report(trial.number)
            self._published = trial
        elif finding is None and self.state.undecided_run is not None and not (self._directory / REPORT_FILE).exists():
            self._publish_report(self.state.undecided_run)
        replace_file(self._directory / STATE_FILE, msgspec.json.format(msgspec.json.encode(self.state)) + b"\n")

    def _publish_report(self, number: int) -> None:
        (self._directory / REPORT_FILE).unlink(missing_ok=True)
        with contextlib.suppress(FileNotFoundError):  # the run could not write one, and said so
            report = self._run_directory(number) / REPORT_FILE
            replace_file(self._directory / REPORT_FILE, report.read_bytes(), report.stat().st_mode & 0o666)


def _read_trials(file: Path) -> list[Trial]:
    """Return the recorded runs. Remove an incomplete last line, which a killed search may have left."""
    if not file.exists():
        return []
    data = file.read_bytes()
    complete = data[: data.rfind(b"\n") + 1]
    try:
        trials = msgspec.json.Decoder(Trial).decode_lines(complete)
    except msgspec.MsgspecError as error:
        raise SearchInvalid(f"{file} is damaged: {error}", hint="start a new search") from None
    os.truncate(file, len(complete))
    return trials


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    with (directory / LOCK_FILE).open("ab") as lock:
        for _ in range(LOCK_ATTEMPTS):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(0.05)
        else:
            raise SearchInvalid(f"a search is already running in {directory}", hint="wait for it, or interrupt it")
        yield
