"""Compacting the log, and sending and installing snapshots, in the core."""

from __future__ import annotations

import pytest

from cluster.errors import ProtocolViolation
from raft.core.confchange import AddMember
from raft.core.events import (
    Apply,
    ApplyDone,
    ChangeMembers,
    ChunkTaken,
    Committed,
    Installed,
    Persist,
    Persisted,
    Restore,
    Send,
    SendChunk,
    SnapshotLost,
    SnapshotReceived,
    SnapshotTaken,
    TakeChunk,
)
from raft.core.progress import ProgressState
from raft.messages import Append, AppendReply, Snapshot, SnapshotChunk, SnapshotHeader, SnapshotReply
from tests.support.raft.manual_cluster import ManualCluster, T

SIZE = 1000


def snapshot_of(table: ManualCluster, name: str, index: int) -> Snapshot:
    """A durable snapshot of the state at `index`, as that replica would write it."""
    return Snapshot(table[name].describe_snapshot(index), SIZE, 7)


def compacted(*, tail: int = 0, log: int = 6) -> ManualCluster:
    """n1 leads and has compacted all committed entries. n3 has been down from the start."""
    table = ManualCluster(logs={"n3": None}, snapshot_catchup_entries=tail)
    table.elect("n1", among=("n1", "n2"))
    table.propose("n1", *[b"x"] * log)
    table.settle(among=("n1", "n2"))
    core = table["n1"]
    for name in ("n1", "n2"):
        table.now += 1
        apply_all(table, name)
    table.step("n1", SnapshotTaken(table.now, snapshot_of(table, "n1", core.commit_index)))
    table.mail.clear()
    return table


def apply_all(table: ManualCluster, name: str) -> None:
    table.step(name, ApplyDone(table.now, table[name].commit_index))


def behind(*, own: list[int], **config: int) -> tuple[ManualCluster, Snapshot]:
    """n1 leads term 2 with a compacted log. n2's entries have the terms in `own`."""
    table = ManualCluster(logs={"n1": [1] * 8, "n2": own, "n3": [1] * 8}, snapshot_catchup_entries=0, **config)
    table.elect("n1", among=("n1", "n3"))
    apply_all(table, "n1")
    snapshot = snapshot_of(table, "n1", 8)
    table.step("n1", SnapshotTaken(table.now, snapshot))
    table.effects["n1"].clear()
    return table, snapshot


def sends(effects: list[object], kind: type) -> list[Send]:
    return [effect for effect in effects if isinstance(effect, Send) and isinstance(effect.message, kind)]


def test_snapshot_compacts_the_log_except_for_its_tail() -> None:
    table = compacted(tail=3)
    core = table["n1"]
    assert core.log.first_index == core.commit_index - 3 + 1
    assert core.log.hash_at(core.last_index) == table["n2"].log.hash_at(core.last_index), "the hash chain goes on"
    assert core.snapshot is not None
    assert core.snapshot.header.tail.index == core.log.base_index


def test_snapshot_holds_the_configuration_at_its_index() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.beat("n1")
    table.settle()
    core = table["n1"]
    index = core.commit_index
    table.step("n1", ChangeMembers(table.now, 1, AddMember("n4", "n4:1")))
    assert core.configuration_index > index
    assert core.describe_snapshot(index).configuration_index == 1


def test_active_follower_delays_compaction() -> None:
    table = ManualCluster(snapshot_catchup_entries=0)
    table.elect("n1")
    table.propose("n1", *[b"x"] * 6)
    table.settle(among=("n1", "n2"))
    apply_all(table, "n1")
    reached = table["n1"].progress["n3"].match
    table.step("n1", SnapshotTaken(table.now, snapshot_of(table, "n1", table["n1"].commit_index)))
    assert table["n1"].log.base_index == reached, "n3 was heard a moment ago"
    table.now += 20 * T
    table.propose("n1", b"y")
    table.settle(among=("n1", "n2"))
    apply_all(table, "n1")
    table.step("n1", SnapshotTaken(table.now, snapshot_of(table, "n1", table["n1"].commit_index)))
    assert table["n1"].log.base_index > reached, "a silent follower holds nothing back"


def test_lagging_follower_is_probed_and_then_sent_chunks() -> None:
    table, snapshot = behind(own=[1, 1])
    table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    progress = table["n1"].progress["n2"]
    assert progress.state is ProgressState.SNAPSHOT
    questions = sends(table.effects["n1"], SnapshotChunk)
    assert [send.message for send in questions] == [SnapshotChunk(2, snapshot.id, 0, b"")]
    effects = table.receive("n2", "n1", SnapshotReply(2, snapshot.id, 400))
    assert [effect for effect in effects if isinstance(effect, SendChunk)] == [
        SendChunk("n2", 2, snapshot.id, 400, progress.chunk_bytes)
    ], "it goes on where the receiver is"
    again = table.receive("n2", "n1", SnapshotReply(2, snapshot.id, 400))
    assert not [effect for effect in again if isinstance(effect, SendChunk)], "one piece at a time"
    effects = table.receive("n2", "n1", SnapshotReply(2, snapshot.id, 900))
    assert [effect.offset for effect in effects if isinstance(effect, SendChunk)] == [900]
    table.propose("n1", b"later")
    assert not [send for send in sends(table.effects["n1"], Append) if send.to == "n2" and send.message.entries]
    table.receive("n2", "n1", AppendReply(2, True, 8, 0, 0, 0))
    assert progress.state is ProgressState.REPLICATE
    assert progress.next == table["n1"].last_index + 1, "and the entries behind it follow at once"


def test_unanswered_probes_back_off() -> None:
    table, _ = behind(own=[1, 1])
    table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    table.effects["n1"].clear()
    for _ in range(40):
        table.beat("n1")
        table.receive("n3", "n1", AppendReply(2, True, 9, 0, 0, 0))
        table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    questions = len(sends(table.effects["n1"], SnapshotChunk))
    assert 2 <= questions <= 5
    assert len([send for send in sends(table.effects["n1"], Append) if send.to == "n2"]) >= 40, "heartbeats go on"


def test_returning_follower_is_probed_at_once() -> None:
    table, _ = behind(own=[1, 1])
    table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    for _ in range(60):
        table.beat("n1")
        table.receive("n3", "n1", AppendReply(2, True, 9, 0, 0, 0))
    assert table["n1"].progress["n2"].chunk_timeout_ns > 4 * T
    effects = table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    assert len(sends(effects, SnapshotChunk)) == 1


def test_chunk_size_adapts_to_latency() -> None:
    table, snapshot = behind(own=[1, 1])
    table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    progress = table["n1"].progress["n2"]
    table.receive("n2", "n1", SnapshotReply(2, snapshot.id, 0))
    usual = progress.chunk_bytes
    table.now += T // 2
    table.receive("n2", "n1", SnapshotReply(2, snapshot.id, 10))
    assert progress.chunk_bytes == usual // 2
    table.now += 1000
    table.receive("n2", "n1", SnapshotReply(2, snapshot.id, 20))
    assert progress.chunk_bytes == usual


def test_a_lost_file_is_replaced_by_the_newest_snapshot() -> None:
    table, snapshot = behind(own=[1, 1])
    table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    apply_all(table, "n1")
    newer = snapshot_of(table, "n1", table["n1"].commit_index)
    table.step("n1", SnapshotTaken(table.now, newer))
    assert table["n1"].progress["n2"].snapshot == snapshot.id, "the transfer in progress is not restarted"
    table.step("n1", SnapshotLost(table.now, snapshot.id))
    assert table["n1"].progress["n2"].snapshot == newer.id


def received(table: ManualCluster, snapshot: Snapshot) -> list[object]:
    table.receive("n1", "n2", SnapshotChunk(2, snapshot.id, 0, b""))
    table.sync("n2")
    return [*table.step("n2", SnapshotReceived(table.now, snapshot))]


def test_an_installed_snapshot_replaces_log_state_and_configuration_and_is_acknowledged_once_durable() -> None:
    table, snapshot = behind(own=[1, 1])
    effects = received(table, snapshot)
    core = table["n2"]
    persist, restore = effects[0], next(effect for effect in effects if isinstance(effect, Restore))
    assert isinstance(persist, Persist)
    assert (persist.base, persist.entries) == (snapshot.header.base, ())
    assert restore.snapshot == snapshot
    assert (core.commit_index, core.applied_index, core.last_index, core.log.base_index) == (8, 8, 8, 8)
    reply = sends(effects, AppendReply)[-1]
    assert (reply.after_persist, reply.message.accepted, reply.message.match_index) == (True, True, 8)
    assert core.durable_index == 0, "not before the log on disk begins behind it"
    done = table.step("n2", Persisted(table.now, persist.write, 1, 8))
    assert core.durable_index == 8
    assert [effect for effect in done if isinstance(effect, Installed)] == [Installed(2, snapshot.header.base)]


def test_log_that_has_the_snapshots_last_entry_keeps_later_entries() -> None:
    table, snapshot = behind(own=[1] * 12)
    effects = received(table, snapshot)
    assert not [effect for effect in effects if isinstance(effect, Restore | Persist)]
    assert table["n2"].last_index == 12, "entries behind it may be promised"
    assert table["n2"].commit_index == 8, "what it stands for is committed"


def test_unneeded_chunk_is_acknowledged_without_being_written() -> None:
    table, snapshot = behind(own=[1] * 9)
    effects = table.receive("n1", "n2", SnapshotChunk(2, snapshot.id, 0, b""))
    assert not [effect for effect in effects if isinstance(effect, TakeChunk)]
    assert [effect.last for effect in effects if isinstance(effect, Committed)] == [8]
    assert [effect for effect in effects if isinstance(effect, Apply)]
    assert sends(effects, AppendReply)[-1].message.match_index == 8


def test_conflicting_log_is_discarded_entirely() -> None:
    table, snapshot = behind(own=[1, 1, 1, 1, 1])
    effects = received(table, snapshot)
    assert any(isinstance(effect, Restore) for effect in effects)


def test_old_snapshot_rolls_nothing_back() -> None:
    table, snapshot = behind(own=[1, 1])
    effects = received(table, snapshot)
    assert any(isinstance(effect, Restore) for effect in effects)
    header = snapshot.header
    old = Snapshot(SnapshotHeader(header.base.__class__(5, 1, 1), header.tail, 1, header.configuration), SIZE, 9)
    assert not [effect for effect in table.step("n2", SnapshotReceived(table.now, old)) if isinstance(effect, Restore)]
    assert table["n2"].commit_index == 8


def test_chunk_from_an_earlier_term_is_rejected() -> None:
    table, snapshot = behind(own=[1, 1])
    table.receive("n3", "n2", Append(5, 0, 0, 0, 1, ()))
    effects = table.receive("n1", "n2", SnapshotChunk(2, snapshot.id, 0, b"data"))
    assert not [effect for effect in effects if isinstance(effect, TakeChunk)]
    assert [send.message for send in sends(effects, SnapshotReply)] == [SnapshotReply(5, snapshot.id, 0)]
    assert table["n2"].leader == "n3"


def test_invalid_chunk_is_rejected_before_any_change() -> None:
    table, snapshot = behind(own=[1, 1])
    for chunk in (
        SnapshotChunk(2, snapshot.id, SIZE - 1, b"ab"),
        SnapshotChunk(2, snapshot.id.__class__(0, 1, 10, 1), 0, b""),
        SnapshotChunk(2, snapshot.id.__class__(5, 3, 10, 1), 0, b""),
    ):
        with pytest.raises(ProtocolViolation):
            table.receive("n1", "n2", chunk)


def test_chunk_progress_is_reported_to_the_current_leader() -> None:
    table, snapshot = behind(own=[1, 1])
    table.receive("n1", "n2", SnapshotChunk(2, snapshot.id, 0, b"data"))
    table.sync("n2")
    effects = table.step("n2", ChunkTaken(table.now, snapshot.id, 4))
    assert [send.message for send in sends(effects, SnapshotReply)] == [SnapshotReply(2, snapshot.id, 4)]


def test_append_that_overlaps_the_compacted_log_is_trimmed() -> None:
    table, snapshot = behind(own=[1, 1])
    persist = received(table, snapshot)[0]
    assert isinstance(persist, Persist)
    table.step("n2", Persisted(table.now, persist.write, 1, 8))
    sent = tuple(table["n3"].log.slice(5, 9))
    effects = table.receive("n1", "n2", Append(2, 4, 1, 9, 3, sent))
    assert table["n2"].last_index == 9
    assert sends(effects, AppendReply)[-1].message.match_index == 9
    late = table.receive("n1", "n2", Append(2, 2, 1, 9, 3, tuple(table["n3"].log.slice(3, 5))))
    assert sends(late, AppendReply)[-1].message.match_index == 8, "what it stands for is here"
    wrong = tuple(type(entry)(2, entry.index, entry.kind, entry.data) for entry in table["n3"].log.slice(7, 8))
    with pytest.raises(ProtocolViolation):
        table.receive("n1", "n2", Append(2, 6, 2, 9, 3, wrong))


def test_replica_absent_since_bootstrap_catches_up_by_snapshot() -> None:
    table = compacted()
    snapshot = table["n1"].snapshot
    assert snapshot is not None
    table.tick("n3")
    for _ in range(3):
        table.deliver(lambda sender, to, message: "n3" in (sender, to) and not isinstance(message, Append))
    table.receive("n1", "n3", SnapshotChunk(table["n1"].term, snapshot.id, 0, b""))
    table.sync("n3")
    table.step("n3", SnapshotReceived(table.now, snapshot))
    assert table["n3"].configuration == table["n1"].configuration
    assert table["n3"].is_voter


def test_chunks_are_rate_limited() -> None:
    table, snapshot = behind(own=[1, 1], snapshot_bytes_per_s=10_000, snapshot_chunk_bytes=100)
    table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    began, offsets = table.now, []
    effects = table.receive("n2", "n1", SnapshotReply(2, snapshot.id, 0))
    while not offsets or offsets[-1] < SIZE - 100:
        for effect in effects:
            if isinstance(effect, SendChunk):
                offsets.append(effect.offset)
                reached = min(effect.offset + effect.bytes_max, SIZE)
                effects = table.receive("n2", "n1", SnapshotReply(2, snapshot.id, reached))
                break
        else:
            effects = table.tick("n1")
            table.receive("n3", "n1", AppendReply(2, True, 9, 0, 0, 0))
    assert offsets == sorted(set(offsets)), "each once"
    took_ms = (table.now - began) / 1e6
    assert 0.8 * 1000 * SIZE / 10_000 <= took_ms <= 1.2 * 1000 * SIZE / 10_000


def test_follower_catches_up_although_compaction_outpaces_the_transfer() -> None:
    """The log is compacted past each snapshot during its transfer.

    The leader retains more entries for each retry, until the follower catches up.
    """
    table, _ = behind(own=[1, 1], snapshot_entries=1)
    leader, arrived = table["n1"], 0
    table.receive("n2", "n1", AppendReply(2, False, 8, 0, 3, 0))
    while leader.progress["n2"].state is ProgressState.SNAPSHOT:
        arrived += 1
        assert arrived < 8, "it never ends"
        sent = leader.progress["n2"].snapshot
        assert sent is not None
        for _ in range(20):  # append and compact while the snapshot is in transit
            table.propose("n1", b"x")
            table.settle(among=("n1", "n3"))
            apply_all(table, "n1")
            table.receive("n2", "n1", AppendReply(2, False, leader.last_index, 0, 3, 0))
            table.step("n1", SnapshotTaken(table.now, snapshot_of(table, "n1", leader.commit_index)))
        table.beat("n1")
        table.receive("n2", "n1", AppendReply(2, True, sent.index, 0, 0, 0))
    assert arrived > 1
    assert leader.progress["n2"].next > leader.log.base_index
