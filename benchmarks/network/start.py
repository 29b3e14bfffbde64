"""Compare the start latency of a bridged workload with that of another checkout.

Each checkout runs a cluster with one agent, and they take turns. The latency comes from the node's trace. It runs from
the agent's receipt of the assignment until the sandboxer has started the process.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from benchmarks.network.report import Comparison
from benchmarks.network.throughput import run_job
from skerry.client.sync import SyncClient
from testbed.clusters.isolated_cluster import isolated_cluster

COLUMNS = "Other checkout", "This checkout"
CASES = {"Without a port, ms": [], "With a port, ms": [{"containerPort": 80}]}
JOB = {"command": ["sleep", "600"], "resources": {"requests": {"cpu": "1m", "memory": "8Mi"}}}
SETTLE_S = 0.2
"""Lets the agent apply the catalog update that follows a start."""


def run_bench(other: Path, pairs: int) -> list[Comparison]:
    """Start `pairs` workloads of each case with each checkout. They all keep running."""
    with TemporaryDirectory(prefix="skerry-network-") as place:
        submitted_s: dict[tuple[int, str], float] = {}
        with contextlib.ExitStack() as stack:
            clients = []
            for side, checkout in enumerate((other.resolve(), Path(__file__).resolve().parents[2])):
                stack.enter_context(contextlib.chdir(checkout))
                stack.enter_context(patch.dict(os.environ, PYTHONPATH=str(checkout)))
                (directory := Path(place, str(side))).mkdir()
                cluster = stack.enter_context(isolated_cluster(directory, agents=1, node_namespaces=False))
                clients.append(stack.enter_context(SyncClient(directory=cluster.directory)))
            for pair in range(pairs + 1):
                for case, ports in enumerate(CASES.values()):
                    for side in (pair % 2, 1 - pair % 2):
                        name = f"job{case}-{pair}"
                        submitted_s[side, name] = time.time()
                        run_job(clients[side], {"name": name, "ports": ports, **JOB})
                        time.sleep(SETTLE_S)
        rows = [Comparison(figure) for figure in CASES]
        for side in (0, 1):
            received_s, started_s = _read_trace(Path(place, str(side), "dev", "trace"))
            for case, row in enumerate(rows):
                for name in (f"job{case}-{pair}" for pair in range(1, pairs + 1)):  # the first pair loads code
                    assigned_s = min(at_s for at_s in received_s if at_s > submitted_s[side, name])
                    (row.baseline, row.measured)[side].append((started_s[f"default/{name}.0"] - assigned_s) * 1000)
    return rows


def _read_trace(directory: Path) -> tuple[list[float], dict[str, float]]:
    """Return when the agent received each desired set, and when each allocation started."""
    events = [json.loads(line) for path in directory.glob("a1*.jsonl") for line in path.read_text().splitlines()]
    received_s = [event["t"] for event in events if event["k"] == "recv" and event["type"] == "Desired"]
    starts = [event for event in events if event["k"] == "run" and event["do"] == "start"]
    return received_s, {event["allocation"]: event["t"] for event in starts}
