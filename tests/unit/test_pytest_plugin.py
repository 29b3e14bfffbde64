"""How the pytest plugin turns verdicts into outcomes, with a stand-in for the command."""

from __future__ import annotations

import json
import sys

import pytest

from tests.support.hostile_files import Victim
from tests.support.pytest_plugin import run_pytest

COMMAND = """
import json, pathlib, sys
verdict, out = pathlib.Path(sys.argv[4]).name, pathlib.Path(sys.argv[-1])
if verdict == "invalid":
    sys.exit("error: no such file")
requests = []
for request in map(json.loads, sys.stdin):
    requests.append(request.get("failure", request.get("do")))
    if request.get("do") == "finish":
        break
    failures = {"recovered": "it is down"} if verdict == "broken" else {}
    value = {"failures": failures, "warnings": []} if request.get("do") == "check" else "f1"
    print(json.dumps({"id": request.get("id", 0), "value": value, "error": ""}), flush=True)
if verdict != "none":
    (out / "report.html").write_text(json.dumps(requests[1:]))
    result = {"verdict": "fail" if requests[-1] else verdict, "reasons": [], "claims": []}
    (out / "result.json").write_text(json.dumps(result))
"""
TESTS = """
import asyncio, contextlib, pytest

@pytest.mark.parametrize("verdict", ["pass", "fail", "unknown", "none", "invalid"])
def test_verdict(skerry, verdict):
    with contextlib.suppress(Exception):
        skerry.deploy(verdict)

@pytest.mark.parametrize("name", ["a/b", "a b"])
def test_similar(skerry, name):
    skerry.deploy("pass")

def test_raises(skerry):
    with skerry.deploy("pass").fault("kill"):
        raise ValueError("lost")

def test_forgets_with(skerry):
    skerry.deploy("pass").fault("kill")

def test_subtests(skerry, subtests):
    system = skerry.deploy("pass")
    with subtests.test():
        raise ValueError("first")
    system.members()

def test_cancelled(skerry):
    async def cancel(system):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0), system.fault("kill"):
                pass
    asyncio.run(cancel(skerry.deploy("pass")))

@pytest.fixture
def with_fault(skerry):
    with skerry.deploy("pass").fault("kill"):
        yield

def test_held_by_fixture(with_fault):
    pass

def test_skipped(skerry):
    skerry.deploy("fail")
    pytest.skip()
"""
UNREPORTED_TESTS = """
import pytest

@pytest.fixture
def deploys_late(skerry):
    yield
    skerry.deploy("fail")

def test_late(deploys_late):
    pass

@pytest.mark.parametrize("verdict", ["pass", "fail"])
def test_retried(skerry, verdict):
    skerry.deploy(verdict)
"""
SHARING_TESTS = """
import pytest

@pytest.fixture(scope="module")
def system(skerry):
    return skerry.deploy("broken")

def test_breaks_it(system):
    pass

def test_comes_later(system):
    pass

def test_does_not_use_it():
    pass
"""
RETRYING_PLUGIN = """
import pytest

@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when != "call" or "retried" not in item.name:
        return report
    item.ihook.pytest_runtest_teardown(item=item, nextitem=item.parent)
    item._initrequest()
    item.ihook.pytest_runtest_setup(item=item)
    retry = pytest.CallInfo.from_call(lambda: item.ihook.pytest_runtest_call(item=item), "call")
    return pytest.TestReport.from_item_and_call(item, retry)
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    directory = tmp_path_factory.mktemp("project")
    (directory / "command.py").write_text(COMMAND)
    (directory / "test_it.py").write_text(TESTS)
    (directory / "output").write_text(run_pytest(directory, f"{sys.executable} -S command.py", "-rA", "--tb=no"))
    return directory


def test_only_a_pass_lets_the_test_itself_pass(project):
    output = (project / "output").read_text()
    assert "PASSED test_it.py::test_verdict[pass]" in output
    for name in ("verdict[fail]", "verdict[unknown]", "verdict[none]", "verdict[invalid]", "forgets_with"):
        assert f"FAILED test_it.py::test_{name}" in output
    assert "ERROR" not in output
    assert str(next(project.glob("runs/*unknown*/report.html"))) in output


def test_verdict_counts_even_if_no_report_was_made_for_it(tmp_path):
    """The plugin here retries as pytest-retry does."""
    (tmp_path / "command.py").write_text(COMMAND)
    (tmp_path / "conftest.py").write_text(RETRYING_PLUGIN)
    (tmp_path / "test_it.py").write_text(UNREPORTED_TESTS)
    output = run_pytest(tmp_path, f"{sys.executable} -S command.py", "-rA", "--tb=no")
    errors = [line.split()[1] for line in output.splitlines() if line.startswith("ERROR")]
    assert errors == ["test_it.py::test_late", "test_it.py::test_retried[fail]"], output


def test_later_test_learns_which_one_broke_their_system(tmp_path):
    (tmp_path / "command.py").write_text(COMMAND)
    (tmp_path / "test_it.py").write_text(SHARING_TESTS)
    output = run_pytest(tmp_path, f"{sys.executable} -S command.py", "-rA")
    for outcome in (
        "FAILED test_it.py::test_breaks_it",
        "ERROR test_it.py::test_comes",
        "PASSED test_it.py::test_does",
    ):
        assert outcome in output, output
    assert "the shared system has not worked since test_breaks_it: it is down" in output


def test_planted_link_does_not_redirect_the_runs(tmp_path):
    victim = Victim(tmp_path / "victim")
    (tmp_path / "runs").symlink_to(victim.directory)
    (tmp_path / "test_it.py").write_text("def test_it(skerry): skerry.deploy('pass')")
    assert "runs is a symbolic link" in run_pytest(tmp_path, "true")
    assert victim.is_untouched()


def test_similar_names_get_directories_of_their_own(project):
    assert len(list(project.glob("runs/*similar*/report.html"))) == 2


@pytest.mark.parametrize(
    ("name", "requests"),
    [
        ("raises", ["inject", "heal", "ValueError: lost"]),
        ("cancelled", ["inject", "heal", ""]),
        ("held_by_fixture", ["inject", "check", "heal", ""]),
        ("subtests", ["select", "ValueError: first"]),
    ],
)
def test_faults_are_healed_and_the_run_learns_the_outcome(project, name, requests):
    assert json.loads(next(project.glob(f"runs/*{name}*/report.html")).read_text()) == requests
