"""Run one benchmark replica: production Raft, storage and transport under a key-value state machine.

The benchmark controls it with JSON commands on standard input, one per line, each with an ``id``.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from time import perf_counter
from typing import Any

import structlog
import uvloop

from benchmarks.raft.api import BenchApi
from benchmarks.raft.kv import Values, write
from cluster.errors import SkerryError
from cluster.identity.principal import Gate
from cluster.net.tcp import AiohttpNetwork
from cluster.runtime.clock import SystemClock
from cluster.runtime.collector import tune_gc
from cluster.runtime.compat import patch_asyncio_timeout
from cluster.runtime.disk import RealDisk
from cluster.runtime.rng import SystemRng
from cluster.telemetry.trace import file_tracer, new_incarnation
from raft.core.events import Role
from raft.core.state import CoreConfig
from raft.node.driver import Driver
from raft.storage.log_store import LogStore
from raft.transport.transport import LinkIdentity, PeerTransport

VALUE_BYTES = 100
KEYS = 10_000
TRANSFER_TIMEOUT_S = 1.0
CLUSTER = "bench"
SWITCH_INTERVAL_S = 0.0005
PROBE_PAUSE_S = 0.002
PROBE_TIMEOUT_S = 1.0
COMMIT_TIMEOUT_S = 10.0


class BenchReplica:
    """One replica and the handlers of the benchmark's commands."""

    def __init__(self, config: dict[str, Any]) -> None:
        self._listen: dict[str, str] = config["listen"]
        rng, self.clock = SystemRng(), SystemClock()
        self._values = Values()
        self._stopping = asyncio.Event()
        self._network = AiohttpNetwork()
        store = LogStore.open(RealDisk(Path(config["dir"])), node_id=config["id"], cluster_name=CLUSTER, rng=rng)
        self.links = PeerTransport(
            identity=LinkIdentity(config["id"], store.store_id, CLUSTER, lambda: self.driver.status().cluster_id),
            peers=config["peers"],
            gate=Gate("", config["token"]),
            tracer=file_tracer(config["id"], None, self.clock, incarnation=new_incarnation(rng)),
            clock=self.clock,
            rng=rng,
            deliver=lambda sender, message, store: self.driver.receive(sender, message, store),
            serve=self._serve,
            network=self._network,
            on_peer_down=lambda peer, is_refused: self.driver.peer_down(peer, is_refused),
        )
        self.driver = Driver(
            config=CoreConfig(
                id=config["id"],
                store_id=store.store_id,
                peers=tuple(sorted(config["peers"])),
                election_timeout_ns=config["election_timeout_ms"] * 1_000_000,
            ),
            store=store,
            transport=self.links,
            clock=self.clock,
            rng=rng,
            machine=self._values,
            observer=_NullObserver(),
        )
        self._api = BenchApi(config["id"], self.driver, self._values, config["token"])
        self._commands: dict[str, Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]] = {
            "status": self._status,
            "load": self._load,
            "probe": self._probe,
        }

    async def run(self) -> None:
        """Serve until standard input closes or SIGTERM arrives. On SIGTERM a leader first transfers leadership."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._stopping.set)
        listen = self._network.listen
        listeners = [
            await listen(self._listen["links"], sockets=self.links.sockets(), key="bench"),
            await listen(self._listen["api"], api=self._api.http, sockets={}, key="bench"),
        ]
        tune_gc()
        parts = [asyncio.ensure_future(self.links.run()), asyncio.ensure_future(self.driver.run())]
        ends = [asyncio.ensure_future(self._serve_commands()), asyncio.ensure_future(self._stopping.wait())]
        await asyncio.wait([*parts, *ends], return_when=asyncio.FIRST_COMPLETED)
        for part in parts:
            if part.done():
                part.result()
        if self._stopping.is_set() and self.driver.core.role is Role.LEADER:
            await self._transfer_leadership()
        await self.driver.stop()
        await self.links.close()
        for listener in listeners:
            await listener.close()

    async def _transfer_leadership(self) -> None:
        try:
            async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                await self.driver.transfer_leadership()
        except (SkerryError, TimeoutError) as error:
            print(f"nobody took the leadership over: {error}", file=sys.stderr)

    async def _serve_commands(self) -> None:
        reader = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        running: dict[int, asyncio.Task[None]] = {}
        while line := await reader.readline():
            command = json.loads(line)
            if command["do"] == "cancel":
                running[command["target"]].cancel()
            else:
                running[command["id"]] = asyncio.ensure_future(self._answer(command))

    async def _answer(self, command: dict[str, Any]) -> None:
        try:
            answer = await self._commands[command["do"]](command)
        except SkerryError as error:
            answer = {"failed": str(error)}
        sys.stdout.write(json.dumps({"id": command["id"], **answer}) + "\n")
        sys.stdout.flush()

    async def _serve(self, sender: str, method: str, body: bytes) -> bytes:
        raise AssertionError(f"nobody asks {method} here")

    # -- commands ------------------------------------------------------------------------------

    async def _status(self, _: dict[str, Any]) -> dict[str, Any]:
        status = self.driver.status()
        return {
            "role": status.role,
            "term": status.term,
            "leader": status.leader,
            "last_index": status.last_index,
            "applied_index": status.applied_index,
        }

    async def _load(self, command: dict[str, Any]) -> dict[str, Any]:
        """A closed loop: `outstanding` callers, each with one proposal in flight."""
        value, driver, choice = b"x" * VALUE_BYTES, self.driver, Random(0)  # noqa: S311  keys, no secrets
        latencies: list[float] = []
        start = perf_counter() + command["warm_s"]
        end = start + command["seconds"]
        turns, writes = driver.counters.turns.counts[:], driver.counters.writes.count
        driver.counters.turns.max_ns = 0

        async def caller() -> None:
            while (begun := perf_counter()) < end:
                await driver.propose(write(b"k%08d" % choice.randrange(KEYS), value), timeout_s=COMMIT_TIMEOUT_S)
                if begun >= start:
                    latencies.append(perf_counter() - begun)

        await asyncio.gather(*(caller() for _ in range(command["outstanding"])))
        latencies.sort()
        counted = [now - before for now, before in zip(driver.counters.turns.counts, turns, strict=True)]
        return {
            "per_s": len(latencies) / command["seconds"],
            "p50_ms": latencies[len(latencies) // 2] * 1e3,
            "p99_ms": latencies[len(latencies) * 99 // 100] * 1e3,
            "max_ms": latencies[-1] * 1e3,
            "writes_per_s": (driver.counters.writes.count - writes) / (command["seconds"] + command["warm_s"]),
            "turns": counted,
            "turn_max_ms": driver.counters.turns.max_ns / 1e6,
        }

    async def _probe(self, _: dict[str, Any]) -> dict[str, Any]:
        """Retry a write until it is acknowledged, and return the time of the acknowledgement."""
        while True:
            try:
                await self.driver.propose(write(b"probe", b"x" * VALUE_BYTES), timeout_s=PROBE_TIMEOUT_S)
            except SkerryError:
                await asyncio.sleep(PROBE_PAUSE_S)
            else:
                return {"acknowledged_ns": self.clock.now_ns()}


class _NullObserver:
    """An observer that records nothing."""

    def emit(self, kind: str, /, **fields: Any) -> None:
        """Discard the event."""


def main() -> None:
    """``python -m benchmarks.raft.replica CONFIG``, a JSON object."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))  # standard output is for answers
    uvloop.run(BenchReplica(json.loads(sys.argv[1])).run())


if __name__ == "__main__":
    patch_asyncio_timeout()
    main()
