"""The agent's rules for provisional work, as numbered in scheduler/provisional/DESIGN.md."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network
from pathlib import Path

import pytest
from msgspec.structs import replace

from agents.connection import provisional
from agents.connection.provisional import MERGE_WAIT_S, ProvisionalWork
from agents.errors import BadFrame
from agents.network.addresses import AddressPool
from agents.node.data_dir import DataDir
from agents.prestart.start_request import spec_of
from agents.sandboxer import spec
from agents.supervision.reconcile import Action, ForgetWorkload, Reconciler, Report, StartWorkload, StopWorkload
from scheduler.model.agent_protocol import Assignment, Desired, Key, StopOrder
from scheduler.model.commands import AllocationStatus
from scheduler.model.containers.task import Task
from scheduler.model.provisional import PROVISIONAL_BASE
from scheduler.model.types import Capacity, PortMapping
from tests.support.agents.assignments import exited, running, workload

P = PROVISIONAL_BASE
ORIGIN = "n1/store"


def committed(name: str, epoch: int = 10, cpu: int = 400, port: int = 0) -> Assignment:
    ports = (PortMapping("", "TCP", 80, port),) if port else ()
    return Assignment(f"default/{name}", epoch, 1, workload(), requests=Capacity(cpu, 1, 1), ports=ports)


def placed(name: str, number: int = 1, cpu: int = 400, port: int = 0) -> Assignment:
    return replace(committed(name, P + number, cpu, port), origin=ORIGIN)


def key(item: Assignment) -> Key:
    return item.allocation, item.epoch


class Files:
    def __init__(self) -> None:
        self.data: dict[str, bytes] = {}
        self.full = False

    def location(self) -> str:
        return "here"

    def read(self, name: str = "agent.json") -> bytes | None:
        return self.data.get(name)

    def replace(self, data: bytes, name: str = "agent.json") -> None:
        if self.full:
            raise OSError("disk full")
        self.data[name] = data

    def close(self) -> None:
        pass


class Node:
    """An agent's decisions on a node with one CPU, whose workloads start at once and exit when the test says so."""

    def __init__(self) -> None:
        self.files = Files()
        self.records: dict[Key, AllocationStatus] = {}
        self.started: list[Key] = []
        self.stopped: list[Key] = []
        self.sequence = 0
        self.addresses = AddressPool()
        self.restart()

    def restart(self) -> None:
        self.to_quorum: list[AllocationStatus] = []
        self.to_fork: list[AllocationStatus] = []
        self.core = Reconciler()
        home = DataDir.open(Path("a1"), node="a1", cluster_name="c", files=self.files)
        capacity = Capacity(1000, 100, 100)
        self.work = ProvisionalWork(self.core, capacity, home, self.submit, lambda *_, **__: None, self.addresses)
        self.submit(self.core.adopt(self.records.values(), self.sequence))

    def submit(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case Report():
                    if not self.work.offer(action.status):
                        self.to_quorum.append(action.status)
                    self.work.advance()
                case StartWorkload():
                    self.started.append(key(action.assignment))
                    self.observe(running(*key(action.assignment)))
                case StopWorkload():
                    self.stopped.append((action.allocation, action.epoch))
                case ForgetWorkload():
                    del self.records[action.allocation, action.epoch]

    def observe(self, status: AllocationStatus) -> None:
        self.sequence += 1
        status = self.records[status.allocation, status.epoch] = replace(status, sequence=self.sequence)
        self.submit(self.core.observe(status))

    def exit(self, item: Assignment) -> None:
        self.observe(exited(*key(item)))

    def fork(self, *assignments: Assignment, stops: Iterable[Assignment] = ()) -> None:
        self.work.open("n1", "n1:1", self.to_fork.append)
        self.work.apply_desired(Desired(0, P + 9, assignments, tuple(StopOrder(*key(a), P + 9) for a in stops)))

    def quorum(self, index: int, *assignments: Assignment, stops: Iterable[Assignment] = ()) -> None:
        self.work.close()
        orders = tuple(StopOrder(*key(a), index) for a in stops)
        actions = self.core.apply_desired(Desired(0, index, assignments, orders))
        self.work.note_decisions()
        self.submit(actions)


def test_committed_and_provisional_attempts_share_the_addresses():
    node, db = Node(), committed("db.0", cpu=1)
    node.addresses.set_subnet(IPv4Network("10.0.0.0/29"))
    web = [placed(f"web.{number}", number + 1, cpu=1) for number in range(6)]
    node.fork(*web)
    assert node.started == [key(assignment) for assignment in web[:5]]
    assert any("1 of addresses, and 0 is free" in report.exit.detail for report in node.to_fork if report.exit)
    hosted = replace(committed("host.0", cpu=1), workload=replace(workload(), network="host"))
    node.quorum(20, db, hosted)
    assert node.started[5:] == [key(hosted)]
    node.work.evict(MERGE_WAIT_S)
    assert node.stopped == [key(web[4])]
    node.exit(web[4])
    assert node.started[6:] == [key(db)]


def test_assignment_without_origin_is_reported_lost_only_to_the_fork():
    node = Node()
    node.fork(committed("db.0"))
    assert (node.started, node.to_quorum, [report.exit.reason for report in node.to_fork]) == ([], [], ["lost"])


@pytest.mark.parametrize(
    ("item", "why"),
    [
        (placed("web.0", cpu=601), "601 of cpu, and 600 is free"),
        (placed("web.0", port=8080), "port 8080/TCP is in use"),
        (placed("db.0"), "allocation default/db.0 is in use"),
        (replace(placed("web.0"), requests=Capacity(1, 1, 1, 0, {"a.b/fpga": 1})), "1 of a.b/fpga, and 0 is free"),
    ],
)
def test_attempt_that_does_not_fit_is_rejected_unless_its_blocker_is_stopping(item, why):
    node, db = Node(), committed("db.0", port=8080)
    node.quorum(20, db)
    node.fork(item)
    assert node.started == [key(db)]
    assert why in node.to_fork[-1].exit.detail
    item = replace(item, epoch=P + 2)
    node.fork(item, stops=[db])
    assert node.started == node.stopped == [key(db)]
    node.exit(db)
    assert (key(item) in node.started) == (not item.requests.extended)
    node.quorum(20, db)
    assert (node.started.count(key(db)), node.to_quorum[-1].state) == (1, "exited")


def test_restarted_agent_admits_nothing_until_it_knows_all_requests():
    node, db = Node(), committed("db.0")
    node.quorum(20, db)
    node.restart()
    node.fork(placed("web.0"))
    assert "the requests of default/db.0 are unknown" in node.to_fork[-1].exit.detail
    node.fork(placed("web.0", 2), placed("web.1", 2), db)
    assert node.started == [key(db), ("default/web.0", P + 2)]


def test_attempt_does_not_start_unless_it_is_journaled_without_its_task():
    node = Node()
    node.files.full = True
    node.fork(placed("web.0"))
    assert (node.started, node.work.undecided()) == ([], ())
    assert "disk full" in node.to_fork[-1].exit.detail
    node.files.full = False
    node.fork(replace(placed("web.0", 2), workload=replace(workload(), task=Task(command=("x", "hunter2")))))
    assert b"web.0" in node.files.data["provisional.json"]
    assert b"hunter2" not in node.files.data["provisional.json"]


def test_undecided_attempt_is_hidden_from_the_quorum_across_restarts_until_it_is_listed():
    node, web, batch = Node(), placed("web.0"), placed("batch.0")
    node.fork(web, batch)
    node.exit(batch)
    node.restart()
    node.quorum(20)
    assert (node.to_quorum, node.core.unknown(), node.stopped) == ([], (), [])
    assert node.work.undecided() == ((*key(web), ORIGIN), (*key(batch), ORIGIN))
    node.quorum(21, replace(web, origin=""), stops=[batch])
    assert [report.state for report in node.to_quorum] == ["running", "exited"]
    node.restart()
    assert (node.work.undecided(), node.started) == ((), [key(web), key(batch)])


def test_journaled_attempt_without_a_record_is_lost_and_never_starts_again():
    node, web = Node(), placed("web.0")
    node.fork(web)
    node.records.clear()
    node.restart()
    node.fork(web)
    assert (node.to_fork[-1].exit.reason, node.started) == ("lost", [key(web)])


def test_corrupt_journal_makes_its_attempts_unknown():
    node, web = Node(), placed("web.0")
    node.fork(web)
    node.files.data["provisional.json"] = b'[{"allocation": 3'
    node.restart()
    node.quorum(20)
    assert node.core.unknown() == (key(web),)


@pytest.mark.parametrize("damage", [b"\0\0", b"\xff", b'"'])
def test_damaged_journal_keeps_the_entries_before_and_after_the_damage(damage):
    node, items = Node(), [placed(name, cpu=100) for name in ("first.0", "hit.0", "last.0")]
    node.fork(*items)
    node.files.data["provisional.json"] = node.files.data["provisional.json"].replace(b"hit", damage)
    node.restart()
    node.quorum(20)
    assert node.work.undecided() == ((*key(items[0]), ORIGIN), (*key(items[2]), ORIGIN))
    assert node.core.unknown() == (key(items[1]),)


def test_full_journal_drops_only_acknowledged_exits(monkeypatch):
    monkeypatch.setattr(provisional, "UNDECIDED_MAX", 1)
    node = Node()
    node.fork(placed("web.0", 1))
    node.exit(placed("web.0", 1))
    node.fork(placed("web.0", 2))
    node.work.acknowledge(node.to_fork)
    node.fork(placed("web.0", 3))
    assert node.started == [("default/web.0", P + 1), ("default/web.0", P + 3)]
    assert node.work.undecided() == (("default/web.0", P + 3, ORIGIN),)


@pytest.mark.parametrize("by_merge", [False, True])
def test_committed_assignment_waits_until_the_youngest_blocker_is_gone(by_merge):
    node, old, young, db = Node(), placed("web.0"), placed("web.1", 2), committed("db.0")
    node.fork(old, young)
    node.quorum(20, db, stops=[young] if by_merge else [])
    node.work.evict(MERGE_WAIT_S - 1)
    assert node.stopped == ([key(young)] if by_merge else [])
    node.work.evict(MERGE_WAIT_S)
    assert (node.stopped, key(db) in node.started) == ([key(young)], False)
    node.exit(young)
    assert node.started[-1] == key(db)


@pytest.mark.parametrize("is_adopted", [False, True])
def test_restarted_agent_starts_nothing_beside_provisional_work_until_it_knows_all_requests(is_adopted):
    node, old, web, new = Node(), committed("old.0"), placed("web.0"), committed("new.0", 30)
    node.quorum(20, old)
    node.fork(web)
    node.restart()
    node.quorum(30, new, stops=[old])  # a stop order does not carry the requests
    assert key(new) not in node.started
    if is_adopted:
        node.quorum(31, new, replace(web, origin=""), stops=[old])
    else:
        node.exit(old)
    assert node.started[-1] == key(new)


def test_attempt_adopted_before_delivery_starts_and_so_does_its_committed_successor():
    node, first, second = Node(), committed("web.0", P + 1), committed("web.0", 30)
    node.quorum(20, first)
    node.quorum(30, second, stops=[first])
    node.exit(first)
    assert node.started == [key(first), key(second)]


def test_fork_of_an_older_generation_is_refused():
    node = Node()
    node.core.apply_desired(Desired(1, 20, (), ()))
    with pytest.raises(BadFrame):
        node.fork(placed("web.0"))


def test_start_request_has_no_fencing_token_and_survives_adoption():
    request = spec_of(placed("web.0"))
    assert request["agent_env"]["SKERRY_PROVISIONAL"] == "1"
    assert "SKERRY_FENCING_TOKEN" not in request["agent_env"]
    assert request == spec_of(committed("web.0", P + 1), generation=3)
    assert spec.PROVISIONAL_BASE == P
