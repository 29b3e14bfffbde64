"""Find out which architecture a program has, and whether the kernel can emulate it."""

from __future__ import annotations

import asyncio
import struct
import subprocess
from pathlib import Path
from typing import Final

from cluster.runtime.scratch import temporary_directory

MACHINES: Final = {"amd64": 62, "arm64": 183, "riscv64": 243, "ppc64le": 21}
"""ELF's ``e_machine`` for the little-endian 64-bit architectures, in order of preference."""
PROBE_TIMEOUT_S: Final = 20.0
_HEADER: Final = struct.Struct("<16sHH")
"""``e_ident``, ``e_type`` and ``e_machine``; see elf(5). Emulators are registered for these fields."""
_IDENTITY: Final = b"\x7fELF\x02\x01\x01"
_EXECUTABLE: Final = 2
_NOT_EXECUTED: Final = (125, 126, 127)
"""The exit codes of chroot(1) itself."""


def architecture_of(program: Path) -> str:
    """Return the key of `MACHINES` for a program, or "" for any other regular file. Raises OSError."""
    with program.open("rb") as file:
        identity, _, machine = _HEADER.unpack(file.read(_HEADER.size).ljust(_HEADER.size))
    if not identity.startswith(_IDENTITY):
        return ""
    return next((name for name, number in MACHINES.items() if number == machine), "")


async def can_emulate(architecture: str, scratch: Path) -> bool:
    """Return whether containers can execute a foreign architecture. `scratch` must allow programs. Needs root.

    An agent in a container cannot read binfmt_misc. So this executes a bare ELF header in an empty root directory,
    where only an emulator with the flag F works, as in an image. It is enough that the emulator starts.
    """
    return architecture in MACHINES and await asyncio.to_thread(_is_executed, MACHINES[architecture], scratch)


def _is_executed(machine: int, scratch: Path) -> bool:
    with temporary_directory("probe-", scratch) as root:
        probe = root / "probe"
        probe.touch(0o700)
        probe.write_bytes(_HEADER.pack(_IDENTITY, _EXECUTABLE, machine))
        command, environment = ["chroot", str(root), "/probe"], {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
        try:
            done = subprocess.run(command, env=environment, capture_output=True, timeout=PROBE_TIMEOUT_S)  # noqa: S603
        except (OSError, subprocess.TimeoutExpired):
            return False
    return done.returncode not in _NOT_EXECUTED
