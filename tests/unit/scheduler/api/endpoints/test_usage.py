"""Usage and node metrics from several replicas."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest

from cluster.auth import Caller
from scheduler.api.endpoints import usage as usage_module
from scheduler.api.endpoints.usage import NodeMetricsQuery, UsageHandlers, UsageQuery
from scheduler.fsm import FSM
from scheduler.leases.table import LeaseTiming
from scheduler.model.agent_protocol import Heartbeat
from scheduler.model.node_metrics import BUCKETS_S, EncodedJobs, JobMetrics, NodeMetrics, Timings, encode_jobs
from scheduler.sessions.registry import SessionRegistry
from scheduler.usage.feed import UsageFeed
from tests.support.scheduler.linked_replicas import LinkedReplicas
from tests.support.scheduler.scheduler_world import SchedulerWorld, job


def no_metrics() -> dict:
    return {}


async def usage(beats: dict[str, dict[str, Heartbeat]], *namespaces: str, **query: Any) -> dict[str, Any]:
    """Ask n1 of three replicas. One that is not in `beats` is unreachable."""
    world = SchedulerWorld("a1", "a2", "a3")
    world.submit(job(replicas=2, cpu_millicores=250))
    world.plan(world.at("default/web.0", "a1"), world.at("default/web.1", "a2"))

    replicas = LinkedReplicas("n1", "n2", "n3")
    replicas.down = replicas.by_id.keys() - beats.keys()
    feeds = {name: UsageFeed(replicas.by_id[name], world.state, beats[name].copy) for name in beats}
    call = SimpleNamespace(query=UsageQuery(**query), caller=Caller(namespaces=namespaces))
    return msgspec.to_builtins(await UsageHandlers(world.state, feeds["n1"], no_metrics).show(call))


BEATS = {
    "n1": {"a1": Heartbeat(1, {"default/web.0": (999, 9, 1)}, (0, 9))},
    "n2": {
        "a1": Heartbeat(2, {"default/web.0": (10, 70, 1)}, (0, 70)),
        "a2": Heartbeat(1, {"default/web.1": (20, 50, 1), "default/web.0": (5, 0, 1)}, (0, 50)),
    },
}


async def test_each_node_counts_once_and_only_for_its_own_allocations() -> None:
    found = await usage(BEATS)
    rows = [
        (allocation["id"], allocation["node"], allocation["usage"]["cpu_millicores"])
        for allocation in found["allocations"]
    ]
    assert rows == [("default/web.1", "a2", 20), ("default/web.0", "a1", 10)]
    assert found["allocations"][0]["requests"]["cpu_millicores"] == 250
    assert [node["usage"] and node["usage"]["memory_bytes"] for node in found["nodes"]] == [70, 50, None]
    assert (found["unreachable"], found["truncated"]) == (["n3"], False)


async def test_limit_keeps_the_largest() -> None:
    found = await usage(BEATS, sort="memory", limit=1)
    assert ([allocation["id"] for allocation in found["allocations"]], found["truncated"]) == (["default/web.0"], True)


async def test_large_cluster_lists_the_busiest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scheduler.usage.feed.STEP_SAMPLES", 10)
    loads = [number * 37 % 150 for number in range(150)]
    world = SchedulerWorld(*(f"a{number}" for number in range(150)))
    world.submit(job(replicas=150))
    world.plan(*(world.at(f"default/web.{number}", f"a{number}") for number in range(150)))
    beats = {f"a{n}": Heartbeat(1, {f"default/web.{n}": (load, 0, 1)}, (0, 0)) for n, load in enumerate(loads)}
    handlers = UsageHandlers(
        world.state, UsageFeed(LinkedReplicas("n1").by_id["n1"], world.state, beats.copy), no_metrics
    )
    found = msgspec.to_builtins(await handlers.show(SimpleNamespace(query=UsageQuery(limit=3), caller=Caller())))
    assert [allocation["usage"]["cpu_millicores"] for allocation in found["allocations"]] == [149, 148, 147]
    assert sorted(node["usage"]["cpu_millicores"] for node in found["nodes"]) == [*range(50, 150)]
    assert (found["node_count"], found["truncated"]) == (150, True)


async def test_node_metrics_are_capped_and_shards_cover_them_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage_module, "SERIES_MAX", 1000)
    timings = Timings((0,) * (len(BUCKETS_S) + 1), 0)
    report = NodeMetrics(
        jobs=encode_jobs([JobMetrics("default", "web")]),
        cpu_ns=0,
        memory_bytes=0,
        oom_kills=0,
        probe_failures=(0, 0, 0),
        starts=timings,
        start_failures=0,
        pulls=timings,
        pull_failures=0,
        certificate_expires_s=1,
    )
    handlers = UsageHandlers(None, None, lambda: {f"a{number}": report for number in range(30)})

    async def scrape(**query: int) -> list[str]:
        text = (await handlers.metrics(SimpleNamespace(query=NodeMetricsQuery(**query)))).decode()
        return [line for line in text.splitlines() if not line.startswith("#")]

    truncated, whole = 'skerry_node_metrics_truncated{{kind="{}"}} {}'.format, await scrape()
    assert (990 < len(whole) <= 1000, whole[:2]) == (True, [truncated("node", 7), truncated("workload", 27)])
    shards = [await scrape(shards=3, shard=shard) for shard in range(3)]
    assert all(shard[:2] == [truncated("node", 0), truncated("workload", 0)] for shard in shards)
    assert len({line for shard in shards for line in shard[2:]}) == 30 * (42 + 9)
    with pytest.raises(ValueError, match="less than shards"):
        NodeMetricsQuery(shards=3, shard=3)


async def test_token_sees_only_its_namespaces() -> None:
    own, other = await usage(BEATS, "default"), await usage(BEATS, "shop", namespace="default")
    assert (len(own["allocations"]), own["nodes"], other["allocations"]) == (2, [], [])


async def test_replica_exports_neither_a_new_session_nor_a_silent_one() -> None:
    names = "proposer new_session generation wall_ms check_open catalog"
    timing = LeaseTiming(lease_ns=90 * 10**9, reconnect_ns=0, drift_ppm=0, fence_margin_ns=0)
    registry = SessionRegistry(
        **dict.fromkeys(names.split(), MagicMock()), state=FSM(), timing=timing, catalog_messages_per_s=0
    )
    now_s = asyncio.get_running_loop().time()
    for node, (age_s, silent_s) in {"steady": (99, 1), "new": (29, 1), "silent": (99, 31)}.items():
        beat = Heartbeat(1, {}, (0, 0), metrics=MagicMock())
        registry.by_node()[node] = SimpleNamespace(
            last_heartbeat=beat, opened_s=now_s - age_s, heard_s=now_s - silent_s
        )
    assert (list(registry.metrics()), list(registry.heartbeats())) == (["steady"], ["steady", "new"])

    registry._timing = MagicMock(lease_ns=timing.lease_ns, heartbeat_ms=lambda *_: 30_000)
    assert list(registry.metrics()) == ["steady", "silent"], "a sparse heartbeat may be a little late"


@pytest.mark.parametrize(
    "data",
    [b"", b"\xc1", encode_jobs([JobMetrics("default", 'a"} 1\n')]).data, encode_jobs([JobMetrics("a", "b")] * 2).data],
)
def test_malformed_job_metrics_are_not_exported(data: bytes) -> None:
    assert EncodedJobs(1, data).decode() == ()


def test_job_metrics_that_understate_their_count_are_not_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    data = encode_jobs([JobMetrics("default", "web")] * 100).data
    monkeypatch.setattr("scheduler.model.node_metrics._jobs_decoder", None)
    assert EncodedJobs(0, data).decode() == ()
