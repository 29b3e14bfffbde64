"""Measure each system in turn, alone in its own network, mount and PID namespaces.

The network namespace has only a loopback interface. When the PID namespace's first process ends, the kernel kills all
others, and the mounts go with them. Only cgroups and files outlive a system, and this module removes both.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from benchmarks.machine import machine
from benchmarks.peers import programs
from benchmarks.peers.kubernetes import PODS_PER_NODE
from benchmarks.peers.loads import SHELL, Figures, Options
from cluster.errors import SkerryError
from skerry.errors import UsageError

SYSTEMS: Final = {
    "placements/skerry": (),
    "placements/kubernetes": ("etcd", "kube-apiserver", "kube-scheduler"),
    "tasks/skerry": (),
    "tasks/nomad-exec": ("nomad",),
    "tasks/nomad-raw_exec": ("nomad",),
}
"""The programs that each needs, by ``LOAD/SYSTEM``."""
CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
CGROUPS: Final = {
    "tasks/skerry": ("skerry-bench-peers",),
    "tasks/nomad-exec": ("nomad", "nomad.slice"),
    "tasks/nomad-raw_exec": ("nomad", "nomad.slice"),
}
"""The top-level cgroups that a system creates."""
CLEANUP_S: Final = 30.0
_ISOLATE: Final = (
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"),
    # The shell stays as process 1, to reap orphans.
    *(SHELL, "-ec", 'ip link set lo up; mount -t tmpfs none /run; mount -t tmpfs none /dev/shm; "$@"; exit', "init"),
)


class MeasurementFailed(SkerryError):
    """A system did not start or did not finish its load."""

    code = "measurement-failed"


def run_bench(
    systems: Sequence[str], options: Options, rounds: int, timeout_s: float, say: Callable[[str], None]
) -> dict[str, Any]:
    """Measure these `SYSTEMS` once per round, each for at most `timeout_s`.

    Returns:
        ``environment``, ``versions``, ``options``, and ``figures`` with the `Figures` of each round, by system.

    Raises:
        UsageError: The machine lacks a privilege or a program, or the load does not fit on the nodes.
        MeasurementFailed: With the end of each log.
    """
    if 2 * options.placements > PODS_PER_NODE * options.nodes:
        raise UsageError(
            f"{options.placements} placements are too many for {options.nodes} nodes",
            hint=f"use at most {PODS_PER_NODE // 2} per node",
        )
    if os.geteuid() != 0:
        raise UsageError("this benchmark creates namespaces and cgroups", hint="run it as root")
    if missing := [name for name in ("setpriv", "unshare", "mount", "ip", "ldd", SHELL) if not shutil.which(name)]:
        raise UsageError(f"{missing[0]} was not found", hint="install util-linux, mount, iproute2, libc-bin and bash")
    for system in systems:
        if existing := find_cgroups(CGROUP_ROOT, CGROUPS.get(system, ())):
            raise UsageError(
                f"the cgroup {existing[0]} exists, so {system} could disturb another agent",
                hint="use a machine without that agent, or remove the cgroup if it is a leftover",
            )
        for program in SYSTEMS[system]:
            programs.install(program, say)
    figures: dict[str, list[Figures]] = {system: [] for system in systems}
    for number in range(1, rounds + 1):  # the systems take turns, so that a slow period does not hit only one
        for system in systems:
            say(f"measuring {system}, round {number} of {rounds}")
            figures[system].append(_measure(system, options, timeout_s))
    result = {"environment": machine(), "versions": programs.VERSIONS, "options": options, "figures": figures}
    return dict(msgspec.to_builtins(result))


def run_isolated(command: Sequence[str], log: Path, timeout_s: float) -> bytes:
    """Run a command in new namespaces, and return its output. Its standard error goes to `log`.

    Raises:
        subprocess.SubprocessError: The command failed or timed out.
    """
    with log.open("wb") as errors:
        return subprocess.run(  # noqa: S603  our own command
            [*_ISOLATE, *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            timeout=timeout_s,
            start_new_session=True,
            check=True,
        ).stdout


def find_cgroups(root: Path, names: Sequence[str]) -> list[Path]:
    """Return the top-level cgroups with these names, in a unified hierarchy or in one per controller."""
    found = {path.resolve() for name in names for pattern in (name, f"*/{name}") for path in root.glob(pattern)}
    return sorted(found)


def remove_cgroups(root: Path, names: Sequence[str]) -> None:
    """Remove these top-level cgroups once their processes are gone. Raises OSError after `CLEANUP_S`."""
    deadline_s = time.monotonic() + CLEANUP_S
    while tops := find_cgroups(root, names):
        try:
            for top in tops:
                for path, _, _ in os.walk(top, topdown=False):
                    Path(path).rmdir()
        except OSError:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(0.1)


def _measure(system: str, options: Options, timeout_s: float) -> Figures:
    with TemporaryDirectory(prefix="skerry-peers-") as place:
        directory = Path(place)
        directory.chmod(0o711)  # tasks run as other users
        worker = [sys.executable, "-m", "benchmarks.peers.worker", system, place, msgspec.json.encode(options).decode()]
        try:
            return msgspec.json.decode(run_isolated(worker, directory / "worker.log", timeout_s), type=Figures)
        except subprocess.SubprocessError as error:
            late = isinstance(error, subprocess.TimeoutExpired)
            logs = {log.name: log.read_text(errors="replace")[-2000:] for log in sorted(directory.glob("*.log"))}
            raise MeasurementFailed(
                f"{system} {f'did not finish within {timeout_s:g} s' if late else 'failed'}"
                + "".join(f"\n--- {name}\n{text}" for name, text in logs.items() if text),
                hint="raise --timeout, or reduce the load" if late else "see the logs above",
            ) from None
        finally:
            remove_cgroups(CGROUP_ROOT, CGROUPS.get(system, ()))
