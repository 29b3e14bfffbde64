"""The replica's side of an agent session retries pushes and commits after failures."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cluster.constant_functions import always_zero
from cluster.errors import NoQuorum
from scheduler.leases.renewals import GRANTED, Grant
from scheduler.model.agent_protocol import Desired, Heartbeat, Status, StatusCommitted
from scheduler.model.commands import AllocationStatus, ReportStatus
from scheduler.model.networking.catalog import CatalogUpdate
from scheduler.replication.proposals import Applied, Batcher
from scheduler.sessions.catalog import CatalogPublisher
from scheduler.sessions.fanout import PER_ITERATION, Fanout
from scheduler.sessions.heartbeats import RENEWALS_MAX
from scheduler.sessions.reports import INTERVAL_S_MAX, INTERVAL_S_PER_NODE, NODES_MAX, REPORTS_MAX, ReportBatcher
from scheduler.sessions.session import AgentSession
from scheduler.sessions.statuses import STATUSES_MAX
from scheduler.state.catalog.feed import CatalogFeed
from scheduler.state.results import StatusesResult, StatusResult
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.sessions import FakeConnection, session_of
from tests.support.virtual_loop import run_virtually


class Quorum:
    """Fails the first `failures` read barriers."""

    def __init__(self, failures: int = 0) -> None:
        self.failures = failures
        self.barriers = 0

    async def barrier(self, *, timeout_s: float) -> int:
        self.barriers += 1
        await asyncio.sleep(timeout_s / 2)
        if self.failures:
            self.failures -= 1
            raise NoQuorum("nobody answered", hint="wait")
        return 9


@asynccontextmanager
async def serving(session: AgentSession) -> AsyncIterator[asyncio.Task[str]]:
    task = asyncio.create_task(session.serve())
    await asyncio.sleep(0)
    yield task
    task.cancel()


class Replica:
    """A fan-out loop with one session for each of the nodes."""

    def __init__(self, world: SchedulerWorld, quorum: Quorum, nodes: list[str], **options: Any) -> None:
        self.wires = {node: FakeConnection() for node in nodes}
        self.sessions: dict[str, AgentSession] = {}
        feed = CatalogFeed(world.state)
        self.fanout = Fanout(self.sessions, quorum, CatalogPublisher(feed, {}), **options)  # type: ignore[arg-type]
        for node, wire in self.wires.items():
            self.sessions[node] = session_of(
                world, wire, node, catalog=feed, mark_dirty=lambda node=node: self.fanout.mark([node])
            )
        self.tasks = {node: asyncio.create_task(session.serve()) for node, session in self.sessions.items()}
        self.running = asyncio.create_task(self.fanout.run())


def test_desired_state_is_sent_once_the_quorum_returns() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()

    async def serve() -> FakeConnection:
        wire = Replica(world, Quorum(failures=2), ["a1"]).wires["a1"]
        await asyncio.sleep(3)
        assert wire.sent == [], "no barrier has succeeded yet"
        await asyncio.sleep(30)
        return wire

    wire = run_virtually(serve())
    assert [type(message) for message in wire.sent] == [CatalogUpdate, Desired], (
        "ingress rules arrive before the workload"
    )
    assert wire.assigned() == ["default/web.0"]


def test_sessions_share_a_barrier_and_need_no_task_while_idle() -> None:
    nodes = [f"a{number}" for number in range(3 * PER_ITERATION)]

    async def serve() -> None:
        quorum, before = Quorum(), len(asyncio.all_tasks())
        replica = Replica(SchedulerWorld(*nodes), quorum, nodes)
        await asyncio.sleep(5)
        replica.fanout.mark(nodes)  # nothing has changed
        await asyncio.sleep(5)
        assert quorum.barriers == 1
        assert all(isinstance(wire.sent[-1], Desired) for wire in replica.wires.values())
        assert len(asyncio.all_tasks()) - before == len(nodes) + 1

    run_virtually(serve())


def test_agent_that_reads_slowly_delays_no_other_and_gets_its_changes_in_order() -> None:
    world = SchedulerWorld("a1", "a2")

    async def serve() -> None:
        replica = Replica(world, Quorum(), ["a1", "a2"])
        slow, fast = replica.wires.values()
        slow.has_room.clear()
        for name in ("first", "second"):
            world.submit(job(name, replicas=2))
            world.plan(world.at(f"default/{name}.0", "a1"), world.at(f"default/{name}.1", "a2"))
            replica.fanout.mark(["a1", "a2"])
            await asyncio.sleep(2)
        assert (slow.assigned(), fast.assigned()) == ([], ["default/first.1", "default/second.1"])
        slow.has_room.set()
        await asyncio.sleep(2)
        assert slow.assigned() == ["default/first.0", "default/second.0"]

    run_virtually(serve())


def test_error_in_one_push_ends_only_that_session() -> None:
    async def serve() -> None:
        replica = Replica(SchedulerWorld("a1", "a2"), Quorum(), ["a1", "a2"])
        replica.wires["a1"].try_send = Mock(side_effect=OverflowError)  # type: ignore[method-assign]
        await asyncio.sleep(5)
        with pytest.RaisesGroup(OverflowError):
            replica.tasks["a1"].result()
        assert isinstance(replica.wires["a2"].sent[-1], Desired)
        assert not replica.running.done()

    run_virtually(serve())


def test_nothing_is_pushed_if_the_fork_ended_during_the_barrier() -> None:
    async def serve() -> None:
        check_open = Mock(side_effect=NoQuorum("the fork has ended"))
        replica = Replica(SchedulerWorld("a1"), Quorum(), ["a1"], check_open=check_open)
        await asyncio.sleep(5)
        assert check_open.called
        assert replica.wires["a1"].sent == []

    run_virtually(serve())


def test_session_is_closed_only_if_no_frame_arrived_in_time() -> None:
    async def serve() -> None:
        wire, clock = FakeConnection(), asyncio.get_running_loop().time
        session = session_of(SchedulerWorld("a1"), wire, renewals=Mock())
        async with serving(session) as task:
            await asyncio.sleep(10)
            wire.inbox.put_nowait(Heartbeat(1, {}, (0, 0)))
            await asyncio.sleep(10)
            session.close_if_idle(clock() - 15)
            await asyncio.sleep(10)
            assert not task.done()
            session.close_if_idle(clock() - 15)
            session.close_if_idle(clock() - 15)
            assert await task == "idle"
            session.close_if_idle(clock())

    run_virtually(serve())


class Log:
    """A log that takes the first command only at the second try."""

    def __init__(self) -> None:
        self.tries = 0

    async def propose(self, command: Any, *, timeout_s: float) -> Applied:
        self.tries += 1
        if self.tries == 1:
            raise NoQuorum("nobody answered", hint="wait")
        return Applied(9, 1, StatusesResult(index=9, parts=(StatusResult(index=9, node="a1"),)))


def test_report_is_acknowledged_only_after_it_is_committed() -> None:
    wire, log = FakeConnection(), Log()

    async def serve() -> None:
        reports = ReportBatcher(log, always_zero, always_zero, always_zero)  # type: ignore[arg-type]
        committing = asyncio.create_task(reports.run())
        status = Status(1, 0, (AllocationStatus("default/web.0", 3, 1, "running", 7, "", None),), ())
        async with serving(session_of(SchedulerWorld("a1"), wire, proposer=log, reports=reports)):
            wire.inbox.put_nowait(status)
            await asyncio.sleep(5)
            assert (log.tries, wire.sent) == (1, []), "the agent has to send it again"
            wire.inbox.put_nowait(status)
            wire.inbox.put_nowait(status)
            await asyncio.sleep(5)
            assert log.tries == 2, "a copy of a committed status is only acknowledged"
            wire.inbox.put_nowait(replace(status, number=2))
            await asyncio.sleep(5)
        committing.cancel()

    run_virtually(serve())
    assert (log.tries, wire.sent) == (3, [StatusCommitted(1, 9), StatusCommitted(1, 9), StatusCommitted(2, 9)])


DEFERRED = Status(1, 0, (AllocationStatus("default/web.0", 3, 1, "running", 7, "", None),), (), may_defer=True)


@pytest.mark.parametrize("carrier", ["Desired", "HeartbeatConfirmed"])
def test_deferred_acknowledgement_is_sent_once_with_the_next_message(carrier: str) -> None:
    world, wire = SchedulerWorld("a1"), FakeConnection()
    reports = Mock(add=lambda _, done: done(StatusResult(index=9, node="a1")))

    async def serve() -> None:
        renewals = Batcher(AsyncMock(return_value=[(9, Grant(GRANTED, 10_000, 1))]), gap_s=1)
        renewing = asyncio.create_task(renewals.run())
        session = session_of(
            world,
            wire,
            reports=reports,
            catalog=CatalogFeed(world.state),
            renewals=Mock(start_renewal=renewals.add),
        )
        async with serving(session):
            wire.inbox.put_nowait(DEFERRED)
            await asyncio.sleep(30)
            assert wire.sent == []
            if carrier == "Desired":
                session.stream.push()
            for number in (1, 2):
                wire.inbox.put_nowait(Heartbeat(number, {}, (0, 0)))
                await asyncio.sleep(1)
        renewing.cancel()

    run_virtually(serve())
    carriers = [
        (type(sent).__name__, sent.committed_status) for sent in wire.sent if getattr(sent, "committed_status", 0)
    ]
    assert carriers == [(carrier, 1)]


def test_replica_retries_a_deferred_status_until_it_is_committed() -> None:
    wire, error = FakeConnection(), NoQuorum("nobody answered", hint="wait")
    commit = AsyncMock(side_effect=[error, StatusResult(index=9, node="a1")])

    async def serve() -> None:
        async with serving(
            session_of(SchedulerWorld("a1"), wire, reports=Mock(add=lambda _, done: done(error), commit=commit))
        ):
            wire.inbox.put_nowait(DEFERRED)
            await asyncio.sleep(5)
            assert wire.sent == [StatusCommitted(1, 9)]
            await asyncio.sleep(30)

    run_virtually(serve())
    assert commit.await_count == 2


def test_later_status_neither_waits_for_a_deferred_one_nor_is_followed_by_its_retry() -> None:
    wire, reports = FakeConnection(), Mock(commit=AsyncMock(return_value=StatusResult(index=9, node="a1")))

    async def serve() -> None:
        async with serving(session_of(SchedulerWorld("a1"), wire, reports=reports)):
            wire.inbox.put_nowait(DEFERRED)
            wire.inbox.put_nowait(replace(DEFERRED, number=2, may_defer=False))
            await asyncio.sleep(0.001)
            assert wire.sent == [StatusCommitted(2, 9)]
            _, done = reports.add.call_args.args
            done(NoQuorum("nobody answered", hint="wait"))
            await asyncio.sleep(30)

    run_virtually(serve())
    assert reports.commit.await_count == 1


def test_flood_of_deferred_statuses_has_one_entry_in_the_batcher() -> None:
    wire, reports = FakeConnection(), Mock(commit=AsyncMock(return_value=StatusResult(index=9, node="a1")))

    async def serve() -> None:
        async with serving(session_of(SchedulerWorld("a1"), wire, reports=reports)):
            for number in range(1, 1000):
                wire.inbox.put_nowait(replace(DEFERRED, number=number))
            await asyncio.sleep(1)

    run_virtually(serve())
    assert (reports.add.call_count, reports.commit.await_count) == (1, STATUSES_MAX)


class RecordingLog:
    """Applies commands to a state, and records the time and the nodes of each."""

    def __init__(self, world: SchedulerWorld) -> None:
        self.world = world
        self.entries: list[tuple[float, list[str]]] = []

    async def propose(self, command: Any, *, timeout_s: float) -> Applied:
        self.entries.append((asyncio.get_running_loop().time(), [part.node for part in command.parts]))
        result = self.world.apply(command)
        return Applied(result.index, 1, result)


def commit_reports(
    arrivals: list[tuple[float, str, int]], nodes: int = 2, owners: int = 3
) -> tuple[list[tuple[float, list[str]]], list[str]]:
    """Commit (time, node, number of reports), and return the log entries and each report's error code."""
    log, codes = RecordingLog(SchedulerWorld("a1", "a2")), []

    async def main() -> None:
        batcher = ReportBatcher(log, always_zero, lambda: nodes, lambda: owners)  # type: ignore[arg-type]
        began_s = asyncio.get_running_loop().time()
        running = asyncio.create_task(batcher.run())

        async def report(at_s: float, node: str, count: int) -> str:
            await asyncio.sleep(at_s)
            status = AllocationStatus("default/web.0", 3, 1, "running", 7, "", None)
            return (await batcher.commit(ReportStatus(node, "i1", (status,) * count, 0))).code

        codes.extend(await asyncio.gather(*(report(*arrival) for arrival in arrivals)))
        log.entries = [(round(at_s - began_s, 3), names) for at_s, names in log.entries]
        running.cancel()

    run_virtually(main())
    return log.entries, codes


def test_reports_of_several_nodes_share_an_entry_and_fail_separately() -> None:
    entries, codes = commit_reports([(0.0, "a1", 1), (0.01, "a1", 1), (0.02, "gone", 1), (0.03, "a2", 1), (1, "a2", 1)])
    assert entries == [(0.0, ["a1"]), (0.05, ["a1", "gone", "a2"]), (1.0, ["a2"])]
    assert codes == ["", "", "no-such-node", "", ""]


def test_large_cluster_commits_reports_less_often() -> None:
    entries, _ = commit_reports([(0.0, "a1", 1), (0.01, "a1", 1), (0.1, "a2", 1)], nodes=10_000)
    assert entries == [(0.0, ["a1"]), (INTERVAL_S_MAX, ["a1", "a2"])]


def test_doubling_the_shard_owners_halves_each_ones_report_commit_rate() -> None:
    entries, _ = commit_reports([(0.0, "a1", 1), (0.01, "a2", 1)], nodes=500, owners=6)
    assert entries == [(0.0, ["a1"]), (2 * 500 * INTERVAL_S_PER_NODE, ["a2"])]


def test_entry_is_bounded_and_a_full_batch_does_not_wait() -> None:
    entries, _ = commit_reports([(0.0, "a1", REPORTS_MAX // 2)] * 3)
    assert [len(nodes) for _, nodes in entries] == [2, 1]
    entries, _ = commit_reports([(0.0, "a1", 1)] * (2 * NODES_MAX + 1))
    assert [(at_s, len(nodes)) for at_s, nodes in entries] == [(0.0, NODES_MAX), (0.0, NODES_MAX), (0.05, 1)]


def test_renewal_that_fails_in_an_election_is_retried_before_the_next_heartbeat() -> None:
    wire, results = FakeConnection(), [NoQuorum("no leader", hint="wait"), (9, Grant(GRANTED, 60_000, 1))]

    def renew(renewal: Any, done: Any) -> None:
        done(results.pop(0))

    async def serve() -> None:
        async with serving(session_of(SchedulerWorld("a1"), wire, renewals=Mock(start_renewal=renew))):
            wire.inbox.put_nowait(Heartbeat(1, {}, (0, 0)))
            await asyncio.sleep(3)

    run_virtually(serve())
    assert [(message.number, message.lease_ms) for message in wire.sent] == [(1, 60_000)]


def test_error_in_a_confirmation_ends_its_session_and_not_the_batch_of_renewals() -> None:
    wire, renewals = FakeConnection(), Mock()
    wire.try_send = Mock(side_effect=OverflowError)  # type: ignore[method-assign]

    async def serve() -> None:
        async with serving(session_of(SchedulerWorld("a1"), wire, renewals=renewals)) as task:
            wire.inbox.put_nowait(Heartbeat(1, {}, (0, 0)))
            await asyncio.sleep(1)
            _, done = renewals.start_renewal.call_args.args
            done((9, Grant(GRANTED, 60_000, 1)))
            with pytest.RaisesGroup(OverflowError):
                await task

    run_virtually(serve())


def test_flood_of_heartbeats_causes_few_renewals_and_the_last_is_confirmed() -> None:
    wire, renewed = FakeConnection(), []

    def renew(renewal: Any, done: Any) -> None:
        renewed.append(renewal.number)
        asyncio.get_running_loop().call_later(1, done, (9, Grant(GRANTED, 60_000, 1)))

    async def serve() -> None:
        async with serving(session_of(SchedulerWorld("a1"), wire, renewals=Mock(start_renewal=renew))):
            for number in range(1, 1001):
                wire.inbox.put_nowait(Heartbeat(number, {}, (0, 0)))
            await asyncio.sleep(5)

    run_virtually(serve())
    assert renewed == [*range(1, RENEWALS_MAX + 1), 1000]
    assert wire.sent[-1].number == 1000


def test_agent_that_does_not_read_has_a_bounded_number_of_unsent_confirmations() -> None:
    wire, renewals = FakeConnection(), Mock(start_renewal=lambda _, done: done((9, Grant(GRANTED, 60_000, 1))))

    async def serve() -> None:
        async with serving(session_of(SchedulerWorld("a1"), wire, renewals=renewals)):
            wire.has_room.clear()
            for number in range(1, 101):
                wire.inbox.put_nowait(Heartbeat(number, {}, (0, 0)))
            await asyncio.sleep(1)
            wire.has_room.set()
            await asyncio.sleep(1)

    run_virtually(serve())
    assert sorted(confirmation.number for confirmation in wire.sent) == [*range(1, RENEWALS_MAX + 1), 100]


def test_heartbeat_without_usage_keeps_the_previous_usage() -> None:
    usage, metrics = {"default/web.0": (1, 2, 3)}, Mock()

    async def serve() -> None:
        session = session_of(SchedulerWorld("a1"), FakeConnection())
        session._received(Heartbeat(1, {}, (0, 0), usage_omitted=True))
        session._received(Heartbeat(2, usage, (0, 0), metrics=metrics))
        for number in (3, 4):
            session._received(Heartbeat(number, {}, (0, 7), usage_omitted=True))
            assert session.last_heartbeat == Heartbeat(number, usage, (0, 7), metrics=metrics, usage_omitted=True)
        session._received(Heartbeat(5, {}, (0, 0)))
        assert session.last_heartbeat == Heartbeat(5, {}, (0, 0))

    run_virtually(serve())
