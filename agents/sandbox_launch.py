from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from pathlib import Path

from msgspec import Struct

from agents.sandboxer import protocol
from raft.errors import SkerryError

CONNECT_TIMEOUT_S = 15.0


class SandboxerUnavailable(SkerryError):
    """No sandboxer is listening in the data directory, and none could be started."""

    code = "sandboxer-unavailable"
    retryable = True


class SandboxerOptions(Struct, frozen=True, kw_only=True):
    """Command-line options for a new sandboxer."""

    node: str
    cluster: str
    cgroup_root: str | None = None
    """Parent of the node's cgroups in each hierarchy, such as ``/my.slice``. None means the root."""
    cgroups: str = "auto"
    """auto | v1 | hybrid | v2 | none."""
    bridge_subnet: str = ""
    """Subnet for bridge networking, such as ``10.200.4.0/22``. Empty picks a free one."""
    users: str = ""
    """Host UIDs for workloads: ``FIRST:COUNT`` or ``off``. Empty uses the default range."""
    trace_dir: str | None = None
    output_bytes_max: int = 8 << 20
    """Disk space per output stream, above which the oldest output is dropped."""
    revision: str = ""


async def open_socket(directory: Path, options: SandboxerOptions | None) -> socket.socket:
    """Connect to the sandboxer. If none is listening and `options` is given, launch one first."""
    try:
        return dial(directory)
    except OSError as error:
        reason = str(error)
    if options is None:
        raise SandboxerUnavailable(f"no sandboxer is listening in {directory}: {reason}", hint="start an agent there")
    failure = await asyncio.to_thread(launch, directory, options)
    try:  # even if the launch failed: a concurrent launch may have won
        return dial(directory)
    except OSError as error:
        raise SandboxerUnavailable(
            f"the sandboxer of {directory} did not start: {failure or error}",
            hint=f"see {directory / protocol.LOG_NAME}",
        ) from error


def dial(directory: Path) -> socket.socket:
    """Connect to the sandboxer socket in `directory`. Raises OSError if nothing is listening."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
    try:
        fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sock.connect(protocol.socket_path(str(directory), fd))
        finally:
            os.close(fd)
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def launch(directory: Path, options: SandboxerOptions) -> str:
    """Launch a detached sandboxer with a minimal environment, and block until it listens.

    ``-S`` keeps site-packages off its path, so it can import only the standard library.

    Returns:
        An error message, or "" on success.
    """
    directory.mkdir(parents=True, exist_ok=True)
    root = Path(__file__).resolve().parent.parent
    command = [sys.executable, "-S", "-s", "-m", "agents.sandboxer", "--detach", "--dir", str(directory.resolve())]
    command += ["--node", options.node, "--cluster", options.cluster, "--cgroups", options.cgroups]
    command += ["--output-bytes-max", str(options.output_bytes_max)]
    if options.cgroup_root:
        command += ["--cgroup-root", options.cgroup_root]
    if options.bridge_subnet:
        command += ["--bridge-subnet", options.bridge_subnet]
    if options.users:
        command += ["--users", options.users]
    if options.trace_dir:
        command += ["--trace-dir", str(Path(options.trace_dir).resolve())]
    if options.revision:
        command += ["--revision", options.revision]
    environment = {"PATH": os.environ.get("PATH", os.defpath), "PYTHONPATH": str(root), "LANG": "C.UTF-8"}
    with (directory / protocol.LOG_NAME).open("ab") as log:
        try:
            done = subprocess.run(  # noqa: S603 - our own module
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                cwd="/",
                start_new_session=True,
                timeout=CONNECT_TIMEOUT_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
    return "" if done.returncode == 0 else f"exit status {done.returncode}; its log ends with: {_log_tail(directory)}"


def _log_tail(directory: Path) -> str:
    try:
        lines = (directory / protocol.LOG_NAME).read_text(errors="replace").strip().splitlines()
    except OSError as error:
        return f"(unreadable: {error})"
    return " / ".join(lines[-3:]) or "(empty)"
