"""A diverged replica detects it and refetches its state, with real threads and files."""

from __future__ import annotations

import asyncio
import threading
from itertools import pairwise

import pytest

from cluster.runtime.threads import SystemThreads
from raft.core.events import Role
from raft.errors import StateDiverged
from raft.messages import Entry
from raft.node.telemetry import ConsistencyStatus
from tests.support.raft.driver_cluster import DriverCluster, Replica

EVERY = 32
SMALL = {"digest_every": EVERY, "snapshot_chunk_bytes": 2000}


async def go_wrong(cluster: DriverCluster, replica: Replica, what: bytes = b"wrong") -> None:
    """Corrupt the in-memory result of an applied command."""
    machine = replica.machine
    await cluster.until(lambda: b"0" in machine.commands, "it to apply something")
    place = next(place for place, entry in enumerate(machine.entries) if entry.data == b"0")
    entry = machine.entries[place]
    machine.entries[place] = Entry(entry.term, entry.index, entry.kind, what)


async def write(cluster: DriverCluster, count: int) -> None:
    done = 0
    while done < count:
        leader = await cluster.leader()
        answers = await asyncio.gather(
            *[leader.driver.propose(b"%d" % number, timeout_s=5) for number in range(min(8, count - done))],
            return_exceptions=True,
        )
        done += sum(not isinstance(answer, BaseException) for answer in answers)
        await asyncio.sleep(0)


async def write_until_refused(leader: Replica) -> None:
    for _ in range(2 * EVERY):
        await leader.driver.propose(b"1", timeout_s=5)
        await asyncio.sleep(0.002)


def digests(replica: Replica) -> dict[int, str]:
    return {event["index"]: event["digest"] for event in replica.observer.of("digest")}


async def all_the_same(cluster: DriverCluster) -> None:
    """Wait until all replicas are healthy and have the same state."""

    def same() -> bool:
        states = [replica.machine.entries for replica in cluster.replicas.values()]
        standings = [replica.driver.consistency for replica in cluster.replicas.values()]
        return all(standing is ConsistencyStatus.OK for standing in standings) and all(
            state == states[0] for state in states
        )

    await cluster.until(same, "one state everywhere")


async def test_replicas_compare_equal_digests_at_the_same_indexes() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        await write(cluster, 3 * EVERY)
        await cluster.until(lambda: all(len(digests(r)) >= 3 for r in cluster.replicas.values()), "three digests")
        told = [digests(replica) for replica in cluster.replicas.values()]
        assert all(index % EVERY == 0 for index in told[0])
        assert told[0] == told[1] == told[2]
        assert {replica.driver.consistency for replica in cluster.replicas.values()} == {ConsistencyStatus.OK}


async def test_diverged_follower_does_not_wait_for_its_paced_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses_s, pause_ended = list[float](), threading.Event()

    def sleep(_: SystemThreads, seconds: float) -> None:
        pauses_s.append(seconds)
        pause_ended.wait(15)

    monkeypatch.setattr(SystemThreads, "sleep", sleep)
    async with DriverCluster(config=SMALL | {"snapshot_entries": 500}) as cluster:
        leader = await cluster.leader()
        wrong = cluster.followers(leader)[0]
        await leader.driver.propose(bytes(5000), timeout_s=15)
        monkeypatch.setattr(wrong.machine, "is_snapshot_due", lambda *_: not pauses_s and wrong.machine.commands)
        await write(cluster, 8)
        await cluster.until(lambda: bool(pauses_s), "a pause")
        await go_wrong(cluster, wrong)
        await write(cluster, EVERY)
        await cluster.until(lambda: wrong.driver.consistency is ConsistencyStatus.DIVERGED, "the divergence")
        pause_ended.set()
        await cluster.until(lambda: wrong.machine.restored == 1, "the state to be fetched")
        assert len(pauses_s) == 1, "the other chunks followed at once"


async def test_diverged_follower_refetches_state_from_leader() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        await write(cluster, 8)
        wrong = cluster.followers(leader)[0]
        await cluster.until(lambda: wrong.driver.core.last_index >= 3, "the first entries")
        voted, last = wrong.store.store_id, wrong.driver.core.log.hash_at(3)
        seen: list[ConsistencyStatus] = []
        wrong.driver.on_consistency.append(lambda: seen.append(wrong.driver.consistency))
        await go_wrong(cluster, wrong)
        await write(cluster, EVERY)
        await cluster.until(lambda: wrong.machine.restored == 1, "the state to be fetched")
        await all_the_same(cluster)
        assert [standing for standing in seen if standing is not ConsistencyStatus.SPLIT] == [
            ConsistencyStatus.DIVERGED,
            ConsistencyStatus.OK,
        ]
        assert (wrong.store.store_id, wrong.driver.core.log.hash_at(3)) == (voted, last), "log and vote stayed"
        assert [event["op"] for event in wrong.observer.of("disk") if "op" in event].count("state-refetch") == 1
        told = [
            (event.get("first", event["index"] + 1), event["index"])
            for kind, event in wrong.observer.events
            if kind == "apply" or event.get("op") == "state-refetch"
        ]
        assert all(after[0] == before[1] + 1 for before, after in pairwise(told) if after[0] <= after[1])
        before = max(digests(leader))
        await write(cluster, EVERY)
        await cluster.until(lambda: max(digests(wrong)) == max(digests(leader)) > before, "the next digest")
        assert digests(wrong)[max(digests(wrong))] == digests(leader)[max(digests(leader))]


async def test_follower_acknowledges_entries_during_refetch() -> None:
    """While the third replica is down, every commit needs the diverged follower."""
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        await write(cluster, 8)
        wrong, third = cluster.followers(leader)
        leader.machine.gate.clear()  # the snapshot that the follower will request is not written yet
        await go_wrong(cluster, wrong)
        await write(cluster, EVERY)
        await cluster.until(lambda: wrong.driver.consistency is ConsistencyStatus.DIVERGED, "the judgement")
        cluster.isolate(third.name)
        await leader.driver.propose(b"meanwhile", timeout_s=5)
        assert wrong.driver.consistency is ConsistencyStatus.DIVERGED
        assert b"meanwhile" not in wrong.machine.commands, "nothing is applied to a wrong state"
        cluster.heal()
        leader.machine.gate.set()
        await all_the_same(cluster)
        assert b"meanwhile" in wrong.machine.commands


async def test_diverged_leader_transfers_leadership_first() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        old = await cluster.leader()
        await write(cluster, 8)
        term = old.driver.core.term
        await go_wrong(cluster, old)
        await write(cluster, EVERY)
        await cluster.until(lambda: old.machine.restored == 1, "the state to be fetched")
        await all_the_same(cluster)
        new = await cluster.leader()
        assert new is not old
        assert new.driver.core.term == term + 1
        whys = [event["why"] for event in new.observer.of("role")]
        assert f"{old.name} hands its leadership over" in whys, "it did not wait for a timeout"


async def test_no_majority_halts_writes_and_is_traced() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        await write(cluster, 8)
        for number, replica in enumerate(cluster.followers(leader)):
            await go_wrong(cluster, replica, b"wrong in way %d" % number)
        with pytest.raises(StateDiverged) as caught:
            await write_until_refused(leader)
        assert caught.value.outcome == "not-done"
        assert caught.value.retryable
        for replica in cluster.replicas.values():
            await cluster.until(
                lambda replica=replica: replica.driver.consistency is ConsistencyStatus.SPLIT, "everybody to know"
            )  # type: ignore[misc]
        assert any("writes are halted" in event["text"] for event in leader.observer.of("note"))
        assert await leader.driver.read_index(timeout_s=5), "what is there can be read"


async def test_returning_voter_breaks_the_tie() -> None:
    async with DriverCluster(config=SMALL) as cluster:
        leader = await cluster.leader()
        await write(cluster, 8)
        wrong, third = cluster.followers(leader)
        cluster.isolate(third.name)
        await go_wrong(cluster, wrong)
        with pytest.raises(StateDiverged):
            await write_until_refused(leader)
        cluster.heal()
        await all_the_same(cluster)
        await write(cluster, 8)
        assert wrong.machine.restored == 1
        assert leader.driver.core.role is Role.LEADER


async def test_diverged_state_is_not_used_after_restart() -> None:
    async with DriverCluster(config=SMALL | {"snapshot_entries": 20}) as cluster:
        leader = await cluster.leader()
        await write(cluster, 8)
        wrong = cluster.followers(leader)[0]

        def cut_off() -> None:
            if wrong.driver.consistency is ConsistencyStatus.DIVERGED:
                cluster.isolate(wrong.name)

        wrong.driver.on_consistency.append(cut_off)
        await go_wrong(cluster, wrong)
        await write(cluster, 20)
        await cluster.until(lambda: wrong.store.snapshots.complete != (), "a snapshot of the wrong state")
        await write(cluster, EVERY)
        await cluster.until(lambda: wrong.store.diverged, "the mark on the disk")
        await cluster.lose_power(wrong.name)
        again = cluster.start(wrong.name)
        assert again.driver.consistency is ConsistencyStatus.DIVERGED
        assert any(entry.data == b"wrong" for entry in again.machine.entries), "the snapshot is of the wrong state"
        cluster.heal()
        await all_the_same(cluster)
        await cluster.until(lambda: not again.store.diverged, "the mark to go")
        await cluster.stop(wrong.name)
        assert cluster.start(wrong.name).driver.consistency is ConsistencyStatus.OK
        await all_the_same(cluster)
