"""Add pidfds and memfds to a Python that was built without them.

Portable builds, such as conda-forge's, are compiled against old Linux headers. They lack these functions even where
the kernel has them. Importing `agents` adds them to the standard modules, so that callers need not know.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal

_libc = ctypes.CDLL(None, use_errno=True)
_SYS_PIDFD_SEND_SIGNAL, _SYS_PIDFD_OPEN = 424, 434
_MFD_CLOEXEC = 1


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def _syscall(*arguments: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, arguments)))


def _pidfd_open(pid: int, flags: int = 0) -> int:
    return _syscall(_SYS_PIDFD_OPEN, pid, flags)


def _pidfd_send_signal(pidfd: int, number: int) -> None:
    _syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _memfd_create(name: str, flags: int = _MFD_CLOEXEC) -> int:
    return _checked(_libc.memfd_create(os.fsencode(name), flags))


def add_missing_calls() -> None:
    """Define the functions and constants that this Python lacks, and leave the others as they are."""
    definitions: dict[object, dict[str, object]] = {
        os: {
            "pidfd_open": _pidfd_open,
            "P_PIDFD": 3,
            "memfd_create": _memfd_create,
            "MFD_CLOEXEC": _MFD_CLOEXEC,
            "MFD_ALLOW_SEALING": 2,
        },
        signal: {"pidfd_send_signal": _pidfd_send_signal},
        fcntl: {"F_ADD_SEALS": 1033, "F_SEAL_SEAL": 1, "F_SEAL_SHRINK": 2, "F_SEAL_GROW": 4, "F_SEAL_WRITE": 8},
    }
    for module, names in definitions.items():
        for name, value in names.items():
            vars(module).setdefault(name, value)
