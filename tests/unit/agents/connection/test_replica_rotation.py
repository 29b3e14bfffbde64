"""Which replica the agent dials next, its backoff, and when it gives up."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from agents.connection.session import BACKOFF_INITIAL_S, BACKOFF_MAX_S, REJECTED_ROUNDS_MAX, ReplicaRotation
from cluster.runtime.rng import SeededRng

THREE = ("n1:1", "n2:1", "n3:1")


def rotation(replicas: tuple[str, ...] = THREE, seed: int = 1) -> ReplicaRotation:
    return ReplicaRotation(replicas, SeededRng(seed))


def test_every_replica_gets_its_turn_in_every_round():
    one = rotation()
    for _ in range(4):
        dialled = []
        for _ in THREE:
            dialled.append(one.address)
            one.failed(fatal=False)
        assert sorted(dialled) == sorted(THREE)


def test_agents_do_not_all_begin_with_the_same_replica():
    assert {rotation(seed=seed).address for seed in range(30)} == set(THREE)


def test_backoff_grows_per_round_up_to_a_cap_and_resets_after_a_confirmed_heartbeat():
    one = rotation()
    first = [one.failed(fatal=False) for _ in THREE]
    assert all(0.5 * BACKOFF_INITIAL_S <= pause <= BACKOFF_INITIAL_S for pause in first)
    later = [one.failed(fatal=False) for _ in range(60)]
    assert 0.5 * BACKOFF_MAX_S <= later[-1] <= BACKOFF_MAX_S
    assert len(set(later[-10:])) > 1, "jittered"
    one.confirmed()
    assert one.failed(fatal=False) <= BACKOFF_INITIAL_S


def test_session_without_a_confirmed_heartbeat_does_not_reset_the_backoff():
    one = rotation()
    for _ in range(30):
        one.failed(fatal=False)
    one.accepted("n1")
    assert one.failed(fatal=False) >= 0.5 * BACKOFF_MAX_S


def test_gives_up_only_after_whole_rounds_of_fatal_rejections():
    one = rotation()
    for _ in range(REJECTED_ROUNDS_MAX * len(THREE) - 1):
        one.failed(fatal=True)
        assert not one.should_give_up
    one.failed(fatal=True)
    assert one.should_give_up


def test_never_gives_up_after_being_accepted_once():
    one = rotation()
    one.accepted("n1")
    for _ in range(50):
        one.failed(fatal=True)
    assert not one.should_give_up


@given(st.lists(st.sampled_from(["lost", "refused", "accepted", "confirmed"]), max_size=80), st.integers(0, 99))
def test_backoff_always_stays_within_bounds(script, seed):
    one = rotation(seed=seed)
    for step in script:
        if step in ("lost", "refused"):
            assert 0.5 * BACKOFF_INITIAL_S <= one.failed(fatal=step == "refused") <= BACKOFF_MAX_S
        elif step == "accepted":
            one.accepted("n1")
        else:
            one.confirmed()
        assert one.address in THREE


def test_added_replicas_are_dialed_until_they_are_removed():
    one = rotation()
    one.add_replicas(("n4:1", "n2:1"))
    dialled = []
    for _ in range(4):
        dialled.append(one.address)
        one.failed(fatal=False)
    assert sorted(dialled) == [*THREE, "n4:1"]
    while one.address != "n4:1":
        one.failed(fatal=False)
    one.accepted("n4")
    one.add_replicas(())
    assert one.address in THREE
    one.redirected("n4")
    assert one.address in THREE


def test_agents_of_a_large_cluster_spread_over_time_and_over_the_other_replicas():
    backoffs_s, targets = [], []
    for seed in range(300):
        one = rotation(seed=seed)
        one.restart_at(THREE[0])
        one.spread_s = 10.0
        backoffs_s.append(one.failed(fatal=False))
        targets.append(one.address)
    assert sorted(set(targets)) == list(THREE[1:])
    assert 120 < targets.count(THREE[1]) < 180
    assert max(backoffs_s) <= 10.0 + BACKOFF_INITIAL_S
    assert max(sum(second <= backoff_s < second + 1 for backoff_s in backoffs_s) for second in range(10)) < 50


def test_redirect_is_followed_at_once_and_retry_after_adds_a_random_delay():
    one = rotation()
    one.spread_s = 10.0
    assert one.redirected("n2") <= BACKOFF_INITIAL_S
    assert 5 < max(rotation(seed=seed).failed(fatal=False, retry_after_s=10) for seed in range(20)) <= 10.1
