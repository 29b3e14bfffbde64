"""Skerry works on a Python that was built without pidfds and memfds."""

from __future__ import annotations

import subprocess
import sys

import pytest

PORTABLE_BUILD = """
import fcntl, os, signal, subprocess, sys
for module in (os, signal, fcntl):
    for name in [*vars(module)]:
        if any(part in name.upper() for part in ("PIDFD", "MEMFD", "MFD_", "SEAL")):
            delattr(module, name)
"""
USE = """
def raises(kind, function, *arguments):
    try:
        function(*arguments)
    except kind:
        return True

child = subprocess.Popen(["sleep", "60"])
pidfd = os.pidfd_open(child.pid)
signal.pidfd_send_signal(pidfd, signal.SIGTERM)
assert os.waitid(os.P_PIDFD, pidfd, os.WEXITED).si_status == signal.SIGTERM
assert raises(ProcessLookupError, signal.pidfd_send_signal, pidfd, signal.SIGTERM)

assert not os.get_inheritable(os.memfd_create("private"))
assert os.get_inheritable(os.memfd_create("shared", 0))
file = os.memfd_create("sealed", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
os.write(file, b"text")
fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_WRITE | fcntl.F_SEAL_SEAL)
assert raises(PermissionError, os.pwrite, file, b"x", 0)
assert raises(PermissionError, os.ftruncate, file, 0)
assert raises(PermissionError, os.ftruncate, file, 9)
"""


@pytest.mark.parametrize("start", ["import agents.sandboxer", "import skerry.cli.main"])
def test_missing_calls_are_added(start: str) -> None:
    subprocess.run([sys.executable, "-c", f"{PORTABLE_BUILD}\n{start}\n{USE}"], check=True, timeout=60)
