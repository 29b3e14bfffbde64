"""The runs of a scenario as trials: those of a search, a sweep or ``--runs``."""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import os
import secrets
import shutil
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Generic, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from agents.sandboxer.drivers.process import DEFAULT_PATH
from chaos.params import secrets_of
from chaos.redaction import hiding, private_history_file
from chaos.scenario.live import ConvertedSystem, new_run_id
from chaos.scenario.results import RESULT_FORMAT, RunResult, prepare_run_directory, write_result
from chaos.scenario.runner import Progress, no_progress
from chaos.scenario.writer import format_scenario
from chaos.verdict.claims import CHECK, Claim
from cluster.runtime.trees import remove_tree
from scheduler.jobspec.resolve import resolve_object
from skerry.dev.build import containers_of, export_images
from skerry.dev.temporary import private_directory
from skerry.errors import RunAborted
from skerry.experiments.campaign.files import OMITTED_FILE, under
from skerry.experiments.campaign.pool import Pace, TrialPool
from skerry.experiments.campaign.processes import Stopped
from skerry.experiments.campaign.record import check_not_started, open_campaign
from skerry.experiments.campaign.sources import check_sources, map_files, named_paths
from skerry.experiments.campaign.workers import Placement
from skerry.experiments.runs import Experiment, Runner, hiding_secrets
from skerry.experiments.signals import INTERRUPTION, abortable, deferring_signals

UNFINISHED_DIRECTORY: Final = "unfinished-trials"
STOP_S_MAX: Final = 600
"""Each step of a clean-up has a deadline, but a simulated process in an endless loop never gets there."""

Key = TypeVar("Key", bound=Hashable)


class PlannedRun(Struct, frozen=True):
    """The arguments of `Runner.run`, apart from the directory.

    Attributes:
        variant: The position of the campaign's experiment from which `experiment` differs at most in its timeline.
    """

    experiment: Experiment
    seed: int
    no_report_for: tuple[str, ...] = ()
    variant: int = 0


class RunTask(Struct, frozen=True):
    """Implements `Task` for a simulated run, or one on a cluster of its own. `images` are archives or layouts."""

    planned: PlannedRun
    backend: str
    converted: ConvertedSystem
    images: tuple[str, ...]
    directory: Path
    defers_check: bool = False

    needs_other_hash_seed = False

    def run(self) -> RunResult:
        """See `Task`."""
        planned, result = self.planned, None
        runner = Runner(self.backend, None, no_progress, self.images)
        runner.converted, runner.defers_check = self.converted, self.defers_check
        exit_if_stuck = partial(faulthandler.dump_traceback_later, STOP_S_MAX, exit=True, file=2)
        try:
            with deferring_signals(), INTERRUPTION.calling(exit_if_stuck), _taking_turns(self.converted):
                directory = prepare_run_directory(self.directory)
                result = runner.run(planned.experiment, planned.seed, directory, no_report_for=planned.no_report_for)
        except KeyboardInterrupt:
            raise Stopped(result) from None
        return result

    def run_under(self, root: Path) -> RunResult | UncheckedRun:
        """See `Task`. A run that has passed returns only its result."""

        def relocate(path: str) -> str:
            return str(under(root, path))

        experiment, directory = self.planned.experiment, under(root, self.directory)
        has_check = experiment.scenario.expect.check is not None
        planned = replace(
            self.planned,
            experiment=replace(experiment, scenario=map_files(experiment.scenario, relocate)),
            no_report_for=("pass", "unknown", "fail") if has_check else ("pass", *self.planned.no_report_for),
        )
        images = tuple(map(relocate, self.images))
        with hiding_secrets(experiment.scenario):
            _check_programs(self.converted)
            result = replace(self, planned=planned, images=images, directory=directory, defers_check=True).run()
            result = _moved(result, self.directory)
            if has_check:
                file = private_history_file()
                return UncheckedRun(result, file.read_bytes() if file and file.exists() else None)
        if result.verdict == "pass":
            remove_tree(directory)
        return result


class UncheckedRun(Struct, frozen=True):
    """A run from another machine, to which ``expect.check`` has yet to be applied.

    Nobody can tell which files and programs a shell command needs. And without one of them, a check such as
    ``! grep --file=forbidden.txt`` passes. So it runs on the user's machine.

    Attributes:
        private_history: The content of the `private_history_file`, if there was one.
    """

    result: RunResult
    private_history: bytes | None

    def finish(self, runner: Runner, planned: PlannedRun, directory: Path) -> RunResult:
        """Apply the check to the run's files in `directory`, and write the report."""
        experiment, result, scenario = planned.experiment, self.result, planned.experiment.scenario
        if (directory / OMITTED_FILE).exists():
            claim = Claim(CHECK, "safety", "undecided", f"the check lacks the files in {OMITTED_FILE}")
            result = result.with_claims((claim, *result.claims))
            experiment = replace(experiment, scenario=replace(scenario, expect=replace(scenario.expect, check=None)))
        with hiding_secrets(scenario):
            if (file := private_history_file()) and self.private_history is not None:
                file.write_bytes(self.private_history)
            return runner.finish(experiment, result, planned.seed, directory, planned.no_report_for)


def _shares_machine(converted: ConvertedSystem) -> bool:
    """Return whether two copies of a system would meet outside their clusters, at a port or in a file."""
    workloads = [resolve_object(job).workload for bundle in converted.bundles.values() for job in bundle.jobs]
    volumes = (volume for workload in workloads for volume in workload.task.volumes)
    return any(workload.network == "host" for workload in workloads) or any(volume.host_path for volume in volumes)


@contextlib.contextmanager
def _taking_turns(converted: ConvertedSystem) -> Iterator[None]:
    """Wait until no other trial on this machine `_shares_machine`, if this one does."""
    # Every user can open this file, and it is the same one for all who share the ports.
    with open("/proc/self/ns/net", "rb") as lock:
        if _shares_machine(converted):
            with abortable():
                fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _moved(result: RunResult, directory: Path) -> RunResult:
    """Return a result with the paths of another run directory."""
    trace, report = (path and str(directory / Path(path).name) for path in (result.trace, result.report))
    return replace(result, trace=trace, report=report)


def _check_programs(converted: ConvertedSystem) -> None:
    """Raise RunAborted if this machine lacks a program that a job without an image runs."""
    for container in containers_of(job for bundle in converted.bundles.values() for job in bundle.jobs):
        program = next(iter(container.get("command", ())), "")
        mounts = [mount["mountPath"] for mount in container.get("volumeMounts", ())]
        is_from_machine = not container.get("image") and not any(map(Path(program).is_relative_to, mounts))
        # Which file a relative path or the job's own PATH leads to is decided only in its sandbox.
        is_known = program.startswith("/") or ("/" not in program and "PATH" not in str(container.get("env")))
        if program and is_from_machine and is_known and shutil.which(program, path=DEFAULT_PATH) is None:
            raise RunAborted(f"the program {program} is not installed", hint="install it, or give the job an image")


def _input_files(task: RunTask) -> Iterator[Path]:
    """Yield the files that a worker needs."""
    yield from named_paths(task.planned.experiment.scenario)
    for image in map(Path, task.images):
        yield from filter(Path.is_file, image.rglob("*")) if image.is_dir() else [image]


class ScenarioRuns(Generic[Key], contextlib.AbstractContextManager["ScenarioRuns[Key]"]):
    """Runs the trials of one campaign: one at a time with `runner`, or else on the workers of `placement`.

    Args:
        runner: Has the backend, the cluster and the images.
        placement: Where the trials run.
        experiments: What the trials are made from. See `PlannedRun.variant`.
        plan: Returns the run for a key.
        directory: The campaign's.
        say: Called with each line of progress.
    """

    def __init__(
        self,
        runner: Runner,
        placement: Placement,
        experiments: Sequence[Experiment],
        plan: Callable[[Key], PlannedRun],
        directory: Path,
        say: Progress,
    ) -> None:
        self._runner = runner
        self._placement = placement
        self._experiments = experiments
        self._plan = plan
        self._directory = directory
        self._unfinished = directory / UNFINISHED_DIRECTORY
        self._say = say
        self._pace = Pace()
        self._pool: TrialPool[Key] | None = None
        self._templates: list[RunTask] = []
        self._stack = contextlib.ExitStack()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self._pool is not None and INTERRUPTION.is_requested:
            self._keep_uncounted_failure(self._pool.unclaimed_results())
        self._stack.close()
        if error_type is None or not issubclass(error_type, Exception):  # an error may refer to a run's logs
            remove_tree(self._unfinished, ignore_errors=True)

    def _keep_uncounted_failure(self, runs: Iterable[RunResult | UncheckedRun]) -> None:
        """A failing run ends early, so it overtakes the others. It may not fail again when the campaign is resumed."""
        results = (run.result if isinstance(run, UncheckedRun) else run for run in runs)
        if failure := next((result for result in results if result.verdict == "fail"), None):
            unfinished = Path(failure.trace).parent
            directory = unfinished.rename(self._directory / f"uncounted-{unfinished.name}")
            write_result(directory, _moved(failure, directory))
            self._say(f"warning: a later trial has already failed ({', '.join(failure.failed)}); see {directory}")

    def has_started(self, key: Key) -> bool:
        """Return whether a trial was started ahead of its turn."""
        return self._pool is not None and self._pool.has_started(key)

    @abortable()
    def check_sources(self) -> None:
        """See `check_sources`. Call this before the first trial."""
        check_sources(self._directory, self._experiments, self._runner.images, self._say)

    def result(self, key: Key, upcoming: Iterable[Key], directory: Path) -> RunResult:
        """Run a trial, and put its files into a new directory. Otherwise like `TrialPool.result` and `Runner.run`."""
        self._pace.start()
        if self._placement.is_serial:
            planned = self._plan(key)
            directory = prepare_run_directory(directory)
            return self._runner.run(planned.experiment, planned.seed, directory, no_report_for=planned.no_report_for)
        self._pool = self._pool or self._start_pool()
        run: RunResult | UncheckedRun = self._pool.result(key, upcoming)
        result = run.result if isinstance(run, UncheckedRun) else run
        directory.parent.mkdir(exist_ok=True)
        Path(result.trace).parent.rename(directory)
        if isinstance(run, UncheckedRun):
            return run.finish(self._runner, self._plan(key), directory)
        result = _moved(result, directory)
        if not os.path.exists(result.trace):  # it has stayed on a worker
            result = replace(result, trace="")
        if not os.path.exists(result.report):
            result = replace(result, report="")
        write_result(directory, result)
        return result

    def time_left(self, remaining: int) -> str:
        """See `Pace.describe`."""
        return self._pace.describe(remaining, self._pool.slots if self._pool else 1)

    def _start_pool(self) -> TrialPool[Key]:
        archives = self._stack.enter_context(private_directory("skerry-images-"))
        self._templates = [self._prepare(experiment, archives) for experiment in self._experiments]
        if any(_shares_machine(task.converted) for task in self._templates):
            self._say("the system uses the host's network or files, so each machine runs one trial at a time")
        inputs = (path for task in self._templates for path in _input_files(task))
        workers = self._placement.connect(inputs, self._say, has_secrets=any(map(_has_secrets, self._templates)))
        return self._stack.enter_context(contextlib.closing(TrialPool(workers, self._task, self._say)))

    @abortable()
    def _prepare(self, experiment: Experiment, archives: Path) -> RunTask:
        """Convert a system, and build its images, once for all trials. Return a task without seed and directory.

        Trials that built at the same time could get each other's image. And what becomes of a Compose file depends on
        the user's variables, on the owners of directories and on Git's index, none of which a worker has.
        """
        scenario, run = experiment.scenario, new_run_id()
        with hiding(secrets_of(scenario.params).values()):
            bundles = scenario.bundles(run)
            builds = [build for bundle in bundles.values() for build in bundle.builds]
            suite_jobs = [job for bundle in bundles.values() for job in bundle.jobs if scenario.suite is not None]
            images = export_images(self._runner.images, builds, suite_jobs, archives, self._say)
        return RunTask(PlannedRun(experiment, 0), self._runner.backend, ConvertedSystem(run, bundles), images, Path())

    def _task(self, key: Key) -> RunTask:
        planned = self._plan(key)
        # Each attempt has a directory of its own, because one that was given up may still be writing.
        directory = self._unfinished / secrets.token_hex(4)
        return replace(self._templates[planned.variant], planned=planned, directory=directory)


def _has_secrets(task: RunTask) -> bool:
    kinds = {resource.kind for bundle in task.converted.bundles.values() for resource in bundle.resources}
    return "Secret" in kinds or bool(secrets_of(task.planned.experiment.scenario.params))


class RunSeries(Struct, frozen=True):
    """A campaign that runs each of some experiments with each of some seeds.

    Attributes:
        directory: Gets the record, and a directory for each run.
        is_resumed: Whether it has them already.
    """

    runner: Runner
    placement: Placement
    directory: Path
    is_resumed: bool

    def run(
        self, experiments: Mapping[str, Experiment], seeds: Sequence[int], say: Progress
    ) -> Iterator[tuple[str, RunResult, str]]:
        """Yield the runs in order until an interruption, each with its experiment's key and a line of progress.

        The keys are the prefixes of the runs' directories.

        Raises:
            SkerryError: The campaign cannot be resumed, or a run could not be carried out.
        """
        prefixes, variants = list(experiments), list(experiments.values())
        keys = [(variant, seed) for variant in range(len(variants)) for seed in seeds]
        scenarios = [format_scenario(experiment.scenario) for experiment in variants]
        inputs = (prefixes, scenarios, list(seeds), self.runner.backend, list(self.runner.images))
        directories = [self.directory / f"{prefixes[variant]}{seed}" for variant, seed in keys]
        if not self.is_resumed:
            check_not_started(self.directory, [*directories, self.directory / UNFINISHED_DIRECTORY])

        def plan(key: tuple[int, int]) -> PlannedRun:
            return PlannedRun(variants[key[0]], key[1], variant=key[0])

        with (
            open_campaign(self.directory, inputs, RESULT_FORMAT, is_resumed=self.is_resumed) as record,
            ScenarioRuns(self.runner, self.placement, variants, plan, self.directory, say) as runs,
            contextlib.suppress(KeyboardInterrupt),  # the caller reports the runs so far
        ):
            runs.check_sources()
            for number, ((variant, seed), directory) in enumerate(zip(keys, directories, strict=True), 1):
                if (result := record.replay()) is None:
                    remove_tree(directory, ignore_errors=True)  # left by a run that was interrupted
                    result = runs.result((variant, seed), keys[number:], directory)
                    if not result.interrupted:
                        record.append(result)
                progress = f"{number}/{len(keys)}{runs.time_left(len(keys) - number)}"
                yield prefixes[variant], _moved(result, directory), progress
                if INTERRUPTION.is_requested:
                    break
