from __future__ import annotations

import pytest
from msgspec.structs import replace

from raft.core.events import Appended, Apply, Committed, ProposalAppended, Send
from raft.core.progress import Progress, ProgressState
from raft.messages import COMMAND, Append, AppendReply, Entry, HardState
from tests.support.raft.manual_cluster import ManualCluster, T, store_of

# Figure 7 of the paper: the leader of term 8, and six logs it may meet.
FIGURE_7 = {
    "n1": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6],
    "n2": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "n3": [1, 1, 1, 4],
    "n4": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "n5": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "n6": [1, 1, 1, 4, 4, 4, 4],
    "n7": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}


def _appends(effects: list[object], to: str) -> list[Append]:
    sends = [effect for effect in effects if isinstance(effect, Send) and effect.to == to]
    return [send.message for send in sends if isinstance(send.message, Append)]


def test_figure_7_every_log_converges_to_that_of_the_leader() -> None:
    names = tuple(FIGURE_7)
    table = ManualCluster(names, logs=FIGURE_7, hard={name: HardState(7, None) for name in names})
    table.elect("n1")
    assert table["n1"].term == 8
    for _ in range(3):
        table.tick("n1")
        table.settle()
    for name in names:
        assert table.terms(name) == [*FIGURE_7["n1"], 8], name
        assert table[name].log.hash_at(11) == table["n1"].log.hash_at(11)
        assert table[name].commit_index == 11


@pytest.mark.parametrize(("follower", "refusals"), [("n2", 1), ("n3", 1), ("n4", 0), ("n5", 0), ("n6", 2), ("n7", 2)])
def test_figure_7_repair_takes_one_rejection_per_term(follower: str, refusals: int) -> None:
    """§5.3, the optimisation."""
    names = ("n1", follower, "n8")
    logs = {"n1": FIGURE_7["n1"], follower: FIGURE_7[follower], "n8": FIGURE_7["n1"]}
    table = ManualCluster(names, logs=logs, hard={name: HardState(7, None) for name in names})
    table.elect("n1", ("n1", "n8"))
    table.beat("n1")
    refused = 0
    while table.mail:
        for sender, to, message in table.take():
            refused += isinstance(message, AppendReply) and not message.accepted
            table.receive(sender, to, message)
        table.sync()
    assert table.terms(follower) == [*FIGURE_7["n1"], 8]
    assert refused == refusals


def test_acknowledgement_from_an_earlier_term_is_ignored() -> None:
    """The acknowledged entry may have been overwritten since, even if the same replica led that term."""
    table = ManualCluster()
    table.elect("n1", ("n1", "n2"))
    core = table["n1"]
    table.propose("n1", b"x")
    table.take()
    table.receive("n3", "n1", AppendReply(core.term - 1, True, core.last_index, 0, 0, 9))
    assert core.progress["n3"].match == core.progress["n3"].sequence_acked == 0
    table.receive("n3", "n1", AppendReply(core.term, True, core.last_index, 0, 0, 9))
    assert core.progress["n3"].match == core.last_index


def test_figure_8_an_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """§5.4.2: (c) n1 leads term 4 with 2@2 on a majority, which n5's 2@3 may still overwrite."""
    names = ("n1", "n2", "n3", "n4", "n5")
    logs = {"n1": [1, 2], "n2": [1, 2], "n3": [1], "n4": [1], "n5": [1, 3]}
    table = ManualCluster(names, logs=logs, hard={name: HardState(3, None) for name in names}, max_message_bytes=1)
    table.now = 2 * T
    table.tick("n1")
    for _ in range(4):
        table.deliver(lambda sender, to, message: "n5" not in (sender, to))
        table.sync()
    assert (table["n1"].role, table["n1"].term) == ("leader", 4)
    table.beat("n1")
    for _ in range(12):  # entry 2 reaches n3; the no-op of term 4 reaches nobody
        table.take(lambda s, to, m: isinstance(m, Append) and any(entry.index == 3 for entry in m.entries))
        table.deliver(lambda sender, to, message: {sender, to} <= {"n1", "n2", "n3"})
        table.sync()
    assert table.terms("n3") == [1, 2]
    assert table["n1"].progress["n3"].match == table["n1"].progress["n2"].match == 2
    assert table["n1"].commit_index == 0, "2@2 is on three of five and not committed"
    table.take()
    table.now += 2 * T
    table.tick("n5")
    table.settle(("n3", "n4", "n5"))
    assert table["n5"].term == 4, "its first trial teaches it the newest term"
    table.elect("n5", ("n3", "n4", "n5"))  # (d)
    assert table.terms("n3") == [1, 3, 5]


def test_figure_8_entry_of_the_current_term_commits_earlier_entries() -> None:
    """(e): once 3@4 is on a majority, n5 cannot be elected any more."""
    names = ("n1", "n2", "n3", "n4", "n5")
    logs = {"n1": [1, 2], "n2": [1, 2], "n3": [1], "n4": [1], "n5": [1, 3]}
    table = ManualCluster(names, logs=logs, hard={name: HardState(3, None) for name in names})
    table.elect("n1", ("n1", "n2", "n3"))
    assert table["n1"].commit_index == 3
    table.now += 2 * T
    table.tick("n5")
    table.settle()
    assert table["n5"].role != "leader"


def test_batch_takes_one_message_per_follower_and_one_commit() -> None:
    table = ManualCluster()
    table.elect("n1")
    effects = table.propose("n1", *[b"x"] * 100)
    assert [(e.id, e.term, e.index) for e in effects if isinstance(e, ProposalAppended)] == [
        (number, 2, number + 2) for number in range(1, 101)
    ]
    assert [len(message.entries) for message in _appends(effects, "n2")] == [100]
    table.settle()
    assert [(e.first, e.last) for e in table.seen("n1", Committed)] == [(1, 2), (3, 102)]
    assert [len(e.entries) for e in table.seen("n1", Apply)] == [2, 100]


def test_up_to_date_followers_share_one_message_object() -> None:
    table = ManualCluster()
    table.elect("n1")
    effects = table.propose("n1", b"x")
    assert _appends(effects, "n2")[0] is _appends(effects, "n3")[0]


def test_inflight_window_limits_messages_and_advances_on_each_acknowledgement() -> None:
    table = ManualCluster(max_inflight_messages=2)
    table.elect("n1")
    sent = [len(_appends(table.propose("n1", b"x"), "n2")) for _ in range(5)]
    assert sent == [1, 1, 0, 0, 0]
    effects = table.receive("n2", "n1", AppendReply(2, True, 3, 0, 0, 1))
    assert [[entry.index for entry in message.entries] for message in _appends(effects, "n2")] == [[5, 6, 7]]
    effects = table.receive("n2", "n1", AppendReply(2, True, 7, 0, 0, 1))
    assert _appends(effects, "n2") == []
    assert table["n1"].progress["n2"].inflight_messages == 0
    assert len(_appends(table.propose("n1", b"x"), "n2")) == 1


def test_inflight_window_limits_bytes() -> None:
    table = ManualCluster(max_inflight_bytes=250, max_message_bytes=100)
    table.elect("n1")
    effects = table.propose("n1", *[b"x" * 76] * 9)  # 100 bytes each
    assert [[entry.index for entry in message.entries] for message in _appends(effects, "n2")] == [[3], [4], [5]]
    effects = table.receive("n2", "n1", AppendReply(2, True, 4, 0, 0, 1))
    assert [[entry.index for entry in message.entries] for message in _appends(effects, "n2")] == [[6], [7]]


def test_acknowledgements_are_cumulative_so_a_lost_one_causes_no_stall() -> None:
    """Counting messages instead of indexes stalls for ever once acknowledgements are merged."""
    table = ManualCluster(max_inflight_messages=4)
    table.elect("n1")
    for _ in range(4):
        table.propose("n1", b"x")
    table.propose("n1", b"waits")
    table.deliver(lambda sender, to, message: to == "n2")
    table.sync("n2")
    answers = table.take(lambda sender, to, message: sender == "n2")
    assert len(answers) == 4
    effects = table.receive(*answers[-1])
    assert [[entry.data for entry in message.entries] for message in _appends(effects, "n2")] == [[b"waits"]]


def test_a_lost_pipeline_is_noticed_by_the_next_heartbeat() -> None:
    table = ManualCluster()
    table.elect("n1")
    for _ in range(3):
        table.propose("n1", b"x")
    table.take()
    table.beat("n1")
    table.settle()
    assert table["n1"].commit_index == 5
    assert table["n2"].last_index == 5


def test_a_lost_probe_is_repeated_without_its_entries() -> None:
    table = ManualCluster()
    table.elect("n1", ("n1", "n2"))
    table.propose("n1", b"x" * 1000)
    table.take()
    effects = table.beat("n1")
    assert [(message.prev_index, len(message.entries)) for message in _appends(effects, "n3")] == [(1, 0)]
    table.settle()
    assert table["n3"].last_index == 3


def test_stalled_follower_is_probed_with_one_entry_per_heartbeat() -> None:
    """A follower with a full disk responds as if only heartbeats had come. The window must not be resent forever."""
    table = ManualCluster(max_message_bytes=100)
    table.elect("n1")
    table.propose("n1", *[b"x" * 90] * 30)
    sent = 0

    def deliver_all(*, full: bool) -> None:
        nonlocal sent
        for _ in range(100):
            for sender, to, message in table.take():
                if full and to == "n3" and isinstance(message, Append):
                    sent += len(message.entries)
                    message = replace(message, entries=())
                table.receive(sender, to, message)
            table.sync()
            if not table.mail:
                return
        raise AssertionError("the table does not come to rest")

    deliver_all(full=True)
    assert sent <= 2 * 8 + 2, "the window, and a probe"
    for _ in range(5):
        sent = 0
        table.beat("n1")
        deliver_all(full=True)
        assert sent <= 1
    assert table["n3"].leader == "n1"
    table.beat("n1")
    deliver_all(full=False)
    assert table["n3"].last_index == table["n1"].last_index


def test_reordered_appends_end_in_the_same_log() -> None:
    table = ManualCluster()
    table.elect("n1")
    for number in range(6):
        table.propose("n1", b"%d" % number)
    for mail in reversed(table.take(lambda sender, to, message: to == "n2")):
        table.receive(*mail)
    table.settle()
    table.tick("n1")
    table.settle()
    assert table["n2"].log.hash_at(8) == table["n1"].log.hash_at(8)


def test_an_old_short_or_repeated_append_removes_nothing() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.propose("n1", b"a", b"b", b"c")
    append = next(mail[2] for mail in table.mail if mail[1] == "n2")
    table.settle()
    assert isinstance(append, Append)
    for message in (append, Append(2, 2, 2, 0, 0, append.entries[:1]), Append(2, 1, 1, 0, 0, ())):
        table.receive("n1", "n2", message)
        assert table["n2"].last_index == 5
    assert table["n2"].commit_index >= 2


def test_only_the_conflicting_suffix_is_replaced() -> None:
    table = ManualCluster(logs={"n2": [1, 2, 2, 2]})
    entries = tuple(Entry(term, index, COMMAND, b"%d.%d" % (term, index)) for index, term in ((2, 2), (3, 3)))
    table.receive("n1", "n2", Append(3, 1, 1, 0, 0, entries))
    assert table.terms("n2") == [1, 2, 3]
    persisted = table.replicas["n2"].pending_writes[-1].entries
    assert [(entry.term, entry.index) for entry in persisted] == [(3, 3)]


@pytest.mark.parametrize(
    ("prev", "hint"),
    [((9, 6), (0, 5)), ((4, 9), (4, 4)), ((3, 2), (1, 1)), ((2, 7), (1, 1))],
    ids=["behind the end", "a short run", "a long run", "inside a run"],
)
def test_rejection_carries_a_conflict_hint(prev: tuple[int, int], hint: tuple[int, int]) -> None:
    table = ManualCluster(logs={"n2": [1, 1, 1, 4]})
    table.receive("n1", "n2", Append(9, *prev, 0, 3, ()))
    table.sync("n2")
    assert [mail[2] for mail in table.mail] == [AppendReply(9, False, prev[0], *hint, 3)]


def test_a_deposed_leader_is_told_the_newer_term() -> None:
    table = ManualCluster(hard={"n2": HardState(5, None)})
    table.receive("n1", "n2", Append(4, 1, 1, 0, 3, ()))
    assert [mail[2] for mail in table.mail] == [AppendReply(5, False, 1, 0, 2, 3)]


def test_follower_commits_only_entries_known_to_match_the_leader() -> None:
    """§5.3: commit min(leader's commit index, last new entry), because later local entries may still conflict."""
    table = ManualCluster(logs={"n2": [1, 1, 1, 1]})
    table.receive("n1", "n2", Append(1, 2, 1, 4, 0, ()))
    assert table["n2"].commit_index == 2


def test_a_commit_reaches_followers_without_waiting_for_the_next_write() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.propose("n1", b"x")
    table.settle()
    assert (table["n1"].commit_index, table["n2"].commit_index) == (3, 2)
    since = table.now
    table.tick("n1")
    table.settle()
    assert table["n2"].commit_index == 3
    assert table.now - since <= T // 16


def test_commit_announcement_is_answered_only_by_a_follower_with_a_gap() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.propose("n1", b"x")
    table.propose("n1", b"y")
    table.take(lambda _, to, message: to == "n3" and message.entries[-1].data == b"y")  # lost
    table.settle()
    table.tick("n1")
    told = table.take()
    assert [(to, message.entries, message.commit_index) for _, to, message in told] == [("n2", (), 4), ("n3", (), 4)]
    for sender, to, message in told:
        table.receive(sender, to, message)
    assert [(sender, message.accepted) for sender, _, message in table.take()] == [("n3", False)]
    assert table["n2"].commit_index == 4


def test_long_backlog_is_applied_in_batches() -> None:
    table = ManualCluster()
    table.elect("n1", ("n1", "n2"))
    table.propose("n1", *[b""] * 3000)
    table.settle()
    sizes = [len(effect.entries) for effect in table.seen("n1", Apply)]
    assert sum(sizes) == 3002
    assert max(sizes) == 1024


def test_durable_entries_are_reported_once_after_the_write() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.propose("n1", b"x", b"y")
    assert [(e.first, e.last) for e in table.seen("n1", Appended)] == [(2, 2)]
    table.settle()
    told = table.seen("n1", Appended)[-1]
    assert (told.first, told.last) == (3, 4)
    assert told.hashes == ((3, table["n1"].log.hash_at(3)), (4, table["n1"].log.hash_at(4)))


# -- progress ----------------------------------------------------------------------------------


def test_stale_rejection_changes_nothing() -> None:
    progress = Progress(10, 0, store_of("n2"))
    progress.acknowledged(9)
    assert progress.state is ProgressState.REPLICATE
    assert progress.is_stale_rejection(9)
    assert not progress.is_stale_rejection(10)
    progress.become_probe(4, 10)
    assert (progress.state, progress.next, progress.match) == (ProgressState.PROBE, 10, 9)
    assert progress.is_stale_rejection(12)


def test_match_index_never_decreases_and_stays_below_next_index() -> None:
    progress = Progress(5, 0, store_of("n2"))
    assert progress.acknowledged(4)
    assert not progress.acknowledged(2)
    assert progress.acknowledged(8)
    assert (progress.match, progress.next) == (8, 9)


def test_isolated_commit_is_announced_at_once_and_a_burst_waits() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.beat("n1")
    table.settle()
    table.propose("n1", b"isolated")
    table.settle()
    assert table["n1"].next_deadline_ns() == table.now
    table.tick("n1")
    table.propose("n1", b"soon after")
    table.settle()
    assert table["n1"].next_deadline_ns() == table.now + T // 64


def test_commit_is_announced_to_a_follower_that_is_still_writing() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.beat("n1")
    table.settle()
    table.propose("n1", b"x")
    table.deliver()
    table.sync("n1", "n2")
    table.deliver()
    table.tick("n1")
    table.deliver()
    assert (table["n3"].durable_index, table["n3"].commit_index) == (2, 3)
