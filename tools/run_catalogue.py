"""Run the built-in chaos scenarios on real processes, and compare each verdict with the documented one.

Usage: ``python tools/run_catalogue.py [SCENARIO ...]``. The default is every scenario that has a live backend,
except the experiments on other software. Those need images, and ``python -m tests.support.experiments`` runs them.

Scenarios share a `skerry dev` cluster. Those that need more replicas, other settings, a deliberate bug or the `netns`
backend get a temporary one. The reports are kept under ``out/catalogue``. Exits with 1 if a verdict differs.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chaos.errors import FaultUnsupported
from chaos.scenario.results import new_run_directory, read_result
from chaos.scenario.schema import Scenario, builtin_scenarios
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.experiments.runs import check_replica_disks, destructive_faults

OUT = Path(__file__).resolve().parent.parent / "out" / "catalogue"
REPLICAS, AGENTS = 3, 4
COMMAND_TIMEOUT_S = 600
RUNS_PER_CLUSTER = 5
"""Limits how many runs a damaged cluster can affect."""


def skerry(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run a command of the CLI. ``SKERRY_*`` variables are dropped, because they could select another cluster."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SKERRY_")}
    command = [sys.executable, "-m", "skerry", *map(str, arguments)]
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
    )


@contextmanager
def dev_cluster() -> Iterator[str]:
    """Start a cluster, yield its directory, and then stop and remove it."""
    with tempfile.TemporaryDirectory(prefix="skerry-") as directory:
        try:
            started = skerry("dev", "--detach", "--dir", directory, "--replicas", REPLICAS, "--agents", AGENTS)
            if started.returncode:
                sys.exit(started.stderr)
            yield directory
        finally:
            skerry("dev", "stop", "--dir", directory)


def can_share(scenario: Scenario) -> bool:
    """Return whether the scenario runs on a default `skerry dev` cluster."""
    fits = scenario.cluster.replicas <= REPLICAS and scenario.cluster.agents <= AGENTS
    needs_own_cluster = scenario.breaks or scenario.settings or destructive_faults(scenario)
    return fits and "proxy" in scenario.backends and not needs_own_cluster


def run(scenario: Scenario, runs: Path, *where: str) -> bool:
    """Run one scenario and print its outcome. Return False if it ran without reaching its documented verdict."""
    backend = "proxy" if "proxy" in scenario.backends else "netns"
    if backend == "netns" and os.geteuid() != 0:
        print(f"{scenario.name:24} skipped: the netns backend needs root", flush=True)
        return True
    try:
        check_replica_disks(scenario)
    except FaultUnsupported as error:
        print(f"{scenario.name:24} skipped: {error.message}", flush=True)
        return True
    out = runs / scenario.name
    started_s = time.monotonic()
    finished = skerry("chaos", "run", scenario.name, "--backend", backend, "--out", out, *where)
    result = read_result(out)
    verdict, reasons = (result.verdict, result.reasons) if result else ("error", finished.stderr.splitlines()[-3:])
    as_documented = verdict == scenario.verdict
    note = "as documented" if as_documented else f"EXPECTED {scenario.verdict}: {'; '.join(reasons)}"
    print(f"{scenario.name:24} {backend:6} {time.monotonic() - started_s:3.0f} s  {verdict:8} {note}", flush=True)
    return as_documented


def main(names: list[str]) -> int:
    """Run the named scenarios, or all live ones, and return the exit code."""
    live = {
        scenario.name: scenario
        for scenario in builtin_scenarios()
        if scenario.backends != ["sim"] and scenario.system is None
    }
    if unknown := [name for name in names if name not in live]:
        print(f"no live scenario on Skerry itself is named {unknown[0]}; see `skerry chaos ls`", file=sys.stderr)
        return 2
    out = new_run_directory(OUT, "live")
    chosen = [live[name] for name in dict.fromkeys(names or live)]
    sharing = [scenario for scenario in chosen if can_share(scenario)]
    different = []
    for first in range(0, len(sharing), RUNS_PER_CLUSTER):
        with dev_cluster() as directory:
            batch = sharing[first : first + RUNS_PER_CLUSTER]
            different += [scenario.name for scenario in batch if not run(scenario, out, "--dir", directory)]
    different += [
        scenario.name for scenario in chosen if not can_share(scenario) and not run(scenario, out, "--temporary")
    ]
    print(f"Unexpected verdicts: {', '.join(different) or 'none'}. Reports: {out}")
    return 1 if different else 0


if __name__ == "__main__":
    patch_asyncio_timeout()
    sys.exit(main(sys.argv[1:]))
