"""Comparing state digests, halting writes and refetching a diverged state."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from raft.core.consistency import DIGESTS_KEPT
from raft.core.events import (
    Apply,
    ApplyDone,
    Digested,
    Diverged,
    LeadershipTransferred,
    ProposalRefused,
    ReadRefused,
    Restore,
    SnapshotReceived,
    SnapshotTaken,
    Split,
    StateDropped,
    TakeDigest,
    TakeSnapshot,
)
from raft.messages import (
    Append,
    Configuration,
    DigestReport,
    Message,
    RefetchRequest,
    Snapshot,
    SnapshotChunk,
    TimeoutNow,
)
from tests.support.raft.manual_cluster import ManualCluster, T

A, B, C = "f0:aa", "f0:bb", "f0:cc"


def led(*names: str, **config: int) -> ManualCluster:
    table = ManualCluster(names or ("n1", "n2", "n3"), **config)
    table.elect("n1")
    return table


def digested(table: ManualCluster, index: int = 16, **digests: str) -> None:
    for name, digest in digests.items():
        table.step(name, Digested(table.now, index, digest))


def told(table: ManualCluster, kind: type) -> dict[str, list[Any]]:
    return {name: found for name in table.names if (found := table.seen(name, kind))}


def applied(table: ManualCluster, count: int) -> int:
    """Commit and apply commands on every replica, and return the last index."""
    table.propose("n1", *[b"%d" % number for number in range(count)])
    table.settle()
    table.beat("n1")
    table.settle()
    last = table["n1"].last_index
    for name in table.names:
        table.step(name, ApplyDone(table.now, last))
    return last


def snapshot_of(table: ManualCluster, name: str, index: int) -> Snapshot:
    return Snapshot(table[name].describe_snapshot(index), 100, 7)


# -- comparing digests -----------------------------------------------------------------------------


def test_equal_digests_change_nothing() -> None:
    table = led()
    digested(table, n1=A, n2=A, n3=A)
    table.settle()
    assert not told(table, Diverged)
    assert not told(table, Split)
    assert [core.digest for core in table.cores] == [(16, A)] * 3


def test_only_the_minority_replica_marks_itself_diverged() -> None:
    table = led()
    digested(table, n1=A, n2=A, n3=B)
    table.settle()
    assert told(table, Diverged) == {"n3": [Diverged(16, B, A, ("n1", "n2"))]}
    assert [name for name in table.names if table[name].diverged] == ["n3"]
    assert not table["n1"].split
    table.propose("n1", b"x")
    assert not table.seen("n1", ProposalRefused)


def test_two_of_five_can_diverge_differently() -> None:
    table = led("n1", "n2", "n3", "n4", "n5")
    digested(table, n1=A, n2=B, n3=C, n4=A, n5=A)
    table.settle()
    assert list(told(table, Diverged)) == ["n2", "n3"]


def test_no_majority_halts_writes_everywhere_and_a_majority_lifts_it() -> None:
    table = led()
    digested(table, n1=A, n2=B)
    table.settle()
    assert table["n1"].split
    table.propose("n1", b"x")
    assert [effect.code for effect in table.seen("n1", ProposalRefused)] == ["state-diverged"]
    digested(table, n3=A)
    table.settle()
    assert not table["n1"].split
    assert table.seen("n1", Split)[-1] == Split(16, ())
    assert list(told(table, Diverged)) == ["n2"]
    table.propose("n1", b"y")
    assert len(table.seen("n1", ProposalRefused)) == 1


def test_three_different_digests_halt_writes_and_discard_no_state() -> None:
    table = led()
    digested(table, n1=A, n2=B, n3=C)
    table.settle()
    assert all(core.split for core in table.cores)
    assert not told(table, Diverged)
    assert table.seen("n1", Split)[-1].digests == (("n1", A), ("n2", B), ("n3", C))


def test_a_later_index_with_a_majority_overrules_an_earlier_one_without() -> None:
    table = led()
    digested(table, 16, n1=A, n2=B)
    table.settle()
    digested(table, 32, n1=C, n2=C, n3=C)
    table.settle()
    assert not any(core.split for core in table.cores)
    digested(table, 16, n3=C)
    table.settle()
    assert not any(core.split for core in table.cores), "an old index halts nothing"


def test_single_later_digest_does_not_resume_writes() -> None:
    table = led()
    digested(table, 16, n1=A, n2=B)
    table.settle()
    digested(table, 32, n1=C)
    table.settle()
    assert table["n1"].split
    assert table["n2"].split


def test_digest_of_replaced_store_is_ignored() -> None:
    table = led()
    digested(table, 16, n1=A, n2=B)
    table.settle()
    assert table["n1"].split
    configuration = Configuration("c" * 32, 1, {"n1": table.stores["n1"], "n2": "d" * 32, "n3": table.stores["n3"]})
    table["n1"]._state.configurations.rebase(2, configuration)
    table["n1"]._state.refresh_configuration()
    started = table.now
    while table["n1"].split:
        table.beat("n1")
        table.settle(("n1", "n3"))
        assert table.now <= started + 9 * T


def test_digest_is_resent_only_to_silent_peers() -> None:
    table = led()
    digested(table, n1=A, n2=A)
    table.take(lambda sender, to, message: "n3" in (sender, to))
    table.deliver()
    table.deliver()
    table.take()
    assert table["n2"].next_deadline_ns() <= table.now + 8 * T
    table.now += 8 * T
    table.tick("n2", table.now)
    asked = [(to, message) for _, to, message in table.mail if isinstance(message, DigestReport)]
    assert asked == [("n3", DigestReport(16, A, wants_reply=True))]


def test_digest_reply_gets_no_reply() -> None:
    table = led()
    digested(table, n1=A, n2=A)
    table.take()
    table.receive("n1", "n2", DigestReport(16, A, wants_reply=False))
    assert not table.mail
    table.receive("n1", "n2", DigestReport(16, A, wants_reply=True))
    assert table.mail == [("n2", "n1", DigestReport(16, A, wants_reply=False))]


def test_digest_of_unknown_store_is_ignored() -> None:
    table = led()
    digested(table, n1=A)
    table.receive("n2", "n1", DigestReport(16, B, wants_reply=False), store="9" * 32)
    table.receive("n3", "n1", DigestReport(16, B, wants_reply=False))
    assert not told(table, Diverged)


def test_only_the_newest_digests_are_remembered() -> None:
    table = led()
    for number in range(1, 3 * DIGESTS_KEPT):
        table.receive("n2", "n1", DigestReport(16 * number, B, wants_reply=False))
        table.receive("n3", "n1", DigestReport(16 * number, B, wants_reply=False))
    digested(table, 16, n1=A)
    assert not told(table, Diverged), "it is too long ago to be compared"
    digested(table, 16 * (3 * DIGESTS_KEPT - 1), n1=A)
    assert list(told(table, Diverged)) == ["n1"]


@pytest.mark.parametrize("digest", ["", "aa", "f0:", ":aa", "f0:AA", "f0:" + "a" * 65])
def test_malformed_digest_fails_to_decode(digest: str) -> None:
    raw = msgspec.msgpack.encode(DigestReport(16, digest, wants_reply=False))
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(raw, type=Message)


# -- a leader in the minority ----------------------------------------------------------------------


def test_diverged_leader_transfers_to_a_majority_voter() -> None:
    table = led()
    digested(table, n1=B, n2=A, n3=A)
    table.read("n1", 1)
    table.settle()
    assert table["n1"].role == "follower"
    assert "leader" in (table["n2"].role, table["n3"].role)
    assert not table.seen("n1", LeadershipTransferred), "nobody asked for it"


def test_diverged_leader_rejects_proposals_and_reads() -> None:
    table = led()
    digested(table, n2=A, n3=A)
    table.settle()
    table.read("n1", 1)
    digested(table, n1=B)
    table.propose("n1", b"x")
    table.read("n1", 2)
    assert [effect.code for effect in table.seen("n1", ProposalRefused)] == ["handing-over"]
    assert [effect.id for effect in table.seen("n1", ReadRefused)] == [1, 2]


def test_diverged_leader_retries_transfer_after_election_timeout() -> None:
    table = led()
    digested(table, n2=A, n3=A)
    table.settle()
    digested(table, n1=B)
    first = [to for _, to, message in table.mail if isinstance(message, TimeoutNow)]
    table.take()
    for _ in range(6):
        table.beat("n1")
        for _ in range(2):
            table.deliver(lambda sender, to, message: not isinstance(message, TimeoutNow))
            table.sync()
    again = [to for _, to, message in table.mail if isinstance(message, TimeoutNow)]
    assert len(first) == 1
    assert again


# -- refetching the state --------------------------------------------------------------------------


def diverged_follower(table: ManualCluster) -> None:
    """n3's state has diverged, and n3 has stopped using it."""
    digested(table, n1=A, n2=A, n3=B)
    table.settle(("n1", "n2", "n3"))
    table.step("n3", StateDropped(table.now))


def test_the_follower_asks_its_leader_for_a_newer_snapshot_than_its_own() -> None:
    table = led()
    last = applied(table, 4)
    table.step("n3", SnapshotTaken(table.now, snapshot_of(table, "n3", last - 1)))
    diverged_follower(table)
    assert ("n3", "n1", RefetchRequest(table["n1"].term, last - 1)) in table.mail
    table.take()
    assert table["n3"].next_deadline_ns() <= table.now + T
    table.now += T
    table.tick("n3", table.now)
    assert [message for _, _, message in table.mail if isinstance(message, RefetchRequest)], "messages may be lost"


def test_leader_takes_snapshot_if_needed_and_sends_it_alongside_entries() -> None:
    table = led()
    last = applied(table, 4)
    diverged_follower(table)
    table.settle()
    assert table.seen("n1", TakeSnapshot) == [TakeSnapshot(0)]
    table.step("n1", SnapshotTaken(table.now, snapshot_of(table, "n1", last)))
    table.now += T
    table.tick("n3", table.now)
    table.deliver(lambda sender, to, message: isinstance(message, RefetchRequest))
    assert [to for _, to, message in table.mail if isinstance(message, SnapshotChunk)] == ["n3"]
    table.propose("n1", b"x")
    assert [to for _, to, message in table.mail if isinstance(message, Append) and message.entries] == ["n2", "n3"]


def test_leader_appends_noop_to_get_a_newer_snapshot() -> None:
    """The cluster is idle, and the diverged snapshot is at its last index.

    The correct snapshot must be newer, so that a restart loads it first.
    """
    table = led()
    last = applied(table, 4)
    for name in ("n1", "n3"):
        table.step(name, SnapshotTaken(table.now, snapshot_of(table, name, last)))
    diverged_follower(table)
    table.settle()
    assert table["n1"].last_index == last + 1
    assert table.seen("n1", TakeSnapshot) == [TakeSnapshot(last)]
    for _ in range(12):
        table.beat("n1")
        table.settle()
        table.tick("n3", table.now)
        table.settle()
    assert len(table.seen("n1", TakeSnapshot)) > 2, "it is asked again"
    assert table["n1"].last_index == last + 1, "once is enough"


def test_refetch_replaces_state_keeps_log_and_reapplies_entries() -> None:
    table = led()
    last = applied(table, 4)
    diverged_follower(table)
    taken = snapshot_of(table, "n1", last - 2)
    before = table.terms("n3")
    effects = table.step("n3", SnapshotReceived(table.now, taken))
    assert [type(effect) for effect in effects] == [Restore, Apply]
    assert [entry.index for entry in effects[1].entries] == [last - 1, last]  # type: ignore[union-attr]
    assert not [effect for effect in effects if "Persist" in type(effect).__name__]
    assert table.terms("n3") == before
    assert (table["n3"].commit_index, table["n3"].applied_index) == (last, last - 2)
    assert not table["n3"].diverged
    assert table["n3"].digest == (0, ""), "what was said of the state before is void"
    table.step("n3", ApplyDone(table.now, last))


def test_refetch_ignores_snapshot_that_is_not_newer() -> None:
    table = led()
    last = applied(table, 4)
    table.step("n3", SnapshotTaken(table.now, snapshot_of(table, "n3", last)))
    diverged_follower(table)
    effects = table.step("n3", SnapshotReceived(table.now, snapshot_of(table, "n1", last)))
    assert not [effect for effect in effects if isinstance(effect, Restore)]
    assert table["n3"].diverged


def test_the_next_digest_of_the_new_state_is_compared_again() -> None:
    table = led()
    last = applied(table, 4)
    diverged_follower(table)
    table.step("n3", SnapshotReceived(table.now, snapshot_of(table, "n1", last - 1)))
    digested(table, 16, n3=A)
    table.settle()
    assert not table["n3"].diverged
    digested(table, 32, n1=A, n2=A, n3=B)
    table.settle()
    assert table["n3"].diverged


def test_digest_of_discarded_state_is_ignored() -> None:
    table = led()
    diverged_follower(table)
    table.take()
    digested(table, 32, n3=C)
    assert not table.mail
    assert table["n3"].digest == (16, B)


def test_diverged_leader_does_not_serve_refetch() -> None:
    table = led()
    applied(table, 4)
    table.step("n1", StateDropped(table.now))
    table.receive("n3", "n1", RefetchRequest(table["n1"].term, 0))
    assert not table.seen("n1", TakeSnapshot)


def test_refetch_transfer_ends_when_requests_stop() -> None:
    table = led()
    last = applied(table, 4)
    table.step("n1", SnapshotTaken(table.now, snapshot_of(table, "n1", last)))
    table.receive("n3", "n1", RefetchRequest(table["n1"].term, 0))
    assert table["n1"].is_sending(snapshot_of(table, "n1", last).id)
    for _ in range(40):
        table.beat("n1")
        table.settle()
    assert not table["n1"].is_sending(snapshot_of(table, "n1", last).id)


def test_skipped_digest_is_computed_on_request_if_still_current() -> None:
    """A replica skips a digest if it restarted, or installed a snapshot at exactly that index."""
    table = led()
    last = applied(table, 4)
    digested(table, last, n1=A)
    table.deliver(lambda sender, to, message: isinstance(message, DigestReport))
    assert told(table, TakeDigest) == {name: [TakeDigest(last)] for name in ("n2", "n3")}
    table.receive("n1", "n2", DigestReport(last - 1, A, wants_reply=True))
    assert table.seen("n2", TakeDigest) == [TakeDigest(last)], "that state is gone"


def test_halted_cluster_compares_at_the_applied_index() -> None:
    """The third replica has no digest at the index where two differ, so only a new comparison can break the tie."""
    table = led()
    last = applied(table, 4)
    digested(table, last - 2, n1=A, n2=B)
    table.settle()
    assert table["n1"].split
    started = table.now
    while not table.seen("n1", TakeDigest):
        table.beat("n1")
        table.settle()
        assert table.now <= started + 9 * T
    assert table.seen("n1", TakeDigest) == [TakeDigest(last)]
    digested(table, last, n1=A, n2=B, n3=A)
    table.settle()
    assert not table["n1"].split
    assert list(told(table, Diverged)) == ["n2"]


def test_replica_that_diverges_again_gets_a_newer_snapshot() -> None:
    """The leader may not have noticed yet that the first transfer is over."""
    table = led()
    last = applied(table, 4)
    first, second = snapshot_of(table, "n1", last - 1), snapshot_of(table, "n1", last)
    table.step("n1", SnapshotTaken(table.now, first))
    table.receive("n3", "n1", RefetchRequest(table["n1"].term, 0))
    assert table["n1"].is_sending(first.id)
    table.receive("n3", "n1", RefetchRequest(table["n1"].term, last - 1))
    assert table.seen("n1", TakeSnapshot)[-1] == TakeSnapshot(last - 1)
    table.step("n1", SnapshotTaken(table.now, second))
    table.receive("n3", "n1", RefetchRequest(table["n1"].term, last - 1))
    assert table["n1"].is_sending(second.id)
