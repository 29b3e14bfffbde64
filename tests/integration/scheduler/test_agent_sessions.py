"""Agent sessions against real replicas: the allocation lifecycle and rejected agents."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from scheduler.model.agent_protocol import Frame, Heartbeat, encode_frame
from scheduler.sessions.acceptor import ADMISSION_BURST
from testbed.clusters.replicas import ProblemResponse, ReplicaCluster
from tests.support.fakes.agent import FakeAgent, Refused


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ReplicaCluster]:
    async with ReplicaCluster(tmp_path) as made:
        await made.start()
        await made.whole()
        yield made


@pytest.fixture
async def agents() -> AsyncIterator[dict[str, FakeAgent]]:
    made = {name: FakeAgent(name) for name in ("a1", "a2", "a3")}
    yield made
    for agent in made.values():
        await agent.close()


async def allocations(cluster: ReplicaCluster, job: str, via: str = "n1") -> list[dict[str, Any]]:
    found = await cluster.call("GET", f"/v1/jobs/default/{job}", via=via)
    return list(found["allocations"])


async def join(cluster: ReplicaCluster, agent: FakeAgent, replica: str) -> None:
    await agent.connect(cluster.link_ports[replica], cluster.link_token)
    await agent.wait(lambda a: a.index > 0)


def only(agent: FakeAgent) -> tuple[str, int]:
    assert len(agent.desired) == 1
    return next(iter(agent.desired))


async def test_huge_logical_clock_does_not_cut_off_the_replica(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    agent = agents["a1"]
    await join(cluster, agent, "n2")
    for clock in ((1 << 62) - 1, 1 << 62):
        await agent.send_raw(encode_frame(Frame("m", clock, clock, Heartbeat(1, {}, (0, 0)))))
        await cluster.submit(f"after-{clock}", via="n2")
        await cluster.whole()
    assert not any("protocol violation by the peer" in replica.said() for replica in cluster.replicas.values())


async def test_allocation_is_placed_runs_exits_and_restarts(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    agent = agents["a1"]
    await join(cluster, agent, "n2")
    await cluster.submit("web", via="n3", command=["/bin/sleep", "60"])
    await agent.wait(lambda a: a.desired)
    first = only(agent)
    assert first[0] == "default/web.0"
    assert agent.desired[first].workload.task.command == ("/bin/sleep", "60")
    assert [(one["state"], one["node"], one["epoch"]) for one in await allocations(cluster, "web")] == [
        ("placed", "a1", first[1])
    ]
    await agent.report(first, "running")
    assert [(one["state"], one["pid"]) for one in await allocations(cluster, "web", "n3")] == [("running", 4242)]
    await agent.report(first, "exited", 3)
    await agent.wait(lambda a: a.desired and only(a) != first, 10)
    second = only(agent)
    assert second[1] > first[1], "a later attempt has a higher epoch"
    [now] = await allocations(cluster, "web")
    assert (now["attempt"], now["previous"][0]["exit"]["code"]) == (2, 3)


async def test_a_stopped_job_gives_a_committed_stop_order(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    agent = agents["a1"]
    await join(cluster, agent, "n1")
    await cluster.submit("web", via="n1")
    await agent.wait(lambda a: a.desired)
    key = only(agent)
    await agent.report(key, "running")
    await cluster.call("POST", "/v1/jobs/default/web/stop", {"request_id": "s-1"}, via="n2")
    await agent.wait(lambda a: key in a.stops and not a.desired)
    await agent.report(key, "exited", 0)
    assert (await cluster.call("GET", "/v1/nodes/a1", via="n3"))["allocated"]["cpu_millicores"] == 0
    await cluster.submit("next", via="n1")
    await agent.wait(lambda a: a.desired)
    assert not agent.stops, "what is over is told with the next news"


async def test_unknown_workload_gets_a_committed_stop(cluster: ReplicaCluster, agents: dict[str, FakeAgent]) -> None:
    agent = agents["a1"]
    await join(cluster, agent, "n1")
    await agent.status((), (("default/ghost.0", 1),))
    await agent.wait(lambda a: ("default/ghost.0", 1) in a.stops)


async def test_heartbeats_are_confirmed_only_with_a_quorum(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    leader = await cluster.whole()
    agent = agents["a1"]
    await join(cluster, agent, leader)
    await agent.renew(1)
    for name in cluster.followers(leader):
        await cluster.replicas[name].kill()
    await agent.beat(2)
    with pytest.raises(TimeoutError):
        await agent.wait(lambda a: a.confirmed == 2, 1.5)


async def test_session_on_a_follower_survives_leader_loss(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    leader = await cluster.whole()
    holder = next(cluster.followers(leader))
    agent = agents["a1"]
    await join(cluster, agent, holder)
    await cluster.replicas[leader].kill()
    await cluster.submit("web", via=holder)
    await agent.wait(lambda a: a.desired)
    await agent.report(only(agent), "running")
    assert [one["state"] for one in await allocations(cluster, "web", holder)] == ["running"]


async def test_a_newer_session_of_a_node_replaces_the_older(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    agent = agents["a1"]
    await join(cluster, agent, "n1")
    newer = FakeAgent("a1")
    newer.incarnation = agent.incarnation
    await join(cluster, newer, "n1")
    await agent.wait(lambda a: a.goodbye == "replaced")
    await newer.renew(1)
    await newer.close()


async def test_a_reconnect_writes_nothing_to_the_log(cluster: ReplicaCluster, agents: dict[str, FakeAgent]) -> None:
    agent = agents["a1"]
    await join(cluster, agent, "n1")

    async def last_index() -> int:
        rows = (await cluster.call("GET", "/v1/status", via="n1"))["replicas"]
        return max(int(row["commit_index"]) for row in rows)

    async def written() -> int:
        before = await last_index()
        await agent.close()
        agent.index = 0
        await join(cluster, agent, "n2")
        return await last_index() - before

    # The cluster itself may write meanwhile, as a new leader does.
    assert 0 in [await written() for _ in range(3)]


async def test_status_names_the_replica_that_holds_a_nodes_session(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    await join(cluster, agents["a1"], "n2")
    await agents["a1"].renew(1)
    [node] = (await cluster.call("GET", "/v1/status", via="n3"))["nodes"]
    assert (node["id"], node["state"], node["session"], node["isolation"]["level"]) == ("a1", "ready", "n2", "none")
    [node] = (await cluster.call("GET", "/v1/nodes", via="n1"))["nodes"]
    assert node["used"] == {"cpu_ns": 5000, "memory_bytes": 6000}
    await agents["a1"].close()

    async def gone() -> bool:
        [row] = (await cluster.call("GET", "/v1/status", via="n3"))["nodes"]
        return row["session"] is None

    assert await cluster.until(gone)


async def test_invalid_hello_is_rejected_with_a_code(cluster: ReplicaCluster, agents: dict[str, FakeAgent]) -> None:
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"protocol": 99}, "protocol-version"),
        ({"protocol": 3}, "protocol-version"),  # 0.2.0
        ({"cluster_id": "0" * 32}, "wrong-cluster"),
        ({"node": "Not A Label"}, "bad-hello"),
    ]
    for changes, code in wrong:
        with pytest.raises(Refused) as caught:
            await agents["a1"].connect(cluster.link_ports["n1"], cluster.link_token, **changes)
        assert caught.value.refusal.code == code
        await agents["a1"].close()


async def test_an_agent_without_the_token_is_refused_before_the_upgrade(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError) as caught:
        await agents["a1"].connect(cluster.link_ports["n1"], "wrong-token-wrong-token")
    assert caught.value.status == 401


async def test_malformed_frame_ends_only_that_session(cluster: ReplicaCluster, agents: dict[str, FakeAgent]) -> None:
    await join(cluster, agents["a1"], "n1")
    await join(cluster, agents["a2"], "n1")
    await agents["a1"].send_raw(b"\xc1\xff garbage")
    await agents["a1"].wait(lambda a: a.goodbye)
    await agents["a2"].renew(1)


async def test_a_job_that_no_node_could_hold_is_refused_with_the_nearest_miss(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    accepted = await cluster.submit("early", via="n1", resources={"requests": {"memory": "64Gi"}})
    assert accepted["state"] == "pending", "accepted while no node is registered"
    await join(cluster, agents["a1"], "n1")
    await cluster.call("GET", "/v1/nodes", via="n2")  # a fresh read: from here on n2 knows of a1
    with pytest.raises(ProblemResponse) as caught:
        await cluster.submit("huge", via="n2", resources={"requests": {"memory": "64Gi"}})
    assert (caught.value.status, caught.value.code, caught.value.outcome) == (422, "never-fits", "not-done")
    assert caught.value.problem["details"]["nearest"]["node"] == "a1"
    explained = await cluster.call("GET", "/v1/explain/default/early", via="n3")
    assert explained["placed"] is False
    assert explained["nearest"]["node"] == "a1"


async def test_many_allocations_are_placed_within_capacity(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    for number, agent in enumerate(agents.values()):
        await join(cluster, agent, cluster.names[number])
    await cluster.call("GET", "/v1/nodes", via="n1")  # a fresh read: from here on n1 knows all nodes
    await cluster.submit("wide", via="n1", replicas=50, resources={"requests": {"cpu": "50m", "memory": "1Mi"}})
    for agent in agents.values():
        await agent.wait(lambda a: len(a.desired) >= 16)
    assert sum(len(agent.desired) for agent in agents.values()) == 50
    assert all(len(agent.desired) <= 20 for agent in agents.values())


async def test_logs_are_served_by_any_replica_and_resume_from_the_cursor(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    agent = agents["a1"]
    await join(cluster, agent, "n2")
    await cluster.submit("talk", via="n1")
    await agent.wait(lambda a: a.desired)
    agent.lines["default/talk.0"] = ["one", "two"]
    for via in cluster.names:
        for target in ("default/talk", "default/talk.0"):
            answer = await cluster.call("GET", f"/v1/logs/{target}", via=via)
            assert [line["text"] for line in answer["lines"]] == ["one", "two"]
            assert answer["lines"][0]["allocation"] == "default/talk.0"
    agent.lines["default/talk.0"].append("three")
    more = await cluster.call("GET", f"/v1/logs/default/talk?cursor={answer['cursor']}", via="n3")
    assert [line["text"] for line in more["lines"]] == ["three"]
    await agent.close()
    with pytest.raises(ProblemResponse) as caught:
        await cluster.call("GET", "/v1/logs/default/talk.0", via="n1")
    assert (caught.value.code, caught.value.problem["retryable"]) == ("node-unreachable", True)


async def test_log_cursor_of_many_allocations_with_long_names_fits_in_a_request(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    agent, name = agents["a1"], "x" * 63
    await join(cluster, agent, "n1")
    requests = {"cpu": "10m", "memory": "1Mi", "pids": 4}
    await cluster.submit(name, via="n1", namespace=name, replicas=64, resources={"requests": requests})
    await agent.wait(lambda agent: len(agent.desired) == 64)
    agent.lines |= {f"{name}/{name}.{index}": ["old"] for index in range(64)}
    cursor, lines = "", []
    async with asyncio.timeout(30):
        while len(lines) < 64:  # a response does not wait for the slowest allocations
            page = await cluster.call("GET", f"/v1/logs/{name}/{name}?cursor={cursor}", via="n1")
            cursor = page["cursor"]
            lines += page["lines"]
    agent.lines[f"{name}/{name}.63"].append("new")
    more = await cluster.call("GET", f"/v1/logs/{name}/{name}?cursor={cursor}", via="n1")
    assert [line["text"] for line in more["lines"]] == ["new"]


async def test_cordoned_node_gets_no_allocations_until_uncordoned(
    cluster: ReplicaCluster, agents: dict[str, FakeAgent]
) -> None:
    await join(cluster, agents["a1"], "n1")
    answer = await cluster.call("POST", "/v1/nodes/a1/cordon", via="n2")
    assert answer["state"] == "cordoned"
    await cluster.submit("waits", via="n1")
    explained = await cluster.call("GET", "/v1/explain/default/waits", via="n1")
    assert explained["nodes"][0]["filter"] == "node-ready"
    await cluster.call("POST", "/v1/nodes/a1/uncordon", via="n3")
    await agents["a1"].wait(lambda a: a.desired)
    with pytest.raises(ProblemResponse) as caught:
        await cluster.call("POST", "/v1/nodes/nobody/cordon", via="n1")
    assert (caught.value.status, caught.value.code) == (404, "no-such-node")


async def test_lease_grows_with_the_nodes_and_admission_is_paced(tmp_path: Path, agents: dict[str, FakeAgent]) -> None:
    settings = {
        "SKERRY_LEASE_DURATION_MS": "9000",
        "SKERRY_LEASE_RENEWALS_PER_S": "1",
        "SKERRY_LINKS_ADMISSIONS_PER_S": "1",
    }
    async with ReplicaCluster(tmp_path, 1, more=settings) as cluster, AsyncExitStack() as stack:
        await cluster.start()
        await cluster.whole()
        port, token = cluster.link_ports["n1"], cluster.link_token
        first = await agents["a1"].connect(port, token)
        assert (first.lease_ms, first.heartbeat_ms) == (9_000, 0)
        await agents["a2"].connect(port, token)
        await cluster.submit("after-the-bound", via="n1")
        third = await agents["a3"].connect(port, token)
        assert third.lease_ms == 18_000
        assert third.heartbeat_ms == third.lease_ms // 6

        crowd = [FakeAgent(f"b{number}") for number in range(3 * ADMISSION_BURST)]
        for agent in crowd:
            stack.push_async_callback(agent.close)
        results = await asyncio.gather(*(agent.connect(port, token) for agent in crowd), return_exceptions=True)
        refused = [result for result in results if isinstance(result, aiohttp.WSServerHandshakeError)]
        assert 0 < len(refused) < len(crowd)
        assert all(error.status == 429 and 3 <= int(error.headers["Retry-After"]) <= 10 for error in refused)
