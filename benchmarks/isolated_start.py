"""Measure what isolation adds to a workload's start. Run ``python -m benchmarks.isolated_start`` as root.

Two sandboxers, one without user namespaces, alternately start the same program in each network mode. Latency runs from
the request to the response, which follows a successful exec. CPU time covers the sandboxer, the workload's init and the
program until they exit.

A second table compares the drivers with ``docker run -d``, each starting ``sleep`` on a bridge network. The image holds
only BusyBox and is already unpacked. Supervision memory is the growth in PSS (without mapped files) and page
tables of the sandboxer and all its helper processes, per running workload.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

from agents.sandboxer.linux import uids
from agents.sandboxer_client import SandboxerOptions, launch
from testbed.clusters.isolated_cluster import isolated_network
from testbed.sandboxer.blocking_client import BlockingClient

NETWORKS = ("host", "none", "bridge")
STARTS = 10
"""Of a kind, one after another, in a round."""
SUBNETS = IPv4Network("10.192.0.0/16").subnets(new_prefix=20)


class Node:
    """One sandboxer."""

    def __init__(self, numbers: str, suffix: str = "") -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="skerry-bench-"))
        name = f"bench{os.getpid()}{'u' if numbers else 'd'}{suffix}"
        options = SandboxerOptions(node=name, cluster="bench", users=numbers)
        failed = launch(self.directory, options)
        if failed:
            raise SystemExit(failed)
        self.client = BlockingClient(self.directory)
        self._subnet = next(SUBNETS)
        self.count = 0

    def start(self, allocation: str, *command: str, network: str = "bridge", **more: Any) -> dict[str, Any]:
        """Start a workload. On the bridge network it gets the next address, as it would from an agent."""
        self.count += 1
        if network == "bridge":
            more |= {"address": str(self._subnet[2 + self.count % 4000]), "gateway": str(self._subnet[1])}
        return self.client.start(allocation, *command, network=network, **more)

    def start_ms(self, network: str) -> float:
        """One start and the end of it."""
        allocation = f"b/{network}.{self.count}"
        began = time.perf_counter_ns()
        self.start(allocation, "/bin/true", network=network)
        took = (time.perf_counter_ns() - began) / 1e6
        if (ended := self.client.exit_of(allocation))["code"] != 0:
            raise SystemExit(f"{network}: {ended}")
        self.client.ask("forget", allocation=allocation, epoch=1)
        return took

    def cpu_ms(self) -> float:
        """CPU time of the sandboxer and of the processes that it started and reaped, to now."""
        fields = Path(f"/proc/{self.client.hello['pid']}/stat").read_text().rpartition(")")[2].split()
        return sum(int(ticks) for ticks in fields[11:15]) * 1000 / os.sysconf("SC_CLK_TCK")

    def supervision_bytes(self) -> int:
        """PSS and page tables of the sandboxer and its descendants, except for the workloads themselves."""
        workloads = {record["pid"] for record in self.client.ask("list")["records"]}
        total, pending = 0, [self.client.hello["pid"]]
        while pending:
            pid = pending.pop()
            if pid not in workloads:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    text = Path(f"/proc/{pid}/smaps_rollup").read_text() + Path(f"/proc/{pid}/status").read_text()
                    total += (
                        sum(map(int, re.findall(r"^(?:Pss_Anon|Pss_Shmem|VmPTE):\s+(\d+)", text, re.MULTILINE))) << 10
                    )
                    pending += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        return total

    def end(self) -> None:
        """Leave nothing."""
        self.client.ask("shutdown", stop_workloads=True)
        self.client.sock.close()
        shutil.rmtree(self.directory)


def docker(*arguments: str, data: bytes | None = None) -> str:
    return subprocess.check_output(["docker", *arguments], input=data or b"").decode().strip()  # noqa: S603, S607


@contextlib.contextmanager
def busybox_image() -> Iterator[tuple[str, str]]:
    """Yield the same image as a directory and as a Docker image."""
    with tempfile.TemporaryDirectory(prefix="skerry-bench-") as directory:
        shutil.copy("/bin/busybox", f"{directory}/sleep")
        Path(directory).chmod(0o755)
        image = docker("import", "-", data=subprocess.check_output(["tar", "-cC", directory, "."]))  # noqa: S603, S607
        try:
            yield directory, image
        finally:
            if containers := docker("ps", "--all", "--quiet", "--filter", f"ancestor={image}").split():
                docker("rm", "--force", *containers)
            docker("rmi", image)


def compare_drivers(count: int) -> None:
    """Start `count` workloads with each driver and with Docker, in turns, and print the table."""
    with contextlib.ExitStack() as stack:
        rootfs, image = stack.enter_context(busybox_image())
        nodes = {}
        for driver in ("process", "oci"):
            nodes[driver] = Node("", driver)
            stack.callback(nodes[driver].end)
        starts: dict[str, Callable[[str], dict[str, Any]]] = {
            "process": lambda name: nodes["process"].start(name, "sleep", "3600"),
            "oci": lambda name: nodes["oci"].start(name, "/sleep", "3600", driver="oci", rootfs=rootfs),
            "docker run -d": lambda _: {"state": docker("run", "-d", image, "/sleep", "3600") and "running"},
        }
        taken: dict[str, list[float]] = {kind: [] for kind in starts}
        for number in range(count + 1):
            for kind, start in starts.items():
                began = time.perf_counter_ns()
                record = start(f"b/sleep.{number}")
                taken[kind].append((time.perf_counter_ns() - began) / 1e6)
                if record["state"] != "running":
                    raise SystemExit(f"{kind}: {record}")
            if not number:  # the first round loads code
                before = {kind: node.supervision_bytes() for kind, node in nodes.items()}
        print("| start with | p50 ms | p95 ms | supervision MB per workload |\n| --- | ---: | ---: | ---: |")
        for kind, (_, *values) in taken.items():
            memory = f"{(nodes[kind].supervision_bytes() - before[kind]) / count / 1e6:.2f}" if kind in nodes else ""
            p95 = statistics.quantiles(values, n=20, method="inclusive")[-1]
            print(f"| {kind} | {statistics.median(values):.1f} | {p95:.1f} | {memory} |")


def compare_namespaces(rounds: int) -> None:
    """Start workloads with and without a user namespace, in turns, and print the table."""
    nodes = {"without": Node(uids.OFF), "with": Node("")}
    keys = [(network, which) for network in NETWORKS for which in nodes]
    taken: dict[tuple[str, str], list[float]] = {key: [] for key in keys}
    used: dict[tuple[str, str], float] = dict.fromkeys(keys, 0.0)
    try:
        for number in range(rounds + 1):
            for key in keys:
                node = nodes[key[1]]
                before = node.cpu_ms()
                times = [node.start_ms(key[0]) for _ in range(STARTS)]
                if number:  # the first round loads code
                    taken[key] += times
                    used[key] += node.cpu_ms() - before
    finally:
        for node in nodes.values():
            node.end()
    print("| network | user namespace | p50 ms | p95 ms | CPU ms |\n| --- | --- | ---: | ---: | ---: |")
    for key, values in taken.items():
        p95 = statistics.quantiles(values, n=20)[-1]
        print(f"| {key[0]} | {key[1]} | {statistics.median(values):.2f} | {p95:.2f} | {used[key] / len(values):.2f} |")


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="of the first table; 0 omits it")
    parser.add_argument("--workloads", type=int, default=30, help="per row of the second table; 0 omits it")
    options = parser.parse_args(arguments)
    if options.rounds:
        compare_namespaces(options.rounds)
    if options.workloads:
        compare_drivers(options.workloads)


if __name__ == "__main__":
    with isolated_network():  # the workloads' routes stay off this machine
        main(sys.argv[1:])
