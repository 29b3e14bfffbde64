"""Run a benchmark: ``python -m benchmarks NAME``. Results are printed, and some are also saved in ``out/bench``.

``data`` downloads the recorded workloads, and ``tables`` reruns the component tables of the documentation.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import TYPE_CHECKING, Any

import click
import msgspec

from benchmarks.datasets.sources import DATA_SETS, DEFAULT_DIRECTORY, GITHUB
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.cli import main as root
from skerry.cli.common import output_option
from skerry.cli.output import print_json, print_table, progress
from skerry.errors import UsageError
from testbed.doc_tables import rewrite_table

if TYPE_CHECKING:
    from benchmarks.policies.results import Cell

docs_option = click.option(
    "--docs",
    type=click.Path(path_type=Path, exists=True, dir_okay=False, writable=True),
    help="Rewrite the generated table of this document.",
)
traces_option = click.option(
    "--traces",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_DIRECTORY,
    show_default="out/traces",
    help="The directory of the data sets, which `data` fills.",
)


@click.group()
def bench() -> None:
    """Measure this build on this machine; figures are medians of several runs."""


@bench.command()
@click.argument("names", nargs=-1, type=click.Choice([data_set.name for data_set in DATA_SETS]))
@traces_option
@click.option("--mirror", default=GITHUB, show_default=True, metavar="URL", help="A server with GitHub's URL paths.")
def data(names: tuple[str, ...], traces: Path, mirror: str) -> int:
    """Download the public data sets, by default all, and print their licences. Exit with 1 if one fails.

    A file is stored only if it equals the one that the published figures were measured with. Intact files are kept.
    """
    from benchmarks.datasets.download import DataSetError, install

    failed = []
    for data_set in (data_set for data_set in DATA_SETS if not names or data_set.name in names):
        print(f"{data_set.name}: {data_set.credit}", flush=True)
        try:
            is_new = asyncio.run(install(data_set, traces, mirror))
        except DataSetError as error:
            root.show_error(error, [])
            failed.append(data_set.name)
        else:
            print(f"  {'downloaded' if is_new else 'present'} and verified: {traces / data_set.name}")
    if failed:
        progress(f"failed: {', '.join(failed)}")
    return 1 if failed else 0


@bench.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--list", "only_list", is_flag=True, help="Show each table's command, duration and what it lacks here.")
@traces_option
def tables(names: tuple[str, ...], only_list: bool, traces: Path) -> int:
    """Rerun component benchmarks, by default all, and rewrite their tables in docs/.

    A NAME is a table, its first word, `replays` for all in virtual time, or `timed` for the others, which need an idle
    machine. A table that is skipped or fails keeps its old figures, the others still run, and the exit code is 1.
    """
    from benchmarks.tables import ROOT, missing, rerun, select

    selected = select(names)
    if only_list:
        rows = [
            (table.name, f"{table.minutes:g}", f"python -m {table.command}", ", ".join(missing(table, traces)))
            for table in selected
        ]
        print_table(("table", "minutes", "command", "lacks"), rows)
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    problems = {}
    for table in selected:
        progress(f"{table.name}: python -m {table.command} (about {table.minutes:g} min)")
        if problem := rerun(table, traces, ROOT / "docs", ROOT / "out/bench"):
            problems[table.name] = problem
        progress(f"{table.name}: {problem or f'rewritten in docs/{table.page}'}")
    print(f"{len(selected) - len(problems)} of {len(selected)} tables succeeded")
    for name, problem in problems.items():
        print(f"{name} {problem}")
    return 1 if problems else 0


@bench.command()
@click.option(
    "--runs", type=click.IntRange(1, 100), default=5, show_default=True, help="Rounds per figure; the median counts."
)
@click.option("--seconds", type=click.FloatRange(0.2, 600), default=1.5, show_default=True, help="Length of one load.")
@click.option("--outstanding", default="1,64,512", show_default=True, help="Proposals in flight, comma-separated.")
@click.option(
    "--strikes",
    type=click.IntRange(0, 100),
    default=20,
    show_default=True,
    help="Leaders to kill, as many to cut off, and as many to stop.",
)
@click.option(
    "--peers/--no-peers",
    default=True,
    show_default=True,
    help="Measure etcd and PySyncObj in the same rounds. Missing system packages are listed, not installed.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    default=Path("out/bench/raft.json"),
    show_default=True,
    help="Where the result goes.",
)
@output_option
def raft(runs: int, seconds: float, outstanding: str, strikes: int, peers: bool, out: Path, output: str) -> int:
    """Measure durable writes, linearizable reads and leader failover on three replicas, next to etcd."""
    from benchmarks.raft.report import markdown_table
    from benchmarks.raft.run import Peers, run_bench
    from benchmarks.raft.setup import prepare

    depths = _numbers("--outstanding", outstanding, 1024)

    async def measure() -> dict[str, Any]:
        with TemporaryDirectory(prefix="skerry-peers-") as place:
            found = await prepare(Path(place), progress) if peers else Peers()
            progress(f"{runs} rounds with loads of {seconds:g} s, then {strikes} leaders killed, cut off and stopped")
            return await run_bench(runs=runs, seconds=seconds, outstanding=depths, strikes=strikes, peers=found)

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no member of a peer outlives this
    result = asyncio.run(measure())
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps({"v": 1, **result}, indent=1) + "\n", encoding="utf-8")
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--runs", type=click.IntRange(1, 100), default=5, show_default=True, help="Rounds; the median counts.")
@click.option(
    "--allocations", type=click.IntRange(1, 1_000_000), default=100_000, show_default=True, help="Size of the state."
)
@click.option("--nodes", type=click.IntRange(1, 10_000), default=1_000, show_default=True, help="Nodes they run on.")
@click.option("--jobs", default="1,1000", show_default=True, help="In how many jobs, comma-separated.")
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    default=Path("out/bench/state.json"),
    show_default=True,
    help="Where the result goes.",
)
@output_option
def state(runs: int, allocations: int, nodes: int, jobs: str, out: Path, output: str) -> int:
    """Measure snapshotting and restoring a large state."""
    from benchmarks.state import markdown_table, run_bench

    counts = _numbers("--jobs", jobs, allocations)
    results = []
    for count in counts:
        progress(f"{allocations} allocations in {count} jobs on {nodes} nodes, {runs} rounds")
        results.append(run_bench(allocations=allocations, nodes=nodes, jobs=count, runs=runs))
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps({"v": 1, "results": results}, indent=1) + "\n", encoding="utf-8")
    print_json({"results": results}) if output == "json" else print(markdown_table(results))
    return 0


def _numbers(option: str, text: str, most: int) -> list[int]:
    """Parse a comma-separated list of numbers from 1 to `most`. Raises UsageError."""
    try:
        numbers = [int(part) for part in text.split(",")]
    except ValueError:
        raise UsageError(f"{option} {text} is not a list of numbers", hint="such as 1,64") from None
    if min(numbers) < 1 or max(numbers) > most:
        raise UsageError(f"{option} takes numbers from 1 to {most}", hint="such as 1,64")
    return numbers


@bench.command()
@click.option(
    "--nodes",
    type=click.Path(path_type=Path),
    default=DEFAULT_DIRECTORY / "openb/openb_node_list_gpu_node.csv",
    help="List of nodes: sn,cpu_milli,memory_mib,gpu,model. Default: the trace's GPU nodes, from `data`.",
)
@click.option(
    "--pods",
    type=click.Path(path_type=Path),
    default=DEFAULT_DIRECTORY / "openb/openb_pod_list_default.csv",
    help="List of tasks: name,cpu_milli,memory_mib,num_gpu,gpu_milli[,gpu_spec]. Default: the trace's default list.",
)
@click.option(
    "--policy",
    default="default",
    show_default=True,
    help="Placement profile: default (none is set), fragmentation (or fgd), binpack, spread or balanced.",
)
@click.option("--seeds", type=click.IntRange(1, 1000), default=3, show_default=True, help="Orders of arrival.")
@output_option
def openb(nodes: Path, pods: Path, policy: str, seeds: int, output: str) -> int:
    """Measure GPU allocation under a placement policy, on lists in the format of Alibaba's openb trace.

    Tasks arrive in random order until they have requested 130 % of the GPUs. Allocation is measured at the end, and
    fragmentation when 100 % have been requested.
    """
    from benchmarks.policies.openb import POLICIES, published, run_bench

    if policy not in POLICIES:
        raise UsageError(f"--policy {policy} is not known", hint=f"one of {', '.join(POLICIES)}")
    result = run_bench(nodes, pods, policy, seeds)
    others = published(pods)
    if output == "json":
        print_json({**result, "published": others})
        return 0
    print_table(
        ("figure", "mean", "std"), [(name, *row.values()) for name, row in result.items() if isinstance(row, dict)]
    )
    for name, row in (others or {}).items():
        print(f"published {name}: {', '.join(f'{policy} {value}' for policy, value in row.items())}")
    return 0


@bench.command("gpu-packing")
@traces_option
@output_option
def gpu_packing(traces: Path, output: str) -> int:
    """Compare the placement profiles with published results, on five task lists of the openb trace."""
    from benchmarks.policies.openb import compare

    return _compare({"packing": compare}, traces, output)


@bench.command()
@click.option("--day", type=click.Path(path_type=Path), required=True, help="A PlanetLab day: vm,t0,t1,...")
@output_option
def replay(day: Path, output: str) -> int:
    """Measure the CPU time and memory of replaying one PlanetLab day on 800 nodes."""
    from benchmarks.policies.planetlab import run_bench

    rows = run_bench(day)
    if output == "json":
        print_json({"results": rows})
    else:
        print_table(list(rows[0]), [list(row.values()) for row in rows])
    return 0


@bench.command()
@click.option("--nodes", type=click.IntRange(1, 50_000), default=10_000, show_default=True, help="Size of the cluster.")
@click.option(
    "--allocations", type=click.IntRange(1_000, 900_000), default=500_000, show_default=True, help="To be placed."
)
@click.option(
    "--classes", type=click.IntRange(1, 1_000), default=200, show_default=True, help="Distinct requests, by Zipf's law."
)
@click.option("--runs", type=click.IntRange(1, 100), default=1, show_default=True, help="Rounds; the median counts.")
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    default=Path("out/bench/place.json"),
    show_default=True,
    help="Where the result goes.",
)
@output_option
def place(nodes: int, allocations: int, classes: int, runs: int, out: Path, output: str) -> int:
    """Measure the planner's throughput, latency and memory."""
    from benchmarks.place.run import markdown_table, run_bench

    result = run_bench(nodes=nodes, allocations=allocations, classes=classes, runs=runs, say=progress)
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps({"v": 1, **result}, indent=1) + "\n", encoding="utf-8")
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--owners", default="1,2,3", show_default=True, help="How many replicas place, comma-separated.")
@click.option("--seconds", type=click.FloatRange(1, 600), default=8, show_default=True, help="Length of one load.")
@click.option(
    "--rate", type=click.FloatRange(1, 100_000), default=800, show_default=True, help="Placements offered a second."
)
@click.option("--callers", type=click.IntRange(1, 1_000), default=64, show_default=True, help="Jobs kept waiting.")
@click.option("--nodes", type=click.IntRange(1, 5_000), default=100, show_default=True, help="Nodes with a session.")
@click.option(
    "--stuck",
    type=click.IntRange(0, 50_000),
    default=0,
    show_default=True,
    help="Unschedulable jobs that stay pending.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    default=Path("out/bench/submit.json"),
    show_default=True,
    help="Where the result goes.",
)
@click.option(
    "--compare-tls", "tls_rounds", type=click.IntRange(0), default=0, metavar="ROUNDS",
    help="Instead, compare the throughput with and without TLS, this many times each.",
)  # fmt: skip
@output_option
def submit(
    tls_rounds: int,
    owners: str,
    seconds: float,
    rate: float,
    callers: int,
    nodes: int,
    stuck: int,
    out: Path,
    output: str,
) -> int:
    """Measure the path from HTTP submission to committed placement on three replica processes.

    A closed loop measures peak throughput and an open loop measures latency. Then the leader is killed.
    """
    from benchmarks.submit.run import compare_tls, markdown_table, run_bench, tls_table

    counts = _numbers("--owners", owners, 3)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    load: dict[str, Any] = {"seconds": seconds, "callers": callers, "nodes": nodes, "stuck": stuck, "say": progress}
    if tls_rounds:
        result = asyncio.run(compare_tls(owners=counts[-1], rounds=tls_rounds, **load))
        table, out = tls_table(result), out.with_stem(f"{out.stem}-tls")
    else:
        result = asyncio.run(run_bench(owners=counts, per_s=rate, **load))
        table = markdown_table(result)
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps({"v": 1, **result}, indent=1) + "\n", encoding="utf-8")
    print_json(result) if output == "json" else print(table)
    return 0


@bench.command()
@click.option("--nodes", default="100,1000,10000", show_default=True, help="Cluster sizes, comma-separated.")
@click.option(
    "--run", "runs", multiple=True, default=("settle,idle,offered,kill",), show_default=True, metavar="NAME",
    help="Runs, in order, on one cluster per size. Comma-separated or repeated.",
)  # fmt: skip
@click.option(
    "--prepared",
    type=click.Path(path_type=Path, file_okay=False),
    help="Start with --per-node allocations on each node. That state is built once, and cached in this directory.",
)
@click.option(
    "--chart",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    help="Plot P99 against the rate in this SVG file.",
)
@click.option("--seconds", type=click.FloatRange(0.5, 600), default=15, show_default=True, help="Length of one load.")
@click.option(
    "--hold-seconds", type=click.FloatRange(1, 86_400), default=300, show_default=True, help="Length of `hold`."
)
@click.option(
    "--rate", type=click.FloatRange(1, 100_000), default=800, show_default=True, help="Placements offered a second."
)
@click.option("--per-node", type=click.IntRange(1, 100), default=50, show_default=True, help="Allocations of `fill`.")
@click.option(
    "--copies", type=click.IntRange(1, 100_000), default=100_000, show_default=True, help="Allocations of `big-job`."
)
@click.option("--tls/--no-tls", default=True, show_default=True, help="Use TLS on all links, sessions and the API.")
@click.option(
    "--source",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="Run the replicas and the nodes' protocol code from this checkout of another commit.",
)
@click.option("--repeat", type=click.IntRange(1, 100), default=1, show_default=True, help="Rounds, on new clusters.")
@click.option("--keep", type=click.Path(path_type=Path, file_okay=False), help="Keep logs and data in this directory.")
@click.option(
    "--save", type=click.Path(path_type=Path, dir_okay=False), help="Add each phase to this result file as it ends."
)
@click.option(
    "--compare", "baseline", type=click.Path(path_type=Path, dir_okay=False),
    help="Print the ratio of the medians to those of this saved result.",
)  # fmt: skip
@click.option(
    "--from", "saved", type=click.Path(path_type=Path, dir_okay=False),
    help="Use this saved result instead of measuring.",
)  # fmt: skip
@docs_option
@output_option
def scale(
    nodes: str,
    runs: tuple[str, ...],
    chart: Path | None,
    repeat: int,
    keep: Path | None,
    save: Path | None,
    baseline: Path | None,
    saved: Path | None,
    docs: Path | None,
    output: str,
    **load: Any,
) -> int:
    """Measure replicas with many simulated nodes. Exit with 1 if a run's condition fails.

    \b
    The nodes register first. Then come the runs:
      settle      wait until the sessions have moved to their shard owners
      idle        only heartbeats
      offered     submit --rate placements a second, and measure their latency; all placed, no election or lapse
      mixed       like offered, with unlike jobs that have ports and placement rules
      churn       like mixed, but each job ends after 5 s: batch jobs succeed, and services are stopped
      kinds       the load of offered, beside one job of each kind in turn; all must be placed
      kill        kill the leader, and wait until every node has renewed its lease
      restart     kill the leader, start it again, and wait until it has caught up; no lease may lapse
      rolling     stop and start each replica gracefully; no lease may lapse
      hold        stay up through a leader kill, then kill a node; no other lease may lapse
      fill        place --per-node allocations per node, then idle and offered; no lease may lapse
      overload    submit at three times the sustainable rate; no lapse, election or lost job
      big-job     submit, update and stop a job of --copies allocations; no election
      burst       submit 400 jobs at once
      exhaustion  fill the cluster, submit more, then free the capacity

    offered, mixed and churn can have their own rate and seconds, as in mixed:400 or mixed:800:60. Equal steps have
    equal arrivals. For each of these loads, the highest rate that keeps a P99 of 80 ms is reported.

    Phases with a load also count log entries, consensus rounds, socket writes and task switches per placement, and
    split the latency. benchmarks/scale/costs.py defines these figures. Each election is listed with its cause.
    The phase `clear` stops the jobs of the previous run, except before restart. The replicas have default settings,
    and the default namespace may use the whole cluster. The first phase is `register`, or `resume` with --prepared.

    --docs takes docs/benchmarks.md. It also rewrites the charts and the sizing guide, from all phases in --save.
    Phases with the same name, rate and cluster size count as repeats, and are shown as a median with its range.
    A table whose runs are not in that file becomes "Not measured".

    To compare two versions, run them alternately, the older one with --source, and --save each to its own file.
    Then pass one file to --from and the other to --compare. Two runs of the same code can differ by 15%.
    """
    from benchmarks.machine import machine
    from benchmarks.scale import report
    from benchmarks.scale.docs import SIZING, write_docs
    from benchmarks.scale.rates import describe_rates, highest_rates, rate_plot
    from benchmarks.scale.runs import Options, parse_runs, run_bench
    from chaos.report.pages.plot import image

    sizes, steps = _numbers("--nodes", nodes, 20_000), parse_runs(runs, is_prepared=load["prepared"] is not None)
    before = None if baseline is None else report.load(baseline)["phases"]
    if saved is not None and save is not None:
        raise UsageError("--from measures nothing that --save could save", hint="leave one of them out")
    if docs is not None and not (docs.parent / SIZING).is_file():
        raise UsageError(f"{docs.parent / SIZING} does not exist", hint="pass --docs docs/benchmarks.md")
    if chart is not None and not chart.parent.is_dir():
        raise UsageError(f"{chart.parent} is not a directory", hint="create it, or pass another file to --chart")
    _check_source(load["source"], load["prepared"])
    if save is not None:
        report.save(save, [])  # a file that cannot be used is reported before the measurement
    if keep is not None:
        keep.mkdir(parents=True, exist_ok=True)

    def ended(phase: dict[str, Any]) -> None:
        progress(report.describe(phase))
        if save is not None:
            report.save(save, [phase])

    if saved is None:
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
        phases = asyncio.run(run_bench(sizes * repeat, steps, Options(**load), keep, ended))
        result: dict[str, Any] = {"v": 1, "environment": machine(), "phases": phases}
    else:
        result = report.load(saved)
        phases = result["phases"]
        progress("\n".join(map(report.describe, phases)))
    if docs is not None:
        write_docs(docs, result if save is None else report.load(save))
    if chart is not None:
        chart.write_text(image(rate_plot(phases)), encoding="utf-8")
    for sentence in describe_rates(phases):
        progress(sentence)
    changes = [] if before is None else report.compare(before, phases)
    if output == "json":
        comparison = json.loads(json.dumps(changes))  # medians as plain numbers
        print_json({**result, "highest_rates": highest_rates(phases), "comparison": comparison})
    elif changes:
        print_table(list(changes[0]), [[f"{value}" for value in row.values()] for row in changes])
    elif before is not None:
        progress(f"{baseline} has none of these phases at these sizes")
    return 1 if any(phase["problems"] for phase in phases) else 0


def _check_source(source: Path | None, prepared: Path | None) -> None:
    if source is not None and not (source / "scheduler").is_dir():  # this commit would run instead
        raise UsageError(f"{source} is not a checkout of Skerry", hint="create one with `git worktree add`")
    if source is not None and prepared is not None:
        raise UsageError("--prepared builds a state for this commit only", hint=f"run the benchmark in {source}")


@bench.command("owners")
@click.option("--replicas", default="3,5,9", show_default=True, help="Cluster sizes, comma-separated.")
@click.option(
    "--load", "loads", type=click.Choice(("plain", "planning", "nodes")), multiple=True, help="[default: all]"
)
@click.option("--quota", type=click.FloatRange(0.05, 2), default=0.1, show_default=True, help="Cores per replica.")
@click.option("--nodes", type=click.IntRange(1, 10_000), default=1000, show_default=True, help="Nodes to place on.")
@click.option("--seconds", type=click.FloatRange(1, 600), default=15, show_default=True, help="Length of one load.")
@click.option("--repeat", type=click.IntRange(1, 100), default=1, show_default=True, help="Rounds, on new clusters.")
@click.option("--tls/--no-tls", default=True, show_default=True, help="Use TLS on all links, sessions and the API.")
@docs_option
def compare_owners(replicas: str, loads: tuple[str, ...], repeat: int, docs: Path | None, **sizes: Any) -> int:
    """Compare clusters of three voters and further observers, with the same CPU quota for every replica.

    \b
    It needs root, for cgroups. The loads are:
      plain     placements a second of identical jobs
      planning  placements a second of jobs with soft spread and anti-affinity rules
      nodes     the most nodes whose heartbeats are confirmed, at four a second each

    --docs takes docs/guides/sizing.md.
    """
    from benchmarks.owners import report
    from benchmarks.owners.run import VOTERS, Figure, Options, measure

    counts, options = _numbers("--replicas", replicas, 15), Options(**sizes)
    if min(counts) < VOTERS:
        raise UsageError(f"--replicas {replicas} has too small a cluster", hint=f"{VOTERS} replicas vote")
    if max(counts) * options.quota > 0.75 * len(os.sched_getaffinity(0)):
        raise UsageError("the quotas leave too little of this machine for the nodes", hint="lower --quota")
    figures: list[Figure] = []

    async def collect() -> None:
        async for figure in measure(counts * repeat, loads or ("plain", "planning", "nodes"), options):
            progress(str(figure))
            figures.append(figure)

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process or cgroup outlives this
    asyncio.run(collect())
    table = report.table(figures, options)
    print(table)
    if docs is not None:
        rewrite_table(docs, "bench owners", table)
    return 0


@bench.command()
@click.option("--minutes", type=click.FloatRange(1, 1440), default=30, show_default=True, help="Length of the run.")
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    default=Path("out/bench/soak.json"),
    show_default=True,
    help="Where the result goes.",
)
@output_option
def soak(minutes: float, out: Path, output: str) -> int:
    """Run a live cluster with job churn, traffic and faults. Needs root.

    Exit with 1 if memory, descriptors, kernel objects, disk use or latency grow, or if the traffic stops. The first
    third is warm-up, so a run of a few minutes may fail. A failed run keeps the cluster's directory.
    """
    from benchmarks.soak.report import markdown_report
    from benchmarks.soak.run import run_soak

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    directory = Path(mkdtemp(prefix="skerry-soak-"))
    progress(f"the cluster's directory is {directory / 'dev'}")
    result = run_soak(directory / "dev", 60 * minutes, progress)
    document = msgspec.to_builtins(result)
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps({"v": 1, **document}) + "\n", encoding="utf-8")
    report = markdown_report(result)
    print_json(document) if output == "json" else print(report)
    if not result.problems:
        shutil.rmtree(directory)
    return 1 if result.problems else 0


@bench.command()
@click.option("--only", default="", metavar="TEXT", help="Measure only the systems whose name contains this.")
@click.option("--nodes", type=click.IntRange(1, 5_000), default=1_000, show_default=True, help="Simulated nodes.")
@click.option("--placements", type=click.IntRange(1, 100_000), default=2_000, show_default=True, help="Requests.")
@click.option("--callers", type=click.IntRange(1, 1_000), default=128, show_default=True, help="Pending placements.")
@click.option("--tasks", type=click.IntRange(1, 10_000), default=64, show_default=True, help="Size of the batch job.")
@click.option("--slots", type=click.IntRange(1, 256), default=32, show_default=True, help="Tasks that fit at a time.")
@click.option("--repeat", type=click.IntRange(1, 100), default=3, show_default=True, help="Rounds; the median counts.")
@click.option("--timeout", type=click.FloatRange(1, 86_400), default=300, show_default=True, help="Seconds per system.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    default=Path("out/bench/peers.json"),
    show_default=True,
    help="Where the result goes.",
)
@docs_option
@output_option
def peers(only: str, repeat: int, timeout: float, out: Path, docs: Path | None, output: str, **sizes: int) -> int:
    """Run the same work on Skerry, Kubernetes and Nomad, and say what is unequal. Needs root.

    The systems are placements/skerry, placements/kubernetes, tasks/skerry, tasks/nomad-exec and tasks/nomad-raw_exec.
    Missing peers are installed from conda-forge with micromamba, into ~/.cache/skerry/peers.
    """
    from benchmarks.peers.loads import Options
    from benchmarks.peers.report import markdown, write_docs
    from benchmarks.peers.run import SYSTEMS, run_bench

    if not (systems := [system for system in SYSTEMS if only in system]):
        raise UsageError(f"--only {only} matches no system", hint=f"the systems are {', '.join(SYSTEMS)}")
    if only and docs is not None:
        raise UsageError("--docs needs all systems from one run", hint="leave out --only")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    result = run_bench(systems, Options(**sizes), repeat, timeout, progress)
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps({"v": 1, **result}, indent=1) + "\n", encoding="utf-8")
    if docs is not None:
        write_docs(docs, result)
    print_json(result) if output == "json" else print(markdown(result))
    return 0


@bench.command()
@click.option("--runs", type=click.IntRange(1, 100), default=5, show_default=True, help="Runs; the median counts.")
@click.option("--seconds", type=click.IntRange(1, 600), default=3, show_default=True, help="Length of one load.")
@output_option
def gateway(runs: int, seconds: int, output: str) -> int:
    """Measure the gateway next to a bare aiohttp proxy and HAProxy, and its memory for a 1 GB body."""
    from benchmarks.gateway import markdown_table, run_bench

    if missing := [name for name in ("wrk", "haproxy") if shutil.which(name) is None]:
        raise UsageError(f"{missing[0]} was not found", hint="install the Debian packages wrk and haproxy")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    result = run_bench(runs, seconds, progress)
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--runs", type=click.IntRange(1, 1000), default=10, show_default=True, help="Starts per driver.")
@click.option("--driver", "only", multiple=True, help="Measure only this driver; repeatable.")
@output_option
def drivers(runs: int, only: tuple[str, ...], output: str) -> int:
    """Measure the start time and memory of each driver. Needs root."""
    from benchmarks.sandboxes.drivers import markdown_table, run_bench

    result = asyncio.run(run_bench(runs, only))
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--runs", type=click.IntRange(1, 100), default=5, show_default=True, help="Migrations per method.")
@click.option("--mib", type=click.IntRange(2, 8192), default=256, show_default=True, help="Data in the guest's memory.")
@click.option("--gbit", type=click.FloatRange(0.01), default=1.0, show_default=True, help="The link's Gbit/s.")
@output_option
def precopy(runs: int, mib: int, gbit: float, output: str) -> int:
    """Compare the downtime of a microVM's pre-copy migration with stop-and-copy. Needs root."""
    from benchmarks.sandboxes.precopy import markdown_table, run_bench

    result = asyncio.run(run_bench(runs, mib, gbit))
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--starts", type=click.IntRange(2, 200), default=30, show_default=True, help="Allocations of each kind.")
@output_option
def functions(starts: int, output: str) -> int:
    """Measure WebAssembly starts against oci, and warm against cold starts. Needs root."""
    from benchmarks.sandboxes.functions import markdown_table, run_bench

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    result = run_bench(starts)
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.argument("log", type=click.Path(path_type=Path, exists=True, dir_okay=False), required=False)
@traces_option
@click.option(
    "--time-scale", "scales", type=click.FloatRange(0.1, 10), multiple=True, default=(0.8,), help="Repeatable."
)
@click.option(
    "--nodes", type=click.Choice([str(1 << n) for n in range(8)]), default="1", help="Nodes for the 128 processors."
)
@output_option
def deadlines(log: Path | None, traces: Path, scales: tuple[float, ...], nodes: str, output: str) -> int:
    """Compare deadlines with a plain queue on LOG, in the Standard Workload Format. Default: the NASA iPSC/860 log."""
    from benchmarks.policies.deadlines import markdown_table, run_bench

    result = run_bench(log or traces / "swf_nasa/nasa_ipsc_days_1_61.csv.gz", scales, int(nodes), progress)
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--runs", type=click.IntRange(1, 100), default=5, show_default=True, help="Rounds of about 30 s each.")
@output_option
def autoscale(runs: int, output: str) -> int:
    """Measure the wake-up from zero replicas, and the time from a load step to scale-out. Needs root."""
    from benchmarks.autoscale import markdown_table, run_bench

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    result = run_bench(runs)
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--runs", type=click.IntRange(1, 100), default=3, show_default=True, help="Probes; the median counts.")
@click.option("--seconds", type=click.FloatRange(1, 600), default=10, show_default=True, help="Length of one probe.")
@output_option
def jitter(runs: int, seconds: float, output: str) -> int:
    """Measure a periodic task's jitter beside a noisy neighbour, on shared and exclusive CPUs. Needs root."""
    from benchmarks.sandboxes.jitter import markdown_table, run_bench

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    result = run_bench(runs, seconds, progress)
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@click.option("--runs", type=click.IntRange(1, 100), default=3, show_default=True, help="Probes of each kind.")
@click.option("--seconds", type=click.FloatRange(1, 600), default=20, show_default=True, help="Length of one probe.")
@output_option
def realtime(runs: int, seconds: float, output: str) -> int:
    """Count a 10 ms task's missed periods beside busy neighbours, with and without `realtime`. Needs root."""
    from benchmarks.sandboxes.realtime import markdown_table, run_bench

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    cases = run_bench(runs, seconds, progress)
    print_json({"cases": msgspec.to_builtins(cases)}) if output == "json" else print(markdown_table(cases))
    return 0


@bench.command()
@click.argument("part", type=click.Choice(["throughput", "change", "start"]))
@click.option("--runs", type=click.IntRange(1, 50), help="Samples per figure.  [default: 5 for throughput, else 20]")
@click.option("--seconds", type=click.IntRange(1, 60), default=3, show_default=True, help="Length of one transfer.")
@click.option(
    "--against", type=click.Path(path_type=Path, exists=True, file_okay=False), help="For start: another checkout."
)
@output_option
def network(part: str, runs: int | None, seconds: int, against: Path | None, output: str) -> int:
    """Measure throughput between nodes, the cost of an endpoint change, or start latency. Needs root."""
    from benchmarks.network import endpoint_change, start, throughput
    from benchmarks.network.report import markdown_table

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    if part == "throughput":
        if not shutil.which("iperf3"):
            raise UsageError("iperf3 is not installed", hint="install the package iperf3")
        columns, rows = throughput.COLUMNS, throughput.run_bench(runs or 5, seconds)
    elif part == "change":
        columns, rows = endpoint_change.COLUMNS, endpoint_change.run_bench(runs or 20)
    elif against is None:
        raise UsageError("start needs --against", hint="create another checkout with `git worktree add`")
    else:
        columns, rows = start.COLUMNS, start.run_bench(against, runs or 20)
    print_json({"results": msgspec.to_builtins(rows)}) if output == "json" else print(markdown_table(columns, rows))
    return 0


def _parts_option(*names: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    return click.option(
        "--part", "parts", type=click.Choice(names), multiple=True, default=names, help="Measure only this. Repeatable."
    )


def _compare(parts: Mapping[str, Callable[[Path], Iterable[Cell]]], traces: Path, output: str) -> int:
    """Measure and print the parts of a policy benchmark."""
    from benchmarks.policies.results import markdown_tables

    result: dict[str, list[Cell]] = {}
    for part, measure in parts.items():
        for cell in measure(traces):
            progress(f"{part}, {cell.case}, {cell.policy}: {cell.text}")
            result.setdefault(part, []).append(cell)
    tables = [markdown_tables(cells) for cells in result.values()]
    print_json(msgspec.to_builtins(result)) if output == "json" else print("\n\n".join(tables))
    return 0


@bench.command()
@traces_option
@output_option
def forecast(traces: Path, output: str) -> int:
    """Compare the load forecaster with simple rules, and predictive with reactive scaling, on recorded traces."""
    from benchmarks.policies.forecast import markdown_table, run_bench

    result = run_bench(traces, progress)
    print_json(result) if output == "json" else print(markdown_table(result))
    return 0


@bench.command()
@traces_option
@_parts_option("nasa", "kth", "saturated")
@output_option
def waits(traces: Path, parts: tuple[str, ...], output: str) -> int:
    """Compare the waits and utilisation of Skerry's queue with first fit and EASY backfilling."""
    from benchmarks.policies.waits import PARTS

    return _compare({part: PARTS[part] for part in parts}, traces, output)


@bench.command()
@traces_option
@_parts_option("balance", "consolidate", "departures", "defragment")
@output_option
def rebalance(traces: Path, parts: tuple[str, ...], output: str) -> int:
    """Compare the rebalancer's strategies with simple rules: load deviation, energy and large-request success."""
    from benchmarks.policies.rebalance import PARTS

    return _compare({part: PARTS[part] for part in parts}, traces, output)


@bench.command()
@traces_option
@output_option
def overcommit(traces: Path, output: str) -> int:
    """Measure the CPU use of a full cluster with and without overcommit, and the demand that goes unserved."""
    from benchmarks.policies.overcommit import PARTS

    return _compare(PARTS, traces, output)


@bench.command()
@traces_option
@_parts_option("carbon", "nasa", "latency", "cost", "overhead")
@output_option
def sites(traces: Path, parts: tuple[str, ...], output: str) -> int:
    """Compare the site scores and waiting for a cleaner hour with simple rules, and measure their placement time."""
    from benchmarks.policies.sites import PARTS

    return _compare({part: PARTS[part] for part in parts}, traces, output)


@bench.command()
@click.option("--runs", type=click.IntRange(1, 100), default=5, show_default=True, help="Rounds; the median counts.")
def histories(runs: int) -> int:
    """Measure the CPU time of checking register and list-append histories of 10,000 and 100,000 operations."""
    from benchmarks.histories import run_bench

    print(run_bench(runs))
    return 0


@bench.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--busy", type=click.IntRange(0, 64), default=0, help="Spinning processes to run beside the experiments.")
@click.option("--parallel", type=click.IntRange(1, 16), default=1, show_default=True, help="Clusters at a time.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("out/bench/calibration"),
    show_default=True,
    help="Where the result and each variant's scenario and run go.",
)
@output_option
def calibration(names: tuple[str, ...], busy: int, parallel: int, out: Path, output: str) -> int:
    """Count wrong verdicts on buggy and correct variants of a store. Exit with 1 if there is one. Needs root."""
    from benchmarks.calibration.run import markdown_table, run_bench
    from benchmarks.calibration.variants import VARIANTS

    for name in names:
        if name not in VARIANTS:
            raise UsageError(f"the variant {name} is not known", hint=f"one of {', '.join(VARIANTS)}")
    variants = [VARIANTS[name] for name in dict.fromkeys(names or VARIANTS)]
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C: no process outlives this
    outcomes = run_bench(variants, out, busy=busy, parallel=parallel, say=progress)
    rows = [msgspec.to_builtins(outcome) | {"score": outcome.score} for outcome in outcomes]
    result = {"busy": busy, "results": rows}
    (out / "calibration.json").write_text(json.dumps({"v": 1, **result}, indent=1) + "\n", encoding="utf-8")
    print_json(result) if output == "json" else print(markdown_table(outcomes))
    return int(any(outcome.is_wrong for outcome in outcomes))


@bench.command("warm-pool")
@traces_option
@output_option
def warm_pool(traces: Path, output: str) -> int:
    """Compare a function's warm pool with pools of a fixed size, on recorded arrivals."""
    from benchmarks.policies.warm_pool import PARTS

    return _compare(PARTS, traces, output)


@bench.command()
@click.argument("part", type=click.Choice(["policies", "lstm"]))
@traces_option
@click.option(
    "--algorithm", "algorithms", type=click.Choice(["q-learning", "ppo"]), multiple=True, default=("q-learning", "ppo"),
    help="Repeatable. Default: both.",
)  # fmt: skip
@click.option("--episodes", type=click.IntRange(1), default=48, show_default=True, help="Per algorithm.")
@click.option("--stride", type=click.IntRange(1), default=1, show_default=True, help="Forecast every Nth step only.")
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True, help="Of the training.")
def learning(part: str, traces: Path, algorithms: tuple[str, ...], episodes: int, stride: int, seed: int) -> int:
    """Train policies or the LSTM forecaster, and compare them with simple ones on held-out days."""
    from benchmarks.policies.learning import forecasters, policies

    if part == "lstm":
        print(forecasters(traces, stride, seed, progress))
    else:
        print(policies(traces, algorithms, episodes, seed, progress))
    return 0


def main(arguments: list[str]) -> int:
    """Run the command line and return its exit code."""
    return root.run(arguments, bench, "python -m benchmarks")


if __name__ == "__main__":
    patch_asyncio_timeout()
    sys.exit(main(sys.argv[1:]))
