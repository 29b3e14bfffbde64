"""Measure the effect of every fault that the registry claims for the `proxy` and `netns` backends.

The simulator's measurements are in tests/simulation. Network faults use the same expectations there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

import pytest

from chaos.backends.live import open_backend
from chaos.backends.protocols import LiveBackend, NoResponse, NotSent
from chaos.backends.support import BACKENDS
from chaos.faults.engine import Engine
from chaos.faults.registry import FAULTS
from chaos.scenario.cluster_status import StatusReader, until
from skerry.lab.dev.control import DevCluster
from tests.support.dev_cluster import Cluster
from tests.support.faults.live_networks import namespaced_network, proxied_network
from tests.support.faults.network_effects import measure, network_faults
from tests.support.faults.probes import TIMEOUT_S, scheduled

NETWORKS = {"proxy": proxied_network, "netns": namespaced_network}
MARKS = {"netns": pytest.mark.netns}
LIVE = [backend for backend in BACKENDS if backend != "sim"]


@pytest.mark.parametrize(
    ("backend", "fault"),
    [pytest.param(each, fault, marks=MARKS.get(each, ())) for each in LIVE for fault in network_faults(each)],
)
async def test_network_fault_has_its_effect(backend: str, fault: str) -> None:
    async with NETWORKS[backend]() as network:
        await measure(network, fault)


async def responds(backend: LiveBackend) -> bool:
    return await until(StatusReader(backend.api).steady, TIMEOUT_S) is not None


async def is_killed(backend: LiveBackend, pid: int, heal: Callable[[], Awaitable[None]]) -> None:
    assert not await asyncio.to_thread(Path(f"/proc/{pid}").exists)
    with pytest.raises(NotSent):
        await backend.api.request("n1", "/v1/status", timeout_s=TIMEOUT_S)
    await heal()
    assert await responds(backend)
    assert (await backend.processes.pids())["n1"] != pid


async def is_paused(backend: LiveBackend, pid: int, heal: Callable[[], Awaitable[None]]) -> None:
    async def stopped() -> bool:
        return "State:\tT" in await asyncio.to_thread(Path(f"/proc/{pid}/status").read_text)

    assert await until(stopped, TIMEOUT_S)
    with pytest.raises(NoResponse, match="timeout"):
        await backend.api.request("n1", "/v1/status", timeout_s=0.3)
    await heal()
    assert await responds(backend)
    assert (await backend.processes.pids())["n1"] == pid


PROCESS_MEASUREMENTS = {"kill": is_killed, "pause": is_paused}


@pytest.mark.parametrize("name", [pytest.param(each, marks=MARKS.get(each, ())) for each in LIVE])
async def test_other_faults_have_their_effect(name: str, tmp_path: Path) -> None:
    """All faults of a backend share one cluster, which takes seconds to start."""
    faults = [spec.name for spec in FAULTS.values() if name in spec.backends and spec.group != "network"]
    assert set(faults) <= set(PROCESS_MEASUREMENTS), f"a fault claims the {name} backend, but has no measurement"
    dev = Cluster(tmp_path / "cluster")
    info = await asyncio.to_thread(dev.start, "--replicas=1", "--agents=0", *(["--netns"] if name == "netns" else []))
    try:
        async with open_backend(DevCluster(info)) as backend:
            assert backend.name == name
            nemesis = Engine(backend, StatusReader(backend.api), Random(1), "run")
            for fault in faults:
                assert await responds(backend)
                pid, step = (await backend.processes.pids())["n1"], scheduled(f'fault = "{fault}"; target = "leader"')
                await nemesis.inject(step)
                await PROCESS_MEASUREMENTS[fault](backend, pid, lambda step=step: nemesis.heal(step.id))
    finally:
        await asyncio.to_thread(dev.run, "dev", "stop")
