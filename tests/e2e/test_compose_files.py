"""Compose files on real nodes, with images that the local Docker builds. The soak tests run `examples/compose`."""

from __future__ import annotations

import json
import shutil
import subprocess
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from testbed.polling import until
from tests.support import images

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.docker]

WAIT = ("--wait", "--wait-timeout=120")
JOBS = ("web", "redis", "db")
DOCKERFILE = """
ARG BASE
FROM $BASE
COPY --chown=999:999 seed /srv/data
ENTRYPOINT ["sh", "-c"]
"""
PROJECT = """
x-common: &common {image: "${BUILT}", stop_grace_period: 1s}
services:
  prepare:
    <<: *common
    build: {context: ., args: {BASE: "${BASE}"}}
    user: postgres
    command: ["echo prepared by $$(id -un) >>/srv/data/index.html"]
    volumes: ["site_data:/srv/data"]
    network_mode: none
  my_store:
    <<: *common
    hostname: vault
    stop_signal: SIGUSR1
    command: ["trap 'echo got USR1; exit' USR1; httpd -f -p 81 -h /srv/data & wait"]
    healthcheck: {test: "false", interval: 1s}
    volumes: ["site_data:/srv/data:ro"]
    networks: {back: {aliases: [archive]}}
    depends_on: {prepare: {condition: service_completed_successfully}}
  client:
    <<: *common
    entrypoint: [sleep, "600"]
    environment: {A: "1", LITERAL: "$$(A) $$$$(A) $$$$ ${FROM_DOT_ENV}"}
    healthcheck: {test: 'test "$$(echo $$A)" = 1', interval: 1s, timeout: 10s}
    volumes: ["./conf:/srv", /srv/data]
    secrets: [token]
    networks: [front, back]
    depends_on: [my_store]
  outsider:
    <<: *common
    command: [sleep 600]
    networks: [front]
networks: {front: , back: }
volumes: {site_data: }
secrets: {token: {file: token.txt}}
"""
KEEPERS = """
x-common: &common {image: "keeper:1", stop_grace_period: 1s, volumes: ["./own.conf:/own.conf", "./common:/common"]}
services:
  root:
    <<: *common
    command: [sh, -c, "for path in /tmp /data /common /memory /dev/shm; do echo >>$$path/starts; done; sleep 600"]
    environment: {VERSION: 1}
    restart: always
    tmpfs: /memory
    ports: ["8099:80", "81"]
  user: {<<: *common, command: sleep 600, user: postgres, read_only: true}
"""
CHECKED_DOCKERFILE = """
FROM {base}
HEALTHCHECK --interval=5m --start-period=1m CMD wget -qO- 127.0.0.1/passwd
CMD httpd -f -h /etc & until test -e /hang; do sleep 0.2; done; kill -STOP $!; touch /hung; sleep 600
"""
CHECKED = """
services:
  web: {{build: ., image: "{built}", stop_grace_period: 0s}}
  client: {{image: "{built}", stop_grace_period: 0s, healthcheck: {{disable: true}}, command: sleep 600,
    depends_on: {{web: {{condition: service_healthy}}}}}}
"""
PAUSE = """
name = "checked"
duration = "2s"
cluster.replicas = 1
system = {{files = ["compose.yaml"], timeout = "20s", ready.web = "{ready}"}}
at = [{{t = "500ms", for = "500ms", fault = "pause", target = "job:web"}}]
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    with isolated_cluster(tmp_path_factory.mktemp("compose")) as running:
        yield running


@pytest.fixture
def repository() -> Iterator[str]:
    """A unique name for Docker images, which are removed afterwards."""
    name = f"skerry-test-{uuid.uuid4().hex[:8]}"
    yield name
    listed = ["docker", "images", "--format={{.Repository}}:{{.Tag}}", f"{name}*"]
    if found := subprocess.run(listed, capture_output=True, text=True, check=True).stdout.split():
        subprocess.run(["docker", "rmi", *found], capture_output=True, check=True)


def load_into_docker(layout: Path, name: str) -> str:
    subprocess.run(["docker", "load", "-i", images.docker_archive(layout, name)], capture_output=True, check=True)
    return name


def succeed(cluster: IsolatedCluster, *arguments: str) -> str:
    ran = cluster.run(*arguments)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def test_project_runs_with_the_meaning_that_compose_gives_it(
    cluster: IsolatedCluster, repository: str, tmp_path: Path
) -> None:
    base = load_into_docker(images.busybox(tmp_path / "base"), f"{repository}:base")
    files = {
        "compose.yaml": PROJECT,
        ".env": f"BASE={base}\nBUILT={repository}:built\nFROM_DOT_ENV=dot\n",
        "Dockerfile": DOCKERFILE,
        "seed/index.html": "from the image\n",
        "conf/deep/app.conf": "setting\n",
        "token.txt": "s3cret\n",
    }
    for name, text in files.items():
        (tmp_path / "shop" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "shop" / name).write_text(text)
    # my_store never becomes healthy, so waiting for everything would time out. The client must start regardless.
    succeed(cluster, "run", str(tmp_path / "shop" / "compose.yaml"))
    ready = {"client": 1, "outsider": 1}
    until(lambda: ready.items() <= ready_counts(cluster).items(), "the client is healthy", timeout_s=120)

    script = """
        echo "$LITERAL"; cat /run/secrets/token /srv/deep/app.conf /srv/data/index.html; stat -c %U /srv/data/index.html
        for name in my_store archive vault; do wget -qO- $name:81 | xargs; done
    """
    assert succeed(cluster, "exec", "shop/client", "--", "sh", "-c", script).splitlines() == [
        "$(A) $$(A) $$ dot",
        "s3cret",
        "setting",
        "from the image",
        "postgres",
        *["from the image prepared by postgres"] * 3,
    ]
    denied = cluster.run("exec", "shop/outsider", "--", "nc", "-w", "1", "my-store.shop", "81")
    assert "timed out" in denied.stderr, denied.stdout + denied.stderr
    assert succeed(cluster, "exec", "shop/my-store.0", "--", "hostname") == "vault\n"
    succeed(cluster, "stop", "shop/my-store")
    until(lambda: "got USR1" in cluster.run("logs", "shop/my-store").stdout, "the stop signal arrives")
    succeed(cluster, "app", "rm", "shop")
    assert set(ready_counts(cluster).values()) == {0}


@pytest.mark.slow
def test_files_last_as_long_as_under_docker(cluster: IsolatedCluster, tmp_path: Path) -> None:
    seeded = {"/data": images.directory(owner=999), "/data/seed": images.Entry("image\n", owner=999)}
    image = images.busybox(tmp_path / "image", seeded, Volumes={"/data": {}})
    succeed(cluster, "image", "push", str(image), "--name=keeper:1")
    file, outside = tmp_path / "keep" / "compose.yaml", tmp_path / "outside"
    (file.parent / "common").mkdir(parents=True)
    outside.mkdir()
    for name in ("own.conf", "common/first"):
        (file.parent / name).write_text("host\n")

    def shell(service: str, script: str) -> list[str]:
        return cluster.run("exec", f"keep/{service}", "--", "sh", "-ec", script).stdout.split()

    def starts() -> list[str]:
        return shell("root", "for path in /tmp /data /common /memory /dev/shm; do wc -l <$path/starts; done")

    file.write_text(KEEPERS)
    succeed(cluster, "run", str(file), *WAIT)
    changes = "for f in /own.conf /data/seed /common/first; do echo user >>$f; chmod 600 $f; done; cd /common"
    assert shell("user", f"{changes}; mv first second; cat /data/seed") == ["image", "user"]
    shell("root", f"echo root >>/own.conf; chown 33 /own.conf; ln -sf {outside}/hosts /etc/hosts; killall sleep")
    until(lambda: starts() == ["2", "2", "2", "1", "1"], "the crashed container has its files", timeout_s=60)
    assert not list(outside.iterdir())

    file.write_text(KEEPERS.replace("VERSION: 1", "VERSION: 2"))
    succeed(cluster, "run", str(file), *WAIT)
    until(lambda: starts() == ["1", "3", "3", "1", "1"], "the changed service has only its volumes")
    observed = shell("root", "cat /own.conf /common/second; stat -c %u /own.conf; ls /common")
    assert observed == ["host", "root", "host", "user", "33", "second", "starts"]

    file.write_text(KEEPERS + '  backup: {<<: *common, command: sleep 600, volumes: ["./own.conf:/own.conf:ro"]}')
    assert "would lose the changes to /own.conf" in cluster.run("run", str(file)).stderr

    (volumes,) = cluster.directory.glob("**/volumes/local/keep")
    assert len(list(volumes.glob("*.container-0/layers/*"))) == 2
    succeed(cluster, "app", "rm", "keep")
    until(lambda: not list(volumes.glob("*.container-0")), "the nodes delete the files")
    assert "would lose the changes to /own.conf" in cluster.run("run", str(file)).stderr

    file.write_text(KEEPERS)
    succeed(cluster, "run", str(file), *WAIT)
    until(lambda: starts() == ["1", "1", "4", "1", "1"], "the new container has only its bind mounts")
    assert shell("root", "cat /own.conf") == ["host", "root"]
    assert shell("user", "cat /own.conf") == ["host", "user"]
    succeed(cluster, "app", "rm", "keep", "--volumes")
    assert cluster.json("volume", "ls", "-n", "keep")["volumes"] == []


@pytest.mark.parametrize(
    ("once_healthy", "status"),
    [("true", "held"), pytest.param("touch /hang; test -e /hung", "violated", marks=pytest.mark.soak)],
    ids=["works", "hangs"],
)
@pytest.mark.slow
def test_health_check_of_the_image_decides_the_recovery(
    cluster: IsolatedCluster, repository: str, tmp_path: Path, once_healthy: str, status: str
) -> None:
    base = load_into_docker(images.busybox(tmp_path / "base"), f"{repository}:base")
    (tmp_path / "Dockerfile").write_text(CHECKED_DOCKERFILE.format(base=base))
    (tmp_path / "compose.yaml").write_text(CHECKED.format(built=f"{repository}:built"))
    (tmp_path / "pause.toml").write_text(PAUSE.format(ready=once_healthy))
    ran = cluster.run("chaos", "run", str(tmp_path / "pause.toml"), f"--out={tmp_path / 'run'}")
    print(ran.stdout, ran.stderr)
    claims = json.loads((tmp_path / "run/result.json").read_text())["claims"]
    (recovered,) = (claim for claim in claims if claim["name"] == "recovered")
    assert (recovered["status"], "readiness probe" in recovered["summary"]) == (status, status == "violated")


def ready_counts(cluster: IsolatedCluster) -> dict[str, int]:
    jobs = cluster.json("job", "ls", "-n", "shop")["jobs"]
    assert all(job["state"] != "failed" for job in jobs), [cluster.run("job", "show", j["job"]).stdout for j in jobs]
    return {job["job"].partition("/")[2]: job["counts"]["ready"] for job in jobs}


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_example_runs_on_three_nodes_and_an_experiment_cuts_it_from_its_database(
    cluster: IsolatedCluster, repository: str, tmp_path: Path
) -> None:
    for name in ("redis", "postgres"):
        succeed(cluster, "image", "push", str(images.stock(name)), f"--name={name}:{images.STOCK_TAGS[name]}")
    python = shutil.copytree(images.stock("python"), tmp_path / "python")
    project = shutil.copytree(EXAMPLES / "compose", tmp_path / "project")
    base = load_into_docker(python, f"{repository}:python")
    (project / ".env").write_text(f"PYTHON_IMAGE={base}\nCOMPOSE_PROJECT_NAME={repository}\n")

    def run() -> dict[str, list[dict[str, object]]]:
        succeed(cluster, "run", str(project / "compose.yaml"), *WAIT)
        return {name: cluster.json("job", "show", f"{repository}/{name}")["allocations"] for name in JOBS}

    def request(path: str, data: bytes | None = None) -> str:
        address = cluster.address_of(str(allocations["web"][0]["node"]))
        with urllib.request.urlopen(f"http://{address}:8080{path}", data, timeout=10) as response:
            return str(response.read().decode().strip())

    allocations = run()
    assert {allocation["node"] for placed in allocations.values() for allocation in placed} == {"a1", "a2", "a3"}
    assert request("/") == "Hello from web-0, visit 1"
    assert request("/notes", b"buy milk") == "buy milk"

    epochs = {name: [allocation["epoch"] for allocation in placed] for name, placed in allocations.items()}
    assert {name: [allocation["epoch"] for allocation in placed] for name, placed in run().items()} == epochs
    subprocess.run(["docker", "tag", f"{repository}-web", f"{repository}:first"], check=True)  # to remove it later
    source = project / "web" / "app.py"
    source.write_text(source.read_text().replace(", visit", "; visit"))
    allocations = run()
    assert (request("/"), request("/notes")) == ("Hello from web-0; visit 2", "buy milk")
    assert [allocation["epoch"] for allocation in allocations["db"]] == epochs["db"]
    succeed(cluster, "app", "rm", repository)  # the experiment needs its host port

    out, scenario = tmp_path / "run", project / "cut-database.toml"
    (project / "once.yaml").write_text("services: {once: {image: 'redis:7', command: [echo], networks: [back]}}")
    with_task = scenario.read_text().replace('"compose.yaml"', '"compose.yaml", "once.yaml"')
    scenario.write_text(f"cluster.replicas = 1\n{with_task}")
    print(succeed(cluster, "chaos", "run", str(scenario), f"--out={out}"))
    result = json.loads((out / "result.json").read_text())
    assert result["verdict"] == "pass"
    assert 0 < result["metrics"]["client_availability_pct"] < 100
    assert result["metrics"]["client_unavailable_ms"] > 2000
    assert "503" in (out / "history.jsonl").read_text()
