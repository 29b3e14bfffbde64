"""Run the Raft benchmark briefly with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.raft import run
from benchmarks.raft.cluster import Cluster, LeaderFault
from benchmarks.raft.kv import Values, write
from benchmarks.raft.report import markdown_table
from benchmarks.raft.run import ratio, run_bench
from cluster.net.tcp import AiohttpNetwork
from raft.messages import COMMAND, NOOP, Entry


@pytest.mark.soak
async def test_short_run_reports_every_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "QUIET_TIMEOUT_S", 0.0)
    result = await run_bench(runs=1, seconds=0.3, outstanding=[16, 1], strikes=0)
    assert set(result) == {"environment", "runs", "peers", "results", "ratios"}
    for name in ("disk_p50_ms", "commits_per_s_1", "p99_ms_16", "loop_p99_ms_16", "http_per_s_64", "reads_per_s_64"):
        spread = result["results"][name]
        assert 0 < spread["min"] <= spread["median"] <= spread["max"]
    assert len(result["environment"]["conditions"]) == 1
    assert result["ratios"]["batching_16_over_1"]["median"] > 1, "callers at the same time share writes"
    assert not [name for name in result["ratios"] if "etcd" in name], "no ratio to what was not measured"
    table = markdown_table(result)
    assert "| writes/s, 16 outstanding |" in table
    assert "leader killed" not in table


@pytest.mark.soak
async def test_cluster_recovers_from_each_leader_fault(tmp_path: Path) -> None:
    async with Cluster(tmp_path, relayed=True) as cluster:
        for strike in (LeaderFault.CUT, LeaderFault.STOP):
            assert 0 < await cluster.failover_ms(strike) < 15_000
        await cluster.leader()


async def test_api_has_production_routing_and_validation(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, AiohttpNetwork().client() as client:
        address = cluster.apis[await cluster.leader()]
        headers = {"Authorization": f"Bearer {cluster.token}", "Content-Type": "application/json"}
        for path, body, status in (("/v1/values/key", b"not JSON", 400), ("/v1/unknown", b'{"value": "x"}', 404)):
            assert (await client.call(address, "PUT", path, headers=headers, body=body)).status == status


def test_ratio_uses_medians_and_reports_the_range_of_rounds() -> None:
    assert ratio([2.0, 6.0, 9.0], [2.0, 2.0, 1.0]) == {"median": 3.0, "min": 1.0, "max": 9.0}


def test_key_value_state_survives_a_snapshot() -> None:
    values, other = Values(), Values()
    values.apply([Entry(1, 1, NOOP, b"")])
    values.apply([Entry(1, number, COMMAND, write(b"k%d" % (number % 3), b"v%d" % number)) for number in range(9)])
    other.install(other.load(8, 1, values.freeze().chunks()))
    assert other.table == values.table == {b"k0": b"v6", b"k1": b"v7", b"k2": b"v8"}
    assert other.freeze().digest() == values.freeze().digest()
