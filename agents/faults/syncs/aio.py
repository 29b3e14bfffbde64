"""Linux AIO (io_submit(2)): recognise a workload's asynchronous syncs, and notice a call that was withdrawn."""

from __future__ import annotations

import ctypes
import functools
import os
import platform
import select
import struct
from typing import Final

from agents.sandboxer.linux import seccomp

REQUESTS_MAX: Final = 1024
"""How many requests of one submission are examined."""
_REQUEST: Final = struct.Struct("=12xIH2xIQ32x")
"""The fields of `struct iocb` that matter: the RWF flags, the operation, the descriptor and the buffer."""
_EVENT: Final = struct.Struct("=16xq8x")
_POINTER: Final = struct.Struct("=Q")
_PWRITE, _FSYNC, _FDSYNC, _POLL, _PWRITEV = 1, 2, 3, 5, 8
_RWF_DSYNC_OR_SYNC: Final = 0x2 | 0x4
_libc = ctypes.CDLL(None, use_errno=True)


def find_sync(thread: int, count: int, address: int) -> str:
    """Say how the `count` requests that a thread is submitting may sync, or return "" for plain reads and writes."""
    if count > REQUESTS_MAX:
        return "submitted too many Linux AIO requests to inspect for syncs"
    try:
        with open(f"/proc/{thread}/mem", "rb", buffering=0) as memory:
            for (pointer,) in _POINTER.iter_unpack(os.pread(memory.fileno(), count * _POINTER.size, address)):
                flags, operation, _, _ = _REQUEST.unpack(os.pread(memory.fileno(), _REQUEST.size, pointer))
                if operation in (_FSYNC, _FDSYNC) or (operation in (_PWRITE, _PWRITEV) and flags & _RWF_DSYNC_OR_SYNC):
                    return "synced through Linux AIO"
    except PermissionError:
        return "submitted Linux AIO requests that its agent may not inspect for syncs"
    except (OSError, OverflowError, struct.error):
        pass  # the thread is gone, or the kernel will refuse the address too
    return ""


class ReadableLatch:
    """Remember that a descriptor was readable, however briefly. Creating one raises OSError.

    poll and epoll look at the descriptor again when the waiter runs. An AIO poll completes inside the wake-up.
    """

    def __init__(self, fd: int) -> None:
        self._events = 0
        self._context = ctypes.c_ulong()
        if _call("io_setup", 1, ctypes.addressof(self._context)) < 0:
            raise OSError(f"cannot set up Linux AIO: {os.strerror(ctypes.get_errno())}")
        self._request = ctypes.create_string_buffer(_REQUEST.pack(0, _POLL, fd, select.POLLIN))
        self._submit()

    def is_set(self) -> bool:
        """Return whether the descriptor has been readable since the last `reset`."""
        if not self._events:
            event, no_wait = ctypes.create_string_buffer(_EVENT.size), (ctypes.c_long * 2)()
            addresses = ctypes.addressof(event), ctypes.addressof(no_wait)
            if _call("io_getevents", self._context.value, 0, 1, *addresses) == 1:
                (self._events,) = _EVENT.unpack(event.raw)
        return bool(self._events & select.POLLIN)

    def reset(self) -> None:
        """Forget the past. If the descriptor is readable now, the latch is set again."""
        if self.is_set():
            self._submit()

    def close(self) -> None:
        """Free the kernel's context. Blocks for an RCU grace period."""
        _call("io_destroy", self._context.value)

    def _submit(self) -> None:
        pointer = ctypes.pointer(self._request)
        is_watching = _call("io_submit", self._context.value, 1, ctypes.addressof(pointer)) == 1
        self._events = 0 if is_watching else select.POLLIN


def _call(name: str, *arguments: int) -> int:
    return int(_libc.syscall(*map(ctypes.c_ulong, (_number(name), *arguments))))


@functools.cache
def _number(name: str) -> int:
    return seccomp.allowed_syscalls(platform.machine())[name]
