"""Start and observe the processes of the submission and scale benchmarks: the replicas and the fake nodes."""

from __future__ import annotations

import asyncio
import os
import re
import resource
import secrets
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

import aiohttp
import msgspec
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.machine import cpu_s, memory_mib
from benchmarks.raft.cluster import free_addresses
from benchmarks.submit.nodes import HEARTBEAT_S, RECEIPTS, Census, NodesConfig, Prepared, Receipts
from benchmarks.submit.replica import Reading
from cluster.errors import SkerryError
from cluster.identity.principal import node_token
from cluster.identity.tls import CA, api_client_context
from cluster.net.connector import tcp_connector
from scheduler.controllers.shards import OTHER_OWNERS_MIN
from scheduler.model.limits import largest_shares
from scheduler.sessions.redirect import REDIRECT_AFTER_S
from skerry.dev.credentials import provision
from skerry.errors import Unreachable, UsageError

TIMEOUT_S = 60.0
POLL_S = 0.1
QUIET_S = 3.0
"""Sessions have settled once none has ended for this long."""
SETTLE_S_MAX = 120.0
RESTORED_TIMEOUT_S = 300.0
"""How long a restored cluster may take to load its state, and how long its first leader waits for the nodes."""
SPARE_FILES = 2048
KEEPALIVE_S = 60.0
CONNECTIONS = 32
"""Connections to each replica that `connect` opens."""
LINE_BYTES_MAX = 1 << 28
"""Limit on a response of the nodes' process. The receipts of a full cluster take megabytes."""
_T = TypeVar("_T")
_SAMPLE = re.compile(r"^skerry_(\S+) (\S+)$", re.MULTILINE)


class ProcessExited(SkerryError):
    """A process of the benchmark's cluster exited although it was not killed."""

    code = "process-exited"


def allow_connections(count: int) -> None:
    """Raise the open file limit, which child processes inherit. Raises UsageError if `count` sockets cannot fit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < count + SPARE_FILES:
        raise UsageError(
            f"{count} nodes need {count + SPARE_FILES} open files per process, but the limit is {hard}",
            hint="raise it with `ulimit -Hn`",
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


class Cluster:
    """The benchmark's cluster, as an async context manager. It is ready once every node has a lease.

    Args:
        directory: For data and log files.
        owners: Number of replicas that place jobs.
        nodes: Number of nodes with a session.
        realistic: See `NodesConfig`.
        steps: Time each event loop callback, which slows the replicas slightly.
        tls: Use TLS on all links and the API.
        replicas: Number of replicas.
        observers: How many of them do not vote.
        settings: Environment variables that override the replicas' settings.
        timer_s: Interval of the timer that measures event loop stalls. It costs CPU time on an idle replica.
        source: Another checkout, whose product code the replicas and nodes run. The benchmark's code stays this one.
        restored: The first replica's data directory holds a restored backup.
    """

    def __init__(
        self,
        directory: Path,
        *,
        owners: int,
        nodes: int,
        realistic: bool = False,
        steps: bool = False,
        tls: bool = False,
        replicas: int = 3,
        observers: int = 0,
        settings: Mapping[str, str] | None = None,
        timer_s: float = 0.005,
        source: Path | None = None,
        restored: bool = False,
    ) -> None:
        self.replicas = tuple(f"n{number + 1}" for number in range(replicas))
        addresses = free_addresses(2 * replicas)
        self._directory = directory = directory.absolute()
        self._owners = owners
        self._voters = replicas - observers
        self._overrides = dict(settings or {})
        if observers:
            self._overrides["SKERRY_REPLICA_OBSERVERS"] = ",".join(self.replicas[self._voters :])
        self._nodes = nodes
        self._realistic = realistic
        self._source = source
        self._restored = restored
        self._flags = [str(timer_s)]
        if steps:
            self._flags.append("--steps")
        if source:
            self._flags.append("--known-settings")
        self._links = dict(zip(self.replicas, addresses, strict=False))
        self._summary = "no response"
        self._killed_cpu_s: dict[str, float] = {}
        self.kills: list[tuple[str, float]] = []
        """The processes that were killed, with the monotonic time."""
        self._token = secrets.token_hex(16)
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._tls = directory / "tls" if tls else None
        if self._tls:
            provision(directory, self._tls, "bench", dict.fromkeys(self.replicas, ()), ())
        scheme, trusted = ("https", api_client_context(directory / CA)) if tls else ("http", True)
        self.apis = {name: f"{scheme}://{at}" for name, at in zip(self.replicas, addresses[replicas:], strict=True)}
        connector = tcp_connector(limit=0, ssl=trusted, keepalive_timeout=KEEPALIVE_S)
        self.http = aiohttp.ClientSession(headers={"Authorization": f"Bearer {self._token}"}, connector=connector)

    async def __aenter__(self) -> Self:
        self._directory.mkdir(parents=True, exist_ok=True)
        if self._source:  # the processes start in this directory, so they find this package before the source's
            (self._directory / "benchmarks").symlink_to(Path(__file__).parents[1])
        timeout_s = RESTORED_TIMEOUT_S if self._restored else TIMEOUT_S
        try:
            for name in self.replicas:
                await self.start_replica(name)
                if name not in self.replicas[: self._voters]:
                    await self.gauges(name)  # on one machine, the handshakes of all links at once can time out
            if self._restored:
                for name in self.replicas[1:]:
                    await self.until(partial(self._add_member, name), timeout_s)
            await self.until(self._is_formed, timeout_s)
            await self.until(self._raise_shares)
            if self._nodes:
                await self.start_nodes(self._nodes, realistic=self._realistic)
                await self.until(self._all_leased)
        except TimeoutError:
            await self._stop()
            message = f"the benchmark's cluster was not ready within {timeout_s:g} s; its status was: {self._summary}"
            raise Unreachable(message, hint="use a less busy machine") from None
        except BaseException:
            await self._stop()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stop()

    async def start_replica(self, name: str) -> None:
        """Start a replica, or restart one that was killed."""
        readings, settings = str(self._readings(name)), self._settings(name)
        if self._restored and name == self.replicas[0] and name not in self._killed_cpu_s:
            # One process starts all nodes, which can take longer than a leader waits for real agents.
            settings["SKERRY_LEASE_RECONNECT_ALLOWANCE_MS"] = str(round(1000 * RESTORED_TIMEOUT_S))
        await self._start(name, "benchmarks.submit.replica", readings, *self._flags, env=settings)

    async def start_nodes(
        self,
        count: int,
        *,
        name: str = "nodes",
        first: int = 0,
        realistic: bool = False,
        owners: Sequence[str] = (),
        heartbeat_s: float = HEARTBEAT_S,
        prepared: Prepared | None = None,
    ) -> None:
        """Start a process with `count` fake nodes. See `NodesConfig`."""
        ca_directory = str(self._directory) if self._tls else ""
        addresses, of_owners = tuple(self._links.values()), {owner: self._links[owner] for owner in owners}
        config = NodesConfig(
            addresses, self._token, first, count, ca_directory, realistic, of_owners, heartbeat_s, prepared
        )
        await self._start(name, "benchmarks.submit.nodes", msgspec.json.encode(config).decode())

    async def start_agent(self, name: str, **settings: str) -> None:
        """Start a real agent with these ``agent`` settings, and wait until it is registered."""
        settings |= {"id": name, "data_dir": str(self._directory / name), "replicas": ",".join(self._links.values())}
        env = {f"SKERRY_AGENT_{key.upper()}": value for key, value in settings.items()}
        env |= {"SKERRY_CLUSTER_NAME": "bench", "SKERRY_LOG_LEVEL": "warning"}
        if self._tls:
            provision(self._directory, self._tls, "bench", {}, [name])
            env["SKERRY_SECURITY_TLS_DIR"] = str(self._tls / name)
        else:
            env["SKERRY_SECURITY_NODE_TOKEN"] = node_token(self._token, name)
        await self._start(name, "skerry", "agent", env=env)

        async def registered() -> bool | None:
            nodes = (await self.get(self.replicas[0], f"/v1/nodes?prefix={name}"))["nodes"]
            return any(node["state"] == "ready" for node in nodes) or None

        await self.until(registered)

    async def connect(self) -> None:
        """Open connections for a load, as long-running clients would have them.

        A TLS handshake costs more than a submission. A load that opened connections whenever responses are late would
        measure its own handshakes.
        """
        for name in self.alive:
            await asyncio.gather(*(self.get(name, "/readyz") for _ in range(CONNECTIONS)))

    async def census(self, since_ns: int = 0, name: str = "nodes") -> Census:
        """Ask a process for the state of its nodes. Raises ProcessExited."""
        return msgspec.json.decode(await self._ask(name, b"%d\n" % since_ns), type=Census)

    async def receipts(self) -> Receipts:
        """Return when the nodes received the assignments since the previous call. Raises ProcessExited."""
        return msgspec.json.decode(await self._ask("nodes", RECEIPTS), type=Receipts)

    async def _ask(self, name: str, request: bytes) -> bytes:
        process = self._processes[name]
        assert process.stdin is not None, "its input is a pipe"
        assert process.stdout is not None, "its output is a pipe"
        process.stdin.write(request)
        if not (line := await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)):
            raise self._exited(name)
        return line

    async def settle(self) -> None:
        """Wait up to `SETTLE_S_MAX` until the replicas no longer redirect sessions to their shard owners."""
        end_s = time.monotonic() + SETTLE_S_MAX
        await asyncio.sleep(REDIRECT_AFTER_S)
        before, ends = None, (await self.census()).session_ends
        while ends != before and time.monotonic() < end_s:
            await asyncio.sleep(QUIET_S)
            before, ends = ends, (await self.census()).session_ends

    @property
    def alive(self) -> list[str]:
        """The replicas that were not killed."""
        return [name for name in self.replicas if name in self._processes]

    async def leader(self) -> str:
        """Return the leader's name."""

        async def named() -> str | None:
            for name in self.alive:
                with suppress(aiohttp.ClientError):
                    # Only its own word counts: the others may still name a leader that has just been restarted.
                    if (await self.get(name, "/readyz")).get("leader") == name:
                        return name
            return None

        return await self.until(named)

    async def gauges(self, name: str) -> dict[str, float]:
        """Return a replica's metrics by name and labels, as it prints them but without the prefix ``skerry_``."""

        async def scraped() -> str | None:
            with suppress(aiohttp.ClientError):
                async with self.http.get(self.apis[name] + "/metrics", raise_for_status=True) as answer:
                    return await answer.text()
            return None

        return {key: float(value) for key, value in _SAMPLE.findall(await self.until(scraped))}

    async def get(self, name: str, path: str) -> Any:
        """Return a replica's JSON response to a GET request."""
        async with self.http.get(self.apis[name] + path) as answer:
            return await answer.json()

    async def catalog_index(self) -> int:
        """Wait until every replica has derived its catalog, and return an index from which all can continue."""

        async def derived() -> int | None:
            with suppress(aiohttp.ClientError, KeyError):  # an error response has no index
                return max([int((await self.get(name, "/v1/services"))["index"]) for name in self.alive])
            return None

        return await self.until(derived, RESTORED_TIMEOUT_S)

    async def job_ids(self, name: str) -> set[str]:
        """List all jobs at a replica."""
        ids, query = set[str](), ""

        async def page() -> dict[str, Any] | None:
            with suppress(aiohttp.ClientError):
                found = await self.get(name, f"/v1/jobs{query}")
                return found if "jobs" in found else None
            return None

        while True:
            listed = await self.until(page)
            ids.update(job["job"] for job in listed["jobs"])
            if not listed.get("next_token"):
                return ids
            query = f"?next_token={listed['next_token']}"

    async def until(self, probe: Callable[[], Awaitable[_T | None]], timeout_s: float = TIMEOUT_S) -> _T:
        """Poll `probe` until it returns a value. Raises TimeoutError or ProcessExited."""
        async with asyncio.timeout(timeout_s):
            while True:
                self.check()
                if (found := await probe()) is not None:
                    return found
                await asyncio.sleep(POLL_S)

    def check(self) -> None:
        """Raise ProcessExited if a process has exited on its own."""
        for name, process in self._processes.items():
            if process.returncode is not None:
                raise self._exited(name)

    async def kill(self, name: str) -> None:
        """SIGKILL."""
        self._killed_cpu_s[name] = self.cpu_s()[name]
        self.kills.append((name, time.monotonic()))
        process = self._processes.pop(name)
        process.kill()
        await process.wait()

    async def terminate(self, name: str) -> None:
        """Send SIGTERM, and wait for the exit. The CPU time of the shutdown is not counted."""
        used_s, process = self.cpu_s()[name], self._processes[name]
        process.terminate()
        await process.wait()
        self._killed_cpu_s[name] = used_s
        del self._processes[name]

    @property
    def pids(self) -> list[int]:
        """The IDs of all processes."""
        return [process.pid for process in self._processes.values()]

    def pid(self, name: str) -> int:
        """Return the ID of one process."""
        return self._processes[name].pid

    def cpu_s(self) -> dict[str, float]:
        """Return the CPU seconds that each process has used, including those before it was killed."""
        killed = self._killed_cpu_s
        return killed | {name: killed.get(name, 0) + cpu_s([process.pid]) for name, process in self._processes.items()}

    def writes(self, name: str) -> int:
        """Return how many write system calls the thread of a replica's event loop has made."""
        return self._loop_io(name, "syscw")

    def sent_bytes(self) -> int:
        """Return how much the running replicas' event loops have written. Other threads write the Raft log."""
        self.check()
        return sum(self._loop_io(name, "wchar") for name in self.alive)

    def _loop_io(self, name: str, counter: str) -> int:
        pid = self._processes[name].pid
        fields = Path(f"/proc/{pid}/task/{pid}/io").read_text(encoding="utf-8").split()
        return int(fields[fields.index(f"{counter}:") + 1])

    def memory_mib(self) -> dict[str, float]:
        """Return the resident memory of each running process."""
        return {
            name: memory_mib([process.pid]) for name, process in self._processes.items() if process.returncode is None
        }

    def log(self, name: str) -> str:
        """Return what a process has logged."""
        return (self._directory / f"{name}.log").read_text(encoding="utf-8", errors="replace")

    def readings(self, name: str, since_s: float, until_s: float) -> list[Reading]:
        """Return a replica's event loop measurements between two monotonic times."""
        *lines, _unfinished = self._readings(name).read_bytes().split(b"\n")
        readings = (msgspec.json.decode(line, type=Reading) for line in lines)
        return [reading for reading in readings if since_s <= reading.at_s <= until_s]

    async def outcomes(self) -> Counter[str]:
        """Count the proposed placements by outcome, from the metrics of all replicas."""
        found = Counter[str]()
        for url in self.apis.values():
            async with self.http.get(url + "/metrics") as answer:
                families = {family.name: family for family in text_string_to_metric_families(await answer.text())}
            found.update(
                {sample.labels["outcome"]: int(sample.value) for sample in families["skerry_placements"].samples}
            )
        return found

    def _exited(self, name: str) -> ProcessExited:
        return ProcessExited(f"{name} ended early:\n{self.log(name)[-2000:]}", hint="see the end of its log above")

    def _readings(self, name: str) -> Path:
        return self._directory / f"{name}.held"

    def _settings(self, name: str) -> dict[str, str]:
        return {
            "SKERRY_CLUSTER_NAME": "bench",
            "SKERRY_CLUSTER_SHARD_OWNERS_MAX": str(self._owners),
            "SKERRY_REPLICA_ID": name,
            "SKERRY_REPLICA_DATA_DIR": str(self._directory / name),
            "SKERRY_REPLICA_LISTEN_LINKS": self._links[name],
            "SKERRY_REPLICA_LISTEN_API": self.apis[name].partition("://")[2],
            "SKERRY_REPLICA_PEERS": ",".join(f"{peer}={at}" for peer, at in self._links.items()),
            "SKERRY_SECURITY_LINK_TOKEN": "" if self._tls else self._token,
            "SKERRY_SECURITY_TLS_DIR": str(self._tls / name) if self._tls else "",
            "SKERRY_SECURITY_API_TOKEN": self._token,
            "SKERRY_LOG_LEVEL": "info",  # the default, which has the reasons for elections
            "SKERRY_LOG_FORMAT": "json",
            **self._overrides,
        }

    async def _start(self, name: str, module: str, *arguments: str, env: dict[str, str] | None = None) -> None:
        others = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
        if self._source:
            others["PYTHONPATH"] = str(self._source.absolute())
        with open(self._directory / f"{name}.log", "ab") as log:  # noqa: ASYNC230  opened once, written by the child
            self._processes[name] = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", module, *arguments),
                env=others | (env or {}),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE if env is None else log,
                stderr=log,
                cwd=self._directory if self._source else None,
                limit=LINE_BYTES_MAX,
            )

    async def _add_member(self, name: str) -> bool | None:
        """Add a replica to a restored cluster, as ``skerry replica --join`` does."""
        body = {"id": name, "address": self._links[name]}
        with suppress(aiohttp.ClientError):
            async with self.http.post(f"{self.apis[self.replicas[0]]}/v1/members", json=body) as answer:
                self._summary = f"adding {name}: {await answer.text()}"
                return answer.ok or None
        return None

    async def _is_formed(self) -> bool | None:
        """Return True once all replicas have joined and the expected number own shards, else None."""
        with suppress(aiohttp.ClientError):
            status = await self.get(self.replicas[0], "/v1/status")
            self._summary = f"{status.get('summary')}; shard owners {status.get('shard_owners')}"
            if status.get("available") and status["survives"] >= (self._voters - 1) // 2:
                owners = status["shard_owners"]
                leader_will_leave = len(self.replicas) > OTHER_OWNERS_MIN and status["leader"] in owners
                return (len(owners) == self._owners and not leader_will_leave) or None
        return None

    async def _raise_shares(self) -> bool | None:
        """Let the default namespace use the whole cluster, as an operator would for a single tenant."""
        body = {"put": {name: str(amount) for name, amount in largest_shares().items()}}
        async with self.http.post(f"{self.apis[self.replicas[0]]}/v1/namespaces/default", json=body) as answer:
            has_no_shares = self._source is not None and answer.status == HTTPStatus.BAD_REQUEST
            return answer.ok or has_no_shares or None

    async def _all_leased(self) -> bool | None:
        return (await self.census()).renewed == self._nodes or None

    async def _stop(self) -> None:
        await self.http.close()
        for process in reversed(self._processes.values()):
            if process.returncode is None:
                process.terminate()
        for process in self._processes.values():
            try:
                await asyncio.wait_for(process.wait(), 10)
            except TimeoutError:
                process.kill()
                await process.wait()
