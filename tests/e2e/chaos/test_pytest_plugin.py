"""A user's pytest drives real runs."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from chaos.report.pages.members import MemberTimeline
from chaos.report.pages.timeline import timeline_of
from chaos.scenario.results import read_result
from chaos.trace.reader import read_trace
from testbed.polling import until
from tests.support.pytest_plugin import ECHO_JOB, run_pytest, start_pytest, write_echo_project
from tests.support.unprivileged import CHECKOUT

pytestmark = [pytest.mark.root, pytest.mark.netns]

# In a network of its own, because tests may not open the host's firewall.
AS_ROOT = f"""unshare --net sh -c 'ip link set lo up && exec "$@"' - {sys.executable} -m skerry"""
WITHOUT_ROOT = f"{sys.executable} -m tests.support.unprivileged 0"
HANGING_TEST = """
import pathlib, signal

def test_hangs(skerry):
    with skerry.deploy("echo.yaml").fault("pause", target="job:echo/0"):
        pathlib.Path("injected").touch()
        signal.pause()
"""


@pytest.fixture
def project():
    with tempfile.TemporaryDirectory() as directory:  # short, because it holds the cluster's sockets
        Path(directory).chmod(0o755)
        yield Path(directory)


def test_example_finds_a_lost_write_and_its_report_shows_the_steps(project):
    shutil.copytree(CHECKOUT / "examples/pytest", project, dirs_exist_ok=True)
    output = run_pytest(project, AS_ROOT, "-k", "default")
    result = read_result(next(project.glob("runs/*")))
    assert result.failed == ("test",), output
    assert "b'during'" in result.reasons[0]
    assert result.report in output
    steps = MemberTimeline(timeline_of(read_trace(Path(result.trace))), result.run, None, (), 0).test_steps()
    assert [bar.what for bar in steps] == ["failed step", "step", "step"]
    assert steps[2].label == "promote the replica"


@pytest.mark.slow
def test_control_of_the_example_passes(project):
    shutil.copytree(CHECKOUT / "examples/pytest", project, dirs_exist_ok=True)
    output = run_pytest(project, WITHOUT_ROOT, "-k", "control")
    assert "1 passed" in output, output


def test_connections_meet_the_faults_of_their_side_without_root(project):
    write_echo_project(project)
    output = run_pytest(project, WITHOUT_ROOT)
    assert "1 passed" in output, output


@pytest.mark.slow
def test_each_test_of_a_shared_system_answers_for_itself(project):
    (project / "echo.yaml").write_text(ECHO_JOB)
    (project / "sleeper.yaml").write_text("{name: sleeper, command: [sleep, infinity]}")
    shutil.copy(Path(__file__).with_name("suites") / "shared.py", project / "test_shared.py")
    output = run_pytest(project, AS_ROOT, "-rA")
    outcomes = re.findall(r"^(PASSED|FAILED|ERROR) test_shared.py::(\S+)", output, re.MULTILINE)
    outcomes.remove(("ERROR", "TestHeldFault::test_works_but_its_fixture_errs_for_a_late_crash"))
    assert len(outcomes) == 11, output
    assert all(outcome == ("FAILED" if "fails" in name else "PASSED") for outcome, name in outcomes), output
    assert "a relay cannot show" in output
    result = read_result(next(project.glob("runs/*")))
    assert "no-crash" in result.failed
    assert any("sleeper.0 opened no port in time" in note for note in result.notes), "it was awaited for 30 s"


@pytest.mark.slow
def test_system_still_runs_in_the_debugger(project):
    (project / "echo.yaml").write_text(ECHO_JOB)
    (project / "test_it.py").write_text('def test_it(skerry):\n  system = skerry.deploy("echo.yaml")\n  assert False')
    (project / ".pdbrc").write_text("p system.members()\ncontinue\n")
    assert "['job:echo/0', 'job:echo/1']" in run_pytest(project, AS_ROOT, "--pdb")


@pytest.mark.parametrize(
    ("command", "number"),
    [
        pytest.param(AS_ROOT, signal.SIGKILL, id="killed"),
        pytest.param(WITHOUT_ROOT, signal.SIGINT, id="interrupted", marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow
def test_nothing_outlives_pytest(project, command, number):
    (project / "echo.yaml").write_text(ECHO_JOB)
    (project / "test_hangs.py").write_text(HANGING_TEST)
    with start_pytest(project, command, TMPDIR=str(project)) as process:
        try:
            until((project / "injected").exists, "the fault is in effect", 120)
            assert list(project.glob("skerry-chaos-*"))
        finally:
            os.killpg(process.pid, number)
        process.communicate(timeout=120)
    directory = next(project.glob("runs/*"))
    until(lambda: "report: " in (directory / "skerry.log").read_text(), "the run has ended", 120)
    result = read_result(directory)
    assert (result.verdict, result.interrupted) == ("unknown", True)
    assert read_trace(Path(result.trace)).kind("heal")
    assert not list(project.glob("skerry-chaos-*"))  # it is removed only after the cluster and its workloads
