"""``skerry sim``: fuzz campaigns, single simulated runs, and the list of deliberate bugs."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import click

from chaos.errors import BreakUnknown
from chaos.search.results import describe_step
from chaos.simulation.fuzz.campaign import Campaign, RunOptions, parse_faults
from chaos.simulation.fuzz.report import Report, format_report
from chaos.simulation.fuzz.run import runner
from chaos.simulation.mutations import MUTATIONS, find_mutations
from skerry.cli.common import output_option, prepare_trace_dir
from skerry.cli.experiments.campaign_options import campaign_options
from skerry.cli.output import print_json, print_table, progress
from skerry.cli.paths import OUTPUT_DIRECTORY
from skerry.errors import FAILED, INTERRUPTED, OK, UNKNOWN, UsageError
from skerry.experiments.campaign.pool import count_cores
from skerry.experiments.campaign.record import check_not_started, open_campaign
from skerry.experiments.campaign.seeds import SEED_FORMAT, Seeds
from skerry.experiments.campaign.workers import Placement
from skerry.experiments.signals import deferring_signals

SEEDS_DEFAULT = 20
SEEDS_MAX = 10_000_000
COMPARED_DEFAULT = 20
SHRINK_TRIALS = 48


def run_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that override what a seed would choose."""
    for option in (
        click.option(
            "--policy",
            type=click.Choice(["fifo", "random", "pct"]),
            help="Order in which ready asyncio tasks run.  [default: chosen by the seed]",
        ),
        click.option(
            "--available/--no-available",
            default=None,
            help="Add available jobs and long splits.  [default: for a third of the seeds]",
        ),
        click.option("--faults", help="Inject only these of the seed's faults, such as 0,3 or none."),
        click.option(
            "--transport",
            type=click.Choice(["direct", "http"]),
            help="Pass messages directly, or through the real HTTP stack.  [default: http for 5% of seeds]",
        ),
        click.option(
            "--topology",
            type=click.Choice(["star", "ring", "mesh"]),
            help="Topology between the replicas.  [default: ring or mesh for 15% of seeds]",
        ),
        click.option("--break", "breaks", multiple=True, help="Enable a deliberate bug; see `skerry sim breaks`."),
    ):
        command = option(command)
    return command


@click.group(invoke_without_command=True)
@click.option("--seeds", type=click.IntRange(1, SEEDS_MAX), help=f"Number of seeds.  [default: {SEEDS_DEFAULT}]")
@click.option("--from", "first", type=click.IntRange(0), default=0, show_default=True, help="The first seed.")
@click.option("--seed", type=click.IntRange(0), help="Run only this seed.")
@click.option("--out", type=OUTPUT_DIRECTORY, help="Keep the results here, for --resume. With --seed: its trace.")
@click.option("--plan", "show_plan", is_flag=True, help="With --seed: show the seed's plan without running it.")
@click.option("--fail-fast", is_flag=True, help="Stop at the first failing seed.")
@click.option("--shrink/--no-shrink", default=True, show_default=True, help="Minimize the first failure.")
@click.option(
    "--compare",
    type=click.IntRange(0, SEEDS_MAX),
    help=f"Check determinism by rerunning this many seeds in another process.  [default: {COMPARED_DEFAULT}]",
)
@campaign_options("all cores")
@run_options
@output_option
@click.pass_context
def sim(
    ctx: click.Context,
    /,
    seeds: int | None,
    first: int,
    seed: int | None,
    out: Path | None,
    show_plan: bool,
    fail_fast: bool,
    shrink: bool,
    compare: int | None,
    workers: int | None,
    dask: str | None,
    resume: Path | None,
    faults: str | None,
    output: str,
    **options: Any,
) -> int:
    """Fuzz simulated clusters with random faults and check their invariants.

    Most seeds determine a cluster of 3 to 5 replicas and at least 4 agents, at least 50 jobs, and at least 3 faults.
    One in three instead updates the jobs of a full cluster, cuts all agents off, or submits broken releases.
    The same seed always gives the same run, byte for byte, on any number of workers. Exits 1 if a seed fails, and 6 if
    nothing failed but some check was inconclusive.

    \b
    Examples:
      skerry sim --seeds 200
      skerry sim --seeds 20000 --dask tls://scheduler:8786 --out night
      skerry sim --seed 17 --plan
    """
    if ctx.invoked_subcommand is not None:
        return OK
    if seed is not None and seeds is not None:
        raise UsageError("give --seeds or --seed, not both", hint="use --from to set the first of --seeds")
    if seed is None and (show_plan or faults is not None):
        raise UsageError("--plan and --faults need a single seed", hint="pass --seed")
    if seed is not None and (compare or resume or dask):
        hint = f"pass --from {seed} --seeds 1"
        raise UsageError("--seed runs in this process, without --compare, --resume or --dask", hint=hint)
    overrides = RunOptions(faults=parse_faults(faults), **options)
    find_mutations(overrides.breaks)  # so that a misspelled name is not taken for the problem of a worker
    shrink_trials = SHRINK_TRIALS if shrink and not overrides.breaks else 0
    if seed is not None:
        if show_plan:
            return _show_plan(overrides, seed, output)
        trace = out and prepare_trace_dir(out)
        return _print_report(_run_here(overrides, seed, trace, 0 if out or faults else shrink_trials), output)

    chosen = range(first, first + (seeds or SEEDS_DEFAULT))
    if compare is None:
        compare = 0 if overrides.breaks else COMPARED_DEFAULT
    placement = Placement(workers if dask else workers or count_cores(), dask)
    directory, record, code = resume or out, None, INTERRUPTED
    with suppress(KeyboardInterrupt), deferring_signals(), ExitStack() as stack:
        if directory is not None:
            if resume is None:
                check_not_started(directory)
                prepare_trace_dir(directory)
            inputs = (first, len(chosen), compare, overrides, shrink_trials, fail_fast)
            record = stack.enter_context(open_campaign(directory, inputs, SEED_FORMAT, is_resumed=resume is not None))
        trials = stack.enter_context(Seeds(placement.connect((), progress), record, progress))
        campaign = Campaign(
            trials.execute,
            overrides,
            say=progress,
            time_left=trials.time_left,
            shrink_trials=shrink_trials,
            fail_fast=fail_fast,
        )
        report = campaign.run_seeds(chosen, twice=_sample_seeds(chosen, compare))
        code = _print_report(report, output)
        if report.interrupted and directory is not None:
            progress(f"to continue, repeat the command with --resume {directory}")
        elif report.interrupted and (rest := chosen[report.seeds :]):
            progress(f"to continue, repeat the command with --from {rest.start} --seeds {len(rest)}")
    return code


@sim.command("breaks")
@click.argument("names", nargs=-1, metavar="[BREAK]...")
@output_option
def breaks_command(names: tuple[str, ...], output: str) -> int:
    """List the deliberate bugs that --break can enable.

    Each is shown with the checker that must catch it.

    \b
    Examples:
      skerry sim breaks
    """
    try:
        rows = find_mutations(names) if names else [mutation for _, mutation in sorted(MUTATIONS.items())]
    except BreakUnknown as error:
        raise UsageError(error.message, hint=error.hint or "") from None
    if output == "json":
        found = [{"name": mutation.name, "checker": mutation.checker, "lesson": mutation.lesson} for mutation in rows]
        print_json({"breaks": found})
    else:
        print_table(
            ("mutation", "caught by", "what is wrong"),
            [(mutation.name, mutation.checker, mutation.lesson) for mutation in rows],
        )
    return OK


def _run_here(overrides: RunOptions, seed: int, out: Path | None, shrink_trials: int) -> Report:
    """Run one seed in this process, where a debugger or a profiler sees it."""
    # Simulated code would catch a KeyboardInterrupt, and report it as its own failure.
    before = signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        with runner(overrides.breaks, out=out) as run_plan:
            campaign = Campaign(lambda run, _: run.run(run_plan), overrides, say=progress, shrink_trials=shrink_trials)
            return campaign.run_seeds([seed])
    finally:
        signal.signal(signal.SIGINT, before)


def _sample_seeds(seeds: range, count: int) -> Sequence[int]:
    """Pick `count` evenly spaced seeds."""
    count = min(count, len(seeds))
    return [seeds[number * len(seeds) // count] for number in range(count)]


def _print_report(report: Report, output: str) -> int:
    if output == "json":
        print_json(report)
    else:
        print("\n".join(format_report(report)))
    if not report.ok:
        return FAILED
    if report.interrupted:
        return INTERRUPTED
    return UNKNOWN if report.undecided else OK


def _show_plan(overrides: RunOptions, seed: int, output: str) -> int:
    plan = overrides.apply(overrides.draw(seed))
    if output == "json":
        print_json({"plan": plan})
        return OK
    profile = plan.profile
    print(f"seed {seed}: {len(profile.replicas)} replicas, {len(profile.agents)} agents, over {profile.transport}")
    print(f"{profile.topology} topology")
    print(f"lease {profile.lease.duration_ms} ms, election timeout {profile.raft.election_timeout_ms} ms")
    print(f"fault phase {profile.safety_ms} ms, {len(plan.load)} requests")
    print(f"healthy in the recovery phase: {', '.join(plan.core)}")
    print_table(("number", "fault"), [(number, describe_step(step)) for number, step in enumerate(plan.faults)])
    return OK
