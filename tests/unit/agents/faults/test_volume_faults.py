"""Destructive faults touch only an experiment's own files, and only once."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from agents.errors import FaultFailed
from agents.faults.experiments import Experiments, Member, Place
from agents.faults.protocol import DiskProof, Experiment, LeasedFault, ProcessFault
from agents.faults.table import FaultTable
from agents.faults.volume_files import checksums, describe_losses, list_files
from agents.faults.volumes import VolumeFaults
from agents.storage.experiment_disks import ExperimentDisk
from cluster.faults.effects import NodeAction, NodeEffect
from cluster.runtime.trees import remove_tree
from tests.support.hostile_files import nest

MEMBER = "run/db.0"
FLIP, WIPE = NodeAction(flip_bit=True), NodeAction(wipe=True)


class Node:
    """One member with a disk at /data and a hostPath at /host."""

    def __init__(self, directory: Path) -> None:
        self.table = FaultTable(AsyncMock(), lambda: Mock(list=AsyncMock(return_value=[])), Mock())
        self.experiments = Experiments(directory, set)
        self.faults = VolumeFaults(self.experiments, self.table)
        self.disk = ExperimentDisk(directory / "experiments/run/0")
        self.host, self.volume = directory / "host", directory / "volume"

    async def deploy(self) -> None:
        await self.experiments.begin("run", Experiment(has_disks=True, disposable=("*.conf",)), ())
        self.disk.create(0)
        self.host.mkdir()
        self.volume.mkdir()
        disk = Place("disk", str(self.disk.data), "", "/data", volume=str(self.volume))
        state = self.experiments.state("run")
        state.members[MEMBER] = Member({"": [disk, Place("kept", str(self.host), "", "/host")]})
        state.since_ns = 0

    async def inject(self, action: NodeAction, target: str = MEMBER, *, is_renewal: bool = False) -> DiskProof:
        fault = ProcessFault.of([target], NodeEffect(powered_off=True), action)
        await self.table.put("1", LeasedFault("f1", 60_000, processes=fault, is_renewal=is_renewal))
        return (await self.faults.apply("1", [target]))[target]


@pytest.fixture
async def node(tmp_path: Path) -> Node:
    node = Node(tmp_path)
    await node.deploy()
    return node


@pytest.mark.parametrize("action", [FLIP, WIPE])
async def test_planted_links_are_not_followed(node: Node, action: NodeAction) -> None:
    for name in ("soft", "hard"):
        (node.host / name).write_text("precious")
    (node.disk.data / "directory").symlink_to(node.host)
    (node.disk.data / "soft").symlink_to(node.host / "soft")
    (node.disk.data / "hard").hardlink_to(node.host / "hard")
    assert (await node.inject(action)).problem
    assert [file.read_text() for file in node.host.iterdir()] == ["precious"] * 2
    (node.disk.data / "sub-path").symlink_to(node.host)
    with pytest.raises(OSError, match="cross-device"):
        list_files(node.disk.data, "sub-path", "/data")


async def test_one_bit_of_used_data_flips_although_the_request_is_repeated(node: Node) -> None:
    file = node.disk.data / "wal"
    file.write_bytes(bytes(50_000) + b"\xff" + bytes(50_000))
    proof = await node.inject(FLIP)
    assert await node.inject(FLIP, is_renewal=True) == proof
    assert "byte 50,000 in /data/wal" in proof.text
    assert int.from_bytes(file.read_bytes()).bit_count() == 7


async def test_agent_that_missed_the_injection_does_no_damage(node: Node) -> None:
    with pytest.raises(FaultFailed, match="ended before"):
        await node.inject(WIPE, is_renewal=True)


async def test_existing_jobs_and_volumes_cannot_become_targets(node: Node, tmp_path: Path) -> None:
    (tmp_path / "volumes/local/stored/data").mkdir(parents=True)
    for namespace in ("stored", "running"):
        with pytest.raises(FaultFailed, match="in use"):
            await node.experiments.begin(namespace, Experiment(has_disks=True), [("running/db.0", 1)])
    with pytest.raises(FaultFailed, match="not created by an experiment"):
        await node.inject(WIPE, "stored/db.0")


async def test_volume_of_another_member_is_not_wiped(node: Node) -> None:
    members = node.experiments.state("run").members
    members["run/backup.0"] = members[MEMBER]
    with pytest.raises(FaultFailed, match="shares a volume"):
        await node.inject(WIPE)


@pytest.mark.parametrize(("name", "is_proven"), [("db.pid", True), ("db.conf", True), ("0001.log", False)])
async def test_state_outside_the_volumes_leaves_a_fault_unproven(node: Node, name: str, is_proven: bool) -> None:
    (node.disk.data / "wal").write_text("1")
    (node.host / name).write_text("1")
    proof = await node.inject(WIPE)
    assert bool(proof.problem) != is_proven
    assert f"/host/{name}" in (proof.problem or proof.text)


def test_every_kind_of_loss_is_described(tmp_path: Path) -> None:
    for name in "abcd":
        (tmp_path / name).write_text("new")
    before = list_files(tmp_path, "", "/")
    sums = checksums(before)
    (tmp_path / "a").rename(tmp_path / "a.tmp")
    (tmp_path / "b").write_text("n\0")
    (tmp_path / "c").write_text("old")
    losses = describe_losses(before, sums, list_files(tmp_path, "", "/"))
    assert [f"{name} {change}" for name, change in losses.items()] == [
        "/a vanished with its 3 bytes",
        "/b lost at least 2 of 3 bytes",
        "/c went back to older contents",
        "/a.tmp reappeared",
    ]


@pytest.mark.parametrize(("depth", "name"), [(1500, "d"), (30, "n" * 200)], ids=["levels", "bytes"])
@pytest.mark.parametrize(("action", "effect"), [(FLIP, "/data/wal was flipped"), (WIPE, "erased")])
@pytest.mark.slow_combinations
async def test_deep_tree_neither_stops_a_fault_nor_hides_a_file_from_it(
    node: Node, depth: int, name: str, action: NodeAction, effect: str
) -> None:
    (node.disk.data / "wal").write_text("data")
    nest(node.disk.data, depth, name)
    nest(node.host, depth, name)
    try:
        assert "/wal" in checksums([file for file in list_files(node.disk.data, "", "/") if not file.is_unsearched])
        proof = await node.inject(action)
        assert effect in proof.text
        assert ("it did not reach /host/" in proof.problem) == (action == WIPE)  # a flipped bit needs only one file
    finally:
        remove_tree(node.disk.data)
        remove_tree(node.host)
