"""Lease reads and follower reads, and how long a new leader waits before it commits."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from raft.core.confchange import ConfigurationHistory
from raft.core.events import (
    Committed,
    Effect,
    Event,
    ReadReady,
    ReadRefused,
    ReadRequested,
    Role,
    RoleChanged,
    SpaceChanged,
    Tick,
    TransferLeadership,
)
from raft.core.reads import LeaderLease
from raft.messages import (
    CONFIGURATION,
    Append,
    Configuration,
    Entry,
    ReadIndexRequest,
    ReadIndexResponse,
    Space,
    encode_configuration,
)
from tests.support.raft.manual_cluster import MS, ManualCluster, T, store_of

LEASE = 4 * T
"""Far above the election timeout, so that nothing but the rules of leases keeps reads and commits apart."""


def led(**config: Any) -> ManualCluster:
    """n1 leads, all entries are committed, and no lease is valid."""
    table = ManualCluster(lease_ns=LEASE, **config)
    table.elect("n1")
    pass_time(table, 3 * LEASE)
    assert table["n1"].configuration is not None
    assert table["n1"].configuration.lease_ns == LEASE
    assert table["n1"].commit_index == table["n1"].last_index
    return table


def pass_time(table: ManualCluster, for_ns: int, leader: str = "n1") -> None:
    """Send a heartbeat and deliver all responses."""
    end = table.now + for_ns
    while table.now < end:
        table.tick(leader, min(table.now + T // 4, end))
        table.settle()


def read(table: ManualCluster, name: str, number: int = 1) -> list[Effect]:
    return table.step(name, ReadRequested(table.now, (number,), anywhere=True))


# -- the leader ------------------------------------------------------------------------------------


def test_lease_starts_when_the_committed_entry_was_appended() -> None:
    table = led()
    core = table["n1"]
    made = table.now
    table.propose("n1", b"x")
    table.now += 20 * MS
    table.settle()
    pass_time(table, made + LEASE - 1 - table.now)
    assert read(table, "n1") == [ReadReady(1, core.commit_index, by_lease=True)]
    table.now = made + LEASE
    assert ReadReady not in [type(effect) for effect in read(table, "n1", 2)], "from then on the others are asked"
    table.settle()
    assert table.seen("n1", ReadReady)[-1] == ReadReady(2, core.commit_index - 1), "and an entry is made for the next"
    assert read(table, "n1", 3) == [ReadReady(3, core.commit_index, by_lease=True)]


def test_lease_is_not_renewed_while_the_disk_is_full() -> None:
    """The remaining space is reserved for terms and votes, so the read uses a quorum round instead."""
    table = led()
    core = table["n1"]
    last = core.last_index
    for name in ("n3", "n2", "n1"):  # otherwise n1 would transfer leadership
        table.step(name, SpaceChanged(table.now, Space.LOW))
        table.beat("n1")
        table.settle()
    read(table, "n1", 1)
    table.settle()
    assert (core.last_index, table.seen("n1", ReadReady)) == (last, [ReadReady(1, last)])
    table.step("n1", SpaceChanged(table.now, Space.OK))
    read(table, "n1", 2)
    assert core.last_index == last + 1


def test_leadership_check_uses_a_quorum_round_despite_the_lease() -> None:
    table = led()
    table.propose("n1", b"x")
    table.settle()
    table.read("n1", 1)
    assert not table.seen("n1", ReadReady)
    table.settle()
    assert [effect.by_lease for effect in table.seen("n1", ReadReady)] == [False]


def test_new_leader_commits_nothing_until_the_previous_lease_has_expired() -> None:
    table = led()
    table.propose("n1", b"x")
    got = table.now
    table.settle()
    table.elect("n2")
    before = table["n2"].commit_index
    assert table["n2"].last_index > before
    pass_time(table, got + LEASE + LEASE // 100 - 1 - table.now, "n2")
    assert (table["n2"].role, table["n2"].commit_index) == (Role.LEADER, before)
    assert table["n2"].next_deadline_ns() == got + LEASE + LEASE // 100
    table.tick("n2")
    assert table["n2"].commit_index == table["n2"].last_index


def test_first_leader_does_not_wait() -> None:
    table = ManualCluster(lease_ns=LEASE, logs={"n1": None, "n2": None, "n3": None})
    for name in table.names:
        table.tick(name, table.now)
    table.settle()
    assert table["n1"].role is Role.LEADER
    assert table["n1"].configuration is not None
    assert table["n1"].configuration.lease_ns == LEASE
    assert table["n1"].commit_index == table["n1"].last_index


def test_restarted_replica_waits_from_its_start_time() -> None:
    table = led()
    table.start("n2")
    began = table.now
    table.elect("n2")
    assert table["n2"].commit_index < table["n2"].last_index
    pass_time(table, began + LEASE + LEASE // 100 - table.now, "n2")
    assert table["n2"].commit_index == table["n2"].last_index


def test_transfer_releases_the_lease_so_the_successor_does_not_wait() -> None:
    table = led()
    table.propose("n1", b"x")
    table.settle()
    assert read(table, "n1", 1) == [ReadReady(1, table["n1"].commit_index, by_lease=True)]
    table.step("n1", TransferLeadership(table.now, 1, "n2"))
    assert ReadReady not in [type(effect) for effect in read(table, "n1", 2)]
    table.settle()
    assert table["n2"].role is Role.LEADER
    assert table["n2"].commit_index == table["n2"].last_index


def test_leader_writes_its_lease_setting_into_the_configuration() -> None:
    table = ManualCluster()
    table.elect("n1")
    assert table["n1"].configuration == table["n1"].committed_configuration
    for name in table.names:
        table.config["lease_ns"] = LEASE
        table.start(name)
    table.elect("n2")
    pass_time(table, T, "n2")
    assert [table[name].configuration.lease_ns for name in table.names] == [LEASE] * 3  # type: ignore[union-attr]


def test_both_lease_durations_apply_until_the_change_is_committed() -> None:
    held = ConfigurationHistory()

    def entry(index: int, lease_ns: int) -> Entry:
        voters = {"n1": store_of("n1")}
        return Entry(
            1, index, CONFIGURATION, encode_configuration(Configuration("c" * 32, 1, voters, lease_ns=lease_ns))
        )

    held.appended([entry(1, 50), entry(4, 0), entry(9, 30)])
    longest = [held.lease_ns(commit, longest=True) for commit in (0, 1, 4, 9)]
    assert longest == [50, 50, 30, 30]
    assert [held.lease_ns(commit, longest=False) for commit in (0, 1, 4, 9)] == [0, 0, 0, 30]


# -- followers -------------------------------------------------------------------------------------


def test_follower_serves_read_with_index_from_leader() -> None:
    table = ManualCluster()
    table.elect("n1")
    assert [type(effect) for effect in read(table, "n2", 5)] == [type(table.effects["n2"][-1])]
    table.settle()
    assert table.seen("n2", ReadReady) == [ReadReady(5, table["n1"].commit_index)]


def test_lost_read_request_is_retried_and_response_covers_earlier_ones() -> None:
    table = ManualCluster()
    table.elect("n1")
    read(table, "n2", 1)
    ((_, _, lost),) = table.take()
    assert isinstance(lost, ReadIndexRequest)
    read(table, "n2", 2)
    table.take()
    table.tick("n2")
    ((_, to, again),) = table.take()
    assert (to, type(again)) == ("n1", ReadIndexRequest)
    table.receive("n1", "n2", ReadIndexResponse(2, lost.number - 1, 2))
    assert not table.seen("n2", ReadReady), "an answer to a former life of the process"
    table.receive("n1", "n2", ReadIndexResponse(2, again.number, 2))  # type: ignore[union-attr]
    assert [effect.id for effect in table.seen("n2", ReadReady)] == [1, 2]


def test_follower_reads_fail_or_move_when_the_leader_changes() -> None:
    table = ManualCluster()
    table.elect("n1")
    read(table, "n2", 1)
    table.take()
    table.now += 2 * T
    table.tick("n2")
    assert table.seen("n2", ReadRefused) == [ReadRefused(1, "no-quorum", None)]
    table.settle()
    assert table["n3"].leader == "n2"
    read(table, "n3", 2)
    table.take()
    table.receive("n1", "n3", Append(9, 0, 0, 0, 0, ()))
    table.sync()
    assert [to for _, to, message in table.mail if isinstance(message, ReadIndexRequest)] == ["n1"]


# -- clocks that drift -----------------------------------------------------------------------------


class Drifting(ManualCluster):
    """Replicas with independent clocks, which serve writes and reads during pauses, cuts, restarts and transfers."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.rates = {name: random.randint(-4_999, 4_999) for name in ("n1", "n2", "n3")}
        self.paused: dict[str, int] = {}
        self.cut: tuple[str, ...] = ()
        self.acked = self.by_lease = self.leaders = 0
        super().__init__(lease_ns=random.choice((T // 2, T, LEASE)))

    def clock(self, name: str, now: int) -> int:
        return now + now * self.rates[name] // 1_000_000

    def start(self, name: str) -> None:
        now, self.now = self.now, self.clock(name, self.now)
        super().start(name)
        self.now = now

    def step(self, name: str, event: Event) -> list[Effect]:
        before = self.acked
        effects = super().step(name, replace(event, now_ns=self.clock(name, self.now)))
        for effect in effects:
            if isinstance(effect, ReadReady) and effect.by_lease:
                self.by_lease += 1
                assert effect.index >= before, f"{name} read at {effect.index}; {before} was acknowledged"
            if isinstance(effect, Committed) and self[name].role is Role.LEADER:
                self.acked = max(self.acked, effect.last)
            self.leaders += isinstance(effect, RoleChanged) and effect.role is Role.LEADER
        return effects

    def run(self, moments: int) -> None:
        random = self.random
        for _ in range(moments):
            self.now += random.choice((1, 3, 10)) * MS
            for name in self.names:
                if self.paused.get(name, 0) > self.now:
                    continue
                if self.paused.pop(name, 0) or random.random() < 0.3:  # the read precedes any message
                    read(self, name)
                if self.clock(name, self.now) >= self[name].next_deadline_ns():
                    self.step(name, Tick(0))
            self.move()
            self.disturb()

    def move(self) -> None:
        awake = [name for name in self.names if self.paused.get(name, 0) <= self.now]
        for _ in range(4):
            self.sync(*awake)
            self.mail = [envelope for envelope in self.mail if (envelope[0] in self.cut) == (envelope[1] in self.cut)]
            self.deliver(lambda _sender, to, _message: to in awake)
        leaders = [name for name in awake if self[name].role is Role.LEADER]
        if leaders and self.random.random() < 0.5:
            self.propose(self.random.choice(leaders), b"x")

    def disturb(self) -> None:
        random, name = self.random, self.random.choice(self.names)
        leaders = [name for name in self.names if self[name].role is Role.LEADER]
        name = random.choice(leaders) if leaders and random.random() < 0.7 else name
        what = random.randrange(150)
        if what == 0:
            self.paused[name] = self.now + random.randrange(1, 5 * T)
        elif what == 1:
            self.cut = (name,)
        elif what in (2, 3):
            self.cut = ()
        elif what == 4 and self.paused.get(name, 0) <= self.now:
            self.start(name)
        elif what == 5 and self.paused.get(name, 0) <= self.now:
            self.step(name, TransferLeadership(0, 1))


def test_lease_read_sees_every_earlier_acknowledged_write() -> None:
    worlds = [Drifting(seed) for seed in range(12)]
    for world in worlds:
        world.run(500)
    assert sum(world.by_lease for world in worlds) > 300
    assert sum(world.leaders for world in worlds) > 30


def test_skipping_the_lease_wait_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    original = LeaderLease.on_elected

    def take_office(self: LeaderLease) -> None:
        original(self)
        self._state.commits_from_ns = 0

    monkeypatch.setattr(LeaderLease, "on_elected", take_office)
    with pytest.raises(AssertionError, match="was acknowledged"):
        [Drifting(seed).run(600) for seed in range(150)]
