"""Compare TCP throughput between two allocations on two nodes with hand-made VXLAN between the same namespaces.

A node's firewall rules and connection tracking see every packet of its namespace. Each round therefore stops the
cluster and keeps its namespaces for the baseline. On both sides, iperf3 only joins the workloads' network namespaces,
so no cgroup limits it.
"""

from __future__ import annotations

import contextlib
import json
import resource
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.network.report import Comparison
from chaos.backends.netns.namespaces import Namespace
from cluster.errors import SkerryError
from scheduler.model.responses.allocations import Allocation
from skerry.client.sync import SyncClient
from testbed.clusters.isolated_cluster import isolated_cluster

COLUMNS = "Hand-made VXLAN", "Skerry"
NODES = "a1", "a2"
JOB = {"name": "idle", "replicas": 2, "command": ["sleep", "600"], "ports": [{"containerPort": 80, "hostPort": 8080}]}
"""The fixed host port puts the replicas on different nodes."""
_NODE = """
link add vx address 02:00:00:00:00:0{own} mtu {mtu} up type vxlan id 1 dstport 4789 nolearning
route add 10.77.{peer}.0/24 via 10.77.{peer}.0 dev vx onlink
neighbour add 10.77.{peer}.0 lladdr 02:00:00:00:00:0{peer} dev vx
link add veth0 mtu {mtu} up type veth peer name eth0 mtu {mtu} netns {workload}
address add 10.77.{own}.1/24 dev veth0
"""
_WORKLOAD = """
link set eth0 up
address add 10.77.{own}.2/24 dev eth0
route add default via 10.77.{own}.1
"""


def run_bench(runs: int, seconds: int) -> list[Comparison]:
    """Run `runs` rounds, each with one transfer of `seconds` on either side."""
    rate, cost = Comparison("Gbit/s"), Comparison("CPU seconds of iperf3 per GB")
    for _ in range(runs):
        with TemporaryDirectory(prefix="skerry-network-") as place, contextlib.ExitStack() as namespaces:
            with isolated_cluster(Path(place), agents=2) as cluster, SyncClient(directory=cluster.directory) as client:
                pids = json.loads((cluster.directory / "dev.json").read_text())
                nodes = [namespaces.enter_context(_held(f"/proc/{pids['pids'][node]}/ns/net")) for node in NODES]
                for path in _namespaces_of(pids["supervisor"]):  # they include the switch between the nodes
                    namespaces.enter_context(_held(path))
                first, second = run_job(client, JOB)
                with _held(f"/proc/{first.pid}/ns/net") as source, _held(f"/proc/{second.pid}/ns/net") as sink:
                    mtu = json.loads(_run(source, "ip", "-json", "link", "show", "eth0"))[0]["mtu"]
                    measured = _transfer(source, sink, second.address, seconds)
            workloads = [namespaces.enter_context(contextlib.closing(Namespace.create())) for _ in NODES]
            for own, peer in ((0, 1), (1, 0)):
                _connect_by_hand(nodes[own], workloads[own], own, peer, cluster.address_of(NODES[peer]), mtu)
            baseline = _transfer(workloads[0], workloads[1], "10.77.1.2", seconds)
        for row, by_hand, with_skerry in zip((rate, cost), baseline, measured, strict=True):
            row.baseline.append(by_hand)
            row.measured.append(with_skerry)
    return [rate, cost]


def run_job(client: SyncClient, job: dict[str, Any]) -> list[Allocation]:
    """Submit a job, and return its allocations once they are all ready."""
    client.jobs.submit(job)
    deadline_s = time.monotonic() + 60
    while (shown := client.jobs.get(job["name"])).counts.ready < shown.replicas:
        if time.monotonic() > deadline_s:
            raise SkerryError(f"a job did not start: {shown}")
        time.sleep(0.1)
    return list(shown.allocations)


def _held(path: str) -> contextlib.closing[Namespace]:
    return contextlib.closing(Namespace(path))


def _namespaces_of(pid: int) -> Iterator[str]:
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if path.readlink().name.startswith("net:"):
                yield str(path)


def _run(namespace: Namespace, *command: str, script: str = "") -> str:
    return subprocess.check_output([*namespace.launcher, *command], input=script, text=True, timeout=700)  # noqa: S603


def _connect_by_hand(node: Namespace, workload: Namespace, own: int, peer: int, peer_address: str, mtu: int) -> None:
    if tables := _run(node, "nft", "list", "tables"):
        raise SkerryError(f"the baseline would not be fair, because a node still has firewall rules: {tables}")
    _run(node, "ip", "-batch", "-", script=_NODE.format(own=own, peer=peer, mtu=mtu, workload=workload.path))
    _run(node, "bridge", "fdb", "add", f"02:00:00:00:00:0{peer}", "dev", "vx", "dst", peer_address)
    _run(node, "tee", "/proc/sys/net/ipv4/ip_forward", script="1")
    _run(workload, "ip", "-batch", "-", script=_WORKLOAD.format(own=own))


def _transfer(source: Namespace, sink: Namespace, address: str, seconds: int) -> tuple[float, float]:
    """Return Gbit/s, and CPU seconds per GB. The kernel does most of a packet's work on the sender's time."""
    with subprocess.Popen([*sink.launcher, "iperf3", "--server"], stdout=subprocess.DEVNULL) as server:  # noqa: S603
        try:
            while server.poll() is None and not _run(sink, "ss", "--no-header", "--listening", "--tcp"):
                time.sleep(0.05)
            before_s = children_cpu_s()
            report = json.loads(_run(source, "iperf3", "--json", "--client", address, "--time", str(seconds)))
        finally:
            server.kill()
    received = report["end"]["sum_received"]
    return received["bits_per_second"] / 1e9, (children_cpu_s() - before_s) / received["bytes"] * 1e9


def children_cpu_s() -> float:
    """Return the CPU time of this process's children that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
