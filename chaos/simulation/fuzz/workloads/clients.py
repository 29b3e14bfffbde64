"""Simulated API clients that make the planned calls and record a Jepsen-style history of `op` events.

Retries reuse the request id. Network faults never affect clients, so they also reach isolated replicas, which must not
acknowledge writes.

`FailoverWorkload` adds writes and reads that are timed to coincide with leader faults.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Callable
from itertools import product
from typing import Any, Final, Protocol

from msgspec import Struct

from chaos.backends import paths
from chaos.backends.protocols import Api, ApiResponse, Emitter, NoResponse, NotSent
from chaos.history.recorder import Recorder
from chaos.simulation.fuzz.plan import FailoverProbe
from chaos.simulation.fuzz.workloads.generator import CLIENT_TIMEOUT_MS, PASSWORD, Call, qualified_name
from chaos.simulation.fuzz.workloads.job_fields import CONFIG_KEY
from chaos.simulation.profile import EVICTING_TAINT, SPECIAL_TAINT
from scheduler.fsm import FSM
from scheduler.model.responses.jobs import JobDetail, JobList, JobWriteResponse

RETRY_S: Final = 0.5
ATTEMPTS_MAX: Final = 4
"""Attempts per call. A call is retried on the next replica after an unknown outcome or a retryable error."""

PROMOTED: Final = 2
"""The job version that a `promote` call promotes by default: the second submission."""
JOB_WRITES: Final = ("submit", "scale", "restart", "rollback", "stop")
OBJECT_WRITES: Final = ("put-secret", "put-config")

Outcome = tuple[str, dict[str, Any], str]
"""(phase, value, error code) of one attempt."""

RETRYABLE_CODES: Final = ("unreachable", "no-quorum", "no-leader", "overloaded", "not-leader", "disk-full", "not-ready")
"""Error codes that mean the call was not applied and can be retried."""

PROBE_JOB: Final = "watched"
_PASSWORD: Final = b64encode(PASSWORD.encode()).decode()


class Clients:
    """Make the calls of a plan and track their outcomes.

    Attributes:
        acknowledged: (job, call kind, log index) of each acknowledged write, by request id.
        unknown: Writes with an unknown outcome, by request id.
    """

    def __init__(self, calls: tuple[Call, ...], api: Api, trace: Emitter) -> None:
        self._calls = calls
        self._api = api
        self._trace = trace
        self.acknowledged: dict[str, tuple[str, str, int]] = {}
        self.unknown: dict[str, Call] = {}
        self._node_operations: dict[str, list[tuple[int, Call]]] = {}
        self._uncertain_nodes: dict[str, None] = {}
        """Nodes with an operator request of unknown outcome."""

    async def run(self) -> None:
        """Make each call at its planned time, and wait for all of them."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        async with asyncio.TaskGroup() as group:
            for call in self._calls:
                await asyncio.sleep(start + call.at_ms / 1000 - loop.time())
                group.create_task(self.execute(call))

    async def resolve_unknown(self) -> int:
        """Retry every write with an unknown outcome. Return how many remain unknown."""
        for call in list(self.unknown.values()):
            await self.execute(call)
        return len(self.unknown)

    def note_applied_again(self, state: FSM) -> None:
        """Move each write to the index at which it last took effect.

        Garbage collection forgets a job's request ids, so an attempt that timed out may then be applied once more. The
        checker `one-effect-per-request` reports any other repetition.
        """
        for request, (job, kind, index) in self.acknowledged.items():
            record = state.store.jobs.get(qualified_name(job))
            if record is not None and request in record.requests:
                self.acknowledged[request] = job, kind, max(index, record.requests[request].index)

    def job_files(self) -> dict[str, dict[str, Any]]:
        """Return the last acknowledged job file of each job, if its last write was a submission and none is unknown."""
        calls = {call.request: call for call in self._calls}
        last: dict[str, tuple[int, str]] = {}
        for request, (job, _, index) in self.acknowledged.items():
            last[job] = max(last.get(job, (0, "")), (index, request))
        uncertain = {call.target for call in self.unknown.values()}
        known = {job: calls[request] for job, (_, request) in last.items() if request in calls and job not in uncertain}
        return {job: call.job for job, call in known.items() if call.kind == "submit"}

    def node_operations(self) -> dict[str, list[Call]]:
        """Return the operator requests for each node in log order, omitting nodes with an unknown outcome."""
        known = {node: sorted(orders, key=lambda order: order[0]) for node, orders in self._node_operations.items()}
        return {
            node: [call for _, call in orders] for node, orders in known.items() if node not in self._uncertain_nodes
        }

    async def probe(self, name: str) -> bool:
        """Submit a job with zero replicas, and return whether it was acknowledged."""
        job = {"name": name, "kind": "batch", "replicas": 0, "command": ["/bin/sim-run", "0", "0"]}
        call = Call(0, "submit", name, f"{name}.1", self._api.replicas[0], job)
        return await self.execute(call)

    async def execute(self, call: Call) -> bool:
        """Make one call, retrying on other replicas. Return whether it was acknowledged."""
        replicas = self._api.replicas
        first = replicas.index(call.replica)
        done = False
        for attempt in range(ATTEMPTS_MAX):
            phase, retry = await self._attempt(call, replicas[(first + attempt) % len(replicas)])
            done = done or phase == "ok"
            if not retry and not (call.twice and attempt == 0):
                break
            await asyncio.sleep(RETRY_S)
        return done

    async def _attempt(self, call: Call, replica: str) -> tuple[str, bool]:
        """Make one attempt and return (phase, whether to retry)."""
        # To the history's model of a job, every write that makes a new version is a submission.
        operation = "submit" if call.kind in JOB_WRITES and call.kind != "stop" else ""
        phase, value, code = await traced_call(self._api, self._trace, call, replica, operation)
        if call.kind in JOB_WRITES:
            self._record_write(call, phase, value)
        elif call.kind in OBJECT_WRITES and phase == "ok":
            self.unknown.pop(call.request, None)
        elif call.kind in OBJECT_WRITES:  # a job waits for it, so it is repeated after the faults
            self.unknown[call.request] = call
        elif key_of(call) == f"node/{call.target}":
            self._record_node_operation(call, phase, value)
        return phase, should_retry(phase, code)

    def _record_write(self, call: Call, phase: str, value: dict[str, Any]) -> None:
        if phase == "ok":
            self.acknowledged[call.request] = (call.target, call.kind, value["index"])
            self.unknown.pop(call.request, None)
        elif phase == "info" and call.request not in self.acknowledged:
            self.unknown[call.request] = call  # stays unknown even if a later attempt is rejected

    def _record_node_operation(self, call: Call, phase: str, value: dict[str, Any]) -> None:
        if phase == "info":
            self._uncertain_nodes[call.target] = None
        elif phase == "ok":
            self._node_operations.setdefault(call.target, []).append((value["index"], call))


def should_retry(phase: str, code: str) -> bool:
    """Return whether a client repeats a call after this outcome."""
    return phase == "info" or (phase == "fail" and code in RETRYABLE_CODES)


async def traced_call(api: Api, trace: Emitter, call: Call, replica: str, operation: str = "") -> Outcome:
    """Make one attempt of a call, and record it in the history as `operation`, which defaults to its kind."""
    operation = operation or ("read" if call.kind == "list" else call.kind)
    expected: dict[str, Any] = {} if call.expected is None else {"expected": call.expected}
    recorder = Recorder(trace, f"client-{call.request}", replica)
    complete = recorder.invoke(call.request, operation, key_of(call), **expected)
    phase, value, code = await _send(api, call, replica)
    complete(phase, value, code)
    return phase, value, code


async def _send(api: Api, call: Call, replica: str) -> Outcome:
    path, body = request_of(call)
    try:
        response = await api.request(replica, path, body=body, timeout_s=CLIENT_TIMEOUT_MS / 1000)
    except NotSent:
        return "fail", {}, "unreachable"
    except NoResponse as error:
        return "info", {}, error.code
    return classify_response(call, response)


def key_of(call: Call) -> str:
    """Return the key under which a call appears in the history."""
    if call.kind in (*JOB_WRITES, "promote", "read", "list"):
        return qualified_name(call.target)
    if call.kind in OBJECT_WRITES:
        return f"{call.kind.removeprefix('put-')}/{call.target}"
    if call.kind == "transfer-leader":
        return "members"
    about = dict.fromkeys(("quota", "share", "unquota"), "namespace")
    about |= dict.fromkeys(("overcommit", "reset-overcommit", "rebalance"), "pool")
    return f"{about.get(call.kind, 'node')}/{call.target}"


def request_of(call: Call) -> tuple[str, dict[str, Any] | None]:
    """Return the (path, body) of a call. A body of None means GET.

    `call.limit` is the call's one number: a version, a replica count, a quota or an overcommit ratio.
    """
    job = paths.join(paths.JOBS, qualified_name(call.target))
    match call.kind:
        case "submit":
            condition = {} if call.expected is None else {"expected_version": call.expected}
            return paths.JOBS, {"job": call.job, "request_id": call.request, **condition}
        case "stop" | "restart":
            return paths.join(job, call.kind), {"request_id": call.request}
        case "rollback":
            body = {"version": call.limit or None, "request_id": call.request}
            return paths.join(job, "rollback"), body
        case "scale":
            return paths.join(job, "scale"), {"replicas": call.limit, "request_id": call.request}
        case "promote":
            return paths.join(job, "promote"), {"version": call.limit or PROMOTED}
        case "read":
            return job, None
        case "list":
            return paths.JOBS, None
        case "put-secret":
            data = {"password": _PASSWORD, "unused": _PASSWORD, call.request: ""}  # so that each call is a change
            return paths.join(paths.SECRETS, "default", call.target), {"data": data}
        case "put-config":
            value = b64encode(call.request.encode()).decode()
            return paths.join(paths.CONFIG_MAPS, "default", call.target), {"data": {CONFIG_KEY: value}}
        case "quota":
            return paths.join(paths.NAMESPACES, call.target), {"put": {"allocations": str(call.limit)}}
        case "share":
            return paths.join(paths.NAMESPACES, call.target), {
                "put": {"jobs": str(call.limit), "replicas": str(3 * call.limit)}
            }
        case "unquota":
            return paths.join(paths.NAMESPACES, call.target, "remove"), {}
        case "overcommit":
            return paths.join(paths.POOLS, call.target), {"overcommit": {"cpu": str(call.limit)}}
        case "rebalance":
            return paths.join(paths.POOLS, call.target), {"rebalance": call.policy}
        case "reset-overcommit":
            return paths.join(paths.POOLS, call.target, "remove"), {}
        case "transfer-leader":
            return paths.join(paths.MEMBERS, "transfer"), {"to": call.target}
    return _node_request(call)


def _node_request(call: Call) -> tuple[str, dict[str, Any]]:
    """Return the (path, body) of an operator's call about a node. `evict` adds a taint that evicts allocations."""
    match call.kind:
        case "drain" if call.live:
            return paths.join(paths.NODES, call.target, "drain", live="true"), {}
        case "label":
            return paths.join(paths.NODES, call.target, "labels"), {"put": {"touched": "yes"}}
        case "taint" | "untaint" | "evict" | "unevict":
            taint = SPECIAL_TAINT if call.kind.endswith("taint") else EVICTING_TAINT
            path = paths.join(paths.NODES, call.target, "taints")
            key, _, rest = taint.partition("=")
            value, _, effect = rest.partition(":")
            if call.kind in ("taint", "evict"):
                return path, {"put": [{"key": key, "value": value, "effect": effect}]}
            return path, {"remove": [{"key": key, "effect": effect}]}
    return paths.join(paths.NODES, call.target, call.kind), {}


class _OperatorWriteResponse(Struct, frozen=True):
    """The fields that the history takes from the various responses to operators. Not every response has them."""

    index: int = 0
    version: int = 0


def classify_response(call: Call, response: ApiResponse) -> Outcome:
    """Classify a response as `ok`, `fail` or `info`."""
    if not isinstance(response.document, dict):
        return "info", {}, "not-understood"
    if call.kind in ("read", "list"):
        return _classify_read(call, response)
    if response.status not in (200, 201):
        return response.error_phase, {}, response.error_code
    written = response.decode(JobWriteResponse) if call.kind in JOB_WRITES else response.decode(_OperatorWriteResponse)
    return "ok", {"index": written.index, "version": written.version}, ""


def _classify_read(call: Call, response: ApiResponse) -> Outcome:
    """A missing job reads as version 0. A read has no effect, so any other error is a definite failure."""
    if response.status != 200:
        code = response.error_code
        return ("ok", {"version": 0}, code) if code == "no-such-job" else ("fail", {}, code)
    if call.kind == "read":
        return "ok", {"version": response.decode(JobDetail).version}, ""
    listed = response.decode(JobList)
    if listed.provisional:  # it omits the strong jobs
        return "fail", {}, "no-quorum"
    versions = {job.job: job.version for job in listed.jobs}
    return "ok", {"version": versions.get(qualified_name(call.target), 0)}, ""


class CallExecutor(Protocol):
    """The part of `Clients` that failover probes use."""

    async def execute(self, call: Call) -> bool:
        """Make a call with retries, and return whether it was acknowledged."""
        ...


class FailoverWorkload:
    """Run failover probes: write to the leader as a fault begins, write to another replica, then read from both.

    All calls use one job with zero replicas, so its history exposes stale reads and lost writes.

    Args:
        leader: Returns the current leader.
    """

    def __init__(
        self,
        probes: tuple[FailoverProbe, ...],
        clients: CallExecutor,
        replicas: tuple[str, ...],
        leader: Callable[[], str | None],
    ) -> None:
        self._probes = probes
        self._clients = clients
        self._replicas = replicas
        self._leader = leader

    async def run(self) -> None:
        """Start each probe at its planned time, and wait for all of them."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        async with asyncio.TaskGroup() as group:
            for probe in self._probes:
                await asyncio.sleep(start + probe.at_ms / 1000 - loop.time())
                group.create_task(self._run_probe(probe))

    async def _run_probe(self, probe: FailoverProbe) -> None:
        replicas, leader = self._replicas, self._leader()
        first = replicas.index(leader) if leader in replicas else 0
        at_leader, elsewhere = replicas[first], replicas[(first + probe.other) % len(replicas)]
        async with asyncio.TaskGroup() as group:
            for number in range(probe.writes):
                group.create_task(self._clients.execute(_probe_write(probe, number, at_leader)))
            if probe.transfer:
                group.create_task(
                    self._clients.execute(Call(0, "transfer-leader", probe.to, f"{probe.name}.to", at_leader))
                )
            await asyncio.sleep(probe.wait_ms / 1000)
            await self._clients.execute(_probe_write(probe, probe.writes, elsewhere))
            for kind, replica in product(("read", "list"), (at_leader, elsewhere)):
                read = Call(0, kind, PROBE_JOB, f"{probe.name}.{kind}.{replica}", replica)
                group.create_task(self._clients.execute(read))


def _probe_write(probe: FailoverProbe, number: int, replica: str) -> Call:
    request = f"{probe.name}.{number}"
    job: dict[str, Any] = {
        "name": PROBE_JOB,
        "kind": "batch",
        "replicas": 0,
        "command": ["/bin/sim-run", "0", "0"],
        "env": {"WRITTEN": request},
    }
    return Call(0, "submit", PROBE_JOB, request, replica, job)
