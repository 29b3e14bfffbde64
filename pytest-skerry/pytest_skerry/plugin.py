"""The fixture, and the hooks that make a test and its runs agree on the outcome."""

from __future__ import annotations

import os
from collections.abc import Generator, Iterator
from dataclasses import dataclass

import pytest

from pytest_skerry.system import Skerry

REPORT_PROPERTY = "skerry_report"


@dataclass
class _Test:
    skerry: Skerry
    failure: str = ""
    has_returned: bool = False
    """Until then, a report of the call phase is that of a subtest."""
    may_have_passed: bool = False


_TEST = pytest.StashKey[_Test]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--skerry``."""
    parser.getgroup("skerry").addoption(
        "--skerry",
        metavar="COMMAND",
        default=os.environ.get("SKERRY_COMMAND") or "skerry",
        help="The skerry or docker/skerry command. Default: SKERRY_COMMAND, or skerry.",
    )


@pytest.fixture
def skerry(request: pytest.FixtureRequest) -> Iterator[Skerry]:
    """Deploy systems with `skerry.deploy(FILE)`, and inject faults into them."""
    config = request.config
    fixture = Skerry(config.getoption("skerry"), config.rootpath, request.path.parent, request.node.name)
    test = request.node.stash[_TEST] = _Test(fixture)
    yield fixture
    del request.node.stash[_TEST]
    try:
        # pytest-retry makes its reports without the hook below, and another fixture can deploy in its teardown.
        if test.may_have_passed and (objections := fixture.finish_rest()):
            pytest.fail("\n".join([*objections, *map(str, fixture.reports())]), pytrace=False)
    finally:
        fixture.close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Note the end of the test function."""
    has_raised = True
    try:
        yield
        has_raised = False
    finally:
        if test := item.stash.get(_TEST, None):
            test.has_returned = True
            test.may_have_passed = not has_raised


@pytest.hookimpl(wrapper=True, trylast=True)  # innermost, so that xfail and other plugins see the final outcome
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """End the runs with the test function. In the fixture's teardown, pytest would already have counted a pass."""
    report = yield
    test = item.stash.get(_TEST, None)
    if test is None or call.when == "teardown":
        return report
    if report.skipped:
        test.may_have_passed = False  # unittest skips without an exception
        return report
    if report.failed and not test.failure:
        test.failure = call.excinfo.exconly() if call.excinfo else "the test failed"
    has_setup_failed = call.when == "setup" and report.failed
    if not (test.has_returned or has_setup_failed):
        return report

    def require_pass() -> None:
        if objections := test.skerry.finish(test.failure):
            pytest.fail("\n".join(objections), pytrace=False)

    test.may_have_passed = False  # after Ctrl-C, the teardown must not wait for the remaining verdicts
    verdict = pytest.CallInfo.from_call(require_pass, call.when, reraise=KeyboardInterrupt)
    test.may_have_passed = report.passed and not verdict.excinfo
    if report.passed and verdict.excinfo:
        call.excinfo = verdict.excinfo
        report = pytest.TestReport.from_item_and_call(item, call)
    report.sections += [("Skerry", output) for output in test.skerry.outputs()]
    properties = [(REPORT_PROPERTY, str(path)) for path in test.skerry.reports()]
    report.user_properties += properties
    item.user_properties += properties  # JUnit takes them from the teardown's report
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the reports of the failed tests, even without tracebacks."""
    for report in (*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")):
        for name, path in getattr(report, "user_properties", ()):
            if name == REPORT_PROPERTY:
                terminalreporter.write_line(f"Skerry's report on {report.nodeid}: {path}")
