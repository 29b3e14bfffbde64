from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from chaos.sim.processes import Process

FIRST_FD: Final = 3
Callback = Callable[[], None]


@dataclass(slots=True)
class Descriptor:
    """An open file descriptor: a pidfd, a pipe or an event."""

    process: Process | None = None
    buffer: bytearray = field(default_factory=bytearray)
    pending: bool = False
    """Whether it is readable: data has arrived, or the other end was closed."""
    eof: bool = False
    """The other end of the pipe was closed."""
    readable: Callback | None = None


class DescriptorTable:
    """The descriptor table of one process. `defer` schedules a callback in that process."""

    def __init__(self, defer: Callable[[Callback], None]) -> None:
        self._defer = defer
        self._open: dict[int, Descriptor] = {}
        self._next = FIRST_FD

    def add(self, descriptor: Descriptor) -> int:
        """Add a descriptor and return its number."""
        fd, self._next = self._next, self._next + 1
        self._open[fd] = descriptor
        return fd

    def get(self, fd: int) -> Descriptor:
        """Look up `fd`. Raises KeyError if it is closed."""
        return self._open[fd]

    def process(self, pidfd: int) -> Process:
        """Return the process that a pidfd refers to."""
        process = self._open[pidfd].process
        assert process is not None, "no pidfd"
        return process

    def close(self, fd: int) -> None:
        """Close a descriptor and drop its callback."""
        descriptor = self._open.pop(fd, None)
        if descriptor is not None:
            descriptor.readable = None

    def close_all(self) -> None:
        """Close every descriptor."""
        for fd in list(self._open):
            self.close(fd)

    def watch(self, fd: int, callback: Callback) -> None:
        """Invoke `callback` for as long as `fd` is readable."""
        descriptor = self._open[fd]
        descriptor.readable = callback
        if descriptor.pending:
            self._ready(fd, descriptor)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`."""
        if fd in self._open:
            self._open[fd].readable = None

    def mark_readable(self, fd: int, descriptor: Descriptor) -> None:
        """Mark a descriptor as readable."""
        descriptor.pending = True
        if self._open.get(fd) is descriptor and descriptor.readable is not None:
            self._ready(fd, descriptor)

    def feed(self, fd: int, data: bytes) -> None:
        """Append data for the process to read."""
        descriptor = self._open.get(fd)
        if descriptor is not None:
            descriptor.buffer += data
            self.mark_readable(fd, descriptor)

    def feed_eof(self, fd: int) -> None:
        """Signal that the other end of the pipe was closed."""
        descriptor = self._open.get(fd)
        if descriptor is not None:
            descriptor.eof = True
            self.mark_readable(fd, descriptor)

    def _ready(self, fd: int, descriptor: Descriptor) -> None:
        self._defer(lambda: self._call_back(fd, descriptor))

    def _call_back(self, fd: int, descriptor: Descriptor) -> None:
        if self._open.get(fd) is not descriptor or descriptor.readable is None or not descriptor.pending:
            return
        descriptor.readable()
        if self._open.get(fd) is descriptor and descriptor.readable is not None and descriptor.pending:
            self._ready(fd, descriptor)
