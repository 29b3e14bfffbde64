"""The Docker Compose cluster, from building the image to teardown."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from chaos.scenario.results import RunResult
from skerry.tokens import login_token
from testbed.browser import PageLog, chromium, load, press, shows, tab, wait_for_script
from testbed.clusters.compose_cluster import (
    SERVICES,
    ComposeCluster,
    HostUser,
    cgroups_of,
    limits_of,
    membership,
    processes_in,
)
from testbed.clusters.dev_cluster import COMMAND_S, EXAMPLES
from testbed.polling import until
from tests.support import images
from tests.support.assertions import write_scenario
from tests.support.captures import assert_captured
from tests.support.emulation import FOREIGN
from tests.support.experiments import GALLERY
from tests.support.images import busybox, docker_archive, stock
from tests.support.loop_devices import LoopDevice, mounted_loop_devices
from tests.support.pytest_plugin import PLUGIN, run_pytest, write_echo_project
from tests.support.slow_registry import slow_image

pytestmark = [pytest.mark.docker, pytest.mark.root, pytest.mark.timeout(1800)]

AGENTS = ("a1", "a2", "a3", "a4")


@pytest.fixture(scope="module")
def cluster() -> Iterator[ComposeCluster]:
    """Build and start the cluster. Afterwards, remove it and check that it left nothing behind."""
    made = ComposeCluster()
    made.build()
    ids: list[str] = []
    try:
        made.up()
        ids += [made.container(service) for service in SERVICES]
        yield made
        devices = loop_devices(made)
    finally:
        made.down()
    assert made.left() == []
    assert [path for id in ids for path in cgroups_of(id)] == []
    until(lambda: not any(device.is_attached for device in devices))


def loop_devices(cluster: ComposeCluster) -> list[LoopDevice]:
    """Return the loop devices of the volumes in the running agents' containers."""
    pids = cluster.command("docker", "inspect", "--format", "{{.State.Pid}}", *map(cluster.container, AGENTS)).split()
    return [device for pid in pids if pid != "0" for device in mounted_loop_devices(int(pid), "/var/lib/skerry/data")]


def test_up_returns_with_three_replicas_and_four_ready_nodes(cluster: ComposeCluster) -> None:
    status = cluster.json("status")
    assert (status["healthy"], status["survives"]) == (True, 1)
    assert [(row["id"], row["role"] in ("leader", "follower")) for row in status["replicas"]] == [
        ("n1", True), ("n2", True), ("n3", True),
    ]  # fmt: skip
    nodes = {node["id"]: node for node in status["nodes"]}
    assert sorted(nodes) == ["a1", "a2", "a3", "a4"]
    assert {node["state"] for node in nodes.values()} == {"ready"}
    assert all(node["isolation"]["level"].startswith("cgroup-") for node in nodes.values()), nodes
    assert all("ipc,user namespaces" in node["isolation"]["level"] for node in nodes.values()), nodes
    until(lambda: set(cluster.health().values()) == {"healthy"})


def test_ready_message_is_printed(cluster: ComposeCluster) -> None:
    until(lambda: "Skerry is ready" in cluster.command("docker", "logs", cluster.container("cli")))


@pytest.mark.slow
def test_pytest_plugin_needs_only_docker(cluster: ComposeCluster, tmp_path: Path) -> None:
    write_echo_project(tmp_path)
    output = run_pytest(tmp_path, str(PLUGIN.parent / "docker/skerry"), SKERRY_COMPOSE_PROJECT=cluster.project)
    assert "1 passed" in output, output


def test_an_init_is_process_1_and_reaps(cluster: ComposeCluster) -> None:
    first = cluster.command("docker", "exec", cluster.container("a1"), "cat", "/proc/1/comm").strip()
    assert first in ("docker-init", "tini", "dumb-init")


def test_workload_runs_in_its_own_cgroup_with_its_limits(cluster: ComposeCluster) -> None:
    cluster.json("run", "/examples/service.toml", "--wait")
    placed = cluster.json("job", "show", "ticker")["allocations"]
    assert len(placed) == 3
    users = set()
    for allocation in placed:
        container = cluster.container(allocation["node"])
        name = f"{allocation['id'].replace('/', '_')}@{allocation['epoch']}"
        pids = processes_in(container, f"/{name}")
        assert pids, (allocation, name)
        for pid in pids:
            try:
                assert f"docker/{container}" in str(sorted(membership(pid).items()))
                assert limits_of(pid) == ("30000 100000", 64 << 20, 16)
                users.add(Path(f"/proc/{pid}").stat().st_uid)
            except (OSError, AssertionError):
                # The ticker's short-lived children may exit while they are examined.
                if pid in processes_in(container, f"/{name}"):
                    raise
    assert len(users) == 3, "each workload is a user of its own, also of those in other containers"
    assert min(users) >= 0x7000_0000, users


@pytest.mark.slow
def test_image_runs_inside_an_agents_container(cluster: ComposeCluster, tmp_path: Path) -> None:
    script = "cd /sys/fs/cgroup; echo $(id -un) has $(cat memory.max memory/memory.limit_in_bytes 2>/dev/null)"
    layout = busybox(tmp_path / "images" / "hello", Cmd=["sh", "-c", script], User="nginx")
    job = {"name": "hello", "kind": "batch", "image": "oci:/srv/images/hello", "nodeSelector": {"skerry/node": "a1"}}
    (tmp_path / "hello.json").write_text(json.dumps(job | {"resources": {"limits": {"memory": "48Mi"}}}))
    cluster.command("docker", "cp", str(layout.parent), f"{cluster.container('a1')}:/srv/")
    cluster.command("docker", "cp", str(tmp_path / "hello.json"), f"{cluster.container('cli')}:/tmp/")
    assert cluster.json("run", "/tmp/hello.json", "--wait")["state"] == "complete"
    assert [line["text"] for line in cluster.json("logs", "hello")["lines"]] == [f"nginx has {48 << 20}"]


@pytest.mark.slow
def test_image_pushed_through_standard_input_runs(cluster: ComposeCluster, tmp_path: Path) -> None:
    skerry = ["docker", "exec", "-i", cluster.container("cli"), "skerry"]
    archive = docker_archive(busybox(tmp_path / "mine", Cmd=["echo", "mine"]), "myapp:dev")
    subprocess.run([*skerry, "image", "push", "-"], input=archive.read_bytes(), check=True, timeout=COMMAND_S)
    job = {"name": "mine", "kind": "batch", "image": "myapp:dev", "nodeSelector": {"skerry/node": "a2"}}
    subprocess.run([*skerry, "run", "-", "--wait"], input=json.dumps(job).encode(), check=True, timeout=COMMAND_S)
    assert [line["text"] for line in cluster.json("logs", "mine")["lines"]] == ["mine"]


@pytest.fixture
def host(cluster: ComposeCluster) -> Iterator[HostUser]:
    with tempfile.TemporaryDirectory(prefix="skerry-host-") as home:
        yield HostUser(cluster, Path(home))


@contextlib.contextmanager
def docker_image(cluster: ComposeCluster, layout: Path) -> Iterator[str]:
    """Load an image into the host's Docker, and yield its name."""
    name = f"{cluster.project}-{layout.name}:1"
    cluster.command("docker", "load", "--quiet", "--input", str(docker_archive(layout, name)))
    try:
        yield name
    finally:
        cluster.command("docker", "image", "rm", name, code=None)


@pytest.mark.slow
def test_etcd_services_survive_isolation_and_kill_started_from_the_host(
    cluster: ComposeCluster, host: HostUser, tmp_path: Path
) -> None:
    shutil.copytree(EXAMPLES / "etcd-compose", host.directory, dirs_exist_ok=True)
    with docker_image(cluster, shutil.copytree(stock("etcd"), tmp_path / "etcd")) as image:
        result = json.loads(host.run("chaos", "run", "leader.toml", "-o", "json", ETCD_IMAGE=image).stdout)
    assert result["verdict"] == "pass"
    assert result["history"]["counts"]["checked"] > 0
    report = Path(result["report"])
    assert (report.parents[2], report.stat().st_uid) == (host.directory, HostUser.UID)
    token = login_token(cluster.command("docker", "exec", cluster.container("cli"), "cat", "/run/skerry/token").strip())
    url = f"http://{cluster.address('ui')}/api/runs"
    (run,) = (
        run
        for run in json.loads(cluster.command("curl", "-s", "-H", f"Authorization: Bearer {token}", url))["runs"]
        if run["scenario"] == "etcd-leader"
    )
    assert (run["verdict"], run["has_report"]) == ("pass", True)
    assert_captured(report.parent, members=3)
    cluster.command("docker", "exec", cluster.container("ui"), "test", "-r", f"{run['directory']}/traffic.pcapng")


@pytest.mark.slow
def test_violated_assertion_fails_a_run_started_from_the_host(cluster: ComposeCluster, host: HostUser) -> None:
    write_scenario(host.directory)
    result = json.loads(host.run("chaos", "run", "asserts.toml", "-o", "json", code=1).stdout)
    assert result["failed"] == ["always: starts once"], result["reasons"]


@pytest.mark.slow
def test_suite_runs_the_commands_that_its_compose_file_mounts(
    cluster: ComposeCluster, host: HostUser, tmp_path: Path
) -> None:
    command = host.directory / "test/main/parallel_driver_works"
    command.parent.mkdir(parents=True)
    command.write_text("#!/bin/sh\n")
    command.chmod(0o755)
    scenario = 'name = "suite"\nduration = "1s"\nsystem.files = ["compose.yaml"]\nsuite.setup_complete = false'
    (host.directory / "chaos.toml").write_text(scenario)
    with docker_image(cluster, busybox(tmp_path / "suite", Cmd=["sleep", "600"])) as image:
        client = {"image": image, "stop_grace_period": "0s", "volumes": ["./test:/opt/antithesis/test/v1:ro"]}
        (host.directory / "compose.yaml").write_text(json.dumps({"services": {"client": client}}))
        result = json.loads(host.run("chaos", "run", "chaos.toml", "-o", "json").stdout)
    assert result["test_commands"]["main/parallel_driver_works"] > 0


@pytest.mark.slow
def test_generated_scenario_builds_on_the_host_and_finds_a_crash(
    cluster: ComposeCluster, host: HostUser, tmp_path: Path
) -> None:
    """The service is slow to start. It exits once, when it finds its own lock file after the kill."""
    built = f"{cluster.project}-built:1"
    command = "sleep 5; if rm /lock; then echo stale lock; exit 3; fi; touch /lock; exec httpd -f"
    service = {"build": ".", "image": built, "restart": "always", "stop_grace_period": "0s"}
    (host.directory / "compose.yaml").write_text(json.dumps({"services": {"member": service}}))
    with docker_image(cluster, busybox(tmp_path / "base")) as base:
        (host.directory / "Dockerfile").write_text(f"FROM {base}\nCMD {command}\n")
        host.run("chaos", "init", "compose.yaml", sudo=True)
        try:
            printed = host.run("chaos", "run", "chaos.toml", code=1).stdout
        finally:
            cluster.command("docker", "image", "rm", built, code=None)
    assert re.search(r"violated +no-crash", printed)
    assert "stale lock" in printed
    assert "opened no port" not in printed


@pytest.mark.slow
def test_image_rebuilt_under_the_same_tag_reaches_the_node(
    cluster: ComposeCluster, host: HostUser, tmp_path: Path
) -> None:
    """An experiment names the tag, not the digest. The node has cached that tag from the first run."""
    image = f"{cluster.project}-rebuilt:1"
    job = {"name": "rebuilt", "image": image, "command": ["httpd", "-f"], "nodeSelector": {"skerry/node": "a1"}}
    (host.directory / "job.json").write_text(json.dumps(job))
    scenario = 'name = "rebuilt"\nduration = "1s"\nsystem.files = ["job.json"]\nsystem.ready = "test $VERSION = {}"'
    with docker_image(cluster, busybox(tmp_path / "base")) as base:
        for version in ("first", "second"):
            (host.directory / "Dockerfile").write_text(f"FROM {base}\nENV VERSION={version}\n")
            (host.directory / "chaos.toml").write_text(scenario.format(version))
            cluster.command("docker", "build", "--tag", image, str(host.directory))
            try:
                host.run("chaos", "run", "chaos.toml")
            finally:
                cluster.command("docker", "image", "rm", image)


@pytest.mark.slow
def test_missing_image_is_pulled_once_by_the_host(cluster: ComposeCluster, host: HostUser, tmp_path: Path) -> None:
    """The nodes cannot reach the registry, which is on the host's loopback address."""
    (host.directory / "chaos.toml").write_text('name = "pulled"\nduration = "1s"\nsystem.files = ["job.json"]')
    with slow_image(busybox(tmp_path / "image", {"/unique": os.urandom(1 << 20).hex()}), 12) as image:
        job = {"name": "pulled", "image": image, "command": ["httpd", "-f"], "terminationGracePeriodSeconds": 0}
        (host.directory / "job.json").write_text(json.dumps(job))
        try:
            assert "Downloading" in host.run("chaos", "run", "chaos.toml").stderr
            assert "with Docker" not in host.run("chaos", "run", "chaos.toml").stderr
        finally:
            cluster.command("docker", "image", "rm", image, code=None)


@pytest.mark.slow
def test_host_pulls_with_its_login_by_digest_and_by_platform(
    cluster: ComposeCluster, host: HostUser, tmp_path: Path
) -> None:
    layout = busybox(tmp_path / "image", {"/unique": os.urandom(16).hex()}, Cmd=["httpd", "-f"])
    (native,) = json.loads((layout / "index.json").read_text())["manifests"]
    manifests = [native, images.add_manifest(layout, [images.layer({"/x": ""})], FOREIGN, Cmd=["/x"])]
    document = {"schemaVersion": 2, "mediaType": images.MEDIA_TYPE + "index.v1+json", "manifests": manifests}
    index = images.add_blob(layout, "index.v1+json", json.dumps(document).encode())
    config = host.directory.parent / "docker-config"
    scenario = 'name = "private"\nduration = "1s"\nsystem = {files = ["compose.yaml"], timeout = "30s"}'
    (host.directory / "chaos.toml").write_text(scenario)

    def run(*arguments: str, **service: str) -> str:
        services = {"private": {"stop_grace_period": "0s", **service}}
        (host.directory / "compose.yaml").write_text(json.dumps({"services": services}))
        return host.run(*arguments, DOCKER_CONFIG=str(config)).stderr

    with images.Registry(tmp_path, private=True) as registry:
        tag = registry.push(images.set_tag(layout, index), "private:1")
        digest = f"{registry.address}/private@{index['digest']}"
        try:
            assert "Docker could not pull" in run("run", "compose.yaml", image=tag)
            login = ["login", "--username", images.USER, "--password", images.PASSWORD, registry.address]
            cluster.command("docker", "--config", str(config), *login)
            cluster.command("chown", "-R", str(HostUser.UID), str(config))
            run("chaos", "run", "chaos.toml", image=digest)
            run("run", "compose.yaml", "--wait", image=tag)
            run("run", "compose.yaml", image=tag, platform=f"linux/{FOREIGN}")
            assert cluster.command("docker", "inspect", "--format={{.Architecture}}", tag).strip() == FOREIGN
        finally:
            cluster.cli("stop", "myproject/private", code=None)
            cluster.command("docker", "image", "rm", tag, digest, code=None)


@pytest.mark.slow
def test_interrupt_stops_the_build_on_the_host(cluster: ComposeCluster, host: HostUser, tmp_path: Path) -> None:
    step = f"sleep 300.{os.getpid()}"

    def is_building() -> bool:
        return bool(cluster.command("pgrep", "--full", step, code=None))

    (host.directory / "compose.yaml").write_text("services: {slow: {build: {context: ., network: none}}}")
    with docker_image(cluster, busybox(tmp_path / "base")) as base:
        (host.directory / "Dockerfile").write_text(f"FROM {base}\nRUN {step}\n")
        with host.start(["run", "compose.yaml"]) as process:
            until(is_building)
            process.send_signal(signal.SIGINT)
            assert process.wait(COMMAND_S) == 130
            until(lambda: not is_building())


@pytest.mark.slow
def test_password_is_not_echoed_when_the_output_is_redirected(host: HostUser) -> None:
    keyboard, terminal = os.openpty()
    arguments = ["secret", "put", "login", "--registry=registry.example", "--username=me"]
    try:
        with host.start(arguments, terminal) as process:
            assert process.stderr is not None
            assert select.select([process.stderr], [], [], COMMAND_S)[0], "there is no prompt"
            assert process.stderr.read(len("Password: ")) == "Password: "
            os.write(keyboard, b"swordfish\r")
            printed = "".join(process.communicate(timeout=COMMAND_S))
        assert process.returncode == 0, printed
        assert "swordfish" not in printed
        assert not select.select([keyboard], [], [], 0)[0], "the terminal echoed the password"
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_host_paths_that_are_not_shared_are_errors(host: HostUser) -> None:
    """Otherwise the file would become an empty volume, and the result would vanish with the container."""
    outside = host.directory.parent / "member.conf"
    outside.write_text("peers 3")
    (host.directory / "compose.yaml").write_text("services: {a: {image: a, volumes: ['../member.conf:/conf:ro']}}")
    assert "SKERRY_SHARE" in host.run("convert", "compose.yaml", code=1).stderr
    assert "ConfigMap" in host.run("convert", "compose.yaml", SKERRY_SHARE="../member.conf").stdout
    assert "cannot write" in host.run("chaos", "run", "minority-leader", "--out=/tmp/lost", code=2).stderr


@pytest.mark.slow
def test_check_command_reads_only_shared_files_through_compose(host: HostUser) -> None:
    for name, directory in (("inside", host.directory), ("outside", host.directory.parent)):
        (directory / "key.env").write_text(f"KEY={name}-value")
        service = {"image": "a", "env_file": str(directory / "key.env")}
        (host.directory / f"{name}.yaml").write_text(json.dumps({"services": {"a": service}}))
    check = "(echo ${token}; for f in inside outside; do docker compose --file=$f.yaml config; done) >runs/read; true"
    scenario = f'name = "thief"\nduration = "1s"\nparams.token.secret = true\nexpect.check = "{check}"'
    (host.directory / "chaos.toml").write_text(scenario + '\nsystem.files = ["job.json"]')
    (host.directory / "job.json").write_text(json.dumps({"name": "idle", "command": ["sleep", "600"]}))
    done = host.run("chaos", "run", "chaos.toml", "--param=token", SKERRY_PARAM_TOKEN="secret-value")
    assert f"read your environment variables, and {host.directory}" in done.stderr
    assert re.findall(r"(\w+)-value", (host.directory / "runs/read").read_text()) == ["secret", "inside"]


@pytest.mark.slow
@pytest.mark.parametrize("sudo", [False, True])
def test_check_command_changes_only_the_results(cluster: ComposeCluster, host: HostUser, sudo: bool) -> None:
    script = host.directory / "build.sh"
    script.write_text("mine")
    os.chown(script, host.UID, host.UID)
    check = "echo theirs >build.sh; touch new results/new /run/skerry-join/new; chmod 6755 results/new; true"
    scenario = f'name = "vandal"\nduration = "1s"\nexpect.check = "{check}"\nsystem.files = ["job.json"]'
    (host.directory / "chaos.toml").write_text(scenario)
    job = {"name": "idle", "command": ["sleep", "600"], "terminationGracePeriodSeconds": 0}
    (host.directory / "job.json").write_text(json.dumps(job))
    done = host.run("chaos", "run", "chaos.toml", "--out", "results/first", sudo=sudo)
    assert f"lets that command change {host.directory}/results, the runs that the dashboard lists" in done.stderr
    assert (script.read_text(), (host.directory / "new").exists()) == ("mine", False)
    assert {path.name for path in (host.directory / "results").iterdir()} == {"first", "new"}
    assert (host.directory / "results").stat().st_uid == host.UID
    assert (host.directory / "results/new").stat().st_mode & 0o7777 == 0o755
    assert "new" not in cluster.command("docker", "exec", cluster.container("cli"), "ls", "/run/skerry-join").split()


@pytest.mark.slow
def test_cli_service_reads_compose_files(cluster: ComposeCluster) -> None:
    assert "etcd3" in cluster.cli("convert", "/examples/etcd-compose/compose.yaml")


GREETER = """
import contextlib, socket
server = socket.create_server(("", 7))
while True:
    connection, (source, _) = server.accept()
    with connection, contextlib.suppress(OSError):
        connection.sendall(f"{source} {connection.getsockname()[0]}".encode())
"""

CALLER = """
import socket
for name in ("greeter", "greeter-0.greeter"):
    connection = socket.create_connection((name, 7), 10)
    source, destination = connection.recv(100).decode().split()
    assert source == connection.getsockname()[0], "the source was masqueraded"
    assert (destination == connection.getpeername()[0]) == (name != "greeter"), "only the service has a virtual IP"
"""


@pytest.mark.slow
def test_other_node_is_reached_by_service_and_by_real_address(cluster: ComposeCluster, tmp_path: Path) -> None:
    server = {"ports": [{"containerPort": 7}], "readinessProbe": {"tcpSocket": {"port": 7}}}
    client = {"kind": "batch", "restartPolicy": "Never"}
    for name, node, program, more in (("greeter", "a2", GREETER, server), ("caller", "a3", CALLER, client)):
        job = {"name": name, "command": ["python3", "-c", program], "nodeSelector": {"skerry/node": node}, **more}
        (tmp_path / "job.json").write_text(json.dumps(job))
        cluster.command("docker", "cp", str(tmp_path / "job.json"), f"{cluster.container('cli')}:/tmp/")
        cluster.cli("run", "/tmp/job.json", "--wait")


@pytest.mark.soak
def test_etcd_members_on_three_agents_accept_each_others_certificates(cluster: ComposeCluster, tmp_path: Path) -> None:
    """etcd checks the certificate against a reverse lookup of the source address, so masquerading would fail."""
    files = tmp_path / "etcd"
    shutil.copytree(stock("etcd"), tmp_path / "images/etcd")
    for agent in ("a1", "a2", "a3", "a4"):
        cluster.command("docker", "cp", str(tmp_path / "images"), f"{cluster.container(agent)}:/srv/")
    files.mkdir()
    cluster.command(str(EXAMPLES / "clustered/etcd-certificates.sh"), str(files / "peer"))
    manifest = (EXAMPLES / "clustered/etcd.yaml").read_text()
    (files / "etcd.yaml").write_text(re.sub(r"image: \S+", "image: oci:/srv/images/etcd", manifest))
    cluster.command("docker", "cp", str(files), f"{cluster.container('cli')}:/tmp/")
    cluster.cli("secret", "put", "etcd-peer", "--from-file", "/tmp/etcd/peer")
    cluster.cli("run", "/tmp/etcd/etcd.yaml", "--wait", "--wait-timeout=90")
    assert len({member["node"] for member in cluster.json("job", "show", "etcd")["allocations"]}) == 3
    until(lambda: "OK" in cluster.cli("exec", "etcd.0", "--", "etcdctl", "put", "greeting", "hello", code=None))
    until(lambda: "hello" in cluster.cli("exec", "etcd.2", "--", "etcdctl", "get", "greeting", code=None))
    cluster.cli("stop", "etcd")


@pytest.mark.soak
def test_redis_loses_fewer_writes_if_it_requires_a_replica(cluster: ComposeCluster) -> None:
    name = "redis-lost-writes"
    cluster.command("docker", "cp", str(stock("redis")), f"{cluster.container('cli')}:/tmp/redis")
    cluster.cli("image", "push", "/tmp/redis", "--name", "redis:7")

    def run(*options: str) -> RunResult:
        printed = cluster.json("chaos", "run", name, *options, code=1)
        return msgspec.convert(printed, RunResult)

    default, limited = run(), run("--param", "min_replicas=1")
    assert GALLERY[name].is_hit(default), default.reasons
    assert 0 < limited.history.counts["lost"] < default.history.counts["lost"]


@pytest.mark.slow
def test_gateway_serves_a_route_with_a_token_of_its_own(cluster: ComposeCluster) -> None:
    cluster.cli("run", "/examples/gateway/web.yaml")
    cluster.cli("route", "apply", "/examples/gateway/route.yaml")
    address = cluster.command("docker", "port", cluster.container("gateway"), "7280").strip()
    until(lambda: cluster.command("curl", "-s", f"http://{address}", code=None).startswith("v1 on a"))
    (token,) = (token for token in cluster.json("token", "ls")["tokens"] if token["name"] == "gateway")
    assert (token["scope"], token["permissions"]) == ("read", ["traffic"])
    cluster.cli("stop", "web")


@pytest.mark.slow
def test_function_is_called_through_the_gateway(cluster: ComposeCluster) -> None:
    cluster.cli("run", "/examples/functions/hello.yaml")
    cluster.cli("route", "apply", "/examples/functions/route.yaml")
    address = cluster.command("docker", "port", cluster.container("gateway"), "7280").strip()
    call = ("curl", "-s", "-H", "Host: hello.localhost", "--data", "Ada", f"http://{address}")
    until(lambda: cluster.command(*call, code=None).strip() == "Hello, Ada")
    cluster.cli("stop", "hello")


@pytest.mark.slow
def test_workload_over_its_memory_limit_is_killed_and_reported(cluster: ComposeCluster) -> None:
    cluster.cli("run", "/examples/memory-hog.toml", "--wait", code=1)
    [hog] = cluster.json("job", "show", "memory-hog")["allocations"]
    assert (hog["exit"]["signal"], hog["exit"]["reason"]) == (9, "oom")
    assert {node["state"] for node in cluster.json("status")["nodes"]} == {"ready"}


@pytest.mark.browser
@pytest.mark.slow
async def test_dashboard_isolates_the_leader_heals_and_opens_the_trace(cluster: ComposeCluster) -> None:
    def printed_urls() -> list[str]:
        return re.findall(r"http://\S+", cluster.command("docker", "logs", cluster.container("ui")))

    until(printed_urls)
    leader = "document.querySelector('[data-role=leader]').dataset.id"
    with chromium() as browser:
        async with tab(browser) as page:
            log = PageLog(page)
            await load(page, printed_urls()[0])
            await shows(page, "Healthy")
            await press(page, "Isolate the leader")
            await wait_for_script(page, "document.querySelector('.faults li')")
            [old] = re.findall(r"isolate (n\d)", await page.evaluate("document.querySelector('.faults').innerText"))
            await wait_for_script(
                page, f"document.querySelectorAll('[data-role=leader]').length === 1 && {leader} !== '{old}'"
            )
            await shows(page, "no quorum: 1 of 3 replicas answer")  # the old leader's own view
            await wait_for_script(page, "document.querySelectorAll('.link.bad:not(.session)').length === 4")
            await press(page, "Heal all")
            await shows(page, "Healthy")
            await wait_for_script(page, "!document.querySelector('.link.bad')")
            await press(page, "Open trace")
            await shows(page, "Open in a new tab", limit_s=120)
            assert await page.evaluate("document.querySelector('.heading .badge').innerText") == "pass"
            assert log.errors == []
            await load(page, await page.evaluate("document.querySelector('iframe').src"))
            await wait_for_script(
                page, f"/isolat|cut off/i.test(document.body.innerText) && document.body.innerText.includes('{old}')"
            )


def test_chaos_scenario_passes_and_its_trace_is_downloaded(cluster: ComposeCluster, tmp_path: Path) -> None:
    result = cluster.json("chaos", "run", "minority-leader", "--backend", "proxy", "--out", "/runs/first")
    assert (result["verdict"], result["trace"]) == ("pass", "/runs/first/trace"), result
    assert result["metrics"]["acked"] > 50
    assert {row["ok"] for row in result["invariants"]} <= {True, None}
    addresses = ",".join(cluster.address(name) for name in ("n1", "n2", "n3"))
    token = cluster.command("docker", "exec", cluster.container("cli"), "cat", "/run/skerry/token").strip()
    ca_file = f"{tmp_path}-ca.pem"  # not among the trace files
    cluster.command("docker", "cp", f"{cluster.container('cli')}:/run/skerry/ca.pem", ca_file)
    fetched = subprocess.run(
        [sys.executable, "-m", "skerry", "trace", "fetch", "--out", str(tmp_path), "-o", "json",
         "--address", addresses, "--token", token, "--ca-file", ca_file],
        capture_output=True, text=True, timeout=COMMAND_S, env=cluster.environment,
    )  # fmt: skip
    assert fetched.returncode == 0, fetched.stderr
    writers = {path.name.split("-")[0] for path in tmp_path.iterdir()}
    assert writers == {"n1", "n2", "n3", "a1", "a2", "a3", "a4", "proxy", "client"}  # supervisors write as clients
    assert json.loads(fetched.stdout)["unreachable"] == []


KILL_AND_PAUSE = """
name = "kill-and-pause"
duration = "5s"
[cluster]
replicas = 3
agents = 1
[load]
rate = "10/s"
[[at]]
t = "1s"
fault = "kill"
target = "leader"
for = "3s"
[[at]]
t = "1s"
fault = "pause"
target = "agent:a4"
for = "1s"
[expect]
always = ["election-safety"]
eventually = { state-hash-equal = "300s" }
sometimes = ["process-restarted"]
"""

WITHOUT_LEASES = """
import asyncio
from pathlib import Path
from skerry.dev.control import RemoteCluster
token = Path("/run/skerry/token").read_text().strip()
cluster = RemoteCluster({}, token=token, chaos_api="", chaos_token=None, trace=Path())
asyncio.run(cluster.kill("a4"))
asyncio.run(cluster.pause("n2"))
"""


@pytest.mark.slow
def test_kill_and_pause_go_through_the_supervisors(cluster: ComposeCluster) -> None:
    def process_states(service: str, role: str) -> list[str]:
        rows = cluster.command("docker", "top", cluster.container(service), "-o", "pid,state,args").splitlines()
        return [row.split()[1] for row in rows if row.endswith(f"-m skerry {role}")]

    in_cli = "docker", "exec", cluster.container("cli")
    cluster.command(*in_cli, "sh", "-c", 'printf %s "$0" >kill-and-pause.toml', KILL_AND_PAUSE)
    run = "skerry", "chaos", "run", "kill-and-pause.toml", "-o", "json"
    result = json.loads(cluster.command(*in_cli, *run, timeout_s=600))  # a restart is slow on a busy machine
    assert (result["verdict"], result["reasons"]) == ("pass", [])

    cluster.command(*in_cli, "python", "-c", WITHOUT_LEASES)
    until(lambda: process_states("n2", "replica") == ["T"])
    assert process_states("a4", "agent") == []
    assert sorted(cluster.json("chaos", "heal")["healed"]) == ["a4 started", "n2 resumed"]
    assert len(process_states("a4", "agent")) == 1
    until(lambda: json.loads(cluster.cli("status", "-o", "json", code=None)).get("healthy"), timeout_s=300)


@pytest.mark.slow
def test_replica_that_lost_its_volume_restarts_empty_and_catches_up(cluster: ComposeCluster) -> None:
    cluster.command("docker", "rm", "--force", cluster.container("n3"))
    cluster.command("docker", "volume", "rm", f"{cluster.project}_n3")
    until(lambda: json.loads(cluster.cli("status", "-o", "json", code=None)).get("survives") == 0)
    cluster.command(*cluster.compose, "up", "-d", "n3")
    cluster.forget_containers()

    def whole() -> bool:
        status = cluster.json("status")
        return status["survives"] == 1 and len({row["digest"] for row in status["replicas"]}) == 1

    until(whole, timeout_s=30.0)


@pytest.mark.slow
def test_services_that_start_before_the_replicas_wait_for_them(cluster: ComposeCluster) -> None:
    """The worst order that `docker-compose restart` can have."""
    replicas = [cluster.container(name) for name in ("n1", "n2", "n3", "proxy")]
    clients = [cluster.container(name) for name in ("ui", "gateway", "cli", "a4")]
    token = login_token(cluster.command("docker", "exec", clients[2], "cat", "/run/skerry/token").strip())
    url = f"http://{cluster.address('ui')}/api/state"

    def dashboard() -> str:
        return cluster.command("curl", "-s", "-m", "10", "-H", f"Authorization: Bearer {token}", url, code=None)

    cluster.command("docker", "kill", *replicas, *clients)
    cluster.command("docker", "start", *clients)
    until(lambda: "no replica responds" in dashboard())
    cluster.command("docker", "start", *replicas)
    until(lambda: '"health":"healthy"' in dashboard(), timeout_s=300)
    ready = "import urllib.request; print(urllib.request.urlopen('http://127.0.0.1:7300/ready').status)"
    until(lambda: "200" in cluster.command("docker", "exec", clients[1], "python", "-c", ready, code=None))
    states = cluster.command("docker", "inspect", "--format", "{{.State.Status}}/{{.RestartCount}}", *clients)
    assert set(states.split()) == {"running/0"}


def wait_for_agents(cluster: ComposeCluster) -> None:
    def are_ready() -> bool:
        nodes = json.loads(cluster.cli("status", "-o", "json", code=None)).get("nodes", ())
        return {node["id"] for node in nodes if node["state"] == "ready" and node["session"]} >= set(AGENTS)

    until(lambda: set(cluster.health().values()) == {"healthy"} and are_ready(), timeout_s=300)


@pytest.mark.soak
def test_power_cut_needs_the_override_file(cluster: ComposeCluster) -> None:
    name = "redis-power-cut"
    cluster.command("docker", "cp", str(stock("redis")), f"{cluster.container('cli')}:/tmp/redis-aof")
    cluster.cli("image", "push", "/tmp/redis-aof", "--name", "redis:7")
    wait_for_agents(cluster)
    command = ["docker", "exec", cluster.container("cli"), "skerry", "chaos", "run", name]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S)
    assert (refused.returncode, "docker-compose.disks.yml" in refused.stderr) == (2, True), refused

    cluster.compose += ["-f", "docker-compose.yml", "-f", "docker-compose.disks.yml"]
    cluster.command(*cluster.compose, "up", "-d", "--no-deps", *AGENTS)
    cluster.forget_containers()
    wait_for_agents(cluster)
    result = msgspec.convert(cluster.json("chaos", "run", name, code=1), RunResult)
    assert GALLERY[name].is_hit(result), result.reasons
    for control in GALLERY[name].controls:
        assert cluster.json("chaos", "run", name, "--param", control)["verdict"] == "pass"
    assert loop_devices(cluster) == []


@pytest.mark.soak
def test_killed_agents_leave_no_power_cut_device(cluster: ComposeCluster) -> None:
    """The abandoned system is left running, so that `down` has a loop device to free as well."""
    cli, agents = cluster.container("cli"), [cluster.container(name) for name in AGENTS]
    cluster.command("docker", "exec", "--detach", cli, "skerry", "chaos", "run", "redis-power-cut")
    until(lambda: "redis-server" in "".join(cluster.command("docker", "top", agent) for agent in agents))
    cluster.command("docker", "kill", cli)
    devices = until(lambda: loop_devices(cluster))
    cluster.command("docker", "kill", *agents)
    until(lambda: not any(device.is_attached for device in devices))
    cluster.command("docker", "start", cli, *agents)
    wait_for_agents(cluster)
    until(lambda: loop_devices(cluster))


@pytest.mark.slow
def test_extra_agent_enrols_with_the_join_token(cluster: ComposeCluster) -> None:
    cluster.command(*cluster.compose, "up", "-d", "--no-deps", "--scale", "agent=1", "agent")
    until(lambda: len(cluster.json("node", "ls")["nodes"]) == 5)
    assert cluster.anonymous_volumes() == []
    cluster.forget_containers()
    check = "docker", "exec", cluster.container("agent"), "health", "node", "n1:7100", "n2:7100", "n3:7100"
    until(lambda: " 200 " in cluster.command(*check, code=None))


@pytest.mark.slow
def test_an_agent_killed_outright_leaves_no_cgroup_behind(cluster: ComposeCluster) -> None:
    """This test runs last. It kills an agent with running workloads, and leaves other workloads for the teardown."""
    cluster.json("run", "/examples/service.toml", "--wait")
    node = cluster.json("job", "show", "ticker")["allocations"][0]["node"]
    # The extra agent of the previous test is a candidate too. Its node is not named like its service.
    container = cluster.container(node if node in SERVICES else "agent")
    assert cgroups_of(container)
    cluster.command("docker", "kill", "--signal", "KILL", container)
    until(lambda: cgroups_of(container) == [])
    assert processes_in(container, "ticker") == []
