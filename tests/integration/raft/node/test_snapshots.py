"""Snapshots with real drivers and threads, on disks that lose unsynced data."""

from __future__ import annotations

import asyncio
import threading

import pytest

from cluster.runtime.threads import SystemThreads
from raft.core.progress import ProgressState
from raft.errors import NoSuccessor
from tests.support.raft.driver_cluster import DriverCluster, Memory, Replica

SMALL = {
    "election_timeout_ns": 1_000_000_000,
    "snapshot_entries": 50,
    "snapshot_log_bytes": 1 << 20,
    "snapshot_catchup_entries": 10,
    "snapshot_chunk_bytes": 4096,
    "log_entries_max": 1000,
}


async def write(leader: Replica, count: int, *, tag: str = "w", size: int = 100) -> list[bytes]:
    """Propose commands in batches of a few dozen."""
    data = [f"{tag}{number:06d}".encode().ljust(size, b".") for number in range(count)]
    for start in range(0, count, 40):
        await asyncio.gather(*[leader.driver.propose(one, timeout_s=15) for one in data[start : start + 40]])
    return data


async def test_writes_continue_past_ten_times_the_log_limit() -> None:
    async with DriverCluster(config=SMALL | {"snapshot_entries": 300}) as cluster:
        leader = await cluster.leader()
        data = await write(leader, 10_000)
        await cluster.until(lambda: all(r.machine.commands == data for r in cluster.replicas.values()), "everybody")
        for replica in cluster.replicas.values():
            core = replica.driver.core
            assert len(core.log) < 1000
            assert replica.driver.counters.snapshots > 5
            assert replica.machine.released == replica.driver.counters.snapshots + replica.machine.hashed
            held = replica.store.snapshots.complete
            assert 1 <= len(held) <= 3


async def test_a_follower_that_was_down_while_the_log_was_compacted_catches_up_by_a_snapshot() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        data = await write(leader, 100, tag="before")
        gone = cluster.followers(leader)[0].name
        await cluster.stop(gone)
        data += await write(leader, 600, tag="while")
        back = cluster.start(gone)
        data += await write(leader, 50, tag="after")
        await cluster.until(lambda: back.machine.commands == data, "the follower")
        assert back.driver.counters.installed >= 1
        assert back.observer.of("disk"), "the trace tells of it"
        await cluster.until(lambda: leader.driver.core.progress[gone].state is ProgressState.REPLICATE, "the stream")


async def test_transfer_resumes_after_partition_and_receiver_restart() -> None:
    async with DriverCluster(config=SMALL | {"snapshot_chunk_bytes": 2000, "log_entries_max": 100_000}) as cluster:
        leader = await cluster.leader()
        gone = cluster.followers(leader)[0].name
        await cluster.stop(gone)
        data = await write(leader, 1500, tag="while", size=400)
        back = cluster.start(gone)
        await cluster.until(lambda: back.driver.counters.chunks_taken > 20, "a part")
        cluster.isolate(gone)
        taken = back.driver.counters.chunks_taken
        await write(leader, 5, tag="x")
        cluster.heal()
        await cluster.until(lambda: back.driver.counters.chunks_taken > taken + 5, "more of it")
        await cluster.stop(gone)
        again = cluster.start(gone)
        await cluster.until(lambda: again.machine.commands[: len(data)] == data, "the follower")
        assert again.store.snapshots.resumed == 1, "it went on with the part on its disk"
        assert again.driver.counters.chunks_taken < 400


async def test_restart_from_a_snapshot_applies_only_later_entries() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        data = await write(leader, 500)
        name = leader.name
        await cluster.stop(name)
        back = cluster.start(name)
        await cluster.until(lambda: back.machine.commands == data, "the state")
        await cluster.until(lambda: back.observer.of("append"), "what it found, told")
        assert back.machine.restored == 1
        assert back.driver.counters.applied < 200
        recovered = next(fields for fields in back.observer.of("append") if fields.get("recovered"))
        assert recovered["snapshot"] > 300
        assert recovered["first"] > 1


async def test_power_lost_everywhere_in_the_middle_of_snapshots_loses_nothing() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        data: list[bytes] = []
        for round_number in range(3):
            leader = await cluster.leader()
            data += await write(leader, 200, tag=f"{round_number}-")
            for name in cluster.names:
                await cluster.lose_power(name)
            for name in cluster.names:
                cluster.start(name)
        await cluster.leader()
        await cluster.until(
            lambda: all(r.machine.commands[: len(data)] == data for r in cluster.replicas.values()), "everybody"
        )


async def test_slow_snapshot_does_not_block_commits() -> None:
    async with DriverCluster(config=SMALL | {"log_entries_max": 100_000}) as cluster:
        leader = await cluster.leader()
        leader.machine.gate.clear()
        data = await write(leader, 300)
        assert leader.driver.counters.snapshots == 0, "its one snapshot is still being written"
        assert leader.driver.core.log.base_index == 0, "nothing is cut before it is durable"
        leader.machine.gate.set()
        await cluster.until(lambda: leader.driver.core.log.base_index > 0, "the cut")
        await cluster.until(lambda: all(r.machine.commands == data for r in cluster.replicas.values()), "everybody")


async def test_snapshot_pauses_only_while_nothing_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses_s, pause_ended = list[float](), threading.Event()

    def sleep(_: SystemThreads, seconds: float) -> None:
        pauses_s.append(seconds)
        pause_ended.wait(15)

    monkeypatch.setattr(SystemThreads, "sleep", sleep)
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        await write(leader, 120)
        await cluster.until(lambda: leader.driver.counters.snapshots > 0, "a snapshot at the log's limit")
        assert not pauses_s

    async with DriverCluster(config=SMALL | {"snapshot_entries": 500}) as cluster:
        leader = await cluster.leader()
        monkeypatch.setattr(
            Memory, "is_snapshot_due", lambda self, entries, *_: self is leader.machine and entries > 99
        )
        await write(leader, 120)
        await cluster.until(lambda: bool(pauses_s), "a pause")
        requested = asyncio.ensure_future(leader.driver.snapshot(leader.driver.core.commit_index, timeout_s=15))
        await asyncio.sleep(0.05)
        pause_ended.set()
        await requested
        assert len(pauses_s) == 1, "the other chunks followed at once"


async def test_a_full_log_refuses_and_recovers_once_snapshots_can_be_written_again() -> None:
    async with DriverCluster("n1", config=SMALL | {"log_entries_max": 400}) as cluster:
        leader = await cluster.leader()
        leader.machine.gate.clear()
        results = await asyncio.gather(
            *[leader.driver.propose(b"x", timeout_s=15) for _ in range(500)], return_exceptions=True
        )
        assert {type(result).__name__ for result in results} == {"Outcome", "LogFull"}
        leader.machine.gate.set()
        await cluster.until(lambda: len(leader.driver.core.log) < 300, "compaction")
        await leader.driver.propose(b"y", timeout_s=15)


async def loading_follower(cluster: DriverCluster, leader: Replica) -> tuple[Replica, list[bytes]]:
    """Return a follower that is stuck in loading the leader's snapshot, and the commands so far."""
    gone = cluster.followers(leader)[0].name
    await cluster.stop(gone)
    data = await write(leader, 600, tag="while")
    back = cluster.start(gone)
    back.machine.load_gate.clear()
    await cluster.until(lambda: back.driver.core.snapshot is not None, "the snapshot")
    return back, data


async def test_follower_stores_entries_but_gets_no_work_while_it_loads_a_snapshot() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        back, data = await loading_follower(cluster, leader)
        data += await write(leader, 20, tag="loading")
        progress = leader.driver.core.progress[back.name]
        await cluster.until(lambda: progress.match == leader.driver.core.last_index, "its acknowledgement")
        assert back.driver.core.catching_up
        assert not back.machine.commands
        assert progress.lag
        with pytest.raises(NoSuccessor):
            await leader.driver.transfer_leadership(back.name)
        waiting = asyncio.ensure_future(back.driver.wait_applied(back.driver.core.commit_index, timeout_s=15))
        back.machine.load_gate.set()
        await waiting
        await cluster.until(lambda: back.machine.commands == data, "the follower")
        await cluster.until(lambda: not progress.lag, "its report")


async def test_snapshot_that_arrives_while_another_is_loading_supersedes_it() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        back, data = await loading_follower(cluster, leader)
        cluster.isolate(back.name)
        first = back.driver.core.snapshot
        data += await write(leader, 700, tag="isolated")
        cluster.heal()
        await cluster.until(lambda: back.driver.core.snapshot != first, "the second snapshot")
        back.machine.load_gate.set()
        await cluster.until(lambda: back.machine.commands == data, "the follower")
        assert back.machine.restored == 1


async def test_replica_elected_while_catching_up_transfers_leadership() -> None:
    async with DriverCluster(config=SMALL | {"election_timeout_ns": 200_000_000}) as cluster:
        leader = await cluster.leader()
        back, _ = await loading_follower(cluster, leader)
        other = next(follower for follower in cluster.followers(leader) if follower is not back)
        cluster.isolate(other.name)
        await write(leader, 1, tag="only the loading replica has this")
        await cluster.stop(leader.name)
        cluster.heal()
        await cluster.until(lambda: cluster.leading() is other, "the fit replica to lead")
        assert back.driver.counters.elections >= 1
