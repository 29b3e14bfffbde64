"""Generate the cluster and the job loads of the placement benchmark from a fixed seed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from msgspec.structs import replace

from scheduler.jobspec.resolve import load_job
from scheduler.model import commands
from scheduler.model.types import Capacity, Gpus, ResolvedJob, Taint, TaintEffect

Load = Iterable[Sequence[ResolvedJob]]
"""Waves of jobs. A wave is submitted once the previous one is fully placed."""

NOW_MS: Final = 1_000_000
SEED: Final = 7
ZONES, RACKS = 50, 400
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_GIB: Final = 1 << 30
LICENCES: Final = "example.com/licence"
"""An extended resource that every node offers and every job requests."""


def cluster(nodes: int, gpus: int = 0) -> Iterator[commands.Command]:
    """Register nodes of three sizes with `gpus` GPUs each. 90 % have SSDs and 2 % are tainted."""
    rng = np.random.default_rng(SEED)
    for number, size in enumerate(rng.choice([64, 96, 128], nodes).tolist()):
        labels = {"zone": f"z{number % ZONES}", "rack": f"r{number % RACKS}"}
        if number % 10:
            labels["disk"] = "ssd"
        capacity = Capacity(size * 1000, size * 4 * _GIB, 32_768, size * 16 * _GIB, {LICENCES: size * 8})
        yield commands.RegisterNode(
            f"node-{number}", "i1", "b1", capacity, "full", "", "10.0.0.1", NOW_MS, labels=labels, gpus=Gpus(gpus)
        )
    for number in range(0, nodes, 50):
        taint = Taint("reserved", "", TaintEffect.NO_SCHEDULE)
        yield commands.SetNodeTaints(f"node-{number}", (taint,), (), NOW_MS)


def mixed(allocations: int, classes: int, waves: int) -> Load:
    """Services that grow: each wave adds allocations whose classes are drawn by Zipf's law."""
    rng = np.random.default_rng(SEED)
    jobs = [_distinct(number, rng) for number in range(classes)]
    shares = 1 / np.arange(1, classes + 1)
    for number in range(waves):
        size = allocations * (number + 1) // waves - allocations * number // waves
        more = rng.multinomial(size, shares / shares.sum()).tolist()
        jobs = [replace(job, replicas=job.replicas + count) for job, count in zip(jobs, more, strict=True)]
        yield [job for job, count in zip(jobs, more, strict=True) if count]


def one_class(allocations: int) -> Load:
    """One large job."""
    yield [_job("large", allocations, cpu="500m")]


def ruled(kind: str, allocations: int, nodes: int) -> Load:
    """200 services with a rule about other workloads: ``spread``, ``affinity`` or ``anti_affinity``."""
    services = min(200, allocations)
    rules = {"spread": _evenly, "affinity": _near, "anti_affinity": _apart}[kind]
    per_service = min(allocations // services, ZONES - 1, RACKS, nodes)  # all nodes of one zone are tainted
    yield [_job(f"anchor-{number}", 1, labels={"app": f"a{number}"}) for number in range(services)]
    yield [
        _job(f"service-{number}", per_service, labels={"app": f"s{number}"}, **rules(number))
        for number in range(services)
    ]


def on_gpus(allocations: int) -> Load:
    """50 services with a part of a GPU, or one, two or four."""
    sizes = ("0.25", "0.5", "0.7", "1", "2", "4")
    yield [
        _job(f"gpu-{number}", allocations // 50, cpu=f"{1 + number % 4}", gpu=sizes[number % len(sizes)])
        for number in range(50)
    ]


def gangs(number: int) -> Load:
    """Jobs of three that are placed together or not at all."""
    yield [_job(f"gang-{gang}", 3, cpu="500m", gang=True) for gang in range(number)]


def crowded(nodes: int, allocations: int) -> Load:
    """Jobs of ten priorities fill the cluster, then a more important one comes."""
    sizes = [
        command.capacity.cpu_millicores for command in cluster(nodes) if isinstance(command, commands.RegisterNode)
    ]
    per_priority = int(sum(sizes) * 0.95) // 8000 // 10
    for priority in range(10):
        yield [_job(f"low-{priority}", per_priority, cpu="8", priority=priority, tolerations=[{"operator": "Exists"}])]
    yield [_job("important", allocations, cpu="15", priority=100)]


def _distinct(number: int, rng: np.random.Generator) -> ResolvedJob:
    """Build a job with a unique resource request: random CPU and memory, plus a small offset."""
    cpu = int(rng.choice([250, 500, 1000, 1500])) + number % 100
    memory = int(rng.choice([512, 1024, 2048, 4096])) + number // 100
    fields: dict[str, Any] = {"nodeSelector": {"disk": "ssd"}} if number % 4 == 0 else {}
    return _job(f"class-{number}", 0, cpu=f"{cpu}m", memory=f"{memory}Mi", **fields)


def _evenly(number: int) -> dict[str, Any]:
    alike = {"matchLabels": {"app": f"s{number}"}}
    return {"topologySpreadConstraints": [{"topologyKey": "zone", "maxSkew": 1, "labelSelector": alike}]}


def _near(number: int) -> dict[str, Any]:
    term = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": f"a{number}"}}}
    return {"affinity": {"podAffinity": {_REQUIRED: [term]}}}


def _apart(number: int) -> dict[str, Any]:
    term = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": f"s{number}"}}}
    return {"affinity": {"podAntiAffinity": {_REQUIRED: [term]}}}


def _job(
    name: str, replicas: int, *, cpu: str = "100m", memory: str = "64Mi", gpu: str = "", **fields: Any
) -> ResolvedJob:
    requests = {"cpu": cpu, "memory": memory, "ephemeral-storage": "1Gi", LICENCES: 1} | ({"gpu": gpu} if gpu else {})
    written = {"name": name, "command": ["/bin/true"], "replicas": replicas, "resources": {"requests": requests}}
    return load_job(msgspec.json.encode({**written, **fields}), format="json")
