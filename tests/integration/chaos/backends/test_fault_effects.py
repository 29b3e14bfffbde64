"""Measure every effect that `chaos.backends.support` claims for the live backends, alone and in overlapping pairs.

The simulator's measurements are in tests/simulation. Network faults use the same expectations there.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import AsyncIterator, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest

from chaos.backends.live import heal_everything, open_backend
from chaos.backends.protocols import LiveBackend, MachineFault, NoResponse, NotSent
from chaos.backends.support import BACKENDS, CLOCK_EFFECTS, ON_NODES, ON_WORKLOADS, POWER_EFFECTS, SYNC_EFFECTS
from chaos.cluster_status import StatusReader
from chaos.errors import FaultUnsupported
from chaos.faults.engine import Engine
from cluster.faults.effects import NodeAction, NodeEffect
from skerry.dev.control import DevCluster
from skerry.errors import DevError
from testbed.clusters.dev_cluster import CliCluster
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from testbed.polling import eventually
from tests.support.budget import SOAK
from tests.support.faults.live_networks import namespaced_network, proxied_network, workload_network, workload_pid
from tests.support.faults.network_effects import LINK_EFFECTS, measure, network_faults
from tests.support.faults.probes import NODES, TIMEOUT_S, FixedRoles, scheduled

NETWORKS = {"proxy": proxied_network, "netns": namespaced_network}
LIVE = [backend for backend in BACKENDS if backend != "sim"]
PROCESS_EFFECTS = {"killed": "kill", "stopped": "restart", "paused": "pause"}


def case(backend: str, *values: str, in_ci: bool = True) -> Any:
    marks = [pytest.mark.netns] if backend == "netns" else []
    return pytest.param(backend, *values, marks=marks if in_ci else [*marks, pytest.mark.soak])


def test_every_claimed_effect_has_a_measurement() -> None:
    claimed = ON_WORKLOADS.union(*(ON_NODES[backend] for backend in LIVE))
    claimed -= {*CLOCK_EFFECTS, *SYNC_EFFECTS}  # in test_machine_faults.py
    claimed -= set(POWER_EFFECTS)  # in tests/e2e/chaos/test_replica_disks.py
    claimed -= {"files"}  # in tests/e2e/chaos/test_volume_faults.py
    claimed -= {"silence", "port"}  # in tests/e2e/chaos/suites/connections.py
    assert claimed - {*LINK_EFFECTS, *PROCESS_EFFECTS} == set()


# -- control links ------------------------------------------------------------------------------


def link_cases() -> Iterator[Any]:
    """CI measures each effect and a few pairs. The other faults differ only in shape, which no backend computes."""
    for backend in LIVE:
        faults = [fault for effect, fault in LINK_EFFECTS.items() if effect in ON_NODES[backend]]
        for fault in dict.fromkeys((*faults, *network_faults(backend))):
            yield case(backend, fault, "", in_ci=fault in (*faults, "partition"))
        for pair in product(faults, faults):
            if pair != ("cut", "reset"):  # which would leave no connection to measure the cut on
                yield case(backend, *pair, in_ci=pair in (("cut", "cut"), ("delay", "bandwidth"), ("delay", "cut")))


@pytest.mark.parametrize(("backend", "fault", "overlapped_by"), list(link_cases()))
async def test_network_fault_has_its_effect(backend: str, fault: str, overlapped_by: str) -> None:
    async with NETWORKS[backend]() as network:
        await measure(network, fault, overlapped_by)


# -- replicas and agents ------------------------------------------------------------------------


class Lab:
    """Two injectors on a cluster with the replica n1."""

    def __init__(self, cluster: DevCluster, backends: list[LiveBackend]) -> None:
        self.cluster = cluster
        self.backend = backends[0]
        self.engine, self.other_engine = (
            Engine(backend, StatusReader(FixedRoles()), Random(1), f"run{number}")
            for number, backend in enumerate(backends)
        )

    def clean_exits(self, name: str) -> int:
        log = (self.cluster.trace.parent / "logs" / f"{name}.log").read_text()
        return log.count("] agent stopped" if name == "a1" else "] stopped")

    async def shows(self, name: str, fault: str) -> None:
        """Check that a process is as `fault` leaves it, according to the kernel and, for n1, to a client."""

        async def has_state() -> bool:
            pid = (await self.cluster.pids()).get(name)
            if pid is None:
                return fault in ("kill", "restart")
            is_paused = "State:\tT" in await asyncio.to_thread(Path(f"/proc/{pid}/status").read_text)
            return fault == ("pause" if is_paused else "")

        await eventually(has_state, f"{name} shows {fault or 'no fault'}", ignoring=(OSError,), pause_s=0.02)
        if name == "n1":  # without retries, because a heal waits until the replica listens
            with pytest.raises((NotSent, NoResponse)) if fault else contextlib.nullcontext():
                await self.backend.api.request("n1", "/v1/status", timeout_s=0.2 if fault else TIMEOUT_S)

    async def measure(self, target: str) -> None:
        name = target.partition(":")[2]
        for effect in sorted(ON_NODES[self.backend.name].intersection(PROCESS_EFFECTS)):
            pid, clean_exits = (await self.cluster.pids())[name], self.clean_exits(name)
            await self.engine.inject(scheduled(f'fault = "{PROCESS_EFFECTS[effect]}"; target = "{target}"'))
            await self.shows(name, PROCESS_EFFECTS[effect])
            await self.engine.heal("f1")
            await self.shows(name, "")
            assert ((await self.cluster.pids())[name] == pid) == (effect == "paused")
            assert self.clean_exits(name) - clean_exits == (effect == "stopped")


@contextlib.asynccontextmanager
async def open_lab(info: dict[str, Any]) -> AsyncIterator[Lab]:
    cluster = DevCluster(info)
    async with open_backend(cluster) as first, open_backend(cluster) as second:
        yield Lab(cluster, [first, second])


@pytest.fixture(scope="module")
def dev(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    cluster = CliCluster(tmp_path_factory.mktemp("effects") / "cluster")
    yield cluster.start("--replicas=1", "--agents=0", *(["--netns"] if request.param == "netns" else []))
    cluster.run("dev", "stop")


def on_n1(fault: str, id: str) -> Any:
    return scheduled(f'fault = "{fault}"; target = "replica:n1"', id)


@pytest.mark.parametrize("dev", [case(backend) for backend in LIVE], indirect=True)
@pytest.mark.slow
async def test_process_faults_have_their_effect_on_a_replica(dev: dict[str, Any]) -> None:
    async with open_lab(dev) as lab:
        await lab.measure("replica:n1")


@pytest.mark.parametrize("dev", ["proxy"], indirect=True)
async def test_healing_a_process_fault_leaves_the_other(dev: dict[str, Any]) -> None:
    async with open_lab(dev) as lab:
        faults = PROCESS_EFFECTS.values()
        in_ci = [("restart", "pause", lab.engine), ("pause", "pause", lab.other_engine)]
        for healed, kept, engine in product(faults, faults, (lab.engine, lab.other_engine)) if SOAK else in_ci:
            await lab.engine.inject(on_n1(healed, "healed"))
            await engine.inject(on_n1(kept, "kept"))
            await lab.engine.heal("healed")
            await lab.shows("n1", kept)
            await engine.heal("kept")
            await lab.shows("n1", "")


@pytest.mark.parametrize("dev", ["proxy"], indirect=True)
async def test_failed_start_is_an_error_and_a_heal_by_hand_is_final(dev: dict[str, Any]) -> None:
    config = Path(dev["dir"], "n1.toml")
    async with open_lab(dev) as lab:
        await lab.engine.inject(on_n1("kill", "failing"))
        moved = await asyncio.to_thread(config.rename, config.with_suffix(".moved"))
        with pytest.raises(DevError, match="n1 did not come back"):
            await lab.engine.heal("failing")
        moved.rename(config)
        for fault in ("kill", "pause"):
            await lab.other_engine.inject(on_n1(fault, fault))
        assert await heal_everything(lab.cluster) == ["n1 started"]
        await lab.other_engine.heal("pause")
        await lab.shows("n1", "")


@pytest.mark.parametrize("dev", ["proxy"], indirect=True)
async def test_standing_cluster_refuses_to_destroy_data(dev: dict[str, Any]) -> None:
    async with open_lab(dev) as lab:
        pids = await lab.cluster.pids()
        for fault in ("power", "bit-rot", "wipe"):
            with pytest.raises(FaultUnsupported, match="--temporary"):
                await lab.engine.inject(on_n1(fault, fault))
        # The supervisor does not rely on the engine.
        with pytest.raises(DevError, match="--temporary"):
            await lab.cluster.request("power", "n1")
        with pytest.raises(DevError, match="--temporary"):
            await lab.backend.nodes.begin("n1", MachineFault("f", action=NodeAction(wipe=True)))
        assert await lab.cluster.pids() == pids


# -- workloads ----------------------------------------------------------------------------------

MARKER = f"probed-{os.getpid()}"
SHELL = "trap 'echo shut down; exit' TERM; trap : USR1; sleep 6000 & while :; do wait; done"


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedCluster]:
    """Agents apply the effects on workloads in the same way for both backends, so one cluster measures them."""
    with isolated_cluster(tmp_path_factory.mktemp("workloads"), "--no-gateway", agents=2) as cluster:
        job = {"name": "probe", "kind": "service", "replicas": len(NODES), "command": ["sh", "-c", SHELL, MARKER]}
        spec = cluster.directory.with_name("probe.json")
        spec.write_text(json.dumps(job))
        cluster.json("run", str(spec), "--wait")
        yield cluster


@pytest.mark.root
@pytest.mark.netns
@pytest.mark.parametrize("effect", sorted(ON_WORKLOADS.intersection(LINK_EFFECTS)))
@pytest.mark.slow
async def test_link_effect_between_workloads(agents: IsolatedCluster, effect: str) -> None:
    # Between workloads, a one-way cut also stalls TCP in the other direction. So both directions are measured at once.
    fault = {"cut": "isolate", "reset": "refuse"}.get(effect, LINK_EFFECTS[effect])
    async with open_backend(DevCluster(agents.info)) as backend, workload_network(backend.workloads, MARKER) as network:
        await measure(network, fault, overlapped_by="delay")


async def handles_signals(pid: int | None) -> bool:
    """Return whether a workload's shell runs. The signal stays pending while it is frozen."""
    if pid is None:
        return False
    os.kill(pid, signal.SIGUSR1)
    await asyncio.sleep(0.2)
    return f"ShdPnd:\t{0:016}" in await asyncio.to_thread(Path(f"/proc/{pid}/status").read_text)


@pytest.mark.root
@pytest.mark.netns
@pytest.mark.parametrize("effect", sorted(ON_WORKLOADS.intersection(PROCESS_EFFECTS)))
async def test_process_effect_on_a_workload(agents: IsolatedCluster, effect: str) -> None:
    allocation = f"default/probe.{list(PROCESS_EFFECTS).index(effect)}"
    async with open_backend(DevCluster(agents.info)) as backend:

        async def find_pid() -> int | None:
            addresses = {listed.id: listed.address for listed in await backend.workloads.allocations()}
            return workload_pid(MARKER, addresses.get(allocation, ""))

        pid = await find_pid()
        for fault in ("healed", "kept"):
            await backend.workloads.hold(fault, [allocation], NodeEffect(**{effect: True}))
        await backend.workloads.heal("healed")
        if effect != "paused":
            await eventually(lambda: not Path(f"/proc/{pid}").exists(), "the process exits")
            logs = await asyncio.to_thread(agents.run, "logs", allocation.partition("/")[2])
            assert (logs.returncode, "shut down" in logs.stdout) == (0, effect == "stopped")
        assert not await handles_signals(await find_pid())
        await backend.workloads.heal("kept")
        new_pid = await eventually(find_pid, "the process runs", pause_s=0.2)
        assert (new_pid == pid) == (effect == "paused")
        await eventually(partial(handles_signals, new_pid))


@pytest.mark.root
@pytest.mark.netns
@pytest.mark.slow
async def test_process_faults_have_their_effect_on_an_agent(agents: IsolatedCluster) -> None:
    """This comes last, because the agent's shutdown moves its workloads."""
    async with open_lab(agents.info) as lab:
        await lab.measure("agent:a1")
