"""A service stays reachable at the start and at the end of a partition."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from chaos.checkers import CHECKERS
from chaos.simulation.mutations import MUTATIONS, apply_mutations
from chaos.simulation.world import World
from chaos.trace.events import trace_of
from testbed.sim.settings import REPLICAS, quiet
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import sim_run

IDLE = sim_run("forever", 0, "obeys", "alone", "quiet")
CRASHES_ONCE = sim_run("5000", 1, "alone", "recovers", "quiet")
PROBE = {"exec": {"command": ["x"]}, "periodSeconds": 1, "failureThreshold": 1}
POD = {"initContainers": [{"name": "proxy", "restartPolicy": "Always", "command": IDLE}]}


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    with quiet(), World(1) as world:
        yield SimCluster(world, nodes=2)
        assert not world.loop.failures


def served(cluster: SimCluster, client: str) -> list[str]:
    """Return the nodes to which `client` sends requests, and on which a server really runs."""
    catalog = cluster.nodes[client].catalog
    if (service := catalog.services.get("default/web")) is None:
        return []
    members = catalog.members(service) or catalog.members(service, fallback=True)
    return [
        endpoint.node
        for endpoint in members
        if (endpoint.allocation, endpoint.epoch, endpoint.node) in cluster.running()
    ]


def start(cluster: SimCluster, *command: str, delay_s: int = 0, **fields: Any) -> tuple[str, str]:
    """Start a server, and return its node and the other one."""
    probe = PROBE | {"initialDelaySeconds": delay_s}
    cluster.submit("web", *command, ports=[{"containerPort": 80}], readinessProbe=probe, **fields)
    [home] = cluster.until(lambda: served(cluster, "a1") and served(cluster, "a2"))
    return home, "a2" if home == "a1" else "a1"


def violated(cluster: SimCluster) -> list[str]:
    trace = trace_of(cluster.world.recording.records_by_process)
    names = ("published-endpoints", "surplus-copy-stops", "no-unrequested-stop", "at-most-one-process", "no-orphan")
    return [name for name in names if CHECKERS[name](trace).ok is False]


def replace_and_heal(cluster: SimCluster) -> tuple[str, str]:
    home, other = start(cluster, *IDLE, delay_s=12)
    cluster.isolate(home)
    cluster.until(lambda: len(cluster.running()) == 2)
    cluster.world.run_for(0.5)  # until the start is reported
    cluster.heal()
    return home, other


def test_surplus_copy_serves_until_its_replacement_is_ready(cluster: SimCluster) -> None:
    home, other = replace_and_heal(cluster)
    cluster.until(lambda: served(cluster, other) != [home])
    assert served(cluster, other) == [other]
    cluster.until(lambda: len(cluster.running()) == 1, seconds=3)
    assert not violated(cluster)


def test_surplus_copy_stops_at_its_deadline(cluster: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.state.apply.placement.surplus.DEFERRAL_MS_MAX", 2_000)
    _, other = replace_and_heal(cluster)
    cluster.until(lambda: len(cluster.running()) == 1)
    assert not served(cluster, other)


def test_checker_catches_a_stop_that_is_deferred_for_ever(cluster: SimCluster) -> None:
    with apply_mutations(["deferred-stop-never-sent"]):
        replace_and_heal(cluster)
        cluster.world.run_for(32)
    # The copy is an orphan too, if the log has an entry that is late enough to tell.
    assert set(violated(cluster)) - {"no-orphan"} == {MUTATIONS["deferred-stop-never-sent"].checker}


@pytest.mark.parametrize(("shape", "counter"), [({}, "failures"), ({}, "restarts"), (POD, "failures")])
@pytest.mark.parametrize("lost", ["node", "replicas"])
@pytest.mark.slow_combinations
def test_server_that_was_restarting_is_used(cluster: SimCluster, shape: Any, counter: str, lost: str) -> None:
    home, other = start(cluster, *CRASHES_ONCE, delay_s=2, on_disconnect="keep", **shape)
    cluster.until(lambda: cluster.call("GET", "/v1/jobs/default/web")[counter])
    cluster.world.run_for(0.4)
    assert not served(cluster, other), "while there is contact, the probe decides"
    for name in [home] if lost == "node" else REPLICAS:
        cluster.isolate(name)
    cluster.until(lambda: served(cluster, other) == served(cluster, home) == [home], seconds=15)
    assert not violated(cluster)


def test_server_that_failed_its_probe_before_the_crash_is_not_used(cluster: SimCluster) -> None:
    home, other = start(cluster, *CRASHES_ONCE, "unhealthy=2000-9000", on_disconnect="keep")
    cluster.until(lambda: cluster.call("GET", "/v1/jobs/default/web")["failures"])
    cluster.isolate(home)
    cluster.world.run_for(15)
    assert served(cluster, other) == served(cluster, home) == []
