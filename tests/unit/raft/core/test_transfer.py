"""Leadership transfer: choosing the target, blocking proposals and timing out."""

from __future__ import annotations

from cluster.trace_codes import RoleCause
from raft.core.events import (
    LeadershipTransferred,
    ProposalAppended,
    ProposalRefused,
    RoleChanged,
    TransferLeadership,
    TransferRefused,
)
from raft.messages import Append, AppendReply, Configuration, JoinRequest, RefetchRequest, TimeoutNow, VoteRequest
from tests.support.raft.manual_cluster import ManualCluster, T


def led(*names: str, **config: int) -> ManualCluster:
    table = ManualCluster(names or ("n1", "n2", "n3"), **config)
    table.elect("n1")
    return table


def hand_over(table: ManualCluster, name: str, to: str | None = None) -> None:
    table.step(name, TransferLeadership(table.now, 7, to))


def test_up_to_date_voter_gets_timeout_now_and_becomes_leader() -> None:
    table = led()
    term = table["n1"].term
    hand_over(table, "n1", "n3")
    assert ("n1", "n3", TimeoutNow(term)) in table.mail
    table.settle()
    assert table["n3"].role == "leader"
    assert table["n3"].term == term + 1
    assert table.seen("n1", LeadershipTransferred) == [LeadershipTransferred(7, "n3")]
    stood = next(effect for effect in table.seen("n3", RoleChanged) if effect.term == term + 1)
    assert stood.why == "n1 hands its leadership over"
    assert stood.cause is RoleCause.TRANSFER


def test_transfer_bypasses_leader_stickiness() -> None:
    """Just after a heartbeat, no voter would grant an ordinary vote. The target marks its request as a transfer."""
    table = led()
    table.beat("n1")
    table.settle()
    hand_over(table, "n1", "n2")
    table.deliver()
    table.sync("n2")
    asked = [message for _, _, message in table.mail if isinstance(message, VoteRequest)]
    assert asked
    assert all(message.transfer and not message.pre for message in asked)
    table.settle()
    assert table["n2"].role == "leader"


def test_lagging_voter_gets_timeout_now_once_its_log_is_durable() -> None:
    table = led()
    table.propose("n1", b"x")
    table.take(lambda sender, to, message: to == "n3")
    hand_over(table, "n1")
    assert not [message for _, _, message in table.mail if isinstance(message, TimeoutNow)]
    table.deliver(lambda sender, to, message: isinstance(message, Append))
    assert not table.deliver(lambda sender, to, message: isinstance(message, AppendReply)), "n2's disk has it not yet"
    table.sync("n2")
    table.deliver(lambda sender, to, message: isinstance(message, AppendReply))
    assert [to for _, to, message in table.mail if isinstance(message, TimeoutNow)] == ["n2"]


def test_proposals_are_blocked_during_transfer_and_resume_after_timeout() -> None:
    table = led()
    hand_over(table, "n1", "n2")
    table.take()
    table.propose("n1", b"x")
    assert [effect.code for effect in table.seen("n1", ProposalRefused)] == ["handing-over"]
    started = table.now
    while not table.seen("n1", TransferRefused):
        table.beat("n1")
        table.deliver(lambda sender, to, message: not isinstance(message, TimeoutNow))
        table.sync()
        table.deliver()
        assert table.now <= started + T + T // 4, "it is bounded by an election timeout"
    assert table.seen("n1", TransferRefused) == [TransferRefused(7, "no-successor", "n1")]
    assert table["n1"].role == "leader"
    table.propose("n1", b"y")
    assert len(table.seen("n1", ProposalAppended)) == 1


def test_transfer_deadline_schedules_a_tick() -> None:
    table = led(heartbeat_ns=20 * T)
    table.tick("n1", table.now)  # announces the commit
    hand_over(table, "n1")
    assert table["n1"].next_deadline_ns() == table.now + T


def test_follower_rejects_transfer_request() -> None:
    table = led()
    hand_over(table, "n2")
    assert table.seen("n2", TransferRefused) == [TransferRefused(7, "not-leader", "n1")]


def test_sole_voter_cannot_transfer() -> None:
    table = led("n1")
    hand_over(table, "n1")
    assert table.seen("n1", TransferRefused) == [TransferRefused(7, "no-successor", "n1")]


def test_unreachable_or_unknown_voter_cannot_be_the_transfer_target() -> None:
    table = led()
    while table.now - table["n1"].progress["n3"].heard_ns <= T:
        table.beat("n1")
        table.settle(("n1", "n2"))
    for to in ("n3", "n9", "n1"):
        hand_over(table, "n1", to)
    assert [effect.code for effect in table.seen("n1", TransferRefused)] == ["no-successor"] * 3
    hand_over(table, "n1")
    assert ("n1", "n2", TimeoutNow(table["n1"].term)) in table.mail


def test_learner_cannot_be_the_transfer_target() -> None:
    table = led()
    table["n1"]._state.configurations.rebase(
        1,
        Configuration("c" * 32, 1, {n: table.stores[n] for n in ("n1", "n2")}, {"n3": table.stores["n3"]}),
    )
    hand_over(table, "n1", "n3")
    assert [effect.code for effect in table.seen("n1", TransferRefused)] == ["no-successor"]


def test_concurrent_requests_share_one_transfer() -> None:
    table = led()
    hand_over(table, "n1", "n2")
    table.step("n1", TransferLeadership(table.now, 8, "n3"))
    table.settle()
    assert table.seen("n1", LeadershipTransferred) == [LeadershipTransferred(7, "n2"), LeadershipTransferred(8, "n2")]


def test_timeout_now_from_an_earlier_term_is_ignored() -> None:
    table = led()
    late = TimeoutNow(table["n1"].term)
    table.elect("n2")
    term = table["n2"].term
    table.receive("n1", "n3", late)
    assert (table["n3"].role, table["n3"].term) == ("follower", term)


def test_timeout_now_from_a_non_leader_is_ignored() -> None:
    table = led()
    table.receive("n2", "n3", TimeoutNow(table["n3"].term))
    assert table["n3"].role == "follower"


def test_duplicate_timeout_now_starts_no_second_campaign() -> None:
    table = led()
    word = TimeoutNow(table["n1"].term)
    table.receive("n1", "n2", word)
    table.receive("n1", "n2", word)
    assert table["n2"].term == word.term + 1


def test_target_with_hung_disk_does_not_campaign() -> None:
    table = led()
    table.propose("n1", b"x")
    table.deliver(lambda sender, to, message: to == "n2")
    table.now += T + 1
    table.tick("n2", table.now)
    table.receive("n1", "n2", TimeoutNow(table["n1"].term))
    assert table["n2"].role == "follower", "its write hangs"


def test_transfer_target_with_a_stale_log_gets_no_votes() -> None:
    """Safety does not depend on the leader's choice: a target that gets TimeoutNow too early loses the election."""
    table = led()
    table.propose("n1", b"x")
    table.settle(("n1", "n3"))
    table.receive("n1", "n2", TimeoutNow(table["n1"].term))
    table.settle()
    assert table["n2"].role != "leader"


def test_configuration_does_not_change_during_transfer() -> None:
    table = led()
    table.wipe("n3", "d" * 32)

    def pass_a_beat() -> None:
        table.beat("n1")
        table.settle(("n1", "n2"))
        table.receive("n3", "n1", JoinRequest("d" * 32))

    for _ in range(4):
        pass_a_beat()
    hand_over(table, "n1", "n2")
    table.take(lambda sender, to, message: isinstance(message, TimeoutNow))
    for _ in range(3):
        pass_a_beat()
        assert table["n1"].last_index == 2, "the no-op of its term came last"
    for _ in range(2):
        pass_a_beat()
    assert table.seen("n1", TransferRefused)
    assert table["n1"].last_index > 2, "the replacement was due, and comes when the log is open again"


def test_refetch_request_appends_nothing_during_transfer() -> None:
    """The transfer's target would lack the new entry, and lose the election."""
    table = led()
    table.settle()
    hand_over(table, "n1", "n2")
    last = table["n1"].last_index
    table.receive("n3", "n1", RefetchRequest(table["n1"].term, last))
    assert table["n1"].last_index == last
