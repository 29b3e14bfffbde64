from __future__ import annotations

import pytest

from raft.core.events import ReadReady, ReadRefused, ReadRequested, Send
from raft.core.reads import FORWARDED_GAP_NS_PER_FOLLOWER
from raft.messages import Append, AppendReply, ReadIndexRequest, ReadIndexResponse
from tests.support.raft.manual_cluster import ManualCluster, T


def _answers(table: ManualCluster, name: str = "n1") -> list[tuple[int, int]]:
    return [(effect.id, effect.index) for effect in table.seen(name, ReadReady)]


def test_a_read_is_released_by_a_quorum_round_begun_after_it() -> None:
    """Dissertation §6.4."""
    table = ManualCluster()
    table.elect("n1")
    table.take()
    effects = table.read("n1", 7, 8)
    rounds = [effect.message.sequence for effect in effects if isinstance(effect, Send)]
    assert rounds == [1, 1]
    assert _answers(table) == []
    table.receive("n2", "n1", AppendReply(2, True, 2, 0, 0, 0))
    assert _answers(table) == [], "an answer to an earlier message proves nothing about now"
    table.receive("n2", "n1", AppendReply(2, True, 2, 0, 0, 1))
    assert _answers(table) == [(7, 2), (8, 2)]


def test_read_index_is_the_commit_index_at_the_time_of_the_request() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.propose("n1", b"x")
    table.settle()
    table.read("n1", 1)
    table.propose("n1", b"y")
    table.settle()
    assert table["n1"].commit_index == 4
    assert _answers(table) == [(1, 3)]


def test_a_new_leader_answers_no_read_before_an_entry_of_its_term_commits() -> None:
    table = ManualCluster()
    table.now = 2 * T
    table.tick("n1")
    for _ in range(4):
        table.deliver()
        table.sync("n1", "n2", "n3")
    assert (table["n1"].role, table["n1"].commit_index) == ("leader", 0)
    table.read("n1", 1)
    assert table["n1"].commit_index == 0
    table.settle()
    assert _answers(table) == [(1, 2)]


def test_follower_rejects_a_read_and_names_the_leader() -> None:
    table = ManualCluster()
    table.elect("n1")
    assert table.read("n2", 5) == [ReadRefused(5, "not-leader", "n1")]


def test_partitioned_leader_fails_reads_with_no_quorum_when_it_steps_down() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.read("n1", 1)
    while table["n1"].role == "leader":
        table.take()
        table.tick("n1")
    assert table.seen("n1", ReadRefused) == [ReadRefused(1, "no-quorum", None)]
    assert table.read("n1", 2) == [ReadRefused(2, "not-leader", None)]


def test_deposed_leader_rejects_pending_reads_and_names_the_new_leader() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.read("n1", 1)
    table.take()
    table.receive("n2", "n1", Append(3, 2, 2, 2, 0, ()))
    assert table.seen("n1", ReadRefused) == [ReadRefused(1, "not-leader", "n2")]


def test_a_refused_append_of_the_same_term_also_confirms_the_leader() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.read("n1", 1)
    table.receive("n2", "n1", AppendReply(2, False, 2, 0, 1, 1))
    assert _answers(table) == [(1, 2)]


def test_reads_share_a_round_when_too_many_rounds_are_in_flight() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.take()
    for number in range(1, 11):
        table.read("n1", number)
    sent = [mail[2].sequence for mail in table.mail if mail[1] == "n2"]
    assert sent == [1, 2, 3, 4]
    table.settle()
    assert [read for read, _ in _answers(table)] == list(range(1, 11))


def test_deferrable_read_is_confirmed_by_the_next_heartbeat_without_extra_messages() -> None:
    table = ManualCluster()
    table.elect("n1")
    assert table.step("n1", ReadRequested(table.now, (1,), wait_ns=T)) == []
    table.settle()
    assert _answers(table) == [], "what was answered before it was asked confirms nothing"
    table.beat("n1")
    assert _answers(table) == [], "nobody has answered yet"
    table.settle()
    assert _answers(table) == [(1, table["n1"].commit_index)]


def test_heartbeat_is_sent_early_for_a_read_with_a_short_wait() -> None:
    table = ManualCluster(election_timeout_ns=16 * T)
    table.elect("n1")
    table.beat("n1")
    table.settle()
    for number, wait_ns in ((1, T), (2, T // 2), (3, 2 * T)):
        table.step("n1", ReadRequested(table.now, (number,), wait_ns=wait_ns))
    assert table["n1"].next_deadline_ns() == table.now + T // 2, "a whole beat is 4 T"
    table.tick("n1")
    assert len([mail for mail in table.mail if mail[1] == "n2"]) == 1, "they share it"
    table.settle()
    assert [number for number, _ in _answers(table)] == [1, 2, 3]


def test_deferrable_read_sees_entries_committed_before_the_request() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.step("n1", ReadRequested(table.now, (1,), wait_ns=T))
    table.propose("n1", b"x")
    table.settle()
    table.step("n1", ReadRequested(table.now, (2,), wait_ns=T))
    table.beat("n1")
    table.settle()
    assert _answers(table)[-1] == (2, 3), "not the index of those that waited before it"


def test_deferrable_read_shares_the_round_of_an_urgent_read() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.step("n1", ReadRequested(table.now, (1,), wait_ns=T))
    table.read("n1", 2)
    table.settle()
    assert [number for number, _ in _answers(table)] == [1, 2]


def test_pending_read_fails_when_leadership_is_lost() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.step("n1", ReadRequested(table.now, (1,), wait_ns=T))
    table.elect("n2", among=("n2", "n3"))
    table.beat("n2")
    table.settle()
    assert table.seen("n1", ReadRefused)[-1] == ReadRefused(1, "not-leader", "n2")


def test_bogus_round_number_confirms_no_future_round() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.receive("n2", "n1", AppendReply(2, True, 2, 0, 0, 1 << 40))
    table.read("n1", 1)
    assert _answers(table) == []


def test_a_single_voter_reads_at_once() -> None:
    table = ManualCluster(names=("n1",))
    table.tick("n1")
    table.settle()
    table.read("n1", 1)
    assert _answers(table) == [(1, 2)]
    table.step("n1", ReadRequested(table.now, (2,), wait_ns=T))
    assert _answers(table) == [(1, 2), (2, 2)], "there is nobody to wait for"


def _responses(table: ManualCluster) -> list[ReadIndexResponse]:
    return [message for _, _, message in table.mail if isinstance(message, ReadIndexResponse)]


def test_follower_request_confirms_the_leader_of_three_voters() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.propose("n1", b"x")
    table.settle()
    table.step("n2", ReadRequested(table.now, (1,), anywhere=True))
    table.settle()
    assert _answers(table, "n2") == [(1, 3)]
    assert table["n1"].progress["n3"].sequence_acked == 0, "there was no round"
    assert table["n2"].commit_index == 3, "the follower does not wait for a heartbeat to apply the index"


@pytest.mark.parametrize(("voters", "term", "store"), [(5, 2, None), (3, 1, None), (3, 2, "f" * 32)])
def test_request_confirms_nothing_without_a_majority_in_the_term(voters: int, term: int, store: str | None) -> None:
    table = ManualCluster(names=[f"n{number + 1}" for number in range(voters)])
    table.elect("n1")
    table.receive("n2", "n1", ReadIndexRequest(term, 1), store)
    assert _responses(table) == []


def test_new_leader_answers_no_follower_before_an_entry_of_its_term_commits() -> None:
    table = ManualCluster()
    table.now = 2 * T
    table.tick("n1")
    for _ in range(4):
        table.deliver()
        table.sync("n1", "n2", "n3")
    assert (table["n1"].role, table["n1"].commit_index) == ("leader", 0)
    table.receive("n2", "n1", ReadIndexRequest(2, 1))
    assert _responses(table) == []


def test_follower_reads_soon_after_a_round_share_the_next_one() -> None:
    table = ManualCluster(names=["n1", "n2", "n3", "n4", "n5"])
    table.elect("n1")
    for follower in ("n2", "n3", "n4"):
        table.step(follower, ReadRequested(table.now, (1,), anywhere=True))
        table.settle()
    assert [len(_answers(table, follower)) for follower in ("n2", "n3", "n4")] == [1, 0, 0]
    table.now += 4 * FORWARDED_GAP_NS_PER_FOLLOWER
    table.tick("n1")
    assert _responses(table) == [], "the earlier round does not confirm them"
    table.settle()
    assert _answers(table, "n3") == _answers(table, "n4") == [(1, 2)]
    assert table["n1"].progress["n5"].sequence_acked == 2
