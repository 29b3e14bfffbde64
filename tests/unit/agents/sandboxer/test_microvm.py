"""How the microvm driver finds its parts and sizes a guest. Nothing boots here."""

from __future__ import annotations

import lzma
import platform
import struct
from pathlib import Path
from typing import Any, cast

import pytest

from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.drivers.microvm import driver, guest, precopy
from agents.sandboxer.drivers.probing import Host, Unavailable
from scheduler.model.containers.drivers import microvm_overhead_bytes

TOOLS = ("qemu-system-x86_64", "mksquashfs", "busybox")


def elf(segment_type: int) -> bytes:
    return struct.pack("<32xQ14xHH6xI", 64, 56, 1, segment_type)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    (tmp_path / "boot").mkdir()
    for name in (*TOOLS, "kvm", "boot/vmlinuz-6"):
        (tmp_path / name).write_bytes(elf(1))
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr(driver, "KVM_DEVICE", str(tmp_path / "kvm"))
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    programs, unused = {name: str(tmp_path / name) for name in TOOLS}, cast(Any, None)
    return Host(unused, 0, str(tmp_path), "", programs, unused, {"microvm_kernel": f"{tmp_path}/boot/vmlinuz-6"})


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        ("qemu-system-x86_64", "install the package qemu-system-x86"),
        ("mksquashfs", "install the package squashfs-tools"),
        ("busybox", "install the package busybox-static"),
        ("boot/vmlinuz-6", "correct agent.microvm_kernel"),
    ],
)
def test_missing_part_is_named_with_its_remedy(host: Host, file: str, advice: str) -> None:
    Path(host.data_dir, file).unlink()
    with pytest.raises(Unavailable, match=f"{advice}$"):
        driver.create(host)


def test_dynamically_linked_busybox_is_refused(host: Host) -> None:
    Path(host.data_dir, "busybox").write_bytes(elf(3))
    with pytest.raises(Unavailable, match=r"install the package busybox-static$"):
        driver.create(host)


def test_failure_of_kvm_is_remembered_until_the_kernel_changes(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    assert driver.create(host).accelerator == "kvm"
    driver.smoke_failed(host)
    assert driver.create(host).accelerator == "tcg"
    monkeypatch.setattr(platform, "release", lambda: "newer")
    driver.smoke_failed(host)  # under emulation, which says nothing about KVM
    assert driver.create(host).accelerator == "kvm"


def test_modules_follow_their_dependencies(tmp_path: Path) -> None:
    tree = tmp_path / "usr/lib/modules/6.1-a"
    tree.mkdir(parents=True)
    (tree / "modules.order").write_text("virtio_net.ko\nnet-failover.ko\nunused.ko\n")
    (tree / "virtio_net.ko.xz").write_bytes(lzma.compress(b"\0depends=built_in,net-failover\0"))
    kernel = f"{tmp_path}/boot/vmlinuz-6.1-a"
    with pytest.raises(OSError, match=r"net-failover\.ko is missing"):
        guest.find_modules(kernel)
    (tree / "net-failover.ko").write_bytes(b"\0depends=\0")
    assert [Path(path).name for path in guest.find_modules(kernel)] == ["net-failover.ko", "virtio_net.ko.xz"]


@pytest.mark.parametrize("limit_mib", [1, 64, 4096])
def test_guest_reaches_its_limit_before_its_cgroup_on_the_node(host: Host, limit_mib: int) -> None:
    limits = Limits(500, limit_mib << 20, 4)
    outer = driver.create(host).cgroup_limits(limits)
    assert limits.memory_bytes < driver.guest_memory_mib(limits) << 20 < outer.memory_bytes
    assert outer.cpu_millicores == limits.cpu_millicores


@pytest.mark.parametrize("limit_mib", [0, 64, 4096])
def test_scheduler_reserves_the_overhead_that_the_node_allows(host: Host, limit_mib: int) -> None:
    outer = driver.create(host).cgroup_limits(Limits(500, limit_mib << 20, 4))
    workload_mib = limit_mib or driver.UNLIMITED_MEMORY_MIB
    assert outer.memory_bytes - (workload_mib << 20) == microvm_overhead_bytes(limit_mib << 20)


def test_allowed_pause_grows_until_any_migration_ends() -> None:
    assert [precopy.downtime_limit_ms(passes) for passes in (0, 5, 6, 8, 10**9)] == [20, 20, 40, 160, 2_000_000]
