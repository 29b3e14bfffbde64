"""The file through which a supervisor imposes clock and disk faults on a replica, or on an agent and its sandboxer.

All of them map the file. So an agent and its sandboxer change their clock at the same instant, and a process that
starts during a fault has it from its first reading. Each process writes back what it has met, as proof.

Only the supervisors of `skerry dev` and of the Compose containers create such a file. "True" times are nanoseconds on
the kernel's CLOCK_BOOTTIME. The sandboxer imports this module, so it may use only the standard library.
"""

from __future__ import annotations

import mmap
import os
import struct
import time
import zlib
from typing import Final, Generic, NamedTuple, TypeVar

FILE_VARIABLE: Final = "SUPERVISOR_FAULT_FILE"
PROCESSES: Final = ("replica", "agent", "sandboxer")
MILLION: Final = 1_000_000
REPORT_INTERVAL_NS: Final = 5_000_000
_FILE_BYTES: Final = 4096
_SLOT_BYTES: Final = 256


def true_ns() -> int:
    """Return the kernel's CLOCK_BOOTTIME, which no fault changes."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Imposed(NamedTuple):
    """The combined faults of one machine.

    Attributes:
        since_ns: The true time from which they apply.
        until_ns: When they end unless the supervisor extends them. A sandboxer outlives a killed supervisor.
        skew_ns: What the monotonic clock had gained by `since_ns`. No heal undoes it: leases are dated on that clock.
        wall_error_ns: How far the wall clock was ahead at `since_ns`.
        drift_ppm: How much faster both clocks run.
        failures: Writes and syncs fail until `DiskReport.failed` has reached this number.
    """

    since_ns: int = 0
    until_ns: int = 0
    skew_ns: int = 0
    wall_error_ns: int = 0
    drift_ppm: int = 0
    sync_latency_ms: int = 0
    disk_hung: int = False
    disk_full: int = False
    failures: int = 0

    def drifted_ns(self, at_ns: int) -> int:
        """Return what both clocks have gained between `since_ns` and a true time."""
        return (min(at_ns, self.until_ns) - self.since_ns) * self.drift_ppm // MILLION


class ClockReport(NamedTuple):
    """A process's latest reading of a faulty clock: the true time, its own monotonic time, and its wall clock error."""

    at_ns: int = 0
    own_ns: int = 0
    wall_error_ns: int = 0


class DiskReport(NamedTuple):
    """What a replica's disk has done to it, over all its runs.

    Attributes:
        delayed: The syncs that had to wait.
        refused: The writes that got ENOSPC.
        failed: The writes and syncs that got EIO.
        waiting_at_ns: The last true time at which a sync was waiting.
        error_at_ns: The true time of the last error.
    """

    delayed: int = 0
    refused: int = 0
    failed: int = 0
    waiting_at_ns: int = 0
    error_at_ns: int = 0


Record = TypeVar("Record", Imposed, ClockReport, DiskReport)
NOTHING: Final = Imposed()


class Slot(Generic[Record]):
    """One record in shared memory, which one process writes.

    It has a checksum instead of a lock, because a fault may pause or kill a process at any moment. The checksum covers
    the boot ID, since the times of an earlier boot mean nothing.
    """

    def __init__(self, memory: mmap.mmap, number: int, empty: Record, boot_id: bytes) -> None:
        self._memory = memory
        self._format = struct.Struct(f"{len(empty)}q")
        self._seed = zlib.crc32(boot_id)
        start = number * _SLOT_BYTES
        self._span = slice(start, start + len(self._encode(empty)))
        self._last: tuple[bytes, Record] = (b"", empty)
        self.read()

    def read(self) -> Record:
        """Return the record, or the previous one if it is being written."""
        last_data, last = self._last
        data = self._memory[self._span]
        if data == last_data:
            return last
        record = type(last)(*self._format.unpack_from(data))
        if self._encode(record) != data:
            record = last
        self._last = (data, record)
        return record

    def write(self, record: Record) -> None:
        """Replace the record."""
        self._memory[self._span] = self._encode(record)

    def _encode(self, record: Record) -> bytes:
        fields = self._format.pack(*record)
        return fields + zlib.crc32(fields, self._seed).to_bytes(4)


class FaultFile:
    """A mapped fault file.

    Raises:
        OSError: The file cannot be opened or created, or belongs to another user.
    """

    def __init__(self, path: str, *, create: bool = False) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW | (os.O_CREAT if create else 0), 0o600)
        try:
            if os.fstat(descriptor).st_uid != os.geteuid():
                raise PermissionError(f"{path} belongs to another user")
            os.posix_fallocate(descriptor, 0, _FILE_BYTES)  # on a full disk, writing to a hole would raise SIGBUS
            memory = mmap.mmap(descriptor, _FILE_BYTES)
        finally:
            os.close(descriptor)
        memory.madvise(mmap.MADV_DONTFORK)  # the sandboxer's forks live among workloads
        with open("/proc/sys/kernel/random/boot_id", "rb") as file:
            boot_id = file.read()
        self.imposed = Slot(memory, 0, NOTHING, boot_id)
        self.disk = Slot(memory, 1, DiskReport(), boot_id)
        self.clocks = {name: Slot(memory, number, ClockReport(), boot_id) for number, name in enumerate(PROCESSES, 2)}

    def active(self) -> Imposed:
        """Return the faults that apply now."""
        imposed = self.imposed.read()
        return imposed if true_ns() < imposed.until_ns else NOTHING


def path_beside(data_dir: str | os.PathLike[str]) -> str:
    """Return the path of the fault file that belongs to a data directory.

    An agent and its sandboxer find the file there, and not through `FILE_VARIABLE` as a replica does. They must share
    one clock even if one of them was started by hand.
    """
    return os.path.realpath(data_dir) + ".faults"


class FaultyClock:
    """The clocks of one of `PROCESSES`, with the offset and drift that its fault file imposes."""

    def __init__(self, file: FaultFile, process: str) -> None:
        self.file = file
        self._report = file.clocks[process]
        self._reported_ns = 0
        self._latest_ns = 0
        if self._report.read() == ClockReport():
            # This tells the supervisor that the process has the file. Without `at_ns`, it is no proof of a fault.
            self._report.write(ClockReport(own_ns=true_ns() + self.skew_ns()))

    @classmethod
    def attach(cls, path: str, process: str) -> FaultyClock | None:
        """Return the clock of a fault file, or None if this user has no such file."""
        if not os.path.isfile(path) or os.lstat(path).st_uid != os.geteuid():
            return None
        return cls(FaultFile(path), process)

    @property
    def rate(self) -> float:
        """The seconds that pass on this clock in one true second."""
        return 1 + self.file.active().drift_ppm / MILLION

    def now_ns(self) -> int:
        """Return monotonic nanoseconds, including time spent suspended."""
        imposed, at_ns = self.file.imposed.read(), true_ns()
        own_ns = at_ns + imposed.skew_ns + imposed.drifted_ns(at_ns)
        # A lower rate counts from just before it was published, and the old one may have been read in between.
        if own_ns > self._latest_ns:
            self._latest_ns = own_ns
        is_faulty = at_ns < imposed.until_ns and (imposed.drift_ppm or imposed.wall_error_ns)
        if is_faulty and at_ns >= self._reported_ns + REPORT_INTERVAL_NS:
            self._reported_ns = at_ns
            self._report.write(ClockReport(at_ns, own_ns, self.wall_error_ns()))
        return self._latest_ns

    def wall_ns(self) -> int:
        """Return Unix time in nanoseconds."""
        return time.time_ns() + self.wall_error_ns()

    def skew_ns(self) -> int:
        """Return how far the monotonic clock is ahead of the kernel's."""
        imposed = self.file.imposed.read()
        return imposed.skew_ns + imposed.drifted_ns(true_ns())

    def wall_error_ns(self) -> int:
        """Return how far the wall clock is ahead of the kernel's."""
        imposed, at_ns = self.file.imposed.read(), true_ns()
        return imposed.wall_error_ns + imposed.drifted_ns(at_ns) if at_ns < imposed.until_ns else 0
