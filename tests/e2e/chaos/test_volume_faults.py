"""Power cuts, full disks, flipped bits and wipes, as real programs see them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from chaos.scenario.results import RunResult
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from tests.support import images
from tests.support.clusters.image_mirror import cluster_with_images
from tests.support.experiments import run

pytestmark = [pytest.mark.root, pytest.mark.netns]

# Each start reports what it finds. The files that the loop writes are never synced.
WRITER = """
echo "found: $(ls -A /data | xargs); $(cat /data/first)"
[ -e /data/first ] || printf aaaa >/data/first
echo 1 >/tmp/app.pid
while head -c 5000 /dev/zero >>/data/log; do echo 1 >/tmp/app.pid; sleep 0.1; done
exit 1
"""
MOUNTS = [{"name": "data", "mountPath": "/data"}]
SMALL = {"requests": {"cpu": "10m", "memory": "16Mi"}}


def container(name: str, script: str) -> dict:
    return {"name": name, "command": ["sh", "-c", script], "volumeMounts": MOUNTS}


def job(name: str, **fields: object) -> dict:
    volumes = [{"name": "data", "local": {"name": name}}]
    return (
        container(name, WRITER) | {"volumes": volumes, "terminationGracePeriodSeconds": 0, "resources": SMALL} | fields
    )


def step(fault: str, target: str, at_s: float = 1, for_s: float = 0.5) -> str:
    return f'[[at]]\nt = "{at_s}s"\nfor = "{for_s}s"\nfault = "{fault}"\ntarget = "job:{target}"\n'


def scenario(directory: Path, documents: list[dict], *lines: str, duration_s: int = 2) -> str:
    (directory / "system.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
    header = f'name = "disks"\nduration = "{duration_s}s"\ncluster = {{ replicas = 1, agents = 1 }}\n'
    system = '[system]\nfiles = ["system.yaml"]\ncapture = "off"\nready = "test -e /tmp/app.pid"\n'
    (directory / "disks.toml").write_text(header + system + "\n".join(lines))
    return str(directory / "disks.toml")


def text_of(result: RunResult, name: str) -> str:
    return (Path(result.trace).parent / name).read_text()


def findings(result: RunResult, name: str) -> list[str]:
    lines = text_of(result, f"output/{name}.0.log").splitlines()
    return [line.removeprefix("found: ").strip() for line in lines if line.startswith("found: ")]


def loop_devices(directory: Path) -> list[Path]:
    devices = []
    for file in Path("/sys/block").glob("loop*/loop/backing_file"):
        with suppress(OSError):
            if file.read_text().startswith(str(directory)):
                devices.append(file)
    return devices


def wait_until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.1)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[IsolatedCluster]:
    with isolated_cluster(tmp_path, agents=1) as running:
        yield running


def test_effect_of_each_fault_matches_its_evidence(cluster: IsolatedCluster, tmp_path: Path) -> None:
    sidecar, init = [container("side", "sleep 600")], [container("init", "touch /data/config")]
    empty_dir = [{"name": "data", "emptyDir": {}}]
    jobs = [
        job("cut", containers=sidecar, volumes=empty_dir),
        job("full"),
        job("rot"),
        job("wiped", initContainers=init),
        job("pod", initContainers=init, containers=sidecar),
    ]
    steps = (
        step("pause", "cut", 0.9, 0.3),
        step("power", "cut"),
        step("full-disk", "full", 0, 1.8),
        step("power", "full"),
        step("bit-rot", "rot") + 'files = "first"',
        step("wipe", "wiped+job:pod"),
    )
    result = run(cluster, scenario(tmp_path, jobs, *steps), tmp_path, "--verbose")

    assert result.verdict == "pass", result.reasons
    assert findings(result, "cut") == [";", "first log; aaaa"]
    assert "No space left" in text_of(result, "output/full.0.log")
    assert findings(result, "rot")[1] != "first log; aaaa"
    assert findings(result, "wiped") == findings(result, "pod") == ["config;", "config;"]
    story = " ".join(cluster.run("trace", "explain", result.trace).stdout.split())
    for proof in ("/data/log lost", "/data had 0 bytes free", "in /data/first was flipped", "erased", "/tmp/app.pid"):
        assert proof in text_of(result, "printed.txt")
        assert proof in story
    wait_until(lambda: not loop_devices(tmp_path) and not any(cluster.directory.glob("a1/experiments/*")))


@pytest.mark.soak
def test_faults_that_cannot_work_are_refused(cluster: IsolatedCluster, tmp_path: Path) -> None:
    shared = [{"name": "data", "local": {"name": "both", "shared": True}}]
    in_memory = [{"name": "data", "emptyDir": {"medium": "Memory"}}]
    jobs = [job("one", volumes=shared), job("two", volumes=shared), job("none", volumes=in_memory)]
    for target, reason in (("one", "shares a volume"), ("none", "has no writable volume")):
        file = scenario(tmp_path, jobs, step("wipe", target))
        ran = cluster.run("chaos", "run", file, "--out", str(tmp_path / target))
        assert (ran.returncode, reason in ran.stderr) == (2, True), ran.stderr

    (tmp_path / "own.json").write_text(json.dumps(job("own")))
    cluster.run("run", str(tmp_path / "own.json"), "--wait")
    ran = cluster.run("chaos", "inject", "wipe", "--target", "job:own", "--for", "1s")
    assert "was not created by an experiment" in ran.stderr
    assert cluster.run("logs", "own").stdout.count("found:") == 1


@pytest.mark.soak
def test_disk_that_fills_by_itself_is_not_the_systems_fault(cluster: IsolatedCluster, tmp_path: Path) -> None:
    greedy = job("app", command=["sh", "-c", "touch /tmp/app.pid; sleep 3; head -c 20M /dev/zero >>/data/log"])
    file = scenario(tmp_path, [greedy], 'disk_size = "16Mi"', 'timeout = "10s"', step("power", "app"))
    result = run(cluster, file, tmp_path)
    assert result.verdict == "unknown"
    assert "raise system.disk_size" in " ".join(result.reasons)


@pytest.mark.soak
def test_faults_outlast_a_crash_loop_a_hung_disk_and_the_agent(tmp_path: Path) -> None:
    syncing = ["sh", "-c", WRITER.replace("sleep 0.1", "sync /data/log; sleep 0.1")]
    jobs = [job("full", volumes=[{"name": "data", "emptyDir": {}}]), job("hung", command=syncing), job("rot")]
    steps = (
        step("full-disk", "full", 0, 12),
        step("hung-disk", "hung", 0, 3),
        step("power", "hung", 2),
        step("bit-rot", "rot", 13, 4) + 'files = "first"',
        step("kill", "", 15).replace("job:", "agent:*"),
        step("power", "hung", 25),
    )
    with isolated_cluster(tmp_path, agents=2) as cluster:
        result = run(cluster, scenario(tmp_path, jobs, *steps, duration_s=26), tmp_path, "--verbose")
    assert result.verdict == "pass", result.reasons
    assert set(findings(result, "full")[1:]) == {"first log; aaaa"}
    assert "hung.0: /data/log lost" in text_of(result, "printed.txt")
    assert findings(result, "rot")[1].count("a") == 3


@pytest.mark.soak
def test_compose_volumes_are_reached_but_the_layer_is_not(tmp_path: Path) -> None:
    image = images.busybox(tmp_path / "image", {"data/seed": "from the image"}, Volumes={"/data": {}})

    def service(script: str = WRITER, **fields: object) -> dict:
        command = ["sh", "-c", script.replace("$", "$$")]
        return {"image": "app:1", "command": command, "stop_grace_period": "0s", **fields}

    services = {
        "named": service(volumes=["named:/data"]),
        "anonymous": service(volumes=["/data"]),
        "declared": service(),
        "layer": service(WRITER.replace("/data/log", "/tmp/log")),
    }
    steps = (step("power", "named+job:anonymous+job:declared"), step("power", "layer"), step("wipe", "named", 4))
    file = scenario(tmp_path, [{"services": services, "volumes": {"named": {}}}], *steps, duration_s=5)
    with cluster_with_images(tmp_path, {"library/app:1": image}) as cluster:
        result = run(cluster, file, tmp_path, "--verbose")
    assert result.verdict == "unknown"
    assert "for layer.0: it did not reach /tmp/log;" in result.reasons[0]
    assert text_of(result, "printed.txt").count(".0: /data/log lost") == 3
    assert findings(result, "named") == ["seed;", "first log seed; aaaa", "seed;"]


@pytest.mark.soak
@pytest.mark.parametrize("kills_agent", [False, True])
def test_sigkill_leaves_no_loop_device(cluster: IsolatedCluster, tmp_path: Path, kills_agent: bool) -> None:
    steps = (step("pause", "one", 0, 50), step("full-disk", "one", 0, 50), step("power", "two", 1, 50))
    file = scenario(tmp_path, [job("one"), job("two")], *steps, duration_s=60)
    command = [sys.executable, "-m", "skerry", "chaos", "run", file, "--out", str(tmp_path / "out"), "--verbose"]
    with subprocess.Popen(command, env=cluster.environment, stderr=subprocess.PIPE, text=True) as harness:
        injected = next(line for line in harness.stderr if "s: power" in line)
        harness.kill()
    assert len(loop_devices(tmp_path)) == 2
    if kills_agent:
        os.kill(json.loads((cluster.directory / "dev.json").read_text())["pids"]["a1"], signal.SIGKILL)
        cluster.run("dev", "stop")
    else:
        wait_until(lambda: not any(cluster.directory.glob("a1/experiments/*/*/filled")))
        namespace = injected.split()[-1].partition("/")[0]
        for name in ("one", "two"):
            cluster.run("stop", f"{namespace}/{name}")
    # A frozen process would keep its device. The mount points show that it did not merely go with a mount namespace.
    wait_until(lambda: not loop_devices(tmp_path) and not any(cluster.directory.glob("a1/experiments/*/*/mount")))


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["failing-disk", "pause"])
def test_member_keeps_its_empty_dir_through_a_crash_loop(tmp_path: Path, fault: str) -> None:
    """Outside an experiment, the third exit moves it to the other node. It needs its files for a fourth start."""
    script = """
    echo >>/data/starts; [ $(wc -l </data/starts) -ge 4 ] || exit 1
    while echo 1 >/tmp/app.pid; do sync /data/starts; sleep 0.1; done
    """
    jobs = [job("looping", command=["sh", "-c", script], volumes=[{"name": "data", "emptyDir": {}}])]
    with isolated_cluster(tmp_path, agents=2) as cluster:
        result = run(cluster, scenario(tmp_path, jobs, 'timeout = "25s"', step(fault, "looping")), tmp_path)
    assert result.verdict == "pass", result.reasons
