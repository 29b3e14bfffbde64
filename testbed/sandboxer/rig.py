"""Start a real sandboxer, run workloads in it, and check that it leaves nothing behind."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import signal
import sys
import time
from collections.abc import AsyncIterator
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

from agents.prestart.hooks import Launch
from agents.sandboxer.cgroups import detect
from agents.sandboxer.linux import uids
from agents.sandboxer.messages import Mount, WorkloadEvent, WorkloadRecord
from agents.sandboxer.spec import TESTING
from agents.sandboxer_client import SandboxClient, SandboxerGone, SandboxerOptions
from cluster.runtime import linux_fds
from scheduler.model.agent_protocol import NO_CAPACITY, Assignment
from scheduler.model.containers.task import Task
from scheduler.model.types import Capacity, Limits, Workload
from testbed.network_range import own_range
from testbed.polling import eventually
from testbed.sandboxer.guest_kernel import guest_kernel

DEADLINE_S = 30.0
BOOT_DEADLINE_S = 200.0
CLUSTER = f"rig{os.environ.get('PYTEST_XDIST_WORKER', '')}"
"""Workers have network namespaces of their own, but share /run, where a cluster records its tunnel's firewall rules."""
PROJECT = str(Path(__file__).resolve().parents[2])
VISIBLE = [Mount(path, path, read_only=True, optional=True) for path in (PROJECT, sys.prefix)]
"""The host paths that every workload of a rig can see. The `shared` fixture adds its directory."""


def assignment(
    allocation: str,
    *command: str,
    epoch: int = 1,
    attempt: int = 1,
    cpu: int = 0,
    memory: int = 64 << 20,
    pids: int = 32,
    grace_s: int = 5,
    on_disconnect: str = "keep",
    env: dict[str, str] | None = None,
    network: str = "",
    active_deadline_s: int = 0,
    working_dir: str | None = None,
    booked: Capacity = NO_CAPACITY,
) -> Assignment:
    namespace, _, name = allocation.partition("/")
    limits = Limits(cpu, memory, pids)
    task = Task(
        command=command,
        env=env or {},
        termination_grace_period_seconds=grace_s,
        active_deadline_seconds=active_deadline_s or None,
        working_dir=working_dir,
    )
    workload = Workload(
        name.split(".")[0],
        namespace,
        "service",
        task,
        limits,
        (),
        on_disconnect,
        network,
    )
    return Assignment(allocation, epoch, attempt, workload, requests=booked)


def cgroup_mounts() -> list[str]:
    mounts = detect.read_mounts()
    return sorted({*mounts.v1.values(), *([mounts.v2] if mounts.v2 else [])})


def trees(node: str) -> list[str]:
    """The node's cgroup directories that exist."""
    name = detect.tree_name(None, CLUSTER, node)
    return [path for mount in cgroup_mounts() if os.path.isdir(path := os.path.join(mount, name))]


def claims(directory: Path) -> list[Path]:
    """The claim on the UID range of a data directory, if it exists."""
    base = uids.stored_base(str(directory), range(uids.UID_MAX))
    return [path for path in [Path(uids.CLAIMS_DIRECTORY, str(base // uids.BLOCK_SIZE))] if path.exists()]


def alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):  # the latter if it exits between open and read
        return False
    return state not in (b"Z", b"X")


_ADDRESSES = itertools.cycle(IPv4Network(own_range("rig")).hosts())


def on_bridge(launch: Launch) -> Launch:
    """Give a workload that asks for the bridge network an address, as the agent does. It has no firewall rules."""
    if launch.assignment.workload.network == "bridge" and "address" not in launch.spec:
        launch.spec |= {"gateway": str(next(_ADDRESSES)), "address": str(next(_ADDRESSES))}
    return launch


class ImageClient(SandboxClient):
    """Starts workloads with the oci driver, in an image that borrows the node's /usr, so that its commands work."""

    rootfs: Path

    async def start(self, assignment: Assignment, *, launch: Launch | None = None, **more: int) -> WorkloadRecord:
        if not self.rootfs.exists():
            self.rootfs.mkdir()
            for name in ("bin", "sbin", "lib", "lib64"):
                (self.rootfs / name).symlink_to(f"usr/{name}")
        launch = on_bridge(launch or Launch.of(assignment))
        if "rootfs" not in launch.spec:
            shared = set(re.findall(r"/tmp/skerry-shared-\w+", " ".join(launch.argv)))
            launch.mounts += [Mount("/usr", "/usr", read_only=True), *(Mount(path, path) for path in shared)]
        launch.spec = {"driver": "oci", "rootfs": str(self.rootfs), **launch.spec}
        return await super().start(assignment, launch=launch, **more)


class RigClient(SandboxClient):
    """A client that mounts `VISIBLE` into workloads without an image, as the agent does with its system paths."""

    async def start(self, assignment: Assignment, *, launch: Launch | None = None, **options: Any) -> WorkloadRecord:
        launch = on_bridge(launch or Launch.of(assignment))
        if "rootfs" not in launch.spec and launch.driver == "process":
            launch.mounts += [mount for mount in VISIBLE if mount not in launch.mounts]
        return await super().start(assignment, launch=launch, **options)


class Rig:
    """One node's sandboxer and its client."""

    def __init__(
        self, directory: Path, node: str, cgroups: str = "auto", numbers: str = "", driver: str = "process"
    ) -> None:
        self.driver = driver
        self.directory = directory
        self.node = node
        self.options = SandboxerOptions(
            node=node,
            cluster=CLUSTER,
            cgroups=cgroups,
            users=numbers,
            drivers=() if driver == "process" else (driver,),
            driver_settings={"microvm_kernel": guest_kernel(), "microvm_accelerator": "tcg"}
            if driver == "microvm"
            else {},
            trace_dir=str(directory / "trace"),
            output_bytes_max=1 << 20,
        )
        self.client: SandboxClient
        self._events: AsyncIterator[WorkloadEvent]

    async def connect(self) -> SandboxClient:
        kind = ImageClient if self.driver == "oci" else RigClient
        self.client = await kind.connect(self.directory, start_if_absent=True, options=self.options)
        while self.client.hello.drivers.get(self.driver) == TESTING:  # the sandboxer disconnects when it has a result
            with contextlib.suppress(SandboxerGone):
                await anext(self.client.events())
            await self.client.close()
            self.client = await kind.connect(self.directory, start_if_absent=False)
        if isinstance(self.client, ImageClient):
            self.client.rootfs = self.directory / "image"
        self._events = self.client.events()
        return self.client

    async def renew(self, lease_s: float, registration: int = 0) -> int:
        """Renew the lease for `lease_s` from now, and return its deadline."""
        deadline_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + int(lease_s * 1e9)
        await self.client.renew(deadline_ns, registration)
        return deadline_ns

    async def event(self, kind: str, allocation: str, epoch: int | None = None) -> WorkloadRecord:
        """Wait for the next event of this kind for this allocation."""
        async with asyncio.timeout(BOOT_DEADLINE_S if self.driver == "microvm" else DEADLINE_S):
            async for event in self._events:
                record = event.record
                if (event.kind, record.allocation) == (kind, allocation) and epoch in (None, record.epoch):
                    return record
        raise AssertionError("the event stream ended")

    async def record(self, allocation: str, epoch: int = 1) -> WorkloadRecord | None:
        for record in await self.client.list():
            if (record.allocation, record.epoch) == (allocation, epoch):
                return record
        return None

    async def exited(self, allocation: str, epoch: int = 1) -> WorkloadRecord:
        """Return the attempt's record once it has exited, even if its exit event was already consumed."""
        record = await self.record(allocation, epoch)
        if record is not None and record.state == "exited":
            return record
        return await self.event("exited", allocation, epoch)

    async def kill_sandboxer(self) -> None:
        """Kill the sandboxer with SIGKILL, and wait until both it and its journal process are gone."""
        pid = self.client.hello.pid
        journal = [child for child in children(pid) if command_name(child) == "skerry-journal"]
        pidfd = linux_fds.pidfd_open(pid)
        linux_fds.pidfd_send_signal(pidfd, signal.SIGKILL)
        os.close(pidfd)
        await self.client.close()
        await eventually(lambda: not any(alive(process) for process in (pid, *journal)), "the sandboxer died")

    async def end(self) -> None:
        """Stop everything and check that nothing is left, also after a failure."""
        with contextlib.suppress(AttributeError):
            await self.client.close()
        client = await SandboxClient.connect(self.directory, start_if_absent=True, options=self.options)
        pid = client.hello.pid
        for record in await client.list():
            if record.state != "exited":
                await client.stop(record.allocation, record.epoch, 0)
        await client.shutdown(stop_workloads=True)
        await client.close()
        await eventually(lambda: not alive(pid), "the sandboxer ended")
        assert trees(self.node) == []
        assert claims(self.directory) == []


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def command_name(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""
