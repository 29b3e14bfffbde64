"""The autoscaler on production replicas and agents in virtual time, with gateways whose true load is known."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import cycle
from typing import Any

import msgspec
import pytest

from chaos.backends.protocols import NoResponse, NotSent
from chaos.simulation.cluster import SimApi
from chaos.simulation.fuzz.workloads.generator import NEVER_READY
from chaos.simulation.os import kernel
from chaos.simulation.world import World
from testbed.sim.settings import REPLICAS, quiet
from tests.support.budget import slow
from tests.support.models import seasonal_lstm
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import sim_run

REQUESTS = {"name": "requests", "averageValue": 10}
PROBE = {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 1}


class Service:
    """An autoscaled job. `gateways` has the requests per second that each reporting gateway sees."""

    def __init__(self, world: World) -> None:
        self.world, self.cluster = world, SimCluster(world, nodes=2)
        self.gateways: dict[str, Callable[[], int]] = {}
        self.more: dict[str, float] = {}
        """Further fields of each report's `ServiceTraffic`."""
        self.fields: dict[str, Any] = {"minReadySeconds": 0}
        """Further fields of the job."""
        self.arguments: tuple[str, ...] = ()
        """Further arguments of its program."""
        self.cpu = "100m"
        world.host("gateways").spawn("gateways", self._report)

    async def _report(self, machine: Any) -> None:
        async with machine.network.client(reuse=False) as client:
            self.api = SimApi(client, {name: f"{name}:7200" for name in REPLICAS}, "t")
            async with asyncio.TaskGroup() as group:
                for replica in cycle(REPLICAS):
                    for name, load in self.gateways.items():
                        services = [{"service": "default/web", "requests": load(), **self.more}]
                        group.create_task(self._send(replica, gateway=name, interval_ms=1000, services=services))
                    await asyncio.sleep(1)

    async def _send(self, replica: str, **report: Any) -> None:
        with suppress(NotSent, NoResponse):
            await self.api.request(replica, "/v1/traffic", body=report, timeout_s=1)

    def submit(self, metric: dict[str, Any], replicas: int = 1, autoscaled: bool = True, **more: Any) -> None:
        policy = {"maxReplicas": 8, "metrics": [metric], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 3}}}
        self.cluster.submit(
            "web", *sim_run("forever", 0, "obeys", "alone", "lean", "quiet"), *self.arguments, replicas=replicas,
            ports=[{"containerPort": 80}], autoscaling=policy | more if autoscaled else None,
            resources={"requests": {"cpu": self.cpu, "memory": "64Mi"}, "limits": {"memory": "64Mi"}},
            **{"on_disconnect": "keep"} | self.fields,
        )  # fmt: skip

    def status(self) -> Any:
        return self.cluster.call("GET", "/v1/jobs/default/web/autoscaling")

    def reaches(self, replicas: int, within_s: int) -> None:
        for _ in range(within_s):
            self.world.run_for(1)
            if len(self.cluster.running()) == replicas:
                return
        raise AssertionError(self.status())

    def change_leader(self) -> None:
        self.cluster.post("/v1/members/transfer")


@pytest.fixture
def service() -> Iterator[Service]:
    with quiet(), World(1) as world:
        yield Service(world)
        assert not world.loop.failures


@pytest.mark.slow
def test_silent_gateway_prevents_scale_down_even_under_a_new_leader(service: Service) -> None:
    service.gateways = {"idle": lambda: 0, "busy": lambda: 40}
    service.submit(REQUESTS, minReplicas=0)
    service.reaches(4, within_s=10)
    del service.gateways["busy"]
    service.world.run_for(8)
    service.change_leader()
    service.world.run_for(8)
    assert service.status()["replicas"] == 4
    assert "no report from gateway busy" in service.status()["reason"]

    service.gateways["idle"] = lambda: 60  # an incomplete reading may still add replicas
    service.reaches(6, within_s=10)
    service.gateways["idle"] = lambda: 0
    service.cluster.post("/v1/gateways/busy/remove")
    service.reaches(0, within_s=15)


def test_partitioned_node_prevents_scale_down(service: Service) -> None:
    service.submit({"name": "cpu", "averageValue": 0.1}, replicas=4)  # what a simulated workload uses
    service.reaches(4, within_s=10)
    service.world.run_for(6)
    service.cluster.isolate(service.cluster.running()[0][2])
    service.world.run_for(15)
    assert service.status()["replicas"] >= 4
    assert "cpu is incomplete" in service.status()["reason"]
    service.cluster.heal()
    service.submit({"name": "cpu", "averageValue": 1})
    service.reaches(1, within_s=30)


@pytest.mark.slow
def test_unready_low_index_does_not_prevent_a_scale_down(service: Service) -> None:
    apart = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"skerry/job": "web"}}}
    service.fields["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}}
    service.gateways = {"edge": lambda: 20}
    service.submit(REQUESTS, replicas=2)
    service.reaches(2, within_s=10)
    service.cluster.isolate(service.cluster.call("GET", "/v1/jobs/default/web")["allocations"][0]["node"])
    service.world.run_for(30)
    service.gateways = {"edge": lambda: 5}
    service.world.run_for(10)
    shown = service.cluster.call("GET", "/v1/jobs/default/web")
    assert (shown["replicas"], shown["counts"]["ready"]) == (1, 1)


@pytest.mark.slow
def test_utilization_refers_to_the_requests_of_the_copies_that_serve(service: Service) -> None:
    metric = {"name": "cpu", "averageUtilization": 100}  # a simulated workload uses all of its 100m
    service.fields["strategy"] = {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}}
    service.submit(metric, replicas=2)
    service.reaches(2, within_s=10)
    service.cpu, service.fields["readinessProbe"], service.arguments = "400m", PROBE, (NEVER_READY,)
    service.submit(metric | {"averageUtilization": 25}, maxReplicas=4)
    service.world.run_for(30)
    assert service.cluster.call("GET", "/v1/jobs/default/web")["counts"]["ready"] == 4


def test_job_that_becomes_autoscaled_sees_the_traffic_that_was_reported_before(service: Service) -> None:
    service.gateways = {"edge": lambda: 40}
    service.cluster.submit("other", *sim_run("forever", 0, "quiet"), autoscaling={"maxReplicas": 1})
    service.submit(REQUESTS, replicas=4, autoscaled=False)
    service.world.run_for(5)
    service.submit(REQUESTS, behavior={"scaleDown": {"stabilizationWindowSeconds": 0}})
    service.world.run_for(3)
    assert service.status()["decisions"] == []


def test_concurrency_counts_queued_requests_and_is_not_trusted_while_requests_are_rejected(service: Service) -> None:
    service.gateways, service.more = {"edge": lambda: 5}, {"concurrency": 20, "queued": 10}
    service.submit({"name": "concurrency", "averageValue": 10}, minReplicas=0)
    service.reaches(3, within_s=10)
    service.more = {"errors": 5}  # all circuit breakers are open
    service.world.run_for(10)
    assert (service.status()["replicas"], "most requests fail" in service.status()["reason"]) == (3, True)
    service.more = {}  # the requests are too quick for a measurable concurrency
    service.world.run_for(10)
    assert [decision["after"] for decision in service.status()["decisions"]] == [1, 3]


def test_open_websocket_prevents_scaling_to_zero(service: Service) -> None:
    service.gateways, service.more = {"edge": lambda: 0}, {"concurrency": 1}
    service.submit(REQUESTS, minReplicas=0)
    service.world.run_for(8)
    assert service.status()["decisions"] == []
    service.more = {}
    service.reaches(0, within_s=15)


def test_memory_is_measured_against_a_quantity_or_the_request(service: Service) -> None:
    service.submit({"name": "memory", "averageValue": "8Mi"}, maxReplicas=3)
    service.reaches(3, within_s=15)
    service.submit({"name": "memory", "averageUtilization": 200})
    service.reaches(1, within_s=25)
    [metric] = service.status()["metrics"]
    assert (metric["total"], metric["target"]) == (32 << 20, 128 << 20)  # a simulated workload uses half its limit


@pytest.mark.parametrize(
    ("fields", "unready", "busy_s"),
    [
        ({"readinessProbe": PROBE}, "0-4000", (0, 4)),
        ({"readinessProbe": PROBE}, "3000-6000", (4.5, 6)),
        ({"minReadySeconds": 4}, "", (0, 4)),
    ],
    ids=["start", "readiness-flap", "no-probe"],
)
@pytest.mark.slow_except("start")
def test_only_steady_usage_counts(
    service: Service, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], unready: str, busy_s: tuple[float, float]
) -> None:
    def usage(cgroups: Any, name: str) -> tuple[int, int, int]:
        """Use a core and a lot of memory while the program's age is within `busy_s`, and nothing otherwise."""
        age_s, (first_s, last_s) = real_usage(cgroups, name)[0] * kernel.CPU_SHARE / 1e9, busy_s
        return int(max(0, min(age_s, last_s) - first_s) * 1e9), 1 << 30 if first_s <= age_s < last_s else 0, 1

    real_usage = kernel.SimCgroups.usage
    monkeypatch.setattr(kernel.SimCgroups, "usage", usage)
    service.fields, service.arguments = fields, (f"unhealthy={unready}",) if unready else ()
    metrics = [{"name": name, "averageUtilization": 80} for name in ("cpu", "memory")]
    service.submit({}, metrics=metrics, predictive={"stepSeconds": 1, "seasonSeconds": [20], "leadSeconds": 1})
    service.world.run_for(18)  # these agents take a sample every 5 s
    status = service.status()
    assert (status["decisions"], [metric["missing"] for metric in status["metrics"]]) == ([], ["", ""])
    assert {load for _, load in status["forecast"]["history"]} - {None} == {0}


SLOW_SURGE = {
    "readinessProbe": PROBE,
    "minReadySeconds": 20,
    "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
}


@pytest.mark.parametrize("cause", ["surge", slow("migration"), slow("lost-node")])
@pytest.mark.slow
def test_temporary_copy_is_not_demand(service: Service, cause: str) -> None:
    service.fields = SLOW_SURGE | {"on_disconnect": "replace"}
    # Exactly what a simulated workload uses.
    metrics = [{"name": "memory", "averageUtilization": 50}, {"name": "cpu", "averageValue": 0.1}]
    service.submit({}, metrics=metrics, predictive={"stepSeconds": 1, "seasonSeconds": [200], "leadSeconds": 1})
    service.world.run_for(35)
    [original] = service.cluster.running()
    if cause == "surge":
        service.cluster.post("/v1/jobs/default/web/restart", request_id="restart")
    elif cause == "migration":
        service.cluster.post("/v1/migrations/default/web.0")
    else:
        service.cluster.isolate(original[2])
        service.world.run_for(60)
        service.cluster.heal()
    service.world.run_for(30)
    assert original not in service.cluster.running()
    status = service.status()
    assert status["decisions"] == []
    assert {load for _, load in status["forecast"]["history"]} - {None} == {32 << 20}


def test_scale_out_stops_at_the_quota(service: Service) -> None:
    service.gateways = {"edge": lambda: 80}
    service.submit(REQUESTS)
    service.cluster.post("/v1/namespaces/default", put={"allocations": "3"})
    service.reaches(3, within_s=10)
    assert "limited to 3 by the quota" in service.status()["reason"]


@pytest.mark.slow
def test_new_leader_scales_out_before_a_peak_that_its_predecessor_learned(service: Service) -> None:
    def phase_s() -> int:
        return service.world.now_ns // 10**9 % 20

    service.gateways = {"edge": lambda: 40 if phase_s() >= 16 else 10}
    service.submit(REQUESTS, predictive={"stepSeconds": 1, "seasonSeconds": [20], "leadSeconds": 6})
    service.world.run_for(85)
    service.change_leader()
    service.cluster.until(lambda: phase_s() == 15)
    service.world.run_for(20)
    status = service.status()
    assert status["forecast"]["state"] == "active"
    assert len(status["forecast"]["history"]) > 100
    assert status["metrics"][0]["total"] == 10
    assert status["replicas"] >= 3
    assert "is forecast at" in status["decisions"][0]["reason"]


@pytest.mark.slow
def test_lstm_from_a_config_map_scales_out_before_a_peak(service: Service) -> None:
    def phase_s() -> int:
        return service.world.now_ns // 10**9 % 12

    service.gateways = {"edge": lambda: 40 if phase_s() >= 10 else 10}
    service.submit(REQUESTS, predictive={"stepSeconds": 1, "leadSeconds": 2, "model": {"name": "web"}})
    service.world.run_for(55)
    assert "web/lstm.json cannot be used: it does not exist" in service.status()["forecast"]["problem"]
    service.cluster.post(
        "/v1/config-maps/default/web", data={"lstm.json": msgspec.json.encode(seasonal_lstm(1, 12, 4))}
    )
    service.world.run_for(24)
    status = service.status()
    assert status["forecast"]["state"] == "active"
    assert any("is forecast at" in decision["reason"] for decision in status["decisions"])


def test_error_in_a_forecast_is_shown_and_does_not_stop_scaling(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scheduler.usage.predictor.forecast", lambda *_, **__: 1 / 0)
    service.gateways["g1"] = lambda: 10
    service.submit(REQUESTS, predictive={"stepSeconds": 1, "seasonSeconds": [20], "leadSeconds": 6})
    service.cluster.until(lambda: "internal error while forecasting" in str(service.status()))
    service.gateways["g1"] = lambda: 20
    service.reaches(2, within_s=30)
    assert not any(replica.exited.done() for replica in service.cluster.replicas.values())
