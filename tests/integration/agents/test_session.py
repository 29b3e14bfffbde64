"""Agent sessions with fake replicas over real sockets, using an in-memory sandboxer."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from agents.agent import Agent
from agents.errors import DirectoryInUse, ForeignDirectory, NotAdmitted
from agents.node.data_dir import DataDir, LockedDirectory
from agents.sandboxer.linux.syscalls import LINUX
from agents.sandboxer_client import SandboxerGone, SandboxerRefused, SandboxerUnavailable
from agents.settings import AgentSettings
from agents.supervision import runner
from agents.supervision.reconcile import EXITED_RETAINED_MAX
from cluster.runtime.clock import SystemClock
from cluster.telemetry.trace import file_tracer
from scheduler.model.agent_protocol import AgentHello, Assignment, Desired, SessionRefused, StopOrder
from scheduler.model.containers.task import Task
from scheduler.model.types import Exit, Limits, Taint, TaintEffect, Workload
from tests.support.fakes.replica import TOKEN, FakeReplica
from tests.support.fakes.sandboxer import MemoryClient, MemorySandboxer

# aiohttp warns of a connection that a refused dial leaves to the garbage collector.
pytestmark = [
    pytest.mark.filterwarnings("ignore:Unclosed connection:ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

ALLOCATION = "default/web.0"


def settings_for(directory: Path, *replicas: FakeReplica, **changes) -> AgentSettings:
    given = {
        "node": "a1",
        "directory": directory,
        "cluster": "test",
        "replicas": tuple(replica.address for replica in replicas),
        "token": TOKEN,
        "cpu_millicores": 1000,
        "memory_bytes": 1 << 30,
        "pids": 100,
        "heartbeat_s": 0.05,
        "confirm_timeout_s": 0.5,
        "usage_s": 0.05,
    }
    return AgentSettings(**(given | changes))


class Running:
    """An agent that runs in the test's process."""

    def __init__(self, task: asyncio.Task[None], stop: asyncio.Event) -> None:
        self.task = task
        self.stop = stop

    async def end(self) -> None:
        self.stop.set()
        await asyncio.wait_for(self.task, 10)


@asynccontextmanager
async def agent(settings: AgentSettings, sandboxer: MemorySandboxer, **options: Any) -> AsyncIterator[Running]:
    home = DataDir.open(settings.directory, node=settings.node, cluster_name=settings.cluster)
    tracer = file_tracer(settings.node, settings.trace_directory, SystemClock(), incarnation="0badcafe")
    stop = asyncio.Event()

    async def connect():
        return sandboxer.connect()

    task = asyncio.create_task(Agent(settings, home, tracer, connect, **options).run(stop))
    try:
        yield Running(task, stop)
    finally:
        task.cancel()
        await asyncio.wait([task])
        tracer.close()
        home.close()


@pytest.fixture
async def replica() -> AsyncIterator[FakeReplica]:
    one = await FakeReplica().open()
    yield one
    await one.close()


@pytest.fixture
async def other() -> AsyncIterator[FakeReplica]:
    one = await FakeReplica("n2").open()
    yield one
    await one.close()


class FirstReplicaFirst:
    """An RNG that makes the agent dial the replicas in the configured order."""

    def below(self, bound: int) -> int:
        return 0


@pytest.fixture
def in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cluster.runtime.host.SystemRng", FirstReplicaFirst)


def assignment(allocation: str = ALLOCATION, epoch: int = 50, grace_s: int = 7) -> Assignment:
    work = Workload(
        "web",
        "default",
        "service",
        Task(command=("sleep", "9"), termination_grace_period_seconds=grace_s),
        Limits(0, 0, 0),
        (),
        "keep",
    )
    return Assignment(allocation, epoch, 1, work)


async def test_agent_registers_starts_assignments_and_reports_them(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica, pool="batch"), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        await replica.until(lambda: any(ALLOCATION in beat.usage for beat in replica.beats))
    [hello] = replica.hellos
    assert (hello.node, hello.incarnation, hello.cluster_id, hello.capacity.cpu_millicores) == ("a1", "s1", "", 1000)
    assert (hello.boot_id, hello.pool) == (LINUX.boot_id(), "batch")
    assert box.starts == [(ALLOCATION, 50)]
    assert [beat.number for beat in replica.beats] == list(range(1, len(replica.beats) + 1))
    assert json.loads((tmp_path / "agent.json").read_text())["cluster_id"] == "cluster-1"


async def test_exit_is_resent_across_sessions_until_committed(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        replica.commits = False
        box.exit(ALLOCATION, 50, code=3)
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "exited")
        first = replica.statuses[-1]
        heard = len(replica.statuses)
        await replica.close()
        await replica.open()
        await replica.until(lambda: len(replica.statuses) > heard)
        assert replica.statuses[-1] == first, "same number, same contents"
        replica.commits = True
        await replica.close()
        await replica.open()
        await replica.until(lambda: len(replica.statuses) > heard + 1)
        assert replica.statuses[-1].reports[0].exit.code == 3


async def test_only_a_stop_order_stops_a_workload_and_uses_its_grace_period(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        replica.assignments = []
        await replica.push()
        await replica.until(lambda: replica.statuses[-1].unknown == ((ALLOCATION, 50),))
        assert box.stops == []
        replica.stops = [StopOrder(ALLOCATION, 50, replica.index)]
        await replica.push()
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "exited")
    assert box.stops == [(ALLOCATION, 50, None)], "the sandboxer remembers its grace, an agent may never have heard it"


async def test_stop_order_for_unstarted_attempt_is_answered_with_an_exit(tmp_path, replica):
    replica.stops = [StopOrder(ALLOCATION, 50, 99)]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "exited")
    [report] = replica.reports(ALLOCATION)
    assert (report.exit.reason, report.exit.status_known, report.exit.code) == ("stopped", False, None)
    assert box.fenced == {ALLOCATION: 50}


async def test_permanently_rejected_start_is_reported_as_failed(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    box.refuse = SandboxerRefused("bad-request", "no such field")
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "exited")
    [report] = replica.reports(ALLOCATION)
    assert (report.exit.reason, report.exit.detail) == ("start-failed", "bad-request: no such field")


async def test_temporarily_rejected_start_is_retried(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    box.refuse = SandboxerRefused("journal-failed", "no space", retryable=True)
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: len(replica.beats) >= 3)
        box.refuse = None
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
    assert box.starts == [(ALLOCATION, 50)]


async def test_start_blocked_by_broken_journal_is_failed_and_fenced(tmp_path, replica, monkeypatch):
    monkeypatch.setattr(runner, "JOURNAL_RETRY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(runner, "RETRY_S", 0.02)
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    box.refuse = SandboxerRefused("journal-failed", "no space", retryable=True)
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "exited")
    [report] = replica.reports(ALLOCATION)
    assert (report.exit.reason, report.exit.detail) == ("node-fault", "journal-failed: no space")
    assert box.fenced == {ALLOCATION: 50}


async def test_agent_exits_if_it_cannot_persist_its_cluster_id(tmp_path, replica, monkeypatch):
    def replace(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with agent(settings_for(tmp_path, replica), MemorySandboxer()) as running:
        monkeypatch.setattr(LockedDirectory, "replace", replace)
        with pytest.raises(OSError, match="No space left"):
            await asyncio.wait_for(asyncio.shield(running.task), 10)


async def test_full_disk_taints_the_node_and_reconnects_to_the_same_replica(tmp_path, replica, other, in_order):
    full, box = False, MemorySandboxer()
    replica.assignments = [assignment()]
    settings = settings_for(tmp_path, replica, other, taints=(Taint("own", "", TaintEffect.NO_SCHEDULE),))
    async with agent(settings, box, disk_is_full=lambda: full):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        full = True
        await replica.until(lambda: len(replica.hellos) >= 2 and replica.connected)
    assert [[taint.key for taint in hello.taints] for hello in replica.hellos] == [
        ["own"],
        ["skerry/disk-pressure", "own"],
    ]
    assert other.hellos == []
    assert box.stops == []


async def test_agent_switches_replica_when_heartbeats_are_not_confirmed(tmp_path, replica, other, in_order):
    replica.confirm = other.confirm = False
    async with agent(settings_for(tmp_path, replica, other), MemorySandboxer()):
        await replica.until(lambda: len(replica.hellos) >= 1)
        await other.until(lambda: len(other.hellos) >= 1)
        other.confirm = True
        await other.until(lambda: len(other.beats) >= 20)
        assert other.connected


async def test_agent_fails_over_to_another_replica_without_touching_workloads(tmp_path, replica, other):
    replica.assignments = other.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica, other), box):
        first = asyncio.ensure_future(replica.until(lambda: replica.beats))
        second = asyncio.ensure_future(other.until(lambda: other.beats))
        await asyncio.wait((first, second), return_when=asyncio.FIRST_COMPLETED)
        holder, spare = (replica, other) if first.done() else (other, replica)
        await holder.until(lambda: holder.state(ALLOCATION, 50) == "running")
        await holder.close()
        await spare.until(lambda: spare.connected and spare.beats)
        await asyncio.gather(first, second)
    assert (box.starts, box.stops) == ([(ALLOCATION, 50)], [])


@pytest.mark.parametrize(
    "garbage",
    [b"", b"\xff" * 100, b"\x93" + b"\x00" * 50, b"\x94\xa0\x00\x00\x92\x63\x01", bytes(range(256)) * 100],
    ids=["empty", "ones", "short", "unknown-tag", "noise"],
)
async def test_garbage_from_a_replica_closes_the_link_and_nothing_else(tmp_path, replica, garbage):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box) as running:
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        await replica.say_bytes(garbage)
        await replica.until(lambda: replica.closed >= 1 and len(replica.hellos) >= 2 and replica.connected)
        assert not running.task.done()
    assert (box.starts, box.stops) == ([(ALLOCATION, 50)], [])


async def test_a_frame_that_only_agents_send_closes_the_link(tmp_path, replica):
    async with agent(settings_for(tmp_path, replica), MemorySandboxer()):
        await replica.until(lambda: replica.beats)
        await replica.say(replica.hellos[0])
        await replica.until(lambda: len(replica.hellos) >= 2)
        assert isinstance(replica.hellos[1], AgentHello)


async def test_delta_against_unknown_set_closes_the_connection(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        await replica.say(Desired(0, replica.index + 2, (assignment(60),), (), since=replica.index + 1))
        await replica.until(lambda: len(replica.hellos) >= 2 and replica.connected)
    assert (box.starts, box.stops) == ([(ALLOCATION, 50)], [])


async def test_a_frame_above_the_limit_closes_the_link(tmp_path, replica):
    async with agent(settings_for(tmp_path, replica), MemorySandboxer()):
        await replica.until(lambda: replica.beats)
        with contextlib.suppress(ConnectionError):
            await replica.say_bytes(bytes(64 << 20))
        await replica.until(lambda: len(replica.hellos) >= 2)


async def test_agent_exits_when_every_replica_rejects_its_token(tmp_path, replica, monkeypatch):
    monkeypatch.setattr("agents.connection.session.BACKOFF_MAX_S", 0.05)
    async with agent(settings_for(tmp_path, replica, token="wrong-token"), MemorySandboxer()) as running:
        with pytest.raises(NotAdmitted, match="bad-token"):
            await asyncio.wait_for(running.task, 10)
    assert replica.hellos == []


async def test_agent_refused_for_its_protocol_says_how_to_finish_the_upgrade(tmp_path, replica, monkeypatch):
    monkeypatch.setattr("agents.connection.session.BACKOFF_MAX_S", 0.05)
    replica.refusal = SessionRefused("protocol-version", "this replica speaks 11", "run the replicas' version")
    async with agent(settings_for(tmp_path, replica), MemorySandboxer()) as running:
        with pytest.raises(NotAdmitted, match="protocol-version") as raised:
            await asyncio.wait_for(running.task, 10)
    assert "restart the replicas first" in raised.value.hint


async def test_transient_rejection_is_retried(tmp_path, replica):
    replica.refusal = SessionRefused("no-quorum", "no leader yet", "wait")
    with capture_logs() as logs:
        async with agent(settings_for(tmp_path, replica), MemorySandboxer()):
            await replica.until(lambda: len(replica.hellos) >= 4)
            replica.refusal = None
            await replica.until(lambda: replica.beats)
    assert {line["log_level"] for line in logs if "rejected" in line["event"]} == {"warning"}, "nothing has to be done"


@pytest.mark.parametrize("code", ["no-free-subnet", "network-mismatch"])
async def test_agent_without_a_subnet_says_why_and_joins_once_it_gets_one(tmp_path, replica, monkeypatch, code):
    monkeypatch.setattr("agents.connection.session.BACKOFF_MAX_S", 0.05)
    replica.refusal = SessionRefused(code, "the reason", "the remedy")
    with capture_logs() as logs:
        async with agent(settings_for(tmp_path, replica), MemorySandboxer()):
            await replica.until(lambda: len(replica.hellos) >= 4)
            replica.refusal = None
            await replica.until(lambda: replica.beats)
    rejections = {(line["log_level"], line["why"], line["hint"]) for line in logs if "rejected" in line["event"]}
    assert rejections == {("error", "the reason", "the remedy")}


async def test_previously_accepted_agent_survives_later_rejections(tmp_path, replica, monkeypatch):
    monkeypatch.setattr("agents.connection.session.BACKOFF_MAX_S", 0.05)
    async with agent(settings_for(tmp_path, replica), MemorySandboxer()) as running:
        await replica.until(lambda: replica.beats)
        replica.refusal = SessionRefused("wrong-cluster", "not ours", "")
        await replica.close()
        await replica.open()
        await replica.until(lambda: len(replica.hellos) >= 6)
        assert not running.task.done()


async def test_agent_does_not_join_a_different_cluster(tmp_path, replica, monkeypatch):
    monkeypatch.setattr("agents.connection.session.BACKOFF_MAX_S", 0.05)
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box) as running:
        await replica.until(lambda: replica.beats)
        await running.end()
    replica.cluster_id = "cluster-2"
    replica.assignments = [assignment()]
    async with agent(settings_for(tmp_path, replica), box) as running:
        with pytest.raises(NotAdmitted, match="wrong-cluster"):
            await asyncio.wait_for(running.task, 10)
    assert replica.hellos[-1].cluster_id == "cluster-1"
    assert box.starts == []


async def test_restarted_agent_adopts_workloads_and_reports_missed_exits(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
    box.exit(ALLOCATION, 50, code=7)
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "exited")
    assert replica.reports(ALLOCATION)[-1].exit.code == 7
    assert box.starts == [(ALLOCATION, 50)]


async def test_new_sandboxer_triggers_new_hello_and_missing_workloads_are_lost(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        box.incarnation = "s2"
        box.records.clear()
        box.crash()
        await replica.until(lambda: len(replica.hellos) >= 2 and replica.state(ALLOCATION, 50) == "exited")
    assert replica.hellos[1].incarnation == "s2"
    assert replica.reports(ALLOCATION)[-1].exit.reason == "lost"


async def test_reports_from_old_sandboxer_are_not_sent_under_the_new_one(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        replica.commits = False
        box.sequence = 90
        box.change("default/other.0", 7, "running", "started")
        await replica.until(lambda: replica.reports("default/other.0"))
        box.incarnation, box.sequence = "s2", 0
        box.records = {}
        box.change("default/other.0", 7, "exited", "exited", Exit(None, None, "lost", False))
        box.crash()
        told = len(replica.statuses)
        replica.commits = True
        await replica.until(lambda: replica.state("default/other.0", 7) == "exited")
    said = [report for status in replica.statuses[told:] for report in status.reports if report.epoch == 7]
    assert {(report.sequence, report.state) for report in said} == {(1, "exited")}


async def test_graceful_shutdown_leaves_workloads_running_and_sends_goodbye(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box) as running:
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        await running.end()
    await replica.until(lambda: replica.goodbyes)
    assert (box.stops, box.shut_down) == ([], False)


async def test_with_stop_workloads_on_exit_all_exits_are_committed_before_the_agent_ends(tmp_path, replica):
    replica.assignments = [assignment(), assignment("default/web.1", 51)]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica, stop_workloads_on_exit=True), box) as running:
        await replica.until(lambda: replica.state("default/web.1", 51) == "running")
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        await running.end()
    assert box.shut_down
    assert [replica.state(ALLOCATION, 50), replica.state("default/web.1", 51)] == ["exited", "exited"]


async def test_stop_workloads_on_exit_taints_the_node_first(tmp_path, replica, monkeypatch):
    """Otherwise the stopped allocations would be placed on this node again, and wait there after it has gone."""
    told = []
    shutdown = MemoryClient.shutdown

    async def noted(client: MemoryClient, stop_workloads: bool) -> None:
        told.extend((taint.key, taint.effect) for taint in replica.hellos[-1].taints)
        await shutdown(client, stop_workloads)

    monkeypatch.setattr(MemoryClient, "shutdown", noted)
    async with agent(settings_for(tmp_path, replica, stop_workloads_on_exit=True), MemorySandboxer()) as running:
        await replica.until(lambda: replica.hellos)
        assert replica.hellos[0].taints == ()
        await replica.until(lambda: replica.beats)
        await running.end()
    assert told == [("skerry/leaving", "NoSchedule")]


async def test_stop_workloads_on_exit_waits_only_briefly_for_an_unreachable_cluster(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica, stop_workloads_on_exit=True), box) as running:
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        replica.commits = False
        await running.end()
    assert box.shut_down


async def test_a_directory_in_use_or_of_another_node_or_cluster_is_refused(tmp_path):
    home = DataDir.open(tmp_path, node="a1", cluster_name="test")
    with pytest.raises(DirectoryInUse, match="another agent"):
        DataDir.open(tmp_path, node="a1", cluster_name="test")
    home.close()
    with pytest.raises(ForeignDirectory, match="node 'a1'"):
        DataDir.open(tmp_path, node="a2", cluster_name="test")
    with pytest.raises(ForeignDirectory, match="cluster 'test'"):
        DataDir.open(tmp_path, node="a1", cluster_name="other")
    (tmp_path / "agent.json").write_text('{"format":999,"node":"a1","cluster_name":"test","cluster_id":""}')
    with pytest.raises(ForeignDirectory, match="newer version"):
        DataDir.open(tmp_path, node="a1", cluster_name="test")
    (tmp_path / "agent.json").write_text("{")
    with pytest.raises(ForeignDirectory, match="corrupt"):
        DataDir.open(tmp_path, node="a1", cluster_name="test")


async def test_trace_pairs_sends_with_receives_and_records_adoption(tmp_path, replica):
    replica.assignments = [assignment()]
    box = MemorySandboxer()
    box.change("default/old.0", 3, "running", "started")
    traces = tmp_path / "trace"
    async with agent(settings_for(tmp_path / "a1", replica, trace_directory=traces), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
    events = [json.loads(line) for path in sorted(traces.glob("*.jsonl")) for line in path.read_text().splitlines()]
    assert any(e["k"] == "run" and (e["do"], e["allocation"]) == ("adopt", "default/old.0") for e in events)
    assert any(e["k"] == "send" and e["type"] == "Status" and e["to"] == "n1" and e["m"] for e in events)
    assert any(e["k"] == "conn" and e["what"] == "opened" for e in events)


async def test_agent_skips_a_port_that_accepts_but_never_responds(tmp_path, replica, monkeypatch, in_order):
    monkeypatch.setattr("agents.connection.session.DIAL_TIMEOUT_S", 0.2)

    async def hold(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    hole = await asyncio.start_server(hold, "127.0.0.1", 0)
    port = hole.sockets[0].getsockname()[1]
    settings = settings_for(tmp_path, replica, replicas=(f"127.0.0.1:{port}", replica.address))
    async with agent(settings, MemorySandboxer()):
        await replica.until(lambda: len(replica.beats) >= 3)
    hole.close()


async def test_agent_skips_a_replica_that_never_answers_the_hello(tmp_path, replica, other, monkeypatch, in_order):
    monkeypatch.setattr("agents.connection.session.HELLO_TIMEOUT_S", 0.2)
    replica.mute = True
    async with agent(settings_for(tmp_path, replica, other), MemorySandboxer()):
        await replica.until(lambda: replica.hellos)
        await other.until(lambda: len(other.beats) >= 3)


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi", b"\x00" * 4096, b"SSH-2.0-x\r\n"]
)
async def test_agent_survives_a_port_that_speaks_another_protocol(tmp_path, replica, answer, in_order):
    async def other_protocol(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)
        with contextlib.suppress(ConnectionError):
            await writer.drain()
        writer.close()

    server = await asyncio.start_server(other_protocol, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    settings = settings_for(tmp_path, replica, replicas=(f"127.0.0.1:{port}", replica.address))
    async with agent(settings, MemorySandboxer()):
        await replica.until(lambda: len(replica.beats) >= 3)
    server.close()


async def test_agent_exits_if_the_sandboxer_cannot_start(tmp_path, replica, monkeypatch):
    monkeypatch.setattr("agents.agent.SANDBOXER_RETRY_S", 0.01)

    async def connect():
        raise SandboxerUnavailable("no cgroups here", hint="mount them")

    settings = settings_for(tmp_path, replica)
    home = DataDir.open(settings.directory, node="a1", cluster_name="test")
    tracer = file_tracer("a1", None, SystemClock(), incarnation="0badcafe")
    with pytest.raises(SandboxerUnavailable, match="no cgroups"):
        await asyncio.wait_for(Agent(settings, home, tracer, connect).run(asyncio.Event()), 10)
    home.close()
    assert replica.hellos == []


async def test_agent_that_has_had_a_sandboxer_keeps_trying_to_restart_it(tmp_path, replica, monkeypatch):
    monkeypatch.setattr("agents.agent.SANDBOXER_RETRY_S", 0.01)
    monkeypatch.setattr("agents.agent.SANDBOXER_SLOW_RETRY_S", 0.01)

    class Unstartable(MemorySandboxer):
        asked = 0

        def connect(self):
            self.asked += 1
            if 1 < self.asked < 10:
                raise SandboxerUnavailable("Read-only file system")
            return super().connect()

    box = Unstartable()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.beats)
        box.crash()
        await replica.until(lambda: box.asked == 10 and replica.connected)


async def test_unresponsive_sandboxer_is_retried(tmp_path, replica, monkeypatch):
    monkeypatch.setattr("agents.agent.SANDBOXER_RETRY_S", 0.01)

    class Hung(MemorySandboxer):
        asked = 0

        def connect(self):
            self.asked += 1
            if self.asked < 3:
                raise SandboxerGone("the sandboxer did not answer hello within 30.0 s")
            return super().connect()

    async with agent(settings_for(tmp_path, replica), Hung()):
        await replica.until(lambda: replica.hellos)


async def test_a_thousand_exits_are_all_committed_in_their_order(tmp_path, replica):
    replica.assignments = [assignment(f"default/many.{n}", 50 + n) for n in range(1000)]
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica, pids=2000), box):
        await replica.until(lambda: len(box.starts) == 1000)
        for n in range(1000):
            box.exit(f"default/many.{n}", 50 + n)
        await replica.until(lambda: sum(report.state == "exited" for report in replica.reports()) == 1000)
        await replica.until(lambda: len(box.forgotten) == 1000 - EXITED_RETAINED_MAX)
    heard = {
        report.sequence: report for status in replica.statuses for report in status.reports
    }  # a report is sent twice if its acknowledgement is slow
    for n in (0, 999):
        states = [report.state for report in heard.values() if report.allocation == f"default/many.{n}"]
        assert states == ["running", "exited"]
    assert len(heard) == 2000


async def test_lease_counts_from_heartbeat_send_and_is_passed_to_the_sandboxer(tmp_path, replica):
    replica.lease_ms, replica.registration = 60_000, 31
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: len(replica.beats) > 3)
    assert box.leases
    assert {registration for _, registration in box.leases} == {31}
    arrivals = [at + replica.lease_ms * 1_000_000 for at in replica.beaten_ns]
    for deadline, _ in box.leases:
        assert any(deadline <= arrival for arrival in arrivals), "the deadline is later than its receipt allows"
    assert min(deadline for deadline, _ in box.leases) <= arrivals[0]


async def test_confirmation_without_lease_duration_grants_no_lease(tmp_path, replica):
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: len(replica.beats) > 3)
    assert box.leases == []


async def test_after_a_third_of_a_lease_without_confirmation_another_replica_is_dialled(
    tmp_path, replica, other, in_order
):
    replica.lease_ms = other.lease_ms = 900
    replica.confirm = False
    began = asyncio.get_running_loop().time()
    async with agent(settings_for(tmp_path, replica, other, confirm_timeout_s=0.0, heartbeat_s=5.0), MemorySandboxer()):
        await other.until(lambda: other.hellos)
    assert asyncio.get_running_loop().time() - began >= 0.3
    assert len(replica.beats) >= 2, "it renews several times a lease, whatever its own pace"


async def test_starts_carry_the_generation_and_registration_of_their_set(tmp_path, replica):
    replica.assignments, replica.registration = [assignment()], 44
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
    assert box.started_under == {(ALLOCATION, 50): (0, 44)}


async def test_stale_or_empty_set_stops_nothing_even_after_the_node_rejoins(tmp_path, replica):
    replica.assignments, replica.registration = [assignment()], 44
    box = MemorySandboxer()
    async with agent(settings_for(tmp_path, replica), box):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        replica.assignments, replica.registration = [], 45
        for index in (replica.index + 5, 3):  # a newer empty set, then an old one
            replica.index = index
            await replica.push()
        beats = len(replica.beats)
        await replica.until(lambda: len(replica.beats) > beats + 3)
        assert box.stops == []
        assert box.records[(ALLOCATION, 50)].state == "running"


async def test_unsure_attempts_are_reported_again_with_their_old_sequence(tmp_path, replica):
    replica.assignments = [assignment()]
    async with agent(settings_for(tmp_path, replica), MemorySandboxer()):
        await replica.until(lambda: replica.state(ALLOCATION, 50) == "running")
        told = len(replica.statuses)
        replica.unsure = ((ALLOCATION, 50), ("default/other.0", 3))
        replica.index += 1
        await replica.push()
        await replica.until(lambda: len(replica.statuses) > told)
    again = replica.statuses[-1].reports
    assert [(report.allocation, report.state) for report in again] == [(ALLOCATION, "running")]
    assert again[0].sequence == replica.statuses[0].reports[0].sequence
