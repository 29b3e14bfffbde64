"""Store replacement: n3 loses its disk and returns with the same replica id and the new store D."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from cluster.errors import ProtocolViolation
from raft.core.confchange import enter_joint, leave_joint, promote, replace_store
from raft.core.core import Core
from raft.core.events import Reconfigured, Role
from raft.messages import (
    CONFIGURATION,
    Admission,
    Append,
    AppendReply,
    BootstrapRequest,
    Configuration,
    Entry,
    HardState,
    JoinRequest,
    VoteReply,
    VoteRequest,
    encode_configuration,
)
from tests.support.raft.manual_cluster import MS, ManualCluster, T, first_entry, store_of
from tests.support.raft.stepped_replica import MemoryStore

A, B, C, D = (store_of(name) for name in ("n1", "n2", "n3", "n4"))
FOUNDED = Configuration("c" * 32, 1, {"n1": A, "n2": B, "n3": C})
LEAVING = replace_store(FOUNDED, "n3", D)
LEARNING = leave_joint(LEAVING)
RETURNING = promote(LEARNING, "n3")
RETURNED = leave_joint(RETURNING)


def entry(configuration: Configuration, index: int, term: int = 1) -> Entry:
    return Entry(term, index, CONFIGURATION, encode_configuration(configuration))


def formed(*later: Configuration, names: tuple[str, ...] = ("n1", "n2", "n3")) -> ManualCluster:
    """A cluster whose logs all hold entry 1 and then these configurations; n3 has store D when they name it."""
    table = ManualCluster(names)
    log = (first_entry(names), *[entry(configuration, index) for index, configuration in enumerate(later, 2)])
    for name in names:
        if name == "n3" and later:
            table.wipe(name, D)
        table.disks[name] = MemoryStore(HardState(1, None), log)
        table.start(name)
    return table


def pass_time(table: ManualCluster, *names: str, beats: int = 1, until: Callable[[], bool] = lambda: False) -> None:
    """Run heartbeat rounds among `names`. A joining replica repeats its request in each."""
    for _ in range(beats):
        if until():
            return
        table.now += T // 4
        for name in names or table.names:
            if table[name].role is Role.LEADER or table[name].is_learner or table[name].configuration is None:
                table.tick(name, table.now)
        table.settle(names or table.names)


def history(table: ManualCluster, name: str) -> list[Configuration | None]:
    return [effect.configuration for effect in table.seen(name, Reconfigured)]


# -- rejoining -------------------------------------------------------------------------------------


def test_a_wiped_replica_comes_back_as_learner_and_then_as_voter() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.propose("n1", b"x", b"y")
    table.settle()
    table.wipe("n3", D)
    pass_time(table, beats=30, until=lambda: table["n1"].configuration == RETURNED)
    assert history(table, "n1") == [LEAVING, LEARNING, RETURNING, RETURNED]
    pass_time(table)
    assert [table[name].configuration for name in table.names] == [RETURNED] * 3
    assert table["n3"].is_voter
    assert len({table[name].log.hash_at(table["n1"].last_index) for name in table.names}) == 1


def test_two_remaining_voters_can_commit_the_joint_configuration() -> None:
    table = ManualCluster()
    table.elect("n1")
    table.wipe("n3", D)
    for _ in range(12):
        table.now += T // 4
        for name in ("n3", "n1"):
            table.tick(name, table.now)
        table.sync()
        for _ in range(3):
            table.deliver(lambda sender, to, message: not (isinstance(message, Append) and message.entries))
    assert table["n1"].configuration == LEAVING
    assert table["n1"].commit_index < table["n1"].last_index
    pass_time(table, "n1", "n2", beats=2)
    assert table["n1"].configuration == LEARNING
    assert table["n1"].commit_index == table["n1"].last_index


def test_replacement_needs_repeated_requests_and_a_silent_old_store() -> None:
    """Neither a delayed message from a lost store nor a second process with a live replica's ID has an effect."""
    table = ManualCluster()
    table.elect("n1")
    table.now += 2 * T
    table.receive("n3", "n1", JoinRequest(D), D)
    assert table["n1"].configuration == FOUNDED
    table.tick("n1", table.now)
    table.settle()
    for _ in range(12):  # the old store keeps responding
        table.now += T // 4
        table.receive("n3", "n1", JoinRequest(D), D)
        table.tick("n1", table.now)
        table.settle()
    assert table["n1"].configuration == FOUNDED


def test_join_request_with_wrong_store_or_unknown_id_is_ignored() -> None:
    table = ManualCluster()
    table.elect("n1")
    for _ in range(12):
        table.now += T // 4
        table.receive("n3", "n1", JoinRequest(D), C)
        table.receive("n9", "n1", JoinRequest(D), D)
        table.tick("n1", table.now)
        table.settle(("n1", "n2"))
    assert table["n1"].configuration == FOUNDED


def test_retired_store_never_rejoins() -> None:
    table = formed(LEAVING, LEARNING)
    table.elect("n1", ("n1", "n2"))
    table.wipe("n3", C)
    pass_time(table, beats=20)
    assert table["n1"].configuration == LEARNING
    assert table["n3"].configuration is None


def test_changes_run_one_at_a_time_and_only_after_a_commit_in_the_current_term() -> None:
    table = ManualCluster()
    table.elect("n1", ("n1", "n3"))  # n2 has missed it
    table.take()
    table.propose("n1", b"x")
    table.wipe("n3", D)
    for _ in range(20):
        table.now += T // 4
        if table["n1"].role is not Role.LEADER:
            break
        table.receive("n3", "n1", JoinRequest(D), D)
        table.receive("n2", "n1", AppendReply(table["n1"].term, False, 10**6, 0, 10**6, 0))  # reachable, but lagging
        table.tick("n1", table.now)
        table.sync("n1")
        table.take()
    configurations = [configuration for configuration in history(table, "n1") if configuration is not None]
    assert configurations == [LEAVING], "the second step waits for the first to be committed"


def test_a_learner_that_is_wiped_again_is_replaced_without_a_joint_step() -> None:
    table = formed(LEAVING, LEARNING)
    table.elect("n1", ("n1", "n2"))
    second = "e" * 32
    table.wipe("n3", second)
    pass_time(table, beats=12, until=lambda: table["n1"].configuration != LEARNING)
    pass_time(table, beats=1)
    assert history(table, "n1")[0] == replace(LEARNING, learners={"n3": second}, retired=(C, D))


# -- the empty store -------------------------------------------------------------------------------


@pytest.mark.parametrize("pre", [False, True])
def test_an_empty_replica_gives_no_vote(pre: bool) -> None:
    request = VoteRequest(9, 99, 8, pre, False)
    table = ManualCluster()
    table.wipe("n3", D)
    assert table.receive("n1", "n3", request) == []
    table.receive("n1", "n3", Admission(D))
    assert table.receive("n1", "n3", request) == []
    assert table["n3"].term == 0


def test_learner_does_not_campaign() -> None:
    table = formed(LEAVING, LEARNING)
    for _ in range(5):
        table.tick("n3")
    assert table["n3"].role is Role.FOLLOWER
    assert not table.take()


def test_an_empty_replica_takes_entries_only_after_an_admission_of_its_store() -> None:
    append = Append(1, 0, 0, 1, 1, (first_entry(("n1", "n2", "n3")),))
    table = ManualCluster()
    table.wipe("n3", D)
    assert table.receive("n1", "n3", append) == []
    table.receive("n1", "n3", Admission(C))
    assert table.receive("n1", "n3", append) == []
    table.receive("n1", "n3", Admission(D))
    table.receive("n1", "n3", append)
    assert table["n3"].last_index == 1
    assert table["n3"].is_learner


def test_the_stores_of_a_configuration_are_admitted_without_entry_1() -> None:
    table = formed(LEAVING, LEARNING)
    table.receive("n3", "n2", BootstrapRequest(D), D)
    assert [mail[2] for mail in table.take()] == [Admission(D)]


# -- quorums ---------------------------------------------------------------------------------------


def _led(table: ManualCluster) -> Core:
    """n1 leads, and all replicas have committed its log. The test sends all further responses."""
    table.elect("n1")
    pass_time(table)
    table.take()
    return table["n1"]


def _ack(table: ManualCluster, name: str, index: int, store: str | None = None) -> None:
    table.receive(name, "n1", AppendReply(table["n1"].term, True, index, 0, 0, 0), store)


def test_learner_does_not_count_towards_a_commit() -> None:
    table = formed(LEAVING, LEARNING)
    table.elect("n1", ("n1", "n2"))
    core = table["n1"]
    table.propose("n1", b"x")
    table.sync("n1")
    index = core.last_index
    _ack(table, "n3", index)
    assert core.commit_index < index
    _ack(table, "n2", index)
    assert core.commit_index == index


def test_replies_from_a_replaced_store_are_ignored() -> None:
    table = ManualCluster()
    core = _led(table)
    table.propose("n1", b"x")
    table.sync("n1")
    _ack(table, "n3", core.last_index, D)
    assert core.commit_index < core.last_index
    _ack(table, "n3", core.last_index, C)
    assert core.commit_index == core.last_index


def test_learner_vote_is_not_counted() -> None:
    table = formed(LEAVING, LEARNING)
    core = table["n1"]
    table.now += 3 * T
    table.tick("n1")
    table.receive("n3", "n1", VoteReply(core.term + 1, granted=True, pre=True))
    assert core.role is Role.PRE_CANDIDATE
    table.receive("n2", "n1", VoteReply(core.term + 1, granted=True, pre=True))
    assert core.role is Role.CANDIDATE


def test_a_joint_configuration_commits_by_both_majorities() -> None:
    """Half of the union is not enough: n1 and n3 are a majority of the new voters, not of the old ones."""
    table = formed(LEAVING, LEARNING, RETURNING)
    table.now += 3 * T
    table.tick("n1")
    for _ in range(4):
        table.sync()
        table.deliver(lambda sender, to, message: not isinstance(message, Append))
    table.sync("n1")
    core = table["n1"]
    assert (core.role, core.configuration, core.commit_index) == (Role.LEADER, RETURNING, 0)
    _ack(table, "n3", core.last_index)
    assert core.commit_index == 0
    _ack(table, "n2", 5)
    assert core.commit_index == 5


def test_a_joint_configuration_elects_by_both_majorities() -> None:
    table = formed(LEAVING, LEARNING, RETURNING)
    table.now += 3 * T
    table.tick("n1")
    table.take()
    reply = VoteReply(2, True, pre=True)
    table.receive("n3", "n1", reply)
    assert table["n1"].role is Role.PRE_CANDIDATE
    table.receive("n2", "n1", reply)
    assert table["n1"].role is Role.CANDIDATE
    table.sync("n1")
    table.receive("n3", "n1", VoteReply(2, True, pre=False))
    assert table["n1"].role is Role.CANDIDATE
    table.receive("n2", "n1", VoteReply(2, True, pre=False))
    assert table["n1"].role is Role.LEADER


def test_vote_of_a_learner_or_replaced_store_cannot_win_an_election() -> None:
    table = formed(LEAVING, LEARNING)
    table.now += 3 * T
    table.tick("n1")
    for store in (C, D):
        table.receive("n3", "n1", VoteReply(2, True, pre=True), store)
    assert table["n1"].role is Role.PRE_CANDIDATE


def test_newer_term_from_a_replaced_store_does_not_depose_the_leader() -> None:
    table = formed(LEAVING, LEARNING)
    table.receive("n3", "n1", VoteReply(9, False, pre=True), C)
    assert table["n1"].term == 1
    table.receive("n2", "n1", VoteReply(9, False, pre=True))
    assert table["n1"].term == 9


def test_learner_does_not_count_for_check_quorum() -> None:
    table = formed(LEAVING, LEARNING)
    table.elect("n1", ("n1", "n2"))
    for _ in range(8):
        table.now += T // 4
        if table["n1"].role is Role.LEADER:
            _ack(table, "n3", 1)
        table.tick("n1", table.now)
    assert table["n1"].role is not Role.LEADER


def test_a_learner_alone_confirms_no_read() -> None:
    table = formed(LEAVING, LEARNING)
    table.elect("n1", ("n1", "n2"))
    pass_time(table, "n1", "n2", beats=2)
    table.take()
    table.read("n1", 7)
    table.deliver(lambda sender, to, message: to == "n3")
    table.deliver(lambda sender, to, message: sender == "n3")
    assert not [effect for effect in table.effects["n1"] if getattr(effect, "id", None) == 7]


# -- promotion -------------------------------------------------------------------------------------


def test_a_learner_that_is_behind_is_not_promoted() -> None:
    table = formed(LEAVING, LEARNING)
    table.elect("n1", ("n1", "n2"))
    pass_time(table, "n1", "n2", beats=8)
    assert table["n1"].configuration == LEARNING
    pass_time(table, beats=12, until=lambda: table["n1"].configuration == RETURNED)
    assert table["n1"].configuration == RETURNED


def test_learner_needs_another_catch_up_round_after_a_slow_one() -> None:
    table = formed(LEAVING, LEARNING)
    table.elect("n1", ("n1", "n2"))
    pass_time(table, "n1", "n2", beats=6)
    index = table["n1"].last_index
    table.propose("n1", b"x")
    _ack(table, "n3", index)
    assert table["n1"].configuration == LEARNING, "the first round began more than an election timeout ago"
    table.now += MS
    _ack(table, "n3", index + 1)
    assert table["n1"].configuration == RETURNING


def test_wiping_the_new_voter_does_not_block_the_joint_configuration() -> None:
    table = formed(LEAVING, LEARNING, RETURNING)
    table.elect("n1", ("n1", "n2"))
    table.wipe("n3", "e" * 32)
    again = replace(RETURNED, voters={"n1": A, "n2": B, "n3": "e" * 32}, retired=(C, D))
    pass_time(table, beats=40, until=lambda: table["n1"].configuration == again)
    assert table["n1"].configuration == again


# -- appending, truncating and leaving a configuration ---------------------------------------------


def test_configuration_takes_effect_on_append_and_is_reverted_on_truncation() -> None:
    table = ManualCluster()
    table.receive("n2", "n1", Append(1, 1, 1, 1, 1, (entry(LEAVING, 2),)))
    assert table["n1"].configuration == LEAVING
    assert table["n1"].committed_configuration == FOUNDED
    table.sync()
    table.take()
    table.receive("n3", "n1", Append(2, 1, 1, 1, 1, (Entry(2, 2, 0, b""),)))
    assert table["n1"].configuration == FOUNDED
    assert history(table, "n1") == [LEAVING, FOUNDED]
    table.sync()
    table.start("n1")
    assert table["n1"].configuration == FOUNDED


def test_demoted_voter_stops_campaigning() -> None:
    table = formed(LEAVING, LEARNING, RETURNING)
    assert table["n3"].is_voter
    table.receive("n2", "n3", Append(2, 3, 1, 3, 1, (Entry(2, 4, 0, b""),)))
    assert table["n3"].configuration == LEARNING
    assert not table["n3"].is_voter


def test_a_leader_that_is_not_in_the_new_configuration_steps_down_once_it_is_committed() -> None:
    table = ManualCluster()
    core = _led(table)
    out = enter_joint(FOUNDED, {"n2": B, "n3": C}, {})
    core._replication.reconfigure(out)
    table.sync("n1")
    assert core.role is Role.LEADER, "it leads until the change is committed (dissertation §4.2.2)"
    pass_time(table)
    assert core.configuration == leave_joint(out)
    assert core.role is Role.FOLLOWER
    assert "without this leader" in [effect for effect in table.effects["n1"] if hasattr(effect, "why")][-1].why
    assert core.commit_index == core.last_index
    table.now += 10 * T
    assert not table.tick("n1"), "and it neither campaigns nor asks"
    table.elect("n2", ("n2", "n3"))


def test_removed_replica_is_notified_and_then_dropped() -> None:
    table = ManualCluster()
    core = _led(table)
    core._replication.reconfigure(enter_joint(FOUNDED, {"n1": A, "n2": B}, {}))
    pass_time(table, beats=2)
    assert table["n3"].committed_configuration == core.configuration
    assert (core.configuration and core.configuration.voters) == {"n1": A, "n2": B}
    pass_time(table)
    assert list(core.progress) == ["n2"]


def test_silent_removed_replica_is_dropped_after_an_election_timeout() -> None:
    table = ManualCluster()
    core = _led(table)
    table.now += T // 2
    core._replication.reconfigure(enter_joint(FOUNDED, {"n1": A, "n2": B}, {}))
    pass_time(table, "n1", "n2", beats=6)
    assert (list(core.progress), core.role) == (["n2"], Role.LEADER)


def test_joint_configuration_without_autoleave_persists() -> None:
    table = ManualCluster()
    core = _led(table)
    held = enter_joint(FOUNDED, {"n1": A, "n2": B}, {"n3": C}, autoleave=False)
    core._replication.reconfigure(held)
    pass_time(table)
    assert (core.configuration, core.commit_index) == (held, core.last_index)
    assert table["n3"].is_voter
    core._replication.reconfigure(leave_joint(held))
    pass_time(table)
    assert leave_joint(held) in history(table, "n3")


def test_a_leader_outside_the_new_voters_does_not_count_itself() -> None:
    table = ManualCluster()
    core = _led(table)
    core._replication.reconfigure(enter_joint(FOUNDED, {"n2": B, "n3": C}, {}))
    table.sync("n1")
    index = core.last_index
    _ack(table, "n2", index)
    assert core.commit_index < index, "two of three old voters, one of two new ones"
    _ack(table, "n3", index)
    assert core.commit_index >= index


def test_an_append_with_a_configuration_that_does_not_decode_is_refused_before_the_log_changes() -> None:
    table = ManualCluster()
    with pytest.raises(ProtocolViolation, match="configuration"):
        table.receive("n2", "n1", Append(1, 1, 1, 1, 1, (Entry(1, 2, CONFIGURATION, b"?"),)))
    assert table["n1"].last_index == 1


def test_requests_of_a_store_that_we_do_not_know_yet_are_answered() -> None:
    """A replica that missed the change must still follow, and vote for, the new store (dissertation §4.1)."""
    table = ManualCluster()
    table.receive("n3", "n1", Append(2, 1, 1, 1, 1, ()), D)
    assert table["n1"].leader == "n3"
    table.take()
    table.now += 5 * T
    table.receive("n3", "n2", VoteRequest(3, 9, 2, False, False), D)
    table.sync("n2")
    assert (table["n2"].voted_for, table["n2"].term) == ("n3", 3)
