"""The files into which the members of one experiment write their assertions. No disk fault reaches them.

Many SDK releases truncate their file, and write without O_APPEND, so processes that share a file destroy each other's
lines. A FIFO would mix long lines, block while the agent is down, and be rejected by Go's SDK. So each process gets a
file of its own through `Mount.pid_link`. The reader then moves it out of the member's reach, before the PID is reused.
"""

from __future__ import annotations

import contextlib
import copy
import os
import re
import shutil
import stat
import threading
import time
import uuid
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from agents.faults.assertions import overwrites
from agents.faults.assertions.records import AssertionReport, Parser
from agents.faults.assertions.writers import WriterCounter
from agents.images.hook import resolve_in
from agents.prestart.hooks import Launch
from agents.sandboxer.linux.syscalls import punch_hole
from agents.sandboxer.messages import Mount
from scheduler.model.containers.drivers import CRIU, DRIVERS, OCI, PROCESS
from scheduler.model.containers.task import NamedContainer

TARGET: Final = "/.skerry-assertions"
FILE: Final = "sdk.jsonl"
CHANNELS: Final = ("local", "fallback")
"""The directories of the two variables. One process may use both."""
NATIVE_LIBRARY: Final = "/usr/lib/libvoidstar.so"
FILES_MAX: Final = 100_000
LINE_BYTES_MAX: Final = 4 << 20
KEPT_BYTES_MAX: Final = 16 << 20
"""Beyond this offset, the disk space of the lines that have been read is freed."""
FREE_BYTES_MIN: Final = 1 << 20
TAIL_BYTES: Final = 1024
READ_S: Final = 0.3
_TAKEN: Final = "taken"
_SHARED: Final = "shared-"
_INNER_NEWLINE: Final = re.compile(rb'\n(?=\}| ++(?!\{ *"))')
"""A newline inside indented JSON, which `jq` and older releases of Python's SDK write."""


@dataclass(slots=True)
class _Cursor:
    """How far a file has been read. `tail` precedes `offset`, and `version` is the (size, ctime) that was read.

    `writers` is how often the file was opened and written, or None if they could not be counted.
    """

    path: str
    member: str
    offset: int = 0
    tail: bytes = b""
    version: tuple[int, int] = (0, 0)
    has_fragment: bool = False
    writers: int | None = 0


class AssertionFiles:
    """One namespace's files, under `directory`. All methods block."""

    def __init__(self, directory: Path, namespace: str) -> None:
        self._directory = directory
        self._namespace = namespace
        self._report = AssertionReport(reader=uuid.uuid4().hex)
        self._parser = Parser(self._report)
        self._cursors: dict[str, _Cursor] = {}
        self._writers = WriterCounter()
        self._lock = threading.Lock()

    def add_to(self, launch: Launch) -> None:
        """Give a container the SDKs' variables, and the directories that they name. Raises OSError."""
        home = self._directory / launch.assignment.allocation.partition("/")[2]
        (home / _TAKEN).mkdir(parents=True, exist_ok=True)
        if "exec" in DRIVERS[launch.driver].refuses:
            return
        # gVisor's processes have no PIDs on the node, and CRIU cannot checkpoint the link's mount.
        has_link = launch.driver == PROCESS or (launch.driver == OCI and launch.drivers.get(CRIU) != "")
        # The containers of a pod have the same PIDs.
        suffix = f".{launch.container.name}" if isinstance(launch.container, NamedContainer) else ""
        for channel in CHANNELS:
            source = home / f"{channel}{suffix}"
            source.mkdir(exist_ok=True)
            source.chmod(0o777)  # with the sticky bit, fs.protected_symlinks could forbid following the link
            if not has_link:
                shared = home / _TAKEN / f"{_SHARED}{channel}"
                shared.touch()
                shared.chmod(0o666)
                with contextlib.suppress(FileExistsError):
                    os.link(shared, source / FILE)
            link = FILE if has_link else msgspec.UNSET
            launch.mounts.append(Mount(str(source), f"{TARGET}/{channel}", optional=True, pid_link=link))
        with self._lock:
            self._take_files(home)  # a container that restarts uses its PIDs again
        launch.env["ANTITHESIS_SDK_LOCAL_OUTPUT"] = f"{TARGET}/local/{FILE}"
        launch.env["ANTITHESIS_OUTPUT_DIR"] = f"{TARGET}/fallback"
        _move_native_library(launch)

    def read(self, reader: str, known: int) -> AssertionReport:
        """Read new lines for about `READ_S`. Omit the first `known` records, if the caller got them from `reader`."""
        with self._lock:
            report = self._report
            try:
                for home in self._directory.glob("*"):
                    self._take_files(home)
                report.backlog = self._read_files()
                if self._cursors and shutil.disk_usage(self._directory).free < FREE_BYTES_MIN:
                    report.gap = "the node's disk was full"
            except OSError as error:
                report.gap = f"their files could not be read: {error.strerror}"
            records = report.records[known if reader == report.reader else 0 :]
            snapshot = copy.deepcopy(msgspec.structs.replace(report, records=[]))
            return msgspec.structs.replace(snapshot, records=records)

    def _take_files(self, home: Path) -> None:
        allocation = f"{self._namespace}/{home.name}"
        if allocation not in self._report.members:  # the files of an earlier agent
            for path in map(str, home.glob(f"{_TAKEN}/*")):
                self._cursors[path] = _Cursor(path, home.name)
        # The sandboxer creates the link's mount point, unless the node has no mount namespaces.
        self._report.members[allocation] = os.path.lexists(home / CHANNELS[0] / FILE)
        for channel in CHANNELS:
            shared = str(home / _TAKEN / f"{_SHARED}{channel}")
            if os.path.exists(shared):
                self._cursors.setdefault(shared, _Cursor(shared, home.name))
            else:
                for directory in home.glob(f"{channel}*"):
                    self._take_directory(directory, channel)

    def _take_directory(self, directory: Path, channel: str) -> None:
        home, taken = directory.parent, {}
        overwrites.watch(directory)
        self._writers.watch(directory)
        room = max(0, FILES_MAX - len(self._cursors))
        with os.scandir(directory) as listing:
            entries = list(islice(listing, room))
        if len(entries) == room:
            self._report.gap = f"the members of one node created more than {FILES_MAX} files"
        for entry in entries:
            # Programs keep their logs in the fallback directory too.
            is_output = entry.name.isdigit() or (channel == "local" and entry.name != FILE)
            if is_output and not entry.is_dir(follow_symlinks=False):
                path = str(home / _TAKEN / uuid.uuid4().hex)
                os.rename(entry.path, path)
                self._cursors[path] = taken[Path(entry.path)] = _Cursor(path, home.name)
        writers = self._writers.moved_files()
        for old_path, cursor in taken.items():
            cursor.writers = writers.get(old_path) if old_path.name.isdigit() else 0

    def _read_files(self) -> str:
        changed = []
        for cursor in self._cursors.values():
            status = os.lstat(cursor.path)
            if not stat.S_ISREG(status.st_mode):
                self._report.gap = f"{cursor.member} replaced its output with a link or a special file"
            elif (status.st_size, status.st_ctime_ns) != cursor.version:
                changed.append((cursor, status))
        # Oldest first, to find the first occurrence. But a flood must not delay the other files.
        changed.sort(key=lambda pair: (max(LINE_BYTES_MAX, pair[1].st_size - pair[0].offset), pair[1].st_mtime))
        deadline_s = time.monotonic() + READ_S
        for cursor, status in changed:
            # Without O_NONBLOCK, a member's lease on the file would block the agent.
            with open(os.open(cursor.path, os.O_RDWR | os.O_NONBLOCK), "rb") as file:
                while cursor.version != (status.st_size, status.st_ctime_ns):
                    if time.monotonic() > deadline_s:
                        return f"{cursor.member} wrote more than could be read"
                    self._read_chunk(file.fileno(), cursor, status)
        unfinished = (cursor.member for cursor in self._cursors.values() if cursor.has_fragment)
        return next((f"{member} left an incomplete line" for member in unfinished), "")

    def _read_chunk(self, fd: int, cursor: _Cursor, status: os.stat_result) -> None:
        report, allocation = self._report, f"{self._namespace}/{cursor.member}"
        if os.pread(fd, len(cursor.tail), cursor.offset - len(cursor.tail)) != cursor.tail:
            if report.records:
                report.gap = f"a process of {cursor.member} overwrote its own output"
            cursor.offset, cursor.tail = 0, b""
        raw = os.pread(fd, LINE_BYTES_MAX, cursor.offset)
        chunk = _INNER_NEWLINE.sub(b" ", raw)
        if not cursor.offset:
            report.gap = report.gap or _why_overwritten(fd, cursor, chunk)
        is_last = len(chunk) < LINE_BYTES_MAX
        length = chunk.rfind(b"\n") + 1
        if not is_last and not length:
            report.gap = f"{cursor.member} wrote a line of more than {LINE_BYTES_MAX >> 20} MiB"
            length = len(chunk)
        is_shared = os.path.basename(cursor.path).startswith(_SHARED)
        if is_shared and b"assert" in chunk:
            report.gap = f"under gVisor or CRIU, the processes of {cursor.member} can overwrite each other's output"

        at_s = min(os.fstat(fd).st_mtime, time.time())
        for line in dict.fromkeys(chunk[:length].split(b"\n")):
            if report.gap and b"antithesis_" not in line:
                continue  # more junk would change nothing, and is slow to parse
            if not self._parser.add(line, allocation, at_s) and not is_shared:
                report.gap = report.gap or f"{cursor.member} wrote a line that is not JSON in the SDK's format"
                # An assertion may follow junk that had no newline.
                self._parser.add(line[line.rfind(b'{"antithesis_assert"') :], allocation, at_s)
        cursor.offset += length
        cursor.tail = (cursor.tail + raw[:length])[-TAIL_BYTES:]
        if is_last:
            cursor.has_fragment = not self._parser.add(chunk[length:], allocation, at_s)
            cursor.version = status.st_size, status.st_ctime_ns
        if length and cursor.offset > KEPT_BYTES_MAX + TAIL_BYTES:
            with contextlib.suppress(OSError):
                punch_hole(fd, KEPT_BYTES_MAX, cursor.offset - KEPT_BYTES_MAX - TAIL_BYTES)


def _why_overwritten(fd: int, cursor: _Cursor, chunk: bytes) -> str:
    """Return why a file that starts with `chunk` may have lost lines before it was read, or ""."""
    is_intact = overwrites.is_intact(fd)
    if is_intact is False:
        return f"a process of {cursor.member} overwrote its own output; append to it, with >>"
    if cursor.writers is None and b"antithesis_assert" in chunk:
        cause = "its agent was down, or reached a limit in /proc/sys/fs/inotify"
    elif is_intact is None and (cursor.writers or 0) > 1:
        cause = "one process opened it several times; open it once, as with `exec 3>>FILE`, or run the agent as root"
    else:
        return ""
    return f"{cursor.member} could have overwritten its output unnoticed: {cause}"


def _move_native_library(launch: Launch) -> None:
    """Hide the stub that instrumented images have. An SDK that finds it sends everything there, and writes no file.

    Programs that are linked to the stub still need it, so it moves to a directory that only the loader searches.
    """
    rootfs = launch.spec.get("rootfs")
    if not rootfs:
        return
    try:
        library = resolve_in(Path(rootfs), NATIVE_LIBRARY)
    except OSError:
        return  # an SDK cannot open it either
    if os.path.isfile(library):
        directory = f"{TARGET}/lib"
        target = f"{directory}/{os.path.basename(NATIVE_LIBRARY)}"
        launch.mounts.append(Mount(str(library), target, read_only=True, moved_from=NATIVE_LIBRARY))
        launch.env["LD_LIBRARY_PATH"] = ":".join(filter(None, (launch.env.get("LD_LIBRARY_PATH"), directory)))
