"""Real power cuts, flipped bits and wipes on the replicas of a temporary cluster."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from chaos.backends.live import open_backend
from chaos.backends.protocols import LiveBackend
from chaos.cluster_status import StatusReader
from chaos.faults.engine import Engine
from chaos.scenario.results import read_result
from cluster.faults.effects import NodeEvidence
from raft.storage.identity import IDENTITY_NAME
from raft.storage.segments import segment_name
from skerry.client.discovery import read_cluster_info
from skerry.dev.control import DevCluster
from testbed.polling import eventually, until
from tests.support.faults.probes import scheduled
from tests.support.loop_devices import LoopDevice, mounted_loop_devices

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

POWER_ALL = 'fault = "power-all"'
WRITES_PER_FAULT = 20
CHAOS_RUN = (sys.executable, "-m", "skerry", "chaos", "run")


def loop_devices(info: dict[str, Any]) -> list[LoopDevice]:
    devices = [device for pid in info["pids"].values() for device in mounted_loop_devices(pid, info["dir"])]
    assert len(devices) == len(info["apis"]), "only its own replica holds a disk"
    assert mounted_loop_devices(os.getpid(), info["dir"]) == []
    return devices


@pytest.fixture
def info(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, Any]]:
    """A cluster of replicas on loop disks. The parameter has further options."""
    home = tmp_path / "cluster"
    options = ["--agents=0", "--no-ui", "--disposable=loop", f"--die-with={os.getpid()}", *request.param.split()]
    with subprocess.Popen([sys.executable, "-m", "skerry", "dev", f"--dir={home}", *options]) as supervisor:
        try:
            yield until(lambda: read_cluster_info(home))
        finally:
            supervisor.terminate()


class Lab:
    """Injects faults while a client of each replica creates jobs. No write repeats an earlier one that may be lost."""

    def __init__(self, backend: LiveBackend) -> None:
        self.acknowledged: set[str] = set()
        self.status = StatusReader(backend.api)
        self._api = backend.api
        self._engine = Engine(backend, self.status, Random(1), "run")
        self._numbers = itertools.count()

    async def strike(self, step: str) -> dict[str, NodeEvidence]:
        """Inject a fault in the middle of the writes, once enough new ones were acknowledged. Then heal it."""
        id, wanted = f"f{next(self._numbers)}", len(self.acknowledged) + WRITES_PER_FAULT
        injected = asyncio.Event()
        async with asyncio.TaskGroup() as writers:
            for replica in self._api.replicas:
                writers.create_task(self._write(replica, injected))
            await eventually(lambda: len(self.acknowledged) >= wanted, "writes are acknowledged", pause_s=0.01)
            await self._engine.inject(scheduled(step, id))
            injected.set()
        await self._engine.heal(id)
        assert self._engine.unproven == []
        return self._engine.proofs[id].nodes

    async def _write(self, replica: str, stop: asyncio.Event) -> None:
        while not stop.is_set():
            name = f"job-{next(self._numbers)}"
            job = {"name": name, "kind": "service", "replicas": 0, "command": ["true"]}
            with contextlib.suppress(ConnectionError):
                body = {"job": job, "request_id": name}
                if (await self._api.request(replica, "/v1/jobs", body=body, timeout_s=10)).status in (200, 201):
                    self.acknowledged.add(f"default/{name}")
                    continue
            await asyncio.sleep(0.05)

    async def lost(self) -> set[str]:
        """Return the acknowledged jobs that any of the replicas does not list."""
        lost = set()
        for replica in self._api.replicas:
            listed = await eventually(lambda replica=replica: self.status.jobs(replica))
            lost |= self.acknowledged - {job.job for job in listed}
        return lost

    async def has_three_voters(self) -> bool:
        status = await self.status.status()
        return status is not None and status.survives == 1 and await self.status.converged("n1")


@contextlib.asynccontextmanager
async def open_lab(info: dict[str, Any]) -> AsyncIterator[Lab]:
    async with open_backend(DevCluster(info)) as backend:
        yield Lab(backend)


@pytest.mark.parametrize("info", ["", pytest.param("--netns", marks=pytest.mark.soak)], indirect=True)
async def test_replicas_survive_each_fault_and_a_killed_supervisor_leaves_no_device(info: dict[str, Any]) -> None:
    home = Path(info["dir"])

    def file_of(replica: str, name: str) -> Path:
        return Path(f"/proc/{read_cluster_info(home)['pids'][replica]}/root{home}/{replica}.mount/data/{name}")

    async with open_lab(info) as lab:
        file_of("n1", "unsynced").write_text("lost")
        assert "unsynced" in (await lab.strike(POWER_ALL))["n1"].unsynced_files
        assert not file_of("n1", "unsynced").exists() or file_of("n1", "unsynced").read_text() == ""
        for fault in ("bit-rot", "wipe"):
            identity = file_of("n3", IDENTITY_NAME).read_bytes()
            await lab.strike(f'fault = "{fault}"; target = "replica:n3"')
            assert file_of("n3", IDENTITY_NAME).read_bytes() != identity, "the replica has begun a new store"
            await eventually(lab.has_three_voters)
        assert await lab.lost() == set()

    devices = loop_devices(read_cluster_info(home))
    await DevCluster(info).pause("n2")
    os.kill(info["supervisor"], signal.SIGKILL)
    await eventually(lambda: not any(device.is_attached for device in devices), "the loop devices are free")


@pytest.mark.soak
@pytest.mark.parametrize("info", ["--set=raft.segment_bytes=65536 --set=raft.snapshot_entries=64"], indirect=True)
async def test_no_acknowledged_write_is_lost_in_fifty_power_cuts(info: dict[str, Any]) -> None:
    """With the small limits, the cuts also meet new segments and snapshots."""
    async with open_lab(info) as lab:
        for cut in range(1, 51):
            evidence = await lab.strike(POWER_ALL)
            assert await lab.lost() == set()
            print(cut, len(lab.acknowledged), {name: proof.unsynced_files for name, proof in evidence.items()})


@pytest.mark.soak
@pytest.mark.parametrize("info", ["--break=no-fsync"], indirect=True)
async def test_missing_fsync_survives_a_kill_but_not_a_power_cut(info: dict[str, Any]) -> None:
    async with open_lab(info) as lab:
        await lab.strike('fault = "kill"; target = "replicas"')
        assert await lab.lost() == set()
        assert segment_name(1) in (await lab.strike(POWER_ALL))["n1"].unsynced_files
        assert await lab.lost()


SCENARIO = """
name = "durable"
duration = "4s"
cluster = { replicas = 3, agents = 0 }
load = { rate = "20/s", replicas = 0 }
params.fault = "power"
at = [{ t = "3s", fault = "${fault}", target = "replicas", for = "200ms" }]
expect = { always = ["commit-durability"], eventually = { leader = "60s" }, budget = { acked_lost = 0 } }
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("options", "verdict"),
    [("--backend=netns", "pass"), ("--break=no-fsync", "fail"), ("--break=no-fsync --param=fault=kill", "pass")],
)
def test_verdict_of_a_power_cut(options: str, verdict: str, tmp_path: Path) -> None:
    (tmp_path / "durable.toml").write_text(SCENARIO)
    subprocess.run([*CHAOS_RUN, "durable.toml", "--out=run", *options.split()], cwd=tmp_path, timeout=600)
    result = read_result(tmp_path / "run")
    assert (result.verdict, "commit-durability" in result.failed) == (verdict, verdict == "fail"), result.reasons


@pytest.mark.soak
def test_killed_harness_leaves_no_device(tmp_path: Path) -> None:
    (tmp_path / "durable.toml").write_text(SCENARIO.replace('"4s"', '"600s"').replace('"3s"', '"599s"'))
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen([*CHAOS_RUN, "durable.toml"], cwd=tmp_path, env=environment) as harness:
        try:
            home = until(lambda: next(tmp_path.glob("skerry-chaos-*/cluster"), None))
            devices = loop_devices(until(lambda: read_cluster_info(home)))
        finally:
            harness.kill()
    until(lambda: not any(device.is_attached for device in devices) and not list(home.glob("*.ext4")))
