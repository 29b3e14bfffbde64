"""The disk-pressure taint, and garbage collection of exited attempts' files."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from agents.node.disk_space import is_full
from agents.storage.disk_pressure import DISK_PRESSURE_TAINT, TAINT_HOLD_S, DiskCollector, DiskPressure
from scheduler.api.endpoints.status import survey_nodes
from tests.support.scheduler.scheduler_world import SchedulerWorld

MIB = 1 << 20


@pytest.mark.parametrize(
    ("size", "free", "names", "full"),
    [
        (100 << 30, 127 * MIB, 9, True),
        (100 << 30, 129 * MIB, 9, False),
        (100 << 30, 50 << 30, 0, True),
        (20 * MIB, 2 * MIB, 9, False),
        (20 * MIB, MIB - 1, 9, True),
    ],
)
def test_disk_is_full_without_free_space_or_inodes(monkeypatch, tmp_path, size, free, names, full):
    disk = SimpleNamespace(f_frsize=1, f_blocks=size, f_bavail=free, f_files=10, f_favail=names)
    monkeypatch.setattr(os, "statvfs", {tmp_path: disk}.__getitem__)
    assert is_full(tmp_path) is full


def test_file_system_without_inode_counts_is_not_full(monkeypatch, tmp_path):
    disk = SimpleNamespace(f_frsize=4096, f_blocks=1 << 20, f_bavail=1 << 19, f_files=0, f_favail=0)
    monkeypatch.setattr(os, "statvfs", {tmp_path: disk}.__getitem__)
    assert not is_full(tmp_path)


def test_missing_directory_counts_as_full(tmp_path):
    assert is_full(tmp_path / "gone")


def test_the_taint_stays_for_a_while_after_the_last_shortage():
    full = False
    pressure = DiskPressure(lambda: full)
    assert pressure.taints(5.0) == ()
    full = True
    assert pressure.taints(6.0) == pressure.taints(7.0) == (DISK_PRESSURE_TAINT,)
    full = False
    assert pressure.taints(7.0 + TAINT_HOLD_S - 0.1) == (DISK_PRESSURE_TAINT,)
    assert pressure.taints(7.0 + TAINT_HOLD_S) == ()


async def test_status_reports_disk_pressure():
    world = SchedulerWorld("a1")
    nodes = world.state.store.nodes
    nodes.put(0, replace(nodes.entries[0], taints=(DISK_PRESSURE_TAINT,)))
    _, (problem,) = await survey_nodes(world.state, ["a1"], {})
    assert "disk pressure" in problem


@pytest.mark.parametrize(
    ("other_bytes", "other_inodes", "requested", "scratch_left", "logs_left"),
    [
        (0, 0, 0, [8, 9, 10], [8, 9, 10]),
        (0, 0, 40, [8, 10], [8, 9, 10]),
        (30, 0, 0, [8, 10], [8, 9, 10]),
        (0, 80, 0, [8, 10], [8, 9, 10]),
        (73, 0, 0, [8], [8, 10]),
        (79, 0, 0, [8], [8]),
    ],
)
async def test_collector_deletes_oldest_scratch_first_and_logs_last(
    monkeypatch, tmp_path, other_bytes, other_inodes, requested, scratch_left, logs_left
):
    attempts = {epoch: tmp_path / "allocations" / f"default_j.0@{epoch}" for epoch in (8, 9, 10)}
    for path in attempts.values():
        (path / "work/tmp").mkdir(parents=True)
        (path / "work/tmp/data").touch()
        (path / "work/link").symlink_to(attempts[8])
        (path / "stdout").touch()

    def left(file):
        return [epoch for epoch, path in attempts.items() if (path / file).exists()]

    def statvfs(_):
        scratch, logs = len(left("work/tmp/data")), len(left("stdout"))
        free, inodes = 100 - other_bytes - 20 * scratch - logs, 100 - other_inodes - scratch - logs
        return SimpleNamespace(f_frsize=1, f_blocks=100, f_bavail=max(0, free), f_files=100, f_favail=inodes)

    monkeypatch.setattr(os, "statvfs", statvfs)
    await DiskCollector(tmp_path).collect(lambda: {("default/j.0", 8): requested})
    assert (left("work/tmp/data"), left("stdout")) == (scratch_left, logs_left)
