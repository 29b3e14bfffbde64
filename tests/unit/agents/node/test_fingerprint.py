"""Capacity detection and resource usage totals."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from agents.errors import BadAgentConfig
from agents.node import fingerprint
from scheduler.model.types import Capacity


def machine(tmp_path: Path, **files: str) -> tuple[Path, Path]:
    """Directories that look like /proc and /sys; __ in a name stands for /."""
    (tmp_path / "proc/sys/kernel").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemTotal:       1000000 kB\nMemFree: 5 kB\n")
    (tmp_path / "proc/sys/kernel/pid_max").write_text("32768\n")
    for name, text in files.items():
        path = tmp_path / "sys/fs/cgroup" / name.replace("__", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return tmp_path / "proc", tmp_path / "sys"


def test_capacity_is_the_machine_minus_the_system_reserve(tmp_path):
    proc, sys = machine(tmp_path)
    got = fingerprint.capacity(storage_bytes=9, proc=proc, sys=sys)
    assert got == Capacity(len(os.sched_getaffinity(0)) * 1000, 1_024_000_000 * 19 // 20, 16384, 9)


def test_cgroup_v2_limits_cap_the_capacity(tmp_path):
    proc, sys = machine(tmp_path, **{"cpu.max": "50000 100000", "memory.max": "104857600", "pids.max": "100"})
    assert fingerprint.capacity(storage_bytes=9, proc=proc, sys=sys) == Capacity(500, 104857600 * 19 // 20, 50, 9)


def test_cgroup_v1_limits_cap_the_capacity(tmp_path):
    proc, sys = machine(
        tmp_path, **{
            "cpu/cpu.cfs_quota_us": "25000", "cpu/cpu.cfs_period_us": "100000",
            "memory/memory.limit_in_bytes": "104857600", "pids/pids.max": "max",
        },
    )  # fmt: skip
    assert fingerprint.capacity(storage_bytes=9, proc=proc, sys=sys) == Capacity(250, 104857600 * 19 // 20, 16384, 9)


@pytest.mark.parametrize("hierarchy", ["", "pids/"])
def test_pids_leave_a_reserve_below_the_limit_of_every_ancestor_cgroup(tmp_path, hierarchy):
    proc, sys = machine(tmp_path, **{f"{hierarchy}a/pids.max": "1000", f"{hierarchy}a/b/pids.max": "max"})
    assert [fingerprint.node_pids(configured, "/a/b", proc, sys) for configured in (0, 600, 5000)] == [500, 600, 750]
    (proc / "sys/kernel/threads-max").write_text("800\n")
    assert fingerprint.node_pids(0, "/a/b", proc, sys) == 400


def test_configuration_overrides_each_value_independently(tmp_path):
    proc, sys = machine(tmp_path)
    got = fingerprint.capacity(cpu_millicores=1500, pids=7, proc=proc, sys=sys)
    assert (got.cpu_millicores, got.memory_bytes, got.pids) == (1500, 1_024_000_000 * 19 // 20, 7)


def test_storage_capacity_is_ninety_percent_of_the_disk_in_whole_gib(tmp_path, monkeypatch):
    disk = SimpleNamespace(f_frsize=4096, f_blocks=100 << 18, f_bfree=60 << 18, f_bavail=50 << 18)
    monkeypatch.setattr(os, "statvfs", {tmp_path: disk}.__getitem__)
    assert fingerprint.capacity(directory=tmp_path, extended={"x.io/a": 2}).storage_bytes == 81 << 30
    disk.f_blocks = disk.f_bfree = disk.f_bavail = 100
    assert fingerprint.disk_bytes(tmp_path) == 409600 * 9 // 10


def test_a_negative_number_is_refused():
    with pytest.raises(BadAgentConfig, match="memory_bytes"):
        fingerprint.capacity(memory_bytes=-1)
