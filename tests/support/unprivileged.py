"""Run ``skerry`` as an ordinary user: ``python -m tests.support.unprivileged FLAGS ARGUMENT...``. Needs root.

The working directory becomes the user's home. FLAGS are those of unshare(2) that a seccomp filter denies, or 0.
"""

from __future__ import annotations

import errno
import os
import platform
import signal
import stat
import struct
import sys
from pathlib import Path

from agents.sandboxer.linux import seccomp, syscalls
from agents.sandboxer.linux.netlink import Netlink

UID = 54_321
CHECKOUT = Path(__file__).resolve().parents[2]


def _expose(paths: list[Path]) -> None:
    """Make the paths reachable in this mount namespace, even below a private directory such as /root."""
    opened = {path: os.open(path, os.O_PATH) for path in sorted(paths)}
    for path, fd in opened.items():
        for parent in reversed(path.parents):
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                syscalls.mount("test", str(parent), "tmpfs", 0, "mode=0755")
        if not path.exists():
            path.mkdir(parents=True)
            syscalls.mount(f"/proc/self/fd/{fd}", str(path), None, syscalls.MS_BIND | syscalls.MS_REC)


def _deny_unshare(flags: int) -> None:
    load, if_equal, if_any_bit, finish = 0x20, 0x15, 0x45, 0x06
    program = [
        (load, 0, 0, 0),  # the call's number
        (if_equal, 0, 3, {"x86_64": 272, "aarch64": 97}[platform.machine()]),
        (load, 0, 0, 16),  # its first argument
        (if_any_bit, 0, 1, flags),
        (finish, 0, 0, 0x5_0000 | errno.EPERM),
        (finish, 0, 0, 0x7FFF_0000),
    ]
    seccomp.Filter(b"".join(struct.pack("HBBI", *instruction) for instruction in program)).install()


def main() -> None:
    home, interpreter = Path.cwd(), Path(sys.executable)
    needed = [home, CHECKOUT, Path(sys.prefix), Path(sys.base_prefix), interpreter.resolve().parents[1]]
    while interpreter.is_symlink():
        interpreter = interpreter.parent / interpreter.readlink()
        needed.append(interpreter.parent)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under nohup it is ignored, which Skerry would respect
    os.umask(0o022)
    os.chown(home, UID, UID)
    syscalls.unshare(syscalls.CLONE_NEWNS | syscalls.CLONE_NEWNET)
    syscalls.mount("none", "/", None, syscalls.MS_REC | syscalls.MS_PRIVATE)
    Netlink().set_up(1)
    _expose(needed)
    os.chdir(home)
    _deny_unshare(int(sys.argv[1]))
    os.setgroups([])
    os.setresgid(UID, UID, UID)
    os.setresuid(UID, UID, UID)
    environment = {"PATH": "/usr/bin:/bin", "HOME": str(home), "TMPDIR": str(home), "PYTHONPATH": str(CHECKOUT)}
    os.execve(sys.executable, [sys.executable, "-P", "-m", "skerry", *sys.argv[2:]], environment)


if __name__ == "__main__":
    main()
