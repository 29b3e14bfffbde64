"""Deriving cluster health from the status of all replicas."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cluster.errors import PeerUnreachable
from cluster.net.topology import PeerRoute
from scheduler.api.endpoints.status import alert, replica_alerts, route_warnings, signing_alerts
from scheduler.replication.health import ClusterHealth, ReplicaStatus, quorum_health


def row(name: str, role: str = "follower", term: int = 4, leader: str | None = "n1") -> ReplicaStatus:
    return ReplicaStatus(name, role, term, leader, 10, 10)


def test_three_of_three_tolerate_one_failure() -> None:
    found = quorum_health([row("n1", "leader"), row("n2"), row("n3")])
    assert (found.available, found.survives, found.leader, found.term) == (True, 1, "n1", 4)


def test_two_of_three_tolerate_no_failure() -> None:
    found = quorum_health([row("n1", "leader"), row("n2"), ReplicaStatus("n3", "unreachable")])
    assert (found.available, found.survives) == (True, 0)


def test_alert_if_no_replica_can_sign_certificates() -> None:
    keyless, down = replace(row("n2"), lacks_ca_key=True), ReplicaStatus("n1", "unreachable")
    assert list(signing_alerts([row("n1", "leader"), keyless])) == []
    assert next(signing_alerts([keyless])).startswith("no replica can sign certificates")
    assert next(signing_alerts([down, keyless])).startswith("no reachable replica can sign certificates")


def test_a_lone_leader_is_no_quorum() -> None:
    found = quorum_health([row("n1", "leader"), ReplicaStatus("n2", "unreachable"), ReplicaStatus("n3", "unreachable")])
    assert not found.available
    assert found.why.startswith("no quorum: 1 of 3 replicas answer, 2 are needed")


def test_a_deposed_leader_of_an_older_term_does_not_count() -> None:
    found = quorum_health([row("n1", "leader", 4), row("n2", "leader", 5, "n2"), row("n3", "follower", 5, "n2")])
    assert (found.available, found.leader, found.term, found.survives) == (True, "n2", 5, 0)


def test_election_in_progress_is_reported() -> None:
    found = quorum_health([row("n1", "candidate", 5, None), row("n2", term=4), row("n3", term=4)])
    assert (found.available, found.leader) == (False, None)
    assert "election" in found.why


def test_a_single_replica_is_healthy_alone() -> None:
    found = quorum_health([row("n1", "leader")])
    assert (found.available, found.survives) == (True, 0)


def test_learner_does_not_count_towards_quorum() -> None:
    """n3 lost its disk. Until it can vote again, only n1 and n2 count, even if it is still listed as a voter."""
    for voters in (("n1", "n2", "n3"), ("n1", "n2")):
        leading = replace(row("n1", "leader"), voter_sets=(voters,))
        found = quorum_health([leading, row("n2"), row("n3", "learner")])
        assert (found.available, found.survives) == (True, 0)
        found = quorum_health([leading, ReplicaStatus("n2", "unreachable"), row("n3", "learner")])
        assert (found.available, found.survives) == (False, 0)
        assert found.why.startswith(f"no quorum: 1 of {len(voters)}")


def test_while_a_configuration_is_joint_both_sets_of_voters_must_survive() -> None:
    leading = replace(row("n1", "leader"), voter_sets=(("n1", "n2", "n3"), ("n1", "n2")))
    assert quorum_health([leading, row("n2"), row("n3")]).survives == 0
    found = quorum_health([leading, ReplicaStatus("n2", "unreachable"), row("n3")])
    assert not found.available
    assert "1 of 2 voters answer, 2 are needed" in found.why


def test_without_a_leader_voters_come_from_the_most_up_to_date_replica() -> None:
    knows = replace(row("n1", "pre-candidate", leader=None), voter_sets=(("n1", "n2", "n3"),))
    found = quorum_health(
        [knows, ReplicaStatus("n2", "unreachable"), replace(row("n3", "learner", 0, None), voter_sets=())]
    )
    assert found.why == "no quorum: 1 of 3 replicas answer, 2 are needed; not reached: n2"


def test_five_tolerate_two_failures() -> None:
    assert quorum_health([row("n1", "leader"), *(row(f"n{i}") for i in range(2, 6))]).survives == 2


async def test_silent_member_is_shown_as_unreachable() -> None:
    class Wire:
        async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
            assert to != "n4", "who is not linked is not asked"
            if to == "n3":
                raise PeerUnreachable("gone")
            return await other.serve("peer", body)

    def own(name: str) -> ClusterHealth:
        async def digest() -> tuple[int, str]:
            return 8, "abc"

        return ClusterHealth(
            node=name,
            members=lambda: ["n3", "n2", "n1", "n4"],
            own=lambda: ReplicaStatus(name, "follower", 4, "n1", 9, 9),
            digest=digest,
            peers=Wire(),
            linked=lambda: ["n2", "n3"],
            with_sessions=lambda status: replace(status, sessions={f"a-{name}": (0, 0)}),
        )

    other = own("n2")
    rows = await own("n1").gather(timeout_s=1, digest=True)
    assert [(r.id, r.role, r.digest, r.applied_index) for r in rows] == [
        ("n1", "follower", "abc", 8),
        ("n2", "follower", "abc", 8),
        ("n3", "unreachable", "", 0),
        ("n4", "unreachable", "", 0),
    ]
    assert {row.digest for row in await own("n1").gather(timeout_s=1, digest=False)} == {""}
    assert [list(row.sessions) for row in rows] == [["a-n1"], ["a-n2"], [], []]
    assert not other.own().sessions, "/readyz needs no token, so it must not visit every session"


@pytest.mark.parametrize(
    ("third", "expected"),
    [
        (row("n3"), []),
        (ReplicaStatus("n3", "unreachable"), ["replica n3: unreachable"]),
        (row("n3", "pre-candidate", leader=None), ["replica n3: not following the leader n1"]),
        (row("n3", "learner"), ["replica n3: catching up, cannot vote yet"]),
        (replace(row("n3"), consistency="diverged"), ["replica n3: diverged, restoring its state from a snapshot"]),
        (replace(row("n3"), alert="disk full"), ["disk full"]),
    ],
)
def test_impaired_replica_raises_an_alert(third: ReplicaStatus, expected: list[str]) -> None:
    rows = [replace(row("n1", "leader"), voter_sets=(("n1", "n2", "n3"),)), row("n2"), third]
    assert list(replica_alerts(rows, quorum_health(rows))) == expected


@pytest.mark.parametrize(
    ("count", "broken", "survives"),
    # With n2~n3 and one more voter, only that one reaches a majority. It is not elected if its log is shorter.
    [(3, [], 1), (3, ["n2~n3"], 0), (5, [], 2), (5, ["n2~n3"], 1), (5, ["n2~n3", "n2~n4"], 1)],
)
def test_remaining_voters_must_reach_each_other(count: int, broken: list[str], survives: int) -> None:
    names = [f"n{number + 1}" for number in range(count)]
    rows = []
    for name in names:
        routes = tuple(PeerRoute(peer, (), 1.0, f"{name}~{peer}" not in broken) for peer in names if peer != name)
        role = "leader" if name == "n1" else "follower"
        rows.append(ReplicaStatus(name, role, 2, "n1", topology="star", routes=routes))
    assert quorum_health(rows).survives == survives
    assert list(route_warnings(rows)) == ([alert("link", broken, "down")] if broken else [])


@pytest.mark.parametrize(("topology", "survives"), [("star", 0), ("mesh", 1)])
def test_observer_helps_two_disconnected_voters_only_as_a_relay(topology: str, survives: int) -> None:
    roles = {"n1": "leader", "n2": "follower", "n3": "follower", "n4": "observer"}
    rows = []
    for name, role in roles.items():
        routes = tuple(PeerRoute(peer, (), 1.0, {name, peer} != {"n2", "n3"}) for peer in roles if peer != name)
        rows.append(replace(row(name, role), topology=topology, routes=routes, voter_sets=(("n1", "n2", "n3"),)))
    assert quorum_health(rows).survives == survives


def test_alert_names_a_bounded_number_of_nodes() -> None:
    assert alert("node", list("abcdefg"), "lost") == "nodes a, b, c, d, e and 2 more: lost"


def test_bootstrap_names_the_missing_replica() -> None:
    found = quorum_health(
        [ReplicaStatus("n1", "follower"), ReplicaStatus("n2", "follower"), ReplicaStatus("n3", "unreachable")]
    )
    assert not found.available
    assert found.why.startswith("bootstrap is waiting for n3:")


@pytest.mark.parametrize(
    ("full", "survives"), [((), 1), (("n2",), 0), (("n1",), 0), (("n2", "n3"), None), (("n1", "n2", "n3"), None)]
)
def test_only_replicas_that_can_append_count(full: tuple[str, ...], survives: int | None) -> None:
    rows = [
        ReplicaStatus(name, "leader" if name == "n1" else "follower", 2, "n1", can_append=name not in full)
        for name in ("n1", "n2", "n3")
    ]
    found = quorum_health(rows)
    assert (found.survives if found.available else None) == survives
    assert found.available or found.why.startswith(f"{', '.join(full)} cannot append")
