"""Carry out `restart_rules`: wait for the backoff, and then start a container again or end its attempt.

An allocation is handed back at the end of its backoff, just after a quorum has answered, and the replicas replace it at
once. Handing it back at the exit would leave it down if a partition began during the backoff. That is likely, because
many programs exit as soon as the network fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from agents.prestart.hooks import NodeFault, PrestartFailed
from agents.sandboxer import events, stop_reasons
from agents.sandboxer.messages import Health, WorkloadRecord
from agents.sandboxer_client import SandboxClient, SandboxerRefused
from agents.supervision import restart_rules
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.task import Container
from scheduler.model.lifecycle import BACKOFF_MAX_MS, backoff_ms
from scheduler.model.types import Exit, ExitReason

log = structlog.get_logger(__name__)

RETRY_S: Final = 0.5
REFUSALS_MAX: Final = 20
"""How often in a row the sandboxer may reject a container's start, such as for a full disk, before the start fails."""


class SupervisedAttempt(Struct, frozen=True):
    """What a supervisor can do with its attempt."""

    assignment: Callable[[], Assignment]
    """Return the newest copy of the assignment."""
    start: Callable[[Container, dict[str, Any]], Awaitable[object]]
    """Run the hooks and start a container with further spec fields. Raises PrestartFailed or SandboxerRefused."""
    is_replaceable: Callable[[], Awaitable[bool]]
    """Find out whether a quorum would learn of the attempt's end now. This can take a heartbeat interval."""


async def start_container(
    start: Callable[[], Awaitable[object]], may_give_up: Callable[[Exit], Awaitable[bool]]
) -> Exit | None:
    """Repeat `start` until it succeeds or the attempt is stopping, or return a failure that `may_give_up` accepts."""
    refusals, delay_s = 0, RETRY_S
    while True:
        try:
            await start()
            return None
        except SandboxerRefused as error:
            if error.reason in (events.NOT_RUNNING, events.SPEC_CHANGED):  # the latter: an earlier agent started it
                return None
            refusals += 1
            if error.retry_may_help and refusals <= REFUSALS_MAX:
                await asyncio.sleep(RETRY_S)
                continue
            why, is_node_fault = f"{error.reason}: {error.message}", error.retry_may_help
        except PrestartFailed as error:
            why, is_node_fault = str(error), isinstance(error, NodeFault)
        reason = ExitReason.NODE_FAULT if is_node_fault else ExitReason.START_FAILED
        failure = Exit(None, None, reason, status_known=False, detail=why[: restart_rules.DETAIL_CHARS_MAX])
        if await may_give_up(failure):
            return failure
        log.warning("cannot restart a container", why=why)
        delay_s = min(2 * delay_s, BACKOFF_MAX_MS / 1000)
        await asyncio.sleep(delay_s)


async def restart_single(record: WorkloadRecord, attempt: SupervisedAttempt, client: SandboxClient) -> None:
    """Restart an attempt's only container, whose record `awaits_restart`, or end the attempt."""
    key = (record.allocation, record.epoch)
    status = restart_rules.single_status(record)
    assert status is not None, "a container that awaits its restart has a status"
    history = restart_rules.history_after(record, record.ran_ms)
    runs = record.restarts + 1

    await asyncio.sleep(backoff_ms(history.streak) / 1000)
    assignment = attempt.assignment()
    # The end of the attempt settles a migration. In a live one, the other node may already have the workload's state.
    prefers_end = assignment.migration is not None or restart_rules.should_hand_back(assignment, history)
    is_handed_back = prefers_end and await attempt.is_replaceable()
    migration = attempt.assignment().migration
    failure = None
    if not is_handed_back and not (migration and migration.is_live):
        fields = restart_rules.single_run_fields(assignment, runs, history)
        start = partial(attempt.start, assignment.workload.task, fields)
        failure = await start_container(start, may_give_up=lambda _: attempt.is_replaceable())
        if failure is None:
            return

    health = Health(
        started=True,
        ready=False,
        containers=msgspec.json.encode([replace(status, state="exited")]).decode(),
        outcome=failure,
    )
    await client.set_health(*key, health)
    await client.stop(*key, reason=stop_reasons.FINISHED)
