"""Move this process into the network of the member ``test``, and keep everything else as the user has it."""

from __future__ import annotations

import fcntl
import os
import re
import socket
from pathlib import Path
from typing import Final

from agents.sandboxer.linux import etc, syscalls
from chaos.scenario.joining import Network
from skerry.experiments.user_namespace import cover

_NS_GET_USERNS: Final = 0xB701
"""From ioctl_ns(2)."""
_ETC: Final = Path("/etc")
_NSCD: Final = "/var/run/nscd"


def join(namespace_fd: int, network: Network) -> None:
    """Enter the member's network namespace, and use its resolver. The process needs a single thread. Raises OSError."""
    uid, gid = os.geteuid(), os.getegid()
    if uid:  # the cluster runs in a user namespace, in which its owner is root
        syscalls.setns(fcntl.ioctl(namespace_fd, _NS_GET_USERNS), syscalls.CLONE_NEWUSER)
    syscalls.setns(namespace_fd, syscalls.CLONE_NEWNET)
    syscalls.unshare(syscalls.CLONE_NEWNS)
    syscalls.mount("none", "/", None, syscalls.MS_REC | syscalls.MS_SLAVE)
    _use_resolver(network)
    if uid:  # a nested one gives the user's IDs back, and takes all rights over the cluster away
        syscalls.unshare(syscalls.CLONE_NEWUSER)
        syscalls.write_kernel_file("/proc/self/uid_map", f"{uid} 0 1")
        syscalls.write_kernel_file("/proc/self/gid_map", f"{gid} 0 1")


def _use_resolver(network: Network) -> None:
    nsswitch = _ETC / "nsswitch.conf"
    other_databases = re.sub(r"(?m)^\s*hosts:.*", "", nsswitch.read_text(errors="replace") if nsswitch.exists() else "")
    files = {
        "resolv.conf": network.resolv_conf,
        # The machine's own entries could hide a service, as "127.0.0.1 kafka" would.
        "hosts": etc.network_files(socket.gethostname(), network.address, host_network=False)["hosts"],
        # systemd-resolved and nscd answer over Unix sockets, and do not know the cluster's names.
        nsswitch.name: f"{other_databases}\nhosts: files dns\n",
    }
    # A mount on each file would be simpler. But it vanishes when the machine replaces the file, as DHCP clients do.
    cover(_ETC, omitted=files)
    for name, text in files.items():
        (_ETC / name).write_text(text)
        (_ETC / name).chmod(0o644)
    syscalls.mount_read_only(str(_ETC), recursive=False)  # a new file would be lost without a word
    if os.path.isdir(_NSCD):
        syscalls.mount("skerry", _NSCD, "tmpfs", syscalls.MS_RDONLY)
