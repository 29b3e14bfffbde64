"""However a run on a temporary cluster ends, the cluster goes away and the evidence stays."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chaos.scenario.results import read_result

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.slow]

TIMEOUT_S = 180
IDLE = 'name = "brief"\nduration = "2s"\ncluster = { replicas = 1, agents = 1 }\n'
FORGETFUL = f"""{IDLE}
system.files = ["db.yaml"]
[clients]
model = "set"
per = "job:db"
add = "echo $VALUE >>/tmp/elements"
read = "sed 1d /tmp/elements"
timeout = "10s"
"""
JOB = 'name: db\ncommand: [sh, -c, "echo serving; exec sleep 900"]\nterminationGracePeriodSeconds: 0\n'
WITH_BUG = """
from chaos.scenario.runner import Run
from skerry.__main__ import main
Run._settle = None
main()
"""


@pytest.fixture
def home() -> Iterator[Path]:
    """The working directory and TMPDIR of the run. Its path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


def start(
    home: Path, scenario: str, program: tuple[str, str] = ("-m", "skerry"), job: str = JOB
) -> subprocess.Popen[str]:
    (home / "chaos.toml").write_text(scenario)
    (home / "db.yaml").write_text(job)
    command = [sys.executable, *program, "chaos", "run", "chaos.toml", "--temporary", "--out=out", "--verbose"]
    environment = os.environ | {"TMPDIR": str(home)}
    return subprocess.Popen(
        command, cwd=home, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def wait_until(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def assert_only_evidence_is_left(home: Path, reason: str) -> None:
    result = read_result(home / "out")
    assert result.verdict == "unknown"
    assert reason in result.reasons[0]
    for name in ("history.jsonl", "output/db.0.log", "logs/a1.log", "report.html", "junit.xml"):
        assert (home / "out" / name).stat().st_size
    assert not list(home.glob("skerry-*"))


def test_repeated_signals_during_the_final_reads(home: Path) -> None:
    with start(home, FORGETFUL + '[expect]\ncheck = "exit 1"') as process:
        assert any("reading the final state" in line for line in process.stdout)
        process.send_signal(signal.SIGINT)

        def has_finished_under_signals() -> bool:
            process.send_signal(signal.SIGUSR1)
            return process.poll() is not None

        wait_until(has_finished_under_signals)
    assert_only_evidence_is_left(home, "interrupted")


def test_member_that_ignores_sigterm_does_not_delay_the_end(home: Path) -> None:
    job = JOB.replace("echo", "trap '' TERM; echo").replace("Seconds: 0", "Seconds: 3600")
    with start(home, FORGETFUL, job=job) as process:
        assert any("the system is ready" in line for line in process.stdout)
        process.terminate()
        output, _ = process.communicate(timeout=TIMEOUT_S)
    assert "not removed" not in output
    assert_only_evidence_is_left(home, "interrupted")


def test_closed_pipe(home: Path) -> None:
    with start(home, FORGETFUL) as process:
        assert any("the system is ready" in line for line in process.stdout)
        process.stdout.close()
        assert process.wait(TIMEOUT_S) == 130
    assert_only_evidence_is_left(home, "interrupted")


def test_bug_in_the_harness(home: Path) -> None:
    with start(home, FORGETFUL, ("-c", WITH_BUG)) as process:
        output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 70, output
    assert_only_evidence_is_left(home, "TypeError")


@pytest.mark.parametrize("name", ["SIGINT", "SIGKILL"])
@pytest.mark.parametrize(("moment", "verdict"), [("waiting for a leader", "unknown"), ("stopping:", "pass")])
def test_signal_while_the_cluster_starts_or_stops(home: Path, name: str, moment: str, verdict: str) -> None:
    with start(home, IDLE) as process:
        wait_until(lambda: any(home.glob("*/cluster.supervisor.log")))
        with next(home.glob("*/cluster.supervisor.log")).open() as log:
            wait_until(lambda: moment in log.read())
        process.send_signal(signal.Signals[name])
        process.communicate(timeout=TIMEOUT_S)
    wait_until(lambda: not any(home.glob("skerry-*")))
    if name == "SIGINT":
        assert read_result(home / "out").verdict == verdict
        assert (home / "out/report.html").stat().st_size
