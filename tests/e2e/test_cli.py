"""Listings, events, top, doctor, completion and `SyncClient` on a real cluster."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from skerry.client import SyncClient
from testbed.clusters.dev_cluster import COMMAND_S, CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root
JOB = {"name": "web", "namespace": "shop", "command": ["/bin/sleep", "600"]}


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    cluster = CliCluster(tmp_path_factory.mktemp("cli") / "cluster")
    try:
        cluster.start("--replicas", "3", "--agents", "1", "--no-ui")
        with SyncClient(directory=cluster.directory) as client:
            client.jobs.submit(JOB)
        yield cluster
    finally:
        cluster.run("dev", "stop")


@contextmanager
def following(cluster: CliCluster, file: Path, *arguments: str) -> Iterator[None]:
    with file.open("w") as out:
        process = subprocess.Popen([sys.executable, "-m", "skerry", *arguments], stdout=out, env=cluster.environment)
    try:
        yield
        process.send_signal(signal.SIGINT)
        assert process.wait(COMMAND_S) == 130
    finally:
        process.kill()
        process.wait()


def wait_for(file: Path, pattern: str) -> None:
    until(file.read_text, f"the file contains {pattern}", accept=re.compile(pattern).search)


def test_top_exec_and_locks(small: CliCluster, tmp_path: Path) -> None:
    with following(small, tmp_path / "top", "top", "--watch"):
        wait_for(tmp_path / "top", r"(?s)a1 +ready +1 .*shop/web\.0 +a1 +\d+m")
    with SyncClient(directory=small.directory) as client, client.locks.lock("deploy") as lock:
        assert lock.token
        deadline = time.monotonic() + COMMAND_S
        while not client.jobs.get("shop/web").counts.ready:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        assert client.allocations.exec("shop/web", ["cat"], stdin=b"hi").stdout == b"hi"


def test_doctor_passes_and_notices_a_wrong_token(small: CliCluster) -> None:
    results = {finding["check"]: finding["result"] for finding in small.json("doctor")["cluster"]}
    assert [results[check] for check in ("reachability", "credentials", "certificates", "quorum")] == ["ok"] * 4
    [finding] = small.json("doctor", "--token", "wrong", code=1)["cluster"]
    assert (finding["check"], finding["result"]) == ("credentials", "failed")


def test_bash_completes_job_and_node_names(small: CliCluster) -> None:
    script = """eval "$(skerry completion bash)"
    try() { COMP_WORDS=(skerry "$@"); COMP_CWORD=$#; COMPREPLY=(); _skerry_completion skerry; echo "${COMPREPLY[@]}"; }
    try job show s; try logs -n shop w; try node drain a"""
    environment = small.environment | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    assert subprocess.check_output(["bash", "-c", script], env=environment).split() == [b"shop/web", b"web", b"a1"]


def test_watch_and_follow_survive_the_loss_of_the_leader(small: CliCluster, tmp_path: Path) -> None:
    jobs, events = tmp_path / "jobs", tmp_path / "events"
    with SyncClient(directory=small.directory, timeout_s=30) as client:
        if client.cluster.status().leader != "n1":  # the replica that commands try first
            client.members.transfer("n1")
        with following(small, jobs, "job", "ls", "-w"), following(small, events, "events", "--job", "shop/web", "-f"):
            wait_for(jobs, r"shop/web +service +running +1/1 +0 +\d+s")
            wait_for(events, "attempt 1 placed on a1")
            [leader] = subprocess.check_output(["pgrep", "-f", f"skerry replica .*{small.directory}.*n1"]).split()
            os.kill(int(leader), signal.SIGKILL)
            os.kill(client.jobs.get("shop/web").allocations[0].pid, signal.SIGKILL)
            wait_for(jobs, r"running +1/1 +1 ")
            wait_for(events, r"\d\d:\d\d:\d\d  allocation shop/web.0 +container main restarted on a1")
    assert events.read_text().count("attempt 1 placed") == 1
