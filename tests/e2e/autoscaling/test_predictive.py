"""Predictive scaling on a real cluster, beside a reactive copy of the service that gets the same requests.

The load has a peak every minute, so the forecast is learned in minutes. ``pytest -s`` prints the measurements.
"""

from __future__ import annotations

import asyncio
import json
import socket
import time
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import aiohttp
import pytest
import yaml

from scheduler.model.features.autoscaling import AutoscalingStatus
from skerry.client.client import Client
from testbed.clusters.dev_cluster import EXAMPLES, CliCluster

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.timeout(1200)]

PERIOD_S, PEAK_S = 60, 15
"""A peak begins at each multiple of the period in Unix time."""
LOW_PER_S, PEAK_PER_S, TARGET_PER_S, PEAK_REPLICAS = 4, 16, 6, 3
START_S = 3
LEARNING_PERIODS_MAX, MEASURED_PEAKS = 10, 3
PREDICTIVE = {"stepSeconds": 5, "seasonSeconds": [PERIOD_S], "leadSeconds": 20}
"""Steps of 2 s have too few readings: on a busy machine, the forecast's error then hovers around `maxError`."""
JOBS = {"predictive": {"predictive": PREDICTIVE}, "reactive": {}}


@pytest.fixture
def gateway_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


@pytest.fixture
def cluster(tmp_path: Path, gateway_port: int) -> Iterator[CliCluster]:
    running = CliCluster(tmp_path / "cluster")
    running.start("--replicas", "1", "--agents", "2", "--no-ui", "--gateway-port", str(gateway_port))
    try:
        for name, autoscaling in JOBS.items():
            submit(running, name, autoscaling)
        yield running
    finally:
        running.json("dev", "stop")


def submit(cluster: CliCluster, name: str, autoscaling: dict[str, object]) -> None:
    job = yaml.safe_load((EXAMPLES / "autoscaling/web.yaml").read_text()) | {"name": name}
    job["command"][-1] = f"import time; time.sleep({START_S})\n{job['command'][-1]}"
    job["autoscaling"] |= {"minReplicas": 1, "metrics": [{"name": "requests", "averageValue": TARGET_PER_S}]}
    job["autoscaling"]["behavior"]["scaleUp"] = {"tolerance": 0}  # the strongest reactive setting
    job["autoscaling"] |= autoscaling
    route = {"name": name, "match": {"hosts": [f"{name}.localhost"]}, "backends": [{"service": name}]}
    file = cluster.directory.parent / "file.json"
    file.write_text(json.dumps(job))
    cluster.json("run", str(file), "--wait")
    file.write_text(json.dumps(route))
    cluster.json("route", "apply", str(file))


async def send_load(port: int, responses: Counter[str]) -> None:
    """Send every job the same requests until cancelled. A slow response does not delay the next request."""

    async def get(name: str) -> None:
        try:
            async with http.get(f"http://127.0.0.1:{port}/", headers={"Host": f"{name}.localhost"}) as response:
                await response.read()
                responses[str(response.status)] += 1
        except aiohttp.ClientError as error:
            responses[repr(error)] += 1

    async with aiohttp.ClientSession() as http, asyncio.TaskGroup() as requests:
        due_s = time.time()
        while True:
            for name in JOBS:
                requests.create_task(get(name))
            due_s += 1 / (PEAK_PER_S if due_s % PERIOD_S < PEAK_S else LOW_PER_S)
            await asyncio.sleep(due_s - time.time())


async def between_peaks() -> int:
    """Wait until the services should have shrunk after a peak. Return the start of the next peak."""
    await asyncio.sleep((PERIOD_S / 2 - time.time()) % PERIOD_S)
    return (int(time.time()) // PERIOD_S + 1) * PERIOD_S


def ready_after_s(status: AutoscalingStatus, peak_s: int) -> float:
    """Return the time from the start of a peak until its replicas were ready. It is negative if they were early."""
    for before, point in pairwise(status.series):
        after_s = point.time_ms / 1000 - peak_s
        if abs(after_s) < PERIOD_S / 2 and before.ready < PEAK_REPLICAS <= point.ready:
            return round(after_s, 1)
    return float("inf")


async def test_forecast_has_replicas_ready_before_a_peak_and_reactive_scaling_does_not(
    cluster: CliCluster, gateway_port: int
) -> None:
    responses: Counter[str] = Counter()
    async with Client(directory=cluster.directory, timeout_s=30) as client, asyncio.TaskGroup() as tasks:
        load, began_s = tasks.create_task(send_load(gateway_port, responses)), time.time()
        for _ in range(LEARNING_PERIODS_MAX):
            first_s = await between_peaks()
            forecast = (await client.jobs.autoscaling("predictive")).forecast
            assert forecast is not None
            print(f"after {time.time() - began_s:.0f} s: {forecast.state}, error {forecast.error}")
            if forecast.state == "active":
                break
        assert forecast.state == "active", forecast
        await asyncio.sleep(MEASURED_PEAKS * PERIOD_S)
        statuses = {name: await client.jobs.autoscaling(name) for name in JOBS}
        load.cancel()

    peaks_s = range(first_s, first_s + MEASURED_PEAKS * PERIOD_S, PERIOD_S)
    delays_s = {name: [ready_after_s(status, peak_s) for peak_s in peaks_s] for name, status in statuses.items()}
    for name, status in statuses.items():
        points = status.series[-MEASURED_PEAKS * PERIOD_S // 2 :]
        mean = sum(point.replicas for point in points) / len(points)
        print(f"{name}: ready {delays_s[name]} s after each peak began, {mean:.2f} replicas on average")
    print(f"responses: {dict(responses)}")
    assert max(delays_s["predictive"]) < 0, statuses["predictive"]
    assert min(delays_s["reactive"]) > START_S, statuses["reactive"]
    assert PEAK_REPLICAS in [decision.after for decision in statuses["reactive"].decisions]
    assert "is forecast at" in cluster.run("job", "history", "predictive").stdout
    assert list(responses) == ["200"]
