"""Read forks, exits and crash signals from the kernel's ring buffers. See perf_event_open(2).

Only a parent learns how a process ended, and polling would miss a worker that lives for one request. The netlink
process connector is simpler than this, but does not work in a network or PID namespace, such as a Compose agent's.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import re
import signal
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Literal

from msgspec import Struct

from agents.sandboxer.cgroups.kernel import parse_cpu_list
from agents.sandboxer.linux import syscalls

CRASH_SIGNALS: Final = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)
RING_BYTES: Final = 256 << 10
"""The size of each CPU's ring buffer. A fork or an exit takes 32 bytes."""

_ONLINE_CPUS: Final = Path("/sys/devices/system/cpu/online")
_ATTRIBUTES: Final = struct.Struct("=IIQQQ8xQ44xi")
"""Of ``perf_event_attr``: type, size, config, sample_period, sample_type, the flags and clockid."""
_TYPE_TRACEPOINT: Final = 2
_SAMPLE_TID_TIME_RAW: Final = 1 << 1 | 1 << 2 | 1 << 10
_DISABLED, _TASK, _USE_CLOCKID = 1 << 0, 1 << 13, 1 << 25
_IOC_ENABLE, _IOC_SET_OUTPUT, _IOC_SET_FILTER = 0x2400, 0x2405, 0x40082406
_RECORD_EXIT, _RECORD_FORK, _RECORD_SAMPLE = 4, 7, 9
_HEAD_WORD, _TAIL_WORD = 128, 129
"""Where ``data_head`` and ``data_tail`` are in the first page, in 64-bit words."""
_RECORD_BYTES_MAX: Final = 256
_HEADER: Final = struct.Struct("=I2xH")
_TASK_RECORD: Final = struct.Struct("=8xII8xQ")
_SAMPLE_RECORD: Final = struct.Struct("=8xI4xQ4x")


class ProcessEvent(Struct, frozen=True):
    """The process `pid` gained or lost a thread, sent a crash signal, or died of one.

    Attributes:
        at_ns: On the monotonic clock.
        parent: The process that forked. For a further thread, it equals `pid`.
        receiver: The thread that got the signal. Unlike the other IDs, it is that of the machine's first PID namespace.
    """

    kind: Literal["fork", "exit", "sent", "died"]
    at_ns: int
    pid: int
    parent: int = 0
    signal: int = 0
    receiver: int = 0


class _Tracepoint:
    """A tracepoint of signals. Its ID and the layout of its records differ between kernels."""

    def __init__(self, tracefs: int, name: str, condition: str) -> None:
        directory = Path(f"/proc/self/fd/{tracefs}/events/signal/{name}")
        self.id = int((directory / "id").read_text(encoding="ascii"))
        fields = re.findall(r"(\w+);\s+offset:(\d+)", (directory / "format").read_text(encoding="ascii"))
        self._offsets = {field: int(offset) for field, offset in fields}
        signals = " || ".join(f"sig == {number:d}" for number in CRASH_SIGNALS)
        self._filter = f"({signals}) && {condition}".encode()

    def open(self, cpu: int, flags: int, stack: ExitStack) -> int:
        flags |= _DISABLED | _USE_CLOCKID
        attributes = _ATTRIBUTES.pack(
            _TYPE_TRACEPOINT, _ATTRIBUTES.size, self.id, 1, _SAMPLE_TID_TIME_RAW, flags, time.CLOCK_MONOTONIC
        )
        fd = syscalls.perf_event_open(attributes, cpu)
        stack.callback(os.close, fd)
        fcntl.ioctl(fd, _IOC_SET_FILTER, self._filter + b"\0")
        return fd

    def field(self, raw: bytes, name: str) -> int:
        return int(struct.unpack_from("=i", raw, self._offsets[name])[0])


class ProcessEvents:
    """The events of all processes, from now on. Creating and closing it can block. Raises OSError without root.

    Attributes:
        has_overflowed: Whether the kernel may have dropped events.
    """

    def __init__(self) -> None:
        self.has_overflowed = False
        self._rings: list[mmap.mmap] = []
        self._postponed: list[ProcessEvent] = []
        with ExitStack() as stack:
            tracefs = syscalls.mount_detached("tracefs")
            stack.callback(os.close, tracefs)
            # A signal with a handler is no crash: a JVM handles SIGSEGV all the time. Code 0 means kill(2).
            self._died = _Tracepoint(tracefs, "signal_deliver", "sa_handler == 0")
            self._sent = _Tracepoint(tracefs, "signal_generate", "code == 0")
            for cpu in parse_cpu_list(_ONLINE_CPUS.read_text(encoding="ascii")):
                died, sent = self._died.open(cpu, _TASK, stack), self._sent.open(cpu, 0, stack)
                self._rings.append(stack.enter_context(mmap.mmap(died, mmap.PAGESIZE + RING_BYTES)))
                fcntl.ioctl(sent, _IOC_SET_OUTPUT, died)
                fcntl.ioctl(sent, _IOC_ENABLE)
                fcntl.ioctl(died, _IOC_ENABLE)
            self._resources = stack.pop_all()

    def close(self) -> None:
        """Stop recording."""
        self._resources.close()

    def read(self) -> list[ProcessEvent]:
        """Return the new events, in order."""
        # The cause of a later event may be in a ring that has just been read, so it waits for the next call.
        until_ns = time.monotonic_ns()
        events = self._postponed + [event for ring in self._rings for event in self._parse(self._drain(ring))]
        self._postponed = [event for event in events if event.at_ns > until_ns]
        return sorted((event for event in events if event.at_ns <= until_ns), key=lambda event: event.at_ns)

    def _drain(self, ring: mmap.mmap) -> bytes:
        with memoryview(ring).cast("Q") as words:
            head, tail = words[_HEAD_WORD], words[_TAIL_WORD]
            start = mmap.PAGESIZE + tail % RING_BYTES
            data = ring[start : start + head - tail]
            data += ring[mmap.PAGESIZE : mmap.PAGESIZE + head - tail - len(data)]
            words[_TAIL_WORD] = head
            self.has_overflowed |= words[_HEAD_WORD] - tail > RING_BYTES - _RECORD_BYTES_MAX
        return data

    def _parse(self, data: bytes) -> Iterator[ProcessEvent]:
        offset = 0
        while offset < len(data):
            kind, size = _HEADER.unpack_from(data, offset)
            assert size, "a record includes its header"
            if kind in (_RECORD_FORK, _RECORD_EXIT):
                pid, parent, at_ns = _TASK_RECORD.unpack_from(data, offset)
                yield ProcessEvent("fork" if kind == _RECORD_FORK else "exit", at_ns, pid, parent)
            elif kind == _RECORD_SAMPLE:
                yield self._parse_signal(data[offset : offset + size])
            offset += size

    def _parse_signal(self, record: bytes) -> ProcessEvent:
        pid, at_ns = _SAMPLE_RECORD.unpack_from(record)
        raw = record[_SAMPLE_RECORD.size :]
        sent, died = self._sent, self._died
        if struct.unpack_from("=H", raw)[0] == sent.id:
            return ProcessEvent("sent", at_ns, pid, signal=sent.field(raw, "sig"), receiver=sent.field(raw, "pid"))
        return ProcessEvent("died", at_ns, pid, signal=died.field(raw, "sig"), receiver=died.field(raw, "common_pid"))
