"""Mount the node's static BusyBox into the members of an experiment, so that commands work in any image."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from agents.faults.protocol import COMMAND_PID_VARIABLE, STOP_FAULTS_PROGRAM
from agents.images.hook import resolve_in
from agents.prestart.hooks import Launch
from agents.sandboxer.drivers.microvm.guest import is_static
from agents.sandboxer.messages import Mount
from cluster.runtime.files import replacing
from scheduler.model.agent_protocol import Key
from scheduler.model.containers.drivers import DRIVERS
from scheduler.model.containers.task import Task

TARGET: Final = "/.skerry"
INTERPRETERS: Final = {"/bin/sh": "sh", "/usr/bin/env": "busybox"}
"""The paths that scripts name in their first line, and the files that stand in for them in an image without a shell."""
LIST_TIMEOUT_S: Final = 10.0

_RUN_TOOLS_IN_PROCESS: Final = ("ash", "find", "xargs")
_SHELL: Final = f'#!{TARGET}/bin/ash\nexec {TARGET}/bin/ash "$@"\n'
"""The copy that is the shell has only one name. It must be ``ash``, by which it runs scripts without a ``#!`` line."""
_STOP_FAULTS: Final = f"""\
#!{TARGET}/bin/ash
streams=/proc/${COMMAND_PID_VARIABLE}/fd
echo "$1" >"$streams/1" && read -r code <"$streams/0" && exit "$code"
"""


class Toolbox:
    """A directory with a copy of BusyBox and a link for each of its tools. It is filled when it is first needed.

    Attributes:
        without_shell: The attempts that have no shell, each with the reason why this node could not provide one.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._is_installed = False
        self.without_shell: dict[Key, str] = {}

    def add_to(self, launch: Launch) -> None:
        """Give the tools to a main container that has an image, if the node has them. Blocks."""
        rootfs = launch.spec.get("rootfs")
        if not rootfs or not isinstance(launch.container, Task) or "exec" in DRIVERS[launch.driver].refuses:
            return
        key = (launch.assignment.allocation, launch.assignment.epoch)
        search_path = launch.env["PATH"].split(":")
        has_shell = any(_may_exist(launch, f"{directory}/sh") for directory in search_path)
        try:
            self._install()
        except (OSError, subprocess.SubprocessError) as error:
            if not has_shell:
                self.without_shell[key] = str(error)
            return
        self.without_shell.pop(key, None)
        for target, name in INTERPRETERS.items():
            if not has_shell and not _may_exist(launch, target):
                launch.mounts.append(Mount(str(self._directory / "bin" / name), target, read_only=True))
        launch.mounts.append(Mount(str(self._directory), TARGET, read_only=True))
        launch.env["PATH"] += f":{TARGET}/bin"

    def collect(self, live: frozenset[Key]) -> None:
        """Forget the attempts other than `live`."""
        self.without_shell = {key: why for key, why in self.without_shell.items() if key in live}

    def _install(self) -> None:
        if self._is_installed:
            return
        # Alpine's package has the first name.
        program = shutil.which("busybox.static") or shutil.which("busybox")
        if program is None:
            raise OSError("busybox is not installed")
        if not is_static(program):
            raise OSError(f"{program} is not linked statically")
        tools = self._directory / "bin"
        for directory in (self._directory, tools):
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755)
        command = [program, "--list"]
        names = subprocess.check_output(command, text=True, timeout=LIST_TIMEOUT_S).split()  # noqa: S603
        if "ash" not in names:
            raise OSError(f"{program} was built without ash")
        for name, content in _programs_that_obey_path(Path(program).read_bytes(), names).items():
            _replace(tools / name, content)
        for name in names:
            with contextlib.suppress(FileExistsError):
                (tools / name).symlink_to("busybox")
        _replace(self._directory / Path(STOP_FAULTS_PROGRAM).name, _STOP_FAULTS.encode())
        self._is_installed = True


def _programs_that_obey_path(busybox: bytes, names: list[str]) -> dict[str, bytes]:
    """Return copies of BusyBox, by file name, that look up every command in PATH.

    Debian builds BusyBox to prefer its own tools, and no option turns that off. ``timeout 1 wget`` would therefore
    ignore the image's wget, and aliases do not reach that far. Only strings are changed, and they keep their lengths.

    Raises:
        OSError: The program does not contain the table of its tools' `names`.
    """
    table = "\0".join(names).encode()
    if table not in busybox:
        raise OSError("busybox is compressed, or has an unknown format")
    # Most tools start another one by executing this path, and search PATH if that fails.
    programs = {"busybox": busybox.replace(b"/proc/self/exe\0", b"/proc/self/nil\0"), "sh": _SHELL.encode()}
    # Each of the others gets a copy that knows no other tool. The fillers keep its place in the sorted table.
    for position, name in enumerate(names):
        if name in _RUN_TOOLS_IN_PROCESS:
            before = ["\x01" * len(other) for other in names[:position]]
            after = ["\x7f" * len(other) for other in names[position + 1 :]]
            programs[name] = busybox.replace(table, "\0".join([*before, name, *after]).encode())
    return programs


def _replace(file: Path, data: bytes) -> None:
    """Write a program atomically, because the members of an earlier agent may be running it."""
    with replacing(file) as program:
        program.write(data)
        os.fchmod(program.fileno(), 0o755)


def _may_exist(launch: Launch, path: str) -> bool:
    """Return False only if the image has nothing at `path`, and no volume covers it."""
    rootfs = Path(launch.spec["rootfs"])
    try:
        file = resolve_in(rootfs, path)
        if not any(file.is_relative_to(resolve_in(rootfs, mount.target)) for mount in launch.mounts):
            os.lstat(file)
    except (OSError, ValueError) as error:
        return not isinstance(error, FileNotFoundError)
    return True
