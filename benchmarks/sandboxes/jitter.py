"""Measure the jitter of a periodic task beside a noisy neighbour, on shared and on exclusive CPUs.

Each of two one-node clusters runs the same jobs. They differ only in ``agent.cpu_policy``. The probe is Guaranteed with
one CPU. Every 5 ms it wakes up and does a fixed amount of work. Its response time runs from the planned wake-up to the
end of the work, and jitter is the 99th percentile of that minus the median of the same run. The neighbour has no CPU
limit and runs four busy processes per CPU.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from skerry.errors import UsageError
from testbed.clusters.dev_cluster import CliCluster

PROBE = """
import json, sys, time
period, responses = 5_000_000, []
due = time.monotonic_ns()
end = due + float(sys.argv[1]) * 1e9
while due < end:
    due = max(due, time.monotonic_ns()) + period
    time.sleep(max(0, due - time.monotonic_ns()) / 1e9)
    sum(range(100_000))
    responses.append(time.monotonic_ns() - due)
responses.sort()
print(json.dumps([responses[len(responses) * share // 100] / 1e6 for share in (50, 99)]))
"""
NEIGHBOURS_PER_CPU = 4
CASES = (("none", False), ("none", True), ("static", True))
"""(CPU policy, whether the neighbour runs)."""


def _submit(cluster: CliCluster, **job: Any) -> None:
    path = cluster.directory.parent / "job.json"
    path.write_text(json.dumps(job))
    cluster.json("run", str(path), "--wait", "--wait-timeout", "120")


@contextlib.contextmanager
def one_node(policy: str, *, noisy: bool) -> Iterator[CliCluster]:
    """Yield a cluster whose only node has this CPU policy, and perhaps the neighbour. Raises UsageError."""
    cpus = len(os.sched_getaffinity(0))
    if os.geteuid() or cpus < 2:
        raise UsageError("this benchmark needs root and at least two CPUs", hint="run it with sudo")
    with TemporaryDirectory(prefix="skerry-jitter-") as directory:
        cluster = CliCluster(Path(directory, "cluster"))
        settings = (f"agent.cpu_policy={policy}", f"agent.cpu={cpus}")
        options = ("--replicas", "1", "--agents", "1", "--no-ui")
        try:
            cluster.start(*options, *(f"--set=a1:{setting}" for setting in settings))
            if noisy:
                spin = f"for _ in $(seq {NEIGHBOURS_PER_CPU * cpus}); do while :; do :; done & done; wait"
                requests = {"cpu": cpus - 1, "pids": NEIGHBOURS_PER_CPU * cpus + 8}
                _submit(cluster, name="neighbour", command=["/bin/sh", "-c", spin], resources={"requests": requests})
            yield cluster
        finally:
            cluster.run("dev", "stop")


def run_probe(cluster: CliCluster, job: dict[str, Any], seconds: float) -> Any:
    """Run a job that prints one line of JSON after `seconds`, and return its value. Nothing polls until then."""
    _submit(cluster, **job)
    time.sleep(seconds)
    deadline = time.monotonic() + 60
    while not (lines := cluster.json("logs", job["name"])["lines"]):
        if time.monotonic() > deadline:
            raise TimeoutError("the probe printed no result")
        time.sleep(0.5)
    cluster.json("stop", job["name"])
    return json.loads(lines[0]["text"])


def _probe(cluster: CliCluster, name: str, seconds: float) -> dict[str, float]:
    command = ["/bin/sh", "-c", '"$@"; exec sleep 3600', "sh", "/usr/bin/python3", "-c", PROBE, str(seconds)]
    job = {"name": name, "command": command, "resources": {"limits": {"cpu": 1, "memory": "64Mi"}}}
    median_ms, p99_ms = run_probe(cluster, job, seconds)
    return {"median_ms": median_ms, "p99_ms": p99_ms, "jitter_ms": p99_ms - median_ms}


def run_bench(runs: int, seconds: float, progress: Callable[[str], None]) -> dict[str, Any]:
    """Return the median of each figure over `runs` probes of `seconds`, for each of `CASES`."""
    rows: list[dict[str, Any]] = []
    for policy, noisy in CASES:
        progress(f"CPU policy {policy}, {'beside a noisy neighbour' if noisy else 'alone'}")
        with one_node(policy, noisy=noisy) as cluster:
            measured = [_probe(cluster, f"probe{run}", seconds) for run in range(runs)]
        medians = {key: statistics.median(measurement[key] for measurement in measured) for key in measured[0]}
        rows.append({"policy": policy, "noisy": noisy, **medians, "runs": measured})
    return {"v": 1, "cases": rows, "jitter_ratio": rows[1]["jitter_ms"] / rows[2]["jitter_ms"]}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench`."""
    lines = [
        "| CPUs | Noisy neighbour | Median response | p99 response | Jitter |",
        "| --- | --- | ---: | ---: | ---: |",
    ]
    for case in result["cases"]:
        names = ("exclusive" if case["policy"] == "static" else "shared", "yes" if case["noisy"] else "no")
        figures = (f"{case[key]:.2f} ms" for key in ("median_ms", "p99_ms", "jitter_ms"))
        lines.append(f"| {' | '.join((*names, *figures))} |")
    summary = f"Exclusive CPUs divide the jitter by {result['jitter_ratio']:.1f}."
    return "\n".join((*lines, "", summary))
