"""Pidfds and memfds, for every build of Python.

Portable builds, such as conda-forge's, are compiled against old Linux headers. Their `os`, `signal` and `fcntl` modules
lack these functions and constants even where the kernel has them, so this module calls the C library itself.
The sandboxer imports it, so it may use only the standard library.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

P_PIDFD: Final = 3
MFD_CLOEXEC: Final = 1
MFD_ALLOW_SEALING: Final = 2
F_ADD_SEALS: Final = 1033
F_SEAL_SEAL: Final = 1
F_SEAL_SHRINK: Final = 2
F_SEAL_GROW: Final = 4
F_SEAL_WRITE: Final = 8

_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process. See pidfd_open(2). Raises OSError."""
    return _syscall(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of a pidfd. See pidfd_send_signal(2). Raises OSError."""
    _syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Return the descriptor of a new file in memory. See memfd_create(2). Raises OSError."""
    return _checked(_libc.memfd_create(os.fsencode(name), flags))


def _syscall(*arguments: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
