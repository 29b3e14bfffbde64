"""Run a three-member PySyncObj cluster with journals, and generate load inside its leader."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from pathlib import Path
from typing import Any

from benchmarks.raft.cluster import NAMES, LoadFailed, deadline, free_addresses

RELEASE = "0.3.17"


async def install(directory: Path) -> Path:
    """Install PySyncObj into a separate directory. Raises RuntimeError with pip's output."""
    place = directory / "pysyncobj"
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps",
        "--target", str(place), f"pysyncobj=={RELEASE}",
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    output = (await process.communicate())[0]
    if process.returncode:
        raise RuntimeError(f"PySyncObj cannot be installed: {output.decode(errors='replace').strip()[-500:]}")
    return place


class PySyncObj:
    """Three members; use as an async context manager.

    Args:
        directory: for their data.
        installed: what `install` made.
    """

    def __init__(self, directory: Path, installed: Path) -> None:
        self._directory = directory
        self._installed = installed
        self._addresses = dict(zip(NAMES, free_addresses(len(NAMES)), strict=True))
        self._members: dict[str, asyncio.subprocess.Process] = {}

    async def __aenter__(self) -> PySyncObj:
        self._directory.mkdir(parents=True)
        for name, address in self._addresses.items():
            others = [other for other in self._addresses.values() if other != address]
            with open(self._directory / f"{name}.log", "ab") as log:  # noqa: ASYNC230  opened once, written by the child
                self._members[name] = await asyncio.create_subprocess_exec(
                    sys.executable,
                    "-P",  # beside the program lies this module, which has the library's name
                    str(Path(__file__).with_name("pysyncobj_node.py")),
                    str(self._directory / name),
                    address,
                    *others,
                    env={**os.environ, "PYTHONPATH": str(self._installed)},
                    stdin=asyncio.subprocess.PIPE,
                    stdout=asyncio.subprocess.PIPE,
                    stderr=log,
                )
        return self

    async def __aexit__(self, *_: object) -> None:
        for member in self._members.values():
            if member.returncode is None:
                member.kill()
            await member.wait()
        await asyncio.to_thread(shutil.rmtree, self._directory)

    @property
    def pids(self) -> list[int]:
        """The process IDs of all members."""
        return [member.pid for member in self._members.values()]

    async def load(self, outstanding: int, seconds: float, warm_s: float) -> dict[str, float]:
        """Writes inside the leader, each proposed as soon as one before it was applied.

        Raises:
            LoadFailed: some writes were never answered, so that fewer and fewer were outstanding.
        """
        async with deadline("a load on PySyncObj"):
            while True:
                for member in self._members.values():
                    if (await self._call(member, {"do": "status"}))["leads"]:
                        command = {"do": "load", "outstanding": outstanding, "seconds": seconds, "warm_s": warm_s}
                        figures = await self._call(member, command)
                        if figures["unanswered"]:
                            raise LoadFailed(f"PySyncObj never answered {figures['unanswered']} writes")
                        return figures
                await asyncio.sleep(0.1)

    async def _call(self, member: asyncio.subprocess.Process, command: dict[str, Any]) -> dict[str, Any]:
        assert member.stdin is not None, "its input is a pipe"
        assert member.stdout is not None, "its output is a pipe"
        member.stdin.write(json.dumps(command).encode() + b"\n")
        line = await member.stdout.readline()
        if not line:
            raise RuntimeError(f"a member of PySyncObj ended; see the logs in {self._directory}")
        answer: dict[str, Any] = json.loads(line)
        return answer
