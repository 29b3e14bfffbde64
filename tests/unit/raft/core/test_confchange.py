from __future__ import annotations

from itertools import combinations, pairwise, product

import msgspec
import pytest
from msgspec.structs import replace

from raft.core.confchange import (
    ConfigurationHistory,
    InvalidChange,
    MemberRole,
    banned_stores,
    enter_joint,
    halves,
    leave_joint,
    member_role,
    members,
    promote,
    remove,
    replace_store,
    simple_change,
)
from raft.core.quorum import Halves, jointly_agreed, jointly_lost, jointly_won
from raft.messages import (
    COMMAND,
    CONFIGURATION,
    RETIRED_MAX,
    Configuration,
    Entry,
    decode_configuration,
    encode_configuration,
)

A, B, C, D, E = (letter * 32 for letter in "abcde")
THREE = Configuration("0" * 32, 1, {"n1": A, "n2": B, "n3": C})


def entry(index: int, configuration: Configuration) -> Entry:
    return Entry(1, index, CONFIGURATION, encode_configuration(configuration))


# -- joint quorums ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sets", "reached", "index"),
    [
        (("ab", "c"), {"a": 7, "b": 9, "c": 5}, 5),
        (("ab", "c"), {"a": 7, "b": 9}, 0),
        (("abc", "abd"), {"a": 4, "b": 3, "d": 9}, 3),
        (("abc", "abd"), {"a": 4, "c": 8, "d": 9}, 4),
        (("abd", "ab"), {"a": 4, "d": 9}, 0),
        (("a", "a"), {"a": 3}, 3),
    ],
)
def test_joint_index_is_the_highest_that_both_majorities_reached(
    sets: Halves, reached: dict[str, int], index: int
) -> None:
    assert jointly_agreed(tuple(tuple(voter_set) for voter_set in sets), reached) == index


def test_joint_quorum_matches_counting_each_half() -> None:
    voters = "abcd"
    sets = [subset for size in (1, 2, 3) for subset in combinations(voters, size)]
    for first, second in product(sets, repeat=2):
        both = (first, second)
        for values in product(range(3), repeat=4):
            reached = dict(zip(voters, values, strict=True))
            best = max(
                index for index in range(3)
                if all(sum(reached[voter] >= index for voter in half) * 2 > len(half) for half in both)
            )  # fmt: skip
            assert jointly_agreed(both, reached) == best
        for given in product((True, False, None), repeat=4):
            votes = {voter: vote for voter, vote in zip(voters, given, strict=True) if vote is not None}
            yes = [sum(votes.get(voter) is True for voter in half) * 2 > len(half) for half in both]
            no = [sum(votes.get(voter) is not False for voter in half) * 2 <= len(half) for half in both]
            assert jointly_won(both, votes) == all(yes)
            assert jointly_lost(both, votes) == any(no)


def test_consecutive_configurations_have_overlapping_quorums() -> None:
    """Two disjoint quorums could make conflicting decisions (§6, Figure 10)."""
    joint = replace_store(THREE, "n3", D)
    learning = leave_joint(joint)
    returning = promote(learning, "n3")
    path = [THREE, joint, learning, returning, leave_joint(returning)]
    everyone = (A, B, C, D)
    for before, after in pairwise(path):
        for size in range(5):
            for one in combinations(everyone, size):
                rest = {store: True for store in everyone if store not in one}
                decided = jointly_won(halves(before), dict.fromkeys(one, True))
                assert not (decided and jointly_won(halves(after), rest)), (one, rest)


# -- changes ---------------------------------------------------------------------------------------


def test_replaced_store_is_retired_and_new_store_is_a_learner() -> None:
    joint = replace_store(THREE, "n3", D)
    assert joint == replace(THREE, voters={"n1": A, "n2": B}, learners={"n3": D}, outgoing=THREE.voters, retired=(C,))
    assert halves(joint) == ((A, B), (A, B, C))
    assert members(joint) == {"n1": A, "n2": B, "n3": D}
    assert leave_joint(joint) == replace(joint, outgoing={})


def test_promoted_learner_votes_alongside_the_old_voters() -> None:
    learning = leave_joint(replace_store(THREE, "n3", D))
    assert halves(promote(learning, "n3")) == ((A, B, D), (A, B))
    assert leave_joint(promote(learning, "n3")).voters == {"n1": A, "n2": B, "n3": D}


def test_invalid_change_is_rejected() -> None:
    joint = replace_store(THREE, "n3", D)
    for impossible in (
        lambda: enter_joint(joint, {"n1": A}, {}),
        lambda: replace_store(joint, "n2", E),
        lambda: replace_store(joint, "n3", E),
        lambda: leave_joint(THREE),
        lambda: enter_joint(THREE, {}, {}),
        lambda: enter_joint(THREE, {"n1": A, "n2": B}, {"n2": D}),
        lambda: enter_joint(replace(THREE, voters={}), {"n1": A}, {}),
        lambda: simple_change(joint, {"n1": A, "n2": B}, {}),
        lambda: simple_change(THREE, {}, {}),
        lambda: simple_change(THREE, {"n1": A, "n2": B, "n3": D}, {}),
        lambda: simple_change(THREE, {"n1": A}, {"n2": B, "n3": C}),
    ):
        with pytest.raises(InvalidChange):
            impossible()


def test_a_demoted_voter_votes_until_the_joint_configuration_is_left() -> None:
    joint = enter_joint(THREE, {"n1": A, "n2": B}, {"n3": C}, autoleave=False)
    assert (member_role(joint, "n3", C), halves(joint)) == (MemberRole.VOTER, ((A, B), (A, B, C)))
    assert not joint.retired
    after = leave_joint(joint)
    assert (member_role(after, "n3", C), halves(after)) == (MemberRole.LEARNER, ((A, B),))
    assert after.autoleave


def test_simple_change_keeps_majorities_overlapping() -> None:
    """Whatever `simple_change` allows, a majority before and one after share a voter (dissertation §4.1)."""
    everyone = {"n1": A, "n2": B, "n3": C, "n4": D}
    sets = [dict(subset) for size in range(1, 5) for subset in combinations(everyone.items(), size)]
    allowed = 0
    for before, after in product(sets, repeat=2):
        one = replace(THREE, voters=before)
        try:
            other = simple_change(one, after, {})
        except InvalidChange:
            continue
        allowed += 1
        for size in range(5):
            for some in combinations(everyone.values(), size):
                rest = {store: True for store in everyone.values() if store not in some}
                both = jointly_won(halves(one), dict.fromkeys(some, True)) and jointly_won(halves(other), rest)
                assert not both, (before, after, some)
    assert allowed == 15 + 2 * 28  # each set to itself, and to each that has one voter more or fewer


def test_retired_stores_are_remembered_up_to_a_bound() -> None:
    configuration = leave_joint(replace_store(THREE, "n3", D))
    for number in range(RETIRED_MAX + 5):
        configuration = replace_store(configuration, "n3", f"{number:032x}")
    assert len(configuration.retired) == RETIRED_MAX
    assert configuration.retired[-1] == f"{RETIRED_MAX + 3:032x}"
    assert decode_configuration(encode_configuration(configuration)) == configuration


@pytest.mark.parametrize(
    ("store", "expected"),
    [(A, MemberRole.OUTSIDE), (C, MemberRole.VOTER), (D, MemberRole.LEARNER), (E, MemberRole.OUTSIDE)],
)
def test_member_role_follows_the_configuration(store: str, expected: MemberRole) -> None:
    assert member_role(replace_store(THREE, "n3", D), "n3", store) is expected
    assert member_role(None, "n3", store) is MemberRole.EMPTY


# -- encodings -------------------------------------------------------------------------------------


def test_autoleave_flag_is_preserved() -> None:
    held = enter_joint(THREE, {"n1": A}, {}, autoleave=False)
    assert decode_configuration(encode_configuration(held)) == held


def test_configuration_round_trips_and_a_newer_format_is_refused() -> None:
    joint = replace_store(THREE, "n3", D)
    assert decode_configuration(encode_configuration(joint)) == joint
    newer = msgspec.msgpack.encode([4, *msgspec.msgpack.decode(encode_configuration(joint))[1:]])
    with pytest.raises(msgspec.ValidationError):
        decode_configuration(newer)


# -- history ---------------------------------------------------------------------------------------


def test_latest_configuration_is_active_until_it_is_truncated() -> None:
    history, second = ConfigurationHistory(), replace_store(THREE, "n3", D)
    assert history.current is None
    assert history.appended([entry(1, THREE), Entry(1, 2, COMMAND, b"x"), entry(3, second)])
    assert (history.index, history.current) == (3, second)
    assert history.at(2) == (1, THREE)
    assert history.at(0) is None
    assert not history.appended([Entry(1, 4, COMMAND, b"y")])
    assert not history.truncated(4)
    assert history.truncated(2)
    assert (history.index, history.current) == (1, THREE)


def test_snapshot_configuration_replaces_earlier_history() -> None:
    history, second = ConfigurationHistory(), replace_store(THREE, "n3", D)
    history.appended([entry(1, THREE), entry(3, second), entry(9, leave_joint(second))])
    history.rebase(5, THREE)
    assert history.at(8) == (5, THREE)
    assert history.current == leave_joint(second)
    assert history.at(4) is None


def test_removed_voter_is_banned_after_joint_configuration_and_replaced_store_at_once() -> None:
    removing = remove(THREE, "n3")
    assert (banned_stores(removing), banned_stores(leave_joint(removing))) == ((), (C,))
    assert banned_stores(replace_store(THREE, "n3", D)) == (C,)
