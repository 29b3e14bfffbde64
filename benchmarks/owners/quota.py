"""Give processes equal CPU quotas with cgroups, so that one machine stands in for several slow ones."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from skerry.errors import UsageError

PERIOD_US: Final = 20_000
"""A process that has used its quota stops until the period ends. The default of 100 ms would add that to every hop."""
_V1: Final = Path("/sys/fs/cgroup/cpu")
_V2: Final = Path("/sys/fs/cgroup")


@contextmanager
def cpu_quotas(pids: Sequence[int], cores: float) -> Iterator[None]:
    """Limit each process, with all its threads, to `cores` while the block runs. Raises UsageError."""
    root = _V1 if (_V1 / "cpu.cfs_quota_us").exists() else _V2
    quota_us = round(cores * PERIOD_US)
    with ExitStack() as stack:
        try:
            for pid in pids:
                group = root / f"skerry-bench-{os.getpid()}-{pid}"
                origin = root / _cgroup_of(pid, "cpu" if root == _V1 else "")
                group.mkdir()
                stack.callback(group.rmdir)
                if root == _V1:
                    (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
                    (group / "cpu.cfs_quota_us").write_text(str(quota_us))
                else:
                    (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
                _move(pid, group)
                stack.callback(_move, pid, origin)
        except OSError as error:
            hint = "run as root, on a machine whose cgroups have the cpu controller"
            raise UsageError(f"cannot set a CPU quota: {error}", hint=hint) from None
        yield


def _cgroup_of(pid: int, controller: str) -> str:
    """Return the relative path of a process's cgroup. The controller of cgroup v2 is ""."""
    for line in Path(f"/proc/{pid}/cgroup").read_text(encoding="utf-8").splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            return path.lstrip("/")
    raise FileNotFoundError(f"process {pid} is in no such cgroup")


def _move(pid: int, group: Path) -> None:
    with suppress(ProcessLookupError):
        (group / "cgroup.procs").write_text(str(pid))
