"""Faults that destroy a replica's data reach only a new directory, and never claim damage that they did not do."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from chaos.faults.node_proof import why_unproven
from chaos.faults.registry import FAULTS
from cluster.faults import loop_disk
from cluster.faults.effects import NodeAction, NodeEvidence
from raft.storage.segments import segment_name
from skerry.cli.main import run
from skerry.dev.replica_disk import ReplicaDisk
from skerry.errors import DevError
from skerry.experiments.runs import check_replica_disks
from tests.support.scenarios import load_scenario


@pytest.mark.parametrize("is_loop", [False, True])
async def test_existing_directory_is_refused(tmp_path: Path, is_loop: bool) -> None:
    with pytest.raises(DevError, match="File exists"):
        await ReplicaDisk(tmp_path, is_loop=is_loop).create()


def test_plain_directory_is_corrupted_and_wiped_but_cannot_lose_power(tmp_path: Path) -> None:
    disk, log = ReplicaDisk(tmp_path / "n1", is_loop=False), tmp_path / "n1" / segment_name(1)
    asyncio.run(disk.create())

    def apply(**action: bool) -> NodeEvidence:
        return asyncio.run(disk.power_off(NodeAction(**action)))

    log.write_bytes(b"\xff" * 1000 + bytes(9000))
    assert apply(flip_bit=True).undamaged
    log.write_bytes(b"\xff" * 8000 + bytes(9000))
    assert log.name in apply(flip_bit=True).flipped_bit
    assert int.from_bytes(log.read_bytes()).bit_count() == 8 * 8000 - 1
    with pytest.raises(DevError, match="no loop disk"):
        apply()
    assert apply(wipe=True).erased_files == 1
    assert apply(wipe=True).undamaged


@pytest.mark.parametrize("name", ["power", "bit-rot", "wipe"])
def test_fault_without_evidence_is_unproven(name: str) -> None:
    assert why_unproven(FAULTS[name].effect(), FAULTS[name].action(), NodeEvidence())


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("chaos run power-loss", "loop devices need root"),
        ("chaos run power-loss", "--backend sim"),
        ("chaos run wiped-replica --dir .", "would destroy data"),
        ("chaos search leader-killed --fault wipe --address 127.0.0.1:1", "would destroy data"),
        ("dev --dir . --disposable plain --die-with {parent}", "only a new, temporary cluster"),
        ("dev --dir new --disposable plain", "only a new, temporary cluster"),
    ],
)
def test_refusal_comes_before_anything_is_created(command, reason, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(loop_disk, "why_unavailable", lambda: "loop devices need root")
    assert run(command.format(parent=os.getppid()).split()) == 2
    assert reason in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_wipe_needs_no_loop_device(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_disk, "why_unavailable", lambda: "loop devices need root")
    check_replica_disks(load_scenario("wiped-replica"))
