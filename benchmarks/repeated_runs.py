"""Measure whether runs get more expensive as a cluster ages: ``python -m benchmarks.repeated_runs``.

It repeats one scenario on one `skerry dev` cluster. The CPU time is that of `skerry chaos run`, and the disk space that
of its run directory.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import click

SCENARIO = """
name = "repeated"
lesson = "A run costs the same on an old cluster as on a new one."
duration = "3s"
cluster = { replicas = 3, agents = 2 }
load = { rate = "30/s", jobs = 8, order = "sequential", replicas = 1, command = ["/bin/sleep", "1"] }
at = [{ t = "1s", fault = "FAULT", target = "leader", for = "1s" }]
expect = { eventually = { leader = "10s", state-hash-equal = "20s" } }
"""


def _skerry(*arguments: str | Path, check: bool = True) -> float:
    """Run a command, and return its CPU time in seconds."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([sys.executable, "-m", "skerry", *arguments], check=check, capture_output=True)  # noqa: S603
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _measure(number: int, scenario: Path, cluster: Path) -> tuple[float, float]:
    """Run the scenario, print its row, and return its CPU seconds and megabytes."""
    out = cluster.parent / f"run-{number}"
    cpu_s = _skerry("chaos", "run", scenario, "--dir", cluster, "--out", out, check=False)
    size_mb = sum(file.stat().st_size for file in out.rglob("*") if file.is_file()) / 1e6
    result = json.loads((out / "result.json").read_text())
    decided = sum(finding["ok"] is not None for finding in result["invariants"])
    print(f"| {number} | {cpu_s:.2f} s | {size_mb:.2f} MB | {decided} | {result['verdict']} |", flush=True)
    return cpu_s, size_mb


@click.command()
@click.option("--runs", type=click.IntRange(2, 1000), default=20, show_default=True)
@click.option("--fault", type=click.Choice(["kill", "isolate"]), default="kill", show_default=True)
@click.option("--out", type=click.Path(path_type=Path), help="A new directory that keeps the cluster and the runs.")
def main(runs: int, fault: str, out: Path | None) -> None:
    """Print a Markdown table of the cost of each run. A kill is the harder case: the replica replays its whole log."""
    with TemporaryDirectory() as temporary:
        home = out or Path(temporary)
        home.mkdir(exist_ok=True)
        cluster, scenario = home / "cluster", home / "repeated.toml"
        scenario.write_text(SCENARIO.replace("FAULT", fault))
        _skerry("dev", "--detach", "--no-ui", "--replicas=3", "--agents=2", "--dir", cluster)
        try:
            print("| Run | CPU | Disk | Invariants decided | Verdict |\n| ---: | ---: | ---: | ---: | --- |")
            costs = [_measure(number, scenario, cluster) for number in range(1, runs + 1)]
        finally:
            _skerry("dev", "stop", "--dir", cluster)
    (first_s, first_mb), (last_s, last_mb) = costs[0], costs[-1]
    print(f"\nThe last run costs {last_s / first_s:.2f} times the CPU and {last_mb / first_mb:.2f} times the disk.")


if __name__ == "__main__":
    main()
