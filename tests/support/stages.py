"""A pytest plugin that divides the tests between the gate and the stages of ``.ci/full``, and reports their cost.

A test is in the gate unless it is marked `slow`. The stage of a slow test follows from what it needs and where it is,
so every test is in exactly one. Without ``--stage``, all of them run.

A test marked `soak` is deselected unless SKERRY_SOAK=1, as in `make soak`. See `tests.support.budget`.
"""

from __future__ import annotations

from collections import defaultdict

import pytest

from tests.support.budget import SOAK

STAGES = ("gate", "simulation", "clusters", "experiments", "compose", "vm")
SYSTEM = ("tests/integration/", "tests/e2e/")
EXPERIMENTS = ("tests/integration/chaos/", "tests/e2e/chaos/")
HEAVY_MARKS = ("docker", "qemu")
"""Such a test keeps two CPUs busy. Two of them would miss their deadlines if they ran at the same time."""
SHORT = ("tests/integration/cluster/", "tests/integration/raft/", "tests/integration/skerry/")
"""Folders of short system test files. They run last, so that no worker is idle while another ends a long file."""
SLOWEST_FILES = 15


def stage_of(item: pytest.Item) -> str:
    if not item.get_closest_marker("slow"):
        return "gate"
    if not item.nodeid.startswith(SYSTEM):
        return "simulation"
    if item.get_closest_marker("qemu"):
        return "vm"
    if item.get_closest_marker("docker"):
        return "compose"
    return "experiments" if item.nodeid.startswith(EXPERIMENTS) else "clusters"


def file_of(test: pytest.Item | pytest.TestReport) -> str:
    return test.nodeid.partition("::")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stage", choices=STAGES, help="run only the tests of the gate, or of one stage of .ci/full")


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    stage = config.getoption("stage")

    def is_selected(item: pytest.Item) -> bool:
        return stage in (None, stage_of(item)) and (SOAK or not item.get_closest_marker("soak"))

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
    if config.getoption("loadgroup", False):
        _group_files(items)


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
