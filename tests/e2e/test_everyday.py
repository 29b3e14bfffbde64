"""System jobs, dependencies, scaling, restarts, exec and exact logs with real processes."""

from __future__ import annotations

import contextlib
import json
import os
import random
import select
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from testbed.clusters.dev_cluster import COMMAND_S, CliCluster
from testbed.polling import until

SKERRY = [sys.executable, "-m", "skerry"]
IDLE = {"command": ["/bin/sleep", "600"], "readinessProbe": {"exec": {"command": ["/bin/true"]}}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    running = CliCluster(tmp_path_factory.mktemp("everyday") / "dev")
    try:
        running.start("--replicas=3", "--agents=2", "--no-ui")
        submit(running, {"name": "web", "depends_on": ["daemon"], **IDLE})
        assert "default/daemon does not exist" in running.json("job", "show", "web")["reason"]
        submit(running, {"name": "daemon", "kind": "system", **IDLE}, "--wait")
        yield running
    finally:
        running.run("dev", "stop")


def submit(cluster: CliCluster, job: dict[str, Any], *options: str) -> None:
    file = cluster.directory.parent / "job.json"
    file.write_text(json.dumps(job))
    cluster.json("run", str(file), *options)


def run(cluster: CliCluster, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = [*SKERRY, *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, timeout=COMMAND_S, env=cluster.environment)


def attempts(cluster: CliCluster, name: str) -> list[tuple[str, int]]:
    return [
        (allocation["state"], allocation["attempt"]) for allocation in cluster.json("job", "show", name)["allocations"]
    ]


def test_scale_and_restart(cluster: CliCluster) -> None:
    cluster.json("job", "scale", "web", "2", "--wait")
    assert attempts(cluster, "web") == [("running", 1)] * 2
    assert "restart requested" in cluster.run("job", "restart", "daemon", "--wait").stdout
    assert attempts(cluster, "daemon") == [("running", 2)] * 2
    assert "restarted" in cluster.run("job", "history", "daemon").stdout


def test_restart_keeps_the_copy_on_a_cordoned_node_until_it_can_return(cluster: CliCluster) -> None:
    before = attempts(cluster, "daemon")
    cluster.json("node", "cordon", "a1")
    try:
        (warning,) = cluster.json("job", "restart", "daemon")["warnings"]
        assert "uncordon a1" in warning
        until(lambda: cluster.json("job", "show", "daemon")["rollout"]["updated"] == 1)
        until(lambda: cluster.json("job", "show", "daemon")["counts"]["ready"] == 2)
        assert before[0] in attempts(cluster, "daemon")
        assert "uncordon a1" in cluster.json("explain", "daemon")["reason"]
    finally:
        cluster.json("node", "uncordon", "a1")
    until(lambda: attempts(cluster, "daemon") == [(state, attempt + 1) for state, attempt in before])


def test_scaling_down_keeps_the_ready_allocation(cluster: CliCluster) -> None:
    probe = {"exec": {"command": ["/bin/sh", "-c", 'test "${SKERRY_ALLOCATION##*.}" != 0']}, "periodSeconds": 1}
    submit(cluster, {"name": "uneven", "replicas": 2, **IDLE, "readinessProbe": probe}, "--no-wait")
    until(lambda: cluster.json("job", "show", "uneven")["counts"]["ready"] == 1)
    cluster.json("job", "scale", "uneven", "1", "--wait")
    until(lambda: attempts(cluster, "uneven") == [("running", 1)])
    assert run(cluster, "exec", "uneven", "--", "printenv", "SKERRY_ALLOCATION").stdout.endswith(b"uneven.1\n")
    cluster.json("stop", "uneven")


def test_killed_copy_returns_with_its_revision_while_a_bad_release_is_stalled(cluster: CliCluster) -> None:
    job = {"name": "shop", "replicas": 2, **IDLE, "on_disconnect": "replace", "progressDeadlineSeconds": 2}
    submit(cluster, job, "--wait")
    submit(cluster, job | {"readinessProbe": {"exec": {"command": ["/bin/false"]}}}, "--no-wait")
    until(lambda: "default/shop.0 (revision 2) is not ready" in cluster.run("job", "show", "shop").stdout)
    good = cluster.json("job", "show", "shop")["allocations"][1]
    os.kill(good["pid"], signal.SIGKILL)

    def has_returned() -> bool:
        now = cluster.json("job", "show", "shop")["allocations"][1]
        return bool(now["ready"] and now["pid"] != good["pid"])

    until(has_returned)
    cluster.json("job", "scale", "shop", "3")
    until(lambda: cluster.json("job", "show", "shop")["counts"]["ready"] == 2)
    revisions = cluster.json("explain", "shop")["revisions"]
    assert revisions == {"default/shop.0": 2, "default/shop.1": 1, "default/shop.2": 1}
    cluster.json("stop", "shop")


def test_restarted_service_keeps_its_quota_from_a_waiting_job(cluster: CliCluster) -> None:
    cluster.json("namespace", "set", "full", "allocations=1")
    submit(cluster, {"name": "api", "namespace": "full", "minReadySeconds": 0, **IDLE}, "--wait")
    submit(cluster, {"name": "queued", "namespace": "full", "kind": "batch", "command": IDLE["command"]})
    cluster.json("job", "restart", "full/api", "--wait")
    assert attempts(cluster, "full/api") == [("running", 2)]
    for name in ("queued", "api"):
        cluster.json("stop", f"full/{name}")


@pytest.mark.slow
def test_update_reserves_its_growth_before_it_stops_the_old_copy(cluster: CliCluster) -> None:
    def sized(name: str, cpu: str) -> dict[str, Any]:
        return {"name": name, "namespace": "tight", **IDLE, "resources": {"requests": {"cpu": cpu}}}

    slow = {"command": ["/bin/sh", "-c", "trap '' TERM; sleep 600"], "terminationGracePeriodSeconds": 6}
    cluster.json("namespace", "set", "tight", "cpu=30m")
    submit(cluster, sized("api", "10m") | slow, "--wait")
    submit(cluster, sized("api", "30m"), "--no-wait")
    submit(cluster, sized("later", "10m"), "--no-wait")
    until(lambda: cluster.json("namespace", "show", "tight")["held"] == {"cpu": "20m"})
    assert "cpu 10m/30m (20m more held)" in cluster.run("namespace", "ls").stdout
    assert "% held" in cluster.run("node", "ls").stdout
    until(lambda: attempts(cluster, "tight/api") == [("running", 2)])
    assert cluster.json("job", "show", "tight/later")["counts"]["running"] == 0
    for name in ("later", "api"):
        cluster.json("stop", f"tight/{name}")


def test_batch_jobs_keep_to_their_parallelism_and_end_as_a_whole(cluster: CliCluster) -> None:
    def batch(name: str, script: str, **fields: Any) -> str:
        return json.dumps({"name": name, "kind": "batch", "command": ["/bin/sh", "-c", script], **fields})

    indexed = {"replicas": 3, "completionMode": "Indexed"}
    jobs = (
        batch("parts", "echo part $(JOB_COMPLETION_INDEX)", parallelism=1, **indexed),
        batch("limit", "[ $JOB_COMPLETION_INDEX = 0 ] && exit 1; exec sleep 600", backoffLimit=0, **indexed),
        batch("slow", "exec sleep 600", job_timeout_seconds=1),
    )
    assert run(cluster, "run", "-", stdin="\n---\n".join(f"# a job\n{job}" for job in jobs).encode()).returncode == 0
    for job, outcome in zip(jobs, (b"", b"BackoffLimitExceeded", b"DeadlineExceeded"), strict=True):
        ran = run(cluster, "run", "-", "--wait", stdin=job.encode())
        assert (ran.returncode, outcome in ran.stderr) == (int(bool(outcome)), True), ran.stderr
    parts = cluster.json("job", "show", "parts")["allocations"]
    assert all(first["epoch"] < second["epoch"] for first, second in pairwise(parts))
    assert "part 2" in cluster.run("logs", "parts.2").stdout
    assert {state for state, _ in attempts(cluster, "limit")[1:]} <= {"stopping", "stopped"}


def test_exec_passes_binary_streams_and_the_exit_code(cluster: CliCluster) -> None:
    data = b"PRIVATE-INPUT" + random.Random(0).randbytes(1 << 20)
    for allocation in ("daemon.0", "daemon.1"):
        ran = run(cluster, "exec", "-i", allocation, "--", "sh", "-c", "cat; printf oops >&2; exit 7", stdin=data)
        assert (ran.returncode, ran.stderr, ran.stdout == data) == (7, b"oops", True)
    missing = run(cluster, "exec", "daemon", "--", "no-such-program")
    assert (missing.returncode, b"no-such-program" in missing.stderr) == (1, True)
    # Unlike rglob, os.walk skips a directory that an agent deletes meanwhile.
    paths = (Path(parent, name) for parent, _, names in os.walk(cluster.directory) for name in names)
    files = [file for file in paths if file.suffix in (".jsonl", ".log")]
    assert files
    assert not any(text in file.read_bytes() for file in files for text in (b"PRIVATE-INPUT", b"UFJJVkFURS1JTlBV"))


def test_exec_and_followed_logs_are_audited_and_end_with_their_token(cluster: CliCluster) -> None:
    submit(cluster, {"name": "talker", "command": ["/bin/sh", "-c", "echo ready; sleep 600"]}, "--wait")
    token = cluster.json(
        "token", "create", "dev", "--scope=submit", "-n", "default", "--allow=exec", "--allow=host-network"
    )
    environment = cluster.environment | {"SKERRY_TOKEN": token["token"]}
    commands = (["exec", "talker", "--", "sh", "-c", "echo ready; sleep 600 # PRIVATE"], ["logs", "-f", "talker"])
    with contextlib.ExitStack() as stack:
        clients = []
        for arguments in commands:
            process = subprocess.Popen(
                [*SKERRY, *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=environment
            )
            clients.append(stack.enter_context(process))
            stack.callback(process.kill)
        assert all(b"ready" in client.stdout.readline() for client in clients)
        cluster.json("token", "revoke", token["id"])
        assert [client.wait(15) for client in clients] == [5, 5]
    audit = cluster.run("audit", "--caller=dev", "-o", "json").stdout
    assert ("sh", "ok") in [(row.get("target"), row["result"]) for row in json.loads(audit)["records"]]
    assert "PRIVATE" not in audit


def test_exec_with_a_terminal(cluster: CliCluster) -> None:
    master, slave = os.openpty()
    termios.tcsetwinsize(slave, (30, 100))
    modes = termios.tcgetattr(slave)

    def expect(text: bytes) -> None:
        seen = b""
        while text not in seen:
            assert select.select([master], [], [], COMMAND_S)[0], seen
            seen += os.read(master, 4096)

    script = "trap 'stty size' WINCH; trap 'exit 3' INT; stty size; read x; echo got-$x; while :; do sleep 0.1; done"
    command = ["setsid", "--ctty", *SKERRY, "exec", "daemon", "--", "sh", "-c", script]
    process = subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave, env=cluster.environment)
    try:
        expect(b"30 100")
        os.write(master, b"key\r")
        expect(b"got-key")
        termios.tcsetwinsize(master, (40, 120))
        expect(b"40 120")
        os.write(master, b"\x03")
        assert process.wait(COMMAND_S) == 3
        assert termios.tcgetattr(slave) == modes
    finally:
        process.kill()
        os.close(master)
        os.close(slave)


def test_command_is_killed_when_the_client_exits(cluster: CliCluster) -> None:
    command = [*SKERRY, "exec", "daemon.0", "--", "sh", "-c", "echo $$; exec sleep 601"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=cluster.environment) as process:
        assert process.stdout is not None
        pid = process.stdout.readline().decode().strip()
        process.terminate()
        assert process.wait(COMMAND_S) == 128 + signal.SIGTERM
    deadline = time.monotonic() + COMMAND_S
    while run(cluster, "exec", "daemon.0", "--", "sh", "-c", f"kill -0 {pid}").returncode == 0:
        assert time.monotonic() < deadline


def test_raw_and_previous_logs(cluster: CliCluster) -> None:
    script = r"printf 'a\r\n\377\000'; head -c 600000 /dev/zero; printf $V; printf 'e\r' >&2"
    job = {"name": "bytes", "kind": "batch", "command": ["/bin/sh", "-c", script]}
    for version in ("first", "second"):
        submit(cluster, job | {"env": {"V": version}}, "--wait")
    for options, end in (((), b"second"), (("--previous",), b"first")):
        ran = run(cluster, "logs", "bytes", "--raw", *options)
        assert (ran.stderr, ran.stdout == b"a\r\n\xff\0" + bytes(600000) + end) == (b"e\r", True)
