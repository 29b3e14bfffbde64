"""The harness's client of the agents' chaos endpoints, with agents that exist only as responses."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from unittest import mock

import pytest

from agents.faults import protocol as wire
from chaos.backends import workloads as module
from chaos.backends.leases import LeaseHolder
from chaos.backends.protocols import AgentEndpoint
from chaos.errors import AgentUnreachable, ChaosError
from chaos.faults.proof import Proof
from cluster.faults.effects import LinkEffect, NodeEffect

WEB = "default/web.0"


@pytest.fixture
async def cluster(monkeypatch):
    """Agent a1 runs `WEB`, a2 is dead, and a3 is idle. `faults` has the faults that each agent got."""
    cluster = mock.Mock(listed=wire.LocalAllocation(WEB, 1, 1, "10.0.0.2", "running"), faults=defaultdict(list))
    cluster.dead, cluster.report = {"a2"}, wire.FaultReport()
    cluster.on_a3 = wire.NodeReport()

    async def send(agent, method, path, result, body, timeout_s):
        if agent.name in cluster.dead:
            raise AgentUnreachable("refused")
        if method == "PUT":
            cluster.faults[agent.name].append(body)
        if method != "GET":
            return cluster.report
        if path == "/v1/faults":
            return {fault.name: fault for fault in cluster.faults[agent.name]}
        return wire.NodeReport("10.0.0.0/24", (cluster.listed,)) if agent.name == "a1" else cluster.on_a3

    monkeypatch.setattr(module._Agent, "_send", send)
    endpoints = dict.fromkeys(("a1", "a2", "a3"), AgentEndpoint("127.0.0.1:1", "token"))
    async with contextlib.AsyncExitStack() as stack:
        cluster.holder = LeaseHolder("holder", mock.Mock())
        cluster.workloads = module.AgentWorkloads(endpoints, cluster.holder, stack)
        yield cluster


async def test_fault_keeps_the_address_of_an_allocation_between_two_attempts(cluster):
    await cluster.workloads.impair("f", [("a1", WEB)], LinkEffect(cut=True))
    for address, state in (("", "exited"), ("10.0.0.3", "starting")):
        cluster.listed = wire.LocalAllocation(WEB, 1, 1, address, state)
        await cluster.workloads.renew()
    sent = [(fault.network.addresses[WEB], dict(fault.announced)[WEB]) for fault in cluster.faults["a3"]]
    old, new = "10.0.0.2", "10.0.0.3"
    assert sent == [(old, old), (old, old), (new, old), (new, new)], "an address is sent before it is announced"


async def test_host_ports_are_announced_and_relayed_calls_spoil_the_proof(cluster):
    ports, link, cut = (("tcp", 8080),), ("a3", WEB), LinkEffect(cut=True)
    cluster.listed = wire.LocalAllocation(WEB, 1, 1, "10.0.0.2", "running", host_ports=ports)
    cluster.report = wire.FaultReport(packets=((link, 1), ((WEB, wire.RELAY), 1)))
    await cluster.workloads.impair("f", [link], cut)
    assert cluster.faults["a3"][0].network.host_ports == {WEB: ports, "a1": ports}
    proof = Proof(mock.Mock(description="the cut", workload_links=[link], is_admin=False), has_system=True)
    proof.add(await cluster.workloads.heal("f"))
    proof.healed = True
    assert proof.touched == 2
    assert proof.problem.startswith("the cut may have been bypassed")


async def test_only_the_nodes_that_a_fault_concerns_may_trace_its_end(cluster):
    cluster.holder.emit("fault", id=f"f:{WEB}", kind="pause", target=WEB)
    await cluster.workloads.hold("f", [WEB], NodeEffect(paused=True))
    assert {node: len(faults[0].events) for node, faults in cluster.faults.items()} == {"a1": 1, "a3": 0}


async def test_renewal_repeats_a_heal_only_after_it_has_failed(cluster, monkeypatch):
    await cluster.workloads.hold("f", [WEB], NodeEffect(paused=True))
    send, heals, was_sent, may_respond = module._Agent._send, [], asyncio.Event(), asyncio.Event()

    async def delay_first_heal(agent, method, *arguments):
        if method == "DELETE":
            heals.append(agent.name)
            if agent.name == "a1" and not was_sent.is_set():
                was_sent.set()
                await may_respond.wait()
        return await send(agent, method, *arguments)

    monkeypatch.setattr(module._Agent, "_send", delay_first_heal)
    healing = asyncio.create_task(cluster.workloads.heal("f"))
    await was_sent.wait()
    await cluster.workloads.renew()
    may_respond.set()
    await healing
    assert (heals.count("a1"), heals.count("a2")) == (1, 2)


async def test_list_from_before_a_kill_does_not_prove_a_start(cluster, monkeypatch):
    monkeypatch.setattr(module, "START_TIMEOUT_S", 0.05)
    cluster.report = wire.FaultReport(processes={WEB: 1})
    await cluster.workloads.hold("f", [WEB], NodeEffect(killed=True))
    await cluster.workloads.heal("f")
    cluster.dead.add("a1")
    assert await cluster.workloads.wait_for_start([WEB]) == {WEB: "the agent of a1 does not respond"}
    cluster.dead.remove("a1")
    assert await cluster.workloads.wait_for_start([WEB]) == {}


async def test_agents_without_an_endpoint_or_a_first_response_are_unreached(cluster):
    await cluster.workloads.allocations()
    assert cluster.workloads.unreached(["a1", "a2", "a3", "a4"]) == ["a2", "a4"]


async def test_healing_by_hand_fails_if_a_killed_allocation_does_not_start(cluster, monkeypatch):
    monkeypatch.setattr(module, "START_TIMEOUT_S", 0.05)
    cluster.report = wire.FaultReport(processes={WEB: 1})
    await cluster.workloads.hold("f", [WEB], NodeEffect(killed=True))
    assert await cluster.workloads.heal_all() == [f"kill of {WEB}"]
    cluster.listed = wire.LocalAllocation(WEB, 1, 1, "", "exited", not_started="no image")
    with pytest.raises(ChaosError, match=f"{WEB} did not start again: no image"):
        await cluster.workloads.heal_all()


async def test_pause_is_not_healed_if_a_liveness_probe_has_ended_the_process_for_good(cluster, monkeypatch):
    monkeypatch.setattr(module, "START_TIMEOUT_S", 0.05)
    cluster.report = wire.FaultReport(processes={WEB: 1})
    await cluster.workloads.hold("f", [WEB], NodeEffect(paused=True))
    cluster.listed = wire.LocalAllocation(WEB, 1, 1, "", "exited", not_started="its liveness probe failed")
    await cluster.workloads.heal("f")
    assert await cluster.workloads.wait_for_start([WEB]) == {WEB: "its liveness probe failed"}


@pytest.mark.parametrize(("effect", "lapsed"), [(LinkEffect(cut=True), ()), (LinkEffect(latency_ms=50), ("a1",))])
async def test_delay_is_incomplete_while_a_surplus_copy_runs(cluster, effect, lapsed):
    cluster.on_a3 = wire.NodeReport("10.0.3.0/24", (wire.LocalAllocation(WEB, 2, 2, "10.0.3.2", "running"),))
    await cluster.workloads.impair("f", [("a3", WEB)], effect)
    assert (await cluster.workloads.heal("f")).lapsed == lapsed
