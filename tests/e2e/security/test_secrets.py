"""Secrets reach a real workload, and nothing else."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import os
import signal
import subprocess
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from agents.prestart.secret_files import MEMORY_DIRECTORY
from scheduler.model.agent_protocol import ValuesReply, ValuesRequest
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until
from tests.support import images
from tests.support.fakes.agent import FakeAgent

pytestmark = pytest.mark.root

MARKER = f"marker-{os.urandom(12).hex()}".encode()
KEY = b"\0\xff" + MARKER
MOUNTS = [{"name": "tls", "mountPath": "/etc/tls"}, {"name": "app", "mountPath": "/etc/app"}]
SCRIPT = """
printf %s "$URL" | sha256sum; sha256sum </etc/tls/key; cat /etc/app/level; echo
echo x >/etc/tls/key || echo read-only
exec sleep 600
"""
JOB = {
    "name": "web",
    "command": ["/bin/sh", "-c", SCRIPT, "sh", "$(PASSWORD)"],
    "env": {"URL": "db://$(PASSWORD)@host", "PASSWORD": {"secretKeyRef": {"name": "db", "key": "password"}}},
    "securityContext": {"runAsUser": 1000},
    "volumes": [
        {"name": "tls", "secret": {"secretName": "db", "items": [{"key": "tls", "path": "key", "mode": 0o400}]}},
        {"name": "app", "configMap": {"name": "app"}},
    ],
    "volumeMounts": MOUNTS,
    "terminationGracePeriodSeconds": 0,
}


@pytest.fixture
def small(tmp_path: Path) -> Iterator[CliCluster]:
    cluster = CliCluster(tmp_path / "cluster")
    try:
        cluster.start("--replicas", "3", "--agents", "1", "--no-tls")  # the fake agent has no certificate
        yield cluster
    finally:
        cluster.run("dev", "stop")


def has_marker(data: bytes) -> bool:
    """Search for the marker as it is, in hexadecimal, and in base64 at each of the three alignments."""
    forms = [MARKER, MARKER.hex().encode(), *(base64.b64encode(MARKER[skip:])[:-4] for skip in range(3))]
    return any(form in data for form in forms)


def files_with_marker(directory: Path, pattern: str = "**/*") -> list[Path]:
    found = []
    for path in directory.glob(pattern):
        try:
            if not path.is_symlink() and path.is_file() and has_marker(path.read_bytes()):
                found.append(path)
        except FileNotFoundError:
            continue
    return found


def leaks(cluster: CliCluster) -> list[Path]:
    """Return the cluster's files that have the marker, except the output of the job that prints it."""
    files = files_with_marker(cluster.directory)
    return [file for file in files if not file.parent.name.startswith("default_leak.0_leak@")]


def in_memory() -> list[Path]:
    return files_with_marker(MEMORY_DIRECTORY, "skerry-secrets-*/**/*")


def inflated(backup: bytes) -> bytes:
    """Return the contents of all compressed pages in a backup."""
    pages = b""
    for start in (at for at, byte in enumerate(backup) if byte == 0x78):
        try:
            pages += zlib.decompressobj().decompress(backup[start:])
        except zlib.error:
            continue
    return pages


async def ask_as_another_node(cluster: CliCluster, epoch: int) -> ValuesReply:
    port = json.loads((cluster.directory / "plan.json").read_text())["replicas"][0]["links_port"]
    stranger = FakeAgent("stranger", cpu=1)
    try:
        await stranger.connect(port, (cluster.directory / "link-token").read_text().strip())
        await stranger.send(ValuesRequest("default/web.0", epoch, "secret", "db"))
        await stranger.wait(lambda agent: agent.values)
    finally:
        await stranger.close()
    return stranger.values[0]


def run_from_private_registry(cluster: CliCluster, directory: Path) -> None:
    """Run the job as the image's user, after an init container that needs the same file."""
    with images.Registry(directory, private=True) as registry:
        image = registry.push(images.busybox(directory / "layout", User="1234"), "app")
        put = ("secret", "put", "registry", "--registry", registry.address, "--username", images.USER)
        assert cluster.run(*put, stdin=images.PASSWORD).returncode == 0
        init = {"name": "check", "image": image, "command": ["md5sum", "/etc/tls/key"], "volumeMounts": MOUNTS}
        fields = {"image": image, "imagePullSecrets": [{"name": "registry"}], "initContainers": [init]}
        (directory / "image.json").write_text(json.dumps(JOB | fields | {"name": "image", "securityContext": {}}))
        cluster.json("run", str(directory / "image.json"))
        check_output(cluster, "image")


def start_live_pod(cluster: CliCluster) -> None:
    """Start a job that follows the config map `live`, then change that and make it immutable."""

    def apply(level: str, *, immutable: bool) -> subprocess.CompletedProcess[str]:
        names = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "live"}}
        return cluster.run("run", "-", stdin=json.dumps(names | {"data": {"level": level}, "immutable": immutable}))

    job = {"name": "live", "command": ["/bin/sleep", "600"], "config_updates": "live"}
    mounts = {
        "volumes": [{"name": "v", "configMap": {"name": "live"}}],
        "volumeMounts": [{"name": "v", "mountPath": "/live"}],
    }
    assert apply("old", immutable=False).returncode == 0
    assert cluster.run("run", "-", "--wait", stdin=json.dumps(job | mounts)).returncode == 0
    assert [apply("new", immutable=True).returncode for _ in range(2)] == [0, 0]
    assert cluster.json("config-map", "put", "live", "level=newer", code=1)["error"]["code"] == "immutable"


def check_output(cluster: CliCluster, job: str) -> None:
    until(lambda: "read-only\n" in cluster.run("logs", job).stdout)
    logs = cluster.run("logs", job).stdout
    for content in (b"db://" + MARKER + b"@host", KEY):
        assert hashlib.sha256(content).hexdigest() in logs
    assert "visible-setting" in logs


def test_secret_reaches_the_workload_and_no_file(small: CliCluster, tmp_path: Path) -> None:
    job, key = tmp_path / "job.json", tmp_path / "tls"
    job.write_text(json.dumps(JOB))
    key.write_bytes(KEY)
    small.json("config-map", "put", "app", "level=visible-setting")
    start_live_pod(small)  # its node polls while the rest of the test runs
    assert "secret default/db does not exist" in small.json("job", "plan", str(job))["warnings"][0]
    assert "warning: secret default/db does not exist" in small.run("run", str(job)).stderr
    until(lambda: "secret default/db does not exist" in small.run("job", "show", "web").stdout)
    assert "default/web.0: secret default/db does not exist" in small.json("explain", "web")["reason"]

    put = ("secret", "put", "db", f"password={MARKER.decode()}", "--from-file", str(key))
    assert [small.json(*put)["outcome"] for _ in range(2)] == ["created", "unchanged"]
    check_output(small, "web")
    run_from_private_registry(small, tmp_path)
    [allocation] = small.json("job", "show", "web")["allocations"]
    refused = asyncio.run(ask_as_another_node(small, allocation["epoch"]))
    assert (refused.values, "no attempt that is assigned" in refused.error) == (None, True)
    assert small.run("secret", "show", "db", "--value", "password").stdout == MARKER.decode()
    assert "skerry job restart default/web" in small.run(*put, "more=1").stdout
    assert small.json("secret", "rm", "db", code=1)["error"]["code"] == "in-use"

    init = {"name": "leak", "command": ["/bin/sh", "-c", "echo $PASSWORD; exit 1"], "env": JOB["env"]}
    job.write_text(json.dumps({"name": "leak", "command": ["/bin/true"], "initContainers": [init]}))
    small.json("run", str(job))
    until(lambda: "init container leak: " in small.run("job", "show", "leak").stdout)
    small.json("stop", "leak")

    outputs = [small.json("secret", "ls"), small.json("secret", "show", "db"), small.json("job", "show", "web")]
    outputs.append(small.json("secret", "put", "db", f"{MARKER.decode()}!=1", code=1))
    assert not has_marker(json.dumps(outputs).encode())
    backup = tmp_path / "backup"
    assert "key file" in small.run("backup", "--out", str(backup)).stderr
    state = backup.read_bytes() + inflated(backup.read_bytes())
    assert msgpack.packb(b"visible-setting") in state
    assert not has_marker(state)
    assert (small.directory / "secrets-key").read_bytes().strip() not in state
    assert leaks(small) == []
    assert len(in_memory()) == 5, "three files in volumes, and the restart inputs of two attempts"
    small.json("stop", "image")
    until(lambda: len(in_memory()) == 2)

    until(lambda: small.run("exec", "live", "--", "cat", "/live/level").stdout == "new")

    # The job pins the first version, which must be readable after the key is rotated.
    old_key = (small.directory / "secrets-key").read_text()
    (small.directory / "secrets-key").write_text(f"{'cd' * 32}\n{old_key}")
    login = ("secret", "put", "registry", "unused=1")
    assert [small.json(*put, "more=1")["outcome"], small.json(*login)["outcome"]] == ["re-encrypted", "replaced"]
    (small.directory / "secrets-key").write_text("cd" * 32)
    small.json("job", "scale", "web", "2")
    check_output(small, "web.1")

    (small.directory / "secrets-key").write_text("ab" * 32)
    assert "lacks key" in small.json("secret", "put", "other", "a=b", code=1)["error"]["message"]

    [pid] = subprocess.check_output(["pgrep", "-f", f"skerry agent .*{small.directory}.*a1"]).split()
    os.kill(int(pid), signal.SIGKILL)
    small.json("dev", "stop")
    assert in_memory() == []
    assert leaks(small) == []
    assert '"do":"send"' in "".join(path.read_text() for path in (small.directory / "trace").glob("*.jsonl"))
