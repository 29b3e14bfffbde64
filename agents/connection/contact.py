"""Tell from confirmed heartbeats whether the node reaches a quorum."""

from __future__ import annotations

import asyncio
import contextlib

from agents.connection import lease
from agents.connection.session import Dialer
from agents.network.interfaces import WorkloadNetwork
from cluster.protocols import Clock
from cluster.telemetry.trace import lease_sample
from scheduler.model.agent_protocol import HeartbeatConfirmed
from scheduler.protocols import Trace

SESSION_CHECK_S = 0.1
CUT_OFF_S = 2.0
"""A node without a session takes its catalog as frozen once no heartbeat has been confirmed for this long."""


class QuorumContact:
    """Follow the confirmations of the node's heartbeats, and trace the leases that they grant."""

    def __init__(self, node: str, dialer: Dialer, clock: Clock, tracer: Trace) -> None:
        self._node = node
        self._dialer = dialer
        self._clock = clock
        self._tracer = tracer
        self._lease_sampler = lease.LeaseTraceSampler(lease_sample(tracer.heartbeat_sample))
        self._next_confirmation = asyncio.Event()
        self._accepted_ns = 0
        self._confirmed_ns: int | None = None
        """When the last heartbeat was confirmed, or before that, when the agent first dialed."""

    def dialing_started(self) -> None:
        """Note that the agent dials the replicas. Until its first dial, it is starting and expects no response."""
        if self._confirmed_ns is None:
            self._confirmed_ns = lease.now_ns(self._clock)

    def session_started(self) -> None:
        """Note that a replica has accepted a session."""
        self._accepted_ns = lease.now_ns(self._clock)

    def confirmed(self, sent_ns: int) -> float:
        """Note a confirmation. Return the session's age in seconds when the heartbeat was sent."""
        self._dialer.confirmed()
        self._confirmed_ns = lease.now_ns(self._clock)
        self._next_confirmation.set()
        self._next_confirmation = asyncio.Event()
        return (sent_ns - self._accepted_ns) / 1e9

    def silent_ms(self) -> int:
        """Return how long the node has waited in vain for a confirmed heartbeat, in milliseconds.

        The wait counts from the last confirmation, or from the first dial if there has been none. It is 0 while a
        session with a confirmed heartbeat is open, because such a session ends when a confirmation is overdue.
        """
        if self._confirmed_ns is None or (self._dialer.connected and self._confirmed_ns >= self._accepted_ns):
            return 0
        return (lease.now_ns(self._clock) - self._confirmed_ns) // lease.MS_NS

    async def watch(self, network: WorkloadNetwork) -> None:
        """Tell the network when the node loses the quorum, and when it regains it."""
        is_cut_off = True  # the previous agent may have been
        while True:
            confirmation = self._next_confirmation
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CUT_OFF_S):
                    await confirmation.wait()
            if not confirmation.is_set() and not self._dialer.connected:
                is_cut_off = True
                network.set_cut_off(True)
                network.subscription.session_lost()
            elif confirmation.is_set() and is_cut_off:
                is_cut_off = False
                network.set_cut_off(False)

    async def reaches_quorum(self) -> bool:
        """Wait for the next confirmed heartbeat. Return False if the session ends first, as it does without them."""
        confirmation = self._next_confirmation
        while self._dialer.connected and not confirmation.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SESSION_CHECK_S):
                    await confirmation.wait()
        return confirmation.is_set()

    def trace_lease(self, message: HeartbeatConfirmed, sent_ns: int, deadline_ns: int) -> None:
        """Trace a new lease, or a renewal if it is in the sample."""
        now_ns = lease.now_ns(self._clock)
        action = self._lease_sampler.confirmed(now_ns, deadline_ns, message.registration)
        if action:
            self._tracer.emit(
                "lease",
                do=action,
                node=self._node,
                number=message.number,
                deadline_ns=deadline_ns,
                registration=message.registration,
                sent_ns=sent_ns,
                left_ms=(deadline_ns - now_ns) // lease.MS_NS,
                lease_ms=message.lease_ms,
                one_in=self._lease_sampler.sample,
            )
