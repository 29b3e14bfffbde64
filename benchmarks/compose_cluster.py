"""Measure the start-up and the idle cost of the Docker Compose cluster.

``python -m benchmarks.compose_cluster IMAGE [CHECKOUT] [IDLE_SECONDS]`` prints one JSON object. The image must have
been built from that checkout. Run it on the Docker host, while no other container runs.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

from testbed.clusters.compose_cluster import ROOT, SERVICES, ComposeCluster, membership

SETTLE_S = 20.0
IDLE_S = 300.0
"""Each health check starts once in this time."""
DOCKER_PROGRAMS = ("dockerd", "containerd", "containerd-shim", "fuse-overlayfs")


def container_cpu_s(pid: int, id: str) -> float:
    """Return the CPU time of a container's cgroup, which includes its health checks."""
    groups = membership(pid)
    group = next(path for path in groups.values() if id in path)
    top = next(path for path in (Path(group), *Path(group).parents) if id in path.name)
    if "cpuacct" in groups:
        return int(Path(f"/sys/fs/cgroup/cpuacct{top}/cpuacct.usage").read_text()) / 1e9
    return int(Path(f"/sys/fs/cgroup{top}/cpu.stat").read_text().split()[1]) / 1e6


def docker_cpu_s() -> float:
    """Return the CPU time of Docker's own processes. Their children are left out, since some are in containers."""
    ticks = 0
    for file in Path("/proc").glob("[0-9]*/stat"):
        try:
            name, _, fields = file.read_text().partition("(")[2].rpartition(")")
        except OSError:
            continue
        if name in DOCKER_PROGRAMS:
            ticks += sum(map(int, fields.split()[11:13]))  # utime and stime in proc(5)
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(cluster: ComposeCluster, idle_s: float) -> dict[str, object]:
    """Start the cluster, and leave it idle. Percentages are of one core."""
    started_s = time.monotonic()
    cluster.up()  # it returns when the replicas and agents are healthy
    up_s = time.monotonic() - started_s
    ids = {service: cluster.container(service) for service in SERVICES}
    pids = cluster.command("docker", "inspect", "--format={{.State.Pid}}", *ids.values()).split()

    def sample() -> dict[str, float]:
        used_s = {service: container_cpu_s(int(pid), ids[service]) for service, pid in zip(ids, pids, strict=True)}
        return used_s | {"containers": sum(used_s.values()), "docker": docker_cpu_s()}

    time.sleep(SETTLE_S)
    before = sample()
    time.sleep(idle_s)
    idle = {name: round(100 * (used_s - before[name]) / idle_s, 2) for name, used_s in sample().items()}
    assert set(cluster.health().values()) == {"healthy"}, "a broken cluster may use less CPU"
    return {"up_s": round(up_s, 1), "idle_cpu_pct": idle}


def main(image: str, checkout: str = str(ROOT), idle_s: str = str(IDLE_S)) -> None:
    """Run the benchmark once."""
    cluster = ComposeCluster()
    cluster.environment |= {"SKERRY_IMAGE": image, "COMPOSE_FILE": str(Path(checkout, "docker-compose.yml").absolute())}
    try:
        print(json.dumps(measure(cluster, float(idle_s))))
    finally:
        cluster.down()


if __name__ == "__main__":
    main(*sys.argv[1:])
