from __future__ import annotations

import pytest

from raft.core.events import PeerDisconnected, PeerGone, Persist, RoleChanged, Send, SpaceChanged, Tick, VoteCast
from raft.messages import NOOP, TERM_STEP_MAX, Append, AppendReply, HardState, Space, VoteReply, VoteRequest
from tests.support.raft.manual_cluster import ManualCluster, T


@pytest.mark.parametrize(
    ("voter", "candidate", "granted"),
    [
        ([1], [1], True),
        ([1, 1], [1], False),
        ([1], [1, 1], True),
        ([1, 2], [1, 1, 1], False),
        ([1, 1, 1], [1, 2], True),
        ([1, 2, 2], [1, 2], False),
        ([1, 2, 2], [1, 2, 2], True),
        ([1, 1, 1, 3], [1, 2, 2, 2, 2], False),
    ],
)
@pytest.mark.parametrize("pre", [True, False])
def test_a_vote_goes_only_to_a_log_at_least_as_up_to_date(
    voter: list[int], candidate: list[int], granted: bool, pre: bool
) -> None:
    """§5.4.1."""
    table = ManualCluster(logs={"n1": voter})
    table.receive("n2", "n1", VoteRequest(7, len(candidate), candidate[-1], pre, False))
    table.sync("n1")
    assert [mail[2].granted for mail in table.mail] == [granted]


def test_one_vote_per_term_and_repeat_request_is_granted() -> None:
    """§5.2: repeated requests get the same answer."""
    table = ManualCluster()
    for sender in ("n2", "n3", "n2"):
        table.receive(sender, "n1", VoteRequest(2, 1, 1, False, False))
    table.sync("n1")
    assert [(mail[1], mail[2].granted) for mail in table.mail] == [("n2", True), ("n3", False), ("n2", True)]
    assert [(cast.term, cast.candidate) for cast in table.seen("n1", VoteCast)] == [(2, "n2")]


@pytest.mark.parametrize("votes_again", [True, False])
def test_vote_overtaken_by_a_newer_term_is_traced_when_its_response_is_sent(votes_again: bool) -> None:
    table = ManualCluster(logs={"n1": [1, 1]})
    table.receive("n2", "n1", VoteRequest(2, 2, 1, False, False))
    table.receive("n3", "n1", VoteRequest(3, 2 if votes_again else 1, 1, False, False))
    assert not table.seen("n1", VoteCast)
    for _ in range(2):
        table.sync_one("n1")
        granted = [(reply.term, to) for _, to, reply in table.mail if reply.granted]
        assert [(cast.term, cast.candidate) for cast in table.seen("n1", VoteCast)] == granted
    assert len(granted) == 1 + votes_again


def test_implausible_terms_neither_exhaust_the_range_nor_cut_off_the_receiver() -> None:
    table, last = ManualCluster(), (1 << 62) - 1
    for message in (VoteRequest(last, 1, 1, False, False), *[VoteReply(last, granted=False, pre=False)] * 3):
        table.receive("n2", "n1", message)
    assert table["n1"].term == 1 + 3 * TERM_STEP_MAX
    for _ in range(4):
        table.now += 2 * T
        table.tick("n2")
        table.settle(("n1", "n2"))
    assert table["n1"].leader == "n2"


def test_a_vote_survives_a_restart() -> None:
    table = ManualCluster()
    table.receive("n2", "n1", VoteRequest(2, 1, 1, False, False))
    table.sync("n1")
    table.start("n1")
    table.take()
    table.receive("n3", "n1", VoteRequest(2, 1, 1, False, False))
    assert [mail[2] for mail in table.mail] == [VoteReply(2, False, False)]


def test_a_request_of_an_earlier_term_is_refused_with_the_newer_term() -> None:
    table = ManualCluster(hard={"n1": HardState(5, None)})
    table.receive("n2", "n1", VoteRequest(4, 9, 4, False, False))
    assert [mail[2] for mail in table.mail] == [VoteReply(5, False, False)]


def test_the_timeout_is_drawn_from_t_to_2t() -> None:
    deadlines = [ManualCluster(names=("n1", "n2", f"n{seed}"))[f"n{seed}"].next_deadline_ns() for seed in range(30, 90)]
    assert all(T <= deadline <= 2 * T for deadline in deadlines)
    assert len(set(deadlines)) > 50
    assert max(deadlines) - min(deadlines) > T * 3 // 4


def test_a_pre_vote_changes_no_term_anywhere() -> None:
    """Dissertation §9.6."""
    table = ManualCluster()
    table.now = 2 * T
    effects = table.tick("n1")
    assert not [effect for effect in effects if isinstance(effect, Persist)]
    table.deliver(lambda *mail: isinstance(mail[2], VoteRequest))
    assert {table[name].term for name in table.names} == {1}
    assert [mail[2] for mail in table.mail] == [VoteReply(2, True, True)] * 2


def test_returning_replica_does_not_depose_the_leader() -> None:
    """A partitioned replica repeats its pre-vote, so its term has not risen when it returns."""
    table = ManualCluster()
    table.elect("n1")
    for _ in range(60):
        table.tick(min(table.names, key=lambda name: table[name].next_deadline_ns()))
        table.settle(("n1", "n2"))
    assert table["n3"].role == "pre-candidate"
    table.beat("n1")
    table.settle()
    assert (table["n1"].role, table["n1"].term, table["n3"].role) == ("leader", 2, "follower")


def test_votes_are_refused_during_leader_stickiness() -> None:
    """Stickiness (§6): not even a higher term is adopted."""
    table = ManualCluster()
    table.elect("n1")
    for pre in (True, False):
        table.receive("n3", "n2", VoteRequest(9, 99, 8, pre, False))
        assert [mail[2] for mail in table.take()] == [VoteReply(2, False, pre)]
    assert table["n2"].term == 2
    table.receive("n3", "n1", VoteRequest(9, 99, 8, False, False))
    assert table["n1"].role == "leader", "the leader itself sticks, too"


def test_stickiness_ends_one_timeout_after_last_leader_contact() -> None:
    table = ManualCluster()
    table.elect("n1")
    heard = table.now
    table.now = heard + T - 1
    table.receive("n3", "n2", VoteRequest(3, 99, 2, True, False))
    table.now = heard + T
    table.receive("n3", "n2", VoteRequest(3, 99, 2, True, False))
    assert [mail[2].granted for mail in table.mail] == [False, True]


def test_a_leadership_transfer_is_not_stopped_by_stickiness() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.receive("n3", "n2", VoteRequest(3, 99, 2, False, True))
    table.sync("n2")
    assert [mail[2] for mail in table.mail] == [VoteReply(3, True, False)]


def test_a_leader_without_a_quorum_steps_down_within_a_timeout() -> None:
    """Check-quorum (dissertation §6.2): it must not keep clients or followers waiting."""
    table = ManualCluster()
    table.elect("n1")
    since = table.now
    while table["n1"].role == "leader":
        table.tick("n1")
        table.take()
    assert table.now == since + T
    assert table["n1"].leader is None
    assert "check-quorum" in table.seen("n1", RoleChanged)[-1].why


def test_leader_keeps_its_quorum_with_one_of_two_followers() -> None:
    table = ManualCluster()
    table.elect("n1")
    for _ in range(40):
        table.tick("n1")
        table.settle(("n1", "n3"))
    assert table["n1"].role == "leader"


def test_a_connected_majority_elects_although_one_of_them_still_hears_the_old_leader() -> None:
    """Bridge partition: n1 (leader) reaches only n2; n2, n3, n4 and n5 reach each other."""
    table = ManualCluster(names=("n1", "n2", "n3", "n4", "n5"))
    table.elect("n1")

    def connected(sender: str, to: str) -> bool:
        return "n1" not in (sender, to) or "n2" in (sender, to)

    for _ in range(400):
        name = min(table.names, key=lambda candidate: (table[candidate].next_deadline_ns(), candidate))
        table.tick(name)
        for _ in range(12):
            table.sync()
            table.take(lambda sender, to, message: not connected(sender, to))
            table.deliver()
        if any(table[candidate].role == "leader" for candidate in table.names[1:]):
            break
    assert table["n1"].role != "leader"
    assert any(table[candidate].role == "leader" for candidate in table.names[1:])


def test_a_split_vote_is_settled_in_a_later_term() -> None:
    table = ManualCluster(names=("n1", "n2", "n3", "n4"))
    table.now = 2 * T
    for name in ("n1", "n2"):
        table.tick(name)
    table.take(lambda sender, to, message: {sender, to} == {"n1", "n2"})  # or one would withdraw
    table.deliver()
    table.deliver()
    table.sync()
    assert [table[name].role for name in ("n1", "n2")] == ["candidate", "candidate"]
    pairs = {("n1", "n3"), ("n2", "n4")}
    table.deliver(lambda sender, to, message: (sender, to) in pairs)
    table.sync()
    table.take(lambda sender, to, message: isinstance(message, VoteRequest))
    table.deliver()
    assert [table[name].role for name in ("n1", "n2")] == ["candidate", "candidate"], "two votes of four each"
    table.take()
    table.elect("n1")
    assert table["n1"].term == 3


def test_late_or_repeated_votes_do_not_elect() -> None:
    table = ManualCluster(names=("n1", "n2", "n3", "n4", "n5"))
    table.now = 2 * T
    table.tick("n1")
    table.deliver()
    table.deliver()
    table.sync("n1")
    assert table["n1"].role == "candidate"
    for reply in (
        VoteReply(2, True, False),
        VoteReply(2, True, False),
        VoteReply(1, True, False),
        VoteReply(3, True, True),
    ):
        table.receive("n2", "n1", reply)
        assert table["n1"].role == "candidate"
    table.receive("n3", "n1", VoteReply(2, True, False))
    assert table["n1"].role == "leader"


def test_a_late_refusal_of_an_earlier_term_ends_no_later_candidacy() -> None:
    table = ManualCluster()
    table.now = 2 * T
    table.tick("n1")
    table.deliver()
    table.deliver()
    assert (table["n1"].role, table["n1"].term) == ("candidate", 2)
    for voter in ("n2", "n3"):
        table.receive(voter, "n1", VoteReply(1, False, False))
    assert table["n1"].role == "candidate"
    for voter in ("n2", "n3"):
        table.receive(voter, "n1", VoteReply(2, False, False))
    assert table["n1"].role == "follower"


def test_higher_term_in_any_reply_makes_candidate_or_leader_step_down() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.receive("n2", "n1", AppendReply(8, False, 1, 0, 2, 0))
    assert (table["n1"].role, table["n1"].term, table["n1"].voted_for) == ("follower", 8, None)


def test_newer_term_in_rejected_pre_vote_is_adopted() -> None:
    """Otherwise a replica with a short log and a high term could block every election."""
    table = ManualCluster(hard={"n3": HardState(6, None)}, logs={"n1": [1, 1], "n2": [1, 1]})
    table.now = 2 * T
    table.tick("n1")
    table.deliver(lambda sender, to, message: to == "n3")
    table.deliver(lambda sender, to, message: to == "n1")
    assert (table["n1"].role, table["n1"].term) == ("follower", 6)
    table.take()
    table.sync("n1")
    table.elect("n1")
    assert table["n1"].term == 7


def test_early_votes_elect_only_once_the_term_is_durable() -> None:
    table = ManualCluster()
    table.now += 2 * T
    table.tick("n1")
    table.deliver()
    table.deliver()
    assert table["n1"].role == "candidate"
    term = table["n1"].term
    for name in ("n2", "n3"):
        table.receive(name, "n1", VoteReply(term, True, False))
    assert table["n1"].role == "candidate"
    table.sync("n1")
    assert table["n1"].role == "leader"


def test_candidate_follows_the_leader_of_its_term() -> None:
    table = ManualCluster()
    table.now = 2 * T
    table.tick("n1")
    table.deliver()
    table.deliver()
    table.receive("n2", "n1", Append(2, 1, 1, 0, 0, ()))
    assert (table["n1"].role, table["n1"].leader, table["n1"].voted_for) == ("follower", "n2", "n1")


def test_a_new_leader_opens_its_term_with_a_no_op() -> None:
    """Entries of earlier terms commit only with an entry of the current term (§5.4.2, §8)."""
    table = ManualCluster(logs={name: [1, 1, 1] for name in ("n1", "n2", "n3")})
    table.elect("n1")
    entry = table["n1"].log.entry(4)
    assert (entry.term, entry.kind, entry.data) == (2, NOOP, b"")
    assert table["n1"].commit_index == 4


def test_a_single_voter_elects_itself_at_once() -> None:
    table = ManualCluster(names=("n1",))
    assert table["n1"].next_deadline_ns() == 0
    table.tick("n1")
    table.settle()
    assert (table["n1"].role, table["n1"].commit_index) == ("leader", 2)


def test_leader_sends_four_heartbeats_per_timeout() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.tick("n1", table.now)
    first = table["n1"].next_deadline_ns()
    while table["n1"].next_deadline_ns() < first + T:
        table.tick("n1")
        table.settle()
    beats = [send for send in table.seen("n1", Send) if isinstance(send.message, Append) and not send.message.entries]
    assert 8 <= len(beats) <= 14


def test_unknown_candidate_gets_a_vote_but_its_own_vote_is_ignored() -> None:
    """Dissertation §4.1: a replica that missed a membership change must not block the new members' election."""
    table = ManualCluster()
    table.now = 2 * T
    table.receive("n9", "n1", VoteRequest(2, 99, 1, False, False))
    assert (table["n1"].term, table["n1"].voted_for) == (2, "n9")
    other = ManualCluster()
    other.now = 2 * T
    other.tick("n2")
    other.receive("n9", "n2", VoteReply(2, True, pre=True))
    assert other["n2"].role == "pre-candidate"


def test_an_early_tick_does_nothing() -> None:
    table = ManualCluster()
    assert table.step("n1", Tick(T - 1)) == []


def test_one_of_two_simultaneous_pre_candidates_withdraws() -> None:
    table = ManualCluster()
    table.now = 2 * T
    for name in ("n1", "n2"):
        table.tick(name)
    for _ in range(6):
        table.deliver()
        table.sync()
    assert (table["n2"].role, table["n2"].term) == ("leader", 2)
    assert table["n1"].leader == "n2"


def test_unanswered_pre_candidate_does_not_block_another() -> None:
    table = ManualCluster()
    table.now = 2 * T
    table.tick("n2")
    table.take()
    for _ in range(2):  # n2 takes the first pre-vote for one that is concurrent with its own
        table.tick("n1")
        for _ in range(6):
            table.deliver(lambda sender, to, message: "n3" not in (sender, to))
            table.sync("n1", "n2")
    assert (table["n1"].role, table["n2"].leader) == ("leader", "n1")


def test_pre_vote_request_with_shorter_log_triggers_campaign() -> None:
    table = ManualCluster(logs={"n1": [1], "n2": [1, 1], "n3": [1]})
    table.now = T
    table.receive("n1", "n2", VoteRequest(2, 1, 1, True, False))
    assert table["n2"].next_deadline_ns() == table.now
    table.elect("n2")


def test_leader_exit_starts_an_election_before_the_timeout() -> None:
    table = ManualCluster()
    table.elect("n3")
    table.now += T // 8
    beats = table.now
    for name in ("n1", "n2"):
        table.step(name, PeerGone(table.now, "n3"))
    for _ in range(6):
        table.deliver(lambda sender, to, message: "n3" not in (sender, to))
        table.sync("n1", "n2")
    assert (table["n2"].role, table["n1"].leader, table.now) == ("leader", "n2", beats)


def test_false_leader_gone_report_does_not_depose_the_leader() -> None:
    table = ManualCluster()
    table.elect("n3")
    table.now += T // 8
    table.step("n1", PeerGone(table.now, "n3"))
    assert table["n1"].role == "pre-candidate"
    table.deliver()
    table.deliver()
    assert [table[name].term for name in table.names] == [2, 2, 2]
    table.beat("n3")
    table.deliver()
    assert (table["n1"].role, table["n1"].leader) == ("follower", "n3"), "any message of the leader cancels it"


def test_exit_of_another_follower_starts_no_election() -> None:
    table = ManualCluster()
    table.elect("n3")
    table.step("n1", PeerGone(table.now, "n2"))
    assert (table["n1"].role, table["n1"].leader) == ("follower", "n3")


def _disconnected_from_leader(*followers: str, table: ManualCluster | None = None) -> ManualCluster:
    """Return a cluster in which these followers have lost their connections to the leader n3."""
    if table is None:
        table = ManualCluster()
        table.elect("n3")
    table.now += T // 8
    for name in followers:
        table.step(name, PeerDisconnected(table.now, "n3"))
    return table


def _views(table: ManualCluster) -> list[tuple[str, str | None, int]]:
    return [(table[name].role, table[name].leader, table[name].term) for name in ("n1", "n2")]


FOLLOWERS = ("n1", "n2")
UNDISTURBED = [("follower", "n3", 2)] * 2


def test_early_pre_vote_raises_no_term_until_the_redial_is_refused() -> None:
    table = _disconnected_from_leader(*FOLLOWERS)
    table.settle(FOLLOWERS)
    assert _views(table) == UNDISTURBED
    for name in FOLLOWERS:
        table.step(name, PeerGone(table.now, "n3"))
    assert _views(table) == [("pre-candidate", None, 2), ("candidate", None, 3)], "n2 needs no further message"
    table.settle(FOLLOWERS)
    assert table["n1"].leader == "n2"


def test_early_grant_that_arrives_after_the_refusal_counts() -> None:
    table = _disconnected_from_leader(*FOLLOWERS)
    table.deliver(lambda sender, to, message: to != "n3")
    table.step("n2", PeerGone(table.now, "n3"))
    table.deliver(lambda sender, to, message: to == "n2")
    assert table["n2"].role == "candidate"


def test_early_grant_does_not_count_after_an_election_timeout() -> None:
    table = _disconnected_from_leader(*FOLLOWERS)
    table.deliver(lambda sender, to, message: to != "n3")
    table.tick("n2")
    table.deliver(lambda sender, to, message: to == "n2")
    assert (table["n2"].role, table["n2"].term) == ("pre-candidate", 2)


def test_message_of_the_leader_ends_an_early_pre_vote() -> None:
    table = _disconnected_from_leader(*FOLLOWERS)
    table.settle(FOLLOWERS)
    table.beat("n3")
    table.settle()
    table.step("n2", PeerGone(table.now, "n3"))
    table.settle(FOLLOWERS)
    assert [core.term for core in table.cores] == [2, 2, 2]


def test_connected_follower_rejects_an_early_pre_vote() -> None:
    table = _disconnected_from_leader("n2")
    table.settle(FOLLOWERS)
    table.step("n2", PeerGone(table.now, "n3"))
    table.settle(FOLLOWERS)
    assert [core.term for core in table.cores] == [2, 2, 2]


def test_reset_does_not_help_a_partitioned_follower_to_depose_the_leader() -> None:
    table = _disconnected_from_leader("n1")
    table.take()
    table.step("n2", PeerGone(table.now, "n3"))
    table.settle(FOLLOWERS)
    assert [core.term for core in table.cores] == [2, 2, 2]


def test_early_request_with_a_shorter_log_starts_no_ordinary_pre_vote() -> None:
    table = ManualCluster()
    table.elect("n3")
    table.propose("n3", b"only n2 gets this")
    table.settle(["n2", "n3"])
    _disconnected_from_leader(*FOLLOWERS, table=table).settle(FOLLOWERS)
    table.tick("n2", table.now)
    assert _views(table) == UNDISTURBED


@pytest.mark.parametrize("is_refused", [True, False])
def test_voter_defers_its_vote_until_its_own_redial_is_refused_or_it_times_out(is_refused: bool) -> None:
    table = _disconnected_from_leader(*FOLLOWERS)
    table.settle(FOLLOWERS)
    table.step("n2", PeerGone(table.now, "n3"))
    table.settle(FOLLOWERS)
    assert _views(table) == [("follower", "n3", 2), ("candidate", None, 3)]
    if is_refused:
        table.step("n1", PeerGone(table.now, "n3"))
    else:
        table.tick("n1")
    table.settle(FOLLOWERS)
    assert _views(table) == [("follower", "n2", 3), ("leader", "n2", 3)]


def test_early_pre_vote_is_repeated_for_a_voter_that_noticed_late() -> None:
    table = _disconnected_from_leader("n2")
    table.settle(FOLLOWERS)
    table.step("n1", SpaceChanged(table.now, Space.LOW))  # so n1 does not campaign itself
    for name in FOLLOWERS:
        table.step(name, PeerGone(table.now, "n3"))
    table.settle(FOLLOWERS)
    assert table["n1"].leader == "n2"
