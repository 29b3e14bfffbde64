"""Run a three-member etcd cluster from Debian's packages, and load it through etcd's Go client."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
from pathlib import Path
from time import perf_counter
from typing import Any

import msgspec

from benchmarks.raft.cluster import FAILOVER_TIMEOUT_S, NAMES, SETTLE_S, LeaderFault, deadline, free_addresses
from benchmarks.raft.peers.relays import Relays
from cluster.net.tcp import AiohttpNetwork

PACKAGES = {
    "etcd-server": "/usr/bin/etcd",
    "golang-go": "/usr/bin/go",
    "golang-etcd-server-dev": "/usr/share/gocode/src/go.etcd.io/etcd/clientv3/client.go",
}
"""Required Debian packages, each with a file that shows it is installed."""


def missing() -> list[str]:
    """Packages that are not installed."""
    return [name for name, file in PACKAGES.items() if not Path(file).exists()]


async def version() -> str:
    """``3.4.23``."""
    process = await asyncio.create_subprocess_exec("etcd", "--version", stdout=asyncio.subprocess.PIPE)
    return (await process.communicate())[0].decode().split()[2]


async def build_load(directory: Path) -> Path:
    """Compile the load generator. Raises RuntimeError with the compiler's output."""
    program = directory / "etcd_load"
    source = Path(__file__).with_name("etcd_load.go")
    process = await asyncio.create_subprocess_exec(
        "go", "build", "-o", str(program), str(source),
        env={**os.environ, "GO111MODULE": "off", "GOPATH": "/usr/share/gocode"},
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    output = (await process.communicate())[0]
    if process.returncode:
        raise RuntimeError(f"the etcd client does not compile: {output.decode(errors='replace')}")
    return program


class Etcd:
    """Three etcd members. Use as an async context manager.

    Args:
        directory: Parent of the data directories.
        program: The load generator from `build_load`.
        timing: Heartbeat interval and election timeout in milliseconds, or None for etcd's defaults.
        relayed: Connect the members through relays, so that one can be partitioned.
    """

    def __init__(
        self, directory: Path, program: Path, *, timing: tuple[int, int] | None = None, relayed: bool = False
    ) -> None:
        addresses = free_addresses(2 * len(NAMES))
        self._directory = directory
        self._program = program
        self._timing = timing
        self._clients = dict(zip(NAMES, addresses, strict=False))
        self._peers = dict(zip(NAMES, addresses[len(NAMES) :], strict=True))
        self._advertised = dict(self._peers)
        self._relays = Relays(_caller) if relayed else None
        self._members: dict[str, asyncio.subprocess.Process] = {}
        self._ids: dict[str, str] = {}

    async def __aenter__(self) -> Etcd:
        if self._relays is not None:
            self._advertised = {name: await self._relays.open(name, address) for name, address in self._peers.items()}
        for name in NAMES:
            await self._start(name)
        return self

    async def __aexit__(self, *_: object) -> None:
        for member in self._members.values():
            if member.returncode is None:
                member.kill()
            await member.wait()
        if self._relays is not None:
            await self._relays.close()
        await asyncio.to_thread(shutil.rmtree, self._directory)

    @property
    def pids(self) -> list[int]:
        """The process IDs of all members."""
        return [member.pid for member in self._members.values()]

    def address(self, name: str) -> str:
        """Where clients reach a member."""
        return self._clients[name]

    async def leader(self) -> str:
        """Wait until all members follow one leader, and return its name.

        A member that has exited is restarted: another connection may have taken its port for a moment.
        """
        async with (
            deadline("one leader whom all members of etcd follow"),
            AiohttpNetwork().client(reuse=False) as client,
        ):
            while True:
                found: set[str] = set()
                for name, address in self._clients.items():
                    if self._members[name].returncode is not None:
                        await self._start(name)
                    try:
                        answer = await client.call(address, "POST", "/v3/maintenance/status", headers={}, body=b"{}")
                    except ConnectionError:
                        found.add("")
                        continue
                    if answer.status != 200:  # a restarting member listens before its gateway is registered
                        found.add("")
                        continue
                    status: dict[str, Any] = msgspec.json.decode(answer.body)
                    self._ids[f"{int(status['header']['member_id']):x}"] = name
                    found.add(f"{int(status.get('leader', 0)):x}")
                if len(found) == 1 and (leader := self._ids.get(found.pop())) is not None:
                    return leader
                await asyncio.sleep(0.1)

    async def load(self, what: str, outstanding: int, seconds: float, warm_s: float) -> dict[str, float]:
        """``put`` or ``get`` at the leader, by the Go client."""
        arguments = [what, self.address(await self.leader()), str(outstanding), str(seconds), str(warm_s)]
        process = await asyncio.create_subprocess_exec(self._program, *arguments, stdout=asyncio.subprocess.PIPE)
        answer = (await process.communicate())[0]
        if process.returncode:
            raise RuntimeError("the load on etcd failed; it said why above")
        figures: dict[str, float] = json.loads(answer)
        return figures

    async def failover_ms(self, fault: LeaderFault) -> float:
        """Take down the leader, return the time until another member acknowledges a write, and restore the cluster."""
        leader = await self.leader()
        survivors = ",".join(address for name, address in self._clients.items() if name != leader)
        probe = await asyncio.create_subprocess_exec(
            self._program, "probe", survivors,
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        assert probe.stdin is not None, "its input is a pipe"
        assert probe.stdout is not None, "its output is a pipe"
        try:
            probe.stdin.write(b"warm\n")  # connections are open, as those of clients in use
            await probe.stdout.readline()
            await asyncio.sleep(SETTLE_S)
            injected = perf_counter()
            self._inject(leader, fault)
            probe.stdin.write(b"strike\n")
            async with asyncio.timeout(FAILOVER_TIMEOUT_S):
                await probe.stdout.readline()
            taken_ms = (perf_counter() - injected) * 1e3
        finally:
            probe.kill()
            await probe.wait()
        if self._relays is not None:
            self._relays.heal()
        else:
            await self._members[leader].wait()
            await self._start(leader)
        return taken_ms

    def _inject(self, name: str, fault: LeaderFault) -> None:
        if fault is LeaderFault.CUT:
            assert self._relays is not None, "only members with relays between them can be cut off"
            self._relays.cut(name, *(member_id for member_id, member in self._ids.items() if member == name))
        else:
            self._members[name].send_signal(signal.SIGKILL if fault is LeaderFault.KILL else signal.SIGTERM)

    async def _start(self, name: str) -> None:
        timing = self._timing and [
            "--heartbeat-interval",
            str(self._timing[0]),
            "--election-timeout",
            str(self._timing[1]),
        ]
        self._directory.mkdir(parents=True, exist_ok=True)
        with open(self._directory / f"{name}.log", "ab") as log:  # noqa: ASYNC230  opened once, written by the child
            self._members[name] = await asyncio.create_subprocess_exec(
                "etcd", "--name", name, "--data-dir", str(self._directory / name),
                "--listen-client-urls", f"http://{self._clients[name]}",
                "--advertise-client-urls", f"http://{self._clients[name]}",
                "--listen-peer-urls", f"http://{self._peers[name]}",
                "--initial-advertise-peer-urls", f"http://{self._advertised[name]}",
                "--initial-cluster", ",".join(f"{peer}=http://{at}" for peer, at in self._advertised.items()),
                "--quota-backend-bytes", str(8 << 30), "--logger", "zap", "--log-level", "error", *(timing or []),
                stdout=log, stderr=log,
            )  # fmt: skip


def _caller(head: bytes) -> str:
    """The member id that etcd's peers send along with each request."""
    _, found, rest = head.lower().partition(b"\r\nx-server-from: ")
    return rest.partition(b"\r\n")[0].decode("ascii", "replace") if found else ""
