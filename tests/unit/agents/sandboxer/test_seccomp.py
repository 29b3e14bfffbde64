"""Run the seccomp filter in a small BPF interpreter and compare it with the allowlist."""

from __future__ import annotations

import errno
import os
import struct

import pytest

from agents.sandboxer.linux import seccomp, sync_filter

ARCH = {"x86_64": 0xC000_003E, "aarch64": 0xC000_00B7}
ALLOW, KILL, ERRNO = 0x7FFF_0000, 0x8000_0000, 0x0005_0000
MACHINES = pytest.mark.parametrize("machine", seccomp.MACHINES)


def verdict(machine: str, number: int, *arguments: int, arch: int | None = None, code: bytes | None = None) -> int:
    """Return the filter's verdict for this system call."""
    code = code or seccomp.assemble(machine)
    assert code is not None
    program = list(struct.iter_unpack("<HBBI", code))
    padded = (*arguments, *[0] * (6 - len(arguments)))
    data = struct.pack("<IIQ6Q", number, ARCH[machine] if arch is None else arch, 0, *padded)
    at, accumulator = 0, 0
    while True:
        operation, when_true, when_false, operand = program[at]
        at += 1
        if operation == 0x06:
            return int(operand)
        if operation == 0x20:
            (accumulator,) = struct.unpack_from("<I", data, operand)
        elif operation == 0x05:
            at += operand
        else:
            holds = {
                0x15: accumulator == operand,
                0x25: accumulator > operand,
                0x35: accumulator >= operand,
                0x45: bool(accumulator & operand),
            }[operation]
            at += when_true if holds else when_false


@MACHINES
def test_exactly_the_listed_numbers_are_allowed(machine: str) -> None:
    listed = set(seccomp.allowed_syscalls(machine).values())
    checked = set(seccomp.syscall_numbers(seccomp.ARGUMENT_CHECKED, machine).values())
    absent = set(seccomp.syscall_numbers(seccomp.UNIMPLEMENTED, machine).values())
    assert not listed & (checked | absent)
    for number in set(range(seccomp.NEWEST_SYSCALL + 1)) - checked - absent:
        assert verdict(machine, number) == (ALLOW if number in listed else ERRNO | errno.EPERM), number


@MACHINES
def test_newer_and_uninspectable_syscalls_return_enosys(machine: str) -> None:
    for number in (
        seccomp.NEWEST_SYSCALL + 1,
        600,
        0x3FFF_FFFF,
        *seccomp.syscall_numbers(seccomp.UNIMPLEMENTED, machine).values(),
    ):
        assert verdict(machine, number) == ERRNO | errno.ENOSYS


@MACHINES
def test_foreign_architecture_is_killed(machine: str) -> None:
    for arch in (0x4000_0003, 0x4000_0028, *(ARCH[other] for other in ARCH if other != machine)):
        assert verdict(machine, 0, arch=arch) == KILL


@pytest.mark.parametrize(
    ("machine", "always", "openat"), [("x86_64", {74, 75, 162, 306, 209}, 257), ("aarch64", {2, 81, 82, 83, 267}, 56)]
)
def test_sync_filter_notifies_only_of_syncs(machine: str, always: set[int], openat: int) -> None:
    code, notify = seccomp.assemble_notifying(machine, sync_filter.CALLS), 0x7FC0_0000
    for number in range(seccomp.NEWEST_SYSCALL + 1):
        assert verdict(machine, number, code=code) == (notify if number in always else ALLOW), number
    assert verdict(machine, openat, 0, 0, os.O_SYNC, code=code) == notify


def test_x32_syscalls_return_enosys() -> None:
    assert verdict("x86_64", 0x4000_0000 | 1) == ERRNO | errno.ENOSYS


@MACHINES
def test_clone_makes_processes_and_threads_but_no_namespaces(machine: str) -> None:
    clone = seccomp.ARGUMENT_CHECKED["clone"][seccomp.MACHINES.index(machine)]
    assert verdict(machine, clone, 17) == ALLOW
    assert verdict(machine, clone, 0x3D0F00) == ALLOW, "a thread, as libc makes it"
    for flag in (0x0002_0000, 0x0200_0000, 0x0400_0000, 0x0800_0000, 0x1000_0000, 0x2000_0000, 0x4000_0000):
        assert verdict(machine, clone, flag | 17) == ERRNO | errno.EPERM


@MACHINES
def test_socket_families_are_limited_and_terminal_injection_is_denied(machine: str) -> None:
    column = seccomp.MACHINES.index(machine)
    allowed = [
        family for family in range(50) if verdict(machine, seccomp.ARGUMENT_CHECKED["socket"][column], family) == ALLOW
    ]
    assert allowed == list(seccomp.SOCKET_FAMILIES)
    ioctl = seccomp.ARGUMENT_CHECKED["ioctl"][column]
    assert verdict(machine, ioctl, 0, 0x5401) == ALLOW
    for request in seccomp.TERMINAL_INJECTION:
        assert verdict(machine, ioctl, 0, request) == ERRNO | errno.EPERM


def test_allowlist_is_short_and_has_no_dangerous_syscalls() -> None:
    names = set(seccomp.allowed_syscalls("x86_64")) | set(seccomp.ARGUMENT_CHECKED)
    assert len(names) < 300
    assert set(seccomp.allowed_syscalls("aarch64")) <= set(seccomp.allowed_syscalls("x86_64"))
    beyond = "ptrace mount umount2 pivot_root setns unshare keyctl add_key bpf perf_event_open init_module reboot"
    beyond += " swapon process_vm_readv kexec_load userfaultfd open_by_handle_at iopl sethostname settimeofday"
    assert not names & set(beyond.split())


def test_unknown_architecture_has_no_filter() -> None:
    assert seccomp.assemble("riscv64") is None
