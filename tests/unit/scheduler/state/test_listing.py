"""Which jobs without ports the catalog lists if ``network.name_all_jobs`` is off."""

from __future__ import annotations

from random import Random
from typing import Any

import msgspec
import pytest

from scheduler.fsm import FSM
from scheduler.jobspec.network import resolve_network_policy
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.networking.catalog import CatalogChanges, NetworkPolicySpec, ServiceSpec
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.scheduler.scheduler_world import SchedulerWorld

SERVICE = commands.PutService(ServiceSpec(name="all", selector={"app": "a"}, headless=True))


def submit(world: SchedulerWorld, name: str, **fields: Any) -> None:
    world.submit(resolve_object({"name": name, "command": ["/bin/true"], "network": "host"} | fields))


def started(*jobs: tuple[str, dict[str, Any]]) -> SchedulerWorld:
    world = SchedulerWorld("a1")
    for name, fields in jobs:
        submit(world, name, **fields)
        world.plan(world.at(f"default/{name}.0", "a1"))
        world.runs(f"default/{name}.0")
    return world


def policy(**rule: Any) -> commands.PutNetworkPolicy:
    spec = msgspec.convert({"name": "p", "namespace": "other", "ingress": [rule]}, NetworkPolicySpec)
    return commands.PutNetworkPolicy(resolve_network_policy(spec))


def listed(feed: CatalogFeed) -> list[str]:
    feed.refresh()
    return sorted(job.partition("/")[2] for job in feed.catalog.endpoints)


def test_job_is_listed_only_while_something_refers_to_it() -> None:
    always = ("port", {"ports": [{"containerPort": 8080}]}), ("sub", {"subdomain": "x"})
    world = started(*always, ("labelled", {"labels": {"app": "a"}}), ("plain", {}))
    feed = CatalogFeed(world.state, name_all_jobs=False)
    for command, also in (
        (policy(namespace="*"), []),
        (SERVICE, ["labelled"]),
        (policy(namespace="default"), ["labelled", "plain"]),
        (commands.RemoveService("default", "all"), ["labelled", "plain"]),
        (policy(cidr="0.0.0.0/0"), []),
        (policy(namespace="*", labels={"app": "a"}), ["labelled", "plain"]),
    ):
        world.apply(command)
        assert listed(feed) == [*also, "port", "sub"], command


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow_except("0")
def test_incrementally_updated_catalog_equals_a_rebuilt_one(seed: int) -> None:
    rng, world = Random(seed), started(*((name, {}) for name in "abc"))
    feed = CatalogFeed(world.state, name_all_jobs=False)
    others = SERVICE, commands.RemoveService("default", "all"), policy(namespace="default"), policy(), policy()
    for _ in range(40):
        if rng.random() < 0.5:
            world.apply(rng.choice(others))
        else:
            submit(world, rng.choice("abc"), **rng.choice(({}, {"labels": {"app": "a"}}, {"subdomain": "x"})))
        if feed.advance(rng.choice((1, 100))):
            state = FSM()
            state.restore(world.state.index, world.state.term, world.state.freeze().chunks())
            new = CatalogFeed(state, name_all_jobs=False)
            new.refresh()
            assert not CatalogChanges.between(feed.catalog, new.catalog.full())
