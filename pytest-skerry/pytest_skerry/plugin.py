"""The fixture, and the hooks that make each test agree with its systems on the outcome.

A test's own system normally ends with the test function, so that the run's verdict is the test's outcome. Any other
system is *checked* then, and again after the test's teardown. Its verdict comes later, and can only add an error.
"""

from __future__ import annotations

import contextlib
import inspect
import os
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from pytest_skerry.deploy import Owner, Skerry
from pytest_skerry.system import System

REPORT_PROPERTY = "skerry_report"


@dataclass
class _Session:
    """`shared` are the fixtures that outlast a test, and have not been torn down."""

    skerry: Skerry
    shared: list[Owner] = field(default_factory=list)
    test: _Test | None = None
    is_interrupted: bool = False


@dataclass
class _Test:
    """One test, from the setup of its first fixture with the scope "function" to the teardown of the last one.

    Attributes:
        steps: For each shared system, the number of the test's step on the timeline.
        held: The faults that its fixtures hold while the function runs.
        ends_late: Whether its own systems must outlive the function.
        has_returned: Until then, a report of the call phase is that of a subtest.
    """

    session: _Session
    request: pytest.FixtureRequest
    owner: Owner
    steps: dict[System, int] = field(default_factory=dict)
    held: dict[System, set[str]] = field(default_factory=dict)
    failure: str = ""
    ends_late: bool = False
    has_returned: bool = False
    is_skipped: bool = False

    @property
    def shared(self) -> list[System]:
        """The systems that it uses, but does not own."""
        used = (owner for owner in self.session.shared if owner.name in self.request.fixturenames)
        enclosing = self.session.skerry.enclosing
        return [system for owner in used for system in owner.systems] + ([enclosing] if enclosing else [])

    def fail(self, failure: str) -> None:
        """Note the test's first failure, which its runs report too."""
        self.failure = self.failure or failure
        for system in (*self.owner.systems, *self.shared):
            system._first_failure = system._first_failure or self.failure

    def judge_call(self) -> list[str]:
        """Return what its systems hold against the test function."""
        checked = [*self.shared, *self.owner.systems] if self.ends_late else self.shared
        objections = []
        for system in checked:
            objections += system._end_blocks(self.held.get(system, set()))
            objections += system._check(self.owner.name)
        return objections if self.ends_late else objections + _finish(self.owner)

    def judge_teardown(self) -> list[str]:
        """Return what its systems hold against the rest of the test."""
        objections = [objection for system in self.shared for objection in system._check(self.owner.name)]
        verdicts = [] if self.is_skipped else _finish(self.owner)
        for system, step in self.steps.items():
            system._mark(step, "failed" if self.failure or objections else "ok", self.owner.name)
        return objections if self.failure else objections + verdicts


_SESSION = pytest.StashKey[_Session]()


def _finish(owner: Owner) -> list[str]:
    return [objection for system in owner.systems for objection in system._finish()]


def _close(owner: Owner) -> None:
    """Interrupt the runs that have not ended, and wait until their systems are gone."""
    with contextlib.ExitStack() as stack:
        for system in owner.systems:
            stack.callback(system._close)


def _require_none(objections: list[str]) -> None:
    if objections:
        pytest.fail("\n".join(objections), pytrace=False)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--skerry``."""
    parser.getgroup("skerry").addoption(
        "--skerry",
        metavar="COMMAND",
        default=os.environ.get("SKERRY_COMMAND") or "skerry",
        help="The skerry or docker/skerry command. Default: SKERRY_COMMAND, or skerry.",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Create the state of the session."""
    config.stash[_SESSION] = _Session(Skerry(config.getoption("skerry"), config.rootpath))


@pytest.fixture(scope="session")
def skerry(request: pytest.FixtureRequest) -> Iterator[Skerry]:
    """Deploy systems with `skerry.deploy(FILE)`, and inject faults into them."""
    value = request.config.stash[_SESSION].skerry
    yield value
    if value.enclosing is not None:
        value.enclosing._close()


@pytest.fixture(autouse=True)
def _skerry_test(request: pytest.FixtureRequest) -> Iterator[None]:
    """pytest sets this up after the fixtures with wider scopes, and before the others."""
    session = request.config.stash[_SESSION]
    test = _Test(session, request, Owner(request.node.name, request.path.parent.resolve()))
    _require_none([system._why_broken for system in test.shared if system._why_broken])
    for system in test.shared:
        test.steps[system] = next(system._step_numbers)
        system._mark(test.steps[system], "began", test.owner.name)
    session.test = test
    session.skerry.owners.append(test.owner)
    yield
    session.test = None
    session.skerry.owners.pop()
    try:
        # pytest-retry makes its reports without the hook below, and another fixture can deploy in its teardown.
        if not session.is_interrupted:
            _require_none(test.judge_teardown())
    finally:
        _add_reports(request.node, [*test.owner.systems, *test.shared])
        _close(test.owner)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Make a fixture with a wider scope the owner of the systems that it deploys."""
    session = request.config.stash[_SESSION]
    if request.scope == "function":
        if session.test is not None and "skerry" in fixturedef.argnames:
            session.test.ends_late = True  # the fixture may use them in its teardown
        return (yield)
    code = getattr(inspect.unwrap(fixturedef.func), "__code__", None)
    owner = Owner(fixturedef.argname, Path(code.co_filename).parent.resolve() if code else request.config.rootpath)
    session.shared.append(owner)
    session.skerry.owners.append(owner)
    request.addfinalizer(partial(_end_shared, session, owner))  # before the fixture's own, so that it runs last
    try:
        return (yield)
    except BaseException:
        _close(owner)
        owner.systems.clear()
        raise
    finally:
        session.skerry.owners.pop()


def _end_shared(session: _Session, owner: Owner) -> None:
    session.shared.remove(owner)
    try:
        if session.is_interrupted:
            return
        # The next test must not answer for a fault that this fixture has held.
        others = (session.skerry.enclosing, *(system for other in session.shared for system in other.systems))
        healed = [system for system in others if system and system._has_unchecked_heal]
        findings = [finding for system in healed for finding in system._check(f"the fixture {owner.name}")]
        if objections := _finish(owner):
            directories = (f"see {system.directory}" for system in owner.systems)
            _require_none([f"the system of the fixture {owner.name} has ended", *objections, *directories, *findings])
        _require_none(findings)
    finally:
        _close(owner)


@pytest.hookimpl(tryfirst=True)  # pytest then tears down the fixtures that are left
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """After Ctrl-C, keep the teardown from waiting for verdicts."""
    session.config.stash[_SESSION].is_interrupted = exitstatus == pytest.ExitCode.INTERRUPTED


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Note the beginning and the end of the test function."""
    if (test := item.config.stash[_SESSION].test) is None:
        return (yield)
    test.held = {system: set(system._unhealed) for system in (*test.owner.systems, *test.shared)}
    try:
        return (yield)
    except (Exception, pytest.fail.Exception):
        test.fail(pytest.ExceptionInfo.from_current().exconly())
        raise
    finally:
        test.has_returned = True


@pytest.hookimpl(wrapper=True, trylast=True)  # innermost, so that xfail and other plugins see the final outcome
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Judge the test function. In a fixture's teardown, pytest would already have counted a pass."""
    report = yield
    test = item.config.stash[_SESSION].test
    if test is None or call.when == "teardown":
        return report
    if report.skipped:
        test.is_skipped = call.when == "setup" or test.has_returned
        return report
    if report.failed:
        test.fail(call.excinfo.exconly() if call.excinfo else "the test failed")
        test.ends_late |= item.config.getoption("usepdb", False)
    systems = [*test.owner.systems, *test.shared]
    if not test.has_returned or not systems:
        return report
    verdict = pytest.CallInfo.from_call(lambda: _require_none(test.judge_call()), call.when, reraise=KeyboardInterrupt)
    if verdict.excinfo and report.passed:
        call.excinfo = verdict.excinfo
        report = pytest.TestReport.from_item_and_call(item, call)
        test.fail(str(verdict.excinfo.value))
    elif verdict.excinfo:
        report.sections.append(("Skerry's findings", str(verdict.excinfo.value)))
        if item.get_closest_marker("xfail") or (call.excinfo and call.excinfo.errisinstance(pytest.xfail.Exception)):
            call.excinfo = verdict.excinfo  # expecting the test's own error does not excuse a crash
    if report.failed:
        report.sections += [("Skerry", text) for system in systems if (text := system._describe())]
    report.user_properties += _add_reports(item, systems)
    return report


def _add_reports(item: pytest.Item, systems: list[System]) -> list[tuple[str, object]]:
    """Give the item a property for each system's report, which may be still to come. Return the new ones."""
    paths = (str(system.directory / "report.html") for system in systems if system.directory)
    properties = [(REPORT_PROPERTY, path) for path in paths if (REPORT_PROPERTY, path) not in item.user_properties]
    item.user_properties += properties  # JUnit takes them from the teardown's report
    return [*properties]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the reports of the failed tests, even without tracebacks."""
    for report in (*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")):
        for name, path in getattr(report, "user_properties", ()):
            if name == REPORT_PROPERTY and os.path.exists(path):
                terminalreporter.write_line(f"Skerry's report on {report.nodeid}: {path}")
