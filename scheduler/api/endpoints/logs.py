"""Log endpoint: read the output of one allocation, or of all allocations of a job.

The cursor is opaque to clients. It is the URL-safe base64 of a JSON object with one cursor per allocation.
Its keys are the allocations' indexes, because 64 full names would not fit in a request line.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
from typing import Annotated

import msgspec
import numpy as np
from msgspec import Meta, Struct

from cluster.errors import BadRequest
from cluster.http.server import Call
from scheduler.api.common import JobReadQuery, Services
from scheduler.errors import AllocationNotFound
from scheduler.model.commands import Epoch
from scheduler.model.containers.task import Name, Task
from scheduler.model.lifecycle import LIVE
from scheduler.model.responses.allocations import Allocation, Attempt
from scheduler.model.responses.logs import LogPage
from scheduler.model.types import NO_CRON, AllocationState, ContainerStatus, job_id
from scheduler.sessions.logs import ALLOCATIONS_MAX, LINES_MAX, WAIT_MS_MAX
from scheduler.state.tables.allocations import IS_LIVE, NONE

CURSOR_BYTES_MAX = 16 << 10
RESTART_POLL_MS = 250
"""How long a long poll is held while there is no running attempt to wait on."""


class LogsQuery(JobReadQuery, frozen=True):
    """Query parameters for reading logs."""

    cursor: Annotated[str, Meta(max_length=CURSOR_BYTES_MAX)] = ""
    lines_max: Annotated[int, Meta(ge=1, le=LINES_MAX)] = 1000
    wait_ms: Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)] = 0
    """How long to wait for new output (long polling)."""
    container: Name | None = None
    """Read the output of this container instead of the main one."""
    previous: bool = False
    """Read the run before the container's last restart, or the run that has exited and awaits one."""
    epoch: Epoch = 0
    """Read all runs of the attempt with this epoch."""
    raw: bool = False
    """Return base64 `data` and the number of `skipped` (trimmed) bytes before it, instead of lines of text."""


_cursor_decoder = msgspec.json.Decoder(dict[str, str])


def container_suffix(owner: str, task: Task, name: str | None) -> str:
    """Return what follows an allocation's ID to name one of its containers on the node. Raises AllocationNotFound."""
    others = [container.name for container in (*task.init_containers, *task.containers)]
    if name in others:
        return f"/{name}"
    if name not in (None, task.container_name):
        raise AllocationNotFound(
            f"{owner} has no container {name}", hint=f"it has {', '.join((task.container_name, *others))}"
        )
    return ""


class LogsHandler:
    """Handler for `/v1/logs`."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def show(self, call: Call) -> LogPage:
        """Return the lines after the cursor, for allocation ``namespace/name.0`` or job ``namespace/name``."""
        query: LogsQuery = call.query
        by_index = decode_cursor(query.cursor)
        await self._services.read_barrier(query)
        placed, is_single, is_active = self._allocations(call.path["namespace"], call.path["name"])
        job = self._services.state.store.jobs.by_id[placed[0].id.rpartition(".")[0]]
        is_scheduled = job.spec.cron != NO_CRON and not job.stopped
        suffix = container_suffix(job.id, job.spec.workload.task, query.container)
        # The client's cursor is keyed by allocation index, but agents name a log by allocation ID and container.
        cursors = {f"{job.id}.{index}{suffix}": cursor for index, cursor in by_index.items()}
        if query.previous:
            container = query.container or job.spec.workload.task.container_name
            sources = _previous_runs(call.path["name"], placed, suffix, container)
        elif query.epoch:
            sources = _attempts_with_epoch(call.path["name"], placed, suffix, query.epoch)
        else:
            sources = _Sources({allocation.id + suffix: allocation.node for allocation in placed if allocation.node})
        if query.raw and not is_single:
            raise BadRequest("raw output needs a single allocation", hint=f"name one, such as {placed[0].id}")
        output = await self._services.log_reader.read(
            sources.nodes, cursors, lines_max=query.lines_max, wait_ms=query.wait_ms, runs=sources.runs, raw=query.raw
        )
        # An agent knows only that its attempt has ended. The cluster state says whether another will follow.
        expects_more = sources.runs is None and (is_scheduled or is_active)
        if output.ended and expects_more and not output.lines:
            # The agents responded at once. Without a delay, a client that follows the log would poll in a tight loop.
            await asyncio.sleep(min(query.wait_ms, RESTART_POLL_MS) / 1000)
        # An allocation that has not started yet has no log, and that is not an error.
        starting = {allocation.id + suffix for allocation in placed if allocation.state == AllocationState.PLACED}
        by_index = {name.removesuffix(suffix).rpartition(".")[2]: cursor for name, cursor in output.cursors.items()}
        return LogPage(
            lines=output.lines,
            cursor=encode_cursor(by_index),
            ended=output.ended and not expects_more,
            current=output.current,
            errors={key: code for key, code in output.errors.items() if code != "no-logs" or key not in starting},
        )

    def _allocations(self, namespace: str, name: str) -> tuple[list[Allocation], bool, bool]:
        """Look up the named allocation, or those of the named job. Raise unless one has been placed.

        Returns:
            The first `ALLOCATIONS_MAX` placed ones, whether there is only one, and whether any is pending or live.
        """
        key = job_id(namespace, name)
        state = self._services.state
        if "." in name:
            allocation = state.allocation(key)
            if allocation is None:
                raise AllocationNotFound(
                    f"there is no allocation {key}", hint=f"see `skerry job show {key.rpartition('.')[0] or key}`"
                )
            if allocation.node is None:
                raise AllocationNotFound(f"{key} has not been placed yet", hint="see `skerry explain`")
            return [allocation], True, allocation.waiting or allocation.state in LIVE
        job = state.store.jobs.get(key)
        if job is None:
            raise self._services.job_not_found(key)
        count = len(state.listing(key, 2))  # two are enough to tell none, one and several apart
        if not count:
            raise AllocationNotFound(f"{key} has no allocations", hint=f"see `skerry explain {key}`")
        ordinals = np.flatnonzero(job.newest != NONE)
        is_live = IS_LIVE[state.store.attempts.states(job.newest[ordinals])]
        if job.is_system:
            ordinals = ordinals[is_live | np.array([job.wants(ordinal) for ordinal in ordinals.tolist()], dtype=bool)]
        found = [state.allocation(job.allocation(ordinal)) for ordinal in ordinals[:ALLOCATIONS_MAX].tolist()]
        if not found:
            raise AllocationNotFound(f"no allocation of {key} has been placed yet", hint=f"see `skerry explain {key}`")
        return list(filter(None, found)), count == 1, bool(len(job.pending) or is_live.any())


class _Sources(Struct, frozen=True):
    """The logs to read. Each key is an allocation's ID with its `container_suffix`."""

    nodes: dict[str, str]
    """The node that has each log."""
    runs: dict[str, tuple[int, int | None]] | None = None
    """The (epoch, run) to read, or None to follow the current attempts."""


def _previous_runs(name: str, placed: list[Allocation], suffix: str, container: str) -> _Sources:
    """Select the container's previous run in each allocation that has one. Raises AllocationNotFound if none has."""
    nodes: dict[str, str] = {}
    runs: dict[str, tuple[int, int | None]] = {}
    for allocation in placed:
        previous = _previous(allocation, container)
        if previous is not None:
            attempt, run = previous
            runs[allocation.id + suffix] = (attempt.epoch, run)
            if attempt.node:
                nodes[allocation.id + suffix] = attempt.node
    if not runs:
        raise AllocationNotFound(f"{name} has no previous run", hint="it was never restarted")
    return _Sources(nodes, runs)


def _attempts_with_epoch(name: str, placed: list[Allocation], suffix: str, epoch: int) -> _Sources:
    """Select all runs of the current or earlier attempts with this epoch. Raises AllocationNotFound if none has it."""
    attempts = (attempt for allocation in placed for attempt in (allocation, *allocation.previous))
    nodes = {attempt.id + suffix: attempt.node for attempt in attempts if attempt.node and attempt.epoch == epoch}
    if not nodes:
        raise AllocationNotFound(f"{name} has no attempt with epoch {epoch}", hint="see `skerry job show`")
    return _Sources(nodes, dict.fromkeys(nodes, (epoch, None)))


def _previous(allocation: Allocation, container: str) -> tuple[Attempt, int | None] | None:
    """Return the attempt and the `LogsRequest.run` that `LogsQuery.previous` selects, if any."""

    def status_in(attempt: Attempt) -> ContainerStatus | None:
        return next((status for status in attempt.containers if status.name == container), None)

    if not allocation.waiting and (status := status_in(allocation)):
        if status.awaits_restart:
            return allocation, status.restarts
        if status.restarts:
            return allocation, status.restarts - 1
    attempt = allocation if allocation.waiting else next(iter(allocation.previous), None)
    if attempt is None:
        return None
    status = status_in(attempt)
    return attempt, status.restarts if status else None


def encode_cursor(cursors: dict[str, str]) -> str:
    """Combine the cursors of several allocations into one string."""
    return base64.urlsafe_b64encode(msgspec.json.encode(cursors)).decode().rstrip("=") if cursors else ""


def decode_cursor(text: str) -> dict[str, str]:
    """Inverse of `encode_cursor`; raises BadRequest."""
    if not text:
        return {}
    try:
        return _cursor_decoder.decode(base64.urlsafe_b64decode(text + "=" * (-len(text) % 4)))
    except (binascii.Error, ValueError, msgspec.DecodeError, msgspec.ValidationError):
        raise BadRequest(
            "?cursor= is not a cursor", hint="omit it, or pass the cursor from the previous response"
        ) from None
