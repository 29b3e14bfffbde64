"""Start and control the three replica processes of the Raft benchmark."""

from __future__ import annotations

import asyncio
import json
import secrets
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import StrEnum
from itertools import count
from pathlib import Path
from typing import Any

from benchmarks.raft.peers.relays import Relays
from cluster.errors import SkerryError
from cluster.runtime.clock import SystemClock

NAMES = ("n1", "n2", "n3")
ELECTION_TIMEOUT_MS = 150
SETTLE_S = 0.5
TIMEOUT_S = 30.0
FAILOVER_TIMEOUT_S = 15.0


class LoadFailed(SkerryError):
    """A load did not run to completion, most likely because the leader changed."""

    code = "load-failed"
    retryable = True

    def __init__(self, message: str) -> None:
        super().__init__(message, hint="measure again, on a machine that has nothing else to do")


@asynccontextmanager
async def deadline(awaited: str) -> AsyncIterator[None]:
    """Limit a block to `TIMEOUT_S`, and raise LoadFailed naming `awaited` if it takes longer."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    except TimeoutError:
        raise LoadFailed(f"{awaited}: not within {TIMEOUT_S:g} s") from None


class Process:
    """One replica process, controlled by JSON commands on its standard input."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self._ids = count(1)
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._reading = asyncio.ensure_future(self._read())

    @classmethod
    async def start(cls, config: dict[str, Any]) -> Process:
        """Start a replica. Its log file is written next to its data directory."""
        with open(f"{config['dir']}.log", "ab") as log:  # noqa: ASYNC230  opened once, written by the child
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "benchmarks.raft.replica",
                json.dumps(config),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
            )
        return cls(process)

    def send(self, do: str, **arguments: Any) -> tuple[int, asyncio.Future[dict[str, Any]]]:
        """Send a command and return its ID and a future for the response."""
        number = next(self._ids)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        self._write({"id": number, "do": do, **arguments})
        return number, self._waiting[number]

    async def call(self, do: str, **arguments: Any) -> dict[str, Any]:
        """Send a command and return the response. Raises ConnectionError if the process exits first."""
        return await self.send(do, **arguments)[1]

    def cancel(self, number: int) -> None:
        """Cancel a command. It gets no response."""
        self._write({"do": "cancel", "target": number})
        self._waiting.pop(number).cancel()

    async def stop(self) -> None:
        """Stop the process, gracefully if possible."""
        assert self.process.stdin is not None, "its input is a pipe"
        self.process.stdin.close()
        try:
            await asyncio.wait_for(self.process.wait(), 10)
        except TimeoutError:
            self.process.kill()
            await self.process.wait()
        await self._reading

    def _write(self, command: dict[str, Any]) -> None:
        assert self.process.stdin is not None, "its input is a pipe"
        self.process.stdin.write(json.dumps(command).encode() + b"\n")

    async def _read(self) -> None:
        assert self.process.stdout is not None, "its output is a pipe"
        while line := await self.process.stdout.readline():
            answer = json.loads(line)
            waiting = self._waiting.pop(answer["id"], None)
            if waiting is None or waiting.done():
                continue
            if "failed" in answer:
                waiting.set_exception(LoadFailed(answer["failed"]))
            else:
                waiting.set_result(answer)
        for waiting in self._waiting.values():
            if not waiting.done():
                waiting.set_exception(ConnectionError("the replica process ended"))
                waiting.exception()  # Mark the exception as retrieved: there may be no waiter.
        self._waiting.clear()


class LeaderFault(StrEnum):
    """A way to take down the leader."""

    KILL = "kill"
    CUT = "cut"
    """Partition it from the other members, but not from its clients."""
    STOP = "stop"
    """SIGTERM."""


class Cluster:
    """Three replica processes. Use as an async context manager.

    Args:
        directory: Parent of the data directories.
        relayed: Connect the replicas through relays, so that one can be partitioned.
    """

    def __init__(self, directory: Path, *, relayed: bool = False) -> None:
        addresses = free_addresses(2 * len(NAMES))
        self._directory = directory
        self._links = dict(zip(NAMES, addresses, strict=False))
        self.apis = dict(zip(NAMES, addresses[len(NAMES) :], strict=True))
        self.token = secrets.token_hex(16)
        self._relays = Relays() if relayed else None
        self._configs: dict[str, dict[str, Any]] = {}
        self.processes: dict[str, Process] = {}

    async def __aenter__(self) -> Cluster:
        self._directory.mkdir(parents=True, exist_ok=True)
        for name in NAMES:
            await self._start(name)
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*(process.stop() for process in self.processes.values()))
        if self._relays is not None:
            await self._relays.close()

    @property
    def pids(self) -> list[int]:
        """The process IDs of all replicas."""
        return [process.process.pid for process in self.processes.values()]

    async def leader(self) -> str:
        """Wait until all replicas follow one leader and have applied its whole log. Return its name."""
        async with deadline("one leader whom all replicas follow"):
            while True:
                answers = await asyncio.gather(*(one.call("status") for one in self.processes.values()))
                leaders = {answer["leader"] for answer in answers}
                applied = {answer["applied_index"] for answer in answers}
                last = {answer["last_index"] for answer in answers}
                if len(leaders) == 1 and None not in leaders and len(applied | last) == 1 and 0 not in applied:
                    return str(leaders.pop())
                await asyncio.sleep(0.05)

    async def failover_ms(self, fault: LeaderFault) -> float:
        """Take down the leader, return the time until another replica acknowledges a write, and restore the cluster."""
        leader = await self.leader()
        await asyncio.sleep(SETTLE_S)
        victim = self.processes.pop(leader)
        probes = {name: process.send("probe") for name, process in self.processes.items()}
        injected_ns = SystemClock().now_ns()
        self._inject(leader, victim, fault)
        done, _ = await asyncio.wait(
            [answer for _, answer in probes.values()],
            timeout=FAILOVER_TIMEOUT_S,
            return_when=asyncio.FIRST_COMPLETED,
        )
        if not done:
            raise LoadFailed(f"no survivor acknowledged a write within {FAILOVER_TIMEOUT_S:g} s")
        first_ns = min(answer.result()["acknowledged_ns"] for answer in done)
        for name, (number, answer) in probes.items():
            if not answer.done():
                self.processes[name].cancel(number)
        if fault is LeaderFault.CUT:
            assert self._relays is not None, "only members with relays between them can be cut off"
            self._relays.heal()
            self.processes[leader] = victim
        else:
            await victim.stop()
            await self._start(leader)
        return float(first_ns - injected_ns) / 1e6

    def _inject(self, name: str, process: Process, fault: LeaderFault) -> None:
        if fault is LeaderFault.CUT:
            assert self._relays is not None, "only members with relays between them can be cut off"
            self._relays.cut(name)
        else:
            process.process.send_signal(signal.SIGKILL if fault is LeaderFault.KILL else signal.SIGTERM)

    async def _start(self, name: str) -> None:
        """Start or restart one replica."""
        if name not in self._configs:
            self._configs[name] = {
                "id": name,
                "peers": {to: await self._route(name, to) for to in NAMES},
                "listen": {"links": self._links[name], "api": self.apis[name]},
                "dir": str(self._directory / name),
                "token": self.token,
                "election_timeout_ms": ELECTION_TIMEOUT_MS,
            }
        self.processes[name] = await Process.start(self._configs[name])

    async def _route(self, source: str, to: str) -> str:
        """The address at which `source` reaches `to`."""
        address = self._links[to]
        return address if self._relays is None else await self._relays.open(to, address, source)


def free_addresses(number: int) -> list[str]:
    """Return loopback addresses whose ports were free a moment ago."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(number)]
    addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    for one in sockets:
        one.close()
    return addresses
