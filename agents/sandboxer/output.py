"""Create each attempt's stdout, stderr and working directory, and limit and time its output.

The workload writes the files directly (O_APPEND), so output never blocks on the sandboxer and continues while it is
down. When a file grows too large, a hole is punched over its oldest blocks. Offsets stay valid, no concurrent write is
lost, and readers skip the hole with SEEK_DATA. On file systems without holes, the file is truncated instead.

The workload's UID owns the files but not their directory, so it cannot swap in a symlink or FIFO for root to open.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import time
from typing import Final

from agents.sandboxer import output_times
from agents.sandboxer.linux import syscalls, uids
from cluster.runtime.files import replace_file
from cluster.runtime.trees import removal_command

STREAMS: Final = ("stdout", "stderr")
WORK: Final = "work"
TEMPORARY: Final = "tmp"
VAR_TEMPORARY: Final = ".var-tmp"
"""With `TEMPORARY`, the parts of the working directory that appear as /var/tmp and /tmp."""
OOM_KILLS: Final = "oom-kills"
"""A file beside the output. A runtime that enforces the memory limit itself appends a byte to it for each kill."""
RUNS: Final = "runs"
"""A file beside the output of a restarted container. See `run_starts`."""
RUNS_KEPT: Final = 8
BLOCK_BYTES: Final = 4096
CLOCK_TICK_S: Final = 0.02
"""File times come from a coarse clock, which advances at least this often."""
SIZE_ON_DISK_UNIT: Final = 512


def run_starts(directory: str) -> dict[int, list[int]]:
    """Return the offsets in `STREAMS` at which a container's latest runs began, by the number of earlier runs."""
    try:
        with open(os.path.join(directory, RUNS)) as file:
            return dict(json.load(file))
    except (OSError, ValueError):
        return {0: [0] * len(STREAMS)}


class Outputs:
    """Manage the per-attempt directories under `directory`."""

    check_s = 0.1
    """How often to call `check`. This is the accuracy of the times of log lines."""

    def __init__(self, directory: str, bytes_max: int) -> None:
        self._directory = os.path.realpath(directory)
        self._bytes_max = max(bytes_max, 4 * BLOCK_BYTES)
        self._watched: dict[str, dict[str, int]] = {}
        """For each attempt, the paths of its files and their change times (ns) at the last check."""
        os.makedirs(directory, exist_ok=True)
        self._checked = output_times.last_checked(self.parent)
        # Attempts that ended while no sandboxer ran will not be watched, but their last output needs a mark too.
        for name in os.listdir(directory):
            for stream in STREAMS:
                with contextlib.suppress(OSError):
                    output_times.add_mark(os.path.join(self.path(name), stream), self._checked)

    def path(self, name: str) -> str:
        """Return an attempt's output directory."""
        return os.path.join(self._directory, name)

    @property
    def parent(self) -> str:
        """The agent's data directory."""
        return os.path.dirname(self._directory)

    def work_dir(self, name: str) -> str:
        """Return an attempt's working directory."""
        return os.path.join(self._directory, name, WORK)

    def open(self, name: str, uid: int = 0, gid: int = 0) -> tuple[int, int]:
        """Create an attempt's files, owned by these host IDs. The caller closes the (stdout, stderr) fds."""
        path = self.path(name)
        os.makedirs(path, mode=0o755, exist_ok=True)
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
        fds: list[int] = []
        try:
            for stream in STREAMS:
                fds.append(os.open(os.path.join(path, stream), flags, 0o640))
                output_times.create_index(os.path.join(path, stream))
            self._create_work_dir(name, uid, gid, *fds)
        except OSError:
            for fd in fds:
                os.close(fd)
            raise
        if not self._watched:
            self._set_checked(time.time())
        self.watch(name)
        return fds[0], fds[1]

    def _create_work_dir(self, name: str, uid: int, gid: int, *files: int) -> None:
        """Create the working and temporary directories, and chown them and `files` to `uid`."""
        work = self.work_dir(name)
        temporaries = (os.path.join(work, TEMPORARY), os.path.join(work, VAR_TEMPORARY))
        owned: list[int | str] = [*files, work]
        for directory in (work, *temporaries):
            with contextlib.suppress(FileExistsError):
                os.mkdir(directory, 0o700)
                if directory != work:
                    os.chmod(directory, 0o1777)  # noqa: S103 - the workload may switch users
                    owned.append(directory)
        if (uid or gid) and uids.can_chown():
            for target in owned:
                os.chown(target, uid, gid)

    def flushed(self, name: str) -> bool:
        """Return whether an attempt's output is complete. A process that copies into a file holds a lock on it."""
        for stream in STREAMS:
            try:
                with open(os.path.join(self.path(name), stream), "rb", buffering=0) as file:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if isinstance(error, BlockingIOError):
                    return False
        return True

    def oom_kills(self, name: str) -> int:
        """Return the count in an attempt's `OOM_KILLS`."""
        try:
            return os.stat(os.path.join(self.path(name), OOM_KILLS)).st_size
        except OSError:
            return 0

    def watch(self, name: str) -> None:
        """Start checking an attempt's output."""
        self._watched[name] = {os.path.join(self.path(name), stream): 0 for stream in STREAMS}

    def unwatch(self, name: str) -> None:
        """Check an attempt's output one last time, then stop watching."""
        for path in self._watched.pop(name, ()):
            self._check_file(path)

    def discard(self, name: str) -> None:
        """Delete an attempt's output and working directory.

        If the workload left files there, a background process deletes them, because the tree may be huge.
        """
        self._watched.pop(name, None)
        path, work = self.path(name), self.work_dir(name)
        try:
            for stream in STREAMS:
                os.unlink(os.path.join(path, stream))
                os.unlink(os.path.join(path, stream + output_times.SUFFIX))
            for directory in (os.path.join(work, TEMPORARY), os.path.join(work, VAR_TEMPORARY), work, path):
                os.rmdir(directory)
        except OSError:
            with contextlib.suppress(OSError):
                _remove_in_background(path)

    def begin_run(self, name: str, restarts: int) -> None:
        """Note where a restart's output begins, and delete the last run's files in the background. Raises OSError."""
        path = self.path(name)
        with contextlib.suppress(OSError):  # only `logs --previous` needs it
            starts = {run: offsets for run, offsets in run_starts(path).items() if run > restarts - RUNS_KEPT}
            starts[restarts] = [os.stat(os.path.join(path, stream)).st_size for stream in STREAMS]
            replace_file(os.path.join(path, RUNS), json.dumps(list(starts.items())).encode())
        with contextlib.suppress(FileNotFoundError):
            os.unlink(os.path.join(path, OOM_KILLS))
        trash = f"{self.work_dir(name)}.{time.time_ns()}"
        with contextlib.suppress(FileNotFoundError):
            os.rename(self.work_dir(name), trash)
            _remove_in_background(trash)

    def check(self) -> None:
        """Record the time of new output in every watched file, and enforce the size limit."""
        started, all_marked = time.time(), True
        for files in self._watched.values():
            for path, known_ns in files.items():
                try:
                    changed_ns = os.lstat(path).st_ctime_ns
                except OSError:
                    continue
                if changed_ns == known_ns:
                    continue
                if not self._check_file(path):
                    all_marked = False
                elif changed_ns / 1e9 < started - CLOCK_TICK_S:  # otherwise another write could get the same time
                    files[path] = changed_ns
        if self._watched and all_marked:
            self._set_checked(started)

    def _check_file(self, path: str) -> bool:
        """Mark and trim one file. Return False if a mark is still missing."""
        marked = True
        try:
            output_times.add_mark(path, self._checked)
        except OSError as error:
            marked = isinstance(error, FileNotFoundError)  # readers make no promise for a file without an index
        with contextlib.suppress(OSError):
            stat = os.lstat(path)
            if stat.st_blocks * SIZE_ON_DISK_UNIT > self._bytes_max:
                punch(path, stat.st_size, self._bytes_max // 2)
        return marked

    def _set_checked(self, now: float) -> None:
        self._checked = now
        with contextlib.suppress(OSError), open(os.path.join(self.parent, output_times.CHECKED), "ab", 0) as file:
            os.utime(file.fileno(), (now, now))


def punch(path: str, size: int, keep_bytes: int) -> None:
    """Free all but the newest `keep_bytes` of a file of `size` bytes."""
    end = (size - keep_bytes) // BLOCK_BYTES * BLOCK_BYTES
    if end <= 0:
        return
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        syscalls.punch_hole(fd, 0, end)
    except OSError:
        os.ftruncate(fd, 0)
    finally:
        os.close(fd)


def _remove_in_background(path: str) -> None:
    command = removal_command(path)
    os.posix_spawn(command[0], command, os.environ)
