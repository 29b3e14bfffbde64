"""Measure runs with a large image on temporary clusters. Run ``python -m benchmarks.image_cache`` as root.

For each source of the image, it runs one short scenario twice, starting with an empty image cache of its own. Three
members run the image, each on its own agent. It needs Docker, BusyBox, skopeo and docker-registry.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import random
import resource
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from agents.sandboxer.linux import syscalls
from cluster.runtime.trees import remove_tree
from testbed.clusters.isolated_cluster import isolated_network

FILES = 20_000
IMAGE = f"skerry-benchmark-{os.getpid()}:1"
SCENARIO = """
name = "large-image"
duration = "1s"
cluster = {replicas = 1, agents = 3}
system = {files = ["system.yaml"], ready = "true"}
"""
REGISTRY = "127.0.0.1:5000"


def run(*command: str | Path, cwd: Path | None = None) -> None:
    """Run a command, and show its output only if it fails."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        sys.exit(done.stdout + done.stderr)


def write_root(file: Path) -> None:
    """Write a tar file with BusyBox and about 400 MB of files, which compress to a third, as programs do."""
    rng = random.Random(0)  # noqa: S311
    with tarfile.open(file, "w") as tar:
        tar.add(os.path.realpath(shutil.which("busybox") or "busybox"), "bin/busybox")
        for applet in ("sh", "sleep", "true"):
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
        for number in range(FILES):
            blocks = int(rng.lognormvariate(3.35, 2)) + 1
            data = b"".join(rng.randbytes(32) * 3 for _ in range(blocks))
            member = tarfile.TarInfo(f"usr/lib/{number // 500}/{number // 10}/{number}")
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))


@contextlib.contextmanager
def docker_image(directory: Path) -> Iterator[None]:
    """Give Docker the image, and save it as ``image.tar``."""
    write_root(directory / "root.tar")
    run("docker", "import", directory / "root.tar", IMAGE)
    try:
        run("docker", "save", "--output", directory / "image.tar", IMAGE)
        yield
    finally:
        subprocess.run(["docker", "rmi", f"built-{IMAGE}", IMAGE], capture_output=True, check=False)  # noqa: S603, S607


@contextlib.contextmanager
def registry(directory: Path) -> Iterator[None]:
    """Serve ``image.tar`` at `REGISTRY`."""
    storage = {"filesystem": {"rootdirectory": str(directory / "registry")}}
    config = directory / "registry.yaml"
    config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}))
    command = ["docker-registry", "serve", str(config)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:  # noqa: S603
        try:
            copy = ("skopeo", "--insecure-policy", "copy", "--retry-times=3", "--dest-tls-verify=false")
            run(*copy, "docker-archive:image.tar", f"docker://{REGISTRY}/{IMAGE}", cwd=directory)
            yield
        finally:
            server.kill()


def measure(directory: Path, service: dict[str, str], *options: str) -> str:
    """Run the scenario, and return its time and its CPU time."""
    compose = {"command": "sleep 600", "stop_grace_period": "0s", "deploy": {"replicas": 3}} | service
    job = {"name": "member", "command": ["sleep", "600"], "terminationGracePeriodSeconds": 0, "replicas": 3}
    (directory / "system.yaml").write_text(json.dumps({"services": {"member": compose}} if service else job))
    began_s, cpu_s = time.monotonic(), cpu_of_children_s()
    run(sys.executable, "-m", "skerry", "chaos", "run", "chaos.toml", "--temporary", *options, cwd=directory)
    return f"{time.monotonic() - began_s:.0f} s ({cpu_of_children_s() - cpu_s:.0f} s)"


def cpu_of_children_s() -> float:
    """Return the CPU time of all descendants that have exited. Docker's daemon is not among them."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def main() -> None:
    """Print a table of the times, with the CPU times in parentheses."""
    syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 1)  # the cluster's processes outlive their parents
    sources: dict[str, tuple[dict[str, str], tuple[str, ...]]] = {
        "A registry": ({"image": f"{REGISTRY}/{IMAGE}"}, ()),
        "`--image ARCHIVE`": ({"image": IMAGE}, ("--image=image.tar",)),
        "Compose's `build`": ({"image": f"built-{IMAGE}", "build": "context"}, ()),
        "No image, for comparison": ({}, ()),
    }
    with tempfile.TemporaryDirectory() as name, isolated_network():
        directory = Path(name)
        (directory / "chaos.toml").write_text(SCENARIO)
        (directory / "context").mkdir()
        (directory / "context" / "Dockerfile").write_text(f"FROM {IMAGE}\nENV BUILT=1\n")
        os.environ["XDG_CACHE_HOME"] = str(directory / "cache")
        with docker_image(directory), registry(directory):
            print("| Source | First run | Second run | Load |\n| --- | ---: | ---: | ---: |")
            for source, (service, options) in sources.items():
                remove_tree(directory / "cache")
                first, second = (measure(directory, service, *options) for _ in range(2))
                print(f"| {source} | {first} | {second} | {os.getloadavg()[0]:.1f} |", flush=True)


if __name__ == "__main__":
    main()
