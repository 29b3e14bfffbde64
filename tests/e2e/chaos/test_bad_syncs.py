"""Slow, hung and failing disks on a small store, with and without root."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.unprivileged import CHECKOUT

pytestmark = [pytest.mark.root, pytest.mark.netns]

STORE = """
import os, socket, sys
mode = sys.argv[1]
log = os.open("/data/log", os.O_RDWR | os.O_CREAT | os.O_APPEND | (os.O_DSYNC if mode == "dsync" else 0))
server = socket.create_server(("127.0.0.1", 7000))
print("opened the log", flush=True)
while True:
    with server.accept()[0] as connection:
        if line := connection.recv(100):
            os.write(log, line)
            try:
                if mode != "never-syncs":
                    os.fsync(log)
            except OSError:
                if mode != "ignores-errors":
                    raise
            connection.send(b"ok\\n")
"""
JOB = """
name: db
command: [python3, /scripts/store.py, "${mode}"]
volumes: [{name: data, emptyDir: {}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
"""
SCENARIO = """
name = "syncs"
duration = "4s"
cluster = { replicas = 1, agents = 1 }
params = { mode = "correct" }
system = { files = ["db.yaml"], scripts = ["store.py"], timeout = "30s" }
at = [
    { t = "0s", fault = "slow-disk", target = "job:db", latency = "50ms", for = "2s" },
    { t = "500ms", fault = "hung-disk", target = "job:db", for = "1500ms" },
    { t = "1500ms", fault = "failing-disk", target = "job:db", for = "2s" },
    # more
]

[clients]
model = "set"
per = "job:db"
rate = "20/s"
add = "bash -c 'exec 3<>/dev/tcp/127.0.0.1/7000 && echo $VALUE >&3 && read -u 3'"
read = "cat /data/log"
"""
POWER = '{ t = "3500ms", fault = "power", target = "job:db", for = "200ms" },'


@pytest.fixture
def home() -> Iterator[Path]:
    """The user's directory. Its path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


def run(home: Path, mode: str, *, cuts_power: bool = False, scenario: str = SCENARIO) -> tuple[int, str]:
    """Run the scenario, and return its exit code and output. Only a power cut gets root."""
    (home / "store.py").write_text(STORE)
    (home / "db.yaml").write_text(JOB)
    (home / "syncs.toml").write_text(scenario.replace("# more", POWER if cuts_power else ""))
    command = [sys.executable, "-m", "tests.support.unprivileged", "0"]
    if cuts_power:
        command = ["unshare", "--net", "sh", "-c", 'ip link set lo up; exec "$@"', "sh", sys.executable, "-m", "skerry"]
    command += ["chaos", "run", "syncs.toml", "--param", f"mode={mode}", "--verbose"]
    environment = os.environ | {"PYTHONPATH": str(CHECKOUT)}
    ran = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, timeout=240, check=False)
    return ran.returncode, ran.stderr + ran.stdout


@pytest.mark.slow
def test_store_that_exits_on_a_failed_sync_passes(home: Path) -> None:
    code, output = run(home, "correct")
    assert code == 0, output
    for proof in (" delayed", "1 sync blocked", " failed with EIO"):
        assert proof in output


@pytest.mark.soak
@pytest.mark.parametrize(("mode", "expected"), [("correct", 0), ("ignores-errors", 1)])
def test_power_cut_exposes_an_ignored_error(home: Path, mode: str, expected: int) -> None:
    code, output = run(home, mode, cuts_power=True)
    assert code == expected, output
    assert "/data/log lost" in output


@pytest.mark.soak
@pytest.mark.parametrize(("mode", "why"), [("dsync", "'/data/log' open with O_DSYNC"), ("never-syncs", "no sync was")])
def test_store_that_the_faults_do_not_cover_is_unknown(home: Path, mode: str, why: str) -> None:
    code, output = run(home, mode)
    assert code == 6, output
    assert why in output


AT_SYNC = """
at = [
    { t = "500ms", on = "sync", count = 3, fault = "FAULT", target = "trigger", for = "300ms" },
    { t = "500ms", on = "log", pattern = "opened * log", fault = "pause", target = "trigger", for = "300ms" },
]
"""


@pytest.mark.parametrize("fault", ["kill", pytest.param("power", marks=pytest.mark.slow)])
@pytest.mark.slow
def test_faults_start_at_a_sync_and_at_the_log_line_of_the_restart(home: Path, fault: str) -> None:
    steps = SCENARIO[SCENARIO.index("at = [") : SCENARIO.index("[clients]")]
    scenario = SCENARIO.replace(steps, AT_SYNC.replace("FAULT", fault)).replace('"4s"', '"6s"')
    code, output = run(home, "correct", cuts_power=fault == "power", scenario=scenario)
    assert code == 0, output
    assert "has not deployed" not in output
    assert output.index("db.0 was held at sync 3 (fsync of /data/log)") < output.index('db.0 logged "opened the log"')
    assert ("/data/log lost" in output) == (fault == "power")
