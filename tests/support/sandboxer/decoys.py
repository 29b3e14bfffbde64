"""Check that a sandboxer touches only its own cgroups."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from testbed.cgroups import IS_V2, MEMORY_LIMIT
from testbed.sandboxer.rig import CLUSTER, cgroup_mounts


class Decoys:
    """Unrelated cgroups that contain a process. A sandboxer must not touch them."""

    LIMITS = ((MEMORY_LIMIT, "134217728"), ("pids.max", "77"), ("cpu.max" if IS_V2 else "cpu.cfs_quota_us", "50000"))

    def __init__(self) -> None:
        self.process = subprocess.Popen(["sleep", "1000"])
        names = (f"guard-{os.getpid()}", f"skerry-{CLUSTER}-other-{os.getpid()}")
        self.paths = [os.path.join(mount, name) for mount in cgroup_mounts() for name in names]
        for path in self.paths:
            os.mkdir(path)
            for file, value in self.LIMITS:
                if os.path.exists(f"{path}/{file}"):
                    Path(path, file).write_text(value)
            for file in ("cpuset.cpus", "cpuset.mems") if os.path.exists(f"{path}/cpuset.mem_exclusive") else ():
                Path(path, file).write_text(Path(path, "..", file).read_text())  # a v1 cpuset starts empty
            Path(path, "cgroup.procs").write_text(str(self.process.pid))
        # In cgroup v2, more files appear when the first sandboxer enables the controllers in the root.
        self.files = {
            path: [file for file, _ in self.LIMITS if os.path.exists(f"{path}/{file}")] for path in self.paths
        }
        self.before = self.state()

    def state(self) -> dict[str, list[str]]:
        """Return each decoy's limits and members, and the sibling cgroups that concurrent tests do not create."""
        state = {}
        for path, files in self.files.items():
            state[path] = [Path(path, file).read_text() for file in ("cgroup.procs", *files)]
        for mount in cgroup_mounts():
            entries = sorted(entry.name for entry in os.scandir(mount) if entry.is_dir())
            state[mount] = [name for name in entries if not name.startswith(("skerry-", "guard-", "docker"))]
        return state

    def check(self) -> None:
        assert self.process.poll() is None, "a process of another cgroup was killed"
        assert self.state() == self.before, "another cgroup was changed"

    def remove(self) -> None:
        self.process.kill()
        self.process.wait()
        for path in self.paths:
            with contextlib.suppress(FileNotFoundError):
                os.rmdir(path)


def guarded() -> Iterator[Decoys]:
    """Create decoys for a test, and check afterwards that they are unchanged."""
    decoys = Decoys()
    try:
        yield decoys
        decoys.check()
    finally:
        decoys.remove()
