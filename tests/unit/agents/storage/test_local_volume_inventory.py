"""Missing and unknown local volumes, with the real hook, directory, inventory and state machine."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from agents.prestart.hooks import Launch, NodeFault, PrestartDelayed
from agents.storage import local_volume_inventory
from agents.storage.local_volume_inventory import LocalVolumes
from agents.storage.volume_mounts import VolumeDirectory
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.volumes import Entries
from scheduler.sessions.volumes import InventoryTracker
from tests.support.scheduler.local_volumes import REMOVE, reason, volume_job
from tests.support.scheduler.scheduler_world import NODE_FAULT, STOPPED
from tests.support.scheduler.traced_world import TracedWorld

DB = "default/db.0"
REMOVE_UNKNOWN = commands.RemoveVolume("default", "data", "a1")
ADOPT = commands.AdoptVolume("default", "data", "a1", 1)


class Node:
    """The volumes of a1, connected to a state machine."""

    def __init__(self, directory: Path, world: TracedWorld) -> None:
        self.world = world
        self.volume = directory / "volumes/local/default/data"
        self.hook = LocalVolumes("a1", VolumeDirectory(directory), Mock())
        self.tracker = InventoryTracker(world.state, "a1", self._commit)

    async def _commit(self, entries: Entries) -> None:
        self.world.apply(commands.ReportVolumes("a1", "i1", entries, self.world.now_ms))

    async def sync(self) -> None:
        self.hook.remove(self.world.state.store.volumes.removed_on("a1"))
        await self.hook.collect(frozenset())
        while update := self.hook.next_update():
            self.tracker.on_heartbeat(update)
        await self.tracker.compare()

    async def attempt(self) -> str:
        """Return what the assigned attempt waits for, or "" if it may start."""
        [assignment], _ = self.world.state.desired_for("a1")
        try:
            await self.hook.prestart(Launch.of(assignment))
        except PrestartDelayed as delay:
            return str(delay)
        return ""

    async def start(self) -> None:
        """Place db here, and take it through the creation of its volume."""
        assert self.world.plan(self.world.at(DB, "a1")).placed
        assert "accept the new volume" in await self.attempt()
        await self.sync()
        assert await self.attempt() == ""

    def states(self) -> list[str]:
        """Return the states of the volumes, as a replica that loads a snapshot sees them."""
        state, restored = self.world.state, FSM()
        restored.restore(state.index, state.term, state.freeze().chunks())
        volumes = restored.store.volumes
        assert (volumes.missing, volumes.on_node("a1")) == (
            state.store.volumes.missing,
            state.store.volumes.on_node("a1"),
        )
        return [*(row.state.value for row in volumes.named), *("unknown" for _ in volumes.unknown)]


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node on which db has written to its volume, and is about to start again."""
    monkeypatch.setattr(local_volume_inventory, "SCAN_INTERVAL_S", 0)
    monkeypatch.setattr(local_volume_inventory, "SCAN_IDLE_FACTOR", 0)
    node = Node(tmp_path, TracedWorld("a1", "a2"))
    node.world.submit(volume_job("db"))
    await node.start()
    (node.volume / "data/row").touch()
    return node


def leave_mount_point(volume: Path) -> None:
    shutil.rmtree(volume / "data")
    (volume / "data/lost+found").mkdir(parents=True)


DAMAGE: dict[str, Callable[[Path], object]] = {
    "all volumes": lambda volume: shutil.rmtree(volume.parents[2]),
    "the volume": shutil.rmtree,
    "its data": lambda volume: shutil.rmtree(volume / "data"),
    "empty mount point": leave_mount_point,
    "another volume": lambda volume: (volume / "epoch").write_text("77"),
    "its index": lambda volume: (volume / "epoch").unlink(),
}


@pytest.mark.parametrize("lost", DAMAGE)
async def test_attempt_waits_until_the_files_of_its_volume_return(node: Node, tmp_path: Path, lost: str) -> None:
    shutil.copytree(node.volume, tmp_path / "saved")
    DAMAGE[lost](node.volume)
    assert "missing on a1" in await node.attempt()
    await node.sync()
    assert node.states()[0] == "missing"
    assert "missing on a1" in await node.attempt()
    shutil.copytree(tmp_path / "saved", node.volume, dirs_exist_ok=True)
    await node.sync()
    assert (await node.attempt(), node.states()) == ("", ["ready"])


async def test_volume_that_its_workload_emptied_is_not_missing(node: Node) -> None:
    (node.volume / "data/row").unlink()
    assert await node.attempt() == ""


async def test_removing_a_missing_volume_gives_the_waiting_allocation_an_empty_one(node: Node) -> None:
    assert node.world.apply(REMOVE).code == "volume-in-use"
    leave_mount_point(node.volume)
    await node.sync()
    assert node.world.apply(REMOVE).outcome == "removed"
    node.world.ends(DB, STOPPED)
    await node.start()
    assert node.world.finding("local-volumes").ok


async def test_missing_volume_is_not_removed_under_a_running_workload(node: Node) -> None:
    node.world.runs(DB)
    shutil.rmtree(node.volume)
    await node.sync()
    assert (node.states(), node.world.apply(REMOVE).code) == (["missing"], "volume-in-use")


async def test_volume_of_a_removed_node_is_missing_until_the_node_returns_with_it(node: Node) -> None:
    node.world.lose("a1")
    node.world.apply(commands.RemoveNode("a1", node.world.now_ms))
    assert node.states() == ["missing"]
    node.world.register("a1")
    await node.sync()
    assert node.states() == ["ready"]


async def test_files_that_return_after_their_removal_are_kept(node: Node, tmp_path: Path) -> None:
    node.volume.rename(tmp_path / "saved")
    await node.sync()
    node.world.apply(REMOVE)
    (tmp_path / "saved").rename(node.volume)
    await node.sync()
    assert (node.states(), (node.volume / "data/row").exists()) == (["unknown"], True)


async def test_copy_of_a_deleted_volume_is_not_deleted_again(node: Node, tmp_path: Path) -> None:
    shutil.copytree(node.volume, tmp_path / "saved")
    node.world.stop("db")
    node.world.ends(DB, STOPPED)
    node.world.apply(REMOVE)
    await node.sync()
    assert not node.volume.exists()
    (tmp_path / "saved").rename(node.volume)
    await node.sync()
    assert node.states() == ["unknown"]


async def test_volume_whose_creation_failed_is_still_new(tmp_path: Path) -> None:
    node = Node(tmp_path, TracedWorld("a1"))
    node.world.submit(volume_job("db"))
    node.world.schedule()
    (tmp_path / "volumes").touch()
    with pytest.raises(NodeFault, match="cannot create volume"):
        await node.attempt()
    await node.sync()
    node.world.ends(DB, NODE_FAULT)
    assert node.states() == ["new"]
    (tmp_path / "volumes").unlink()
    node.world.now_ms += 60_000
    await node.start()


@pytest.mark.parametrize("adopts", [True, False])
async def test_unknown_volume_blocks_its_name_until_it_is_adopted_or_removed(
    node: Node, tmp_path: Path, adopts: bool
) -> None:
    node = Node(tmp_path, TracedWorld("a1", "a2"))  # a backup from before the volume
    await node.sync()
    node.world.submit(volume_job("db"))
    assert (node.states(), node.world.schedule().placed) == (["unknown"], ())
    assert "a1 has an unknown volume default/data" in reason(node.world, "db")
    assert node.world.apply(REMOVE).code == "no-such-volume"
    assert not node.world.apply(ADOPT if adopts else REMOVE_UNKNOWN).code
    await node.sync()
    if adopts:
        node.world.schedule()
        assert await node.attempt() == ""
    else:
        await node.start()
    assert (node.states(), (node.volume / "data/row").exists()) == (["ready"], adopts)


async def test_job_that_is_placed_before_the_unknown_volume_is_reported_does_not_start(
    node: Node, tmp_path: Path
) -> None:
    node = Node(tmp_path, world := TracedWorld("a1", "a2", "a3"))
    world.submit(volume_job("db"))
    index = world.plan(world.at(DB, "a2")).index
    await node.sync()
    world.apply(commands.ReportVolumes("a2", "i1", (("default/data", index),), world.now_ms))
    assert node.states() == ["new", "unknown"]
    assert world.apply(ADOPT).outcome == "adopted"
    world.ends(DB, STOPPED)
    world.schedule()
    assert await node.attempt() == ""
    assert world.finding("local-volumes").ok


async def test_inventory_is_sent_in_pages_and_only_the_last_is_complete(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_volume_inventory, "ENTRIES_MAX", 1)
    shutil.copytree(node.volume, node.volume.with_name("other"))
    await node.hook.collect(frozenset())
    node.hook.session_started()
    assert [update.complete for update in iter(node.hook.next_update, None)] == [False, True]
