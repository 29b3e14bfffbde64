"""A kernel for microVMs: Debian's cloud kernel, unpacked into the test cache as the runtimes guide describes."""

from __future__ import annotations

import fcntl
import functools
import os
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Any

KERNEL_PACKAGE = "linux-image-cloud-amd64"


@functools.cache
def guest_kernel() -> str:
    """Return a value for ``agent.microvm_kernel``. The first call on a machine downloads the package."""
    root = cache() / "guest"
    with (cache() / "guest.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            [name] = re.findall(r"Depends: (linux-image-\S+)", run(["apt-cache", "depends", KERNEL_PACKAGE]))
            with tempfile.TemporaryDirectory(dir=cache()) as directory:
                run(["apt-get", "-o", "APT::Sandbox::User=root", "download", name], cwd=directory)
                run(["dpkg-deb", "-x", *map(str, Path(directory).glob("*.deb")), f"{directory}/tree"])
                Path(directory, "tree").rename(root)
    return str(next(root.glob("boot/vmlinuz-*")))


def cache() -> Path:
    path = Path(os.environ.get("SKERRY_TEST_CACHE", Path.home() / ".cache" / "skerry-test"))
    path.mkdir(parents=True, exist_ok=True)
    return path


def run(command: list[str], **more: Any) -> str:
    done = subprocess.run(command, check=False, capture_output=True, text=True, **more)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return str(done.stdout)
