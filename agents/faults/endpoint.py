"""The agent's chaos endpoint, through which a harness injects faults and runs commands without the control plane.

| Request | Response |
| --- | --- |
| GET /v1/allocations | `NodeReport` |
| GET /v1/faults | Each `LeasedFault` by its ID |
| PUT /v1/faults/ID with a `LeasedFault` | `FaultReport` |
| DELETE /v1/faults/ID, with ``?by-hand`` unless the harness injected it | The final `FaultReport` |
| POST /v1/faults/ID with the targets whose volumes it is to act on, once | A `DiskProof` for each |
| PUT /v1/experiments/NAMESPACE with an `Experiment`, and DELETE | null |
| GET /v1/experiments/NAMESPACE, or POST to sync its disks first | `ExperimentReport` |
| PUT /v1/captures/ID with a `CaptureRequest` | The next `CaptureBatch` |
| DELETE /v1/captures/ID | null |
| POST /v1/crashes/NAMESPACE, which also begins or renews the watch | The next `CrashReport` |
| POST /v1/assertions/NAMESPACE with the last `reader` and the number of its records so far | `AssertionReport` |
| POST /v1/images with an `ImageRequest`, repeated until the fetch is done | `PrefetchReport` |
| POST /v1/probe?allocation=ID | Why a new run of its readiness probes failed, or "" |
| GET /v1/exec?allocation=ID | A WebSocket; see `Command` |
| GET /v1/dial?allocation=ID&port=PORT | A WebSocket; see `Dial` |

Every request needs the node's chaos token as its bearer token.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import re
import socket
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from aiohttp import WSMsgType, web

from agents.capture.protocol import CaptureRequest
from agents.capture.recorder import Captures
from agents.errors import NotRunning
from agents.exec import ExecSession
from agents.faults.crashes.watch import CrashWatches
from agents.faults.experiments import Experiments
from agents.faults.listening import is_listening
from agents.faults.prefetch import Prefetcher
from agents.faults.protocol import (
    FAULT_VARIABLE,
    SETUP_VARIABLE,
    STILL_STOPPING,
    Command,
    Dial,
    Experiment,
    FaultReport,
    LeasedFault,
    LocalAllocation,
    NodeReport,
    Output,
)
from agents.faults.syncs.faults import SyncFaults
from agents.faults.table import FaultTable
from agents.faults.tunnels import Tunnels, socket_in
from agents.faults.volumes import VolumeFaults
from agents.health.actions import HOST_NETWORK_ADDRESS, run_action
from agents.health.monitor import run_check
from agents.images.hook import ImageHook
from agents.network.addresses import AddressPool
from agents.prestart.checks import decode_checks
from agents.sandboxer import events, stop_reasons
from agents.sandboxer.core import OWN_EXITS
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.protocol import MAIN, join_name, split_name
from agents.supervision.reconcile import RUNNING, Reconciler
from cluster.errors import BadRequest, BodyTooLarge, ListenFailed, NotFound, SkerryError, TooManyRequests, Unauthorized
from cluster.http.problems import problem_of, problem_response, refusal_response
from cluster.net.interfaces import ListenLimits
from cluster.net.tcp import listen, web_response
from scheduler.model.agent_protocol import EXEC_CHUNK_BYTES, ExecStep, Key
from scheduler.model.commands import AllocationStatus
from scheduler.model.containers.images import ImageRequest
from scheduler.model.containers.task import Probe

KEY: Final = "agent.chaos_listen"
LIMITS: Final = ListenLimits(connections_max=512, head_bytes_max=16 << 10)
BODY_BYTES_MAX: Final = 4 << 20
MESSAGE_BYTES_MAX: Final = 256 << 10
READ_TIMEOUT_S: Final = 10.0
COMMANDS_MAX: Final = 128
COMMANDS_PER_ALLOCATION_MAX: Final = 12
"""Below the sandboxer's limit, which leaves room for probes."""
WAIT_MS: Final = 5_000
_FAULT_PATH: Final = re.compile(r"/v1/faults/([0-9A-Za-z-]{1,128})")
_EXPERIMENT_PATH: Final = re.compile(r"/v1/experiments/([0-9a-z-]{1,63})")
_CRASHES_PATH: Final = re.compile(r"/v1/crashes/([0-9a-z-]{1,63})")
_ASSERTIONS_PATH: Final = re.compile(r"/v1/assertions/([0-9a-z-]{1,63})")
_CAPTURE_PATH: Final = re.compile(r"/v1/captures/([0-9A-Za-z-]{1,128})")

T = TypeVar("T")


class ChaosEndpoint:
    """Serve one node's chaos endpoint to the holders of `token`."""

    def __init__(
        self,
        token: str,
        table: FaultTable,
        reconciler: Reconciler,
        addresses: AddressPool,
        captures: Captures,
        experiments: Experiments,
        syncs: SyncFaults,
        images: ImageHook,
    ) -> None:
        assert token, "the settings require a token"
        self._authorization = f"Bearer {token}".encode()
        self._table = table
        self._reconciler = reconciler
        self._addresses = addresses
        self._captures = captures
        self._experiments = experiments
        self._syncs = syncs
        self._images = images
        self._prefetcher = Prefetcher(images)
        self._volumes = VolumeFaults(experiments, table)
        self._crashes = CrashWatches(lambda: table.sandboxer().list())
        self._commands: Counter[str] = Counter()
        self._tunnels = Tunnels()

    @contextlib.asynccontextmanager
    async def serving(self, address: str) -> AsyncIterator[None]:
        """Listen on ``host:port``, or on a Unix socket if `address` is a path. Raises PortInUse or ListenFailed."""
        async with contextlib.AsyncExitStack() as stack:
            bound: socket.socket | str = address
            if address.startswith("/"):
                bound = _bind(Path(address))
                stack.callback(Path(address).unlink, missing_ok=True)
            listener = await listen(self._handle, bound, key=KEY, limits=LIMITS)
            stack.push_async_callback(listener.close)
            stack.callback(asyncio.create_task(self._table.run()).cancel)
            stack.callback(asyncio.create_task(self._crashes.run()).cancel)
            yield

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            given = request.headers.get("Authorization", "").encode(errors="replace")
            if not hmac.compare_digest(given, self._authorization):
                raise Unauthorized("the chaos token is missing or wrong", hint="use this cluster's chaos token")
            if (request.method, request.path) == ("GET", "/v1/exec"):
                return await self._exec(request)
            if (request.method, request.path) == ("GET", "/v1/dial"):
                return await self._dial(request)
            return web.Response(body=msgspec.json.encode(await self._respond(request)), content_type="application/json")
        except SkerryError as error:
            is_upgrade = "Upgrade" in request.headers
            return web_response(refusal_response(error) if is_upgrade else problem_response(problem_of(error, None)))

    async def _respond(self, request: web.BaseRequest) -> object:
        fault_path = _FAULT_PATH.fullmatch(request.path)
        capture_path = _CAPTURE_PATH.fullmatch(request.path)
        crashes_path = _CRASHES_PATH.fullmatch(request.path)
        assertions_path = _ASSERTIONS_PATH.fullmatch(request.path)
        if experiment_path := _EXPERIMENT_PATH.fullmatch(request.path):
            return await self._experiment(request, experiment_path[1])
        match request.method:
            case "GET" if request.path == "/v1/allocations":
                return await self._allocations()
            case "GET" if request.path == "/v1/faults":
                return self._table.faults()
            case "POST" if request.path == "/v1/probe":
                return await self._probe(request.query.get("allocation", ""))
            case "POST" if request.path == "/v1/images":
                image = await _read_body(request, ImageRequest, "image")
                return await self._prefetcher.poll(image, self._table.sandboxer().hello.uid_base)
            case "GET" if fault_path:
                sync = await self._syncs.held_sync(fault_path[1])
                return [sync] if sync else []
            case "PUT" if fault_path:
                return await self._put(fault_path[1], await _read_body(request, LeasedFault, "fault"))
            case "POST" if fault_path:
                return await self._volumes.apply(fault_path[1], await _read_body(request, list[str], "target list"))
            case "DELETE" if fault_path:
                return await self._heal(fault_path[1], by_hand="by-hand" in request.query)
            case "POST" if crashes_path:
                return await self._crashes.read(crashes_path[1])
            case "POST" if assertions_path:
                reader, known = await _read_body(request, tuple[str, int], "cursor")
                return await asyncio.to_thread(self._experiments.assertions(assertions_path[1]).read, reader, known)
            case "PUT" if capture_path:
                return self._captures.read(capture_path[1], await _read_body(request, CaptureRequest, "capture"))
            case "DELETE" if capture_path:
                self._captures.remove(capture_path[1])
                return None
        raise NotFound(f"the chaos endpoint has no {request.method} {request.path[:200]}", hint="check the request")

    async def _experiment(self, request: web.BaseRequest, namespace: str) -> object:
        if request.method == "PUT":
            experiment = await _read_body(request, Experiment, "experiment")
            await self._experiments.begin(namespace, experiment, list(self._reconciler.live()))
        elif request.method == "DELETE":
            await self._experiments.end(namespace)
        else:
            report = await self._experiments.report(namespace, sync=request.method == "POST")
            return msgspec.structs.replace(report, unreachable_syncs=await self._syncs.unreachable(namespace))
        return None

    async def _put(self, fault_id: str, fault: LeasedFault) -> FaultReport:
        if fault.processes is not None and fault.processes.on_volumes and fault_id not in self._table.faults():
            await self._volumes.check(fault.processes)
        if fault.processes is not None and fault.processes.on_syncs:
            return await self._syncs.put(fault_id, fault)
        return await self._table.put(fault_id, fault)

    async def _heal(self, fault_id: str, *, by_hand: bool) -> FaultReport:
        fault = self._table.faults().get(fault_id)
        if fault is None:  # the gate may have it from an earlier agent
            await self._syncs.forget(fault_id)
        elif fault.processes is not None and fault.processes.on_syncs:
            return await self._syncs.remove(fault_id, fault.processes, by_hand=by_hand)
        full = self._table.with_full_disks()
        proofs = await self._volumes.finish(fault_id)
        report = await self._table.remove(fault_id, by_hand=by_hand)
        if full != self._table.with_full_disks():
            await self._experiments.update_ballast()
        return msgspec.structs.replace(report, disks=report.disks | proofs)

    async def _allocations(self) -> NodeReport:
        """Describe the newest attempt of each allocation on this node, so that the harness can aim its faults."""
        records = await self._table.sandboxer().list()
        pids = [record.pid for record in records if record.pid and record.exit is None]
        listening = await asyncio.to_thread(lambda: set(filter(is_listening, pids)))
        by_key = {(record.allocation, record.epoch): record for record in records}
        by_attempt: defaultdict[Key, list[WorkloadRecord]] = defaultdict(list)
        for record in records:
            by_attempt[split_name(record.allocation)[0], record.epoch].append(record)

        # A record without a container name is the attempt's own. Later ones in this order replace earlier ones, so a
        # live attempt wins over one that has ended, and otherwise the higher epoch wins.
        attempts = [record for record in records if not split_name(record.allocation)[1]]
        newest: dict[str, LocalAllocation] = {}
        for attempt in sorted(attempts, key=lambda record: (_is_live(record), record.epoch)):
            newest[attempt.allocation] = _describe(attempt, by_attempt[attempt.allocation, attempt.epoch], listening)
        for assigned in self._reconciler.running():  # the sandboxer does not know attempts that are being prepared
            if (assigned.allocation, assigned.epoch) not in by_key:
                # The other nodes must know the address before the first packet, or that packet escapes their faults.
                address = self._addresses.address_of((assigned.allocation, assigned.epoch))
                newest[assigned.allocation] = LocalAllocation(
                    assigned.allocation, assigned.epoch, assigned.attempt, address, "starting"
                )

        for name, listed in newest.items():
            not_started = _why_not_started(by_key.get((name, listed.epoch)), by_attempt[name, listed.epoch])
            assignment = self._reconciler.assignment((name, listed.epoch))
            ports = assignment.ports if assignment and listed.address else ()
            newest[name] = msgspec.structs.replace(
                listed,
                not_started=not_started,
                shell_error=self._experiments.toolbox.without_shell.get((name, listed.epoch), ""),
                is_held=self._table.holds(name),
                pull=self._images.store.pull_state((name, listed.epoch)),
                host_ports=tuple((port.protocol.lower(), port.host_port) for port in ports if port.host_port),
            )
        return NodeReport(
            str(self._addresses.subnet or ""),
            tuple(newest.values()),
            self._addresses.bridge_error,
            tuple(self._images.foreign),
        )

    def _running(self, allocation: str) -> AllocationStatus:
        records = (self._reconciler.record((allocation, epoch)) for epoch in self._reconciler.live_epochs(allocation))
        record = next((record for record in records if record is not None and record.state == RUNNING), None)
        if record is None:
            raise NotRunning(f"{allocation[:200]} is not running", hint="wait until it runs")
        return record

    async def _current_pid(self, allocation: str, epoch: int) -> int:
        """Return a live process of an attempt. The PID in its status may predate a restart. Raises NotRunning."""
        for record in await self._table.sandboxer().list():
            is_of_attempt = (split_name(record.allocation)[0], record.epoch) == (allocation, epoch)
            if is_of_attempt and record.pid and record.exit is None:
                return record.pid
        raise NotRunning(f"{allocation} has exited", hint="wait until it runs")

    async def _dial(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            dial = msgspec.convert(dict(request.query), Dial, strict=False)
        except msgspec.ValidationError as error:
            raise BadRequest(f"invalid query: {error}", hint="use the same version as the agent") from None
        record = self._running(dial.allocation)
        pid = await self._current_pid(dial.allocation, record.epoch) if dial.to else 0
        try:
            sock = socket_in(pid, record.address) if dial.to else socket.socket()
        except (FileNotFoundError, ProcessLookupError):
            raise NotRunning(f"{dial.allocation} has exited", hint="wait until it runs") from None
        except OSError as error:
            raise BadRequest(f"no socket for {dial.allocation}: {error.strerror}", hint="use another member") from None
        channel = web.WebSocketResponse(max_msg_size=MESSAGE_BYTES_MAX, compress=False, timeout=1.0)
        with sock, self._tunnels.slot() as tunnel, contextlib.suppress(OSError):
            await channel.prepare(request)
            await tunnel.carry(channel, sock, dial.to or record.address or HOST_NETWORK_ADDRESS, dial.port)
        return channel

    async def _exec(self, request: web.BaseRequest) -> web.StreamResponse:
        allocation = request.query.get("allocation", "")
        record = self._running(allocation)
        client = self._table.sandboxer()
        channel = web.WebSocketResponse(max_msg_size=MESSAGE_BYTES_MAX, compress=False, timeout=1.0)
        # The harness notices that the WebSocket closes without a result. TypeError: the first message is not binary.
        with self._command_slot(allocation), contextlib.suppress(OSError, TypeError, msgspec.MsgspecError):
            await channel.prepare(request)
            command = msgspec.msgpack.decode(await channel.receive_bytes(timeout=READ_TIMEOUT_S), type=Command)
            if fault := command.env.get(FAULT_VARIABLE):
                self._table.trace_command(fault[:200], allocation)
            may_start_daemon = fault or SETUP_VARIABLE in command.env
            on_exit = partial(self._crashes.adopt_daemons, allocation) if may_start_daemon else None
            with contextlib.closing(
                ExecSession(client, allocation, record.epoch, command.start, command.env, on_exit)
            ) as session:
                await _relay(channel, session, command.timeout_s)
        return channel

    async def _probe(self, allocation: str) -> str:
        client = self._table.sandboxer()
        records = [record for record in await client.list() if split_name(record.allocation)[0] == allocation]
        if not (probes := _readiness_probes(records)):
            return "it is not running"
        with self._command_slot(allocation):
            for record, probe in probes:
                if failure := await run_check(run_action, client, record, probe.action, probe.timeout_seconds):
                    return failure
        return ""

    @contextlib.contextmanager
    def _command_slot(self, allocation: str) -> Iterator[None]:
        if self._commands[allocation] >= COMMANDS_PER_ALLOCATION_MAX or self._commands.total() >= COMMANDS_MAX:
            raise TooManyRequests(f"too many commands run in {allocation} or on its node", hint="use fewer clients")
        self._commands[allocation] += 1
        try:
            yield
        finally:
            self._commands -= Counter([allocation])


def _is_live(attempt: WorkloadRecord) -> bool:
    """Return whether an attempt has not exited, or its node will start it again."""
    return attempt.exit is None or attempt.awaits_restart


def _describe(attempt: WorkloadRecord, records: list[WorkloadRecord], listening_pids: set[int]) -> LocalAllocation:
    """Describe an attempt as the sandboxer knows it. `records` are those of the attempt and of its containers."""
    # Probes and clients run in a pod's main container, so its state is the allocation's.
    main_name = join_name(attempt.allocation, MAIN)
    main = next((record for record in records if record.allocation == main_name), attempt)
    current = main if attempt.exit is None else attempt
    allocation = LocalAllocation(
        id=attempt.allocation,
        epoch=attempt.epoch,
        attempt=attempt.attempt,
        address=attempt.address,
        state="running",
        restarts=main.restarts,
        has_probe="readiness" in decode_checks(current.checks).probes,
        probe_timeout_s=sum(probe.timeout_seconds for _, probe in _readiness_probes(records)),
        pid=current.pid if current.exit is None else 0,
        exits=sum(record.restarts + (record.exit is not None) for record in records),
    )
    if current.exit is not None:
        if current.exit.reason == stop_reasons.KILLED and _is_live(attempt):
            # A fault killed it. That causes no backoff, so only the fault holds its next run back.
            return msgspec.structs.replace(allocation, state="starting")
        state = "stopped" if current.exit.reason == stop_reasons.STOPPED else "exited"
        is_fenced = current.exit.reason == stop_reasons.LEASE
        return msgspec.structs.replace(allocation, state=state, is_backing_off=_is_live(attempt), is_fenced=is_fenced)
    if current.paused or current.state == events.STARTING:
        return msgspec.structs.replace(allocation, state="paused" if current.paused else "starting")
    if attempt.address:  # on the host's network, an open port could belong to any process
        return msgspec.structs.replace(allocation, is_listening=current.pid in listening_pids)
    return allocation


def _readiness_probes(records: list[WorkloadRecord]) -> list[tuple[WorkloadRecord, Probe]]:
    """Return each running container that has a readiness probe, with that probe."""
    probes = [(record, decode_checks(record.checks).probes.get("readiness")) for record in records]
    return [(record, probe) for record, probe in probes if probe and record.state == events.RUNNING]


def _why_not_started(attempt: WorkloadRecord | None, records: list[WorkloadRecord]) -> str:
    """Return why one of an attempt's containers has not been started (again), or "" if all have.

    After a heal, the harness waits for "". A program that exited by itself counts as started: its crash is a finding
    about the system under test, while a failure to start it is not.

    Args:
        attempt: The attempt's own record, or None if the sandboxer does not know it yet.
        records: The records of the attempt and of its containers.
    """
    preparing = "its node is still preparing it"
    if attempt is not None and attempt.exit is not None and not attempt.awaits_restart:
        end = attempt.exit
        if end.reason in (stop_reasons.KILLED, stop_reasons.STOPPED, stop_reasons.LEASE):
            return "it was stopped or fenced"
        # A failed probe may have been stopping the first run already when the fault hit it.
        may_predate_fault = end.reason == stop_reasons.UNHEALTHY and not any(record.restarts for record in records)
        has_run = end.reason in OWN_EXITS and not may_predate_fault
        return "" if has_run else end.detail or f"it ended as {end.reason}"
    if any(record.is_stopping_for_fault for record in records):
        return STILL_STOPPING
    for record in records:
        if record.exit is not None and record.exit.reason in (events.START_FAILED, events.NODE_FAULT):
            return record.exit.detail or "its start failed"
        if record.state == events.STARTING or (record.exit is not None and record.exit.reason == stop_reasons.KILLED):
            return preparing
        # A run that is being cleaned up may never have executed its program. Only its exit will tell.
        if record.state == events.STOPPING and not record.stop_reason:
            return "its last run is being cleaned up"
    has_container = any(not record.is_pod for record in records)
    return "" if has_container else preparing


async def _relay(channel: web.WebSocketResponse, session: ExecSession, timeout_s: float) -> None:
    """Copy a command's streams until it exits, the harness disconnects or the timeout expires."""

    async def copy_input() -> None:
        offset = 0
        while (message := await channel.receive()).type is WSMsgType.BINARY:
            step = ExecStep(stdin=message.data[:EXEC_CHUNK_BYTES], offset=offset, eof=not message.data, wait_ms=WAIT_MS)
            offset += len(step.stdin)
            while (await session.step(0, step)).written < offset:
                pass

    async def copy_output() -> None:
        read = (0, 0)
        while True:  # an idle command gets empty messages, and sending them reveals a dead harness
            reply = await session.step(0, ExecStep(read=read, wait_ms=WAIT_MS))
            output = Output(reply.stdout, reply.stderr, reply.status, reply.error, session.never_started)
            await channel.send_bytes(msgspec.msgpack.encode(output))
            if reply.status is not None or reply.error:
                return
            read = (read[0] + len(reply.stdout), read[1] + len(reply.stderr))

    tasks = [asyncio.create_task(copy_input()), asyncio.create_task(copy_output())]
    try:
        await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _read_body(request: web.BaseRequest, body_type: type[T], noun: str) -> T:
    length = request.content_length
    if length is None or length > BODY_BYTES_MAX:
        raise BodyTooLarge(f"a {noun} needs a Content-Length of at most {BODY_BYTES_MAX}", hint="use fewer links")
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            return msgspec.json.decode(await request.content.readexactly(length), type=body_type)
    except (msgspec.MsgspecError, UnicodeError, RecursionError, OSError, EOFError) as error:
        raise BadRequest(f"invalid {noun}: {error}", hint="use the same version as the agent") from None


def _bind(path: Path) -> socket.socket:
    """Bind a Unix socket that only its owner can use, however long its directory's path is."""
    sock = socket.socket(socket.AF_UNIX)
    try:
        directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
        try:
            if path.is_socket():
                path.unlink()
            os.fchmod(sock.fileno(), 0o600)  # Linux gives this mode to the file
            sock.bind(f"/proc/self/fd/{directory}/{path.name}")
        finally:
            os.close(directory)
    except OSError as error:
        sock.close()
        raise ListenFailed(f"cannot listen on {path}: {error.strerror or error}", hint=f"check {KEY}") from None
    return sock
