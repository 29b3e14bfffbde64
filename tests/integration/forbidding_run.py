"""Run a sandboxer as a root user that cannot create user namespaces: ``forbidding_run.py DIRECTORY``.

The limit is set inside a temporary user namespace, so the host's setting does not change.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import traceback
from pathlib import Path
from typing import NoReturn

from agents.sandboxer.linux import syscalls
from testbed.sandboxer.blocking_client import BlockingClient


def main(directory: Path) -> None:
    made, mapped = os.pipe(), os.pipe()
    child = os.fork()
    if child == 0:
        syscalls.unshare(syscalls.CLONE_NEWUSER)
        os.write(made[1], b"m")
        os.read(mapped[0], 1)
        syscalls.unshare(syscalls.CLONE_NEWPID)
        first = os.fork()
        if first == 0:
            inside(directory)
        os._exit(os.waitstatus_to_exitcode(os.waitpid(first, 0)[1]))
    os.read(made[0], 1)
    for kind in ("uid", "gid"):
        Path(f"/proc/{child}/{kind}_map").write_text("0 0 4294967295")
    os.write(mapped[1], b"m")
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def inside(directory: Path) -> NoReturn:
    """Run as PID 1 of a PID namespace in the new user namespace, as in a container. Its exit ends all processes."""
    status = 1
    try:
        syscalls.unshare(syscalls.CLONE_NEWNS)
        syscalls.mount("none", "/", None, syscalls.MS_REC | syscalls.MS_PRIVATE)
        syscalls.mount("proc", "/proc", "proc", 0)
        Path("/proc/sys/user/max_user_namespaces").write_text("0")
        print(json.dumps(run(directory)), flush=True)
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def run(directory: Path) -> dict[str, object]:
    directory.mkdir()
    command = [sys.executable, "-S", "-s", "-m", "agents.sandboxer", "--detach", "--dir", str(directory)]
    command += ["--node", "nf", "--cluster", "rig", "--cgroups", "none"]
    with (directory / "log").open("ab") as log:
        subprocess.run(command, stdout=log, stderr=log, timeout=30, check=True)
    client = BlockingClient(directory)
    script = "id -u; echo works > here; cat here"
    record = client.start("f/w.0", "/bin/sh", "-c", script, network="none", memory_bytes=1 << 30)
    exit_ = client.exit_of("f/w.0")
    inside = Path(record["output"], "stdout").read_text()
    client.ask("shutdown", stop_workloads=True)
    return {
        "isolation": client.hello["isolation"],
        "why": client.hello["isolation_why"],
        "exit": exit_,
        "inside": inside,
    }


if __name__ == "__main__":
    main(Path(sys.argv[1]))
