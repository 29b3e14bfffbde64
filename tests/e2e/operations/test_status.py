"""The CLI reports crash loops and dead processes on a real cluster."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.clusters.dev_cluster import COMMAND_S, EXAMPLES, CliCluster

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CliCluster]:
    cluster = CliCluster(tmp_path_factory.mktemp("status") / "cluster")
    try:
        cluster.start("--replicas", "1", "--agents", "2")
        yield cluster
    finally:
        cluster.run("dev", "stop")


def test_crash_loop_fails_wait_is_listed_and_is_followed_by_logs(small: CliCluster, tmp_path: Path) -> None:
    file = tmp_path / "job.json"
    file.write_text(json.dumps({"name": "flaky", "command": ["/bin/sh", "-c", "echo up; sleep 0.3; exit 7"]}))
    assert "crash-looping: code 7" in small.json("run", str(file), "--wait", code=1)["error"]["message"]
    command = [sys.executable, "-m", "skerry", "logs", "flaky", "-f"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=small.environment) as logs:
        try:
            assert logs.stdout is not None
            assert [logs.stdout.readline() for _ in range(2)] == ["[default/flaky.0] up\n"] * 2
            assert "code 7" in small.run("job", "show", "flaky").stdout
            wait_for_output(small, r"crash-looping +0/1 +[3-9]", "job", "ls")
            check_status_names_flaky(small)
            small.json("stop", "flaky")
            assert logs.wait(COMMAND_S) == 0
        finally:
            logs.kill()


def check_status_names_flaky(cluster: CliCluster) -> None:
    named = r"\njob default/flaky: no ready allocation for \d+s"
    wait_for_output(cluster, f"(?s)^healthy.*{named}", "status")
    assert [entry["job"] for entry in cluster.json("status")["jobs"]["unready"]] == ["default/flaky"]
    for namespace in ("default", "other"):
        token = cluster.json("token", "create", namespace, "--namespace", namespace)["token"]
        ran = cluster.run("status", "--token", token)
        assert (ran.returncode, "flaky" in ran.stdout, "a1" in ran.stdout) == (0, namespace == "default", False)


def test_demo_detects_cgroups(small: CliCluster) -> None:
    [function] = re.findall(r"^has_cgroups\(\).*?^}", (EXAMPLES / "demo.sh").read_text(), re.DOTALL | re.MULTILINE)
    without = json.dumps({"nodes": [{"isolation": {"level": "degraded", "why": "no cgroups (read-only)"}}]})
    for nodes, code in ((small.run("node", "ls", "-o", "json").stdout, 0), (without, 1)):
        script = f"skerry() {{ cat; }}\n{function}\nhas_cgroups"
        assert subprocess.run(["bash", "-c", script], input=nodes, text=True).returncode == code


def test_status_is_degraded_while_an_agent_is_down(small: CliCluster) -> None:
    wait_for_output(small, "^healthy", "status")
    [pid] = subprocess.check_output(["pgrep", "-f", f"skerry agent .*{small.directory}.*a2"]).split()
    os.kill(int(pid), signal.SIGSTOP)
    try:
        wait_for_output(small, r"^degraded.*\nalert: node a2: (disconnected|lost)", "status")
    finally:
        os.kill(int(pid), signal.SIGCONT)
    wait_for_output(small, "^healthy", "status")


def test_status_is_degraded_without_the_key_of_the_ca(small: CliCluster) -> None:
    (small.directory / "tls" / "n1" / "ca-key.pem").unlink()
    small.json("chaos", "inject", "kill", "--target", "replica:n1", "--for", "100ms")
    wait_for_output(small, r"(?s)^degraded.*\nalert: no replica can sign certificates", "status")


def wait_for_output(cluster: CliCluster, pattern: str, *arguments: str) -> None:
    deadline = time.monotonic() + COMMAND_S
    while not re.search(pattern, output := cluster.run(*arguments).stdout):
        assert time.monotonic() < deadline, output
        time.sleep(0.1)
