"""The controller that assigns shards to the live replicas.

A replica is live while it has healthy links with the leader, follows the log and makes progress. It counts as dead
after `DEAD_S` without that. A new leader gives every current owner the same time.

The leader's own work cannot be divided, so it gives up its shard when there are enough other replicas.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from cluster.errors import SkerryError
from cluster.sharding import next_owners
from cluster.telemetry.log import Logger
from scheduler.model.commands import SetOwners, encode
from scheduler.replication.proposals import Consensus
from scheduler.state import ClusterState

POLL_S = 0.1
HEALTHY_POLL_S = 0.25
"""Poll interval while every replica is live."""
DEAD_S = 1.0
FIRST_ASSIGNMENT_S = 2.0
"""How long the first assignment waits for replicas that are still starting."""
PROPOSE_S = 5.0
OTHER_OWNERS_MIN = 4
"""With this many other live replicas, the leader gives up its shard. Each of them gets at most a quarter more work."""
STABLE_LEADER_S = 20.0
"""A new leader keeps its shard for this long, so that a series of elections does not move its sessions each time."""


class Liveness:
    """Track which replicas are live during one leadership term. Does no I/O.

    Args:
        node: This replica, which leads.
        owners: The owners at the start of the term. They have `DEAD_S` to show up.
    """

    def __init__(self, node: str, owners: Sequence[str], now_s: float) -> None:
        self._node = node
        self._seen_s = dict.fromkeys(owners, now_s)

    def live(self, following: Sequence[str], now_s: float, *, makes_progress: bool = True) -> tuple[str, ...]:
        """Record the replicas that follow the log now, and return the live ones, sorted.

        The leader is live if it `makes_progress`, or if no follower could do its work.
        """
        for replica in following:
            self._seen_s[replica] = now_s
        if makes_progress or not following:
            self._seen_s[self._node] = now_s
        self._seen_s = {replica: at for replica, at in self._seen_s.items() if now_s - at < DEAD_S}
        return tuple(sorted(self._seen_s))

    def discount(self, unobserved_s: float) -> None:
        """Do not count this time as the replicas' silence, because the leader did not observe them."""
        self._seen_s = {replica: at + unobserved_s for replica, at in self._seen_s.items()}


class ShardController:
    """Keep the set of shard owners equal to the set of live replicas, except for a leader that is not needed.

    Args:
        node: This replica's ID.
        consensus: The local Raft driver.
        members: Returns the IDs of all replicas.
        following: Returns the peers that have healthy links, follow the log and make progress.
        on_live: Called with the live replicas after every poll, and with None when leadership ends.
        shard_owners_max: Maximum number of owners, or 0 for no limit.
        makes_progress: Returns whether this replica makes progress.
    """

    def __init__(
        self,
        *,
        node: str,
        consensus: Consensus,
        state: ClusterState,
        members: Callable[[], Sequence[str]],
        following: Callable[[], Sequence[str]],
        on_live: Callable[[tuple[str, ...] | None], None],
        now_s: Callable[[], float],
        wall_ms: Callable[[], int],
        log: Logger,
        shard_owners_max: int = 0,
        makes_progress: Callable[[], bool] = lambda: True,
    ) -> None:
        self._makes_progress = makes_progress
        self._owners_max = shard_owners_max
        self._node = node
        self._consensus = consensus
        self._state = state
        self._members = members
        self._following = following
        self._on_live = on_live
        self._now_s = now_s
        self._wall_ms = wall_ms
        self._log = log

    async def run(self) -> None:
        """Poll and reassign shards until cancelled."""
        started_s = self._now_s()
        liveness = Liveness(self._node, self._state.store.shards.owners, started_s)
        try:
            while True:
                now_s = self._now_s()
                live = liveness.live(self._following(), now_s, makes_progress=self._makes_progress())
                complete = all(member in live for member in self._members())
                if complete or self._state.store.shards.epoch or now_s - started_s >= FIRST_ASSIGNMENT_S:
                    await self._reassign(self._candidates(live, now_s - started_s))
                # after reassigning, so that the leader does not cover shards that have a new owner
                self._on_live(live)
                poll_s = HEALTHY_POLL_S if complete else POLL_S
                await asyncio.sleep(poll_s)
                # Right after a stall every link looks silent. The interval itself always counts, which bounds the wait.
                liveness.discount(max(0.0, self._now_s() - now_s - poll_s))
        finally:
            self._on_live(None)

    def _candidates(self, live: tuple[str, ...], led_s: float) -> tuple[str, ...]:
        """Return the live replicas, without this leader if the others can do its share."""
        owners = self._state.store.shards.owners
        others = tuple(replica for replica in live if replica != self._node)
        if owners and self._node not in owners:
            # One fewer is enough, or every restart of a replica would move sessions to the leader and back.
            return others if len(others) >= OTHER_OWNERS_MIN - 1 else live
        return others if len(others) >= OTHER_OWNERS_MIN and led_s >= STABLE_LEADER_S else live

    async def _reassign(self, live: tuple[str, ...]) -> None:
        """Propose a new owner set if `live` calls for one and the rate limit allows it."""
        shards = self._state.store.shards
        if self._owners_max:  # prefer current owners, then the leader, which commits without forwarding
            ranked = sorted(live, key=lambda replica: (replica not in shards.owners, replica != self._node, replica))
            live = tuple(ranked[: self._owners_max])
        owners = next_owners(shards.history, live, self._wall_ms())
        if owners is None:
            return
        why = _describe_change(shards.owners, owners, self._node if self._makes_progress() else None)
        command = SetOwners(shards.epoch + 1, owners, self._node, why, self._wall_ms())
        try:
            await self._consensus.propose(encode(command), timeout_s=PROPOSE_S)
        except SkerryError as error:  # the next poll tries again
            self._log.warning("new owners were not committed", code=error.code, why=error.message)


def _describe_change(before: Sequence[str], after: Sequence[str], leader: str | None) -> str:
    """Say why the owners change. `leader` is None if the leader is not live itself."""
    removed = [owner for owner in before if owner not in after and owner != leader]
    added = [owner for owner in after if owner not in before]
    parts = [f"{', '.join(names)} {verb}" for names, verb in ((removed, "not live"), (added, "live")) if names]
    if leader in before and leader not in after:
        parts.append(f"{leader} leads")
    return "; ".join(parts)
