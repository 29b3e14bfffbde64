"""A pytest plugin that divides the tests between the gate and the stages of ``.ci/full``, and reports their cost.

A test is in the gate unless it is marked `slow`. The stage of a slow test follows from what it needs and where it is,
so every test is in exactly one. Without ``--stage``, all of them run.

Two marks keep only some cases of a parametrized test in the gate, and make the others slow:

- ``slow_except("kill", "pause-*")`` keeps the cases whose IDs match these globs.
- ``slow_combinations`` keeps just enough cases of several stacked ``parametrize`` marks to use each of their values.
  ``slow_combinations("fault", "verdict")`` does so for the values of these arguments.

A test marked `soak` is deselected unless SKERRY_SOAK=1, as in `make soak`. See `tests.support.budget`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from fnmatch import fnmatchcase

import pytest

from tests.support.budget import SOAK

STAGES = ("gate", "unit", "simulation", "components", "clusters", "experiments", "suites", "compose", "vm")
SYSTEM = ("tests/integration/", "tests/e2e/")
WHOLE_CLUSTERS = ("tests/simulation/chaos/",)
EXPERIMENTS = ("tests/integration/chaos/", "tests/e2e/chaos/")
SUITES = tuple(f"tests/e2e/chaos/test_{name}.py" for name in ("assertions", "exec", "pytest_plugin", "suite_commands"))
"""The experiments that run a user's own tests."""
HEAVY_MARKS = ("docker", "qemu")
"""Such a test keeps two CPUs busy. Two of them would miss their deadlines if they ran at the same time."""
SHORT = ("tests/integration/cluster/", "tests/integration/raft/", "tests/integration/skerry/")
"""Folders of short system test files. They run last, so that no worker is idle while another ends a long file."""
SLOWEST_FILES = 15


def stage_of(item: pytest.Item) -> str:
    if not item.get_closest_marker("slow"):
        return "gate"
    if not item.nodeid.startswith(SYSTEM):
        return "simulation" if item.nodeid.startswith(WHOLE_CLUSTERS) else "unit"
    if item.get_closest_marker("qemu"):
        return "vm"
    if item.get_closest_marker("docker"):
        return "compose"
    if item.nodeid.startswith(SUITES):
        return "suites"
    if item.nodeid.startswith(EXPERIMENTS):
        return "experiments"
    return "components" if item.nodeid.startswith("tests/integration/") else "clusters"


def file_of(test: pytest.Item | pytest.TestReport) -> str:
    return test.nodeid.partition("::")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stage", choices=STAGES, help="run only the tests of the gate, or of one stage of .ci/full")


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    stage = config.getoption("stage")
    if stage is not None:  # otherwise the arguments may name single cases, and the marks would not find theirs
        _mark_slow_cases(items)

    def is_selected(item: pytest.Item) -> bool:
        return stage in (None, stage_of(item)) and (SOAK or not item.get_closest_marker("soak"))

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
    if config.getoption("loadgroup", False):
        _group_files(items)


def _mark_slow_cases(items: list[pytest.Item]) -> None:
    cases_by_test: dict[str, list[pytest.Function]] = defaultdict(list)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if marks & {"slow_except", "slow_combinations"} and not marks & {"slow", "soak"}:
            cases_by_test[item.nodeid.partition("[")[0]].append(item)
    for cases in cases_by_test.values():
        named = cases[0].get_closest_marker("slow_except")
        in_gate = _matching(cases, named.args) if named else _covering(cases)
        for case in cases:
            if case not in in_gate:
                case.add_marker(pytest.mark.slow)


def _matching(cases: list[pytest.Function], patterns: tuple[str, ...]) -> list[pytest.Function]:
    matching = []
    for pattern in patterns:
        matches = [case for case in cases if fnmatchcase(case.callspec.id, pattern)]
        if not matches:  # a renamed case must not leave the gate unnoticed
            raise pytest.UsageError(f"{cases[0].nodeid}: slow_except({pattern!r}) matches no case")
        matching += matches
    return matching


def _covering(cases: list[pytest.Function]) -> list[pytest.Function]:
    """Choose cases until each value of each ``parametrize`` is in one: 4 of 4 × 3, for example."""
    names = cases[0].get_closest_marker("slow_combinations").args
    labels = {case: [repr(case.callspec.params[name]) for name in names] or case.callspec._idlist for case in cases}
    values = {case: list(enumerate(labels[case])) for case in cases}
    uses = Counter[tuple[int, str]]()
    chosen = []
    while any(not uses[value] for own in values.values() for value in own):
        # Preferring the least used values spreads those of a short list evenly over those of a long one.
        case = min(cases, key=lambda case: sorted(uses[value] for value in values[case]))
        chosen.append(case)
        uses.update(values[case])
    return chosen


def _group_files(items: list[pytest.Item]) -> None:
    """Keep each file on one worker. All heavy files share a worker too, as do the files that share a cluster."""
    groups = {file_of(item): "shared-cluster" for item in items if "shared_cluster" in item.fixturenames}
    groups |= {file_of(item): "heavy" for item in items if any(map(item.get_closest_marker, HEAVY_MARKS))}
    for item in items:
        item.add_marker(pytest.mark.xdist_group(groups.get(file_of(item), file_of(item))))

    def position(item: pytest.Item) -> tuple[bool, bool, bool]:
        group = groups.get(file_of(item))
        # The shared cluster runs until its worker ends, so it starts as late as possible.
        return group != "heavy", item.nodeid.startswith(SHORT), group == "shared-cluster"

    items.sort(key=position)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the slowest files. Their times include their fixtures."""
    seconds: dict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[file_of(report)] += report.duration
    if seconds:
        terminalreporter.section(f"slowest files, of {sum(seconds.values()):.0f} s in all")
    for file in sorted(seconds, key=seconds.__getitem__, reverse=True)[:SLOWEST_FILES]:
        terminalreporter.line(f"{seconds[file]:7.1f} s  {file}")
