"""Cluster liveness: graceful leader shutdown, a full restart, and catching up from a slow snapshot."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise
from random import Random

import pytest

from chaos.simulation.net.links import MS
from cluster.config.settings import RaftSection
from cluster.faults.effects import LinkEffect
from scheduler.model.commands import RegisterNode
from scheduler.model.types import Capacity
from testbed.sim.failovers import FailoverCluster
from testbed.sim.settings import quiet

GAP_MS = 100


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quiet():
        yield


def _nodes(random: Random) -> Callable[[], RegisterNode]:
    def one() -> RegisterNode:
        name, boot = f"node-{random.randrange(500)}", random.randbytes(32).hex()
        return RegisterNode(name, boot[:32], boot[32:], Capacity(1000, 1 << 30, 100), "none", boot, name, 0)

    return one


def test_writes_barely_pause_during_graceful_leader_shutdown() -> None:
    trio = FailoverCluster(1, seed=7)
    with trio.world:
        trio.start()
        trio.world.run_for(2)
        trio.writing = True
        trio.world.run_for(1)
        trio.live[trio.led[-1][1]].stop("told to")
        trio.world.run_for(2)
        assert len(trio.led) == 2
        assert max(later - earlier for earlier, later in pairwise(trio.acknowledged)) <= GAP_MS * MS


def test_killing_all_members_loses_no_acknowledged_write() -> None:
    trio = FailoverCluster(1, seed=8)
    with trio.world:
        trio.start()
        trio.writing = True
        trio.world.run_for(3)
        applied = max(replica.replication.driver.applied_index for replica in trio.live.values())
        trio.kill("n1", "n2", "n3")
        trio.start()
        began, written = trio.world.now_ns, len(trio.acknowledged)
        trio.world.run_for(2)
        assert trio.acknowledged[written] - began < 1000 * MS
        assert all(replica.replication.driver.applied_index > applied for replica in trio.live.values())


@pytest.mark.slow
def test_replica_catches_up_although_the_log_is_compacted_past_its_snapshot() -> None:
    trio = FailoverCluster(
        1, seed=9, raft=RaftSection(snapshot_entries=16, snapshot_catchup_entries=0, snapshot_chunk_bytes=4096)
    )
    with trio.world:
        trio.start()
        trio.world.run_for(2)
        away = next(name for name in trio.live if name != trio.led[-1][1])
        trio.kill(away)
        leader = trio.live[trio.led[-1][1]]
        trio.command, trio.writing = _nodes(Random(1)), True  # the state grows, and does not compress well
        trio.world.run_for(4)
        slow = LinkEffect(bytes_per_s=40_000)
        trio.world.network.impair("slow", [(name, away) for name in trio.live if name != away], slow)
        trio.start(away)
        outrun = 0
        for _ in range(300):
            trio.world.run_for(0.1)
            progress = leader.replication.driver.core.progress[away]
            outrun = max(outrun, progress.snapshot_restarts)
            if progress.match >= leader.replication.driver.core.commit_index - 30:
                break
        else:
            raise AssertionError("it never caught up")
        assert outrun > 0, "the first snapshot was in time"
