"""The state of a search, and the directory that stores it.

```
runs/20260102T030405-availability-search/
    search.json     the `SearchState`, replaced after every run
    base.toml       the scenario with its overrides applied, and without faults
    trials.jsonl    one `Trial` for each run, from which the search is resumed; locked while it runs
    minimal.toml    the smallest failing scenario so far
    report.html     its report or, without a failure, that of the first inconclusive trial
    runs/NNNN/      the run directories of the runs that failed, and of that trial
```
"""

from __future__ import annotations

import fcntl
from collections import Counter
from pathlib import Path
from typing import Final, Literal

from msgspec import Struct, field

from chaos.errors import ScenarioInvalid
from chaos.faults.admin import shorten
from chaos.faults.schedules import Schedule, in_order
from chaos.faults.steps import Step
from chaos.scenario.results import RESULT_BYTES_MAX
from chaos.search.old_formats import upgrade_state, upgrade_trial
from chaos.search.space import DRAW_VERSION, Limits
from chaos.trace.sentence import pluralise
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.serialization.stored import StoredFormat

STATE_FILE: Final = "search.json"
BASE_FILE: Final = "base.toml"
TRIALS_FILE: Final = "trials.jsonl"
MINIMAL_FILE: Final = "minimal.toml"
UNREACHED_SHOWN: Final = 20
PARTS: Final = 10
"""Coverage is counted for each tenth of the run, and of its syncs."""

Phase = Literal["baseline", "searching", "confirming", "shrinking", "repeating", "done"]
Outcome = Literal["found", "fails-without-faults", "nothing-found", "inconclusive"]


class SearchOptions(Struct, frozen=True, kw_only=True):
    """How a search runs.

    Attributes:
        trials: The most schedules to try. The runs that confirm and shrink a failure do not count.
        repeats: How often a live failure is repeated, before and after shrinking.
        images: What to push to the cluster.
    """

    backend: str
    seed: int = 0
    limits: Limits = field(default_factory=Limits)
    trials: int = 100
    repeats: int = 3
    images: tuple[str, ...] = ()


class Trial(Struct, frozen=True, kw_only=True):
    """One run of a schedule. `verdict`, `failed` and `reasons` are as in `RunResult`.

    Attributes:
        number: Its position among all runs of the search, from 0.
        began: The cluster was healthy and the load started.
        injected: The positions in `schedule` of the faults that began.
        test_commands: As in `RunResult`, but all zero if the suite's checks did not finish.
        taints_cluster: It violated an invariant on a cluster that later runs share, whose state may be damaged.
        unhealed: Describes a fault that may still be in place.
        reached: `Claim.is_reached` by name. A claim that was not reached does not count in `verdict`.
        has_assertions: Whether the system reported any.
        syncs: See `RunResult.syncs`. Only the run without faults counts them.
    """

    number: int
    seed: int
    schedule: Schedule
    verdict: str
    failed: tuple[str, ...] = ()
    reasons: tuple[str, ...] = ()
    began: bool = True
    injected: tuple[int, ...] = ()
    test_commands: dict[str, int] = {}
    taints_cluster: bool = False
    unhealed: str = ""
    reached: dict[str, bool] = {}
    has_assertions: bool = False
    syncs: dict[str, int] = {}

    @property
    def injected_steps(self) -> list[Step]:
        """The faults that began."""
        return [step for position, step in enumerate(self.schedule) if position in self.injected]

    @property
    def is_result(self) -> bool:
        """Whether it says something about its schedule. Other runs are not recorded, so that they can be retried."""
        return not self.unhealed and (self.began or bool(self.failed))


class Finding(Struct, kw_only=True):
    """A failing schedule.

    Attributes:
        expectation: The name of what failed. Shrinking keeps this the same.
        trial: A failed run of the smallest schedule so far.
        original_faults: The number of faults before shrinking.
        duration: That of the run that first failed. Shrinking keeps it, or a fault could seem to cause a failure
            that only needs time.
        repeats: How often that schedule was run again after it had been chosen.
        failures: How many of those runs failed in the same way.
    """

    expectation: str
    trial: Trial
    original_faults: int
    duration: str = ""
    repeats: int = 0
    failures: int = 0


class SearchState(Struct, kw_only=True):
    """The progress and the result of a search.

    Attributes:
        digest: A hash of ``base.toml``, which the recorded runs depend on.
        draw_version: The `DRAW_VERSION` with which it began.
        phase: What it is doing or, after an interruption or its time limit, what it would do next.
        trials: The number of schedules tried.
        passed: How many of them met every expectation.
        unchecked: How many trials were inconclusive for each reason.
        undecided_run: The number of the first inconclusive trial's run, whose report is kept.
        injected: How many faults of each kind the trials injected.
        test_commands: How often the trials ran each command of a suite.
        omitted: How many faults of their schedules did not begin.
        runs: The number of all runs, including those that confirm and shrink.
        notes: Remarks on the result.
        reached: For each claim that some run must reach, whether any did.
        window_ms: The scenario's duration, in which the faults start.
        syncs_max: The most syncs that a target made in that time without faults.
        faults_by_time: For each tenth of `window_ms`, how many timed faults of conclusive trials began in it.
        faults_by_sync: The same for the faults at a sync, by tenth of their target's syncs.
    """

    scenario: str
    options: SearchOptions
    digest: str = ""
    draw_version: int = DRAW_VERSION
    phase: Phase = "baseline"
    trials: int = 0
    passed: int = 0
    unchecked: dict[str, int] = {}
    undecided_run: int | None = None
    injected: dict[str, int] = {}
    test_commands: dict[str, int] = {}
    omitted: int = 0
    runs: int = 0
    finding: Finding | None = None
    notes: list[str] = []
    reached: dict[str, bool] = {}
    window_ms: int = 0
    syncs_max: int = 0
    faults_by_time: list[int] = field(default_factory=lambda: [0] * PARTS)
    faults_by_sync: list[int] = field(default_factory=lambda: [0] * PARTS)

    @property
    def unreached(self) -> list[str]:
        """The claims that some run must reach, and none has."""
        return [name for name, is_reached in self.reached.items() if not is_reached]

    @property
    def outcome(self) -> Outcome:
        """The result so far."""
        if self.finding is not None:
            return "found" if self.finding.trial.schedule else "fails-without-faults"
        if not all(self.test_commands.values()):
            return "inconclusive"
        return "nothing-found" if 2 * self.passed > self.trials and not self.unreached else "inconclusive"


STATE_FORMAT: Final = StoredFormat(SearchState, 1, upgrade_state)
TRIAL_FORMAT: Final = StoredFormat(Trial, 1, upgrade_trial)


def describe_step(step: Step) -> str:
    """Describe a step in one line, such as ``at 1s for 2s: isolate target=leader``."""
    values = {name: " | ".join(value) if isinstance(value, tuple) else value for name, value in step.parameters.items()}
    values |= {name: repr(shorten(str(values[name]))) for name in ("run", "undo") if name in values}
    duration = f" for {step.for_}" if step.for_ else ""
    start = f"{step.on} {step.count or 1} after {step.t}" if step.on else step.t
    return " ".join([f"at {start}{duration}: {step.fault}", *(f"{name}={value}" for name, value in values.items())])


def summarize(state: SearchState) -> list[str]:
    """Describe the result so far, for the terminal and the dashboard. The first line is the headline."""
    finding = state.finding
    if finding is None:
        return [*_describe_trials(state), *state.notes]
    trial = finding.trial
    if not trial.schedule:
        advice = "Fix the system or the expectation first. Until then a search cannot tell what faults add."
        return [f"{finding.expectation} fails without any fault", *trial.reasons[:1], advice, *state.notes]
    count = len(trial.schedule)
    shrunk = "" if count == finding.original_faults else f", shrunk from {finding.original_faults}"
    lines = [f"{finding.expectation} fails with {count} fault{'s' * (count != 1)} (trial {state.trials}{shrunk})"]
    lines += [*map(describe_step, in_order(trial.schedule)), *trial.reasons[:3]]
    if finding.repeats:
        lines.append(f"It failed again in {finding.failures} of {finding.repeats} repeats.")
    elif state.options.backend != "sim":
        lines.append("It has not been repeated, so its failure rate is unknown.")
    if state.phase != "done":
        lines.append("The search has not finished, so a smaller schedule may also fail.")
    return [*lines, *state.notes]


def _describe_trials(state: SearchState) -> list[str]:
    unchecked = state.trials - state.passed
    counts = f"{state.passed} passed, {unchecked} inconclusive"
    trials = f"{state.trials} trial{'s' * (state.trials != 1)}"
    if not state.trials:
        lines = ["no trial has finished"]
    elif not state.passed:
        lines = [f"no schedule could be checked in {trials}"]
    elif state.unreached:
        lines = [
            f"no failure in {trials} ({counts}), but no run satisfied {pluralise(len(state.unreached), 'assertion')}"
        ]
        lines += [f"Never satisfied: {name}" for name in state.unreached[:UNREACHED_SHOWN]]
    elif state.outcome == "inconclusive":
        lines = [f"too few schedules could be checked in {trials} ({counts})"]
    else:
        lines = [f"no failure in {trials} ({counts})"]
    if state.injected:
        kinds = ", ".join(f"{kind} {count}" for kind, count in Counter(state.injected).most_common())
        lines.append(f"Faults injected ({sum(state.injected.values())}): {kinds}.")
    if state.passed and state.window_ms:  # 0.3.0 did not count the coverage
        lines += _describe_coverage(state)
    if unused := [command for command, count in state.test_commands.items() if not count]:
        lines.append(f"Test commands that no complete trial ran: {', '.join(unused)}. Raise --trials.")
    if state.omitted:
        lines.append(f"Faults not injected ({state.omitted}): a majority was kept, or no target or sync was found.")
    lines += [f"Inconclusive ({count}): {reason}" for reason, count in Counter(state.unchecked).most_common(3)]
    if state.undecided_run is not None:
        lines.append("The report shows the first inconclusive trial.")
    if state.passed:
        lines.append("This does not show that the system is safe. Other schedules, or longer ones, may still fail.")
    return lines


def _describe_coverage(state: SearchState) -> list[str]:
    by_time, by_sync = (" ".join(map(str, counts)) for counts in (state.faults_by_time, state.faults_by_sync))
    lines = [f"Faults checked in each tenth of the {state.window_ms / 1000:g} s: {by_time}."]
    if state.syncs_max:
        lines.append(f"Faults checked at each tenth of a member's syncs (up to {state.syncs_max:,}): {by_sync}.")
    return lines


def read_state(directory: Path) -> SearchState | None:
    """Return the state in a search's directory, or None if it has no readable one. Raises FormatTooNew."""
    try:
        with (directory / STATE_FILE).open("rb") as file:
            state = STATE_FORMAT.decode(file.read(RESULT_BYTES_MAX), file.name)
        in_order(state.finding.trial.schedule if state.finding else ())  # raises if a time is malformed
    except (OSError, ScenarioInvalid, *DECODE_ERRORS):
        return None
    return state


def is_running(directory: Path) -> bool:
    """Return whether a process is running the search. Its state cannot tell, because it may have been killed."""
    try:
        with (directory / TRIALS_FILE).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
