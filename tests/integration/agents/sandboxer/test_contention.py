"""Under CPU or memory contention, workloads are treated according to their requests."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from agents.sandboxer.cgroups import detect
from scheduler.model.types import Capacity
from testbed.cgroups import MEMORY_LIMIT, controller_root
from testbed.polling import eventually
from testbed.sandboxer.rig import CLUSTER, Rig, assignment

pytestmark = pytest.mark.root

MIB = 1 << 20
MACHINE_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
BUSY = ("taskset", "--cpu-list", str(min(os.sched_getaffinity(0))), "/bin/sh", "-c", "while :; do :; done")
"""All on one processor: over several, shares also depend on how the kernel balances them against other programs."""


async def test_contended_cpu_is_shared_in_proportion_to_requests(rig: Rig) -> None:
    for name, cpu in (("large", 1200), ("small", 300)):
        await rig.client.start(assignment(f"default/{name}.0", *BUSY, booked=Capacity(cpu, MIB, 9)))

    async def used() -> tuple[int, int]:
        workloads = (await rig.client.usage()).workloads
        return workloads["default/large.0"][0], workloads["default/small.0"][0]

    first = await used()
    large = small = 0
    async with asyncio.timeout(60):
        while large + small < 2e9:
            await asyncio.sleep(0.05)
            large, small = (now - then for now, then in zip(await used(), first, strict=True))
    assert 2.5 < large / small < 6, "four to one"


async def test_workload_above_its_memory_request_is_oom_killed_first(rig: Rig) -> None:
    """The other workload uses more memory, but stays within its request."""
    hold = "x = b'x' * (90 << 20); print('has it', flush=True); import time; time.sleep(99)"
    within = await rig.client.start(
        assignment("default/within.0", "python3", "-c", hold, memory=0, booked=Capacity(1, MACHINE_BYTES * 9 // 10, 9))
    )
    await eventually(lambda: Path(within.output, "stdout").read_text(), "it has its memory")
    tree = Path(controller_root("memory"), detect.tree_name(None, CLUSTER, rig.node))
    limit = tree / MEMORY_LIMIT
    assert MACHINE_BYTES * 9 // 10 < int(limit.read_text()) < MACHINE_BYTES, "something is left to the system"
    limit.write_text(str(160 * MIB))
    grow = "x = []\nwhile 1: x.append(bytearray(1 << 20))"
    await rig.client.start(assignment("default/above.0", "python3", "-c", grow, memory=0, booked=Capacity(1, MIB, 9)))
    record = await rig.event("exited", "default/above.0")
    assert record.exit is not None
    assert record.exit.reason == "oom"
    left = await rig.record("default/within.0")
    assert left is not None
    assert (left.state, left.oom_kills) == ("running", 0)


@pytest.mark.parametrize(("priority", "victim"), [(0, "small"), (10**9, "large")])
async def test_oom_killer_picks_by_usage_over_limit_and_priority(rig: Rig, priority: int, victim: str) -> None:
    """`small` uses about 80% of its limit and `large` 15%. By size alone, `large` would always die."""
    hold = "import sys, time; x = b'x' * (int(sys.argv[1]) << 20); print('has it', flush=True); time.sleep(99)"
    for name, used, limit in (("small", 40, 56), ("large", 70, 512)):
        wanted = assignment(f"default/{name}.0", "python3", "-c", hold, str(used), memory=limit * MIB)
        record = await rig.client.start(replace(wanted, priority=priority if name == "small" else 0))
        await eventually(Path(record.output, "stdout").read_text, "it has its memory")
    tree = Path(controller_root("memory"), detect.tree_name(None, CLUSTER, rig.node))
    (tree / MEMORY_LIMIT).write_text(str(160 * MIB))
    await rig.client.usage()
    # Without a limit or a request it is not ranked. The kernel scores it by its size alone, which stays below theirs.
    await rig.client.start(assignment("default/more.0", "python3", "-c", hold, "55", memory=0))
    record = await rig.event("exited", f"default/{victim}.0")
    assert record.exit is not None
    assert record.exit.reason == "oom"
    assert [record.allocation for record in await rig.client.list() if record.oom_kills] == [f"default/{victim}.0"]
