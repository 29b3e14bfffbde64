"""Skerry works on a Python that was built without pidfds and memfds."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agents.sandboxer.drivers.oci import start_copier

PORTABLE_BUILD = """
import fcntl, os, signal, subprocess, sys
for module in (os, signal, fcntl):
    for name in [*vars(module)]:
        if any(part in name.upper() for part in ("PIDFD", "MEMFD", "MFD_", "SEAL")):
            delattr(module, name)
"""
USE = """
from cluster.runtime import linux_fds

def raises(kind, function, *arguments):
    try:
        function(*arguments)
    except kind:
        return True

child = subprocess.Popen(["sleep", "60"])
pidfd = linux_fds.pidfd_open(child.pid)
linux_fds.pidfd_send_signal(pidfd, signal.SIGTERM)
assert os.waitid(linux_fds.P_PIDFD, pidfd, os.WEXITED).si_status == signal.SIGTERM
assert raises(ProcessLookupError, linux_fds.pidfd_send_signal, pidfd, signal.SIGTERM)

assert not os.get_inheritable(linux_fds.memfd_create("private"))
assert os.get_inheritable(linux_fds.memfd_create("shared", 0))
file = linux_fds.memfd_create("sealed", linux_fds.MFD_CLOEXEC | linux_fds.MFD_ALLOW_SEALING)
os.write(file, b"text")
seals = linux_fds.F_SEAL_SHRINK | linux_fds.F_SEAL_GROW | linux_fds.F_SEAL_WRITE | linux_fds.F_SEAL_SEAL
fcntl.fcntl(file, linux_fds.F_ADD_SEALS, seals)
assert raises(PermissionError, os.pwrite, file, b"x", 0)
assert raises(PermissionError, os.ftruncate, file, 0)
assert raises(PermissionError, os.ftruncate, file, 9)
assert not hasattr(os, "pidfd_open"), "an import has patched the standard library"
"""


@pytest.mark.parametrize("start", ["import agents.sandboxer.__main__", "import skerry.cli.main"])
def test_pidfds_and_memfds_work_on_a_portable_build(start: str) -> None:
    subprocess.run([sys.executable, "-c", f"{PORTABLE_BUILD}\n{start}\n{USE}"], check=True, timeout=60)


def test_container_setup_needs_only_the_standard_library() -> None:
    command = [sys.executable, "-S", "-E", "-c", "import agents.entrypoint, agents.sandboxer.cgroups.detect"]
    subprocess.run(command, cwd=Path(__file__).parents[4], check=True, timeout=60)


def test_output_is_copied_where_posix_spawn_lacks_setsid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_spawn, pids = os.posix_spawn, []

    def spawn(*arguments, setsid=False, **options):
        if setsid:
            raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
        pids.append(real_spawn(*arguments, **options))

    monkeypatch.setattr(os, "posix_spawn", spawn)
    monkeypatch.setattr(os, "fchown", lambda *_: None)
    with open(start_copier(os.open(tmp_path / "output", os.O_WRONLY | os.O_CREAT), 0), "wb") as pipe:
        assert os.getpgid(pids[0]) == pids[0]
        pipe.write(b"text")
    os.waitpid(pids[0], 0)
    assert (tmp_path / "output").read_text() == "text"
