"""The sandboxer on pure cgroup v2, in a virtual machine because the host may not have it."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from agents.node import cpus
from scheduler.model.types import Limits
from tests.integration.qemu import machine
from tests.support.budget import SOAK
from tests.support.scheduler.scheduler_world import MIB, SchedulerWorld, job

BOOT_S_MAX = 500

pytestmark = [pytest.mark.slow, pytest.mark.qemu, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def booted() -> tuple[dict[str, Any] | None, str]:
    """Boot the machine once for all tests, and return the suite's summary and the console output."""
    missing = machine.missing_tools()
    assert not missing, f"apt-get install --no-install-recommends {' '.join(missing)}"
    return machine.boot(BOOT_S_MAX, images=SOAK)  # in CI, test_conformance.py runs that case on the host


def test_the_conformance_suite_passes_on_cgroup_v2(booted: tuple[dict[str, Any] | None, str]) -> None:
    summary, console = booted
    assert summary is not None, console[-4000:]
    assert summary["failed"] == [], console[-8000:]
    assert (summary["kind"], summary["ran"], summary["skipped"]) == ("v2", 16, 0 if SOAK else 1)


def test_in_a_container_on_cgroup_v2_an_agent_gets_limits_once_the_container_is_prepared(
    booted: tuple[dict[str, Any] | None, str],
) -> None:
    _, console = booted
    found = re.search(r"^CONTAINER (.*)$", console, re.MULTILINE)
    assert found is not None, console[-4000:]
    seen = json.loads(found[1])
    assert seen["before"].startswith("refused: "), seen
    assert seen["after"] == "0::/container 25000 100000 50331648 9", seen
    assert (seen["sleeper"], seen["said"]) == ("0::/container", ""), seen


def test_the_scheduler_picks_the_cpus_that_the_suite_pins_from_the_machines_topology(
    booted: tuple[dict[str, Any] | None, str], tmp_path: Path
) -> None:
    """The machine lacks the agent's dependencies, so its discovery runs on a copy of its sysfs."""
    found = re.search(r"^SYSFS (.*)$", booted[1], re.MULTILINE)
    assert found is not None, booted[1][-4000:]
    for name, text in json.loads(found[1]).items():
        path = tmp_path / name.removeprefix("/sys/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    world = SchedulerWorld()
    topology = cpus.discover(range(2), "", "single-numa-node", tmp_path)
    assert topology.cores == ((1, (1,)),)
    world.register("a1", cpus=topology)
    world.submit(job(cpu_millicores=1000, limits=Limits(1000, 64 * MIB, 0)))
    world.schedule()
    assert world.formatted("default/web.0").cpus == (1,)
