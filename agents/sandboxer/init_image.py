from __future__ import annotations

import contextlib
import os
import platform
import signal
import struct
from typing import Final, NoReturn

_INIT_BASE_ADDRESS: Final = 0x40_0000
_ELF_HEADER_BYTES: Final = 64 + 56
_ELF_MACHINE: Final = {"x86_64": 62, "aarch64": 183}
_INIT_CODE: Final = {
    # xor edi,edi; xor esi,esi; xor edx,edx; xor r10d,r10d; mov eax,271 (ppoll); syscall; jmp back
    "x86_64": bytes.fromhex("31ff 31f6 31d2 4531d2 b80f010000 0f05 ebee"),
    # mov x0..x3,#0; mov x8,#73 (ppoll); svc #0; b back
    "aarch64": bytes.fromhex("000080d2 010080d2 020080d2 030080d2 280980d2 010000d4 faffff17"),
}
_MFD_EXEC: Final = 0x10
EXECUTE_ONLY: Final = 0o111


def build_init_elf(machine: str) -> bytes | None:
    """Build the init binary for `machine`, or return None for an unsupported architecture.

    It is a one-page static ELF that calls ppoll in a loop. A forked Python process would instead keep a copy of the
    sandboxer's memory alive for every workload. Orphans are reaped automatically, because init ignores SIGCHLD and exec
    preserves that.
    """
    code = _INIT_CODE.get(machine)
    if code is None:
        return None
    size = _ELF_HEADER_BYTES + len(code)
    identity = b"\x7fELF" + bytes([2, 1, 1]) + bytes(9)
    entry = _INIT_BASE_ADDRESS + _ELF_HEADER_BYTES
    header = struct.pack("<HHIQQQIHHHHHH", 2, _ELF_MACHINE[machine], 1, entry, 64, 0, 0, 64, 56, 1, 0, 0, 0)
    readable_executable, page = 5, 0x1000
    segment = struct.pack(
        "<IIQQQQQQ", 1, readable_executable, 0, _INIT_BASE_ADDRESS, _INIT_BASE_ADDRESS, size, size, page
    )
    return identity + header + segment + code


def create_init_memfd() -> int:
    """Return a memfd that holds the init binary, or -1 if that is not possible.

    The file is execute-only, which makes init non-dumpable (execve(2), ptrace(2)). Init stays in the host's mount
    namespace, so a workload could otherwise reach the host's /proc/sys and cgroups through ``/proc/1/root``.
    """
    image = build_init_elf(platform.machine())
    if image is None:
        return -1
    for flags in (os.MFD_CLOEXEC | _MFD_EXEC, os.MFD_CLOEXEC):
        try:
            fd = os.memfd_create("skerry", flags)
        except OSError:
            continue
        os.write(fd, image)
        read_only = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
        os.fchmod(fd, EXECUTE_ONLY)
        os.close(fd)
        return read_only
    return -1


def exec_init(image: int, keep: int = -1) -> NoReturn:
    """Exec the init binary. If that fails, close every file descriptor except `keep` and sleep forever."""
    if image >= 0:
        with contextlib.suppress(OSError):
            os.execve(image, ["skerry-init"], {})  # noqa: S606 - our own code
    if keep >= 0:
        os.dup2(keep, 3)
    os.closerange(3 + (keep >= 0), os.sysconf("SC_OPEN_MAX"))
    while True:
        signal.pause()
