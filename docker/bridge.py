#!/usr/bin/env -S python3 -I -S
"""The container's side of ``docker/skerry``, which runs a command on the files of the host.

- ``bridge start DIRECTORY USER GROUPS UMASK ARGUMENT…`` runs ``skerry ARGUMENT…`` as the host's user.
- ``docker ARGUMENT…``, a link to this file on that command's PATH, asks the host to run Docker. Compose runs
  in the container instead, where it can read only the shared files. The host supplies the program and its variables.
- ``bridge connect`` carries those requests and their responses over the standard streams of one ``docker exec``.
  Sockets and pipes in a shared directory would not cross the virtual machine of Docker Desktop.

A request consists of fields that each end with a null byte: the number of arguments, and the arguments. The response is
the line ``STATUS OUT ERR``, followed by that many bytes of standard output and of standard error.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import BinaryIO

SCRATCH = Path("/run/skerry-bridge")
SOCKET = SCRATCH / "host.sock"
CREDENTIALS = ("SKERRY_TOKEN_FILE", "SKERRY_CA_FILE", "SKERRY_IMAGES_LOCAL_REGISTRY_PASSWORD_FILE")
CONNECT_S = 25.0
CHUNK_BYTES = 1 << 20
PARAMETER = re.compile(r"[a-z][a-z0-9_]*")
HOST_ONLY = ("DOCKER_CONTEXT", "DOCKER_CERT_PATH", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "LD_PRELOAD", "PYTHONHOME")
"""These variables would make Compose look for files that only the host has."""


def start(directory: str, user: str, groups: str, umask: str, arguments: list[str]) -> None:
    """Give the user a copy of the credentials, and replace this process with their command."""
    if user == "owner":  # rootless Docker and Docker Desktop show the host's user under another ID
        uid, gid = os.stat(directory).st_uid, os.stat(directory).st_gid
    else:
        uid, gid = map(int, user.split(":"))
    for variable in CREDENTIALS:
        os.environ[variable] = str(shutil.copy(os.environ[variable], SCRATCH))
        os.chown(os.environ[variable], uid, gid)
    runs = Path(os.environ["SKERRY_DASHBOARD_RUNS"])
    runs.mkdir(exist_ok=True)
    runs.chmod(0o1777)
    (SCRATCH / "bin").mkdir()
    (SCRATCH / "bin/docker").symlink_to(__file__)
    (SCRATCH / "tmp").mkdir()
    os.chown(SCRATCH / "tmp", uid, gid)
    os.environ["PATH"] = f"{SCRATCH / 'bin'}:{os.environ['PATH']}"
    for variable in ("TMPDIR", "XDG_RUNTIME_DIR", "XDG_DATA_HOME", "XDG_CACHE_HOME"):
        os.environ[variable] = str(SCRATCH / "tmp")
    with contextlib.suppress(OSError):  # rootless Docker may not map them
        os.setgroups([int(group) for group in groups.split()])
    os.setgid(gid)
    os.setuid(uid)
    os.umask(int(umask, 8))
    os.chdir(directory)
    os.execvp("skerry", ["skerry", *arguments])  # noqa: S606, S607


def copy_exactly(source: BinaryIO, target: BinaryIO, size: int) -> None:
    """Copy `size` bytes. They are all read even if the target has gone, so that the next response is found."""
    while size:
        chunk = source.read(min(size, CHUNK_BYTES))
        if not chunk:
            raise EOFError
        size -= len(chunk)
        with contextlib.suppress(ConnectionError):
            target.write(chunk)
            target.flush()


def connect() -> None:
    """Pass one request at a time to the host, until the container ends."""
    os.umask(0)
    with socket.create_server(str(SOCKET), family=socket.AF_UNIX) as server:
        while True:
            connection, _ = server.accept()
            with contextlib.suppress(ConnectionError), connection, connection.makefile("wb") as caller:
                sys.stdout.buffer.write(connection.makefile("rb").read())
                sys.stdout.buffer.flush()
                header = sys.stdin.buffer.readline()
                _, out_bytes, err_bytes = map(int, header.split())
                caller.write(header)
                copy_exactly(sys.stdin.buffer, caller, out_bytes + err_bytes)


def ask_host(arguments: list[str], output: BinaryIO) -> int:
    """Send a request to the host, and return its exit code."""
    fields = [str(len(arguments)), *arguments]
    deadline_s = time.monotonic() + CONNECT_S
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as response:
        while connection.connect_ex(str(SOCKET)):
            if time.monotonic() > deadline_s:
                raise EOFError
            time.sleep(0.05)
        connection.sendall(b"".join(os.fsencode(field) + b"\0" for field in fields))
        connection.shutdown(socket.SHUT_WR)
        if not (header := response.readline()):
            raise EOFError
        status, out_bytes, err_bytes = map(int, header.split())
        copy_exactly(response, output, out_bytes)
        copy_exactly(response, sys.stderr.buffer, err_bytes)
    return status


def find_compose(environment: dict[str, str]) -> str | None:
    """Return a copy of the host's Compose if that runs here, or else the image's."""
    copy = SCRATCH / "tmp/docker-compose"
    if not copy.exists():
        with copy.open("w+b") as file:
            ask_host(["compose-program"], file)
            file.seek(0)
            is_linux_binary = file.read(4) == b"\x7fELF"
        if is_linux_binary:
            copy.chmod(0o700)
            try:
                subprocess.run([copy, "version"], env=environment, capture_output=True, check=True)  # noqa: S603
            except (OSError, subprocess.CalledProcessError):  # it needs the host's libraries
                copy.chmod(0o600)
    return str(copy) if os.access(copy, os.X_OK) else shutil.which("docker-compose")


def run_compose(arguments: list[str]) -> str:
    """Become Compose, with the host's variables and the scenario's parameters, or return an error."""
    response = io.BytesIO()
    ask_host(["compose-environment"], response)
    variables = (entry.partition("=") for entry in os.fsdecode(response.getvalue()).split("\0") if entry)
    environment = {name: value for name, _, value in variables if name not in HOST_ONLY}
    environment |= {name: value for name, value in os.environ.items() if PARAMETER.fullmatch(name)}
    environment["DOCKER_CONFIG"] = str(SCRATCH / "tmp")
    if program := find_compose(environment):
        os.execve(program, [program, *arguments], environment)  # noqa: S606
    return "no Compose runs in the container; set SKERRY_COMPOSE_PROGRAM to a Linux binary"


def with_value(argument: str) -> str:
    """Complete ``--build-arg=NAME`` from this environment, because the host refuses to use its own."""
    option, _, name = argument.partition("=")
    return f"{argument}={os.environ[name]}" if option == "--build-arg" and name in os.environ else argument


def main(program: str, arguments: list[str]) -> int | str:
    """Return an exit code or an error."""
    match [Path(program).name, *arguments]:
        case ["docker", *_]:
            try:
                if arguments[:1] == ["compose"]:
                    return run_compose(arguments[1:])
                return ask_host([with_value(argument) for argument in arguments], sys.stdout.buffer)
            except (EOFError, ConnectionError):
                return "docker/skerry on the host does not respond"
        case [_, "connect"]:
            connect()
        case [_, "start", directory, user, groups, umask, *command]:
            start(directory, user, groups, umask, command)
    return __doc__


if __name__ == "__main__":
    sys.exit(main(sys.argv[0], sys.argv[1:]))
