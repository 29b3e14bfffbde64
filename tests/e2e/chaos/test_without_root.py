"""An ordinary user runs experiments on workloads, or learns at once why that is impossible."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from agents.sandboxer.linux.syscalls import CLONE_NEWNET, CLONE_NEWUSER
from chaos.trace.packets.pcapng import read_capture
from tests.support.assertions import write_scenario
from tests.support.budget import sample
from tests.support.captures import assert_captured
from tests.support.unprivileged import CHECKOUT, UID

pytestmark = [pytest.mark.root, pytest.mark.netns]

PROGRAM = """#!/usr/bin/env python3
import contextlib, os, signal, socket, subprocess, time
assert os.getuid() == os.stat("/data").st_uid == 70
own_stop = subprocess.Popen(["sleep", "600"])
own_stop.send_signal(signal.SIGSTOP)
name = "main"
if os.fork() == 0:
    os.setsid()
    if os.fork():
        os._exit(0)
    name = "daemon"
open("/data/ready", "w").close()
sender = socket.socket(type=socket.SOCK_DGRAM)
before = time.monotonic()
while True:
    time.sleep(0.05)
    for member in ("app-0.app", "app-1.app"):  # the service's address could lead a member back to itself
        with contextlib.suppress(OSError):
            sender.sendto(b"payload", (member, 7000))
    now = time.monotonic()
    if now - before > 1:
        state = open(f"/proc/{own_stop.pid}/stat").read().split()[2]
        print(f"{name} was paused, and sleep is in state {state}", flush=True)
    before = now
"""
JOB = """
name: app
replicas: 2
command: [ticker]
ports: [{containerPort: 7000, protocol: UDP}]
securityContext: {runAsUser: 70, fsGroup: 71}
volumes: [{name: data, emptyDir: {}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
"""
SCENARIO = f"""
name = "own"
duration = "4s"
cluster = {{ replicas = 1, agents = 1 }}
system = {{ files = ["app.yaml"], ready = "test -e /data/ready -a $(id -u) = 70", timeout = "30s" }}
expect.check = "test $(id -u) = {UID}"
at = [
    {{ t = "0s", fault = "kill", target = "job:app/1", for = "500ms" }},
    {{ t = "500ms", fault = "pause", target = "job:app/0", for = "3s" }},
]
"""


@pytest.fixture
def home() -> Iterator[Path]:
    """The user's directory. Its path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


def start(home: Path, *arguments: str, denied: int = 0) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "tests.support.unprivileged", str(denied), *arguments],
        cwd=home,
        env=os.environ | {"PYTHONPATH": str(CHECKOUT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def run(home: Path, *arguments: str, denied: int = 0) -> tuple[int, str]:
    with start(home, *arguments, denied=denied) as process:
        try:
            output, _ = process.communicate(timeout=240)
        finally:
            process.kill()
    return process.returncode, output


def leftovers(home: Path) -> list[Path]:
    """Return temporary directories, and processes that were started for this user's directory."""
    paths = list(home.glob("skerry-*"))
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if process.stat().st_uid == UID and bytes(home) in (process / "cmdline").read_bytes():
                paths.append(process)
    return paths


@pytest.mark.slow
def test_search_passes_over_an_unreached_assertion_and_finds_a_violated_one(home: Path) -> None:
    write_scenario(home)
    with start(home, "chaos", "search", "asserts.toml", "--fault=kill", "--max-faults=1") as process:
        output = ""
        while "trial 1/" not in output and (line := process.stdout.readline()):
            output += line
        process.send_signal(signal.SIGINT)  # shrinking takes minutes
        process.communicate(timeout=60)
    assert "without faults: pass" in output, output
    assert "(kill): fail; always: starts once" in output, output


@pytest.mark.soak
def test_only_the_faults_that_need_a_loop_device_are_refused(home: Path) -> None:
    (home / "app.yaml").write_text(JOB.replace("[ticker]", '[sh, -c, "echo 1 >/data/ready; sleep 600"]'))
    (home / "plain.toml").write_text(SCENARIO.replace('"kill"', '"wipe"').replace('"pause"', '"bit-rot"'))
    (home / "loop.toml").write_text(SCENARIO.replace('"kill"', '"power"'))
    code, output = run(home, "chaos", "run", "plain.toml", "--verbose")
    assert (code, "were erased" in output, "was flipped" in output) == (0, True, True), output
    code, output = run(home, "chaos", "run", "loop.toml", "--verbose")
    assert (code, "loop devices" in output, "deploying" in output) == (2, True, False), output


@pytest.mark.slow
def test_program_in_the_home_directory_is_killed_and_paused_with_its_daemon(home: Path) -> None:
    (home / "app/bin").mkdir(parents=True)
    (home / "app/bin/ticker").write_text(PROGRAM)
    (home / "app/bin/ticker").chmod(0o755)
    (home / "app.yaml").write_text(JOB)
    (home / "own.toml").write_text(SCENARIO)
    code, output = run(home, "chaos", "run", "own.toml", "--out=out", f"--set=agent.system_paths={home}/app")
    assert code == 0, output
    trace = "".join(file.read_text() for file in home.glob("out/trace/*.jsonl"))
    for name in ("main", "daemon"):
        assert f"{name} was paused, and sleep is in state T" in trace
    assert_captured(home / "out", members=2)
    assert b"payload" not in b"".join(seen.data for seen in read_capture(home / "out/traffic.pcapng").sightings)
    assert {path.stat().st_uid for path in (home / "out").rglob("*")} == {UID}
    assert not leftovers(home)


@pytest.mark.parametrize("name", sample(["SIGKILL", "SIGTERM", "SIGINT", "SIGHUP"], ["SIGKILL", "SIGHUP"], ["SIGKILL"]))
def test_signal_during_a_partition_leaves_nothing_behind(home: Path, name: str) -> None:
    number = signal.Signals[name]
    with start(home, "chaos", "run", "store-lost-writes", "--out=out", "--verbose") as process:
        assert process.stdout is not None
        assert any(": isolate " in line for line in process.stdout)
        assert len(leftovers(home)) > 1
        os.killpg(process.pid, number)
        process.communicate(timeout=60)  # the pipe stays open until the clean-up has ended
    assert process.returncode == (-number if name == "SIGKILL" else 130)
    if name != "SIGKILL":
        assert (home / "out/history.jsonl").stat().st_size
        assert (home / "out/report.html").stat().st_size
    assert not leftovers(home)
    assert (home / "out/logs/a1.log").exists()


@pytest.mark.parametrize("denied", [CLONE_NEWUSER, CLONE_NEWNET], ids=["no-namespace", "no-capabilities"])
def test_forbidden_namespace_points_to_compose_before_anything_starts(home: Path, denied: int) -> None:
    code, output = run(home, "chaos", "run", "store-lost-writes", denied=denied)
    assert code == 2, output
    assert "needs root or a user namespace" in output
    assert "docker/skerry chaos run" in output
    assert not list(home.iterdir())


@pytest.mark.soak
def test_experiment_on_skerry_itself_needs_no_namespace(home: Path) -> None:
    code, output = run(home, "chaos", "run", "minority-leader", denied=CLONE_NEWUSER)
    assert code == 0, output


@pytest.mark.soak
def test_builtin_store_fails_and_its_control_passes(home: Path) -> None:
    code, output = run(home, "chaos", "run", "store-lost-writes", "--runs=3")
    assert (code, output.count("violated  no-lost-elements")) == (1, 3), output
    code, output = run(home, "chaos", "run", "store-lost-writes", "--runs=3", "--param=copies=2")
    assert code == 0, output
