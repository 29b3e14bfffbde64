"""``skerry chaos ls|init|run|exec|sweep|search|judge|faults|inject|heal|proxy``."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource
from msgspec.structs import replace

from chaos.backends.live import heal_everything
from chaos.backends.support import BACKENDS, WORKLOAD_BACKENDS
from chaos.errors import RunDirectoryError, SearchInvalid
from chaos.faults.parameters import PARAMETERS, parse_seconds
from chaos.faults.proof import Proof
from chaos.faults.registry import FAULTS, check_supported, find_fault
from chaos.faults.selectors import check_role
from chaos.faults.steps import Step, check_fault, check_steps_supported
from chaos.params import variable_of
from chaos.scenario.driver_protocol import Driver
from chaos.scenario.live import hold_fault
from chaos.scenario.results import (
    REPORT_FILE,
    RESULT_FILE,
    RUNS,
    RunResult,
    new_run_directory,
    prepare_run_directory,
    publish_results,
    worst_verdict,
)
from chaos.scenario.schema import PURPOSES, Scenario, builtin_scenarios
from chaos.scenario.writer import with_secret_references
from chaos.search.results import BASE_FILE, MINIMAL_FILE, STATE_FILE, SearchOptions, SearchState, read_state, summarize
from chaos.search.space import DRAW_VERSION, Limits, Space
from chaos.trace.reader import CAPTURE_FILE
from cluster.errors import SkerryError, UnsafePath
from cluster.runtime.scratch import temporary_directory
from scheduler.jobspec.local_files import shared_paths
from skerry.cli.admin.daemons import break_option
from skerry.cli.common import (
    directory_option,
    output_option,
    tls_options,
    verbose_option,
)
from skerry.cli.experiments.campaign_options import WORKERS_MAX, campaign_options
from skerry.cli.experiments.chaos_init import init_scenario
from skerry.cli.experiments.proxy import proxy
from skerry.cli.experiments.verdict import EXIT_BY_VERDICT, judge_saved_run, print_result
from skerry.cli.output import escape_controls, print_json, print_table, progress
from skerry.cli.paths import OUTPUT_DIRECTORY
from skerry.client.discovery import DEV_DIRECTORY, read_cluster_info, token_from_environment
from skerry.dev.control import DevCluster, RemoteCluster, chaos_token_for, connect_remote
from skerry.errors import FAILED, OK, UNKNOWN, NoProcessControl, UsageError
from skerry.experiments import rootless, sudo
from skerry.experiments.campaign.pool import count_cores
from skerry.experiments.campaign.record import CAMPAIGN_FILE, check_not_started
from skerry.experiments.campaign.scenarios import RunSeries
from skerry.experiments.campaign.workers import Placement
from skerry.experiments.command import fork_harness
from skerry.experiments.driven import accept_driver, begin_of, driven_scenario
from skerry.experiments.outside import printable
from skerry.experiments.runs import (
    Experiment,
    Overrides,
    Runner,
    check_replica_disks,
    destructive_faults,
    dev_cluster,
    prepare,
    push_images,
    spread,
)
from skerry.experiments.search import SearchDirectory, base_scenario, check_resumable
from skerry.experiments.signals import INTERRUPTION, deferring_signals, run_until_interrupted
from skerry.experiments.sweep import check_metrics, default_metrics, prepare_sweep, run_sweep, table, write_sweep

DASHBOARD_RUNS_VARIABLE = "SKERRY_DASHBOARD_RUNS"
DASHBOARD_FILES = (REPORT_FILE, CAPTURE_FILE, MINIMAL_FILE, STATE_FILE, RESULT_FILE)
SEED_MAX = (1 << 63) - 1
EXIT_BY_OUTCOME = {"nothing-found": OK, "found": FAILED, "fails-without-faults": FAILED, "inconclusive": UNKNOWN}
DEFAULT_WORKERS = "all cores in the simulator, and otherwise 1"
CLUSTER_OPTIONS = ("temporary", "address", "token", "chaos_api", "directory", "workers", "dask")
RESUME_OPTIONS = ("resume", "trials", "time_limit", "output", *CLUSTER_OPTIONS)
"""The parameters of `chaos search` that may accompany ``--resume``."""
UNSAVED_OPTIONS = ("params", "settings")
"""The parameters to repeat with ``--resume``: a search saves no secrets, and no settings that need ``--set``."""


def remote_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that locate a cluster not started by `skerry dev`."""
    for option in (
        click.option(
            "--chaos-api", envvar="SKERRY_CHAOS_API", help="Base URL of the chaos proxy.  [env: SKERRY_CHAOS_API]"
        ),
        click.option(
            "--token",
            envvar="SKERRY_TOKEN",
            help="API token.  [env: SKERRY_TOKEN, or SKERRY_TOKEN_FILE]",
        ),
        click.option(
            "--address",
            envvar="SKERRY_ADDRESS",
            help="API addresses of all replicas of a running cluster, comma-separated.  [env: SKERRY_ADDRESS]",
        ),
    ):
        command = option(command)
    return tls_options(command)


@click.group()
def chaos() -> None:
    """Run experiments on Skerry or on your own software, and inject single faults.

    \b
    Examples:
      skerry chaos run minority-leader
      skerry chaos init compose.yaml
      skerry chaos exec compose.yaml -- npm test
      skerry chaos inject isolate --target leader --for 5s
    """


@chaos.command("ls")
@output_option
def list_scenarios(output: str) -> int:
    """List the built-in scenarios by purpose, with their backends and the verdict to expect.

    \b
    Examples:
      skerry chaos ls
    """
    rows = builtin_scenarios()
    if output == "json":
        fields = ("name", "purpose", "lesson", "backends", "verdict")
        print_json({"scenarios": [{name: getattr(s, name) for name in fields} for s in rows]})
    else:
        columns = ("scenario", "backends", "verdict", "lesson")
        for purpose, heading in PURPOSES.items():
            print(heading)
            group = [s for s in rows if s.purpose == purpose]
            print_table(columns, [(s.name, ",".join(s.backends), s.verdict, s.lesson) for s in group])
            print()
        print("Run one with `skerry chaos run SCENARIO`, or write your own with `skerry chaos init compose.yaml`.")
    return OK


def experiment_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that `run`, `sweep` and `search` share. The command passes them on as `ExperimentOptions`."""
    for option in (
        output_option,
        directory_option,
        remote_options,
        click.option("--temporary", is_flag=True, help="Start a temporary cluster even if another one is running."),
        click.option(
            "--out",
            type=OUTPUT_DIRECTORY,
            help="Directory for the results.  [default: a new one under runs/, in the `skerry dev` directory if any]",
        ),
        break_option,
        click.option(
            "--set",
            "settings",
            multiple=True,
            metavar="[NAME:]SECTION.KEY=VALUE",
            help="Set a configuration key for every process, or for one; repeatable.",
        ),
        click.option(
            "--job",
            "job_files",
            multiple=True,
            type=click.Path(path_type=Path, exists=True, dir_okay=False),
            help="Submit this job file instead of the scenario's jobs; repeatable.",
        ),
        click.option(
            "--image",
            "images",
            multiple=True,
            metavar="SOURCE",
            help="Push this Docker image or archive to the cluster first, as `skerry image push` does; repeatable.",
        ),
        click.option(
            "--param",
            "params",
            multiple=True,
            metavar="NAME[=VALUE]",
            help="Set a scenario parameter; repeatable. For a secret, omit the value and set SKERRY_PARAM_NAME.",
        ),
        click.option("--seed", type=click.IntRange(0, SEED_MAX), help="First random seed.  [default: the scenario's]"),
    ):
        command = option(command)
    return command


def backend_option(default: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the ``--backend`` option."""
    return click.option(
        "--backend",
        type=click.Choice(BACKENDS),
        default=default,
        show_default=True,
        help="proxy: real processes behind the chaos proxy. sim: the simulator. "
        "netns: a temporary cluster in network namespaces, with real packet loss; needs root.",
    )


class ExperimentOptions(msgspec.Struct, frozen=True):
    """The values of `backend_option`, `experiment_options` and `campaign_options`."""

    backend: str
    seed: int | None
    params: tuple[str, ...]
    job_files: tuple[Path, ...]
    images: tuple[str, ...]
    settings: tuple[str, ...]
    breaks: tuple[str, ...]
    out: Path | None
    temporary: bool
    address: str | None
    token: str | None
    chaos_api: str | None
    directory: Path | None
    output: str
    workers: int | None = None
    dask: str | None = None
    resume: Path | None = None

    @property
    def home(self) -> Path:
        """The directory in which a `skerry dev` cluster is looked for."""
        return (self.directory or Path(DEV_DIRECTORY)).absolute()

    def overrides(self) -> Overrides:
        """Return what the options change in the scenario."""
        params = _assignments("--param", [_with_value("--param", text) for text in self.params])
        settings = _assignments("--set", self.settings)
        return Overrides(params, settings, self.breaks, self.job_files)

    def seeds(self, experiment: Experiment, count: int) -> range:
        """Return `count` consecutive seeds."""
        first = experiment.scenario.seed if self.seed is None else self.seed
        return range(first, first + count)

    def results_directory(self, label: str) -> Path:
        """Create and return `--out`, or a new directory under ``runs/``."""
        if self.out is not None:
            return prepare_run_directory(self.out)
        is_dev_cluster = self.address is None and read_cluster_info(self.home)
        return new_run_directory(self.home / RUNS if is_dev_cluster else Path(RUNS), label)

    def placement(self, trials: int) -> Placement:
        """Return where to run up to this many trials."""
        if self.dask is not None:
            return Placement(self.workers, self.dask)
        return Placement(min(trials, self.workers or (count_cores() if self.backend == "sim" else 1)))

    @contextlib.contextmanager
    def series(
        self, experiment: Experiment, say: Callable[[str], None], label: str, trials: int
    ) -> Iterator[RunSeries]:
        """Yield a new or resumed series of runs. If it ends early, say how to continue it. Raises like `runner`."""
        placement, runner = self.placement(trials), self.runner(experiment, say)
        if self.resume is None and self.out is not None:
            check_not_started(self.out)
        directory = self.resume.absolute() if self.resume else self.results_directory(label)
        try:
            yield RunSeries(runner, placement, directory, is_resumed=self.resume is not None)
        finally:
            if INTERRUPTION.is_requested and (directory / CAMPAIGN_FILE).exists():
                progress(f"to continue, repeat the command with --resume {directory}")

    def show_in_dashboard(self, directory: Path, label: str) -> None:
        """Copy a report to the running cluster's dashboard, unless that lists `directory` already."""
        if self.address is None and read_cluster_info(self.home):
            runs, is_volume = self.home / RUNS, False
        elif os.environ.get(DASHBOARD_RUNS_VARIABLE):
            runs, is_volume = Path(os.environ[DASHBOARD_RUNS_VARIABLE]), True
        else:
            return
        if directory.parent.resolve() != runs.resolve():
            try:
                publish_results(
                    (directory / name for name in DASHBOARD_FILES), runs, label, is_private_volume=is_volume
                )
            except (OSError, RunDirectoryError, UnsafePath) as error:  # the verdict is worth more than the copy
                progress(f"warning: the dashboard will not list this run: {error}")

    def runner(self, experiment: Experiment, say: Callable[[str], None]) -> Runner:
        """Choose the cluster for an experiment: a remote one, the running development cluster, or one for this run.

        With the proxy backend, a running cluster is preferred. If it is unsuitable, the run gets its own cluster,
        unless the user named one with ``--address`` or ``--dir``: they would take the result to be about that cluster.

        Raises:
            UsageError: The options conflict, or the cluster that the user named cannot run the experiment.
        """
        for warning in experiment.warnings:
            progress(f"warning: {escape_controls(warning)}")
        if len(experiment.outside) == 1:
            progress(f"outside its sandboxes, {experiment.scenario.name} {experiment.outside[0]}")
        elif experiment.outside:
            progress("\n  ".join([f"outside its sandboxes, {experiment.scenario.name}:", *experiment.outside]))
        if self.images and self.backend == "sim":
            raise UsageError("the simulator does not run images", hint="pass --backend proxy, or leave --image out")
        if "-" in self.images:
            raise UsageError("--image cannot read standard input", hint="pass a file, or use `skerry image push -`")

        named = self.address is not None or self.directory is not None
        is_parallel = self.dask is not None or (self.workers or 1) > 1
        if is_parallel and named and self.backend == "proxy" and not self.temporary:
            raise UsageError(
                f"trials that run side by side cannot share the cluster at {self.address or self.home}",
                hint="pass --temporary to start a cluster for each, or leave out --workers and --dask",
            )
        if self.dask is not None:  # each worker checks what its own machine can do
            return Runner(self.backend, None, say, self.images)
        if self.backend != "proxy" or self.temporary or is_parallel or (experiment.needs_own_cluster and not named):
            return self._own_runner(experiment, say)

        self._check_suits_running_cluster(experiment)
        if self.address is not None:
            _require_process_control(experiment.scenario)
            secret, chaos_api = _remote_credentials(self.token, self.chaos_api)
            pushed = push_images(self.images, None, say)
            return Runner(self.backend, partial(_remote_cluster, self.address, secret, chaos_api), say, pushed)
        info = read_cluster_info(self.home)
        if info is None and named:
            raise UsageError(
                f"no cluster runs in {self.home}", hint="start one with `skerry dev --detach`, or omit --dir"
            )
        if info is None:
            return self._own_runner(experiment, say)
        # Faults on the user's own software are injected through the agents' chaos endpoints.
        if experiment.scenario.system is not None and not info.get("chaos_endpoints") and not named:
            progress(f"not using the cluster in {self.home}: it has no chaos endpoints, which need root")
            return self._own_runner(experiment, say)
        push_images(self.images, self.home, say)
        return Runner(self.backend, dev_cluster(info), say, home=self.home)

    def _check_suits_running_cluster(self, experiment: Experiment) -> None:
        """Raise UsageError if the experiment would destroy data, or needs processes that are started differently."""
        if faults := destructive_faults(experiment.scenario):
            raise UsageError(
                f"{', '.join(faults)} would destroy data of the running cluster at {self.address or self.home}",
                hint="pass --backend sim, or --temporary to start a cluster for the run",
            )
        if experiment.needs_own_cluster:
            raise UsageError(
                f"settings and deliberate bugs cannot be applied to the running cluster at {self.address or self.home}",
                hint="pass --temporary to start a cluster with them"
                + (", or --backend sim" if "sim" in experiment.scenario.backends else ""),
            )

    def _own_runner(self, experiment: Experiment, say: Callable[[str], None]) -> Runner:
        if experiment.scenario.system is not None and shared_paths():
            message = "a temporary cluster cannot run a [system] in the container of docker/skerry"
            raise UsageError(message, hint="use the Compose cluster: leave out --temporary, settings and --break")
        if experiment.scenario.system is not None:  # each run checks too, but only after it has created its directory
            rootless.check(experiment.scenario, self.images)
        if self.backend != "sim":
            check_replica_disks(experiment.scenario)
        return Runner(self.backend, None, say, self.images)


def _with_value(option: str, text: str) -> str:
    """Return ``NAME=VALUE``. If `text` is only a name, the value comes from the environment."""
    if "=" in text:
        return text
    variable = variable_of(text)
    if not os.environ.get(variable):  # CI systems leave a secret empty when they withhold it
        raise UsageError(f"{option} {text} has no value", hint=f"write {option} {text}=VALUE, or set {variable}")
    return f"{text}={os.environ[variable]}"


def _assignments(option: str, texts: Sequence[str]) -> dict[str, str]:
    for text in texts:
        if "=" not in text:
            raise UsageError(f"{option} {text} has no value", hint=f"write {option} {text}=VALUE")
    return {name: value for name, _, value in (text.partition("=") for text in texts)}


@chaos.command("run")
@click.argument("scenario")
@backend_option("proxy")
@click.option(
    "--runs",
    type=click.IntRange(1, 1000),
    default=1,
    show_default=True,
    help="Number of runs, with consecutive seeds.",
)
@click.option("--driven", is_flag=True, help="Take the faults from the pytest plugin, over standard input and output.")
@campaign_options(DEFAULT_WORKERS)
@experiment_options
@verbose_option
@deferring_signals()
def run_scenario(scenario: str, runs: int, driven: bool, verbose: bool, **shared: Any) -> int:
    """Run SCENARIO: a name from `chaos ls`, or a TOML file.

    By default it runs against the `skerry dev` cluster, or a temporary one if none is running. Use --address and
    --chaos-api for a remote cluster, or --backend sim for the deterministic simulator. Settings (--set), deliberate
    bugs (--break) and faults that destroy a replica's data need a temporary or simulated cluster. Without root, an
    experiment on workloads starts its temporary cluster in a user namespace, which runs installed programs but no
    images.

    A scenario is code. The run first lists what it executes or reads outside its sandboxes. A setting that widens
    its access to this machine must be given with --set.

    It prints the verdict and what happened. --verbose adds each step, and every claim, invariant and metric.

    Each run writes report.html, result.json, junit.xml, the scenario and the trace to its own directory. Ctrl-C ends
    the run early, and still writes them.

    Exit codes: 0 all claims held; 1 one was violated; 6 one could not be decided; 130 interrupted. With --runs, the
    worst verdict counts, and each metric is reported as minimum, median and maximum. With --workers or --dask, each
    live run has a temporary cluster of its own.

    \b
    Examples:
      skerry chaos run minority-leader
      skerry chaos run leader-killed --backend sim --runs 10
    """
    options = ExperimentOptions(**shared)
    is_series = runs > 1 or options.dask is not None or options.resume is not None
    if driven and is_series:
        raise UsageError("a test drives only one run, on this machine", hint="parametrize the test instead")
    driver, text = accept_driver(scenario) if driven else (None, "")
    experiment = prepare(scenario, options.overrides(), options.backend, text=text)
    if is_series:
        return _run_series(experiment, options, runs, verbose=verbose)
    return _run_once(experiment, options, driver, verbose=verbose)


def _run_once(experiment: Experiment, options: ExperimentOptions, driver: Driver | None, *, verbose: bool) -> int:
    runner = options.runner(experiment, progress)
    runner.driver = driver
    runner.is_verbose = verbose or (driver is not None and driver.network_fd is None)  # the plugin keeps a log
    seed = options.seeds(experiment, 1)[0]
    label = f"{experiment.scenario.name}-seed{seed}"
    if driver is not None and driver.network_fd is not None and (user := sudo.invoking_user()):
        with user.acting():  # the directory of a running cluster is root's
            directory = prepare_run_directory(options.out) if options.out else new_run_directory(Path(RUNS), label)
        result = sudo.run_privately(partial(runner.run, experiment, seed), directory, user)
    else:
        directory = options.results_directory(label)
        result = runner.run(experiment, seed, directory)
    options.show_in_dashboard(directory, label)
    if options.output == "json":
        print_json(msgspec.to_builtins(result))
    else:
        print_result(result, verbose=verbose)
    return EXIT_BY_VERDICT[result.verdict]


def _run_series(experiment: Experiment, options: ExperimentOptions, runs: int, *, verbose: bool) -> int:
    name, results = experiment.scenario.name, []
    with options.series(experiment, progress, f"{name}-runs", runs) as series:
        series.runner.is_verbose = verbose
        for prefix, result, position in series.run({"seed-": experiment}, options.seeds(experiment, runs), progress):
            results.append(result)
            options.show_in_dashboard(series.directory / f"{prefix}{result.seed}", f"{name}-seed{result.seed}")
            progress(f"[{position}] seed {result.seed}: {result.verdict}")
            if options.output != "json":
                print_result(result, verbose=verbose)
                sys.stdout.flush()  # to notice a closed pipe before the next run
        if not results:
            raise KeyboardInterrupt
        summary = _summary(results, runs)
        if options.output == "json":
            print_json(msgspec.to_builtins(results[0]) if runs == 1 else summary)
        else:
            _print_summary(summary)
    return EXIT_BY_VERDICT[summary.verdict]


class _WithCommand(click.Command):
    """Takes what follows ``--`` as the parameter `command`. Click allows only one argument with many values."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        end = args.index("--") if "--" in args else len(args)
        rest = super().parse_args(ctx, args[:end])
        ctx.params["command"] = args[end + 1 :]
        return rest


@chaos.command("exec", cls=_WithCommand)
@click.argument("files", metavar="FILE... -- COMMAND...", nargs=-1, required=True)
@click.option(
    "--prepare",
    "prepared",
    multiple=True,
    metavar="FAULT=TARGET",
    help="Let the command use this disk fault, or with apply=FILE this update; repeatable.",
)
@experiment_options
@verbose_option
def exec_command(
    files: tuple[str, ...], command: list[str], prepared: tuple[str, ...], verbose: bool, **shared: Any
) -> int:
    """Deploy a system, and run COMMAND as its member `test`.

    FILE is a Compose file, a manifest, a job file or a scenario. A scenario's faults count from the command's start.

    The command keeps your files, environment, terminal and UID, also under sudo. But its network is the member's: it
    resolves the system's names, and meets its faults. It can inject faults by HTTP requests to $SKERRY_TEST_URL. See
    docs/guides/test-suites.md.

    Exit codes: 0 the command and the verdict passed; 1 one of them failed; 6 undecided; 130 interrupted.

    \b
    Examples:
      skerry chaos exec compose.yaml -- npm test
      skerry chaos exec redis.yaml -- pytest
    """
    options = ExperimentOptions(backend="proxy", **shared)
    if not command:
        raise UsageError("there is no command to run", hint="put it after --, as in `-- pytest`")
    if options.address is not None or shared_paths():
        hint = "install Skerry on Linux, and leave out --address; or use the pytest plugin, which can relay connections"
        raise UsageError("a command can join only the network of a cluster on this machine", hint=hint)
    if shutil.which(command[0]) is None:
        raise UsageError(f"the command {command[0]} was not found", hint="check its name, and PATH")
    if os.geteuid() and options.directory is None:  # only root can join the namespaces of a running cluster
        options = replace(options, temporary=True)
    files = tuple(map(os.path.abspath, files))
    begin = begin_of(f"{Path(command[0]).name} {Path(files[0]).stem}", files[1:], prepared)
    driver = fork_harness(command, begin.test, files)
    if isinstance(driver, int):
        return driver
    with deferring_signals():
        text = driven_scenario(files[0], begin, keeps_steps=True)
        experiment = prepare(files[0], options.overrides(), options.backend, text=text)
        return _run_once(experiment, options, driver, verbose=verbose)


@chaos.command("sweep")
@click.argument("scenario")
@click.option(
    "--vary",
    required=True,
    metavar="NAME=VALUE,VALUE,...",
    help="The scenario parameter or cluster setting to vary, and its values. Without them, it reads SKERRY_PARAM_NAME.",
)
@click.option("--seeds", type=click.IntRange(1, 100), default=3, show_default=True, help="Number of runs per value.")
@click.option(
    "--metric",
    "metrics",
    multiple=True,
    metavar="NAME",
    help="A metric to show and plot; repeatable.  [default: write latency and availability]",
)
@campaign_options(DEFAULT_WORKERS)
@backend_option("sim")
@experiment_options
@deferring_signals()
def sweep_scenario(scenario: str, vary: str, seeds: int, metrics: tuple[str, ...], **shared: Any) -> int:
    """Run SCENARIO for each value of a parameter, and plot the metrics.

    \b
    Examples:
      skerry chaos sweep steady-delay --vary delay=1ms,10ms,100ms,500ms
      skerry chaos sweep leader-killed --vary raft.election_timeout_ms=150,600 --metric elect_ms

    It prints the medians, and writes sweep.html, sweep.csv, sweep.json and a directory for each run. The exit code is
    the worst run's, as in `chaos run`.
    """
    options = ExperimentOptions(**shared)
    experiments = prepare_sweep(scenario, _with_value("--vary", vary), options.overrides(), options.backend)
    first = next(iter(experiments.values()))
    check_metrics(metrics, first.scenario)
    outside = dict.fromkeys(line for experiment in experiments.values() for line in experiment.outside)
    first = replace(first, outside=tuple(outside))
    say = (lambda _: None) if options.backend == "sim" else progress
    with options.series(first, say, f"{first.scenario.name}-sweep", len(experiments) * seeds) as series:
        sweep = run_sweep(series, vary.partition("=")[0], experiments, options.seeds(first, seeds), progress)
    shown = metrics or default_metrics(sweep)
    write_sweep(sweep, shown, series.directory)
    if options.output == "json":
        print_json(msgspec.to_builtins(sweep))
    else:
        print_table(*table(sweep, shown))
        for warning in sweep.warnings:
            print(f"warning: {escape_controls(warning)}")
        print(f"plot: {sweep.plot}\ndata: {sweep.csv}")
    return EXIT_BY_VERDICT[sweep.verdict]


@chaos.command("search")
@click.argument("scenario", required=False)
@click.option(
    "--fault",
    "faults",
    multiple=True,
    metavar="KIND",
    help="Use only this kind of fault; repeatable.  [default: most that the backend supports]",
)
@click.option(
    "--target",
    "targets",
    multiple=True,
    metavar="SELECTOR",
    help="Aim faults only at these; repeatable.  [default: the system's allocations, or else all replicas and agents]",
)
@click.option(
    "--max-faults", type=click.IntRange(1, 32), default=4, show_default=True, help="Most faults in one schedule."
)
@click.option(
    "--keep-majority",
    is_flag=True,
    help="Skip a fault that would leave no replica, or no member of the system, connected to a majority.",
)
@click.option(
    "--trials", type=click.IntRange(1, 100_000), default=100, show_default=True, help="Most schedules to try."
)
@click.option("--time-limit", metavar="DURATION", help="Finish the runs under way after this time, such as 20m or 8h.")
@click.option(
    "--repeats",
    type=click.IntRange(1, 100),
    default=3,
    show_default=True,
    help="How often to repeat a live failure, to measure its rate.",
)
@campaign_options(
    DEFAULT_WORKERS, "Continue the search in this directory, instead of SCENARIO. --trials may be raised."
)
@backend_option("proxy")
@experiment_options
@deferring_signals()
def search_scenario(
    scenario: str | None,
    faults: tuple[str, ...],
    targets: tuple[str, ...],
    max_faults: int,
    keep_majority: bool,
    trials: int,
    time_limit: str | None,
    repeats: int,
    **shared: Any,
) -> int:
    """Search for faults that make SCENARIO fail, and shrink the first failure.

    It keeps the scenario's system, load and expectations, and replaces its faults with generated ones. Those
    include each of its `command` and `apply` steps that has `search = true`. A failure is
    written to minimal.toml, which `chaos run` accepts, and to report.html. Ctrl-C heals all faults and keeps the
    results so far. The cluster is chosen as in `chaos run`, and the result does not depend on the number of workers.

    Exit codes: 0 no schedule failed; 1 one failed, or the scenario fails without faults; 6 at least half of the
    trials were inconclusive; 130 interrupted.

    \b
    Examples:
      skerry chaos search leader-killed --backend sim --keep-majority
      skerry chaos search redis-lost-writes --trials 20 --workers 3 --time-limit 30m
      skerry chaos search --resume runs/20260102T030405-redis-lost-writes-search
    """
    options = ExperimentOptions(**shared)
    resume = options.resume
    time_limit_s = None if time_limit is None else _parse_time_limit(time_limit)
    if resume is not None:
        saved, search_options = _resumed_search(resume, trials)
        # A search without a failure is replayed if it can be, so that it is refused if its sources have changed.
        is_only_read = saved.draw_version != DRAW_VERSION and search_options == saved.options
        if saved.phase == "done" and (saved.finding is not None or is_only_read):
            progress("this search has finished, so its result is only shown again")
            return _report_search(saved, resume.absolute(), options.output)
        with _showing_results(resume.absolute(), options.output):
            check_resumable(saved, resume)
        options = replace(options, backend=search_options.backend, images=search_options.images)
        experiment = prepare(str(resume.absolute() / BASE_FILE), options.overrides(), options.backend)
        images = (printable(f"reads the image {image} from this machine") for image in options.images)
        experiment = replace(experiment, outside=(*experiment.outside, *images))
        base = experiment.scenario
    elif scenario is not None:
        experiment = prepare(scenario, options.overrides(), options.backend, without_faults=True)
        base = base_scenario(experiment, keep_majority=keep_majority)
        search_options = SearchOptions(
            backend=options.backend,
            seed=options.seeds(experiment, 1)[0],
            limits=Limits(faults, targets, max_faults),
            trials=trials,
            repeats=repeats,
            images=options.images,
        )
        if options.out is not None and (options.out / STATE_FILE).exists():
            raise UsageError(
                f"{options.out} already has a search", hint=f"pass --resume {options.out}, or another --out"
            )
        if options.out is not None and options.out.is_dir() and any(options.out.iterdir()):
            raise UsageError(f"{options.out} is not empty", hint="pass a new directory as --out")
    else:
        raise UsageError("no scenario was given", hint="name one from `skerry chaos ls`, or pass --resume DIRECTORY")
    base = with_secret_references(base)
    space = Space(base, search_options.limits, options.backend)
    # With the examples, the choice of the cluster checks that it supports every kind of fault.
    runner = options.runner(replace(experiment, scenario=replace(base, at=space.examples)), lambda _: None)
    placement = options.placement(WORKERS_MAX)  # shrinking has runs of its own
    directory = resume.absolute() if resume else options.results_directory(f"{base.name}-search")
    cluster = "the running cluster" if runner.reuses_cluster else "a new cluster for each run"
    progress(f"search {directory}: backend {options.backend}, {cluster}; faults: {', '.join(space.kinds)}")
    search = SearchDirectory(directory, base, search_options, space, runner, placement, progress)
    with _showing_results(directory, options.output):
        search.run(time_limit_s)
    options.show_in_dashboard(directory, f"{base.name}-search")
    return _report_search(search.state, directory, options.output)


@contextlib.contextmanager
def _showing_results(directory: Path, output: str) -> Iterator[None]:
    """Print the saved results of a search if it is interrupted, or cannot go on."""
    try:
        yield
    except (KeyboardInterrupt, SkerryError):
        if (saved := read_state(directory)) is not None and output != "json":
            _print_search(saved, directory)
        raise


def _report_search(state: SearchState, directory: Path, output: str) -> int:
    """Print the result of a search, and return the exit code."""
    if output == "json":
        print_json({"outcome": state.outcome, **msgspec.to_builtins(state), **_search_files(directory)})
    else:
        _print_search(state, directory)
    return EXIT_BY_OUTCOME[state.outcome]


def _parse_time_limit(text: str) -> float:
    """Parse a duration. Unlike the times in a scenario, it may have hours."""
    found = re.fullmatch(r"([0-9]{1,6}(?:\.[0-9]{1,3})?)([smh])", text)
    if found is None or not float(found[1]):
        raise UsageError(f"--time-limit {text} is not a duration above zero", hint="write it like 90s, 20m or 8h")
    return float(found[1]) * {"s": 1, "m": 60, "h": 3600}[found[2]]


def _resumed_search(directory: Path, trials: int) -> tuple[SearchState, SearchOptions]:
    """Return the state of an earlier search, and the options with which it goes on.

    Raises:
        SkerryError: There is no such search, or the command contradicts it.
    """
    context = click.get_current_context()
    sources = {parameter: context.get_parameter_source(parameter.name or "") for parameter in context.command.params}
    given = [parameter for parameter, source in sources.items() if source is ParameterSource.COMMANDLINE]
    allowed = (*RESUME_OPTIONS, *UNSAVED_OPTIONS)
    if fixed := [parameter.opts[0] for parameter in given if parameter.expose_value and parameter.name not in allowed]:
        raise UsageError(f"{fixed[0]} cannot be combined with --resume", hint="omit it; the search remembers its own")
    if (saved := read_state(directory)) is None:
        raise SearchInvalid(f"{directory} has no readable {STATE_FILE}", hint="pass the directory of a search")
    if "trials" not in (parameter.name for parameter in given):
        return saved, saved.options
    if trials < saved.trials:
        raise UsageError(f"the search has already run {saved.trials} trials", hint="--trials counts those too")
    return saved, replace(saved.options, trials=trials)


def _search_files(directory: Path) -> dict[str, str]:
    files = {"minimal": directory / MINIMAL_FILE, "report": directory / REPORT_FILE, "directory": directory}
    return {name: str(path) for name, path in files.items() if path.exists()}


def _print_search(state: SearchState, directory: Path) -> None:
    headline, *details = summarize(state)
    print(f"{state.scenario}: {headline}")
    for line in (*details, *(f"{name}: {path}" for name, path in _search_files(directory).items())):
        print(f"  {line}")
    if state.phase != "done" and state.draw_version == DRAW_VERSION:
        print(f"  to continue: skerry chaos search --resume {directory}")


class _Summary(msgspec.Struct, frozen=True):
    scenario: str
    verdict: str
    runs: list[RunResult]
    metrics: dict[str, dict[str, float]]
    trace: str


def _summary(results: list[RunResult], planned: int) -> _Summary:
    """Summarize several runs: the worst verdict, each run's result, and the range of each metric."""
    return _Summary(
        scenario=results[0].scenario,
        verdict=worst_verdict(results, planned),
        runs=results,
        metrics=spread(results),
        trace=results[0].trace,
    )


def _print_summary(summary: _Summary) -> None:
    passed = sum(1 for run in summary.runs if run.verdict == "pass")
    print(f"{summary.scenario}: {passed} of {len(summary.runs)} runs passed")
    rows = [(name, spread["min"], spread["median"], spread["max"]) for name, spread in summary.metrics.items()]
    print_table(("metric", "min", "median", "max"), rows)


def _require_process_control(plan: Scenario) -> None:
    process_faults = sorted(
        {
            step.fault
            for step in plan.at
            if step.fault and step.definition.group != "network" and not step.workloads_only
        }
    )
    if process_faults and not os.environ.get("SKERRY_SUPERVISORS"):
        raise NoProcessControl(
            f"{plan.name} needs {', '.join(process_faults)}, but the cluster's supervisors are not known",
            hint="set SKERRY_SUPERVISORS, or use a `skerry dev` cluster: omit --address (SKERRY_ADDRESS)",
        )


def _remote_credentials(token: str | None, chaos_api: str | None) -> tuple[str, str]:
    secret = token if token is not None else token_from_environment()
    if secret is None:
        raise UsageError("no API token was given", hint="pass --token, or set SKERRY_TOKEN or SKERRY_TOKEN_FILE")
    if chaos_api is None:
        raise UsageError(
            "no chaos proxy was given; injecting faults needs one",
            hint="pass --chaos-api, or set SKERRY_CHAOS_API",
        )
    return secret, chaos_api


async def _remote_cluster(
    address: str, token: str | None, chaos_api: str | None, trace_dir: Path, *, degraded: bool = False
) -> Any:
    secret, chaos_api = _remote_credentials(token, chaos_api)
    addresses = [part.strip() for part in address.split(",") if part.strip()]
    return await connect_remote(addresses, token=secret, chaos_api=chaos_api, trace=trace_dir, degraded=degraded)


@chaos.command("faults")
@click.argument("fault", required=False)
@click.option("--backend", type=click.Choice(BACKENDS), help="List only the faults that this backend supports.")
@output_option
def list_faults(fault: str | None, backend: str | None, output: str) -> int:
    """List the faults, or show the parameters of FAULT and an example.

    \b
    Examples:
      skerry chaos faults
      skerry chaos faults delay
    """
    specs = list(FAULTS.values()) if fault is None else [find_fault(fault)]
    specs = [spec for spec in specs if backend in (None, *spec.backends, *spec.workload_backends)]
    # The fault exists, but not on this backend. Both branches raise an error that says so.
    if fault is not None and not specs:
        if not FAULTS[fault].backends:
            raise UsageError(f"{fault} needs real workloads", hint=f"use --backend {' or '.join(WORKLOAD_BACKENDS)}")
        check_supported([fault], backend or "sim")
    if output == "json":
        fields = (
            "name",
            "group",
            "description",
            "parameters",
            "required",
            "backends",
            "on_workloads",
            "acts_on",
            "example",
        )
        print_json({"faults": [{name: getattr(spec, name) for name in fields} for spec in specs]})
    elif fault is None:
        rows = [
            (
                spec.name,
                spec.group,
                ",".join(spec.backends) or "-",
                ",".join(spec.workload_backends) or "-",
                spec.description,
            )
            for spec in specs
        ]
        print_table(("fault", "group", "on nodes", "on workloads", "effect"), rows)
    else:
        (spec,) = specs
        print(f"{spec.name}: {spec.description}\nBackends: {', '.join(spec.backends or spec.workload_backends)}")
        if spec.on_workloads and spec.backends:
            print(f"On workloads, with selectors such as job:NAME/0: {', '.join(WORKLOAD_BACKENDS)}")
        print(f"Parameters: {spec.synopsis() or 'none'}")
        for name in spec.parameters:
            print(f"  {name:8} {PARAMETERS[name].description}")
        print(f"\n{spec.example_step()}")
    return OK


def fault_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add an option for each fault parameter. Parameters that only simulated faults take are hidden."""
    live = {name for spec in FAULTS.values() if spec.backends != ("sim",) for name in spec.parameters}
    live -= {"exits", "removes", "file"}  # these concern a scenario's system
    for name, parameter in reversed(PARAMETERS.items()):
        if name == "role":  # only the simulator's add-member takes it, and --role defines a probe
            continue
        command = click.option(
            *(("--group", "--groups", name) if name == "groups" else (f"--{name}",)),
            multiple=name == "groups",
            metavar="VALUE" if parameter.parse else "SELECTOR",
            help=parameter.description + " Repeatable." * (name == "groups"),
            hidden=name not in live,
        )(command)
    return command


@chaos.command()
@click.argument("fault")
@click.option(
    "--for", "--duration", "duration", default="30s", show_default=True, metavar="DURATION", help="How long it lasts."
)
@fault_options
@click.option(
    "--role",
    "roles",
    multiple=True,
    metavar="NAME=COMMAND",
    help="Define role:NAME as the allocations in which this shell command exits with 0. Repeatable.",
)
@remote_options
@directory_option
@output_option
def inject(
    fault: str,
    duration: str,
    roles: tuple[str, ...],
    address: str | None,
    token: str | None,
    chaos_api: str | None,
    directory: Path | None,
    output: str,
    **parameters: Any,
) -> int:
    """Inject FAULT into a running cluster, wait, and heal it. Ctrl-C heals it early.

    \b
    Examples:
      skerry chaos inject isolate --target leader --for 10s
      skerry chaos inject partition --group minority --group 'rest+agent:*'
      skerry chaos inject delay --from leader --to followers --latency 200ms
      skerry chaos inject partition --group job:etcd/0 --group rest
      skerry chaos inject command --target job:etcd/0 --run 'etcdctl defrag'
      skerry chaos inject kill --target job:redis/primary --role 'primary=redis-cli role|grep -q master'

    `skerry chaos faults --backend proxy` lists the faults. A selector is leader, follower, followers, replicas,
    minority, majority, rest, replica:ID, agent:ID or agent:*, or several of them joined by +. Allocations are
    job:NAME, job:NAME/INDEX, job:NAME/ROLE, job:NAME@NODE or role:ROLE, and NAME may be a pattern. Add /any,
    /minority or /majority for a sample, as in replicas/any or (job:a+job:b)/any.

    Exits with 6 if a fault on workloads, a clock or a disk touched nothing, or was not in place throughout.
    It also does if a command failed.
    """
    step = msgspec.convert({"t": "0s", "fault": find_fault(fault).name, **parameters}, Step)
    if not (duration_s := parse_seconds(duration, "--for")):
        raise UsageError("--for must be longer than zero")
    home = (directory or Path(DEV_DIRECTORY)).absolute()
    info = read_cluster_info(home) if address is None else None
    check_steps_supported([step], "netns" if info and info.get("netns") else "proxy")
    if step.fault == "apply":
        raise UsageError("apply is a step of a scenario with a [system]", hint="use `skerry run FILE` instead")
    check_fault(step, "chaos inject")
    if step.definition.ends_by_itself:
        duration_s = 0
    probes = _assignments("--role", roles)
    for role, command in probes.items():
        check_role(role, "--role")
        if not command.strip():  # the shell would exit with 0, and so give every allocation the role
            raise UsageError(f"--role {role} has no command", hint=f"write --role {role}=COMMAND")
    if address is None and info is None:
        raise UsageError(f"no cluster runs in {home}", hint="start one with `skerry dev`, or pass --dir or --address")

    async def hold(remote_trace: Path) -> Proof:
        cluster = (
            DevCluster(info)
            if info
            else await _remote_cluster(address or "", token, chaos_api, remote_trace, degraded=True)
        )
        return await hold_fault(cluster, step, duration_s, probes, progress)

    with deferring_signals(), temporary_directory("skerry-inject-") as scratch:
        proof = run_until_interrupted(hold(scratch))
    if output == "json":
        result = {"ok": not proof.problem, "fault": fault, "description": proof.description, "duration_s": duration_s}
        result |= {"touched": proof.counts, "untouched": proof.untouched, "nodes": msgspec.to_builtins(proof.nodes)}
        result |= {"commands": msgspec.to_builtins(proof.outcomes)} if proof.outcomes else {}
        print_json(result | {"problem": proof.problem, "notes": proof.notes})
    return UNKNOWN if proof.problem else OK


@chaos.command()
@remote_options
@directory_option
@output_option
def heal(address: str | None, token: str | None, chaos_api: str | None, directory: Path | None, output: str) -> int:
    """Remove all faults.

    Deletes the proxy's network faults (toxics), resumes paused processes, restarts killed ones, and ends all faults
    on workloads.

    For a remote cluster (--chaos-api), SKERRY_SUPERVISORS lists the processes as NAME=HOST:PORT,...
    SKERRY_CHAOS_AGENTS lists the agents' chaos endpoints in the same way. The Compose cluster sets both.

    \b
    Examples:
      skerry chaos heal
    """
    if chaos_api is not None:
        secret = token or token_from_environment()
        chaos_token = chaos_token_for(chaos_api, secret or "")
        remote = RemoteCluster({}, token=secret or "", chaos_api=chaos_api, chaos_token=chaos_token, trace=Path())
        healed = asyncio.run(heal_everything(remote))
    else:
        home = (directory or Path(DEV_DIRECTORY)).absolute()
        info = read_cluster_info(home)
        if info is None:
            raise UsageError(f"no cluster runs in {home}", hint="pass --dir, or --chaos-api for a remote cluster")
        healed = asyncio.run(heal_everything(DevCluster(info)))
    if output == "json":
        print_json({"ok": True, "healed": healed})
    else:
        names = dict.fromkeys(fault.partition(":")[0] for fault in healed)  # a link may have had several toxics
        print(f"healed: {', '.join(names) or 'nothing was broken'}")
    return OK


chaos.add_command(init_scenario)
chaos.add_command(judge_saved_run)
chaos.add_command(proxy)
