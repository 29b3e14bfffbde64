"""The links that each network fault affects."""

from __future__ import annotations

from chaos.faults.base import Fault
from chaos.faults.links import affected_links
from chaos.sim.membership import Injector, resolve_roles
from tests.support.traces.emits import validate

REPLICAS = ("n1", "n2", "n3", "n4", "n5")
AGENTS = ("a1", "a2")


def links(kind, nodes=(), others=()):
    return set(affected_links(kind, (nodes, others) if others else (nodes,), REPLICAS, AGENTS))


def test_a_partition_cuts_both_ways_and_nothing_within_a_half():
    assert links("partition", ("n1", "a1"), ("n2",)) == {("n1", "n2"), ("n2", "n1"), ("a1", "n2"), ("n2", "a1")}


def test_one_way_partition_leaves_the_reverse_direction_open():
    assert links("one-way-partition", ("n1",), ("n2", "n3")) == {("n1", "n2"), ("n1", "n3")}


def test_drop_inbound_and_drop_outbound_cut_one_direction_each():
    everybody = {*REPLICAS, *AGENTS}
    assert links("drop-inbound", ("n1",)) == {(each, "n1") for each in everybody - {"n1"}}
    assert links("drop-outbound", ("n1",)) == {("n1", each) for each in everybody - {"n1"}}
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
    assert len(affected_links("partition", groups, REPLICAS, AGENTS)) == 6
    assert affected_links("one-way-partition", groups, REPLICAS, AGENTS) == (("n1", "n2"), ("n1", "n3"), ("n2", "n3"))


def test_leader_role_is_resolved_at_injection_time():
    fault = Fault("kill", 0, 1, ("leader",))
    assert resolve_roles(fault, "n2", REPLICAS).nodes == ("n2",)
    assert resolve_roles(fault, None, REPLICAS).nodes == ("n1",), "without one somebody is hit all the same"
    assert resolve_roles(Fault("isolate", 0, 1, ("leader", "n2")), "n2", REPLICAS).nodes == ("n2",)


class _Stage:
    """Machines whose links take any fault."""

    replicas, agents = REPLICAS[:2], AGENTS

    def leader(self):
        return "n1"

    def impair(self, name, pairs, impairment): ...


class _Trace:
    def __init__(self):
        self.told = []

    def emit(self, kind, /, **fields):
        validate(kind, fields)
        self.told.append((kind, fields))


def test_network_fault_is_traced_with_its_links():
    """The page and the story of a simulated run have nothing else to know a partition by."""
    trace = _Trace()
    Injector(_Stage(), trace, None).inject("f0", Fault("one-way-partition", 0, 1, ("n1", "a1"), ("n2", "a2")))
    ((kind, fields),) = trace.told
    assert (kind, fields["args"]["links"]) == ("fault", ["n1~n2", "n1~a2", "a1~n2"]), "agents never talk to each other"
