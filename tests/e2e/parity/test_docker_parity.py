"""Run one Compose project under Docker and under Skerry, and compare what its programs observe.

To compare something else, add a line to ``project/observe.sh``.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from scheduler.jobspec.compose.project import job_name
from testbed.clusters.compose_cluster import ROOT, compose_command
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from testbed.polling import until
from tests.support import images
from tests.support.faults.injection import injected

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.netns, pytest.mark.docker, pytest.mark.timeout(600)]

KNOWN_DIFFERENCES = {
    "*: is PID 1": "not PID 1",
    "*: no_new_privs": "setuid",
    "*: raw socket": "Raw sockets",
    "during kill: *: name of a faulty peer": "killed service still resolves",
    "*: size of /dev/shm": "`/dev/shm`",
    "*: mode /named": "mode 777",
    "*: mode /anonymous": "mode 777",
    "*: mode /scratch": "mode 777",
    "* /etc/resolv.conf": "`/etc/resolv.conf` is read-only",
    "*: own /sys/class/net": "`/sys/class/net`",
    "*: confined.app: NIS domain": "NIS domain",
    "*: added variables": "`SKERRY_`",
}
"""The facts that differ, as patterns for ``PHASE: SERVICE: FACT``, each with the words that the guide has for it."""

PROJECT = f"skerry-test-{uuid.uuid4().hex[:8]}"
IMAGE = f"{PROJECT}:1"
SERVICES = ("plain", "my_db", "confined.app", "worker", "outsider")
OBSERVERS = SERVICES[:3]
NAMES = (
    *SERVICES,
    *("MY_DB", "db1.east.test", "db1", "app_1", "app_1.west.test", "members", "primary.example.test", "linked"),
    *(f"{name}.{PROJECT}_back" for name in ("my_db", "members", "db1.east.test", "outsider")),
    *(f"{PROJECT}.db", "my_db.back", f"outsider.{PROJECT}_front"),
)
Facts = dict[str, str]


class Docker:
    """The project under Docker."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # Docker's DNS server must not forward the names that it does not know. Some versions then never respond.
        settings = "{dns: 127.0.0.1, dns_opt: ['timeout:3', 'attempts:1'], dns_search: .}"
        services = "".join(f"  {service}: {settings}\n" for service in SERVICES)
        (directory / "no-dns.yaml").write_text(f"services:\n{services}")

    def run(self, *command: str) -> str:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("COMPOSE_")}
        ran = subprocess.run(command, cwd=self.directory, env=clean, capture_output=True, text=True, timeout=200)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    def compose(self, *arguments: str) -> str:
        return self.run(*compose_command(), "-f", "compose.yaml", "-f", "no-dns.yaml", *arguments)

    def exec(self, service: str, index: int, *command: str) -> str:
        labels = (f"project={PROJECT}", f"service={service}", f"container-number={index + 1}")
        container = self.run("docker", "ps", "-q", *(f"--filter=label=com.docker.compose.{label}" for label in labels))
        return self.run("docker", "exec", container.strip(), *command)

    @contextlib.contextmanager
    def fault(self, name: str) -> Iterator[None]:
        self.compose(name, "my_db")
        try:
            yield
        finally:
            self.compose({"kill": "start", "pause": "unpause"}[name], "my_db")


class Skerry:
    """The project under Skerry."""

    def __init__(self, cluster: IsolatedCluster) -> None:
        self.cluster = cluster

    def run(self, *arguments: str) -> str:
        ran = self.cluster.run(*arguments)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout

    def exec(self, service: str, index: int, *command: str) -> str:
        return self.run("exec", f"{PROJECT}/{job_name(service)}.{index}", "--", *command)

    @contextlib.contextmanager
    def fault(self, name: str) -> Iterator[None]:
        with injected(self.cluster, name, "--target", f"job:{PROJECT}:my-db"):
            yield
        until(lambda: self.exec("my_db", 0, "echo"), "the service runs again", ignoring=(AssertionError,))


def observe(platform: Docker | Skerry) -> Facts:
    """Take a running project through a pause and a kill. Return the facts, with placeholders for assigned names."""
    facts: Facts = {}
    placeholders = {PROJECT: "PROJECT"}
    variables: list[str] = []

    def ask(service: str, functions: str, index: int = 0) -> Facts:
        output = platform.exec(service, index, "env", *variables, "/observe.sh", *functions.split())
        for text, placeholder in placeholders.items():
            output = re.sub(rf"{re.escape(text)}(?!\d)", placeholder, output)
        lines = (line.partition("=") for line in output.splitlines())
        return {fact: value.strip() for fact, _, value in lines}

    def record(phase: str, service: str, functions: str) -> None:
        for fact, value in ask(service, functions).items():
            is_shuffled = fact.startswith("resolve ")
            facts[f"{phase}: {service}: {fact}"] = " ".join(sorted(value.split())) if is_shuffled else value

    containers = [*((service, 0) for service in OBSERVERS), ("worker", 0), ("worker", 1)]
    identities = {(service, index): ask(service, "started identity", index) for service, index in containers}
    for (service, index), identity in identities.items():
        placeholders[identity["address"]] = f"<address:{service}:{index}>"
        if service in ("plain", "worker"):
            placeholders[identity["hostname"]] = f"<hostname:{service}:{index}>"
    worker = identities["worker", 1]
    variables += [f"DB={identities['my_db', 0]['address']}", f"WORKER={worker['address']}"]
    variables.append(f"NAMES={' '.join(NAMES)} {worker['hostname']}")

    for service in OBSERVERS:
        record("start", service, "started process names limits peers write files")
    for fault in ("pause", "kill"):
        with platform.fault(fault):
            record(f"during {fault}", "plain", "faulty_peer")
        record(f"after {fault}", "my_db", "started process names limits files")
        record(f"after {fault}", "plain", "peers")
    return facts


def copy_project(directory: Path) -> Path:
    shutil.copytree(Path(__file__).with_name("project"), directory)
    (directory / ".env").write_text(f"COMPOSE_PROJECT_NAME={PROJECT}\nIMAGE={IMAGE}\n")
    for name in ("settings", "fixed"):
        (directory / name).write_text("text\n")
        (directory / name).chmod(0o644)
    return directory


def under_docker(directory: Path, layout: Path) -> Facts:
    docker = Docker(copy_project(directory))
    with contextlib.ExitStack() as cleanup:
        docker.run("docker", "load", "-i", str(images.docker_archive(layout, IMAGE)))
        cleanup.callback(docker.run, "docker", "rmi", IMAGE)
        cleanup.callback(docker.compose, "down", "--volumes", "--timeout=0")
        docker.compose("up", "-d")
        return observe(docker)


def under_skerry(directory: Path, layout: Path) -> Facts:
    with isolated_cluster(copy_project(directory), agents=2) as cluster:
        skerry = Skerry(cluster)
        skerry.run("image", "push", str(layout), f"--name={IMAGE}")
        skerry.run("run", str(directory / "compose.yaml"), "--wait", "--wait-timeout=90")
        return observe(skerry)


@pytest.fixture(scope="module")
def differences(tmp_path_factory: pytest.TempPathFactory) -> Facts:
    """The facts that differ, each with both values."""
    directory = tmp_path_factory.mktemp("parity")
    files: images.Files = {
        **images.installed("/usr/bin/getent"),
        "/etc/nsswitch.conf": "hosts: files dns\n",
        "/observe.sh": images.Entry((Path(__file__).parent / "project/observe.sh").read_text(), 0o755),
        "/www/cgi-bin/caller": images.script('printf "Content-Type: text/plain\\r\\n\\r\\n$REMOTE_ADDR"'),
        "/volume": images.directory(0o750, owner=999),
        "/volume/seed": "from the image",
    }
    config = {"Cmd": ["/observe.sh", "serve"], "Env": ["FROM_IMAGE=1"], "Volumes": {"/volume": {}}}
    layout = images.busybox(directory / "image", files, **config)
    with ThreadPoolExecutor(1) as thread:
        pending = thread.submit(under_docker, directory / "docker", layout)
        skerry = under_skerry(directory / "skerry", layout)
        docker = pending.result()
    # A broken probe would print nothing on both sides.
    assert docker["after kill: plain: resolve my_db.PROJECT_back"] == "<address:my_db:0>"
    assert docker["after kill: plain: source address"] == "<address:plain:0>"
    assert docker["after kill: my_db: memory limit"] == str(200 << 20)
    assert docker["after kill: my_db: marked /written"] == docker["during pause: plain: peer accepts"] == "yes"
    return {
        fact: f"{docker.get(fact)!r} under Docker, {skerry.get(fact)!r} under Skerry"
        for fact in docker | skerry
        if docker.get(fact) != skerry.get(fact)
    }


def test_programs_observe_exactly_the_known_differences(differences: Facts) -> None:
    unexpected = [
        f"{fact}: {values}"
        for fact, values in differences.items()
        if not any(fnmatchcase(fact, pattern) for pattern in KNOWN_DIFFERENCES)
    ]
    stale = [
        f"{pattern}: no longer differs"
        for pattern in KNOWN_DIFFERENCES
        if not any(fnmatchcase(fact, pattern) for fact in differences)
    ]
    if unexpected or stale:
        pytest.fail("\n".join([*unexpected, *stale]))


def test_guide_lists_the_known_differences() -> None:
    section = (ROOT / "docs/guides/compose-files.md").read_text().partition("## Differences from Docker")[2]
    assert [words for words in KNOWN_DIFFERENCES.values() if words not in " ".join(section.split())] == []
