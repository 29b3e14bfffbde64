"""The disks that stand in for the volumes of a chaos experiment.

Each is a directory ``experiments/NAMESPACE/NUMBER`` in the agent's data directory, and begins as a copy of its volume.
Faults destroy data only there, so no bug in selecting their targets can reach a real volume or a ``hostPath``.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

import structlog

from cluster.faults.loop_disk import LoopDisk, LoopDiskFailed, remove_probes
from cluster.runtime.trees import remove_tree

log = structlog.get_logger(__name__)

EXPERIMENTS: Final = "experiments"
TOOL_TIMEOUT_S: Final = 300.0
FULL_SHARE: Final = 0.95
HOST_FREE_BYTES_MIN: Final = 64 << 20


def link_of(volume: Path) -> Path:
    """Return the symlink to the files that stand in for a volume. It is moved and deleted with the volume's parent."""
    return volume.with_name(f".{volume.name}.disk")


class ExperimentDisk:
    """A loop disk or a plain directory. All its state is in files, so that a restarted agent can take it over.

    The methods block, and raise OSError or LoopDiskFailed.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._loop = LoopDisk(directory / "volume.ext4", directory / "mount")
        self._cutting = directory / "cutting"
        self._resetting = directory / "resetting"
        self._filled = directory / "filled"
        self._clean = directory / "clean"
        self.data = self._loop.data

    @classmethod
    def holding(cls, data: Path) -> ExperimentDisk:
        """Return the disk with this `data`."""
        return cls(data.parents[1])

    def create(self, loop_bytes: int) -> None:
        """Create an empty loop disk of this size, or a directory if it is 0."""
        self._directory.mkdir()
        if loop_bytes:
            self._loop.create(loop_bytes)
        else:
            self.data.mkdir(parents=True)

    def open(self, volume: Path) -> None:
        """Make `data` usable. This completes a fault in the middle of which an agent died."""
        if self._cutting.exists():
            self._loop.unmount()
            self._cutting.unlink()
        if self._loop.image.exists():
            self._loop.mount()
        if self._resetting.exists():
            self.reset(volume)

    def close(self) -> None:
        """Release the mount and the loop device, and keep the data."""
        if self._loop.is_mounted:
            self._loop.unmount()

    def remove(self) -> None:
        """Delete the disk."""
        self.close()
        remove_tree(self._directory)

    def reset(self, volume: Path) -> None:
        """Replace the files with what Skerry has put into `volume`, such as the image's files."""
        self._resetting.touch()
        self.set_full(False)
        remove_tree(self.data)
        self.copy_from(volume)
        self._resetting.unlink()

    def copy_from(self, volume: Path) -> None:
        """Durably add the files of `volume`, and take its owner and mode."""
        # A workload could redirect a copy that goes straight into `data`, but not a rename.
        staging = self.data.with_name("copy")
        remove_tree(staging)
        _run("cp", "--archive", "--no-target-directory", "--", volume, staging)
        status = staging.stat()
        self.data.mkdir(exist_ok=True)
        for path in list(staging.iterdir()):
            path.rename(self.data / path.name)
        os.chown(self.data, status.st_uid, status.st_gid)
        self.data.chmod(status.st_mode)
        self.sync()

    def sync(self) -> None:
        """Let everything that was written so far survive `cut_power`."""
        if self._loop.is_mounted:
            self._loop.sync()
            self._mark_clean()

    def stamp(self) -> None:
        """See `LoopDisk.stamp`."""
        self._loop.stamp()

    @property
    def clean_ns(self) -> int:
        """The Unix time of the last `sync` or `cut_power` of a loop disk. No earlier write can be lost."""
        return self._clean.stat().st_mtime_ns

    def _mark_clean(self) -> None:
        now_ns = time.time_ns()  # the kernel's own timestamps are coarser than the stamps
        self._clean.touch()
        os.utime(self._clean, ns=(now_ns, now_ns))
        self.stamp()

    def cut_power(self) -> int:
        """Discard the unsynced writes. The disk's users must have exited.

        Returns:
            The latest Unix time at which something else may have written the whole disk back since `clean_ns`, or 0.
        """
        self._cutting.touch()
        writeback_ns = self._loop.cut_power(self.clean_ns)
        self._cutting.unlink()
        self._mark_clean()
        if self._filled.exists():  # syncing the ballast would have committed the workload's metadata too
            self._loop.fill()
        return writeback_ns

    def set_full(self, is_full: bool) -> None:
        """Fill or free a mounted loop disk. As on a real one, space that the workload frees meanwhile is its own."""
        if not self._loop.is_mounted or is_full == self._filled.exists():
            return
        if is_full:
            self._filled.touch()
            self._loop.fill()
        else:
            self._loop.free()
            self._filled.unlink()

    @property
    def is_filled(self) -> bool:
        """Whether `set_full` has filled it."""
        return self._loop.is_mounted and self._filled.exists()

    @property
    def has_filled_itself(self) -> bool:
        """Whether nearly all blocks or inodes of a loop disk are used, or its sparse image has no room to grow."""
        if not self._loop.is_mounted or self._filled.exists():
            return False
        if shutil.disk_usage(self._loop.image).free < HOST_FREE_BYTES_MIN:
            return True
        usage = os.statvfs(self.data)
        return min(usage.f_bavail / usage.f_blocks, usage.f_favail / usage.f_files) < 1 - FULL_SHARE


def disks_in(experiment: Path) -> list[ExperimentDisk]:
    """Return the disks in the directory of one experiment."""
    return [ExperimentDisk(path) for path in sorted(experiment.glob("[0-9]*"))]


def release_disks(agent_directory: Path) -> None:
    """Unmount all disks of a node whose workloads have stopped. Errors are logged, not raised."""
    remove_probes(agent_directory / EXPERIMENTS)
    for experiment in (agent_directory / EXPERIMENTS).glob("*"):
        for disk in disks_in(experiment):
            try:
                disk.close()
            except (OSError, LoopDiskFailed) as error:
                log.warning("cannot release a loop disk", why=str(error))


def _run(*command: str | Path) -> None:
    try:
        subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True, timeout=TOOL_TIMEOUT_S)  # noqa: S603
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        why = (error.stderr or b"no result").decode(errors="replace")
        raise OSError(f"{command[0]} failed: {why[:200].strip()}") from None
