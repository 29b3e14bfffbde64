"""A Docker Compose cluster for tests, driven only through Docker's and Skerry's public commands."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from skerry.dev.layout import free_ports

ROOT = Path(__file__).resolve().parents[2]
IMAGE = "skerry:test"
SERVICES = ("n1", "n2", "n3", "a1", "a2", "a3", "a4", "proxy", "cli", "ui", "gateway", "registry")
COMMAND_S = 240
BUILD_S = 1500
"""The very first build fetches packages; later ones take seconds."""
HIERARCHY = "pids"


def compose_command() -> list[str]:
    """Return the Compose command: the Docker plugin if it is installed, otherwise ``docker-compose``."""
    if subprocess.run(["docker", "compose", "version"], capture_output=True).returncode == 0:
        return ["docker", "compose"]
    return ["docker-compose"]


def why_no_docker() -> str:
    """Return the reason why containers cannot be used on this machine, or "" if they can."""
    if shutil.which("docker") is None:
        return "needs docker"
    if subprocess.run(["docker", "info"], capture_output=True, timeout=30).returncode != 0:
        return "needs a Docker daemon that answers"
    if compose_command() == ["docker-compose"] and shutil.which("docker-compose") is None:
        return "needs docker-compose or the compose plugin"
    return ""


class ComposeCluster:
    """A Compose project of docker-compose.yml, with a unique name and unique ports."""

    def __init__(self) -> None:
        self.project = f"skerry-test-{uuid.uuid4().hex[:8]}"
        clean = {key: value for key, value in os.environ.items() if not key.startswith(("SKERRY_", "COMPOSE_"))}
        ports = {f"SKERRY_PORT_{name}": "" for name in ("N1", "N2", "N3")}  # empty: any free port
        # The dashboard must know its port to print its URL, and the others must keep theirs across a restart.
        for name, port in zip(("UI", "GATEWAY", "PROXY"), free_ports(3), strict=True):
            ports[f"SKERRY_PORT_{name}"] = str(port)
        self.environment = clean | ports | {"SKERRY_IMAGE": IMAGE, "COMPOSE_PROJECT_NAME": self.project}
        self.compose = compose_command()
        self._containers: dict[str, str] = {}

    def command(self, *arguments: str, code: int | None = 0, timeout_s: float = COMMAND_S) -> str:
        """Run a command in the repository and check that it exits with `code`. None accepts any exit code."""
        ran = subprocess.run(
            arguments, capture_output=True, text=True, timeout=timeout_s, env=self.environment, cwd=ROOT
        )
        assert code is None or ran.returncode == code, f"{arguments}: {ran.returncode}\n{ran.stdout}\n{ran.stderr}"
        return ran.stdout

    def build(self) -> None:
        """Prepare a base image and the layer cache, then drop the tag so that `up` has to build the image."""
        printed = self.command("make", "image", f"IMAGE={IMAGE}", timeout_s=BUILD_S)
        self.environment["BASE_IMAGE"] = printed.partition(f"building {IMAGE} from ")[2].split()[0]
        self.command("docker", "image", "rm", "--no-prune", "--force", IMAGE)

    def up(self) -> None:
        """``docker-compose up -d``: returns when the cluster is ready."""
        self.command(*self.compose, "up", "-d", timeout_s=BUILD_S)

    def down(self) -> None:
        """``docker-compose down -v``."""
        self.command(*self.compose, "down", "-v")

    def cli(self, *arguments: str, code: int | None = 0) -> str:
        """Run ``skerry …`` in the service `cli`.

        This is equivalent to ``docker-compose exec -T cli skerry …``, but saves the second that Compose takes to start.
        """
        return self.command("docker", "exec", self.container("cli"), "skerry", *arguments, code=code)

    def json(self, *arguments: str, code: int = 0) -> dict[str, Any]:
        """Run ``skerry … -o json`` in the service `cli`."""
        answer: dict[str, Any] = json.loads(self.cli(*arguments, "-o", "json", code=code))
        assert answer["v"] == 1
        return answer

    def container(self, service: str) -> str:
        """Return the container ID of a service."""
        if not self._containers:
            form = '{{.Label "com.docker.compose.service"}} {{.ID}}'
            label = f"label=com.docker.compose.project={self.project}"
            rows = self.command("docker", "ps", "--all", "--no-trunc", "--filter", label, "--format", form)
            self._containers = dict(row.split() for row in rows.splitlines())
        return self._containers[service]

    def forget_containers(self) -> None:
        """Refresh the container IDs after a container was recreated."""
        self._containers = {}

    def health(self) -> dict[str, str]:
        """Return Docker's health status for each service."""
        wanted = [service for service in SERVICES if service not in ("cli", "ui", "gateway", "registry")]
        ids = [self.container(service) for service in wanted]
        said = self.command("docker", "inspect", "--format", "{{.State.Health.Status}}", *ids).split()
        return dict(zip(wanted, said, strict=True))

    def address(self, service: str) -> str:
        """Return the address at which this machine reaches a replica's API."""
        return self.command("docker", "port", self.container(service), "7200").split()[0]

    def anonymous_volumes(self) -> list[str]:
        """Return the containers' volumes that lack the project's name, which `left` does not find."""
        label = f"label=com.docker.compose.project={self.project}"
        ids = self.command("docker", "ps", "--all", "--quiet", "--filter", label).split()
        names = self.command("docker", "inspect", "--format", "{{range .Mounts}}{{.Name}} {{end}}", *ids).split()
        return [name for name in names if not name.startswith(self.project)]

    def left(self) -> list[str]:
        """Return the project's remaining Docker resources."""
        label = ("--filter", f"label=com.docker.compose.project={self.project}", "--quiet")
        found = self.command("docker", "ps", "--all", *label).split()
        found += self.command("docker", "volume", "ls", *label).split()
        return found + self.command("docker", "network", "ls", *label).split()


class HostUser:
    """An ordinary user who may use Docker, and runs ``docker/skerry`` in a `directory` of their own."""

    UID = 54321

    def __init__(self, cluster: ComposeCluster, home: Path) -> None:
        self.directory = home / "my project"
        self.directory.mkdir()
        for path in (home, self.directory):
            os.chown(path, self.UID, self.UID)
        self._script = shutil.copy(ROOT / "docker/skerry", home)  # the checkout may be private
        self._environment = {
            "PATH": f"/usr/local/bin:{os.defpath}",
            "HOME": str(home),
            "SKERRY_COMPOSE_PROJECT": cluster.project,
        }

    @contextlib.contextmanager
    def start(
        self, arguments: Sequence[str], stdin: int = subprocess.DEVNULL, sudo: bool = False, **variables: str
    ) -> Iterator[subprocess.Popen[str]]:
        """Start ``docker/skerry …`` in its own process group, with pipes for its output."""
        with subprocess.Popen(
            [self._script, *arguments],
            cwd=self.directory,
            env=self._environment | variables,
            user=0 if sudo else self.UID,
            group=0 if sudo else self.UID,
            extra_groups=[os.stat("/var/run/docker.sock").st_gid],
            start_new_session=True,
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.terminate()  # the script then removes its container
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(COMMAND_S)
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def run(
        self, *arguments: str, code: int = 0, sudo: bool = False, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Run ``docker/skerry …``, and check its exit code."""
        with self.start(arguments, subprocess.DEVNULL, sudo, **variables) as process:
            stdout, stderr = process.communicate(timeout=4 * COMMAND_S)
        assert process.returncode == code, f"{arguments}: {process.returncode}\n{stdout}\n{stderr}"
        return subprocess.CompletedProcess(arguments, code, stdout, stderr)


def cgroups_of(container: str) -> list[Path]:
    """Return the host's cgroup directories of a container, including nested ones."""
    return [Path(path) for path, _, _ in os.walk("/sys/fs/cgroup") if container in path]


def membership(pid: int) -> dict[str, str]:
    """Return a process's cgroup for each controller, as the host sees it. The key "" is cgroup v2."""
    rows = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    return {controller: path for _, controllers, path in rows for controller in controllers.split(",")}


def processes_in(container: str, part: str) -> list[int]:
    """Return the host's processes that are in a cgroup below the container's whose path contains `part`."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                text = (entry / "cgroup").read_text()
            except OSError:
                continue
            if any(container in line and part in line for line in text.splitlines()):
                found.append(int(entry.name))
    return sorted(found)


def limits_of(pid: int) -> tuple[str, int, int]:
    """Return the limits that the kernel enforces on a process: CPU quota and period, memory bytes and PIDs."""
    groups = membership(pid)
    if "memory" in groups:
        cpu, memory, pids = (f"/sys/fs/cgroup/{name}{groups[name]}" for name in ("cpu", "memory", "pids"))
        files = (f"{cpu}/cpu.cfs_quota_us", f"{cpu}/cpu.cfs_period_us")
        quota = " ".join(Path(file).read_text().strip() for file in files)
        return quota, _number(f"{memory}/memory.limit_in_bytes"), _number(f"{pids}/pids.max")
    group = f"/sys/fs/cgroup{groups['']}"
    return Path(f"{group}/cpu.max").read_text().strip(), _number(f"{group}/memory.max"), _number(f"{group}/pids.max")


def _number(file: str) -> int:
    return int(Path(file).read_text())
