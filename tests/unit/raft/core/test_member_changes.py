"""Operator membership changes: adding, removing and promoting."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raft.core.confchange import AddMember, Change, PromoteMember, RemoveMember
from raft.core.events import ChangeMembers, ChangeRefused, MembersChanged, Role
from raft.messages import VoteRequest
from tests.support.raft.manual_cluster import ManualCluster, T, store_of


def pass_time(table: ManualCluster, *, beats: int = 1, until: Callable[[], bool] = lambda: False) -> None:
    """Run heartbeat rounds. A joining replica repeats its request in each."""
    for _ in range(beats):
        if until():
            return
        table.now += T // 4
        for name in table.names:
            if table[name].role is Role.LEADER or table[name].is_learner or table[name].configuration is None:
                table.tick(name, table.now)
        table.settle()


def ask(table: ManualCluster, leader: str, change: Change) -> list[MembersChanged | ChangeRefused]:
    """Request a membership change from the leader, and return the responses."""
    before = len(table.effects[leader])

    def answers() -> list[MembersChanged | ChangeRefused]:
        return [
            effect for effect in table.effects[leader][before:] if isinstance(effect, MembersChanged | ChangeRefused)
        ]

    table.step(leader, ChangeMembers(table.now, 7, change))
    table.settle()
    pass_time(table, beats=40, until=lambda: bool(answers()))
    return answers()


def arrive(table: ManualCluster, name: str) -> None:
    """Start a replica that is in no configuration. It has an empty disk, and knows its peers' IDs."""
    table.names = tuple(sorted({*table.names, name}))
    table.effects[name] = []
    table.wipe(name, store_of(name))


def test_one_replica_grows_to_three_and_shrinks_to_one() -> None:
    table = ManualCluster(("n1",), may_bootstrap=False)
    table.elect("n1")
    for name in ("n2", "n3"):
        assert [type(effect) for effect in ask(table, "n1", AddMember(name, f"{name}:1"))] == [MembersChanged]
        arrive(table, name)
        pass_time(table, beats=30, until=lambda name=name: table[name].is_voter)
        table.propose("n1", name.encode())
        table.settle()
        assert table["n1"].commit_index == table["n1"].last_index
    pass_time(table)
    assert sorted(table["n1"].configuration.voters) == ["n1", "n2", "n3"]
    for name in ("n3", "n2"):
        assert [type(effect) for effect in ask(table, "n1", RemoveMember(name))] == [MembersChanged]
        table.names = tuple(other for other in table.names if other != name)
    assert table["n1"].configuration.voters == {"n1": store_of("n1")}
    assert table["n1"].configuration.addresses == {}
    assert table["n1"].configuration.retired == (store_of("n3"), store_of("n2"))


@pytest.mark.parametrize(
    ("change", "silent", "code"),
    [
        (RemoveMember("n9"), "", "no-such-member"),
        (PromoteMember("n9"), "", "no-such-member"),
        (AddMember("n2", "elsewhere:1"), "", "member-exists"),
        (AddMember("n1", "elsewhere:1"), "", "member-exists"),
        (RemoveMember("n2"), "n3", "quorum-at-risk"),
    ],
)
def test_unsafe_change_is_rejected(change: Change, silent: str, code: str) -> None:
    table = ManualCluster(may_bootstrap=False)
    table.elect("n1")
    table.names = tuple(name for name in table.names if name != silent)
    pass_time(table, beats=6)
    before = table["n1"].configuration
    (answer,) = ask(table, "n1", change)
    assert isinstance(answer, ChangeRefused)
    assert answer.code == code
    assert answer.why
    assert table["n1"].configuration == before


def test_dead_voter_can_be_removed_but_last_voter_cannot() -> None:
    table = ManualCluster(may_bootstrap=False)
    table.elect("n1")
    table.names = ("n1", "n2")
    pass_time(table, beats=6)
    assert [type(effect) for effect in ask(table, "n1", RemoveMember("n3"))] == [MembersChanged]
    assert [type(effect) for effect in ask(table, "n1", RemoveMember("n2"))] == [MembersChanged]
    (refused,) = ask(table, "n1", RemoveMember("n1"))
    assert isinstance(refused, ChangeRefused)
    assert refused.code == "last-voter"


def test_observer_replicates_but_votes_only_after_promotion() -> None:
    table = ManualCluster(may_bootstrap=False)
    table.elect("n1")
    ask(table, "n1", AddMember("n4", "n4:1", observer=True))
    arrive(table, "n4")
    pass_time(table, beats=20)
    assert table["n1"].configuration.learners == {"n4": store_of("n4")}
    assert [type(effect) for effect in ask(table, "n1", PromoteMember("n4"))] == [MembersChanged]
    pass_time(table, beats=8)
    assert table["n4"].is_voter


def test_adding_many_members_yields_at_most_five_voters() -> None:
    table = ManualCluster(may_bootstrap=False)
    table.elect("n1")
    for name in ("n4", "n5", "n6"):
        ask(table, "n1", AddMember(name, f"{name}:1"))
    assert table["n1"].configuration.observers == ("n6",)
    (refused,) = ask(table, "n1", PromoteMember("n6"))
    assert isinstance(refused, ChangeRefused)
    assert refused.code == "too-many-voters"


def test_removed_leader_leads_until_its_removal_is_committed() -> None:
    """Dissertation §4.2.2."""
    table = ManualCluster(may_bootstrap=False)
    table.elect("n1")
    assert [type(effect) for effect in ask(table, "n1", RemoveMember("n1"))] == [MembersChanged]
    assert table["n1"].role is Role.FOLLOWER
    assert not table["n1"].is_voter
    table.names = ("n2", "n3")
    table.elect("n2")


def test_reinvited_initial_replica_joins_without_join_setting() -> None:
    """With an empty disk, the replica tries to bootstrap. It must learn that the cluster already exists."""
    table = ManualCluster()
    table.elect("n1")
    ask(table, "n1", RemoveMember("n3"))
    ask(table, "n1", AddMember("n3", "n3:1"))
    table.wipe("n3", "d" * 32)
    pass_time(table, beats=30, until=lambda: table["n3"].is_voter)
    assert table["n3"].is_voter


def test_removal_commit_is_resent_to_removed_replica() -> None:
    """The removed replica's responses no longer count for a quorum, but show which entries it lacks."""
    table = ManualCluster(may_bootstrap=False)
    table.elect("n1")
    table.step("n1", ChangeMembers(table.now, 7, RemoveMember("n3")))
    for _ in range(10):
        if table["n1"].configuration.outgoing == {}:
            break
        table.sync()
        table.deliver()
    table.take(lambda sender, to, message: to == "n3")
    pass_time(table, beats=3)
    assert table["n3"].committed_configuration == table["n1"].configuration
    assert table["n3"].configuration.voters.keys() == {"n1", "n2"}
    assert not table["n1"].progress.keys() - {"n2"}, "then it is left alone"


def test_removed_store_is_ignored() -> None:
    """Dissertation §4.2.3: the replica does not know that it was removed, and keeps requesting votes."""
    table = ManualCluster(may_bootstrap=False)
    table.elect("n1")
    table.names = ("n1", "n2")
    pass_time(table, beats=6)
    ask(table, "n1", RemoveMember("n3"))
    pass_time(table)
    table.now += 10 * T
    assert table.receive("n3", "n2", VoteRequest(99, 99, 98, False, True), store_of("n3")) == []
    assert table["n2"].term == table["n1"].term
