"""Network policies and the rules of job files, from the replicated state to the catalog."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from scheduler.errors import NetworkPolicyInvalid
from scheduler.fsm import FSM
from scheduler.jobspec.diff import diff_jobs
from scheduler.jobspec.network import resolve_network_policy
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.networking.catalog import CatalogUpdate, NetworkPolicySpec, Policy
from scheduler.model.types import NetworkRule, Requirement, ResolvedJob
from scheduler.state.apply.merge import runtime_digest
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from tests.support.limits import shrink
from tests.support.scheduler.scheduler_world import SchedulerWorld


def put(world: SchedulerWorld, name: str = "web", **fields: Any) -> str:
    spec = resolve_network_policy(msgspec.convert({"name": name, "ingress": []} | fields, NetworkPolicySpec))
    result = world.apply(commands.PutNetworkPolicy(spec))
    return str(result.code or result.outcome)


def job(**fields: Any) -> ResolvedJob:
    return resolve_object({"name": "web", "command": ["/bin/true"], "network": "bridge"} | fields)


def read(feed: CatalogFeed, cursor: Cursor) -> list[CatalogUpdate]:
    feed.refresh()
    pages = [msgspec.msgpack.encode(page) for page in feed.updates(1, cursor)]
    feed.seal()
    return [msgspec.msgpack.decode(page, type=CatalogUpdate) for page in pages]


def test_a_delta_has_only_the_policy_that_changed() -> None:
    world = SchedulerWorld()
    feed, cursor = CatalogFeed(world.state), Cursor()
    world.submit(job(egress=[]))
    assert put(world, "other") == "created"
    read(feed, cursor)
    assert put(world, selector={"matchLabels": {"app": "db"}}, ingress=[{}]) == "created"
    expected = Policy("default/policy:web", (NetworkRule("default"),), None, (Requirement("app", "In", ("db",)),))
    assert [page.policies for page in read(feed, cursor)] == [(expected,)]
    assert (put(world, "other"), feed.is_stale) == ("unchanged", False)
    assert put(world) == "replaced"
    assert world.apply(commands.RemoveNetworkPolicy("default", "web")).outcome == "removed"
    assert world.apply(commands.RemoveNetworkPolicy("default", "web")).outcome == "unchanged"
    assert [page.gone_policies for page in read(feed, cursor)] == [("default/policy:web",)]
    assert feed.catalog.policies == {
        "default/web": Policy("default/web", None, ()),
        "default/policy:other": Policy("default/policy:other", (), None, ()),
    }


def test_policies_survive_a_snapshot() -> None:
    world, state = SchedulerWorld(), FSM()
    put(world, ingress=None, egress=[{"cidr": "10.1.2.3/8", "except": ["10.9.9.9/16"]}])
    state.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    assert state.store.usage.by_namespace == world.state.store.usage.by_namespace
    rule = NetworkRule(cidr="10.0.0.0/8", excluded=("10.9.0.0/16",))
    assert read(CatalogFeed(state), Cursor())[0].policies == (Policy("default/policy:web", None, (rule,), ()),)


def test_rejected_policy_leaves_the_previous_one_in_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SchedulerWorld()
    shrink(monkeypatch, "network-policies", cluster=4, share=1)
    shrink(monkeypatch, "network-policy-bytes", cluster=4000, share=1000)
    large = {"labels": {f"key{number}": "x" * 63 for number in range(64)}}
    assert (put(world), put(world, "second"), put(world, namespace="shop")) == ("created", "over-limit", "created")
    assert (put(world, ingress=[large]), put(world, ingress=[large] * 8)) == ("over-limit", "bad-network-policy")
    assert put(world) == "unchanged"


def test_invalid_policy_is_rejected() -> None:
    with pytest.raises(NetworkPolicyInvalid, match=r"selector.matchExpressions\[0\].operator"):
        put(SchedulerWorld(), selector={"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1"]}]})
    with pytest.raises(msgspec.ValidationError, match="needs ingress, egress or both"):
        put(SchedulerWorld(), ingress=None)


def test_changing_rules_restarts_nothing_but_changing_the_subdomain_does() -> None:
    ruled = job(ingress=[{"ports": [8080]}], egress=[{"ports": ["dns/UDP"]}])
    assert [change.field for change in diff_jobs(job(), ruled)] == ["ingress", "egress"]
    assert runtime_digest(ruled) == runtime_digest(job()) == runtime_digest(job(subdomain="web"))
    assert runtime_digest(job(subdomain="peers")) != runtime_digest(job())


def test_rules_need_the_bridge_network() -> None:
    assert (job(network=None, egress=[]).workload.network, job(network=None).workload.network) == ("bridge", "")
