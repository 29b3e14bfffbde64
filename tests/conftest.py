"""Skip tests whose requirements are missing, and protect the machine and other tests from each test.

A test marked `root`, `netns`, `qemu`, `browser` or `docker` is skipped, with the reason, where that is unavailable.
With SKERRY_NO_SKIPS=1, as in CI, a skip is a failure. Only tests marked `external_data` may still skip, because
their input is not in the repository.

`tests.support.stages` selects the tests of a run.
"""

from __future__ import annotations

import gc
import logging
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings

from chaos.backends.netns.namespaces import check_requirements
from chaos.errors import NetnsUnavailable
from cluster.runtime.compat import patch_asyncio_timeout
from testbed.clusters.compose_cluster import why_no_docker
from tests.support.traces.emits import validating_tracers

NO_SKIPS = os.environ.get("SKERRY_NO_SKIPS") == "1"

pytest_plugins = ["pytester", "tests.support.interrupts", "tests.support.stages"]

patch_asyncio_timeout()

pytest.register_assert_rewrite(
    "tests.support.captures", "tests.support.clusters", "tests.support.sandboxer", "tests.support.scheduler"
)
"""These helpers assert on behalf of tests, so their failures should show the compared values too."""

settings.register_profile("skerry", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("skerry")
"""Hypothesis measures wall-clock time for both, so they would fail tests on a busy machine."""

os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
"""Without cached bytecode, every process that a test starts would take twice as long to start."""

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
"""Otherwise importing NumPy starts a thread for each CPU, which spins for longer than the import takes."""

gc.set_threshold(100_000)
"""At the default of 700, collections keep scanning the objects of a test that is still running."""

if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    # A shell starts background jobs with SIGINT ignored. Children would inherit that, and tests send them Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _why_no_root() -> str:
    if os.geteuid() != 0:
        return "needs root: it makes cgroups and namespaces"
    if not Path("/sys/fs/cgroup").is_dir() or not os.access("/sys/fs/cgroup", os.W_OK):
        return "needs a writable cgroup file system at /sys/fs/cgroup"
    return ""


def _why_no_qemu() -> str:
    missing = [name for name in ("qemu-system-x86_64", "busybox", "cpio") if shutil.which(name) is None]
    return f"needs {', '.join(missing)} to boot a machine with cgroup v2" if missing else ""


def _why_no_browser() -> str:
    return "" if any(map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))) else "needs Chromium"


def _why_no_netns() -> str:
    try:
        check_requirements()
    except NetnsUnavailable as error:
        return error.message
    return ""


NEEDS = {
    "root": _why_no_root,
    "netns": _why_no_netns,
    "qemu": _why_no_qemu,
    "browser": _why_no_browser,
    "docker": why_no_docker,
}


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo a test's logging setup, which would make later tests write to its closed output."""
    config, root = structlog.get_config(), logging.getLogger()
    before = list(root.handlers)
    yield
    structlog.configure(**config)
    for handler in list(root.handlers):
        if type(handler) is logging.StreamHandler and handler not in before:
            root.removeHandler(handler)


@pytest.fixture(autouse=True)
def trace_mismatches() -> Iterator[list[str]]:
    """Fail a test in which a tracer emits an event that differs from its declaration. Yield the differences."""
    with validating_tracers() as mismatches:
        yield mismatches
    assert not mismatches, "\n".join(dict.fromkeys(mismatches))


@pytest.fixture(autouse=True, scope="session")
def _protect_host_firewall(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep agents from opening this machine's own FORWARD chain. In a network namespace of a test, they may."""
    directory, machine = tmp_path_factory.mktemp("iptables"), os.readlink("/proc/self/ns/net")
    for name in ("iptables-nft", "iptables-legacy"):
        if real := shutil.which(name):
            refuse = f'[ "$2" = -A ] && [ "$(readlink /proc/self/ns/net)" = "{machine}" ] && exit 1'
            (directory / name).write_text(f'#!/bin/sh\n{refuse}\nexec {real} "$@"\n')
            (directory / name).chmod(0o755)
    os.environ["PATH"] = f"{directory}:{os.environ['PATH']}"


@pytest.fixture(autouse=True, scope="session")
def _protect_host_cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the tests' images out of the cache that this machine's development clusters share."""
    directory = tmp_path_factory.mktemp("cache")
    os.environ["XDG_CACHE_HOME"] = str(directory)
    yield
    shutil.rmtree(directory, ignore_errors=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="update the expected output of the Raft transcripts")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the modules and the collected tests out of garbage collections, both now and in the tests that ask."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.collect()
        gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark, why_not in NEEDS.items():
        if item.get_closest_marker(mark) and (why := why_not()):
            pytest.skip(why)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]):
    report = yield
    if NO_SKIPS and report.skipped and not hasattr(report, "wasxfail") and not item.get_closest_marker("external_data"):
        report.outcome = "failed"
        report.longrepr = f"{item.nodeid} was skipped, which SKERRY_NO_SKIPS=1 forbids: {call.excinfo}"
    return report
