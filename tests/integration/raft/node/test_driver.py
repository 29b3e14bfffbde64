"""Three drivers on one event loop agree, report outcomes accurately, and survive disk and network faults."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from cluster.errors import NoQuorum, OutcomeUnknown, SkerryError, StoreError
from raft.core.events import Role, RoleChanged
from raft.errors import DiskFull, NoSuccessor, NotLeader, ProposalDropped
from raft.messages import Append, AppendReply, Space
from testbed.polling import eventually
from tests.support.raft.driver_cluster import DriverCluster

T_S = 0.15


async def test_proposals_are_applied_everywhere_in_one_order() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        data = [b"%d" % number for number in range(300)]
        outcomes = await asyncio.gather(*(leader.driver.propose(one, timeout_s=5) for one in data))
        assert [outcome.result for outcome in outcomes] == data
        assert [outcome.index for outcome in outcomes] == list(range(outcomes[0].index, outcomes[0].index + 300))
        last = outcomes[-1].index
        for replica in cluster.replicas.values():
            await replica.driver.wait_applied(last, timeout_s=5)
            assert replica.machine.commands == data


async def test_proposals_of_one_loop_iteration_share_a_frame() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        before = leader.store.frames
        await asyncio.gather(*(leader.driver.propose(b"x" * 100, timeout_s=5) for _ in range(400)))
        assert leader.store.frames - before <= 3


async def test_a_follower_names_the_leader() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        follower = cluster.followers(leader)[0]
        await cluster.until(lambda: follower.driver.leader == leader.name, "the follower to hear its leader")
        for call in (follower.driver.propose(b"x", timeout_s=1), follower.driver.read_index(timeout_s=1)):
            with pytest.raises(NotLeader) as caught:
                await call
            assert caught.value.details["leader"] == leader.name
            assert caught.value.outcome == "not-done"


async def test_confirmed_read_sees_acknowledged_writes() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        outcome = await leader.driver.propose(b"x", timeout_s=5)
        indexes = await asyncio.gather(*(leader.driver.read_index(timeout_s=5) for _ in range(50)))
        assert min(indexes) >= outcome.index
        assert leader.driver.applied_index >= max(indexes)


async def test_leadership_is_confirmed_despite_unapplied_entries_but_not_without_a_quorum() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        driver = leader.driver
        applied = await driver.propose(b"x", timeout_s=5)
        driver._node.applier.pause()
        with pytest.raises(OutcomeUnknown):
            await driver.propose(b"y", timeout_s=0.05)
        await eventually(lambda: driver.core.commit_index > applied.index)
        with pytest.raises(NoQuorum):
            await driver.read_index(timeout_s=0.05)
        assert await driver.confirm_leadership(timeout_s=5) == applied.index
        cluster.isolate(leader.name)
        with pytest.raises((NoQuorum, NotLeader)):
            await driver.confirm_leadership(timeout_s=0.05)


async def test_partitioned_leader_never_reports_success() -> None:
    async with DriverCluster() as cluster:
        old = await cluster.leader()
        cluster.isolate(old.name)
        lost = asyncio.ensure_future(old.driver.propose(b"lost", timeout_s=10))
        with pytest.raises((OutcomeUnknown, NotLeader)):
            await old.driver.propose(b"late", timeout_s=0.05)
        with pytest.raises((NoQuorum, NotLeader)):
            await old.driver.read_index(timeout_s=0.05)
        new = await cluster.leader(among=[name for name in cluster.names if name != old.name])
        await new.driver.propose(b"kept", timeout_s=5)
        assert not lost.done(), "its fate is open while nothing else was committed in its place here"
        cluster.heal()
        with pytest.raises(ProposalDropped):
            await lost
        assert old.machine.commands == [b"kept"]


async def test_proposal_times_out_with_unknown_outcome() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        for follower in cluster.followers(leader):
            follower.disk.gate.clear()
        started = asyncio.get_running_loop().time()
        with pytest.raises(OutcomeUnknown) as caught:
            await leader.driver.propose(b"x", timeout_s=0.05)
        assert 0.05 <= asyncio.get_running_loop().time() - started < 2
        assert caught.value.outcome == "unknown"
        with pytest.raises(NoQuorum):
            await leader.driver.wait_applied(1 << 40, timeout_s=0.01)


async def test_nothing_is_acknowledged_before_it_is_durable() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        followers = await cluster.replicating_followers(leader)
        for follower in followers:
            follower.disk.gate.clear()
            follower.sent.clear()
        waiting = asyncio.ensure_future(leader.driver.propose(b"x", timeout_s=5))
        index = leader.driver.core.last_index + 1
        await cluster.until(lambda: all(one.driver.core.last_index >= index for one in followers), "arrival")
        for _ in range(20):
            await asyncio.sleep(0)
        assert not waiting.done()
        for follower in followers:
            acks = [m for _, m in follower.sent if isinstance(m, AppendReply) and m.match_index >= index]
            assert not acks, "an acknowledgement left before the sync returned"
            follower.disk.gate.set()
        assert (await waiting).index == index


async def test_queued_writes_are_merged_into_one_frame() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        follower = (await cluster.replicating_followers(leader))[0]
        follower.disk.gate.clear()
        before, steps = follower.store.frames, follower.driver.counters.steps
        last = 0
        for number in range(7):  # one loop iteration and one Append each; the in-flight window holds eight
            last = (await leader.driver.propose(b"%d" % number, timeout_s=5)).index
        await cluster.until(lambda: follower.driver.core.last_index >= last, "the entries in memory")
        assert follower.driver.counters.steps - steps >= 7, "the loop goes on while the disk hangs"
        follower.disk.gate.set()
        await cluster.until(lambda: follower.driver.core.durable_index >= last, "durability")
        assert follower.store.frames - before <= 2


async def test_leader_with_hung_disk_steps_down_and_rejoins() -> None:
    async with DriverCluster() as cluster:
        old = await cluster.leader()
        await cluster.until(lambda: not old.store.needs_spare, "a spare segment")
        old.disk.gate.clear()
        kept = await old.driver.propose(b"kept by the others", timeout_s=5)
        new = await cluster.leader(among=[name for name in cluster.names if name != old.name])
        assert old.driver.core.role is not Role.LEADER
        later = await new.driver.propose(b"later", timeout_s=5)
        old.disk.gate.set()
        await old.driver.wait_applied(later.index, timeout_s=5)
        assert new.machine.commands == old.machine.commands == [b"kept by the others", b"later"]
        assert kept.index < later.index
        assert [event for event in old.observer.of("disk") if event["us"] >= 20_000], "a slow write is told"


async def test_startup_traces_the_recovered_store() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        done = await leader.driver.propose(b"one", timeout_s=5)
        await cluster.until(lambda: leader.driver.core.durable_index >= done.index, "durability on the leader too")
        term, voted = leader.driver.core.term, leader.driver.core.voted_for
        await cluster.lose_power(leader.name)
        back = cluster.start(leader.name)
        await cluster.until(lambda: len(back.observer.events) > 2, "what was found is told")
        first, second, third = back.observer.events[:3]
        assert first[0] == "store"
        held = {"id": back.store.store_id, "term": term, "candidate": voted, "index": done.index}
        assert first[1] == held | {"election_ms": back.driver.core.config.election_timeout_ns // 1_000_000}
        assert (second[0], second[1]["recovered"]) == ("append", True)
        assert (third[0], third[1]["index"]) == ("note", 1)
        assert set(third[1]["voters"]) == set(cluster.names)
        assert third[1]["learners"] == third[1]["outgoing"] == {}


@pytest.mark.parametrize("operation", ["write", "sync"])
async def test_a_failed_write_stops_the_replica(operation: str) -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        await cluster.until(lambda: not leader.store.needs_spare, "a spare segment")
        leader.disk.disk.fail(operation)  # type: ignore[arg-type]
        with contextlib.suppress(OutcomeUnknown):  # the followers may commit it before the failure is known
            await leader.driver.propose(b"x", timeout_s=5)
        with pytest.raises(StoreError, match="could not be written"):
            await leader.running
        with pytest.raises(NotLeader, match="not running"):
            await leader.driver.propose(b"y", timeout_s=1)
        assert [event["err"] for event in leader.observer.of("disk") if "err" in event]
        cluster.replicas.pop(leader.name)
        new = await cluster.leader()
        assert new is not leader


async def test_failure_in_apply_stops_the_replica() -> None:
    async with DriverCluster("n1") as cluster:
        leader = await cluster.leader()
        leader.machine.fail_on = b"bad"
        with pytest.raises(OutcomeUnknown):
            await leader.driver.propose(b"bad", timeout_s=5)
        with pytest.raises(ValueError, match="cannot apply"):
            await leader.running
        cluster.replicas.clear()


async def test_a_single_voter_commits_alone() -> None:
    async with DriverCluster("n1") as cluster:
        leader = await cluster.leader()
        outcome = await leader.driver.propose(b"x", timeout_s=5)
        assert await leader.driver.read_index(timeout_s=5) >= outcome.index
        assert leader.driver.status().voters == ("n1",)


async def test_restart_recovers_all_entries() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        data = [b"%d" % number for number in range(50)]
        for one in data:
            await leader.driver.propose(one, timeout_s=5)
        cluster_id = leader.driver.status().cluster_id
        for name in cluster.names:
            await cluster.lose_power(name)
        for name in cluster.names:
            cluster.start(name)
        again = await cluster.leader()
        await again.driver.read_index(timeout_s=5)
        assert again.machine.commands == data
        assert again.driver.status().cluster_id == cluster_id
        recovered = again.observer.of("append")[0]
        assert (recovered["recovered"], recovered["first"]) == (True, 1)


async def test_power_cuts_under_load_lose_nothing_acknowledged() -> None:
    async with DriverCluster() as cluster:
        acknowledged: dict[int, bytes] = {}
        stop = asyncio.Event()

        async def client(name: int) -> None:
            number = 0
            while not stop.is_set():
                leader, number = cluster.leading(), number + 1
                data = b"%d/%d" % (name, number)
                if leader is None:
                    await asyncio.sleep(0.005)
                    continue
                try:
                    acknowledged[(await leader.driver.propose(data, timeout_s=1)).index] = data
                except SkerryError:
                    await asyncio.sleep(0.005)

        clients = [asyncio.ensure_future(client(name)) for name in range(8)]
        for round_ in range(6):
            goal = len(acknowledged) + 100
            await cluster.until(lambda goal=goal: len(acknowledged) >= goal, "load")  # type: ignore[misc]
            victims = cluster.names if round_ % 2 else [(await cluster.leader()).name]
            for name in victims:
                await cluster.lose_power(name)
            for name in victims:
                cluster.start(name)
        stop.set()
        await asyncio.gather(*clients)
        leader = await cluster.leader()
        index = await leader.driver.read_index(timeout_s=5)
        for replica in cluster.replicas.values():
            await replica.driver.wait_applied(index, timeout_s=5)
            for at, data in acknowledged.items():
                assert replica.machine.entries[at - 1].data == data


async def test_a_full_disk_refuses_proposals_and_keeps_voting() -> None:
    def none_can_append() -> bool:
        return not any(one.driver.core.can_append for one in cluster.replicas.values())

    async with DriverCluster(capacity_bytes=300_000) as cluster:
        leader = await cluster.leader()
        await cluster.until(lambda: all(one.store.full for one in cluster.replicas.values()), "full disks")
        while not none_can_append():  # each leads in turn
            leader = await cluster.leader()
            with pytest.raises((DiskFull, NotLeader)):
                await leader.driver.propose(bytes(400_000), timeout_s=5)
            await cluster.until(lambda old=leader: old.driver.core.role != "leader" or none_can_append(), "a transfer")
        leader = await cluster.leader()
        with pytest.raises(DiskFull) as caught:
            await leader.driver.propose(b"x", timeout_s=5)
        assert caught.value.hint
        assert leader.driver.core.space is not Space.OK
        cluster.isolate(leader.name)
        new = await cluster.leader(among=[name for name in cluster.names if name != leader.name])
        cluster.heal()
        await cluster.until(lambda: leader.driver.leader == new.name, "the old leader to follow")
        for disk in cluster.disks.values():
            disk.disk.capacity_bytes = None
        await cluster.until(lambda: not any(one.driver.core.space for one in cluster.replicas.values()), "space")
        new = await cluster.leader()
        await cluster.until(lambda: not any(one.space for one in new.driver.core.progress.values()), "their replies")
        await new.driver.propose(bytes(10_000), timeout_s=5)


async def test_write_that_needs_a_larger_segment_waits_for_space() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        poor = cluster.followers(leader)[0]
        await cluster.until(lambda: not poor.store.needs_spare, "a spare segment")
        poor.disk.disk.capacity_bytes = sum(poor.disk.open(name).size() for name in poor.disk.names())
        outcome = await leader.driver.propose(bytes(400_000), timeout_s=5)
        await cluster.until(lambda: not poor.driver.core.can_append, "the write to wait")
        poor.disk.disk.capacity_bytes = None
        await cluster.until(lambda: poor.driver.core.durable_index >= outcome.index, "the write")
        assert poor.driver.core.can_append


async def test_a_follower_with_a_full_disk_stays_and_catches_up_later() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        poor = cluster.followers(leader)[0]
        await cluster.stop(poor.name)
        used = sum(poor.disk.open(name).size() for name in poor.disk.names())
        for name in poor.disk.names():
            if name.endswith("2.seg"):
                poor.disk.remove(name)
                used -= 1 << 18
        poor.disk.disk.capacity_bytes = used
        poor = cluster.start(poor.name)
        await cluster.until(lambda: poor.store.full, "a full disk")
        for _ in range(40):
            outcome = await leader.driver.propose(bytes(10_000), timeout_s=5)
        assert poor.driver.core.last_index < outcome.index
        assert not poor.running.done()
        poor.disk.disk.capacity_bytes = None
        await poor.driver.wait_applied(outcome.index, timeout_s=15)


async def test_invalid_message_is_dropped_and_replica_continues() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        term = leader.driver.core.term
        peer = cluster.followers(leader)[0]
        leader.driver.receive(
            peer.name, Append(term, 0, 0, 0, 1, ()), peer.store.store_id
        )  # a second leader of this term
        await cluster.until(lambda: leader.driver.counters.received_dropped == 1, "the drop")
        assert leader.observer.of("drop")[0]["fr"] == peer.name
        await leader.driver.propose(b"x", timeout_s=5)


async def test_stop_fails_pending_calls_and_closes_the_store() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        for follower in cluster.followers(leader):
            follower.disk.gate.clear()
        goal = leader.driver.core.last_index + 3
        waiting = [asyncio.ensure_future(leader.driver.propose(b"x", timeout_s=60)) for _ in range(3)]
        await cluster.until(lambda: leader.driver.core.last_index >= goal, "the proposals in the log")
        await cluster.stop(leader.name)
        for error in await asyncio.gather(*waiting, return_exceptions=True):
            assert isinstance(error, OutcomeUnknown)
        cluster.start(leader.name)  # the directory is free again


async def test_driver_emits_trace_events() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        roles: list[RoleChanged] = []
        leader.driver.on_role.append(roles.append)
        outcome = await leader.driver.propose(b"x", timeout_s=5)
        await cluster.until(lambda: leader.driver.core.durable_index >= outcome.index, "own disk")
        kinds = {kind for kind, _ in leader.observer.events}
        assert {"role", "vote", "append", "commit", "apply"} <= kinds
        hashes = {event["ph"] for kind in ("append", "commit", "apply") for event in leader.observer.of(kind)[-1:]}
        assert len(hashes) == 1, "one prefix, one hash"
        assert len(hashes.pop()) == 16
        commits = leader.observer.of("commit")
        assert [event["first"] for event in commits[1:]] == [event["index"] + 1 for event in commits[:-1]]
        assert commits[-1]["last_term"] == outcome.term
        cluster.isolate(leader.name)
        await cluster.until(lambda: bool(roles), "the leader to step down")
        assert roles[0].why


async def test_leadership_transfer_under_load_loses_no_write() -> None:
    async with DriverCluster() as cluster:
        old = await cluster.leader()
        term = old.driver.core.term
        writes = [asyncio.ensure_future(old.driver.propose(b"%d" % number, timeout_s=5)) for number in range(200)]
        await asyncio.sleep(0)
        successor = await old.driver.transfer_leadership()
        assert successor != old.name
        new = cluster.replicas[successor]
        assert (new.driver.core.role, new.driver.core.term) == (Role.LEADER, term + 1)
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        done = [outcome for outcome in outcomes if not isinstance(outcome, BaseException)]
        refused = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
        assert all(isinstance(error, NotLeader) and error.outcome == "not-done" for error in refused), refused
        last = (await new.driver.propose(b"after", timeout_s=5)).index
        for replica in cluster.replicas.values():
            await replica.driver.wait_applied(last, timeout_s=5)
            assert len(replica.machine.commands) == len(done) + 1


async def test_leadership_transfer_to_named_voter() -> None:
    async with DriverCluster() as cluster:
        old = await cluster.leader()
        wanted = cluster.followers(old)[1]
        await cluster.until(lambda: wanted.driver.leader == old.name, "the follower to hear its leader")
        assert await old.driver.transfer_leadership(wanted.name) == wanted.name
        with pytest.raises(NotLeader):
            await old.driver.transfer_leadership()


async def test_leader_continues_if_transfer_target_is_unreachable() -> None:
    async with DriverCluster() as cluster:
        leader = await cluster.leader()
        wanted = cluster.followers(leader)[0].name
        await leader.driver.propose(b"x", timeout_s=5)
        cluster.isolate(wanted)
        started = asyncio.get_running_loop().time()
        with pytest.raises(NoSuccessor):
            await leader.driver.transfer_leadership(wanted)
        assert asyncio.get_running_loop().time() - started < 10 * T_S
        assert leader.driver.core.role is Role.LEADER
        await leader.driver.propose(b"y", timeout_s=5)
