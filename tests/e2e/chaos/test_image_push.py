"""`skerry image push` to a development cluster, in each of its network modes."""

from __future__ import annotations

import contextlib
import gzip
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.backends.netns.namespaces import Namespace
from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster, isolated_network
from tests.support.hostile_files import Victim
from tests.support.images import busybox, docker_archive
from tests.support.slow_registry import slow_image

pytestmark = [
    pytest.mark.root,
    pytest.mark.netns,
    pytest.mark.skipif(
        not all(map(shutil.which, ("runc", "skopeo", "umoci", "docker-registry", "busybox"))),
        reason="needs runc, skopeo, umoci, docker-registry and busybox",
    ),
]

MODES = [
    "--node-namespaces",
    pytest.param("--no-gateway", id="plain", marks=pytest.mark.soak),
    pytest.param("--netns", marks=pytest.mark.soak),
]


@pytest.fixture(scope="module", params=MODES)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    with isolated_cluster(tmp_path_factory.mktemp("push"), request.param, agents=1, node_namespaces=False) as running:
        yield running


def output_of(cluster: IsolatedCluster, name: str, **fields: object) -> list[str]:
    """Run a batch job from `myapp:dev`, and return its output."""
    job = json.dumps({"name": name, "kind": "batch", "image": "myapp:dev", **fields})
    hub = cluster.info.get("netns", {}).get("hub")  # with --netns, the API is reachable only from there
    with contextlib.closing(Namespace(hub or "/proc/thread-self/ns/net")) as namespace, namespace.entered():
        ran = cluster.run("run", "-", "--wait", stdin=job)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return [line["text"] for line in cluster.json("logs", name)["lines"]]


def test_pushed_image_runs_and_a_rebuilt_one_replaces_it(cluster: IsolatedCluster, tmp_path: Path) -> None:
    archive = docker_archive(busybox(tmp_path / "one", Cmd=["echo", "one"], Env=[f"UNIQUE={tmp_path}"]), "myapp:dev")
    compressed = tmp_path / "myapp:dev.tar.gz"
    compressed.write_bytes(gzip.compress(archive.read_bytes(), 1))
    assert [image["name"] for image in cluster.json("image", "push", str(compressed))["images"]] == ["myapp:dev"]
    cache = Path(os.environ["XDG_CACHE_HOME"], "skerry-images")
    pushed = set(cache.glob("*.tar"))
    assert output_of(cluster, "first") == ["one"]
    assert pushed < set(cache.glob("*.tar")), "the agent has shared the unpacked image"
    cluster.json("image", "push", str(busybox(tmp_path / "two", Cmd=["echo", "two"])), "--name=myapp:dev")
    assert output_of(cluster, "second", imagePullPolicy="IfNotPresent") == ["two"]

    address = cluster.info["registry"]["address"]
    assert address.startswith("127.0.0.1:")
    target = f"docker://{address}/docker.io/library/myapp:dev"
    copy = ["skopeo", "--insecure-policy", "copy", "--dest-tls-verify=false", f"docker-archive:{archive}", target]
    without_password = cluster.on_node("a1", *copy)
    assert without_password.returncode != 0
    assert "unauthorized" in without_password.stderr


def test_link_in_an_oci_archive_is_ignored(cluster: IsolatedCluster, tmp_path: Path) -> None:
    victim = Victim(tmp_path / "victim")
    with tarfile.open(tmp_path / "image.tar", "w") as archive:
        archive.add(busybox(tmp_path / "image", Cmd=["echo", "archived"]), ".")
        link = tarfile.TarInfo("extra")
        link.type, link.linkname = tarfile.SYMTYPE, str(victim.directory)
        archive.addfile(link)
        archive.addfile(tarfile.TarInfo("extra/file"))
    cluster.json("image", "push", str(tmp_path / "image.tar"), "--name=myapp:dev")
    assert victim.is_untouched()
    assert output_of(cluster, "archived", imagePullPolicy="Always") == ["archived"]


@pytest.mark.soak
@pytest.mark.parametrize("backend", ["proxy", "netns"])
def test_chaos_run_pushes_to_its_temporary_cluster(tmp_path: Path, backend: str) -> None:
    archive = docker_archive(busybox(tmp_path / "image", Cmd=["sleep", "600"]), "myapp:dev")
    job = {"name": "mine", "image": "myapp:dev", "terminationGracePeriodSeconds": 1}
    (tmp_path / "job.json").write_text(json.dumps(job))
    options = [f"--backend={backend}", f"--image={archive}", f"--job={tmp_path / 'job.json'}", f"--out={tmp_path}/out"]
    with isolated_network():
        cluster = CliCluster(tmp_path / "unused")
        ran = cluster.run("chaos", "run", "leader-killed", "--temporary", "--verbose", *options)
    assert "pushed myapp:dev" in ran.stderr
    assert any("image pulled" in log.read_text() for log in (tmp_path / "out/logs").glob("a*.log")), ran.stderr


@pytest.mark.slow
@pytest.mark.docker
def test_second_temporary_cluster_neither_saves_nor_unpacks_a_built_image(tmp_path: Path) -> None:
    """Each run checks the image's file, and then overwrites it."""
    image, cluster = f"skerry-test-cache-{os.getpid()}:1", CliCluster(tmp_path / "unused")
    command = ["/busybox", "sh", "-c", "/busybox grep $$WANTED /file && echo >/file && exec /busybox sleep 600"]
    service = {"build": ".", "image": image, "command": command, "stop_grace_period": "0s"}
    shutil.copy(shutil.which("busybox") or "", tmp_path)
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY busybox file /\n")
    (tmp_path / "db.toml").write_text("""
        name = "db"
        duration = "1s"
        cluster = {replicas = 1, agents = 1}
        system = {files = ["compose.yaml"], ready = "true", timeout = "20s"}
    """)
    cluster.environment["XDG_CACHE_HOME"] = str(tmp_path / "cache")
    entries, ids = [], set()
    try:
        for number, content in enumerate(("one", "one", "two")):
            (tmp_path / "file").write_text(content)
            services = {"db": service | {"environment": {"WANTED": content}}}
            (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
            with isolated_network():
                ran = cluster.run("chaos", "run", f"{tmp_path}/db.toml", "--temporary", f"--out={tmp_path}/{number}")
            ids.update(subprocess.check_output(["docker", "images", "--quiet", image], text=True).split())
            assert ran.returncode == 0, ran.stdout + ran.stderr
            entries.append(sorted(path.suffix for path in (tmp_path / "cache/skerry-images").iterdir()))
            was_copied = "copied from the shared cache" in (tmp_path / str(number) / "logs/a1.log").read_text()
            assert was_copied == (number == 1)
    finally:
        subprocess.run(["docker", "rmi", "--force", *ids], capture_output=True, check=False)
    assert entries[0] == entries[1] == [".spare", ".tar", ".tar"]
    assert entries[2] == sorted(entries[0] * 2)


@pytest.mark.slow
@pytest.mark.docker
def test_image_with_a_secret_build_argument_is_not_cached(tmp_path: Path) -> None:
    image, cluster = f"skerry-test-secret-{os.getpid()}:1", CliCluster(tmp_path / "unused")
    build = {"context": ".", "args": {"DB_TOKEN": "${token}"}}
    service = {"build": build, "image": image, "command": ["/busybox", "sleep", "600"], "stop_grace_period": "0s"}
    shutil.copy(shutil.which("busybox") or "", tmp_path)
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"db": service}}))
    (tmp_path / "Dockerfile").write_text("FROM scratch\nARG DB_TOKEN\nCOPY busybox /\n")
    (tmp_path / "db.toml").write_text("""
        name = "db"
        duration = "1s"
        params.token.env = "DB_TOKEN"
        cluster = {replicas = 1, agents = 1}
        system = {files = ["compose.yaml"], ready = "true", timeout = "20s"}
    """)
    cluster.environment |= {"XDG_CACHE_HOME": str(tmp_path / "cache"), "DB_TOKEN": "zq-swordfish"}
    try:
        with isolated_network():
            ran = cluster.run("chaos", "run", f"{tmp_path}/db.toml", "--temporary", f"--out={tmp_path}/run")
    finally:
        subprocess.run(["docker", "rmi", "--force", image], capture_output=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert not list(tmp_path.glob("cache/skerry-images/*"))


@pytest.mark.slow
def test_stalled_download_ends_the_run_with_its_reason(tmp_path: Path) -> None:
    scenario = tmp_path / "db.toml"
    scenario.write_text("""
        name = "db"
        duration = "1s"
        cluster = {replicas = 1, agents = 1}
        system = {files = ["db.json"], timeout = "5s"}
    """)
    options = ["--temporary", "--set=images.pull_timeout_s=3", f"--out={tmp_path}/out", "-o", "json"]
    with isolated_network(), slow_image(busybox(tmp_path / "image"), 0, stalls=True) as image:
        (tmp_path / "db.json").write_text(json.dumps({"name": "db", "image": image}))
        ran = CliCluster(tmp_path / "unused").run("chaos", "run", str(scenario), *options)
    result = json.loads(ran.stdout)
    assert result["verdict"] == "unknown"
    assert "the download stalled at" in result["reasons"][0]


@pytest.mark.slow
def test_slow_image_of_an_apply_step_does_not_count_against_its_rollout(tmp_path: Path) -> None:
    scenario = tmp_path / "db.toml"
    scenario.write_text("""
        name = "db"
        duration = "1s"
        cluster = {replicas = 1, agents = 2}
        system = {files = ["old.json"], ready = "true"}
        at = [{t = "0s", fault = "apply", file = "new.json"}]
    """)
    job = {"name": "db", "command": ["sleep", "600"], "terminationGracePeriodSeconds": 0, "minReadySeconds": 0}
    job |= {"progressDeadlineSeconds": 12, "strategy": {"auto_rollback": True}}
    (tmp_path / "old.json").write_text(json.dumps(job))
    with isolated_network(), slow_image(busybox(tmp_path / "image"), 15) as image:
        (tmp_path / "new.json").write_text(json.dumps(job | {"image": image}))
        ran = CliCluster(tmp_path / "unused").run("chaos", "run", str(scenario), "--temporary", f"--out={tmp_path}/out")
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert f"fetching {image}: " in ran.stderr
