"""Run a command in a real sandboxer, and read its output."""

from __future__ import annotations

from pathlib import Path

from agents.sandboxer.messages import WorkloadRecord
from testbed.sandboxer.rig import Rig, assignment


def read_output(record: WorkloadRecord) -> str:
    return "".join(Path(record.output, stream).read_text() for stream in ("stdout", "stderr"))


async def output_of(rig: Rig, allocation: str, *command: str, network: str = "none", code: int | None = 0) -> str:
    """Run a program until it exits, and return its output."""
    record = await rig.client.start(assignment(allocation, *command, network=network, memory=256 << 20, pids=100))
    ended = await rig.exited(allocation)
    said = read_output(record)
    assert ended.exit is not None
    assert code is None or ended.exit.code == code, (ended.exit, said)
    return said
