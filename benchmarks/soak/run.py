"""Run a development cluster under job churn, traffic and faults, and judge its resource use and latency."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import aiohttp
from msgspec import Struct

from benchmarks.soak.sampling import Sampler
from benchmarks.soak.verdict import LATENCY, Figure, Flow, Key, judge, judge_traffic
from benchmarks.soak.workloads import Workloads
from chaos.backends.link_matrix import both_ways
from chaos.backends.live import open_backend
from chaos.backends.netns.namespaces import Namespace, check_requirements
from chaos.backends.protocols import LiveBackend
from cluster.config.settings import all_keys
from cluster.faults.effects import LinkEffect, NodeEffect
from scheduler.model.limits import LIMITS
from skerry.client import Client
from skerry.dev.control import DevCluster
from skerry.dev.detached import start_detached, stop_detached

REPLICAS, AGENTS = ("n1", "n2", "n3"), ("a1", "a2")
SURVIVORS: Final = ("n1", "n2", "a1")
"""Never killed, so that their leaks accumulate. Neither are the sandboxers, DNS servers, gateway and proxy."""
FINISHED_JOBS_S: Final = 20
SETTINGS: Final[dict[str, int | str]] = {
    "retention.finished_jobs_s": FINISHED_JOBS_S,
    "retention.events": 512,
    "retention.exited_attempts": 16,
    "raft.snapshot_entries": 256,
    "raft.snapshot_catchup_entries": 64,
    "raft.segment_bytes": 65_536,
    "trace.roll_bytes": 16_384,
    "security.audit_bytes_max": 131_072,
    "security.certificate_lifetime_s": 240,
    "log.rotate_bytes": 4096,
}
"""Limits that a few minutes of churn reach."""
HISTORY_LIMIT, HISTORY_BYTES = "history-bytes", 65_536
"""The namespace's share of past job versions, which outlive their jobs. The default takes longer than a run to fill."""
FAULTS: Final = (
    ("isolate", "leader", 4),
    ("kill", "n3", 5),
    ("delay", "a2", 8),
    ("kill", "a2", 3),
    ("isolate", "a1", 14),  # outlasts a lease, so the node is declared lost
    ("delay", "leader", 5),
    ("kill", "default/back-a1.0", 2),
)
"""(kind, target, seconds), in a cycle. A network fault on a node also affects its workloads."""
CALM_S: Final = 18.0
ROUND_INTERVAL_S: Final = 8.0
REQUEST_INTERVAL_S: Final = 0.25
SAMPLE_INTERVAL_S: Final = 5.0
SETTLE_S: Final = FINISHED_JOBS_S + 25.0
"""The wait before the last sample. A stopped job keeps its virtual IP until it is garbage collected."""


class Setting(Struct, frozen=True):
    """A setting in which the run differs from a default cluster."""

    key: str
    value: int | str
    default: int | str


class Result(Struct, frozen=True):
    """The outcome of a run, which passed if `problems` is empty."""

    duration_s: float
    settings: list[Setting]
    faults: dict[str, int]
    errors: dict[str, int]
    traffic: list[Flow]
    figures: list[Figure]
    problems: list[str]
    samples: dict[str, list[tuple[float, float]]]


def run_soak(directory: Path, duration_s: float, say: Callable[[str], None]) -> Result:
    """Run a cluster in the new `directory`, in a network with no route out of the machine. Needs root."""
    check_requirements()
    arguments = [f"--replicas={len(REPLICAS)}", f"--agents={len(AGENTS)}", "--node-namespaces", "--no-ui"]
    arguments += [f"--die-with={os.getpid()}", "--set=agent.gateway_addresses=198.19.0.0/16"]
    arguments += [f"--set={key}={value}" for key, value in SETTINGS.items()]
    with contextlib.closing(Namespace.create()) as namespace, namespace.entered():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True, timeout=20)  # noqa: S607
        info = start_detached(directory, arguments, say)
        try:
            return asyncio.run(Soak(info, duration_s, say).run())
        finally:
            stop_detached(directory)


class Soak:
    """One run against the cluster that `info`, the content of its ``dev.json``, describes."""

    def __init__(self, info: dict[str, Any], duration_s: float, say: Callable[[str], None]) -> None:
        self._info = info
        self._cluster = DevCluster(info)
        self._client = Client(directory=Path(info["dir"]))
        self._duration_s = duration_s
        self._say = say
        self._samples: defaultdict[Key, list[tuple[float, float]]] = defaultdict(list)
        self._faults: Counter[str] = Counter()
        self._started = time.monotonic()

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._started

    async def run(self) -> Result:
        """Apply the load and the faults, and judge the samples."""
        gateway = aiohttp.ClientSession(self._info["gateway_url"])
        async with self._client, gateway, open_backend(self._cluster) as backend:
            workloads = Workloads(self._client, gateway, self._elapsed_s)
            await self._client.namespaces.set("default", {HISTORY_LIMIT: str(HISTORY_BYTES)})
            await workloads.start(AGENTS)
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            sampler = Sampler(self._info, SURVIVORS)
            before = await asyncio.to_thread(sampler.measure)
            self._started = time.monotonic()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._inject_faults(backend))
                tasks.create_task(self._repeat(SAMPLE_INTERVAL_S, lambda _: self._sample(sampler)))
                tasks.create_task(self._repeat(ROUND_INTERVAL_S, workloads.run_round))
                tasks.create_task(self._repeat(REQUEST_INTERVAL_S, lambda _: workloads.request()))
            await asyncio.sleep(SETTLE_S)
            after = await asyncio.to_thread(sampler.measure)
            status, states = await self._client.cluster.status(), await self._cluster.states()
        self._samples[LATENCY, "submit to running"] = workloads.latencies
        figures = judge(self._samples, self._duration_s, before, after)
        traffic = judge_traffic(workloads.successes, workloads.attempts, self._duration_s)
        problems = [f"{row.metric} of {row.subject}: {row.verdict}" for row in figures if row.verdict != "ok"]
        problems += [f"{flow.kind}: {flow.verdict}" for flow in traffic if flow.verdict != "ok"]
        problems += [f"{name} is {state}" for name, state in states.items() if state != "running"]
        problems += [f"{name} exited" for name in sampler.exited()]
        if not status.available:
            problems.append(status.summary)
        settings = [Setting(key, value, all_keys()[key].default) for key, value in SETTINGS.items()]
        settings.append(Setting(HISTORY_LIMIT, HISTORY_BYTES, LIMITS[HISTORY_LIMIT].share))
        return Result(
            duration_s=self._duration_s,
            settings=settings,
            faults=dict(self._faults),
            errors=dict(workloads.errors),
            traffic=traffic,
            figures=figures,
            problems=problems,
            samples={" of ".join(key): series for key, series in self._samples.items()},
        )

    async def _repeat(self, interval_s: float, action: Callable[[int], Coroutine[Any, Any, None]]) -> None:
        """Start an action at a fixed rate until the run ends, so that a slow cluster does not get less load."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(int(self._duration_s / interval_s)):
                await asyncio.sleep(number * interval_s - self._elapsed_s())
                tasks.create_task(action(number))

    async def _sample(self, sampler: Sampler) -> None:
        now_s = self._elapsed_s()
        for key, value in (await asyncio.to_thread(sampler.measure)).items():
            self._samples[key].append((round(now_s, 1), round(value, 3)))

    async def _inject_faults(self, backend: LiveBackend) -> None:
        for number, (kind, target, seconds) in enumerate(itertools.cycle(FAULTS)):
            if self._elapsed_s() + CALM_S + seconds > self._duration_s:
                return
            await asyncio.sleep(CALM_S)
            name = ((await self._client.cluster.status()).leader or REPLICAS[0]) if target == "leader" else target
            self._say(f"{self._elapsed_s():.0f} s: {kind} {name} for {seconds} s")
            async with contextlib.AsyncExitStack() as heal:
                await _inject(backend, f"f{number}", kind, name, heal)
                await asyncio.sleep(seconds)
            self._faults[f"{kind} {target}"] += 1


async def _inject(backend: LiveBackend, fault: str, kind: str, name: str, heal: contextlib.AsyncExitStack) -> None:
    """Inject a fault that lasts until `heal` is closed."""
    assert backend.workloads is not None, "the agents run as root"
    if kind != "kill":
        effect = LinkEffect(cut=True) if kind == "isolate" else LinkEffect(latency_ms=50, jitter_ms=20)
        pairs = (await backend.links.matrix()).existing(both_ways([name], (*REPLICAS, *AGENTS)))
        await backend.links.impair(fault, pairs, effect)
        heal.push_async_callback(backend.links.heal, fault)
        if name in AGENTS:
            await backend.workloads.impair(fault, both_ways([name], AGENTS), effect)
            heal.push_async_callback(backend.workloads.heal, fault)
    elif name in (*REPLICAS, *AGENTS):
        await backend.nodes.set_effect(name, NodeEffect(killed=True))
        heal.push_async_callback(backend.nodes.set_effect, name, NodeEffect())
    else:
        await backend.workloads.hold(fault, [name], NodeEffect(killed=True))
        heal.push_async_callback(backend.workloads.heal, fault)
