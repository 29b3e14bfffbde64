"""``skerry chaos exec`` runs a user's command as a member of a real system."""

from __future__ import annotations

import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from chaos.scenario.results import read_result
from testbed.polling import until
from tests.support.pytest_plugin import ECHO_JOB, PLUGIN
from tests.support.unprivileged import CHECKOUT, UID

pytestmark = [pytest.mark.root, pytest.mark.netns]

# In a network of its own, because tests may not open the host's firewall.
AS_ROOT = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-", sys.executable, "-m", "skerry")
WITHOUT_ROOT = (sys.executable, "-m", "tests.support.unprivileged", "0")
SCENARIO = '[cluster]\nreplicas = 1\n[system]\nfiles = ["echo.yaml"]\nwatch = "0s"\n'
RESET = 'post("inject", fault="reset", target="job:echo")'
CLIENT = """
import json, os, socket, sys, time, urllib.request

def post(name, url=os.environ["SKERRY_TEST_URL"], **fields):
    try:
        return json.load(urllib.request.urlopen(f"{url}/{name}", json.dumps(fields).encode()))
    except urllib.error.HTTPError as error:
        return error.code

def echo(data=b"x"):
    with socket.create_connection(("echo-0.echo", 7000), 10) as connection:
        connection.sendall(data)
        connection.recv(10)
"""


@pytest.fixture
def project():
    with tempfile.TemporaryDirectory() as name:  # short, because it holds the cluster's sockets
        directory = Path(name)
        directory.chmod(0o777)
        (directory / "echo.yaml").write_text(ECHO_JOB)
        (directory / "echo.toml").write_text(SCENARIO)
        yield directory


def python(code: str) -> tuple[str, ...]:
    return "/usr/bin/python3", "-c", CLIENT + code


def start(project, skerry, file, command, variables=(), **options) -> subprocess.Popen[str]:
    environment = {"PYTHONPATH": str(CHECKOUT), "TMPDIR": str(project), "PATH": os.environ["PATH"], **dict(variables)}
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "start_new_session": True} | options
    arguments = [*skerry, "chaos", "exec", file, "--", *command]
    return subprocess.Popen(arguments, cwd=project, env=environment, text=True, **options)


def run(project, skerry, file, command, variables=()) -> tuple[int, str]:
    with start(project, skerry, file, command, variables) as process:
        try:
            output = process.communicate(timeout=240)[0]
        finally:
            process.kill()
    return process.returncode, output


def result_of(project):
    return read_result(next(project.glob("runs/*")))


@pytest.mark.slow
def test_faults_act_on_real_sockets_without_root(project):
    shutil.copy(Path(__file__).with_name("suites") / "connections.py", project / "test_connections.py")
    variables = f"PYTHONPATH={PLUGIN}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"
    command = "env", *variables, sys.executable, "-m", "pytest", "-p", "pytest_skerry.plugin", "test_connections.py"
    code, output = run(project, WITHOUT_ROOT, "echo.toml", command)
    assert code == 0, output
    assert "13 passed, 2 warnings" in output, output
    warnings = next(claim for claim in result_of(project).claims if claim.name == "test").warnings
    assert [warning.split()[0] for warning in warnings] == ["delay", "isolate"]
    assert warnings[0].endswith("missed all of the test's own connections")


@pytest.mark.slow
def test_example_in_javascript_passes_without_root(project):
    shutil.copytree(CHECKOUT / "examples/node", project, dirs_exist_ok=True)
    code, output = run(project, WITHOUT_ROOT, "redis.yaml", ("node", "--test"))
    assert code == 0, output
    assert "pass 2" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "code", "failed"),
    [
        pytest.param("sys.exit(3)", 1, ("test",), id="command-fails"),
        pytest.param(
            'post("inject", fault="delay", target="job:echo/0", latency="1ms"); echo(b"crash")',
            1,
            ("no-crash",),
            id="crash-after-the-last-heal",
        ),
        pytest.param('post("inject", fault="pause", target="job:test")', 6, (), id="refusal-is-ignored"),
        pytest.param(f"echo(); time.sleep(1); {RESET}", 6, (), id="connection-was-closed"),
        pytest.param(
            f'idle = socket.create_connection(("echo-0.echo", 7000)); {RESET}; post("heal"); {RESET}',
            6,
            (),
            id="connection-was-reset",
        ),
    ],
)
def test_both_the_command_and_the_verdict_must_pass(project, program, code, failed):
    actual, output = run(project, AS_ROOT, "echo.yaml", python(program))
    assert (actual, result_of(project).failed) == (code, failed), output


@pytest.mark.slow
@pytest.mark.parametrize(("start_s", "code"), [(1, 0), (600, 6)])
def test_scenario_injects_faults_into_an_unchanged_suite(project, start_s, code):
    step = f'[[at]]\nt = "{start_s}s"\nfault = "refuse"\ntarget = "job:echo/0"\nfor = "1s"\n'
    (project / "echo.toml").write_text(f'duration = "700s"\n{SCENARIO}{step}')
    program = """
for _ in range(50):
    time.sleep(0.1)
    try:
        echo()
    except ConnectionRefusedError:
        print("was refused")
"""
    actual, output = run(project, AS_ROOT, "echo.toml", python(program))
    assert (actual, "was refused" in output, "never began" in output) == (code, not code, bool(code)), output


def test_command_under_sudo_is_the_users_and_only_it_can_inject(project):
    program = """
url = os.environ["SKERRY_TEST_URL"]
guessed = post("inject", url.rpartition("/")[0] + "/x", fault="kill", target="job:echo")
capabilities = open("/proc/self/status").read().split("CapPrm:")[1].split()[0]
print(json.dumps([url, guessed, os.getresuid(), os.getgroups(), int(capabilities, 16)]), flush=True)
print("read", input())
"""
    variables = {"SUDO_UID": str(UID), "SUDO_GID": str(UID)}
    options = {"stdin": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with start(project, AS_ROOT, "echo.toml", python(program), variables, **options) as process:
        try:
            url, *facts = json.loads(process.stdout.readline())
            # Even with the URL, a process outside the member finds nothing there.
            outside = ["nsenter", f"--net=/proc/{process.pid}/ns/net", *python('post("heal")')]
            attempt = subprocess.run(outside, env={"SKERRY_TEST_URL": url}, capture_output=True, check=False)
            output = process.communicate("a line\n", timeout=120)[0]
        finally:
            process.kill()
    assert Path(result_of(project).report).stat().st_uid == UID
    assert facts == [404, [UID] * 3, [], 0]
    assert b"Connection refused" in attempt.stderr
    assert (process.returncode, "read a line" in output) == (0, True), output


@pytest.mark.slow
def test_command_under_sudo_cannot_redirect_roots_writes(project):
    (project / "secret").mkdir(0o700)
    os.chown(project, UID, UID)
    program = """
run, = os.listdir("runs")
os.rename("runs", "old")
os.mkdir("runs")
os.symlink("../secret", f"runs/{run}")
"""
    code, output = run(project, AS_ROOT, "echo.toml", python(program), {"SUDO_UID": str(UID)})
    assert not list((project / "secret").iterdir())
    assert (code, "Permission denied" in output) == (2, True), output


@pytest.mark.parametrize(
    ("skerry", "is_killed"),
    [
        pytest.param(WITHOUT_ROOT, True, id="killed"),
        pytest.param(AS_ROOT, True, id="killed-as-root", marks=pytest.mark.slow),
        pytest.param(WITHOUT_ROOT, False, id="ctrl-c", marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow
def test_nothing_outlives_an_interruption(project, skerry, is_killed):
    program = """
assert os.tcgetpgrp(0) == os.getpgrp(), "it has the terminal"
post("inject", fault="pause", target="job:echo/0")
if not os.fork():
    os.setsid()
    open("daemon", "w").write(f"{os.getpid()}")
time.sleep(600)
"""
    keyboard, terminal = pty.openpty()
    with_terminal = ("setsid", "--ctty", *skerry)
    options = {"stdin": terminal, "start_new_session": False}
    with start(project, with_terminal, "echo.toml", python(program), **options) as process:
        try:
            until(lambda: [path for path in project.glob("daemon") if path.read_text()], "the fault is in effect", 120)
            assert list(project.glob("skerry-chaos-*"))
        finally:
            if is_killed:
                os.killpg(process.pid, signal.SIGKILL)
            else:
                os.write(keyboard, b"\x03")
        output = process.communicate(timeout=120)[0]  # it returns once every process has closed the pipe
    os.close(keyboard)
    os.close(terminal)
    assert process.returncode == (-signal.SIGKILL if is_killed else 130), output
    assert not Path("/proc", (project / "daemon").read_text()).exists()
    assert result_of(project).interrupted
    assert not list(project.glob("skerry-chaos-*"))  # it is removed only after the cluster and its workloads
