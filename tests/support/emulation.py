"""Debian's BusyBox for a foreign architecture, and QEMU in a private binfmt_misc. Needs root and Linux 6.7.

The packages are only unpacked, because installing QEMU would register it for the whole machine.
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from testbed.sandboxer.guest_kernel import cache, run
from tests.support.images import ARCHITECTURE

FOREIGN, MACHINE = ("arm64", "aarch64") if ARCHITECTURE == "amd64" else ("amd64", "x86_64")
_SETUP = """
ip link set lo up
mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
[ -z "$0" ] || printf %s "$0" >/proc/sys/fs/binfmt_misc/register
mount -t tmpfs none /proc/sys/fs/binfmt_misc  # a container cannot see it either
"$@" || exit  # the shell stays, to reap orphans
"""


def unpacked(package: str, architecture: str) -> Path:
    """Return the files of a package. The first call on a machine downloads it."""
    root = cache() / f"{package}-{architecture}"
    with root.with_suffix(".lock").open("w") as lock, tempfile.TemporaryDirectory(dir=cache()) as work:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            apt = ["apt-get", "-oAPT::Sandbox::User=root"]
            if architecture != ARCHITECTURE:
                apt += [f"-oDir::State::Lists={work}", f"-oDir::Cache={work}", f"-oAPT::Architectures::={architecture}"]
                run([*apt, "update"])
            run([*apt, "download", f"{package}:{architecture}"], cwd=work)
            run(["dpkg-deb", "-x", *map(str, Path(work).glob("*.deb")), f"{work}/tree"])
            Path(work, "tree").rename(root)
    return root


def run_with_emulator(*command: str, flags: str | None = "PF") -> subprocess.CompletedProcess[str]:
    """Run a command without a network, with QEMU registered with these `flags`, or with no emulator for None."""
    rule = ""
    if flags is not None:
        qemu = unpacked("qemu-user-static", ARCHITECTURE)
        pattern, interpreter, _ = (qemu / f"usr/lib/binfmt.d/qemu-{MACHINE}.conf").read_text().rsplit(":", 2)
        rule = f"{pattern}:{qemu}{interpreter}:{flags}"
    # Only a program that starts after the IDs are mapped has capabilities.
    unshare = ["unshare", "--user", "--mount", "--net", "sh", "-ec", 'echo; read mapped; exec "$@"', "sh"]
    # The sandboxer returns to its own namespaces, so the new user namespace must own them.
    unshare += ["unshare", "--pid", "--fork", "--mount-proc", "--ipc", "--uts", "sh", "-ec", _SETUP, rule]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*unshare, *command], text=True, process_group=0, **pipes) as process:
        try:
            process.stdout.readline()
            for name in ("uid_map", "gid_map"):
                Path(f"/proc/{process.pid}/{name}").write_text(f"0 0 {2**32 - 1}")
            stdout, stderr = process.communicate("\n", timeout=240)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)
    return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)
