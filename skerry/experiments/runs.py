"""Run a scenario on the chosen backend and cluster, and fill its run directory."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import statistics
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from chaos.backends import live
from chaos.backends.netns.namespaces import check_requirements
from chaos.errors import FaultUnsupported, RunDirectoryError, TraceUnreadable
from chaos.history.formats import CLIENTS_FILE
from chaos.params import as_text, secrets_of, shown_values
from chaos.progress import Detail, as_details
from chaos.redaction import hide, hide_bytes, hiding, is_hiding
from chaos.report.pages.junit import write_run_junit
from chaos.report.pages.page import write_report
from chaos.report.pages.report import run_headlines
from chaos.scenario.driver_protocol import Driver
from chaos.scenario.interruption import Interrupted
from chaos.scenario.judging.check_command import apply_check
from chaos.scenario.live import ConvertedSystem
from chaos.scenario.live import run_scenario as run_live
from chaos.scenario.results import JUNIT_FILE, REPORT_FILE, SCENARIO_FILE, TRACE_DIRECTORY, RunResult, write_result
from chaos.scenario.runner import Progress
from chaos.scenario.schema import Scenario, parse_scenario, scenario_directory, scenario_text
from chaos.scenario.settings import check_settings
from chaos.scenario.writer import without_secret_defaults
from chaos.simulation.mutations import LIVE_ROLES, find_mutations
from chaos.simulation.scenarios import run_scenario
from chaos.system.waiting import announcing_wait
from chaos.trace.reader import read_trace
from chaos.verdict.claims import HARNESS, INTERRUPTED, Claim
from cluster.faults import loop_disk
from cluster.runtime.clock import SystemClock
from cluster.runtime.files import replace_file
from cluster.runtime.trees import remove_tree
from cluster.telemetry.trace import file_tracer
from skerry.dev import temporary
from skerry.dev.build import build_and_push, push_host_images, push_suite_images
from skerry.dev.control import DevCluster
from skerry.dev.detached import start_detached
from skerry.dev.push import find_registry, push
from skerry.errors import DevError, RunAborted, UsageError
from skerry.experiments import rootless
from skerry.experiments.outside import list_outside
from skerry.experiments.signals import INTERRUPTION, abortable

SLOW_REPORT_EVENTS = 100_000

Connect = Callable[[Path], Coroutine[Any, Any, live.Cluster]]
"""Connects to a running cluster, given the directory for a trace that has to be downloaded."""


class Overrides(Struct, frozen=True):
    """What the command line changes in a scenario."""

    params: Mapping[str, str] = field(default_factory=dict)
    settings: Mapping[str, str] = field(default_factory=dict)
    breaks: tuple[str, ...] = ()
    job_files: tuple[Path, ...] = ()


class Experiment(Struct, frozen=True):
    """A validated scenario with its overrides applied, and the text that it came from."""

    scenario: Scenario
    text: str
    home: Path
    """The directory of the scenario's file."""
    warnings: tuple[str, ...] = ()
    outside: tuple[str, ...] = ()
    """What it executes or reads outside the sandboxes. Show this to the user before the run."""

    @property
    def needs_own_cluster(self) -> bool:
        """Whether it changes how the cluster's processes are started."""
        return bool(self.scenario.settings or self.scenario.breaks or destructive_faults(self.scenario))


def destructive_faults(scenario: Scenario) -> list[str]:
    """Return the names of the scenario's faults that destroy the data of replicas."""
    return sorted({str(step.fault) for step in scenario.at if step.destroys_replica_data})


def _needs_loop_disks(scenario: Scenario) -> bool:
    """Return whether replicas must lose their unsynced writes. A wipe or a flipped bit works on any directory."""
    return any(step.destroys_replica_data and step.definition.needs == {"powered_off"} for step in scenario.at)


def check_replica_disks(scenario: Scenario) -> None:
    """Raise FaultUnsupported unless a temporary cluster on this machine can take the `destructive_faults`."""
    if not _needs_loop_disks(scenario):
        return
    refusal = "cannot cut the power of live replicas"
    if why := loop_disk.why_unavailable():
        simulate = "pass --backend sim, or " if "sim" in scenario.backends else ""
        raise FaultUnsupported(f"{refusal}: {why}", hint=f"{simulate}run it as root on a machine with loop devices")
    for tool in ("nsenter", "setpriv"):
        if shutil.which(tool) is None:
            raise FaultUnsupported(f"{refusal}: `{tool}` is not installed", hint="install the package util-linux")


@abortable()
def prepare(
    name_or_path: str, overrides: Overrides, backend: str, *, without_faults: bool = False, text: str = ""
) -> Experiment:
    """Load a scenario, apply the overrides and check that the backend can run the result.

    A `text` is the scenario of a test, and replaces that of the file.

    Raises:
        SkerryError: The scenario or an override is invalid, or the backend does not support it.
    """
    has_test = bool(text)
    text = text or scenario_text(name_or_path)
    scenario = parse_scenario(text, name_or_path, overrides.params, has_test=has_test)
    warnings: tuple[str, ...] = ()
    if without_faults:
        if any(step.is_admin and not step.search for step in scenario.at):
            warnings += ("the search leaves out each command and apply that lacks `search = true`",)
        scenario = replace(scenario, at=tuple(step for step in scenario.at if step.search))
    check_settings(overrides.settings, scenario.cluster.names, "--set")
    breaks = tuple(dict.fromkeys((*scenario.breaks, *overrides.breaks)))
    scenario = replace(scenario, settings={**scenario.settings, **overrides.settings}, breaks=breaks)
    if overrides.job_files:
        if not scenario.load.per_second:
            raise UsageError("--job changes the load, but the scenario has none", hint="add the file to system.files")
        load = replace(scenario.load, files=tuple(str(file.absolute()) for file in overrides.job_files), jobs=None)
        load.read_files()
        scenario = replace(scenario, load=load)
    scenario.check_backend(backend)
    if backend == "netns":
        check_requirements()
    for mutation in find_mutations(breaks):
        if backend != "sim" and mutation.role not in LIVE_ROLES:
            raise UsageError(f"the mutation {mutation.name} needs a simulated node", hint="pass --backend sim")
    home = scenario_directory(name_or_path)
    with hiding(secrets_of(scenario.params).values()):
        outside = tuple(list_outside(scenario, home, backend))
    return Experiment(scenario, without_secret_defaults(text, scenario.params), home, warnings, outside)


@contextlib.contextmanager
def hiding_secrets(scenario: Scenario) -> Iterator[None]:
    """Hide a scenario's secrets. Its check command still gets them, in the `private_history_file`."""
    secrets = secrets_of(scenario.params).values()
    with contextlib.ExitStack() as stack:
        history_file = None
        if secrets and scenario.expect.check is not None:
            history_file = stack.enter_context(temporary.private_directory("skerry-history-")) / CLIENTS_FILE
        stack.enter_context(hiding(secrets, history_file=history_file))
        yield


class Runner:
    """Run experiments on one backend.

    Args:
        backend: The backend's name.
        connect: Reaches a running cluster. Without it, each live run starts a temporary cluster.
        say: Called with each line of progress.
        images: What to push to each temporary cluster, or the names that were pushed to the running one.
        home: The directory of the running cluster, if it is a `skerry dev` cluster. Built images are pushed there.

    Attributes:
        driver: The test that drives the next run, if any.
        converted: The system of the next run, if it has been read already. `images` then has its builds too.
        defers_check: Whether to leave ``expect.check`` to a later call of `finish`.
        is_verbose: Whether to say each `Detail`, and to show the output of builds that succeed.
    """

    def __init__(
        self, backend: str, connect: Connect | None, say: Progress, images: Sequence[str] = (), home: Path | None = None
    ) -> None:
        self.driver: Driver | None = None
        self.converted: ConvertedSystem | None = None
        self.defers_check = False
        self.is_verbose = True
        self._home = home
        self.backend = backend
        self.images = images
        self._connect = connect
        self._print = say

    def _say(self, line: str) -> None:
        if self.is_verbose or not isinstance(line, Detail):
            self._print(hide(line))

    @property
    def reuses_cluster(self) -> bool:
        """Whether all runs share one cluster."""
        return self._connect is not None

    def run(
        self, experiment: Experiment, seed: int, directory: Path, *, no_report_for: Collection[str] = ()
    ) -> RunResult:
        """Run the experiment once, and write its trace, report and result to `directory`.

        `no_report_for` names verdicts that need no report. Writing one takes about as long as a simulated run.

        Under `deferring_signals`, an interrupted run returns a result too. After an error, the evidence so far gets a
        report before the error is raised.
        """
        with hiding_secrets(experiment.scenario):
            return self._run(experiment, seed, directory, no_report_for)

    def _run(self, experiment: Experiment, seed: int, directory: Path, no_report_for: Collection[str]) -> RunResult:
        scenario, traces = experiment.scenario, directory / TRACE_DIRECTORY
        copy = directory / SCENARIO_FILE
        if copy.exists() and copy.read_text(encoding="utf-8", errors="replace") != experiment.text:
            raise RunDirectoryError(f"{copy} would be overwritten", hint="pass another --out")
        try:
            result = self._execute(scenario, seed, directory)
        except (Interrupted, KeyboardInterrupt):
            if not INTERRUPTION.is_requested:  # signals are not deferred, so the caller expects the exception
                raise
            result = replace(_unjudged(scenario, f"{INTERRUPTED} before it began"), interrupted=True)
            # A report needs a trace, even one in which nothing happens.
            with contextlib.closing(file_tracer("client", traces, SystemClock(), incarnation="00000000")) as tracer:
                tracer.emit("note", text=INTERRUPTED)
        except Exception as error:
            if any(traces.glob("*.jsonl")):
                self.finish(experiment, _unjudged(scenario, _describe_failure(error)), seed, directory, ())
            raise
        return self.finish(experiment, result, seed, directory, no_report_for)

    def _execute(self, scenario: Scenario, seed: int, directory: Path) -> RunResult:
        traces = directory / TRACE_DIRECTORY
        if self.backend == "sim":
            return run_scenario(
                scenario, seed=seed, out=traces, evidence=directory, say=self._say, interruption=INTERRUPTION
            )
        if self._connect is None:
            return self._run_temporary(scenario, seed, directory)
        self._build(scenario, self._home)
        with temporary.private_directory("skerry-trace-") as downloads:
            return self._run_live(scenario, seed, self._connect(downloads), traces)

    def finish(
        self, experiment: Experiment, result: RunResult, seed: int, directory: Path, no_report_for: Collection[str]
    ) -> RunResult:
        """Apply the user's check, and write the report and the result. Call this under `hiding_secrets`."""
        scenario, traces = experiment.scenario, directory / TRACE_DIRECTORY
        result = replace(
            result, backend=self.backend, seed=seed, trace=str(traces), report=str(directory / REPORT_FILE)
        )
        # A run that never began leaves nothing to judge, and must not be accused of that.
        if scenario.expect.check is not None and result.started_s is not None and not self.defers_check:
            home = Path(scenario.expect.check_directory or experiment.home)
            result = asyncio.run(self._check(result, scenario.expect.check, home, directory))
        result = result.without_secrets()
        (directory / SCENARIO_FILE).write_text(experiment.text, encoding="utf-8")
        # The report may fail, and the kernel may kill this process for the memory of a large capture.
        write_result(directory, replace(result, report=""))
        try:
            if result.interrupted or result.verdict not in no_report_for:
                trace = read_trace(traces)
                if len(trace.events) > SLOW_REPORT_EVENTS:
                    self._say(f"writing the report on {len(trace.events):,} events")
                lines = run_headlines(trace, result, result.invariants)
                result = replace(result, summary={line.label: hide(line.text) for line in lines})
                write_report(trace, result, directory / REPORT_FILE)
            else:
                result = replace(result, report="")
        except (TraceUnreadable, OSError, MemoryError) as error:  # a large capture must not cost the verdict
            (directory / REPORT_FILE).unlink(missing_ok=True)
            why = error.message if isinstance(error, TraceUnreadable) else str(error) or "out of memory"
            self._say(f"no report was written: {why}")
            result = replace(result, report="")
        write_run_junit(result, directory / JUNIT_FILE)
        write_result(directory, result)
        return result

    async def _check(self, result: RunResult, command: str, home: Path, directory: Path) -> RunResult:
        with announcing_wait(self._say, "the check command"):
            return await apply_check(result, command, home, directory, INTERRUPTION)

    @abortable()
    def _build(self, scenario: Scenario, home: Path | None) -> None:
        """Build the system's images for each run, because they can depend on its parameters."""
        bundles = scenario.bundles().values()
        builds = dict.fromkeys(build for bundle in bundles for build in bundle.builds)
        built = build_and_push(list(builds), home, self._say, is_quiet=not self.is_verbose)
        jobs = [job for bundle in bundles for job in bundle.jobs] + scenario.load_with_updates.job_documents()
        push_host_images(jobs, [*built, *self.images], home, self._say)
        if scenario.suite is not None:
            push_suite_images(jobs, [*built, *self.images], home, self._say)

    def _run_live(
        self,
        scenario: Scenario,
        seed: int,
        connecting: Coroutine[Any, Any, live.Cluster],
        traces: Path,
        notes: Sequence[str] = (),
    ) -> RunResult:
        async def run() -> RunResult:
            return await run_live(
                scenario,
                await connecting,
                seed=seed,
                say=self._say,
                out=traces.parent,
                own_trace=traces,
                has_past=self.reuses_cluster,
                interruption=INTERRUPTION,
                driver=self.driver,
                notes=notes,
                converted=self.converted,
            )

        return asyncio.run(run())

    def _run_temporary(self, scenario: Scenario, seed: int, directory: Path) -> RunResult:
        """Run on a new cluster. Its data is removed afterwards, and its logs are kept in the run directory."""
        rootless.check(scenario, self.images, self.converted)
        check_replica_disks(scenario)  # the runs of a sweep or search can have other faults than the first
        home = temporary.new_home()
        needs_namespace = rootless.is_needed(scenario)
        self._say(f"starting a temporary cluster in {home}" + (", in a user namespace" if needs_namespace else ""))
        try:
            if not needs_namespace:
                return self._run_on_new_cluster(scenario, seed, directory, home)
            return rootless.run(
                lambda: self._run_on_new_cluster(scenario, seed, directory, home, is_rootless=True),
                clean_up=lambda: _remove_cluster(home, directory),
            )
        except (DevError, RunAborted) as error:
            if str(home) in error.hint:
                error.hint = f"see the logs in {directory / 'logs'}"
            raise

    def _builds_with_secret(self, scenario: Scenario) -> bool:
        if not is_hiding():
            return False
        bundles = (self.converted.bundles if self.converted else scenario.bundles()).values()
        return any(hide(word) != word for bundle in bundles for build in bundle.builds for word in build.arguments)

    def _run_on_new_cluster(
        self, scenario: Scenario, seed: int, directory: Path, home: Path, *, is_rootless: bool = False
    ) -> RunResult:
        options, notes = (rootless.SETTINGS, [rootless.NOTE]) if is_rootless else ((), [])
        arguments = ["--replicas", str(scenario.cluster.replicas), "--agents", str(scenario.cluster.agents), *options]
        if self._builds_with_secret(scenario):  # an image records its build arguments, and the cache outlives the run
            arguments.append("--set=images.shared_dir=")
        arguments += [f"--set={key}={as_text(value)}" for key, value in scenario.settings.items()]
        arguments += [f"--break={name}" for name in scenario.breaks]
        arguments += ["--no-ui", "--die-with", str(os.getpid()), *(["--netns"] if self.backend == "netns" else [])]
        if destructive_faults(scenario):
            arguments.append(f"--disposable={'loop' if _needs_loop_disks(scenario) else 'plain'}")
        with temporary.using(home, self._say):
            try:
                with abortable():
                    info = start_detached(home, [*arguments, "--temporary"], as_details(self._say))
                push_images(self.images, home, self._say)
                if self.converted is None:
                    self._build(scenario, home)
                return self._run_live(scenario, seed, dev_cluster(info)(home), directory / TRACE_DIRECTORY, notes)
            finally:
                _keep_logs(home, directory)


def _unjudged(scenario: Scenario, reason: str) -> RunResult:
    """Return the result of a run that ended without a verdict."""
    result = RunResult(
        scenario=scenario.name,
        verdict="unknown",
        reasons=(),
        invariants=(),
        sometimes={},
        metrics={},
        trace="",
        params=shown_values(scenario.params),
        settings=scenario.settings,
        breaks=scenario.breaks,
        has_system=scenario.system is not None,
    )
    return result.with_claims([Claim(HARNESS, "validity", "undecided", reason)])


def _describe_failure(error: Exception) -> str:
    while isinstance(error, ExceptionGroup):  # each task group adds a level
        error = error.exceptions[0]
    return f"Skerry could not finish the run: {type(error).__name__}: {error}"


def _keep_logs(home: Path, directory: Path) -> None:
    """Copy a temporary cluster's logs into the run directory. A log that cannot be copied must not cost the verdict."""
    for log in filter(Path.is_file, home.glob("logs/*")):
        with contextlib.suppress(OSError):
            (directory / "logs").mkdir(exist_ok=True)
            replace_file(directory / "logs" / log.name, hide_bytes(log.read_bytes()), log.stat().st_mode & 0o666)


def _remove_cluster(home: Path, directory: Path) -> None:
    """Remove what is left of a stopped temporary cluster, and keep its logs in the run directory."""
    try:
        _keep_logs(home, directory)
    finally:
        remove_tree(home.parent, ignore_errors=True)


@abortable()
def push_images(sources: Sequence[str], home: Path | None, say: Progress) -> list[str]:
    """Push images and return their names. Without `home`, they go to the cluster that the environment names."""
    names = []
    for source in sources:
        for pushed in push(find_registry(home), source):
            say(Detail(f"pushed {pushed.name} ({pushed.digest})"))
            names.append(pushed.name)
    return names


def dev_cluster(info: dict[str, Any]) -> Connect:
    """Return the `Connect` function of the `skerry dev` cluster with this ``dev.json``."""

    async def connect(_: Path) -> live.Cluster:
        return DevCluster(info)

    return connect


def spread(results: Sequence[RunResult]) -> dict[str, dict[str, float]]:
    """Return the minimum, median and maximum of each metric, over the complete runs that measured it."""
    spreads: dict[str, dict[str, float]] = {}
    for name in dict.fromkeys(name for result in results for name in result.metrics):
        measured = (result.metrics.get(name) for result in results if not result.why_cut_short)
        values = [value for value in measured if value is not None]
        if values:
            spreads[name] = {"min": min(values), "median": statistics.median(values), "max": max(values)}
    return spreads
