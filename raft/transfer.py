"""Leadership transfer (dissertation §3.10), on request or because the leader's disk is slow.

During a transfer the leader appends nothing, so that a voter can catch up. The first voter with the whole log on disk
is sent `TimeoutNow`. It skips the pre-vote and bypasses leader stickiness, but is otherwise elected normally, so safety
does not depend on this module.

Invariant: a transfer blocks proposals for at most one election timeout.
"""

from __future__ import annotations

from raft.effects import HandedOver, HandOverRefused
from raft.events import HandOver
from raft.messages import TimeoutNow
from raft.progress import Pace
from raft.state import NEVER_NS, State


class Transfer:
    """The leadership transfer in progress, if any. Concurrent requests share it.

    Attributes:
        deadline_ns: When the transfer fails; `NEVER_NS` if there is none.
        in_progress: Whether there is a transfer. The leader must not append entries meanwhile.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._ids: list[int] = []
        self._wanted: tuple[str, ...] | None = None
        self._told: str | None = None
        self.deadline_ns = NEVER_NS
        self.closes_log = False

    def request(self, event: HandOver) -> None:
        """Start or join a transfer. Rejected if this replica is not the leader or no voter is eligible."""
        state = self._state
        if not state.leads:
            self._refuse([event.id], "not-leader")
        elif self.closes_log:
            self._ids.append(event.id)
        elif not self._begin((event.to,) if event.to else None):
            self._refuse([event.id], "no-successor")
        else:
            self._ids = [event.id]

    def prefer(self, wanted: tuple[str, ...] | None) -> None:
        """Try to transfer leadership to one of `targets` (None: any voter), without a caller to notify."""
        if not self.closes_log:
            self._begin(wanted)

    def _begin(self, wanted: tuple[str, ...] | None) -> bool:
        """Start a transfer if any voter is eligible, and return whether it started."""
        state = self._state
        if not self._successors(wanted):
            return False
        self._wanted, self._told = wanted, None
        self.deadline_ns, self.closes_log = state.now_ns + state.timeout_ns, True
        return True

    def advance(self) -> None:
        """Continue, complete or time out the transfer. Called after every step of the core."""
        state = self._state
        if not self.closes_log:
            return
        if state.leader is not None and state.leader != state.id:
            state.effects += [HandedOver(each, state.leader) for each in self._ids]
            self._over()
        elif state.now_ns >= self.deadline_ns:
            self._refuse(self._ids, "no-successor")
            self._over()
        elif state.leads and self._told is None:
            self._tell()

    def _tell(self) -> None:
        """Send `TimeoutNow` to the most recently heard voter that has the whole log, if there is one."""
        state = self._state
        last = state.log.last_index
        ready = [peer for peer in self._successors(self._wanted) if state.progress[peer].match == last]
        if ready:
            self._told = max(ready, key=lambda peer: (state.progress[peer].heard_ns, peer))
            leases = state.configuration is not None and state.configuration.lease_ns > 0
            # implies that earlier leases expired
            released = leases and state.log.term_at(state.commit_index) == state.term
            state.released_term = state.term if released else -1
            state.send(self._told, TimeoutNow(state.term, released))

    def _successors(self, wanted: tuple[str, ...] | None) -> list[str]:
        """Return the other voters that replied within the election timeout and are not receiving a snapshot."""
        state = self._state
        configuration = state.configuration
        assert configuration is not None, "a leader has a configuration"
        since_ns = state.now_ns - state.timeout_ns
        return [
            peer
            for peer, progress in sorted(state.progress.items())
            if configuration.voters.get(peer) == progress.store
            and progress.pace is not Pace.SNAPSHOT
            and progress.heard_ns >= since_ns
            and (wanted is None or peer in wanted)
        ]

    def _refuse(self, ids: list[int], code: str) -> None:
        self._state.effects += [HandOverRefused(each, code, self._state.leader) for each in ids]

    def _over(self) -> None:
        self._ids, self._told = [], None
        self.deadline_ns, self.closes_log = NEVER_NS, False
