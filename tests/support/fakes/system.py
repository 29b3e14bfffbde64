"""Fake clusters whose workloads are in-memory stores, and the parts of scenarios that use them."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import defaultdict
from types import SimpleNamespace
from unittest.mock import AsyncMock

from agents.faults.assertions.records import AssertionReport
from agents.faults.protocol import CrashReport, DiskProof, ExperimentReport, MemberVolumes
from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.protocols import (
    Allocation,
    ApiResponse,
    Completed,
    Evidence,
    NoResponse,
    NotSent,
)
from chaos.errors import ChaosError
from chaos.scenario.interruption import Interruption
from chaos.verdict.stalls import now_s
from scheduler.model.responses.jobs import JobDetail, JobList, JobWriteResponse
from scheduler.model.responses.logs import LogPage
from scheduler.model.responses.nodes import NodeList
from scheduler.model.responses.status import ReadinessResponse, StatusResponse
from scheduler.model.responses.volumes import VolumeList
from tests.support.fakes.responses import document_of

IDS = ("c1/db.0", "c1/db.1")
REGISTER = 'model = "register"\nread = "read"\nwrite = "write"\ncas = "cas"\noperations_per_key = 10'
SET = 'model = "set"\nread = "all"\nadd = "append"\nfail_on = ["READONLY"]'
LOG = 'model = "log"\nread = "all"\nappend = "append"\npoll = "poll"'
EMPTY, REFUSED = Completed(0, b"", b""), Completed(111, b"", b"")
KILL = '[[at]]\nt = "100ms"\nfor = "150ms"\nfault = "kill"\ntarget = "job:db/1"\n'
LOCK = 'model = "lock"\nlease = "100ms"\nhold = "150ms"\nacquire = "acquire"\nrenew = "renew"\nrelease = "release"'
QUEUE = 'model = "queue"\ndelivery = "exactly-once"\nenqueue = "append"\ndequeue = "pop"'
ACKED = QUEUE.replace("exactly-once", "at-least-once") + '\nack = "ack"'
UNKNOWN = Completed(1, b"", b"")


class Cluster:
    """The API, links and workloads of a cluster. `hook(allocation, operation)` can replace an operation's result."""

    replicas = ("n1",)

    def __init__(self, hook=lambda allocation, operation: None):
        self.hook = hook
        self.interruption = Interruption()
        self.writes = []
        self.removals = ["/v1/jobs/c1/db/stop", "/v1/volumes/c1/data/remove"]  # the writes that must end the run
        self.registers = {}
        self.entries = []
        self.killed = set()
        self.attempts = defaultdict(int)
        self.programs = 0
        self.backing_off = lambda id: False
        self.listens = lambda id: None
        self.probe = None
        self.start_s = 0
        self.log = [{"stream": "stdout", "text": "hello", "t": 1.0}]
        self.only_logger = ""
        self.on_start = self.on_heal = lambda: None

    @property
    def is_healed(self):
        return any(self.attempts.values())

    def foreign_images(self, namespace):
        return []

    def trace_exit(self, **status):
        self.tracer.emit("run", do="exit", pid=1, allocation=IDS[0], exit=status)

    async def request(self, replica, path, *, body=None, timeout_s, method=""):
        if method:
            self.writes.append(path)
        return ApiResponse(200, self.read(path) if body is None else document_of(JobWriteResponse))

    def read(self, path):
        if path.startswith("/v1/jobs/"):
            allocations = [{"id": id, "node": "a1", "ready": True, "epoch": 1, "state": "running"} for id in IDS]
            return document_of(JobDetail, state="running", replicas=2, allocations=allocations)
        if path.startswith("/v1/logs/"):
            lines = self.log[int(path.partition("cursor=")[2] or 0) :]
            lines = lines if self.only_logger in path else []
            return document_of(LogPage, lines=lines, cursor=str(len(self.log)), current=True)
        if path.startswith("/v1/volumes"):
            return document_of(VolumeList, volumes=[{"name": "data", "node": "a1", "state": "ready"}])
        returns = {"/v1/jobs": JobList, "/v1/nodes": NodeList, "/readyz": ReadinessResponse}.get(path, StatusResponse)
        return document_of(returns, available=True, leader="n1", term=1, nodes=[{"id": "a1"}])

    async def faults(self):
        return []

    async def active(self):
        return []

    async def matrix(self):
        return LinkMatrix([("a1", "n1")])

    async def allocations(self):
        states = {id: "exited" if id in self.killed or self.backing_off(id) else "running" for id in IDS}
        return [
            Allocation(
                id,
                "a1",
                self.attempts[id],
                f"10.0.0.{id[-1]}",
                state,
                0,
                self.backing_off(id),
                "",
                self.listens(id),
                bool(self.probe),
                bool(self.probe),
            )
            for id, state in states.items()
        ]

    async def wait_for_start(self, allocations):
        return {}

    @property
    def nodes(self):
        return []

    def unreached(self, nodes):
        return []

    async def hold(self, fault, allocations, effect, scope):
        self.killed = set(allocations)

    async def heal(self, fault):
        killed, self.killed = self.killed, set()
        self.attempts.update(dict.fromkeys(killed, 1))
        self.on_heal()
        return Evidence(dict.fromkeys(killed, 1))

    async def run(self, allocation, command, env=None, stdin=b"", timeout_s=10.0):
        if allocation in self.killed:
            raise NotSent("not running")
        operation = command[2]
        await asyncio.sleep(0.001)
        if (result := self.hook(allocation, operation)) == "hang":
            await asyncio.sleep(timeout_s)
            raise NoResponse("timeout", b"still dialling")
        if isinstance(result, Exception):
            raise result
        return result or self.perform(operation, env or {})

    def perform(self, operation, env):
        if operation == "cas" and self.registers.get(env["KEY"]) != env["OLD"]:
            return Completed(111, b"", b"")
        if operation in ("write", "cas"):
            self.registers[env["KEY"]] = env["VALUE"]
        if operation == "append":
            self.entries.append(env["VALUE"])
        entries = self.entries[int(env["OFFSET"]) if operation == "poll" else 0 :]
        output = self.registers.get(env["KEY"], "") if operation == "read" else "\n".join(entries)
        return Completed(0, output.encode(), b"")

    @contextlib.asynccontextmanager
    async def open(self, allocation, command, env=None):
        if allocation in self.killed:
            raise NotSent("not running")
        self.programs += 1
        try:
            await asyncio.sleep(self.start_s)
            yield Program(self, allocation)
        finally:
            self.programs -= 1


class Program:
    code, stderr = 1, b""

    def __init__(self, cluster, allocation):
        self.cluster, self.allocation = cluster, allocation

    async def write(self, data):
        self.op = json.loads(data)

    async def readline(self):
        op, registers = self.op, self.cluster.registers
        result = b"" if self.allocation in self.cluster.killed else self.cluster.hook(self.allocation, op["f"])
        if result == "hang":
            await asyncio.Event().wait()
        if result is not None:
            self.stderr = b"Traceback"
            return result
        if op["f"] == "write":
            registers[op["key"]] = op["value"]
        return json.dumps(op | {"type": "ok", "value": registers.get(op["key"])}).encode() + b"\n"


def once(wanted, result, after=6):
    """Return a hook that replaces one result of an operation."""
    seen = []

    def hook(allocation, operation):
        seen.extend([operation] * (operation == wanted))
        return result if operation == wanted and len(seen) == after + 1 else None

    return hook


def always(wanted, result):
    return lambda allocation, operation: result if operation == wanted else None


def claim_of(result, name):
    return next(claim for claim in result.claims if claim.name == name)


class Services(Cluster):
    """Adds a fenced lock and a queue."""

    holder, resource, expires_s, lease_s = "", "", 0, 0.1

    def perform(self, operation, env):
        output, holder = "", self.holder if now_s() < self.expires_s else ""
        if operation in ("acquire", "renew", "use") and holder != ("" if operation == "acquire" else env["VALUE"]):
            return REFUSED
        match operation:
            case "acquire" | "renew":
                self.holder, self.expires_s = env["VALUE"], now_s() + self.lease_s
            case "release" if holder == env["VALUE"]:
                self.holder = ""
            case "use":
                output, self.resource = self.resource, env["VALUE"]
            case "pop":
                output = self.entries.pop(0) if self.entries else ""
            case "echo":
                output = f'[{env["VALUE"]}, "{env["VALUE_TO"]}"]'
            case _:
                return super().perform(operation, env)
        return Completed(0, output.encode(), b"")


class Broker(Cluster):
    """A queue for each key, which redelivers after 30 s. `route` maps a key to a queue, or to None to refuse it."""

    def __init__(self, hook=lambda allocation, operation: None, route=lambda operation, key: key):
        super().__init__(hook)
        self.route = route
        self.queues = defaultdict(dict)

    def perform(self, operation, env):
        if operation == "ready":
            return EMPTY
        if (name := self.route(operation, env["KEY"])) is None:
            return REFUSED
        visible_s = self.queues[name]
        if operation == "append":
            visible_s[env["VALUE"]] = 0
        elif operation == "ack":
            visible_s.pop(env["VALUE"], None)
        elif message := next((message for message in visible_s if visible_s[message] <= now_s()), None):
            visible_s[message] = now_s() + 30
            return UNKNOWN if self.killed else Completed(0, message.encode(), b"")
        return EMPTY


class AdminCluster(Cluster):
    """Also runs the commands of steps, which are written as ``NAME SECONDS CODE``. `on_end` is called with the name."""

    def __init__(self, hook=lambda allocation, operation: None, on_end=lambda name: None):
        super().__init__(hook)
        self.on_end = on_end
        self.started = []

    @contextlib.asynccontextmanager
    async def open(self, allocation, command, env=None):
        if allocation in self.killed:
            raise NotSent("not running")
        name, seconds, code = command[-1].split()
        self.started.append(name)
        lines, end_s = [b"\n"], now_s() + float(seconds)

        async def readline():
            if lines:
                return lines.pop()
            while now_s() < end_s and allocation not in self.killed:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            program.code = 137 if allocation in self.killed else int(code)
            self.on_end(name)
            return b""

        program = SimpleNamespace(code=None, stderr=b"x" * 60_000 + b"\x1b done", readline=readline)
        yield program


def command_step(command, target="job:db/1", **fields):
    fields = {"t": "50ms", "fault": "command", "target": target, "run": command, "timeout": "3s", **fields}
    return "[[at]]\n" + "".join(f'{name.rstrip("_")} = "{value}"\n' for name, value in fields.items())


class ClusterWithDisks(Cluster):
    proof = DiskProof("/data/log lost 1 of 2 bytes")
    report = ExperimentReport(dict.fromkeys(IDS, MemberVolumes(True)))
    nodes = ("a1",)
    begin_experiment = end_experiment = end_capture = AsyncMock()
    read_capture = AsyncMock(side_effect=ChaosError("no capture"))
    read_assertions = AsyncMock(return_value=AssertionReport())

    crashes, crash_gap, crash_reports = (), "", 0

    async def read_crashes(self, node, namespace):
        report = CrashReport(self.crash_reports, self.crashes, self.crash_gap)
        self.crashes, self.crash_reports = (), self.crash_reports + 1
        return report

    async def read_experiment(self, node, namespace, *, sync):
        return self.report

    async def impair_disks(self, fault, disks):
        self.targets = disks.allocations
        await self.hold(fault, disks.allocations, disks.effect, None)

    async def heal(self, fault):
        await super().heal(fault)
        return Evidence(disks=dict.fromkeys(self.targets, self.proof))


def log_lines(cluster, logged, ago_s=0, **fields):
    line = {"stream": "stderr", "t": 1000 + now_s() - ago_s, **fields}
    cluster.log = [*cluster.log, *(line | {"text": text} for text in logged.split("\n"))]
