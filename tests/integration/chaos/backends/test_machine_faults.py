"""Clock and sync faults on a real replica, agent and sandboxer, as a client and the checkers see them."""

from __future__ import annotations

import asyncio
import time
from itertools import count
from random import Random

import pytest

from chaos.backends.leases import Lease
from chaos.backends.live import heal_everything, open_backend
from chaos.backends.protocols import MachineFault, NoResponse, NotSent
from chaos.cluster_status import StatusReader
from chaos.errors import FaultUnsupported
from chaos.faults.engine import Engine
from chaos.report.story.faults import faults
from chaos.trace.events import Trace
from chaos.trace.faults import timing_fault
from chaos.trace.reader import read_trace
from cluster.faults.effects import NodeEffect
from cluster.faults.fault_file import FaultFile, path_beside
from skerry.dev.control import DevCluster
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import eventually
from tests.support.faults.probes import FixedRoles, scheduled


class Lab:
    def __init__(self, cluster, backend):
        self.cluster, self.api, self.numbers = cluster, backend.api, count()
        self.engine = Engine(backend, StatusReader(FixedRoles()), Random(1), "run")

    async def inject(self, fault, more="", target="replica:n1"):
        await self.engine.inject(scheduled(f'fault = "{fault}"; target = "{target}"; {more}', fault))

    async def heal(self, fault):
        await self.engine.heal(fault)
        return self.engine.proofs[fault].problem

    async def write(self, timeout_s=10):
        job = {"name": f"job{next(self.numbers)}", "command": ["true"]}
        body = {"job": job, "request_id": f"request-{job['name']}"}
        try:
            return (await self.api.request("n1", "/v1/jobs", body=body, timeout_s=timeout_s)).status < 300
        except (NotSent, NoResponse):
            return False

    async def hours_ahead(self):
        status = await self.api.request("n1", "/v1/status", timeout_s=30)
        return round((status.document["time_ms"] / 1000 - time.time()) / 3600)

    async def check_disk_faults(self):
        await self.inject("slow-disk", 'latency = "200ms"')
        began_s = time.monotonic()
        await eventually(self.write)
        assert time.monotonic() - began_s >= 0.2
        assert not await self.heal("slow-disk")

        report = FaultFile(path_beside(self.cluster.trace.with_name("n1"))).disk
        await self.inject("hung-disk")
        delayed = report.read().delayed
        assert not await self.write(timeout_s=0.3)
        await eventually(lambda: report.read().delayed > delayed)
        assert not await self.heal("hung-disk")

        pid = (await self.cluster.pids())["n1"]
        await self.inject("failing-disk")
        await eventually(self.write)
        assert (await self.cluster.pids())["n1"] != pid
        assert not await self.heal("failing-disk")

    async def check_lease_expiry(self):
        fault = MachineFault("abandoned", "hung-disk", NodeEffect(disk_hung=True))
        await self.cluster.impair("n1", fault, Lease("killed", ttl_ms=100))
        await eventually(self.write)
        assert await self.cluster.faults() == []


async def run_faults(cluster):
    async with open_backend(cluster) as backend:
        lab = Lab(cluster, backend)
        await lab.inject("clock-drift", 'drift = "-30%"', "agent:a1")
        with pytest.raises(FaultUnsupported, match="destroy data"):
            await lab.inject("clock-offset", 'offset = "2h"')
        await lab.inject("clock-offset", 'offset = "1h"')
        await lab.check_disk_faults()
        assert await lab.hours_ahead() == 1, "the restarted replica has the fault again"
        assert not await lab.heal("clock-drift")
        clocks = lab.engine.proofs["clock-drift"].nodes["a1"].clocks
        rates = {clock.process: clock.drift_ppm for clock in clocks}
        assert rates == pytest.approx({"agent": -300_000, "sandboxer": -300_000}, abs=1000)
        assert await heal_everything(cluster) == ["the clock and disk of n1 restored"]
        assert await lab.hours_ahead() == 0
        assert "not in place throughout" in await lab.heal("clock-offset")
        await lab.check_lease_expiry()


def test_clock_and_disk_faults_have_their_effect(tmp_path):
    cluster = CliCluster(tmp_path / "cluster")
    try:
        dev = DevCluster(cluster.start("--replicas=1", "--agents=1"))
        asyncio.run(run_faults(dev))
    finally:
        cluster.run("dev", "stop")
    trace = read_trace(dev.trace)
    assert max(event.t for event in trace) < time.time()
    assert "the sandboxer's clock ran 30% slow" in str(faults(trace))
    without_injector = Trace([event for event in trace if event.k not in ("fault", "heal")])
    assert timing_fault(without_injector, ["a1"], 0, time.time()).until_s < time.time()
