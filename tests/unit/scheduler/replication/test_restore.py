"""Restore and recover: corrupt backups, and directories that must not be overwritten."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

import pytest

from cluster.errors import SkerryError, StoreLocked
from cluster.runtime.disk import RealDisk, RealFile
from cluster.runtime.rng import SeededRng
from raft.core.log import Log
from raft.errors import StoreCloned, StoreCorrupt, StoreTooNew
from raft.messages import (
    COMMAND,
    CONFIGURATION,
    NOOP,
    Base,
    Configuration,
    Entry,
    HardState,
    SnapshotHeader,
    decode_configuration,
    encode_configuration,
)
from raft.storage.log_store import LogStore
from raft.storage.segments import SEGMENT_HEADER_BYTES, segment_name
from raft.storage.snapshot_files import SnapshotStore, file_name
from scheduler.fsm import FSM
from scheduler.model.commands import SetOwners, encode
from scheduler.server.restore import (
    DirectoryOwner,
    RestoreError,
    inspect,
    open_survivor,
    recover,
    recover_damaged,
    restore,
)

OWNER = DirectoryOwner("n1", "reef", 1 << 16)
STORES = {"n1": "a" * 32, "n2": "b" * 32, "n3": "c" * 32}
BEFORE = Configuration("d" * 32, 7, STORES, retired=("e" * 32,))
WALL_US = 1_800_000_000_000_000


def owners(epoch: int) -> bytes:
    return encode(SetOwners(epoch, ("n1",), "n1", "", epoch * 100_000), stamp_us=epoch)


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """A snapshot as a replica writes it, of index 3 in term 2."""
    state = FSM()
    state.advance(1, 1)
    state.apply(2, 2, owners(1))
    state.advance(3, 2)
    disk = RealDisk(tmp_path / "replica")
    base = Base(3, 2, 99)
    header = SnapshotHeader(base, base, 1, encode_configuration(BEFORE))
    snapshot = SnapshotStore.open(disk).write(header, state.freeze().chunks())
    disk.close()
    return tmp_path / "replica" / file_name(snapshot.id)


def reopened(directory: Path) -> tuple[Configuration, FSM, int]:
    """Return the configuration, state and term that a replica recovers from a directory."""
    store = LogStore.open(RealDisk(directory), node_id="n1", cluster_name="reef", rng=SeededRng(2))
    try:
        found = store.recovered
        assert found.snapshot is not None
        assert not found.entries
        state = FSM()
        state.restore(found.snapshot.index, found.snapshot.term, store.snapshots.chunks(found.snapshot))
        configuration = decode_configuration(found.snapshot.header.configuration)
        assert configuration.voters == {"n1": store.store_id}
        return configuration, state, found.hard_state.term
    finally:
        store.close()


def test_restore_creates_a_single_voter_cluster_with_higher_indexes(backup: Path, tmp_path: Path) -> None:
    revived = restore(backup, tmp_path / "new", OWNER, SeededRng(1), WALL_US)
    configuration, state, term = reopened(tmp_path / "new")
    assert (configuration.cluster_id, configuration.generation) == (BEFORE.cluster_id, WALL_US // 1000)
    assert configuration.retired == ("e" * 32, *STORES.values())
    assert (state.index, term) == (WALL_US, 3)
    assert state.store.shards.epoch == 1
    assert (revived.index, revived.members_before) == (3, ("n1", "n2", "n3"))


def test_generation_increases_even_if_the_clock_is_zero(backup: Path, tmp_path: Path) -> None:
    assert restore(backup, tmp_path / "new", OWNER, SeededRng(1), 0).generation == 8
    assert reopened(tmp_path / "new")[1].index == 4


def test_any_corrupt_byte_or_truncation_is_detected(backup: Path, tmp_path: Path) -> None:
    data = backup.read_bytes()
    spoilt = tmp_path / "spoilt"
    for place in range(0, len(data), 7):
        for changed in (data[:place], data[:place] + bytes([data[place] ^ 0x40]) + data[place + 1 :]):
            spoilt.write_bytes(changed)
            with pytest.raises((StoreCorrupt, StoreTooNew)):
                restore(spoilt, tmp_path / "new", OWNER, SeededRng(1), WALL_US)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["replica", "spoilt"]


def test_non_empty_directory_is_not_overwritten(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "used").mkdir()
    (tmp_path / "used" / "file").touch()
    for used in (tmp_path / "used", tmp_path / "used" / "file"):
        with pytest.raises(RestoreError):
            restore(backup, used, OWNER, SeededRng(1), WALL_US)
    assert [path.name for path in (tmp_path / "used").iterdir()] == ["file"]
    for nothing in (tmp_path / "missing", tmp_path):
        with pytest.raises(RestoreError):
            inspect(nothing)


def test_empty_directory_is_filled_in_place_because_it_may_be_a_mount(backup: Path, tmp_path: Path) -> None:
    disk, link = tmp_path / "disk", tmp_path / "link"
    (disk / "lost+found").mkdir(parents=True)
    link.symlink_to(disk)
    inode = disk.stat().st_ino
    restore(backup, link, OWNER, SeededRng(1), WALL_US)
    assert disk.stat().st_ino == inode
    assert reopened(disk)[1].index == WALL_US


def test_failed_restore_can_be_retried(backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    for begun in (RealFile, "write_at"), (SnapshotStore, "write"):
        with monkeypatch.context() as patched:
            patched.setattr(*begun, full)
            with pytest.raises(SkerryError):
                restore(backup, tmp_path / "new", OWNER, SeededRng(1), WALL_US)
    restore(backup, tmp_path / "new", OWNER, SeededRng(1), WALL_US)


def lived(directory: Path) -> None:
    """A replica's directory with entry 1, a no-op and a command that was never acknowledged."""
    store = LogStore.open(RealDisk(directory), node_id="n1", cluster_name="reef", rng=SeededRng(1))
    configuration = Configuration("d" * 32, 1, {**STORES, "n1": store.store_id})
    first = Entry(1, 1, CONFIGURATION, encode_configuration(configuration))
    store.append(HardState(4, "n2"), (first, Entry(4, 2, NOOP, b""), Entry(4, 3, COMMAND, owners(1))))
    store.close()


def test_a_survivor_keeps_its_whole_log_and_leads_alone(tmp_path: Path) -> None:
    lived(tmp_path / "n1")
    store, ancestry = open_survivor(tmp_path / "n1", OWNER, SeededRng(1))
    with pytest.raises(StoreLocked):
        open_survivor(tmp_path / "n1", OWNER, SeededRng(1))
    revived = recover(store, ancestry, OWNER, WALL_US)
    store.close()
    configuration, state, term = reopened(tmp_path / "n1")
    assert (state.index, term, state.store.shards.epoch) == (WALL_US, 5, 1)
    assert configuration.retired == ("b" * 32, "c" * 32)
    assert revived.index == 3


def test_recover_fails_without_an_existing_cluster(tmp_path: Path) -> None:
    with pytest.raises(RestoreError):
        open_survivor(tmp_path / "nowhere", OWNER, SeededRng(1))
    assert not (tmp_path / "nowhere").exists()
    LogStore.open(RealDisk(tmp_path / "n1"), node_id="n1", cluster_name="reef", rng=SeededRng(1)).close()
    with pytest.raises(SkerryError, match="empty replica"):
        open_survivor(tmp_path / "n1", OWNER, SeededRng(1))


def test_recovery_until_an_index_discards_later_entries_and_does_not_reuse_their_indexes(tmp_path: Path) -> None:
    lived(tmp_path)
    store, ancestry = open_survivor(tmp_path, OWNER, SeededRng(1), until_index=2)
    assert recover(store, ancestry, OWNER, 0).index == 2
    store.close()
    _, state, _ = reopened(tmp_path)
    assert (state.index, state.store.shards.epoch) == (4, 0)
    for outside in (3, 5):
        with pytest.raises(RestoreError, match="covers indexes 4 to 4"):
            open_survivor(tmp_path, OWNER, SeededRng(1), until_index=outside)


def test_copy_can_be_recovered_and_starts_only_afterwards(tmp_path: Path) -> None:
    lived(tmp_path / "n1")
    copy = shutil.copytree(tmp_path / "n1", tmp_path / "copy")
    open_survivor(copy, OWNER, SeededRng(1))[0].close()  # a preview
    with pytest.raises(StoreCloned):
        reopened(copy)
    store, ancestry = open_survivor(copy, OWNER, SeededRng(1), until_index=2)
    recover(store, ancestry, OWNER, WALL_US)
    store.close()
    assert reopened(copy)[0].generation > ancestry.configuration.generation


def damaged(directory: Path, flipped: str) -> None:
    """Write a log of 8 frames, one entry each, and a snapshot at index 5. Then flip a byte, given as PART:INDEX."""
    store = LogStore.open(
        RealDisk(directory), node_id="n1", cluster_name="reef", rng=SeededRng(1), segment_bytes=1 << 16
    )
    configuration = encode_configuration(Configuration("d" * 32, 1, {**STORES, "n1": store.store_id}))
    entries = [Entry(1, 1, CONFIGURATION, configuration), *(Entry(1, i, COMMAND, owners(i - 1)) for i in range(2, 9))]
    starts, state = [0, SEGMENT_HEADER_BYTES], FSM()
    for entry in entries:
        starts.append(starts[-1] + store.append(HardState(1, None), [entry]))
    for entry in entries[1:5]:
        state.apply(entry.index, 1, entry.data)
    base = Base(5, 1, Log(entries).hash_at(5))
    store.snapshots.write(SnapshotHeader(base, base, 1, configuration), state.freeze().chunks())
    store.close()
    part, index = flipped.split(":")
    data = bytearray((directory / segment_name(1)).read_bytes())
    data[starts[int(index)] + {"header": 20, "body": 80}[part]] ^= 0x40
    (directory / segment_name(1)).write_bytes(data)


@pytest.mark.parametrize("was_retired", [False, True])
@pytest.mark.parametrize(
    ("flipped", "kept"),
    [("header:0", 8), ("header:1", 8), ("body:1", 8), ("header:5", 8), ("body:5", 8), ("body:6", 5), ("body:8", 7)],
)
def test_damage_that_a_snapshot_covers_loses_nothing(
    tmp_path: Path, flipped: str, kept: int, was_retired: bool
) -> None:
    damaged(tmp_path, flipped)
    if was_retired:
        disk = RealDisk(tmp_path)
        LogStore.open(
            disk, node_id="n1", cluster_name="reef", rng=SeededRng(3), segment_bytes=1 << 16, retire_damaged=True
        ).close()
    before = {file: file.read_bytes() for file in tmp_path.rglob("*.seg")}
    salvage, previous = open_survivor(tmp_path, OWNER, SeededRng(4), salvage=True)
    assert (salvage.last_index, salvage.seen_index) == (kept, 8)
    assert before == {file: file.read_bytes() for file in tmp_path.rglob("*.seg")}, "a preview changes nothing"
    assert recover_damaged(salvage, previous, tmp_path, OWNER, SeededRng(5), WALL_US).index == kept
    assert reopened(tmp_path)[1].store.shards.epoch == kept - 1


def test_damage_at_the_start_of_a_log_without_a_snapshot_cannot_be_recovered(tmp_path: Path) -> None:
    damaged(tmp_path, "body:1")
    next(tmp_path.glob("snap*")).unlink()
    with pytest.raises(SkerryError, match="neither a snapshot nor"):
        open_survivor(tmp_path, OWNER, SeededRng(4), salvage=True)
