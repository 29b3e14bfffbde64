"""Run a development cluster under job churn and faults, and sample its resource use and latency."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
import struct
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from agents.sandboxer_client import dial
from benchmarks.soak.verdict import DESCRIPTORS, DISK, LATENCY, RSS, judge
from chaos.backends.live import open_backend
from chaos.backends.netns.namespaces import Namespace, check_requirements
from chaos.backends.protocols import LiveBackend
from chaos.faults.links import LinkFault, both_ways
from skerry.base.errors import SkerryError
from skerry.client import Client
from skerry.lab.dev.control import DevCluster
from skerry.lab.dev.detached import start_detached, stop_detached

REPLICAS, AGENTS = ("n1", "n2", "n3"), ("a1", "a2")
SURVIVORS: Final = ("n1", "n2", "a1")
"""Never killed, so that their leaks accumulate. Neither are the sandboxers."""
SETTINGS: Final = (
    "retention.finished_jobs_s=20", "retention.events=512", "retention.exited_attempts=16",
    "raft.snapshot_entries=256", "raft.snapshot_catchup_entries=64", "raft.segment_bytes=64KiB",
    "trace.roll_bytes=16KiB", "security.audit_bytes_max=128KiB", "security.certificate_lifetime_s=240",
    "log.level=warning",
)  # fmt: skip
"""Limits that a few minutes of churn reach."""
FAULTS: Final = (
    ("isolate", "leader", 4), ("kill", "n3", 5), ("delay", "leader", 5), ("kill", "a2", 3), ("isolate", "a1", 14),
)  # fmt: skip
"""(kind, target, seconds), in a cycle. The last outlasts a lease, so the node is declared lost."""
CALM_S: Final = 18.0
JOB_INTERVAL_S: Final = 2.0
JOB_TIMEOUT_S: Final = 60.0
JOBS_FAILED_MAX: Final = 0.2
"""The fraction of jobs that may see an error. Faults interrupt some, such as an exec on a killed agent."""
SAMPLE_INTERVAL_S: Final = 5.0
POLL_S: Final = 0.05
MIB: Final = 1 << 20
SERVER: Final = (
    "import socket, sys; server = socket.create_server(('', int(sys.argv[1]))); print('hello', flush=True)\n"
    "while True: server.accept()[0].close()"
)


def run_soak(directory: Path, duration_s: float, say: Callable[[str], None]) -> dict[str, Any]:
    """Run a cluster in the new `directory`. As root, it gets a network with no route out of the machine.

    Returns:
        ``{duration_s, jobs, errors, faults, figures, problems}``. The run passed if `problems` is empty.
    """
    arguments = [f"--replicas={len(REPLICAS)}", f"--agents={len(AGENTS)}", "--no-ui", f"--die-with={os.getpid()}"]
    arguments += [f"--set={setting}" for setting in SETTINGS]
    with contextlib.ExitStack() as stack:
        if os.geteuid() == 0:
            stack.enter_context(_isolated_network())
            arguments.append("--node-namespaces")
        info = start_detached(directory, arguments, say)
        stack.callback(stop_detached, directory)
        return asyncio.run(Soak(info, duration_s, say).run())


@contextlib.contextmanager
def _isolated_network() -> Iterator[None]:
    check_requirements()
    with contextlib.closing(Namespace.create()) as namespace, namespace.entered():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True, timeout=20)  # noqa: S607
        yield


class Soak:
    """One run against the cluster that `info`, the content of its ``dev.json``, describes."""

    def __init__(self, info: dict[str, Any], duration_s: float, say: Callable[[str], None]) -> None:
        self._directory = Path(info["dir"])
        self._cluster = DevCluster(info)
        self._client = Client(directory=self._directory)
        self._duration_s = duration_s
        self._say = say
        self._pids = {name: info["pids"][name] for name in SURVIVORS}
        self._pids |= {f"{name} sandboxer": _sandboxer_pid(self._directory / name) for name in AGENTS}
        self._samples: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
        self._errors: Counter[str] = Counter()
        self._jobs = 0
        self._faults = 0
        self._started = time.monotonic()

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._started

    async def run(self) -> dict[str, Any]:
        """Apply the load and the faults, and judge the samples."""
        async with self._client, open_backend(self._cluster) as backend:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._sample())
                tasks.create_task(self._inject_faults(backend))
                while self._elapsed_s() < self._duration_s:
                    tasks.create_task(self._churn(self._jobs))
                    self._jobs += 1
                    await asyncio.sleep(JOB_INTERVAL_S)
            status, states = await self._client.cluster.status(), await self._cluster.states()
        figures = judge(self._samples, self._duration_s)
        problems = [f"{each.metric} of {each.subject}: {each.verdict}" for each in figures if each.verdict != "ok"]
        problems += [f"{name} is {state}" for name, state in states.items() if state != "running"]
        problems += [f"{name} exited" for name, pid in self._pids.items() if not _is_alive(pid)]
        if not status.available:
            problems.append(status.summary)
        if self._errors.total() > JOBS_FAILED_MAX * self._jobs:
            problems.append(f"{self._errors.total()} of {self._jobs} jobs saw an error")
        return {
            "duration_s": self._duration_s, "jobs": self._jobs, "errors": dict(self._errors), "faults": self._faults,
            "figures": msgspec.to_builtins(figures), "problems": problems,
        }  # fmt: skip

    async def _churn(self, number: int) -> None:
        """Take one job through its life. Every name is new, so that tables keyed by name would grow."""
        name = f"soak-{number}"
        try:
            async with asyncio.timeout(JOB_TIMEOUT_S):
                await (self._run_batch(name) if number % 2 else self._run_service(name, 10_000 + number % 5_000))
        except (SkerryError, TimeoutError) as error:
            self._errors[getattr(error, "code", "timeout")] += 1
        with contextlib.suppress(SkerryError):  # the job or the secret may never have been created
            await self._client.jobs.stop(name)
            if not number % 2:
                await self._client.secrets.remove("default", name, force=True)

    async def _run_batch(self, name: str) -> None:
        job = {"kind": "batch", "replicas": 2, "command": ["/bin/sh", "-c", "seq 500 | tee /data/out; sleep 1"]}
        await self._start(name, job)
        while (await self._client.jobs.get(name)).counts.complete < 2:  # noqa: ASYNC110
            await asyncio.sleep(1)
        await self._client.allocations.logs(name)

    async def _run_service(self, name: str, port: int) -> None:
        await self._client.secrets.put("default", name, {"password": name.encode()})
        job = {
            "command": [sys.executable, "-IS", "-c", SERVER, str(port)],
            "ports": [{"containerPort": port}],
            "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1},
            "livenessProbe": {"exec": {"command": ["/bin/true"]}, "periodSeconds": 3},
            "terminationGracePeriodSeconds": 1,
            "env": {"PASSWORD": {"secretKeyRef": {"name": name, "key": "password"}}},
            "volumes": [{"name": "secret", "secret": {"secretName": name}}],
            "volumeMounts": [{"name": "secret", "mountPath": "/run/secret"}],
        }
        await self._start(name, job)
        while not (await self._client.jobs.get(name)).counts.ready:  # noqa: ASYNC110
            await asyncio.sleep(1)
        await self._client.allocations.logs(name)
        async with self._client.allocations.exec(name, ["/bin/cat", "/run/secret/password"]) as session:
            if b"".join([stdout async for stdout, _ in session.output()]) != name.encode():
                self._errors["wrong-output"] += 1
        await asyncio.sleep(3)

    async def _start(self, name: str, job: dict[str, Any]) -> None:
        """Submit a job with an ``emptyDir``, and record the time until an allocation runs."""
        job = job | {
            "name": name,
            "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}},
            "volumes": [*job.get("volumes", ()), {"name": "data", "emptyDir": {}}],
            "volumeMounts": [*job.get("volumeMounts", ()), {"name": "data", "mountPath": "/data"}],
        }
        submitted_s = self._elapsed_s()
        await self._client.jobs.submit(job)
        while True:
            counts = (await self._client.jobs.get(name)).counts
            if counts.running or counts.complete:
                break
            await asyncio.sleep(max(POLL_S, (self._elapsed_s() - submitted_s) / 10))
        self._samples[LATENCY, "submit to running"].append((submitted_s, 1000 * (self._elapsed_s() - submitted_s)))

    async def _inject_faults(self, backend: LiveBackend) -> None:
        for kind, target, seconds in itertools.cycle(FAULTS):
            if self._elapsed_s() + CALM_S + seconds > self._duration_s:
                return
            await asyncio.sleep(CALM_S)
            name = ((await self._client.cluster.status()).leader or REPLICAS[0]) if target == "leader" else target
            self._faults += 1
            self._say(f"{self._elapsed_s():.0f} s: {self._jobs} jobs; {kind} {name} for {seconds} s")
            if kind == "kill":
                await backend.processes.kill(name)
                await asyncio.sleep(seconds)
                await backend.processes.start(name)
            else:
                others = [other for other in (*REPLICAS, *AGENTS) if other != name]
                pairs = (await backend.links.matrix()).existing(both_ways([name], others))
                effect = LinkFault(cut=True) if kind == "isolate" else LinkFault(latency_ms=50, jitter_ms=20)
                await backend.links.impair(f"f{self._faults}", pairs, effect)
                await asyncio.sleep(seconds)
                await backend.links.heal(f"f{self._faults}")

    async def _sample(self) -> None:
        while (now_s := self._elapsed_s()) < self._duration_s:
            for key, value in (await asyncio.to_thread(self._measure)).items():
                self._samples[key].append((now_s, value))
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    def _measure(self) -> dict[tuple[str, str], float]:
        values = {
            (DISK, f"{n}/"): _disk_bytes(self._directory / n) / MIB for n in (*REPLICAS, *AGENTS, "trace", "logs")
        }
        for name, pid in self._pids.items():
            with contextlib.suppress(OSError):  # `run` reports a process that has exited
                pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
                values[RSS, name] = pages * os.sysconf("SC_PAGE_SIZE") / MIB
                values[DESCRIPTORS, name] = len(os.listdir(f"/proc/{pid}/fd"))
        return values


def _is_alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def _sandboxer_pid(directory: Path) -> int:
    with dial(directory) as connection:
        return int(struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])


def _disk_bytes(directory: Path) -> int:
    """Return the space that a directory tree occupies, ignoring files that vanish meanwhile."""
    total = 0
    for parent, directories, files in os.walk(directory):
        for name in (*directories, *files):
            with contextlib.suppress(OSError):
                total += 512 * os.lstat(os.path.join(parent, name)).st_blocks
    return total
