"""Scenario files and run directories: list them, save a scenario, and run or search one.

Runs and reports are produced by child processes. Checking a trace takes seconds of CPU time, which would otherwise
stall the dashboard and distort the latencies of its load.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from chaos.backends.protocols import Backend
from chaos.errors import ScenarioInvalid
from chaos.faults.parameters import parse_seconds
from chaos.params import Value, secrets_of, values_of, variable_of
from chaos.scenario.results import REPORT_FILE, RESULT_FILE, RunResult, list_runs, new_run_directory, read_result
from chaos.scenario.schema import FILE_BYTES_MAX, ClusterSize, parse_scenario
from chaos.search.results import (
    MINIMAL_FILE,
    STATE_FILE,
    Outcome,
    Phase,
    SearchState,
    is_running,
    read_state,
    summarize,
)
from cluster.errors import FormatTooNew, SkerryError
from cluster.runtime.links import check_output
from cluster.runtime.trees import remove_tree
from skerry.errors import DashboardConflict, DashboardError, DashboardNotFound

SAVED = "scenarios"
"""The directory of saved scenarios, below the directory of runs."""
SAVED_MAX = 200
SEARCHES_MAX = 50
LINES_KEPT = 200
LINE_LENGTH_MAX = 1000
STOP_S = 60.0
REPORT_S = 280.0

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._=+-]{0,199}")


class ScenarioSummary(Struct, frozen=True, kw_only=True):
    """A scenario file. `not_simulated` and `not_live` say why the simulator or this cluster cannot run it, if so."""

    name: str
    saved: bool
    text: str
    lesson: str
    duration: str
    seed: int
    params: dict[str, Value]
    faults: list[str]
    cluster: ClusterSize
    backends: list[str]
    not_simulated: str
    not_live: str


class ScenarioList(Struct, frozen=True):
    """The valid scenarios, an error for each other file, and the directory of the saved ones."""

    scenarios: list[ScenarioSummary]
    errors: list[str]
    directory: str


class ResultSummary(Struct, frozen=True, kw_only=True):
    """The directory of a run or search, last updated at the Unix time `time_s`. The server signs `report_url`."""

    id: str
    directory: str
    time_s: float
    scenario: str
    backend: str
    has_report: bool
    report_url: str | None = None


class RunSummary(ResultSummary, frozen=True, kw_only=True):
    """The part of a `RunResult` that is shown outside its report."""

    verdict: str
    reasons: tuple[str, ...]
    metrics: dict[str, int | None]


class SearchSummary(ResultSummary, frozen=True, kw_only=True):
    """A `SearchState`. `finding` is the number of the smallest failing trial, and `minimal` is its scenario file."""

    running: bool
    phase: Phase
    outcome: Outcome
    trials: int
    trials_max: int
    passed: int
    runs: int
    summary: list[str]
    finding: int | None
    minimal: str | None = None


class RunProgress(Struct, frozen=True, kw_only=True):
    """A run or search that the dashboard has started.

    Attributes:
        search: The ID of the search, if it is one.
        id: The ID of the run, once it has a result.
        outcome: Once it has ended: a run's verdict, a search's outcome, ``cancelled`` or ``error``.
    """

    scenario: str
    backend: str
    duration_s: float
    search: str | None
    id: str | None = None
    outcome: str = "error"
    running: bool = True
    elapsed_s: float = 0.0
    lines: tuple[str, ...] = ()


def _child_of(directory: Path, name: str) -> Path:
    """Return an existing entry of `directory`. Raise DashboardNotFound for other names and for symbolic links."""
    if not _NAME.fullmatch(name) or (directory / name).is_symlink() or not (directory / name).exists():
        raise DashboardNotFound(f"there is no {name[:80]!r} in {directory}")
    return directory / name


class Library:
    """The built-in scenarios, and the saved scenarios and runs in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def _folder(self, saved: bool) -> Path:
        return self.directory / SAVED if saved else Path(str(resources.files("chaos.scenario") / "builtin"))

    def scenario_file(self, name: str, *, saved: bool) -> Path:
        """Return the file of a built-in or saved scenario. Raise DashboardNotFound if there is none."""
        return _child_of(self._folder(saved), f"{name}.toml")

    def scenarios(self, backend: Backend) -> ScenarioList:
        """Describe all scenarios, saved ones first, and whether `backend` can run them. Report the invalid files."""
        found, errors = [], []
        for saved in (True, False):
            for file in sorted(self._folder(saved).glob("*.toml"), key=lambda file: file.stem)[:SAVED_MAX]:
                try:
                    found.append(_describe(self.scenario_file(file.stem, saved=saved), backend, saved=saved))
                except (SkerryError, OSError) as error:
                    errors.append(str(error))
        return ScenarioList(found, errors, str(self._folder(saved=True)))

    def save(self, name: str, text: str) -> Path:
        """Validate a scenario, given without its name, and save it. An existing file is never replaced."""
        if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", name):
            raise ScenarioInvalid(f"{name!r} is not a valid name", hint="use lowercase letters, digits and hyphens")
        text = f"name = {json.dumps(name)}\n{text}".replace("\r\n", "\n")
        folder = self._folder(saved=True)
        parse_scenario(text, str(folder / f"{name}.toml"), confined=True)
        check_output(folder, depth=0)
        folder.mkdir(parents=True, exist_ok=True)
        if len(list(folder.iterdir())) >= SAVED_MAX:
            raise DashboardConflict(f"{folder} has {SAVED_MAX} scenarios", hint="remove some of them")
        try:
            with (folder / f"{name}.toml").open("x", encoding="utf-8") as file:
                file.write(text)
        except FileExistsError:
            raise DashboardConflict(f"the scenario {name} already exists", hint="choose another name") from None
        return folder / f"{name}.toml"

    def runs(self) -> list[RunSummary]:
        """Describe the latest runs, newest first."""
        return [_describe_run(directory, result) for directory, result in list_runs(self.directory)]

    def run(self, id: str) -> RunSummary:
        """Describe one run. Raise DashboardNotFound if there is none."""
        directory = _child_of(self.directory, id)
        if (result := read_result(directory)) is None:
            raise DashboardNotFound(f"the run {id} has no result")
        return _describe_run(directory, result)

    def searches(self) -> list[SearchSummary]:
        """Describe the latest searches, newest first, including those that were started on the command line."""
        directories = sorted((file.parent for file in self.directory.glob(f"*/{STATE_FILE}")), reverse=True)
        found = []
        for directory in directories[:SEARCHES_MAX]:
            with contextlib.suppress(FormatTooNew):  # one such search must not hide the others
                if (state := read_state(directory)) is not None:
                    found.append(_describe_search(directory, state))
        return found

    def search(self, id: str) -> SearchSummary:
        """Describe one search, with the text of its smallest failing scenario. Raise DashboardNotFound."""
        directory = _child_of(self.directory, id)
        if (state := read_state(directory)) is None:
            raise DashboardNotFound(f"{id} is not a search")
        minimal = _read(_child_of(directory, MINIMAL_FILE)) if state.finding else None
        return replace(_describe_search(directory, state), minimal=minimal)

    def report(self, id: str) -> Path:
        """Return the report of a run, or of a search's finding. Raise DashboardNotFound if there is none."""
        return _child_of(_child_of(self.directory, id), REPORT_FILE)

    async def record(self, trace: Path, run: str, since_s: float, until_s: float) -> str:
        """Save a trace between two Unix times as a new run, check it and write its report. Return the run's ID."""
        directory = new_run_directory(self.directory, "dashboard")
        process = await _spawn("skerry.dashboard.record", str(trace), str(directory), run, str(since_s), str(until_s))
        try:
            async with asyncio.timeout(REPORT_S):
                _, output = await process.communicate()
        except TimeoutError:
            output = f"it took more than {REPORT_S:g} s".encode()
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        if process.returncode:
            await asyncio.to_thread(remove_tree, directory, ignore_errors=True)
            reason = output.decode(errors="replace").strip().rpartition("\n")[2][:LINE_LENGTH_MAX]
            raise DashboardError(f"the report could not be written: {reason}")
        return directory.name


def _read(file: Path) -> str:
    with file.open("rb") as stream:
        return stream.read(FILE_BYTES_MAX + 1).decode(errors="replace")


def _describe(file: Path, backend: Backend, *, saved: bool) -> ScenarioSummary:
    text = _read(file)
    scenario = parse_scenario(text, str(file), confined=True)
    has_real_programs = bool(scenario.system) or any(step.needs_real_workloads for step in scenario.at)
    refused = (step for step in scenario.at if backend.name not in step.backends or step.destroys_replica_data)
    unsupported = list(dict.fromkeys(str(step.fault) for step in refused))
    unsupported += ["changed settings"] * bool(scenario.settings) + ["deliberate bugs"] * bool(scenario.breaks)
    if scenario.load.http and backend.gateway is None:
        unsupported.append("HTTP load, because it has no gateway")
    if has_real_programs and backend.workloads is None:
        unsupported.append(f"faults on workloads: {backend.workloads_unavailable}")
    real = "real programs" if has_real_programs else "HTTP load" if scenario.load.http else ""
    secrets = secrets_of(scenario.params)
    return ScenarioSummary(
        name=file.stem,
        saved=saved,
        text=text,
        lesson=scenario.lesson,
        duration=scenario.duration,
        seed=scenario.seed,
        params={name: "" if name in secrets else value for name, value in values_of(scenario.params).items()},
        faults=list(dict.fromkeys(step.fault for step in scenario.at if step.fault)),
        cluster=scenario.cluster,
        backends=scenario.backends,
        not_simulated=f"The simulator does not support {real}." if real else "",
        not_live=f"This cluster does not support {', '.join(unsupported)}." if unsupported else "",
    )


def _describe_run(directory: Path, result: RunResult) -> RunSummary:
    return RunSummary(
        id=directory.name,
        directory=str(directory),
        time_s=(directory / RESULT_FILE).stat().st_mtime,
        scenario=result.scenario,
        backend=result.backend,
        verdict=result.verdict,
        reasons=result.reasons,
        metrics=result.metrics,
        has_report=(directory / REPORT_FILE).is_file(),
    )


def _describe_search(directory: Path, state: SearchState) -> SearchSummary:
    return SearchSummary(
        id=directory.name,
        directory=str(directory),
        time_s=(directory / STATE_FILE).stat().st_mtime,
        scenario=state.scenario,
        phase=state.phase,
        outcome=state.outcome,
        trials=state.trials,
        passed=state.passed,
        runs=state.runs,
        running=is_running(directory),
        backend=state.options.backend,
        trials_max=state.options.trials,
        summary=summarize(state),
        finding=state.finding.trial.number if state.finding else None,
        has_report=(directory / REPORT_FILE).is_file(),
    )


async def _spawn(module: str, *arguments: str, environment: Mapping[str, str] = {}) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        module,
        *arguments,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        env={**os.environ, **environment},
        start_new_session=True,
    )


class SearchRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """The options of `skerry chaos search` that the dashboard offers."""

    trials: Annotated[int, Meta(ge=1, le=10_000)]
    max_faults: Annotated[int, Meta(ge=1, le=32)]
    keep_majority: bool = False


class ScenarioRunner:
    """Run one scenario at a time with `skerry chaos run` or `skerry chaos search`, and keep its progress.

    Args:
        library: Has the scenarios, and receives the runs.
        environment: The variables with which the command finds the cluster.
    """

    def __init__(self, library: Library, environment: Mapping[str, str]) -> None:
        self._library = library
        self._environment = environment
        self._current: RunProgress | None = None
        self._lines: deque[str] = deque(maxlen=LINES_KEPT)
        self._started_s = 0.0
        self._cancelled = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def running(self) -> bool:
        """Whether a scenario is running."""
        return self._task is not None and not self._task.done()

    @property
    def live(self) -> str:
        """The name of the scenario that is running on the live cluster, or ""."""
        return self._current.scenario if self.running and self._current and self._current.backend != "sim" else ""

    def describe(self) -> RunProgress | None:
        """Return the progress or the outcome of the latest run."""
        if self._current is None:
            return None
        elapsed_s = time.monotonic() - self._started_s
        return replace(self._current, running=self.running, elapsed_s=elapsed_s, lines=tuple(self._lines))

    def start(
        self, file: Path, backend: str, seed: int | None, params: Mapping[str, str], search: SearchRequest | None = None
    ) -> None:
        """Start a run or a search. Raise a SkerryError if another is running, or this one is invalid or unsupported."""
        if self.running:
            raise DashboardConflict("another scenario is running", hint="wait for it, or cancel it")
        scenario = parse_scenario(_read(file), str(file), params, confined=True)
        (replace(scenario, at=()) if search else scenario).check_backend(backend)
        seed = scenario.seed if seed is None else seed
        directory = new_run_directory(
            self._library.directory, f"{scenario.name}-{'search' if search else f'seed{seed}'}"
        )
        arguments = [
            "search" if search else "run",
            str(file),
            f"--backend={backend}",
            f"--seed={seed}",
            f"--out={directory}",
        ]
        # Every user of the machine can read a command line.
        arguments += [f"--param={name}" if value else f"--param={name}=" for name, value in params.items()]
        environment = {variable_of(name): value for name, value in params.items()}
        if backend != "sim":
            environment.update(self._environment)
        if search is not None:
            arguments += [f"--trials={search.trials}", f"--max-faults={search.max_faults}"]
            arguments += ["--keep-majority"] * search.keep_majority
            arguments.append("--workers=1")  # the dashboard's cluster is often on the same machine, and needs CPU
        else:
            arguments.append("--verbose")  # the page shows each step
        duration_s = parse_seconds(scenario.duration, "duration")
        search_id = directory.name if search else None
        self._current = RunProgress(scenario=scenario.name, backend=backend, duration_s=duration_s, search=search_id)
        self._lines.clear()
        self._started_s, self._cancelled = time.monotonic(), asyncio.Event()
        self._task = asyncio.create_task(self._run(arguments, environment, directory, self._current))

    async def _run(
        self, arguments: Sequence[str], environment: Mapping[str, str], directory: Path, current: RunProgress
    ) -> None:
        process = await _spawn("skerry", "chaos", *arguments, environment=environment)
        stopping = asyncio.create_task(self._stop_when_cancelled(process))
        assert process.stderr is not None, "it is a pipe"
        while not process.stderr.at_eof():
            with contextlib.suppress(ValueError):  # an oversized line is dropped
                if line := (await process.stderr.readline()).decode(errors="replace").rstrip():
                    self._lines.append(line[:LINE_LENGTH_MAX])
        await process.wait()
        stopping.cancel()
        if (result := read_result(directory)) is not None:
            outcome = "cancelled" if result.interrupted and result.verdict != "fail" else result.verdict
            self._current = replace(current, outcome=outcome, id=directory.name)
            self._lines.extend(reason[:LINE_LENGTH_MAX] for reason in result.reasons)
        elif self._cancelled.is_set():
            self._current = replace(current, outcome="cancelled")
        elif (state := read_state(directory)) is not None and state.phase == "done":
            self._current = replace(current, outcome=state.outcome)

    async def _stop_when_cancelled(self, process: asyncio.subprocess.Process) -> None:
        await self._cancelled.wait()
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
            await asyncio.sleep(STOP_S)
            process.kill()

    def cancel(self) -> None:
        """Interrupt the run. It heals its faults before it exits."""
        self._cancelled.set()

    async def close(self) -> None:
        """Interrupt the run and wait for it."""
        self.cancel()
        if self._task is not None:
            await self._task
