"""``skerry chaos ls|run|heal|proxy``."""

from __future__ import annotations

import asyncio
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, TextIO

import click
import msgspec

from skerry.cli.common import (
    DEV_DIRECTORY,
    directory_option,
    output_option,
    prepare_trace_dir,
    print_findings,
    print_json,
    print_table,
    progress,
    token_from_environment,
    verbose_option,
)
from skerry.cli.daemons import die_with, die_with_option, raise_open_file_limit
from skerry.dev.detached import read_cluster_info, start_detached, stop_detached
from skerry.errors import FAILED, OK, UNKNOWN, NoProcessControl, UsageError

PROCESS_FAULTS = ("kill", "pause")
TOKEN_LENGTH_MAX = 4096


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
    return command


@click.group()
def chaos() -> None:
    """Inject faults into a cluster, and heal it."""


@chaos.command("ls")
@output_option
def list_scenarios(output: str) -> int:
    """List the built-in scenarios."""
    from chaos.scenario.schema import builtin_scenarios

    rows = builtin_scenarios()
    if output == "json":
        print_json({"scenarios": [{"name": s.name, "lesson": s.lesson} for s in rows]})
    else:
        print_table(("scenario", "lesson"), [(s.name, s.lesson) for s in rows])
    return OK


@chaos.command("run")
@click.argument("scenario")
@click.option(
    "--backend",
    type=click.Choice(["proxy", "sim", "netns"]),
    default="proxy",
    show_default=True,
    help="proxy: real processes behind the chaos proxy. sim: the simulator. "
    "netns: a temporary cluster in network namespaces, with real packet loss; needs root.",
)
@click.option("--seed", type=click.IntRange(0, (1 << 63) - 1), help="Random seed.  [default: the scenario's]")
@click.option(
    "--runs",
    type=click.IntRange(1, 1000),
    default=1,
    show_default=True,
    help="Number of runs, with consecutive seeds.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for the trace of a simulated or remote run, "
    "or for a temporary cluster (the trace is then in its `trace` subdirectory).",
)
@remote_options
@directory_option
@output_option
@verbose_option
def run_scenario(
    scenario: str,
    backend: str,
    seed: int | None,
    runs: int,
    out: Path | None,
    address: str | None,
    token: str | None,
    chaos_api: str | None,
    directory: Path | None,
    output: str,
    verbose: bool,
) -> int:
    """Run SCENARIO: a name from `chaos ls`, or a TOML file.

    By default it runs against the `skerry dev` cluster, or a temporary one if none is running. Use --address and
    --chaos-api for a remote cluster, or --backend sim for the deterministic simulator.

    Exit codes: 0 all expectations held; 1 one failed; 6 one could not be checked. With --runs, the worst verdict
    counts, and each metric is reported as minimum, median and maximum.
    """
    from chaos.scenario.schema import load_scenario

    plan = load_scenario(scenario)
    seeds = [(plan.seed if seed is None else seed) + number for number in range(runs)]
    if backend == "sim":
        results = _run_simulated(plan, seeds, out)
    elif backend == "netns":
        results = _run_on_temporary_cluster(plan, seeds, out, _netns_arguments(plan))
    elif address is not None:
        results = [_run_remote(plan, address, token, chaos_api, each, out) for each in seeds]
    else:
        home = (directory or Path(DEV_DIRECTORY)).absolute()
        info = read_cluster_info(home)
        if info is None and directory is not None:
            raise UsageError(f"no cluster runs in {home}", hint="start one with `skerry dev --detach`, or omit --dir")
        results = _run_on_dev_cluster(plan, info, seeds) if info else _run_on_temporary_cluster(plan, seeds, out)
    if output == "json":
        print_json(msgspec.to_builtins(results[0]) if runs == 1 else _summary(results))
    else:
        for result in results:
            _print_result(result, verbose)
        if runs > 1:
            _print_summary(_summary(results))
    return {"pass": OK, "fail": FAILED, "unknown": UNKNOWN}[_worst_verdict(results)]


def _worst_verdict(results: list[Any]) -> str:
    verdicts = {result.verdict for result in results}
    return "fail" if "fail" in verdicts else "pass" if verdicts == {"pass"} else "unknown"


def _summary(results: list[Any]) -> dict[str, Any]:
    """Summarize several runs: the worst verdict, each run's result, and the range of each metric."""
    spread: dict[str, dict[str, float]] = {}
    for name in results[0].metrics:
        values = [result.metrics[name] for result in results if result.metrics.get(name) is not None]
        if values:
            spread[name] = {"min": min(values), "median": statistics.median(values), "max": max(values)}
    return {
        "scenario": results[0].scenario,
        "verdict": _worst_verdict(results),
        "runs": [msgspec.to_builtins(result) for result in results],
        "metrics": spread,
        "trace": results[0].trace,
    }


def _print_summary(summary: dict[str, Any]) -> None:
    passed = sum(1 for run in summary["runs"] if run["verdict"] == "pass")
    print(f"{summary['scenario']}: {passed} of {len(summary['runs'])} runs passed")
    rows = [(name, each["min"], each["median"], each["max"]) for name, each in summary["metrics"].items()]
    print_table(("metric", "min", "median", "max"), rows)


def _run_on_dev_cluster(plan: Any, info: dict[str, Any], seeds: list[int]) -> list[Any]:
    from chaos.backends.live import run_scenario as run
    from skerry.dev.control import DevCluster

    return [run_with_cleanup(run(plan, DevCluster(info), seed=seed, say=progress)) for seed in seeds]


def _run_simulated(plan: Any, seeds: list[int], out: Path | None) -> list[Any]:
    """Run the scenario in the simulator. With several seeds, each gets its own trace directory."""
    from chaos.sim.scenarios import run_scenario as run

    home = (out or Path(tempfile.mkdtemp(prefix="skerry-sim-"))).absolute()
    trace_dirs = [home] if len(seeds) == 1 else [home / f"seed-{seed}" for seed in seeds]
    for trace_dir in trace_dirs:
        prepare_trace_dir(trace_dir)
    return [
        run(plan, seed=seed, out=trace_dir, say=progress) for seed, trace_dir in zip(seeds, trace_dirs, strict=True)
    ]


def _run_remote(
    plan: Any, address: str, token: str | None, chaos_api: str | None, seed: int | None, out: Path | None
) -> Any:
    """Run the scenario against a remote cluster and download the trace into `out`."""
    from chaos.backends.live import run_scenario as run

    if process_faults := sorted({step.fault for step in plan.at if step.fault in PROCESS_FAULTS}):
        raise NoProcessControl(
            f"{plan.name} needs {', '.join(process_faults)}, but the processes "
            "of a remote cluster cannot be controlled",
            hint="run it on a `skerry dev` cluster: omit --address (SKERRY_ADDRESS)",
        )
    trace_dir = (out or Path(f"trace-{plan.name}-{time.strftime('%Y%m%dT%H%M%S')}")).absolute()

    async def run_remote() -> Any:
        return await run(plan, await _remote_cluster(address, token, chaos_api, trace_dir), seed=seed, say=progress)

    return run_with_cleanup(run_remote())


def run_with_cleanup(run: Coroutine[Any, Any, Any]) -> Any:
    """Run a scenario. The first SIGINT or SIGTERM cancels it; later ones are ignored so that it can heal its faults."""

    async def guarded() -> Any:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None, "asyncio.run creates a task"

        def interrupt() -> None:
            for number in numbers:
                loop.add_signal_handler(number, progress, "healing the cluster before exiting")
            task.cancel()

        numbers = (signal.SIGINT, signal.SIGTERM)
        for number in numbers:
            loop.add_signal_handler(number, interrupt)
        try:
            return await run
        finally:
            for number in numbers:
                loop.remove_signal_handler(number)

    try:
        return asyncio.run(guarded())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


async def _remote_cluster(address: str, token: str | None, chaos_api: str | None, trace_dir: Path) -> Any:
    from skerry.dev.control import connect_remote

    secret = token if token is not None else token_from_environment()
    if secret is None:
        raise UsageError("no API token was given", hint="pass --token, or set SKERRY_TOKEN or SKERRY_TOKEN_FILE")
    if chaos_api is None:
        raise UsageError(
            "no chaos proxy was given; injecting faults needs one",
            hint="pass --chaos-api, or set SKERRY_CHAOS_API",
        )
    addresses = [part.strip() for part in address.split(",") if part.strip()]
    return await connect_remote(addresses, token=secret, chaos_api=chaos_api, trace=trace_dir)


def _netns_arguments(plan: Any) -> list[str]:
    """Check that the netns backend can run the scenario, and return its arguments for `skerry dev`."""
    from chaos.backends.netns.namespaces import check_requirements
    from chaos.faults.registry import check_supported

    check_supported((step.fault for step in plan.at), "netns")
    check_requirements()
    return ["--netns", "--die-with", str(os.getpid())]


def _run_on_temporary_cluster(plan: Any, seeds: list[int], out: Path | None, extra: Sequence[str] = ()) -> list[Any]:
    """Start a temporary cluster, run the scenario once per seed, and stop the cluster."""
    home = (out or Path(tempfile.mkdtemp(prefix="skerry-chaos-")) / "cluster").absolute()
    progress(f"no cluster runs here; starting one in {home}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the cluster on SIGTERM too
    arguments = ["--replicas", str(plan.cluster.replicas), "--agents", str(plan.cluster.agents)]
    info = start_detached(home, [*arguments, *extra], progress)
    try:
        return _run_on_dev_cluster(plan, info, seeds)
    finally:
        stop_detached(home)


def _print_result(result: Any, verbose: bool) -> None:
    print(f"{result.scenario}: {result.verdict}")
    for reason in result.reasons:
        print(f"  {reason}")
    print_findings(result.invariants, "  ", verbose=verbose)
    for name, value in result.metrics.items():
        if value is not None:
            print(f"  {name} = {value}")
    print(f"  trace: {result.trace}")


@chaos.command()
@remote_options
@directory_option
@output_option
def heal(address: str | None, token: str | None, chaos_api: str | None, directory: Path | None, output: str) -> int:
    """Remove all faults.

    Deletes the proxy's network faults (toxics), resumes paused processes and restarts killed ones.

    For a remote cluster (--chaos-api), only toxics are removed.
    """
    from chaos.backends.live import heal_everything, heal_links
    from skerry.dev.control import DevCluster

    if chaos_api is not None:
        secret = os.environ.get("TOXIPROXY_AUTH_TOKEN") or token or token_from_environment()
        healed = asyncio.run(heal_links(chaos_api, secret))
    else:
        home = (directory or Path(DEV_DIRECTORY)).absolute()
        info = read_cluster_info(home)
        if info is None:
            raise UsageError(f"no cluster runs in {home}", hint="pass --dir, or --chaos-api for a remote cluster")
        healed = asyncio.run(heal_everything(DevCluster(info)))
    if output == "json":
        print_json({"ok": True, "healed": healed})
    else:
        names = dict.fromkeys(each.partition(":")[0] for each in healed)  # a link may have had several toxics
        print(f"healed: {', '.join(names) or 'nothing was broken'}")
    return OK


@chaos.command("proxy")
@click.option("--listen", default="127.0.0.1:8474", show_default=True, help="HOST:PORT of the Toxiproxy API.")
@click.option(
    "--proxies", type=click.Path(path_type=Path, dir_okay=False), help="JSON or TOML list of {name, listen, upstream}."
)
@click.option(
    "--trace", "trace_directory", type=click.Path(path_type=Path, file_okay=False), help="Directory for the trace."
)
@click.option("--seed", type=int, default=0, show_default=True, help="Random seed for jitter and toxicity.")
@click.option(
    "--token", envvar="TOXIPROXY_AUTH_TOKEN", help="Bearer token required by the API.  [env: TOXIPROXY_AUTH_TOKEN]"
)
@click.option(
    "--token-file", type=click.File(encoding="utf-8", errors="replace"), help="File with the token; overrides --token."
)
@die_with_option
def proxy(
    listen: str,
    proxies: Path | None,
    trace_directory: Path | None,
    seed: int,
    token: str | None,
    token_file: TextIO | None,
    parent_pid: int | None,
) -> int:
    """Run the chaos proxy, which injects network faults.

    It has a Toxiproxy-compatible API, byte counters and a trace of every fault.

    A token is required unless the API listens on a loopback address.
    """
    from chaos.backends.proxy.server import ProxyConfig, main_proxy
    from cluster.telemetry.log import configure

    if token_file is not None:
        token = token_file.read(TOKEN_LENGTH_MAX).strip()
    die_with(parent_pid)
    configure()
    raise_open_file_limit()
    return main_proxy(ProxyConfig(listen=listen, proxies=proxies, trace=trace_directory, seed=seed, token=token))
