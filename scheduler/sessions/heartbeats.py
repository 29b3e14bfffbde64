"""Renew a node's lease for each of its heartbeats, and confirm the heartbeat once the leader has granted it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from cluster.errors import SkerryError
from scheduler.leases.renewals import GRANTED, REREGISTER_CODES, Grant, NodeRenewer, Renewal, RenewalResult
from scheduler.model.agent_protocol import AgentHello, HeartbeatConfirmed, LogPosition
from scheduler.sessions.connection import SessionConnection
from scheduler.sessions.tasks import SessionTasks

RENEW_RETRY_S = 1.0
RENEWALS_MAX = 16
"""Maximum number of concurrent lease renewals per session."""


class HeartbeatConfirmer:
    """The lease renewals of one session. A confirmation also carries new replicas and a status acknowledgement."""

    def __init__(
        self,
        connection: SessionConnection,
        tasks: SessionTasks,
        hello: AgentHello,
        renewals: NodeRenewer,
        joined_addresses: Callable[[], tuple[str, ...]],
        take_acknowledgement: Callable[[], int],
        position: Callable[[], LogPosition | None],
        fallback_of: Callable[[str], tuple[str, str] | None],
    ) -> None:
        self._connection = connection
        self._tasks = tasks
        self._hello = hello
        self._renewals = renewals
        self._joined_addresses = joined_addresses
        self._take_acknowledgement = take_acknowledgement
        self._position = position
        self._fallback_of = fallback_of
        self._heartbeat = self._confirmed = 0
        self._addresses_sent: tuple[str, ...] = ()
        self._renewing = self._renewed = 0
        """The number of renewals in progress, and the heartbeat of the last one that was started."""

    def on_heartbeat(self, number: int) -> None:
        """Renew the lease, and then confirm this heartbeat."""
        self._heartbeat = number
        self._start_renewal()

    def _start_renewal(self) -> None:
        """Renew the lease for the last heartbeat. Renewals overlap, because one may take longer than the interval."""
        if self._renewing < RENEWALS_MAX:
            self._renewing += 1
            self._renewed = self._heartbeat
            self._renew(self._heartbeat)

    def _renew(self, number: int) -> None:
        """Forward a heartbeat to the leader. This is most of an idle replica's work, so it usually needs no task."""
        renewal = Renewal(self._hello.node, self._hello.incarnation, number)
        self._renewals.start_renewal(renewal, partial(self._on_renewed, number))

    def _on_renewed(self, number: int, result: RenewalResult) -> None:
        try:
            if self._tasks.is_open:
                self._answer_heartbeat(number, result)
        except Exception as error:  # the caller renews the leases of other sessions too
            self._tasks.fail(error)

    def _answer_heartbeat(self, number: int, result: RenewalResult) -> None:
        if isinstance(result, SkerryError):
            self._tasks.start(partial(self._retry_renewal, number))
            return
        index, grant = result
        if grant.code in REREGISTER_CODES:
            why, hint = "the node has to register again", "open a new session"
            self._tasks.start(partial(self._connection.reject, grant.code, why, hint))
            return
        if grant.code == GRANTED and number >= self._confirmed:
            confirmation = self._confirm(number, index, grant)
            if not self._connection.try_send(confirmation):
                self._tasks.start(partial(self._send_confirmation, confirmation))
                return
        self._end_renewal()

    def _confirm(self, number: int, index: int, grant: Grant) -> HeartbeatConfirmed:
        joined = self._joined_addresses()
        changed = joined if joined != self._addresses_sent else ()
        self._confirmed, self._addresses_sent = number, joined
        return HeartbeatConfirmed(
            number,
            index,
            grant.lease_ms,
            grant.registration,
            changed,
            grant.heartbeat_ms,
            self._take_acknowledgement(),
            self._position(),
            self._fallback_of(self._hello.node),
        )

    async def _send_confirmation(self, confirmation: HeartbeatConfirmed) -> None:
        await self._connection.send(confirmation)
        self._end_renewal()

    async def _retry_renewal(self, number: int) -> None:
        """Retry a failed renewal until the next heartbeat arrives, which takes many seconds in a large cluster."""
        await asyncio.sleep(RENEW_RETRY_S)
        if number == self._heartbeat:
            self._renew(number)
        else:
            self._end_renewal()

    def _end_renewal(self) -> None:
        self._renewing -= 1
        if self._renewed != self._heartbeat:  # it arrived while too many renewals were in progress
            self._start_renewal()
