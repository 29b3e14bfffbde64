"""Find the time in which no report of a node could be committed, so that it counts against no deadline.

The leader is *blind*:

- from the last entry of its predecessor until its election;
- while its own process does not run, or its proposals are not applied (a *stall*);
- while no node renews its lease (an *outage*);
- after each of these, until the nodes have reconnected and have had time to report.

Every entry carries the period that is not recorded yet, and apply adds it to `BlindTime` before the entry's command.
A command of its own would come too late: any report can make a job's timeout expire.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from scheduler.model.commands import Period
from scheduler.state import ClusterState

POLL_S: Final = 0.5
STALL_S: Final = 1.5
"""A longer time between two polls, or from a proposal to the next applied entry, is a stall."""
STALL_STEP_S: Final = 0.1
SLOW_COMMIT_S_MAX: Final = 10.0
QUIET_S: Final = 2.5
"""A longer time without any renewal is an outage, unless leases are very short or very long."""
RECONNECT_LEASES: Final = 1.5
"""How long to wait for the last node to reconnect. It may be dead."""
REPORT_S: Final = 5.0
"""How long a connected node may take to send a report again."""


class BlindnessDetector:
    """Track this replica's blind time while it leads.

    Args:
        state: The replicated state, read-only here.
        leading_term: Returns the Raft term if this replica is the leader, and otherwise 0.
        lease_ms: The configured duration of a node's lease.
        now_s: Monotonic seconds.
        wall_ms: Unix milliseconds.

    Attributes:
        on_stall: Called with the start and end of each new part of a stall, in monotonic seconds.
    """

    def __init__(
        self,
        *,
        state: ClusterState,
        leading_term: Callable[[], int],
        lease_ms: int,
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
    ) -> None:
        self.on_stall: list[Callable[[float, float], None]] = []
        self._state = state
        self._leading_term = leading_term
        self._lease_ms = lease_ms
        self._now_s = now_s
        self._wall_ms = wall_ms
        self._reset(0, now_s())

    def _reset(self, term: int, now_s: float) -> None:
        self._term = term
        self._polled_s = self._renewed_s = self._stalled_until_s = self._blind_until_s = now_s
        self._proposed_s: float | None = None
        """The time of the first proposal since an entry was last applied."""
        self._last_commit_s = 0.0
        self._reconnected: set[str] = set()
        self._is_outage = False
        self._has_caught_up = False
        self._period: Period | None = None

    async def run(self) -> None:
        """Poll until cancelled, so that a gap between two polls means a stall."""
        while True:
            self.poll()
            await asyncio.sleep(POLL_S)

    def proposing(self) -> Period | None:
        """Note a proposal, and return its `Envelope.blind`."""
        self.poll()
        if self._proposed_s is None:
            self._proposed_s = self._polled_s
        return self._period

    def applied(self, index: int) -> None:
        """Note that the log makes progress."""
        proposed_s = self._proposed_s
        if proposed_s is not None:
            self.poll()
            self._last_commit_s, self._proposed_s = self._now_s() - proposed_s, None

    def renewed(self, nodes: Collection[str], leases: int) -> None:
        """Note that these nodes were granted a lease. `leases` is the number of nodes that are not lost."""
        if not nodes:
            return
        self.poll()
        self._renewed_s = now_s = self._polled_s
        if now_s < self._blind_until_s:
            self._reconnected.update(nodes)
            # Nodes that were declared lost during an outage are probably alive too.
            expected = len(self._state.store.nodes.slot_of) if self._is_outage else leases
            if len(self._reconnected) >= expected:
                self._is_outage = False
                self._blind_until_s = min(self._blind_until_s, now_s + REPORT_S)

    def has_unrecorded_time(self) -> bool:
        """Return whether the deadlines in the state may be too early, until the next entry is applied."""
        self.poll()
        return self._period is not None

    def is_outage(self) -> bool:
        """Return whether all nodes are silent, or are still returning from that."""
        self.poll()
        return self._is_outage

    def is_log_stalled(self) -> bool:
        """Return whether nothing has been applied for unusually long since a proposal."""
        # If every commit is slow, reports still arrive, and deadlines must still expire.
        limit_s = STALL_S + min(2 * self._last_commit_s, SLOW_COMMIT_S_MAX)
        return self._proposed_s is not None and self._now_s() - self._proposed_s > limit_s

    def poll(self) -> None:
        """Look for blind time up to now. After a stall any task may run first, so each calls this before it decides."""
        now_s, term = self._now_s(), self._leading_term()
        if term != self._term:
            self._begin_term(term, now_s)
        if not term:
            return
        if self._proposed_s is not None and self.is_log_stalled():
            # The callbacks visit every lease, so they must not run for each of the proposals that queue up.
            if now_s - self._stalled_until_s >= STALL_STEP_S:
                self._note_stall(self._proposed_s, now_s)
        elif now_s - self._polled_s > STALL_S:
            self._note_stall(self._polled_s, now_s)
        nodes = self._state.store.nodes
        if not self._has_caught_up and self._state.term == term:  # until then, the state may lack nodes and losses
            self._has_caught_up = True
            self._is_outage = all(nodes.entries[slot].lost_index for slot in nodes.slot_of.values())
        if self._has_caught_up and not nodes.slot_of:  # no report is expected
            self._renewed_s = now_s
            self._blind_until_s = min(self._blind_until_s, now_s)
        elif now_s - self._renewed_s > self._quiet_s():
            self._is_outage = True
            self._note_blind(self._renewed_s, now_s)
        self._update_period(now_s)
        self._polled_s = now_s

    def _begin_term(self, term: int, now_s: float) -> None:
        self._reset(term, now_s)
        if term:
            self._period = (0, self._wall_ms())
            self._note_blind(now_s, now_s)

    def _lease_s(self) -> float:
        return max(self._lease_ms, self._state.store.nodes.lease_bound_ms) / 1000

    def _quiet_s(self) -> float:
        """Return a time that is longer than the gaps between renewals, and shorter than it takes to lose a node.

        Sparse heartbeats have a longer interval, but then many nodes are spread over it.
        """
        lease_s = self._lease_s()
        return min(max(QUIET_S, lease_s / 4), lease_s / 2)

    def _note_stall(self, since_s: float, now_s: float) -> None:
        for callback in self.on_stall:
            callback(max(since_s, self._stalled_until_s), now_s)
        self._stalled_until_s = now_s
        self._renewed_s = now_s  # the stall explains the silence of the nodes
        self._note_blind(since_s, now_s)

    def _note_blind(self, since_s: float, now_s: float) -> None:
        now_ms = self._wall_ms()
        since_ms = max(1, now_ms - round(1000 * (now_s - since_s)))
        if self._period is not None and self._polled_s <= self._blind_until_s:
            since_ms = min(since_ms, self._period[0])
        self._period = (since_ms, now_ms)
        self._blind_until_s = now_s + RECONNECT_LEASES * self._lease_s() + REPORT_S
        self._reconnected.clear()

    def _update_period(self, now_s: float) -> None:
        """Extend the period while it lasts. Drop it once a later entry has recorded it, or the clock was set back."""
        if self._period is None:
            return
        since_ms, until_ms = self._period
        if now_s < self._blind_until_s:
            self._period = (since_ms, self._wall_ms())
            return
        self._is_outage = False
        if self._state.store.jobs.history.now_us // 1000 > until_ms or self._wall_ms() < until_ms:
            self._period = None
