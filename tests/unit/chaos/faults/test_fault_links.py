"""The links that each network fault affects."""

from __future__ import annotations

from chaos.faults.registry import FAULTS

REPLICAS = ("n1", "n2", "n3", "n4", "n5")
AGENTS = ("a1", "a2")


def links(kind, nodes=(), others=()):
    return set(FAULTS[kind].links((nodes, others) if others else (nodes,), REPLICAS + AGENTS))


def test_a_partition_cuts_both_ways_and_nothing_within_a_half():
    assert links("partition", ("n1", "a1"), ("n2",)) == {("n1", "n2"), ("n2", "n1"), ("a1", "n2"), ("n2", "a1")}


def test_one_way_partition_leaves_the_reverse_direction_open():
    assert links("one-way-partition", ("n1",), ("n2", "n3")) == {("n1", "n2"), ("n1", "n3")}


def test_drop_inbound_and_drop_outbound_cut_one_direction_each():
    everybody = {*REPLICAS, *AGENTS}
    assert links("drop-inbound", ("n1",)) == {(peer, "n1") for peer in everybody - {"n1"}}
    assert links("drop-outbound", ("n1",)) == {("n1", peer) for peer in everybody - {"n1"}}
    assert links("isolate", ("n1",)) == links("drop-inbound", ("n1",)) | links("drop-outbound", ("n1",))


def test_ring_of_five_gives_each_replica_a_different_majority():
    cut = links("ring", REPLICAS)
    for name in REPLICAS:
        assert len({target for source, target in cut if source == name}) == 2
    assert ("n1", "n2") not in cut
    assert ("n5", "n1") not in cut


def test_link_degradation_also_applies_between_the_affected_machines():
    hit = links("loss", ("n1", "n2"))
    assert ("n1", "n2") in hit
    assert ("n3", "n1") in hit
    assert ("n3", "n4") not in hit


def test_isolate_agents_cuts_every_agent_from_every_replica():
    assert links("isolate-agents", AGENTS) == {pair for a in AGENTS for n in REPLICAS for pair in ((a, n), (n, a))}


def test_partition_separates_every_pair_of_groups_and_one_way_partition_only_forwards():
    groups = (("n1",), ("n2",), ("n3",))
    assert len(FAULTS["partition"].links(groups, REPLICAS + AGENTS)) == 6
    assert FAULTS["one-way-partition"].links(groups, REPLICAS + AGENTS) == (("n1", "n2"), ("n1", "n3"), ("n2", "n3"))
