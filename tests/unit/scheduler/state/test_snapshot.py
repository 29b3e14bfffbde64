"""A state restored from a snapshot equals the original."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import msgpack
import pytest

from scheduler.errors import SnapshotTooNew, SnapshotTooOld
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.types import Gpus, Taint, TaintEffect
from scheduler.state.pages import OBJECTS_SHIFT, Objects, unpacked
from scheduler.state.snapshot import FORMAT, FORMAT_MIN, FrozenState
from tests.support.scheduler.scheduler_world import GIB, OOM, SchedulerWorld, job
from tests.support.scheduler.state_queries import job_detail
from tests.support.scheduler.state_views import whole


def busy() -> SchedulerWorld:
    """Return a world with data in every snapshot section."""
    world = SchedulerWorld("a1", "a2", "a3")
    world.submit(job(replicas=5, ports=(80,)))
    world.submit(job("api", replicas=3, node_selector=(("disk", "ssd"),)))
    world.schedule()
    world.apply(commands.SetNodeLabels("a1", {"disk": "ssd"}, (), world.now_ms))
    world.apply(commands.SetNodeTaints("a3", (Taint("slow", "", TaintEffect.PREFER_NO_SCHEDULE),), (), world.now_ms))
    world.schedule()
    world.runs("default/api.0")
    world.ends("default/api.1", OOM)
    world.submit(job("done", kind="batch"))
    world.schedule()
    world.ends("default/done.0")
    world.submit(job(replicas=2, ports=(80,)))
    world.apply(commands.StopUnknown("a1", (("default/gone.0", 3), ("default/gone.1", 4)), world.now_ms))
    world.cordon("a2")
    world.register("g1", gpus=Gpus(2, "A100"))
    world.submit(job("train", replicas=3, gpu_thousandths=500))
    world.schedule()
    for number in range(3):
        session = world.apply(commands.OpenSession(10_000, f"client {number}", world.now_ms)).session
        world.apply(commands.Once(session, 7, commands.AcquireLock("db", True, world.now_ms)))
    return world


def cut(data: bytes, size: int) -> Iterator[bytes]:
    for start in range(0, len(data), size):
        yield data[start : start + size]


def read_back(state: FSM, data: bytes, size: int = 1 << 16) -> FSM:
    again = FSM()
    again.restore(state.index, state.term, cut(data, size))
    return again


@pytest.mark.parametrize("size", [1, 7, 4096, 1 << 30])
def test_restored_state_is_equal_however_the_stream_is_chunked(size: int) -> None:
    world = busy()
    data = b"".join(world.state.freeze().chunks())
    again = read_back(world.state, data, size)
    assert whole(again) == whole(world.state)
    assert b"".join(again.freeze().chunks()) == data


def test_an_empty_state_can_be_read_back() -> None:
    state = FSM()
    state.advance(1, 1)
    assert whole(read_back(state, b"".join(state.freeze().chunks()))) == whole(state)


def test_restored_and_original_state_stay_equal_under_later_commands() -> None:
    """Both states assign the same row numbers, and schedule jobs in the same order."""
    world = busy()
    again = SchedulerWorld()
    again.state = read_back(world.state, b"".join(world.state.freeze().chunks()))
    again.now_ms, again._request, again._sequence = world.now_ms, world._request, world._sequence
    for one in (world, again):
        one.register("a1", boot="b2")
        one.stop("api")
        one.submit(job("late", replicas=4, priority=3))
        one.cordon("a2", "ready")
        one.now_ms += 60_000
        one.schedule()
        one.schedule()
    assert whole(again.state) == whole(world.state)


def test_rows_freed_by_a_reboot_are_reused_in_the_same_order_on_all_replicas() -> None:
    """The node's newer attempt has the lower row. A replica that was restored from a snapshot cannot know that."""
    world = SchedulerWorld("a1")
    for name in ("x", "y"):
        world.submit(job(name))
        world.schedule()
    world.stop("x")
    world.ends("default/x.0")
    world.apply(commands.Collect(0, 0, 9, world.now_ms))
    world.submit(job("z"))
    world.schedule()
    assert list(world.state.store.nodes.rows[0]) == [1, 0]
    again = SchedulerWorld()
    again.state = read_back(world.state, b"".join(world.state.freeze().chunks()))
    again._request = world._request
    for one in (world, again):
        one.submit(job("y", replicas=0))
        one.submit(job("z", replicas=0))
        one.register("a1", boot="b2")
    assert again.state.digest() == world.state.digest()


def test_a_frozen_state_does_not_change_while_commands_are_applied() -> None:
    world = busy()
    frozen, still = world.state.freeze(), world.state.freeze()
    before, digest = b"".join(frozen.chunks()), frozen.digest()
    world.stop("api")
    world.submit(job(replicas=40, cpu_millicores=7))
    world.schedule()
    world.register("a1", boot="b9", memory=7 * GIB)
    world.apply(commands.StopUnknown("a2", (("default/other.0", 9),), world.now_ms))
    assert b"".join(still.chunks()) == before
    assert still.digest() == digest != world.state.digest()


def test_snapshot_can_be_written_in_a_thread_while_commands_are_applied() -> None:
    world = SchedulerWorld(*(f"a{number}" for number in range(20)), cpu=10**6, pids=10**6, memory=1 << 40)
    world.submit(job(replicas=6_000, ports=()))
    for _ in range(12):
        world.schedule(limit=256)
    frozen, digest = world.state.freeze(), world.state.digest()
    index, placed = world.state.index, sum(len(rows) for rows in world.state.store.nodes.rows)
    assert placed > 11 * 256
    written: list[bytes] = []
    thread = threading.Thread(target=lambda: written.extend(frozen.chunks()))
    thread.start()
    while thread.is_alive() or world.state.index < index + 10:
        world.schedule(limit=32)
        if world.state.index > index + 4_000:
            break
    thread.join(30)
    again = FSM()
    again.restore(index, 1, written)
    assert again.digest() == digest
    assert job_detail(again, "default/web") is not None
    assert sum(len(rows) for rows in again.store.nodes.rows) == placed


@pytest.mark.slow
def test_damage_anywhere_is_noticed_and_changes_nothing() -> None:
    world = busy()
    data = b"".join(world.state.freeze().chunks())
    other = SchedulerWorld("b1")
    before = whole(other.state)
    refused = 0
    for position in range(0, len(data), 41):
        damaged = bytearray(data)
        damaged[position] ^= 0x41
        again = FSM()
        try:
            again.restore(world.state.index, world.state.term, [bytes(damaged)])
        except (ValueError, SnapshotTooNew, SnapshotTooOld):
            refused += 1
            assert (again.index, list(again.store.jobs)) == (0, [])
        else:  # zeros have more than one compressed encoding
            assert whole(again) == whole(world.state)
    assert refused > len(data) // 41 * 0.6
    for length in (0, 3, 4, 100, len(data) // 2, len(data) - 1):
        with pytest.raises(ValueError, match=r"cut short|no state"):
            other.state.restore(world.state.index, world.state.term, [data[:length]])
    with pytest.raises(ValueError, match=r"follows|cut short"):
        other.state.restore(world.state.index, world.state.term, [data, b"\0\0\0\0"])
    assert whole(other.state) == before


def test_the_state_of_another_index_or_term_is_refused() -> None:
    world = busy()
    data = b"".join(world.state.freeze().chunks())
    for index, term in ((world.state.index + 1, world.state.term), (world.state.index, world.state.term + 1)):
        with pytest.raises(ValueError, match="this is the state at"):
            FSM().restore(index, term, [data])


def test_snapshot_from_a_newer_version_is_rejected() -> None:
    world = busy()
    data = b"".join(world.state.freeze().chunks())
    newer = data.replace(bytes([0x94, FORMAT]), bytes([0x94, FORMAT + 1]), 1)
    assert newer != data
    with pytest.raises(SnapshotTooNew, match=f"format {FORMAT + 1}"):
        FSM().restore(world.state.index, world.state.term, [newer])
    unknown = data.replace(b"nodes/stops", b"nodes/stopz", 1)
    with pytest.raises(SnapshotTooNew, match="nodes/stopz"):
        FSM().restore(world.state.index, world.state.term, [unknown])


def test_snapshot_from_before_the_first_release_is_rejected() -> None:
    with pytest.raises(SnapshotTooOld, match=f"format {FORMAT_MIN - 1}"):
        FSM().restore(1, 1, [msgpack.packb([FORMAT_MIN - 1, 1, 1, []])])


@pytest.mark.parametrize("start", ["c6ffffffff", "ddffffffff", "dfffffffff", "91" * 2000, "c1"])
def test_oversized_or_malformed_object_is_rejected_early(start: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.state.snapshot._OBJECT_BYTES_MAX", 1 << 16)
    chunks = iter([bytes.fromhex(start), *[bytes(1024)] * 100])
    with pytest.raises(ValueError, match=r"larger than|exceeds|invalid snapshot"):
        FSM().restore(1, 1, chunks)
    assert list(chunks), "the rest of the stream is not read"


def test_missing_section_reads_as_zeros() -> None:
    world = SchedulerWorld("a1")
    world.submit(job(replicas=2))
    world.schedule()
    state = world.state
    older = FrozenState(state.index, state.term, state.store)
    older._sections = tuple(item for item in older._sections if item[0] not in ("attempts/streak", "nodes/stops"))
    again = FSM()
    again.restore(state.index, state.term, older.chunks())
    assert whole(again) == whole(state)


def test_a_released_state_holds_nothing() -> None:
    frozen = busy().state.freeze()
    frozen.release()
    assert frozen._sections == ()


def test_objects_are_copied_by_pages_on_the_first_write_after_a_freeze() -> None:
    objects: Objects[str] = Objects(str)
    size = 1 << OBJECTS_SHIFT
    objects[1], objects[size + 1] = "one", "two"
    first = objects.freeze()
    objects[1] = "uno"
    second = objects.freeze()
    assert first[1] is second[1], "an untouched page is shared"
    assert list(first[0].parts()) != list(second[0].parts())
    assert (objects[1], objects.get(0), objects.get(9_999), objects.get(-1), 1 in objects, -1 in objects) == (
        "uno", None, None, None, True, False,
    )  # fmt: skip
    objects.discard(size + 1)
    assert (len(objects), list(objects.items())) == (1, [(1, "uno")])
    assert first[1].digest() != objects.freeze()[1].digest()


def test_page_that_decompresses_beyond_the_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    import zlib

    monkeypatch.setattr(f"{unpacked.__module__}.PAGE_BYTES_MAX", 1 << 20)
    bomb = zlib.compress(bytes(2 << 20), 9)
    with pytest.raises(ValueError, match="too large"):
        unpacked(bomb)
