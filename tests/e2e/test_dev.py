from __future__ import annotations

import asyncio
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import msgspec
import pytest

from chaos.backends.toxiproxy_client import ToxicCall, ToxiproxyClient
from cluster.runtime import linux_fds
from skerry.dev.control import DevCluster
from skerry.dev.layout import ClusterLayout, load_or_make_layout
from testbed.clusters.dev_cluster import COMMAND_S, EXAMPLES, CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root


def end(pids: list[int]) -> None:
    """SIGKILL these processes of ours, and wait until they are gone."""
    for pid in pids:
        try:
            descriptor = linux_fds.pidfd_open(pid)
        except ProcessLookupError:
            continue
        linux_fds.pidfd_send_signal(descriptor, signal.SIGKILL)
        select.select([descriptor], [], [], 10)
        os.close(descriptor)


def alive(pid: int) -> bool:
    """Return whether the process still runs. A zombie does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def command(pid: int) -> list[bytes]:
    """Return the arguments of a process's command line."""
    return Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")


def sandboxers(cluster: CliCluster) -> list[int]:
    """Pids of the cluster's sandboxers, by their command lines."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                words = command(int(entry.name))
            except OSError:
                continue
            if b"agents.sandboxer" in words and any(str(cluster.directory).encode() in word for word in words):
                found.append(int(entry.name))
    return found


def test_ctrl_c_stops_all_workloads_and_removes_every_cgroup(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    child = subprocess.Popen(
        [sys.executable, "-m", "skerry", "dev", "--replicas", "1", "--agents", "1"],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env=cluster.environment,
    )  # fmt: skip
    try:
        assert child.stdout is not None
        assert child.stdout.readline().startswith("ready:")
        cluster.json("run", str(EXAMPLES / "service.toml"), "--wait")
        pids = [a["pid"] for a in cluster.json("job", "show", "ticker")["allocations"]]
        assert len(pids) == 3
        assert cluster.cgroups()
        workers = sandboxers(cluster)
        assert workers
        child.send_signal(signal.SIGINT)
        assert child.wait(COMMAND_S) == 0
    finally:
        child.kill()
        child.wait()
        assert child.stdout is not None
        child.stdout.close()
    assert cluster.cgroups() == []
    assert [pid for pid in [*pids, *workers] if alive(pid)] == []
    assert list(cluster.directory.rglob("*.sock")) == []
    assert not (cluster.directory / "dev.json").exists()


def test_logs_are_rotated_while_their_processes_run(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    cluster.start("--replicas", "1", "--agents", "0", "--set", "log.rotate_bytes=4096")
    logs = [cluster.directory / "logs" / "n1.log", tmp_path / "c.supervisor.log"]
    try:
        for log in logs:
            with log.open("ab") as stream:
                stream.write(b"filler\n" * 1000)
        until(lambda: all(log.with_suffix(".log.1").exists() for log in logs), "both logs are rotated")
    finally:
        cluster.json("dev", "stop")
    for log in logs:
        assert "stop" in log.read_text()
        assert "filler" not in log.read_text()
        assert "\0" not in log.read_text()


@pytest.mark.slow
def test_trace_limit_applies_to_the_chaos_proxy(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    dev = DevCluster(cluster.start("--replicas", "3", "--agents", "0", "--set", "trace.roll_bytes=4096"))
    proxy = ToxiproxyClient(dev.chaos_api, token=dev.chaos_token)

    def has_rolled() -> bool:
        toxics = [ToxicCall("n1~n2", f"slow{number}", "latency", "upstream", {"latency": 1}) for number in range(4)]
        asyncio.run(proxy.add_toxics(toxics))
        asyncio.run(proxy.reset())
        return any(cluster.directory.glob("trace/proxy-*.[0-9]*.jsonl"))

    try:
        until(has_rolled, "the proxy starts a second trace file")
    finally:
        cluster.json("dev", "stop")


@pytest.mark.slow
def test_acknowledged_writes_survive_sigkill_of_all_processes(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    facts = cluster.start("--replicas", "3", "--agents", "1")
    acknowledged = [
        cluster.json("run", str(EXAMPLES / "service.toml"), "--request-id", "first", "--wait"),
        cluster.json("run", str(EXAMPLES / "waiting.toml"), "--request-id", "second"),
    ]
    end([facts["supervisor"], *facts["pids"].values(), *sandboxers(cluster)])
    cluster.start("--replicas", "3", "--agents", "1")
    try:
        jobs = {row["job"]: row["version"] for row in cluster.json("job", "ls")["jobs"]}
        assert jobs == {answer["job"]: answer["version"] for answer in acknowledged}
        again = cluster.json("run", str(EXAMPLES / "service.toml"), "--request-id", "first")
        assert again["index"] == acknowledged[0]["index"]
    finally:
        cluster.json("dev", "stop")
    assert cluster.cgroups() == []


@pytest.mark.parametrize("kills_sandboxer", [pytest.param(False, marks=pytest.mark.soak), True])
@pytest.mark.slow
def test_stop_terminates_orphaned_workloads(tmp_path, kills_sandboxer):
    cluster = CliCluster(tmp_path / "c")
    facts = cluster.start("--replicas", "1", "--agents", "1")
    cluster.json("run", str(EXAMPLES / "service.toml"), "--wait")
    end([*facts["pids"].values(), facts["supervisor"]])  # an agent that outlives its supervisor stops its workloads
    if kills_sandboxer:
        end(sandboxers(cluster))
    assert cluster.cgroups()
    cluster.json("dev", "stop")
    assert cluster.cgroups() == []
    assert "no cluster runs" in cluster.json("dev", "stop", code=1)["error"]["message"]


@pytest.mark.soak
def test_stop_reports_a_hung_sandboxer_and_succeeds_on_retry(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    cluster.start("--replicas", "1", "--agents", "2")
    hung = [pid for pid in sandboxers(cluster) if f"{cluster.directory}/a1".encode() in command(pid)]
    descriptors = [linux_fds.pidfd_open(pid) for pid in hung]
    for descriptor in descriptors:
        linux_fds.pidfd_send_signal(descriptor, signal.SIGSTOP)
    try:
        message = cluster.json("dev", "stop", code=1)["error"]["message"]
    finally:
        for descriptor in descriptors:
            linux_fds.pidfd_send_signal(descriptor, signal.SIGCONT)
    assert "the workloads of a1, whose" in message
    cluster.run("dev", "stop")  # it has nothing to stop if the first request was handled late
    for descriptor in descriptors:
        assert select.select([descriptor], [], [], 10)[0]
        os.close(descriptor)
    assert cluster.cgroups() == []


@pytest.mark.soak
def test_cluster_starts_without_a_removed_replica(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    cluster.start("--agents", "1")
    try:
        cluster.json("member", "remove", "n1")
        cluster.json("dev", "stop")
        started = cluster.run("dev", "--detach")
        assert started.returncode == 0, started.stderr
        assert "n1 is not a member of the cluster" in started.stderr
        assert "SKERRY_DIR" in started.stdout
        assert "SKERRY_DIR" not in started.stderr, "it is said once"
        assert {row["id"] for row in cluster.json("member", "ls")["members"]} == {"n2", "n3"}
        cluster.json("dev", "stop")
        shutil.rmtree(cluster.directory / "n1")
        cluster.start("--set", started.stderr.partition("--set ")[2].split()[0])
        assert {row["id"] for row in cluster.json("member", "ls")["members"]} == {"n1", "n2", "n3"}
    finally:
        cluster.json("dev", "stop")


@pytest.mark.slow
def test_scratch_files_are_deleted_before_their_storage_is_reused(tmp_path):
    cluster, file = CliCluster(tmp_path / "c"), tmp_path / "big.json"
    cluster.start("--replicas", "1", "--agents", "1")
    try:
        whole_disk = cluster.json("node", "show", "a1")["capacity"]["storage_bytes"]
        job = {"name": "big", "kind": "batch", "replicas": 2, "command": ["/bin/sh", "-c", ": > $TMPDIR/scratch"]}
        file.write_text(json.dumps(job | {"resources": {"requests": {"ephemeral-storage": str(whole_disk)}}}))
        cluster.json("run", str(file), "--wait")
        oldest = min(cluster.directory.rglob("default_big.*@*"), key=lambda path: int(path.name.split("@")[1]))
        assert not (oldest / "work/tmp/scratch").exists()
    finally:
        cluster.run("dev", "stop")


@pytest.mark.slow
def test_drain_without_a_destination_fails_and_names_the_job(tmp_path):
    cluster, file = CliCluster(tmp_path / "c"), tmp_path / "only.yaml"
    file.write_text("{name: only, command: [/bin/sleep, '300'], minReadySeconds: 0}")
    cluster.start("--replicas", "1", "--agents", "1")
    try:
        cluster.json("run", str(file), "--wait")
        drain = cluster.run("node", "drain", "a1", "--wait", "--wait-timeout", "4")
        assert drain.returncode == 3
        assert "a1 is empty, but default/only has 1 allocation(s) not running elsewhere" in drain.stderr
        cluster.json("stop", "only")
        assert cluster.json("node", "drain", "a1", "--wait")["displaced"] == []
    finally:
        cluster.run("dev", "stop")


@pytest.mark.soak
def test_a_cluster_with_a_drained_node_starts_again(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    cluster.start("--replicas", "1", "--agents", "1")
    try:
        cluster.json("node", "drain", "a1")
        cluster.json("dev", "stop")
        cluster.start()
        assert [node["state"] for node in cluster.json("node", "ls")["nodes"]] == ["draining"]
    finally:
        cluster.run("dev", "stop")


@pytest.mark.soak
def test_stop_reports_a_manually_started_agent(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    cluster.start("--replicas", "1", "--agents", "0")
    plan = msgspec.json.decode((cluster.directory / "plan.json").read_bytes(), type=ClusterLayout)
    settings = {
        "agent.replicas": f"127.0.0.1:{plan.replicas[0].links_port}",
        "security.tls_dir": tmp_path / "tls",
        "agent.stop_workloads_on_exit": "true",
    }
    words = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
    words += ["--join-token", cluster.json("tls", "token", "create")["token"]]
    agent = subprocess.Popen(
        [sys.executable, "-m", "skerry", "agent", "--id", "mine", "--dir", str(tmp_path / "mine"), *words],
        stderr=subprocess.DEVNULL, env=cluster.environment,
    )  # fmt: skip
    try:
        deadline = time.monotonic() + COMMAND_S
        while not any(node["session"] for node in cluster.json("status")["nodes"]) and time.monotonic() < deadline:
            pass
        assert cluster.json("dev", "stop")["others"] == ["mine"]
        assert agent.poll() is None
    finally:
        agent.terminate()
        agent.wait(COMMAND_S)


def test_startup_failure_is_reported_once(tmp_path):
    cluster = CliCluster(tmp_path / "c")
    plan = load_or_make_layout(cluster.directory, 1, 0, None, None)
    with socket.create_server(("127.0.0.1", plan.chaos_port)):
        error = cluster.json("dev", "--detach", code=1)["error"]
    assert error["message"] == (
        f"the cluster did not start: port {plan.chaos_port} of this cluster is in use by another program"
    )
    assert error["hint"].startswith("stop that program")


def test_second_cluster_or_different_size_in_one_directory_is_rejected(cluster):
    again = cluster.json("dev", code=1)
    assert again["error"]["code"] == "dev"
    assert "already" in again["error"]["message"]
    other = cluster.json("dev", "--replicas", "1", code=1)
    assert "3 replicas" in other["error"]["message"]
    assert cluster.json("status")["available"], "the refused command leaves the running cluster alone"


def test_dashboard_starts_on_demand_and_its_faults_end_when_it_is_killed(cluster):
    info = json.loads((cluster.directory / "dev.json").read_text())
    base, _, token = info["ui_url"].partition("/?token=")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def call(path: str, body: dict[str, str] | None = None):
        data, headers = body and json.dumps(body).encode(), {"Authorization": f"Bearer {token}"}
        with opener.open(urllib.request.Request(f"{base}/api/{path}", data, headers), timeout=COMMAND_S) as response:
            return json.load(response)

    def dashboards() -> list[int]:
        children = Path(f"/proc/{info['supervisor']}/task/{info['supervisor']}/children").read_text().split()
        return [int(pid) for pid in children if b"ui" in command(int(pid))]

    def wait_for_faults(*, links: bool, paused: list[str]) -> None:
        deadline = time.monotonic() + COMMAND_S
        while True:
            state = call("state")
            found = [node["id"] for node in state["nodes"] if node["process"] == "paused"]
            if state["nodes"] and not state["chaos_error"] and (bool(state["links"]), found) == (links, paused):
                return
            assert time.monotonic() < deadline, state
            time.sleep(0.3)

    assert base.startswith("http://127.0.0.1:")
    assert dashboards() == []
    wait_for_faults(links=False, paused=[])
    call("faults", {"fault": "isolate", "target": "agent:a1"})
    call("faults", {"fault": "pause", "target": "agent:a2"})
    wait_for_faults(links=True, paused=["a2"])
    [dashboard] = dashboards()
    end([dashboard])
    wait_for_faults(links=False, paused=[])  # a new dashboard answers


def test_a_missing_or_wrong_token_is_not_allowed(cluster):
    wrong = cluster.json("status", "--token", "wrong", code=5)
    assert wrong["error"]["code"] in {"bad-token", "unauthorized"}
    assert wrong["error"]["hint"]


def test_stop_without_a_running_cluster_reports_an_error(tmp_path):
    answer = CliCluster(tmp_path / "nothing").json("dev", "stop", code=1)
    assert "no cluster runs" in answer["error"]["message"]
