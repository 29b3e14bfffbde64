"""Route computation, the checks on envelopes and the limits of the relay queue."""

from __future__ import annotations

from itertools import combinations, pairwise, permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.net.topology import HOP_COST_MS, HOPS_MAX, compute_routes, reported_delay_ms
from raft.transport.framing import Identity, LiveLink, Origin, Relayed, check_relayed
from raft.transport.outbound import RELAYED_BYTES_MAX, RELAYED_MAX, Outbox
from tests.support.clusters.transport_cluster import append

NODES = "abcde"
PAIRS = [one + other for one, other in combinations(NODES, 2)]


def reports(links: dict[str, int], nodes: str = NODES) -> dict[str, dict[str, int | None]]:
    return {a: {b: links.get(a + b, links.get(b + a)) for b in nodes if b != a} for a in nodes}


def routes(topology, source: str, delays) -> list[str]:
    return ["".join(path) for path in compute_routes(topology, source, delays).values()]


@given(st.dictionaries(st.sampled_from(PAIRS), st.integers(0, 100)))
def test_mesh_finds_the_cheapest_path_whenever_there_is_one(links):
    delays = reports(links)
    found = compute_routes("mesh", "a", delays)
    costs = {
        path: sum(delays[a][b] + HOP_COST_MS for a, b in pairwise(path))
        for length in range(1, 5)
        for path in (("a", *rest) for rest in permutations("bcde", length))
        if all(delays[a][b] is not None for a, b in pairwise(path))
    }
    assert set(found) == {path[-1] for path in costs}
    for target, path in found.items():
        assert costs[path] == min(cost for path, cost in costs.items() if path[-1] == target)


def test_on_a_fast_network_only_a_ring_relays():
    delays = reports({pair: number % 4 for number, pair in enumerate(PAIRS)})
    assert routes("star", "a", delays) == routes("mesh", "a", delays) == ["ab", "ac", "ad", "ae"]
    assert routes("ring", "a", delays) == ["ab", "abc", "aed", "ae"]


@pytest.mark.parametrize("other_links_ms", [None, 80])
def test_ring_follows_the_working_or_fast_links_in_any_order(other_links_ms):
    for rest in permutations("bcde"):
        ring = {"".join(sorted(pair)): 1 for pair in pairwise(("a", *rest, "a"))}
        delays = reports(dict.fromkeys(PAIRS if other_links_ms else (), other_links_ms) | ring)
        for source in NODES:
            paths = compute_routes("ring", source, delays).values()
            assert len(paths) == 4
            assert all("".join(sorted(hop)) in ring for path in paths for hop in pairwise(path))


def test_no_route_exceeds_the_hop_limit():
    nodes = "abcdefghijkl"
    delays = reports({a + b: 1 for a, b in pairwise(nodes)}, nodes)
    assert routes("mesh", "a", delays)[-1] == nodes[: HOPS_MAX + 1]


def test_link_needs_both_ends_and_a_relay_must_know_the_origin():
    delays = reports({"ab": 1, "bc": 1, "cd": 1})
    assert routes("mesh", "a", delays | {"c": delays["c"] | {"d": None}}) == ["ab", "abc"]
    assert routes("mesh", "a", delays | {"c": {"b": 1, "d": 1}}) == ["ab"]


def test_only_large_changes_of_a_delay_are_reported():
    assert [reported_delay_ms(*delays) for delays in ((None, 3), (1, 5), (1, 9), (100, 120), (100, 60))] == [
        3,
        1,
        9,
        100,
        60,
    ]


ME = Identity("c", "store-c", "c1", "name", "cluster", 1, retired=("old",))
ORIGIN = Origin("store-a", "a1", "cluster", 1)


@pytest.mark.parametrize(
    ("path", "sender", "origin", "why"),
    [
        ("abc", "b", {}, ""),
        ("acd", "a", {}, ""),
        ("axc", "x", {}, "not-a-member"),
        ("xbc", "b", {}, "not-a-member"),
        ("adc", "b", {}, "forged"),
        ("abd", "b", {}, "forged"),
        ("cab", "b", {}, "forged"),
        ("acd", "a", {"store_id": "store-b"}, "forged"),
        ("abcbd", "b", {}, "hop-limit"),
        ("adefghijbc", "b", {}, "hop-limit"),
        ("abc", "b", {"store_id": "old"}, "retired-store"),
        ("abc", "b", {"generation": 0}, "wrong-cluster"),
    ],
)
def test_envelope_is_accepted_only_from_the_member_before_us_on_its_path(path, sender, origin, why):
    envelope = Relayed(tuple(path), replace(ORIGIN, **origin), b"")
    assert check_relayed(envelope, LiveLink(sender, f"{sender}1", f"store-{sender}"), ME, "abdefghij") == why


@pytest.mark.parametrize(("size", "limit"), [(1, RELAYED_MAX), (RELAYED_BYTES_MAX // 4, 4)])
def test_relayed_traffic_is_bounded_and_leaves_room_for_own_messages(size, limit):
    outbox, envelope = Outbox(), bytes(size)
    assert sum(outbox.put_relayed(envelope) for _ in range(limit + 5)) == limit
    assert outbox.put_consensus(append(1))
    assert outbox.next_consensus() is envelope
    assert outbox.put_relayed(envelope)
    assert outbox.clear_on_disconnect() == [append(1)]
    assert outbox.put_relayed(envelope)
