"""Snapshot files and their interaction with the log. No power cut loses durable data."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from random import Random

import pytest

from chaos.simulation.os.disk import FaultyDisk, Operation, PowerLost
from cluster.errors import StoreError
from cluster.runtime.rng import SeededRng
from raft.core.log import Log
from raft.errors import StoreCorrupt
from raft.messages import COMMAND, Entry, HardState, Snapshot, SnapshotChunk, SnapshotHeader
from raft.storage import snapshot_files
from raft.storage.log_store import LogStore
from raft.storage.segments import segment_number
from raft.storage.snapshot_files import RECORD_BYTES_MAX, SnapshotDamaged, SnapshotStore, file_name

SEGMENT_BYTES = 4096


def opened(disk: FaultyDisk) -> LogStore:
    return LogStore.open(disk, node_id="n1", cluster_name="c", rng=SeededRng(3), segment_bytes=SEGMENT_BYTES)


def entries(first: int, last: int, term: int = 1) -> list[Entry]:
    return [Entry(term, index, COMMAND, b"%d" % index * 20) for index in range(first, last + 1)]


LOG = Log(entries(1, 400))


def header_at(index: int, tail: int = 0) -> SnapshotHeader:
    return SnapshotHeader(LOG.base_at(index), LOG.base_at(index - tail), 1, b"configuration")


def pieces(index: int) -> Iterator[bytes]:
    return iter([b"state at ", b"%d" % index, b"." * 500])


def filled(disk: FaultyDisk, upto: int) -> LogStore:
    store = opened(disk)
    for first in range(1, upto, 10):
        store.append(HardState(1, "n1"), entries(first, first + 9))
    return store


def state_of(store: LogStore, snapshot: Snapshot) -> bytes:
    return b"".join(store.snapshots.chunks(snapshot))


def segments(disk: FaultyDisk) -> list[int]:
    return [number for name in disk.names() if (number := segment_number(name)) is not None]


def test_snapshot_round_trips_with_any_chunk_sizes() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 20)
    data = [b"", b"a" * (RECORD_BYTES_MAX + 5), b"b", b"c" * 3000]
    written = store.snapshots.write(header_at(10), iter(data))
    store.close()
    disk.crash()
    again = opened(disk.reopen())
    assert again.recovered.snapshot == written
    assert state_of(again, written) == b"".join(data)


def test_log_continues_from_the_snapshot_and_keeps_its_tail() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 100)
    store.snapshots.write(header_at(60, tail=15), pieces(60))
    store.close()
    found = opened(disk.reopen()).recovered
    assert found.base == LOG.base_at(45)
    assert [found.entries[0].index, found.entries[-1].index] == [46, 100]


@pytest.mark.parametrize("operation", ["write", "sync", "rename"])
def test_snapshot_on_a_full_disk_leaves_no_file(operation: Operation) -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 100)
    disk.fail(operation, errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        store.snapshots.write(header_at(90), pieces(90))
    assert not [name for name in disk.names() if name.startswith("snap-")]


def test_segments_are_deleted_only_when_two_snapshots_cover_them() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 200)
    before = segments(disk)
    store.snapshots.write(header_at(100), pieces(100))
    assert store.collect_garbage() == 0
    store.snapshots.write(header_at(200), pieces(200))
    assert store.collect_garbage() > 0
    assert segments(disk) == before[-len(segments(disk)) :], "from the front"
    store.snapshots.write(header_at(200, tail=20), iter([b"again"]))
    store.close()
    found = opened(disk.reopen())
    assert found.recovered.snapshot is not None
    assert (found.last_index, found.hard_state) == (200, HardState(1, "n1"))


def test_a_damaged_snapshot_is_set_aside_and_the_one_before_it_is_used() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 200)
    older = store.snapshots.write(header_at(100), pieces(100))
    newest = store.snapshots.write(header_at(200), pieces(200))
    store.collect_garbage()
    store.close()
    for offset in (0, 14, 60, 300, newest.size_bytes - 3):
        twin = disk.copy()
        twin._state.inode = disk.inode()
        twin.rot(file_name(newest.id), offset)
        again = opened(twin)
        assert again.recovered.snapshot == older, offset
        assert again.snapshots.damaged == [file_name(newest.id)]
        assert again.last_index == 200
        assert state_of(again, older).startswith(b"state at 100")


def test_compacted_log_without_an_intact_snapshot_retires_the_store() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 200)
    for index in (100, 200):
        store.snapshots.write(header_at(index), pieces(index))
    assert store.collect_garbage() > 0
    store.close()
    for snapshot in store.snapshots.complete:
        disk.rot(file_name(snapshot.id), 40)
    with pytest.raises(StoreCorrupt, match="no intact snapshot"):
        opened(disk.reopen())


def test_a_snapshot_of_another_log_retires_the_store() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 100)
    base, tail = LOG.base_at(60), LOG.base_at(40)
    wrong = SnapshotHeader(type(base)(60, 1, 12345), tail, 1, b"configuration")
    store.snapshots.write(wrong, pieces(60))
    store.close()
    with pytest.raises(StoreCorrupt, match="does not match its snapshot"):
        opened(disk.reopen())


def test_install_restarts_the_log_and_deletes_older_files() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 100)
    snapshot = store.snapshots.write(header_at(300), pieces(300))
    store.append(HardState(2, None), entries(301, 303, 2), snapshot.header.base)
    assert store.collect_garbage() > 0, "nothing before it is needed"
    store.close()
    again = opened(disk.reopen())
    assert (again.recovered.base, again.last_index) == (snapshot.header.base, 303)
    again.append(None, entries(303, 305, 2))
    again.close()
    assert opened(disk.reopen()).recovered.entries[-1].index == 305


def test_restarted_log_needs_the_snapshot_it_starts_from() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 100)
    snapshot = store.snapshots.write(header_at(300), pieces(300))
    store.append(HardState(2, None), (), snapshot.header.base)
    store.close()
    disk.rot(file_name(snapshot.id), 60)
    with pytest.raises(StoreCorrupt, match="no intact snapshot"):
        opened(disk.reopen())


def test_power_cut_between_receiving_a_snapshot_and_resetting_the_log_loses_nothing() -> None:
    disk = FaultyDisk(Random(1))
    store = filled(disk, 100)
    snapshot = store.snapshots.write(SnapshotHeader(type(LOG.base)(300, 3, 9), LOG.base_at(250), 1, b"c"), pieces(300))
    store.close()
    disk.crash()
    disk = disk.reopen()
    again = opened(disk)
    assert (again.recovered.base.index, again.recovered.entries) == (300, ())
    assert again.recovered.hard_state == HardState(3, None), "it was led in the snapshot's term"
    again.close()
    assert opened(disk.reopen()).recovered.snapshot == snapshot, "the log says so by now"


def work(store: LogStore) -> Iterator[str]:
    """Append entries, write snapshots and delete old files. Yield after each step."""
    for index in (60, 120, 180):
        for first in range(index - 59, index, 10):
            store.append(HardState(1, "n1"), entries(first, first + 9))
            yield f"log {first + 9}"
        store.snapshots.write(header_at(index, tail=10), pieces(index))
        yield f"snapshot {index}"
        store.collect_garbage()
        yield f"tidy {index}"


def finished(done: list[str], kind: str) -> int:
    return max((int(step.split()[1]) for step in done if step.startswith(kind)), default=0)


@pytest.mark.parametrize("torn", [False, True])
def test_power_cut_at_any_operation_keeps_durable_data(torn: bool) -> None:
    crashes = 0
    for point in range(1, 400):
        disk = FaultyDisk(Random(point), torn=torn)
        store = opened(disk)
        disk.crash_at(point)
        done: list[str] = []
        try:
            done.extend(work(store))
        except (PowerLost, StoreError):
            crashes += 1
        else:
            break
        again = opened(disk.reopen())
        log, snapshot = finished(done, "log"), finished(done, "snapshot")
        assert again.last_index in (log, log + 10), point
        assert (again.recovered.snapshot.index if again.recovered.snapshot else 0) in (snapshot, log), point
        if again.recovered.snapshot is not None:
            index = again.recovered.snapshot.index
            assert state_of(again, again.recovered.snapshot) == b"".join(pieces(index))
        assert [entry.index for entry in again.recovered.entries] == list(
            range(again.recovered.base.index + 1, again.last_index + 1)
        )
    assert crashes > 60, "the power went at every operation"


# -- receiving -------------------------------------------------------------------------------------


def source() -> tuple[SnapshotStore, Snapshot]:
    store = filled(FaultyDisk(Random(2)), 100)
    return store.snapshots, store.snapshots.write(header_at(90), iter([b"x" * 50] * 40))


def chunk(giver: SnapshotStore, snapshot: Snapshot, offset: int, size: int = 300) -> SnapshotChunk:
    return SnapshotChunk(1, snapshot.id, offset, giver.read(snapshot.id, offset, size))


def test_chunks_rebuild_the_file_and_are_accepted_only_in_order() -> None:
    giver, snapshot = source()
    taker = opened(FaultyDisk(Random(3))).snapshots
    offset, complete = taker.write_chunk(SnapshotChunk(1, snapshot.id, 0, b""))
    assert (offset, complete) == (0, None)
    while complete is None:
        piece = chunk(giver, snapshot, offset)
        before = offset
        offset, complete = taker.write_chunk(piece)
        if complete is None:
            assert taker.write_chunk(piece) == (offset, None), "a piece that comes twice changes nothing"
            assert taker.write_chunk(chunk(giver, snapshot, before + 1)) == (offset, None)
    assert complete == snapshot
    assert b"".join(taker.chunks(complete)) == b"x" * 2000


def test_restarted_receiver_resumes_after_the_intact_prefix() -> None:
    giver, snapshot = source()
    disk = FaultyDisk(Random(3))
    taker = opened(disk).snapshots
    offset = 0
    while offset < 1200:
        offset, _ = taker.write_chunk(chunk(giver, snapshot, offset))
    disk.kill()
    disk = disk.reopen()
    name = next(name for name in disk.names() if name.endswith(".part"))
    disk.rot(name, 1000)
    taker = opened(disk).snapshots
    resumed, _ = taker.write_chunk(SnapshotChunk(1, snapshot.id, 0, b""))
    assert 800 < resumed <= 1000, "up to the record that is damaged"
    complete = None
    while complete is None:
        resumed, complete = taker.write_chunk(chunk(giver, snapshot, resumed))
    assert complete == snapshot


@pytest.mark.parametrize(
    ("operation", "after"),
    [*(("write", after) for after in range(8)), *(("sync", after) for after in range(4)), ("rename", 0),
     ("sync_directory", 0)],
)  # fmt: skip
def test_partial_file_is_deleted_after_a_disk_full_error(
    operation: Operation, after: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failed sync the kernel may drop the unwritten pages, and a later sync would not report that."""
    monkeypatch.setattr(snapshot_files, "SYNC_EVERY_BYTES", 500)
    giver, snapshot = source()
    disk = FaultyDisk(Random(3))
    taker = opened(disk).snapshots
    disk.fail(operation, errno.ENOSPC, after=after)
    offset, complete = 0, None
    while complete is None:
        try:
            offset, complete = taker.write_chunk(chunk(giver, snapshot, offset))
        except OSError:
            offset, _ = taker.write_chunk(SnapshotChunk(1, snapshot.id, 0, b""))
    disk.crash()
    again = SnapshotStore.open(disk.reopen())
    assert (again.complete, again.damaged) == ((snapshot,), [])


def test_chunks_of_different_files_with_the_same_index_are_not_mixed() -> None:
    giver, snapshot = source()
    other = giver.write(header_at(90), iter([b"y" * 50] * 40))
    disk = FaultyDisk(Random(3))
    taker = opened(disk).snapshots
    taker.write_chunk(chunk(giver, snapshot, 0))
    assert taker.write_chunk(chunk(giver, other, 300)) == (0, None), "restarted from offset 0"
    assert len([name for name in disk.names() if name.endswith(".part")]) == 1


def test_received_file_that_fails_verification_is_deleted() -> None:
    giver, snapshot = source()
    disk = FaultyDisk(Random(3))
    taker = opened(disk).snapshots
    offset = 0
    while offset < snapshot.size_bytes - 300:
        piece = chunk(giver, snapshot, offset)
        offset, _ = taker.write_chunk(SnapshotChunk(1, piece.snapshot, piece.offset, bytes(reversed(piece.data))))
    assert taker.write_chunk(chunk(giver, snapshot, offset)) == (0, None)
    assert taker.complete == ()
    assert not [name for name in disk.names() if name.endswith(".part")]


def test_corrupt_file_is_not_sent_to_peers() -> None:
    disk = FaultyDisk(Random(2))
    store = filled(disk, 100)
    snapshot = store.snapshots.write(header_at(90), pieces(90))
    disk.rot(file_name(snapshot.id), 200)
    with pytest.raises(SnapshotDamaged):
        store.snapshots.read(snapshot.id, 0, 100)
    assert store.snapshots.complete == ()
    with pytest.raises(SnapshotDamaged, match="gone"):
        store.snapshots.read(snapshot.id, 100, 100)
