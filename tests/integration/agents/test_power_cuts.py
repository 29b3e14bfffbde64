"""The proof of a power cut on the real kernel. A `sync` elsewhere on the machine disturbs these tests."""

from __future__ import annotations

import asyncio
import subprocess
import time
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from agents.faults.experiments import Experiments, Member, Place
from agents.faults.protocol import Experiment, LeasedFault, ProcessFault
from agents.faults.table import FaultTable
from agents.faults.volumes import VolumeFaults
from agents.storage.experiment_disks import ExperimentDisk
from chaos.faults.node_proof import why_unproven
from cluster.faults.effects import NodeAction, NodeEffect
from raft.storage.segments import segment_name
from skerry.dev.replica_disk import ReplicaDisk

pytestmark = [pytest.mark.root, pytest.mark.soak]
MEMBER = "run/db.0"


@pytest.mark.parametrize(
    ("script", "text", "is_proven"),
    [
        ("echo 1 >>log", "log lost", True),
        ("echo 1 >>log; sync log", "no unsynced data", True),
        ("echo 1 >>log; sync --file-system .", "no unsynced data", False),
        ("sync --file-system .; sleep 0.5; echo 1 >>log; sync log", "no unsynced data", True),
        ("true", "no recent write", True),
        ("echo new >next; sync next; mv next log", "next reappeared", True),
        ("echo new >next; mv next log; sleep 0.1; sync .", "log lost", True),
        ("echo new >next; sync next; mv next log; sync .", "no unsynced data", True),
    ],
)
async def test_power_cut_distinguishes_synced_from_unsynced_writes(
    tmp_path: Path, script: str, text: str, is_proven: bool
):
    table = FaultTable(AsyncMock(), lambda: Mock(list=AsyncMock(return_value=[])), Mock())
    experiments = Experiments(tmp_path, set)
    await experiments.begin("run", Experiment(has_disks=True, loop_bytes=64 << 20), ())
    disk = ExperimentDisk(tmp_path / "experiments/run/0")
    disk.create(64 << 20)
    try:
        (disk.data / "log").write_text("old")
        experiments.state("run").members[MEMBER] = Member({"": [Place("disk", str(disk.data), "", "/data")]})
        await experiments.report("run", sync=True)
        await asyncio.to_thread(subprocess.run, ["sh", "-ec", f"sleep 0.5; {script}"], cwd=disk.data, check=True)
        fault = ProcessFault.of([MEMBER], NodeEffect(powered_off=True), NodeAction())
        await table.put("1", LeasedFault("f1", 60_000, processes=fault))
        proof = (await VolumeFaults(experiments, table).apply("1", [MEMBER]))[MEMBER]
    finally:
        await experiments.collect(frozenset())
    assert text in proof.text
    assert bool(proof.problem) != is_proven


@pytest.mark.parametrize(("option", "is_proven"), [("--data", True), ("--file-system", False)])
async def test_cut_of_a_replica_after_a_writeback_is_unproven(tmp_path: Path, option: str, is_proven: bool):
    disk = ReplicaDisk(tmp_path / "n1", is_loop=True)
    await disk.create()
    try:
        script = f"cd {tmp_path}/n1; echo 1 >{segment_name(1)}; sleep 0.3; sync {option} {segment_name(1)}"
        await asyncio.to_thread(subprocess.run, [*disk.launcher, "sh", "-ec", script], check=True)
        evidence = await disk.power_off(NodeAction())
        repeated = await disk.power_off(NodeAction())
    finally:
        await disk.close()
    assert bool(why_unproven(NodeEffect(powered_off=True), NodeAction(), evidence)) != is_proven
    assert (evidence.is_idle, repeated.is_idle) == (False, True)


def test_writeback_is_noticed_although_the_stamps_are_late(tmp_path: Path):
    disk = ExperimentDisk(tmp_path / "0")
    disk.create(64 << 20)
    try:
        disk.sync()
        time.sleep(1)
        (disk.data / "log").write_text("never synced by its writer")
        written_ns = time.time_ns()
        subprocess.run(["sync", "--file-system", disk.data], check=True)
        disk.stamp()
        assert disk.cut_power() >= written_ns
    finally:
        disk.remove()


def test_sparse_image_on_a_full_host_counts_as_full(tmp_path: Path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100m", "host", tmp_path], check=True)
    disk = ExperimentDisk(tmp_path / "0")
    try:
        disk.create(1 << 30)
        assert not disk.has_filled_itself
        (tmp_path / "other").write_bytes(bytes(60 << 20))
        assert disk.has_filled_itself
    finally:
        disk.remove()
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
