"""Services, dynamic host ports, the catalog and autoscaling in a real cluster."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from benchmarks.autoscale import deployed, measure_round
from cluster.errors import SkerryError
from scheduler.model.features.autoscaling import AutoscalingStatus
from skerry.cli.common import find_target
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root

WEB = {
    "name": "web",
    "replicas": 3,
    "minReadySeconds": 0,
    "labels": {"app": "shop"},
    "command": ["/bin/sleep", "600"],
    "ports": [{"name": "http", "containerPort": 8000}],
}


def test_job_with_a_port_becomes_a_service_that_can_be_selected_and_watched(
    cluster: CliCluster, tmp_path: Path
) -> None:
    (tmp_path / "web.json").write_text(json.dumps(WEB))
    cluster.json("run", str(tmp_path / "web.json"), "--wait")
    shown = cluster.json("service", "show", "web")
    published = {(endpoint["node_address"], endpoint["ports"][0]["hostPort"]) for endpoint in shown["endpoints"]}
    assert (shown["ready"], len(published)) == (3, 3)
    assert "->8000/TCP" in cluster.run("job", "show", "web").stdout
    assert "web-2.web" in cluster.run("service", "show", "web").stdout
    cluster.json("service", "rm", "web", code=2)

    async def select() -> None:
        async with find_target(None, None, "json", 30, cluster.directory).client() as client:
            before = await client.services.catalog()
            watch = asyncio.create_task(client.services.catalog(before.index, wait_s=20))
            spec = {"selector": {"app": "shop"}, "ports": [{"port": 80, "targetPort": "http"}]}
            assert (await client.services.put("default", "front", spec)).outcome == "created"
            assert sorted(service.name for service in (await watch).services) == ["front", "web"]
            with pytest.raises(SkerryError, match="needs ports"):
                await client.services.put("default", "front", {"selector": {"app": "shop"}})

    asyncio.run(select())
    assert cluster.run("service", "ls").stdout.count("3/3") == 2
    assert cluster.json("service", "rm", "front")["outcome"] == "removed"
    cluster.json("stop", "web")
    assert cluster.json("service", "ls")["services"] == []


def test_service_scales_from_zero_and_back_behind_a_gateway_without_losing_a_request(cluster: CliCluster) -> None:
    with deployed(cluster.directory) as url:
        _, responses = asyncio.run(measure_round(cluster.directory, url, low_s=0))
        assert "1 → 0: there is no traffic" in cluster.run("explain", "elastic").stdout
    assert len(responses) > 1
    assert all(text.startswith("default/elastic.") for text in responses), responses
    assert "0 → 1: " in cluster.run("job", "history", "elastic").stdout
    assert "no gateway edge" in cluster.run("service", "forget-gateway", "edge").stderr, "it left when it stopped"


@pytest.mark.slow
def test_autoscaler_does_not_take_the_memory_of_a_surge_for_demand(cluster: CliCluster, tmp_path: Path) -> None:
    job = {
        "name": "cache",
        "command": ["/usr/bin/python3", "-S", "-c", "import time; data = b'x' * (40 << 20); time.sleep(600)"],
        "resources": {"requests": {"memory": "128Mi"}},
        "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
        "autoscaling": {"maxReplicas": 4, "metrics": [{"name": "memory", "averageUtilization": 50}]},
    }

    async def status() -> AutoscalingStatus:
        async with find_target(None, None, "json", 30, cluster.directory).client() as client:
            return await client.jobs.autoscaling("cache")

    file = tmp_path / "cache.json"
    file.write_text(json.dumps(job))
    cluster.json("run", str(file), "--wait")
    try:
        until(lambda: any(point.load for point in asyncio.run(status()).series), "the job is measured")
        cluster.json("job", "restart", "cache", "--wait")
        after = asyncio.run(status())
        assert max(point.ready for point in after.series) == 2
        assert 30 << 20 < max(point.load or 0 for point in after.series) < 64 << 20
        assert (after.replicas, after.decisions) == (1, ())
    finally:
        cluster.json("stop", "cache")
