"""Measure what a packet capture costs a system: ``python -m benchmarks.capture``. Needs root.

A client calls a server on another node in a closed loop. Each request takes a fixed amount of computation, which is
calibrated to give 1,000 requests a second. The two programs, the agents and the harness all share one core, so any CPU
time that the capture takes is lost to the system. A flood of UDP packets then shows the capture's limits.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click

from benchmarks.machine import cpu_s, memory_mib
from chaos.backends.live import open_backend
from chaos.backends.protocols import Workloads
from chaos.system.capture import TrafficRecorder
from chaos.trace.packets.pcapng import read_capture
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.dev.control import DevCluster
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster

MODES = ("off", "headers", "payloads")
REQUESTS_PER_S = 1000
LOSS_MAX = 0.10
ROUND_S = 2
CORE = min(os.sched_getaffinity(0))
PRELUDE = f"import os, socket, sys, time; os.sched_setaffinity(0, [{CORE}])"
SERVER = f"""{PRELUDE}
sink = socket.socket(type=socket.SOCK_DGRAM)
sink.bind(("", 7000))
server = socket.create_server(("", 7000))
while True:
    peer, _ = server.accept()
    while request := peer.recv(200, socket.MSG_WAITALL):
        sum(range(int(request)))
        peer.sendall(request)
"""
CLIENT = f"""{PRELUDE}
seconds, work = int(sys.argv[2]), int(sys.argv[3])
peer = socket.socket(type=socket.SOCK_STREAM if work else socket.SOCK_DGRAM)
peer.connect((sys.argv[1], 7000))
count, end = 0, time.monotonic() + seconds
while time.monotonic() < end:
    peer.sendall(b"%200d" % work)
    if work:
        peer.recv(200, socket.MSG_WAITALL)
    count += 1
print(count)
"""


class Sample(NamedTuple):
    """One measurement. CPU is in cores."""

    per_s: float
    agents_cpu: float
    harness_cpu: float
    agents_mib: float
    sightings: int
    has_gaps: bool
    export_s: float


async def _measure(workloads: Workloads, agents: list[int], mode: str, work: int, seconds: int = ROUND_S) -> Sample:
    """Run the client once. Without `work`, it floods the server."""
    client, server = await workloads.allocations()
    assert client.node != server.node, "the host port keeps them apart"
    recorder = TrafficRecorder(workloads, "default", has_payloads=mode == "payloads")
    if mode != "off":
        await recorder.start()
    agents_s, harness_s = cpu_s(agents), time.process_time()
    command = ["python3", "-c", CLIENT, server.address, str(seconds), str(work)]
    done = await workloads.run(client.id, command, timeout_s=seconds + 30)
    assert done.code == 0, done.stderr
    agents_s, harness_s, agents_mib = cpu_s(agents) - agents_s, time.process_time() - harness_s, memory_mib(agents)
    await recorder.stop()
    with TemporaryDirectory() as directory:
        file, began_s = Path(directory, "capture"), time.monotonic()
        has_gaps = bool(await asyncio.to_thread(recorder.export, file))
        export_s = time.monotonic() - began_s
        sightings = 0 if mode == "off" else sum(1 for _ in read_capture(file).sightings)
    count = int(done.stdout)
    if work and mode != "off":
        assert sightings >= 4 * count, "each request and response is recorded at both ends"
    return Sample(count / seconds, agents_s / seconds, harness_s / seconds, agents_mib, sightings, has_gaps, export_s)


async def _run(cluster: IsolatedCluster, rounds: int, flood_s: int) -> tuple[dict[str, list[Sample]], Sample]:
    agents = [cluster.info["pids"][node] for node in ("a1", "a2")]
    samples: dict[str, list[Sample]] = {mode: [] for mode in MODES}
    async with open_backend(DevCluster(cluster.info)) as backend:
        workloads = backend.workloads
        assert workloads is not None, backend.workloads_unavailable
        work = 50_000
        for _ in range(2):
            work = int(work * (await _measure(workloads, agents, "off", work)).per_s / REQUESTS_PER_S)
        for number in range(rounds):
            for mode in reversed(MODES) if number % 2 else MODES:
                samples[mode].append(await _measure(workloads, agents, mode, work))
        return samples, await _measure(workloads, agents, "headers", 0, flood_s)


@click.command()
@click.option("--rounds", type=click.IntRange(1, 100), default=10, show_default=True, help="The median counts.")
@click.option("--flood-seconds", type=click.IntRange(1, 120), default=15, show_default=True)
def main(rounds: int, flood_seconds: int) -> None:
    """Print a Markdown table of the throughput in each mode. Exit with 1 if a capture costs more than 10 %."""
    os.sched_setaffinity(0, [CORE])
    job = {
        "name": "pair",
        "replicas": 2,
        "command": ["python3", "-c", SERVER],
        "ports": [{"containerPort": 7000, "hostPort": 7000}],
        "readinessProbe": {"tcpSocket": {"port": 7000}},
        "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "1"}},
        "terminationGracePeriodSeconds": 0,
    }
    with TemporaryDirectory() as home, isolated_cluster(Path(home), "--no-gateway", agents=2) as cluster:
        ran = cluster.run("run", "-", "--wait", stdin=json.dumps(job))
        assert ran.returncode == 0, ran.stderr
        samples, flood = asyncio.run(_run(cluster, rounds, flood_seconds))
    print("| Capture | Requests/s, median (range) | Loss | CPU of both agents | CPU of the harness |")
    print("| --- | ---: | ---: | ---: | ---: |")
    losses = []
    for mode, taken in samples.items():
        rates = [sample.per_s for sample in taken]
        losses.append(median(1 - rate / off.per_s for rate, off in zip(rates, samples["off"], strict=True)))
        print(
            f"| {mode} | {median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f}) | {losses[-1]:.1%} | "
            f"{mean(sample.agents_cpu for sample in taken):.1%} | {mean(sample.harness_cpu for sample in taken):.1%} |"
        )
    print(
        f"\nA flood of {flood.per_s:,.0f} packets a second took both agents {flood.agents_cpu:.0%} of a core and "
        f"{flood.agents_mib - samples['off'][0].agents_mib:.0f} MiB more each. Its {flood.sightings:,} records, "
        f"{'with' if flood.has_gaps else 'without'} gaps, were written in {flood.export_s:.1f} s."
    )
    sys.exit(max(losses) > LOSS_MAX)


if __name__ == "__main__":
    patch_asyncio_timeout()
    main()
