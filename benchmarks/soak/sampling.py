"""Measure what a development cluster holds: in its processes, in the kernel and on disk."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
import subprocess
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from agents.sandboxer_client import dial
from benchmarks.soak.verdict import DESCRIPTORS, DISK, KERNEL, RSS

MIB: Final = 1 << 20
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
COMMAND_TIMEOUT_S: Final = 20
LISTINGS: Final = {
    "links": ("ip", "-json", "link", "show"),
    "routes": ("ip", "-json", "route", "show", "table", "all"),
    # A namespace keeps its ID on the node for as long as it exists, even without a process or a link.
    "network namespaces": ("ip", "-json", "netns", "list-id"),
}


class Sampler:
    """Samples the cluster that `info`, the content of its ``dev.json``, describes. Its gateway must have started.

    Args:
        info: The content of ``dev.json``.
        survivors: The replicas and agents that are never killed. Of the others, only the directories are sampled.
    """

    def __init__(self, info: dict[str, Any], survivors: Sequence[str]) -> None:
        self._directory = Path(info["dir"])
        self._cluster: str = info["cluster"]
        cgroups = (Path(path) for path, _, _ in os.walk("/sys/fs/cgroup"))
        self._cgroup_roots = [path for path in cgroups if self._cluster in path.name]
        self._directories = [*info["apis"], *info["nodes"], "trace", "logs"]
        self._sandboxers = {node: _sandboxer_pid(self._directory / node) for node in info["nodes"]}
        self._pids = {name: info["pids"][name] for name in (*survivors, "proxy")}
        self._pids["supervisor"] = info["supervisor"]
        self._pids["gateway"] = _find_process("gateway", f"--die-with={info['supervisor']}\0")
        for node, pid in self._sandboxers.items():
            self._pids[f"{node} sandboxer"] = pid
            self._pids[f"{node} journal writer"] = _find_process("(skerry-journal)", f"{self._directory / node}\0")
            self._pids[f"{node} DNS server"] = _find_process(
                "agents.network.dns.resolver", f"{self._directory / node}/"
            )

    def exited(self) -> list[str]:
        """Return the sampled processes that have exited."""
        return [name for name, pid in self._pids.items() if not Path(f"/proc/{pid}").exists()]

    def measure(self) -> dict[tuple[str, str], float]:
        """Return the current values by (metric, subject). Kernel objects are summed over the nodes."""
        values = {(DISK, f"{name}/"): _disk_bytes(self._directory / name) / MIB for name in self._directories}
        for name, pid in self._pids.items():
            with contextlib.suppress(OSError):  # `exited` reports it
                values[RSS, name] = int(Path(f"/proc/{pid}/statm").read_bytes().split()[1]) * PAGE_BYTES / MIB
                values[DESCRIPTORS, name] = len(os.listdir(f"/proc/{pid}/fd"))
        objects = Counter({"cgroups": self._cgroups(), "mounts": self._mounts()})
        with contextlib.suppress(subprocess.SubprocessError):  # the verdict reports a series without samples
            for pid in self._sandboxers.values():
                objects.update(network_objects(pid))
            values |= {(KERNEL, name): count for name, count in objects.items()}
        return values

    def _cgroups(self) -> int:
        return sum(1 for root in self._cgroup_roots for _ in os.walk(root))

    def _mounts(self) -> int:
        """Count the cluster's mounts on the host. Those inside a sandbox end with its processes."""
        mounts = Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines()
        return sum(str(self._directory) in mount or self._cluster in mount for mount in mounts)


def network_objects(pid: int) -> dict[str, int]:
    """Count the objects in the network namespace of a process."""

    def listing(*command: str) -> Any:
        launcher = ("nsenter", f"--net=/proc/{pid}/ns/net")
        ran = subprocess.run([*launcher, *command], capture_output=True, check=True, timeout=COMMAND_TIMEOUT_S)  # noqa: S603
        return json.loads(ran.stdout or "[]")

    ruleset = listing("nft", "--json", "list", "ruleset")["nftables"]
    sets = [entry[kind] for entry in ruleset for kind in ("set", "map") if kind in entry]
    # The kernel expires the elements of a set with a timeout, such as the recently used services. They are no leak.
    lasting_sets = [entry for entry in sets if "timeout" not in entry]
    return {
        "nftables rules": sum("rule" in entry for entry in ruleset),
        "nftables chains and sets": sum("chain" in entry for entry in ruleset) + len(sets),
        "nftables set elements": sum(len(entry.get("elem", ())) for entry in lasting_sets),
        "qdiscs": sum(qdisc["kind"] != "noqueue" for qdisc in listing("tc", "-json", "qdisc", "show")),
        **{name: len(listing(*command)) for name, command in LISTINGS.items()},
    }


def _find_process(*fragments: str) -> int:
    """Return the PID of the process whose name and command line contain all the fragments."""
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            command = file.with_name("stat").read_bytes() + file.read_bytes()
            if all(fragment.encode() in command for fragment in fragments):
                return int(file.parent.name)
    raise LookupError(f"no process has {' and '.join(fragments)} in its command line")


def _sandboxer_pid(directory: Path) -> int:
    with dial(directory) as connection:
        return int(struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])


def _disk_bytes(directory: Path) -> int:
    """Return the space that a directory tree occupies, ignoring files that vanish meanwhile."""
    total = 0
    for parent, directories, files in os.walk(directory):
        for name in (*directories, *files):
            with contextlib.suppress(OSError):
                total += 512 * os.lstat(os.path.join(parent, name)).st_blocks
    return total
