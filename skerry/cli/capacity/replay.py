"""``skerry replay``: compare policies on a recorded workload, without a cluster."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
import structlog

from cluster.runtime.links import check_output
from scheduler.engine.inputs import Profile
from scheduler.engine.profiles import BUILT_IN
from scheduler.server.main import load_profiles
from skerry.cli.common import output_option
from skerry.cli.output import print_json, print_table, progress
from skerry.cli.paths import OutputPath
from skerry.errors import UsageError
from skerry.replay.description import POLICIES_MAX, read_description
from skerry.replay.example import write_example
from skerry.replay.policies import Policy
from skerry.replay.report import render
from skerry.replay.simulation import Replay
from skerry.replay.summary import Result, change_percent, comparison, summarise
from skerry.replay.workloads import read_workload

_PATH = click.Path(path_type=Path)


@click.command()
@click.argument("workloads", nargs=-1, type=_PATH, metavar="[WORKLOAD]...")
@click.option("--cluster", type=_PATH, metavar="FILE", help="The TOML file that describes nodes, sites and policies.")
@click.option(
    "--policy",
    "names",
    multiple=True,
    metavar="NAME",
    help="A policy of the cluster file, or a profile. Repeatable; the first is the baseline. Default: all policies of "
    "the file, or else spread and binpack.",
)
@click.option(
    "--report", type=OutputPath(), default="replay.html", show_default=True, help="Where the HTML report goes."
)
@click.option("--example", is_flag=True, help="Write a small example to ./replay-example and replay it.")
@output_option
def replay(
    workloads: Sequence[Path], cluster: Path | None, names: Sequence[str], report: Path, example: bool, output: str
) -> None:
    """Replay a recorded workload on a described cluster under several policies, and compare the results.

    The real scheduler runs in virtual time, so no cluster is needed. A workload is a Standard Workload Format file, an
    openb task list or a CSV table of CPU utilisation, and may be gzipped. Several workloads run together.

    \b
    Examples:
      skerry replay --example
      skerry replay jobs.swf.gz --cluster cluster.toml --policy spread --policy binpack
    """
    if example and not workloads and cluster is None:
        directory = Path("replay-example")
        check_output(directory)
        with _writing(directory):
            cluster, workloads = write_example(directory)
        progress(f"running: skerry replay {' '.join(map(str, workloads))} --cluster {cluster}")
    elif example or not workloads or cluster is None:
        raise UsageError("give either a workload and --cluster, or --example", hint="try skerry replay --example")
    if report.is_dir() or not report.parent.is_dir() or report.suffix not in (".html", ".htm"):
        raise UsageError(f"--report {report} cannot be used", hint="name an .html file in a directory that exists")
    description = read_description(cluster)
    policies, profiles = _select(description.policies, names)
    workload = read_workload(workloads, description)
    results = []
    for policy in policies:
        progress(f"replaying {len(workload.arrivals):,} jobs on {len(description.nodes):,} nodes under {policy.name}")
        results.append(summarise(Replay(description, workload, policy, profiles).run()))
    notes = [f"{result.policy} first refused {result.first_refusal}." for result in results if result.first_refusal]
    if workload.skipped:
        notes.append(f"Skipped {workload.skipped:,} jobs without a run time or processors.")
    _show(results, output)
    for note in notes:
        progress(note)
    title = f"Replay of {', '.join(file.name for file in workloads)}"
    with _writing(report):
        report.write_text(render(title, description, results, notes), encoding="utf-8", errors="replace")
    progress(f"wrote {report}")


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}", hint="check its permissions") from None


def _select(defined: Sequence[Policy], names: Sequence[str]) -> tuple[list[Policy], Mapping[str, Profile]]:
    """Return the named policies and the available profiles. Plugins are loaded only if a policy needs one."""
    by_name = {policy.name: policy for policy in defined}
    wanted = dict.fromkeys(names or by_name or ("spread", "binpack"))
    policies = [by_name.get(name) or Policy(name=name, profile=name) for name in wanted]
    if len(policies) > POLICIES_MAX:
        raise UsageError(f"{len(policies)} policies are too many", hint=f"compare at most {POLICIES_MAX} at a time")
    profiles = BUILT_IN
    selected = [policy.profile for policy in policies if policy.profile is not None]
    if any(profile not in BUILT_IN for profile in selected):
        profiles = load_profiles(structlog.wrap_logger(structlog.PrintLogger(sys.stderr)))
    for profile in selected:
        if profile not in profiles:
            hint = f"the policies are {', '.join(by_name) or 'none'}; the profiles are {', '.join(profiles)}"
            raise UsageError(f"there is no profile {profile}", hint=hint)
    return policies, profiles


def _show(results: Sequence[Result], output: str) -> None:
    if output == "json":
        base = results[0].figures
        policies = [
            {
                "name": result.policy,
                "figures": result.figures,
                "change_percent": {name: change_percent(value, base[name]) for name, value in result.figures.items()},
            }
            for result in results
        ]
        print_json({"baseline": results[0].policy, "policies": policies})
        return
    rows = []
    for figure, cells in comparison(results):
        texts = [f"{text} ({change:+,.1f}%)" if change else text for text, change in cells]
        rows.append((figure.label, *texts))
    print_table(("figure", *(result.policy for result in results)), rows)
