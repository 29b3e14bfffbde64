"""The seccomp filter for workloads: a system call allowlist, and its compilation to BPF.

The allowlist covers what shells, language runtimes and servers need. It omits ptrace, mounts, namespaces, keyrings,
BPF, perf events, kernel modules, setting clocks, swap, reboot, io_uring, userfaultfd, file handles, quotas and port
I/O. The numbers come from the kernel's ``syscall_64.tbl`` and ``asm-generic/unistd.h``.

The filter kills a process that uses another architecture's ABI, where the numbers differ. It then binary-searches the
allowed ranges, at about a dozen instructions per call. Denied calls return EPERM; calls newer than the list, ENOSYS.
"""

from __future__ import annotations

import ctypes
import errno
import platform
import struct
from collections.abc import Sequence
from typing import Final

from agents.sandboxer import linux, syscalls

_AUDIT_ARCH: Final = {"x86_64": 0xC000_003E, "aarch64": 0xC000_00B7}
_X32_BIT: Final = 0x4000_0000
_RET_KILL: Final = 0x8000_0000
_RET_ALLOW: Final = 0x7FFF_0000
_RET_ERRNO: Final = 0x0005_0000
_LOAD, _JUMP, _EQUAL, _ABOVE, _AT_LEAST, _ANY_BIT, _RETURN = 0x20, 0x05, 0x15, 0x25, 0x35, 0x45, 0x06
_AT_NUMBER, _AT_ARCH, _AT_ARGUMENTS = 0, 4, 16
NAMESPACE_FLAGS: Final = 0x7E02_0000
"""All CLONE_NEW* flags of ``clone``."""
SOCKET_FAMILIES: Final = (1, 2, 10, 16)
"""Unix, IPv4, IPv6, netlink (read by libc to list addresses)."""
TERMINAL_INJECTION: Final = (0x5412, 0x541C)
"""TIOCSTI and TIOCLINUX, which can inject input into another process's terminal."""
_OPTION_FILTER: Final = 22
_MODE_FILTER: Final = 2

Instruction = tuple[int, int, int, int]
"""(code, jump if true, jump if false, operand)"""


class _Program(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_void_p))


class Filter:
    """A compiled BPF filter that any child process can install."""

    def __init__(self, code: bytes) -> None:
        self._buffer = ctypes.create_string_buffer(code, len(code))
        self._program = _Program(len(code) // 8, ctypes.addressof(self._buffer))

    def install(self) -> None:
        """Set no_new_privs and install the filter in this process. Raises OSError."""
        linux.prctl(linux.PR_SET_NO_NEW_PRIVS, 1)
        linux.prctl(_OPTION_FILTER, _MODE_FILTER, ctypes.addressof(self._program))


def assemble(machine: str) -> bytes | None:
    """Compile the filter for `machine`, or return None for an unsupported architecture."""
    if machine not in _AUDIT_ARCH:
        return None
    program = [_load(_AT_ARCH), (_EQUAL, 1, 0, _AUDIT_ARCH[machine]), _return(_RET_KILL), _load(_AT_NUMBER)]
    if machine == "x86_64":
        program += [(_AT_LEAST, 0, 1, _X32_BIT), _deny(errno.ENOSYS)]
    checked = syscalls.syscall_numbers(syscalls.ARGUMENT_CHECKED, machine)
    for name, check in (("clone", _check_clone()), ("socket", _check_socket()), ("ioctl", _check_ioctl())):
        program += [(_EQUAL, 0, len(check), checked[name]), *check]
    for number in sorted(syscalls.syscall_numbers(syscalls.UNIMPLEMENTED, machine).values()):
        program += [(_EQUAL, 0, 1, number), _deny(errno.ENOSYS)]
    program += [(_ABOVE, 0, 1, syscalls.NEWEST_SYSCALL), _deny(errno.ENOSYS)]
    program += _search(_ranges(sorted(syscalls.allowed_syscalls(machine).values())))
    return b"".join(struct.pack("<HBBI", *instruction) for instruction in program)


def native_filter() -> Filter | None:
    """Return the filter for this machine's architecture, or None."""
    code = assemble(platform.machine())
    return None if code is None else Filter(code)


def probe() -> str:
    """Try installing the filter in a child process. Return an error message, or "" on success."""
    code = native_filter()
    if code is None:
        return f"no table of system calls for {platform.machine()}"
    return linux.try_in_child(code.install)


def _ranges(numbers: Sequence[int]) -> list[tuple[int, int]]:
    """Collapse sorted numbers into inclusive (first, last) ranges."""
    ranges: list[tuple[int, int]] = []
    for number in numbers:
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1] = (ranges[-1][0], number)
        else:
            ranges.append((number, number))
    return ranges


def _search(ranges: list[tuple[int, int]]) -> list[Instruction]:
    """Emit a binary search that allows the numbers in `ranges` and denies the rest."""
    if len(ranges) == 1:
        first, last = ranges[0]
        return [(_AT_LEAST, 0, 1, first), (_ABOVE, 0, 1, last), _deny(errno.EPERM), _return(_RET_ALLOW)]
    middle = len(ranges) // 2
    below, above = _search(ranges[:middle]), _search(ranges[middle:])
    return [(_AT_LEAST, 0, 1, ranges[middle][0]), (_JUMP, 0, 0, len(below)), *below, *above]


def _check_clone() -> list[Instruction]:
    return [_argument(0), (_ANY_BIT, 0, 1, NAMESPACE_FLAGS), _deny(errno.EPERM), _return(_RET_ALLOW)]


def _check_socket() -> list[Instruction]:
    count = len(SOCKET_FAMILIES)
    tests = [(_EQUAL, count - index, 0, family) for index, family in enumerate(SOCKET_FAMILIES)]
    return [_argument(0), *tests, _deny(errno.EAFNOSUPPORT), _return(_RET_ALLOW)]


def _check_ioctl() -> list[Instruction]:
    count = len(TERMINAL_INJECTION)
    tests = [(_EQUAL, count - index, 0, request) for index, request in enumerate(TERMINAL_INJECTION)]
    return [_argument(1), *tests, _return(_RET_ALLOW), _deny(errno.EPERM)]


def _argument(index: int) -> Instruction:
    """Load the low 32 bits of an argument. The kernel ignores the high bits of the arguments checked here."""
    return _load(_AT_ARGUMENTS + 8 * index)


def _load(offset: int) -> Instruction:
    return (_LOAD, 0, 0, offset)


def _return(value: int) -> Instruction:
    return (_RETURN, 0, 0, value)


def _deny(number: int) -> Instruction:
    return _return(_RET_ERRNO | number)
