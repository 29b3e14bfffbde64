"""The driver's components: write merging, pending calls, apply batches, timers and counters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.simulation.os.disk import FaultyDisk
from cluster.constant_functions import always_zero
from cluster.errors import OutcomeUnknown, SkerryError
from cluster.runtime.rng import SeededRng
from cluster.telemetry.histogram import BOUNDS_NS, Histogram, quantile_ns
from raft.core.events import Apply, Persist, Role, Send
from raft.core.state import CATCH_UP_ENTRIES, CoreConfig, Recovered
from raft.errors import Overloaded, ProposalDropped
from raft.messages import (
    COMMAND,
    CONFIGURATION,
    ENTRY_BYTES_MAX,
    Append,
    Configuration,
    Entry,
    HardState,
    VoteReply,
    encode_configuration,
)
from raft.node.driver import DeadlineTimer
from raft.node.pending import Outcome, PendingCalls, outcome_unknown_error, rejection_error
from raft.node.raw_node import INBOX_MAX, RawNode
from raft.node.state_machine import BATCH_NS, Applier
from raft.node.workers import WriteQueue, merge
from raft.storage.log_store import LogStore


def entries(first: int, count: int, term: int = 1) -> tuple[Entry, ...]:
    return tuple(Entry(term, index, COMMAND, b"%d" % index) for index in range(first, first + count))


class Box:
    """A future without a loop."""

    def __init__(self) -> None:
        self.outcome: Any = None

    def done(self) -> bool:
        return self.outcome is not None

    def set_result(self, result: Any, /) -> None:
        self.outcome = result

    def set_exception(self, exception: BaseException, /) -> None:
        self.outcome = exception


class Clock:
    def __init__(self) -> None:
        self.now = 0

    def now_ns(self) -> int:
        return self.now


def written(log: list[Entry], new: Sequence[Entry]) -> list[Entry]:
    return log[: new[0].index - 1] + list(new) if new else log


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5), st.booleans()), min_size=1, max_size=8))
def test_merged_write_equals_its_parts_in_sequence(shape: list[tuple[int, int, bool]]) -> None:
    before = list(entries(1, 5))
    log, hard_state, persists = before, HardState(1, None), []
    for number, (back, count, votes) in enumerate(shape, 1):
        term = number + 1
        new = entries(max(1, len(log) + 1 - back), count, term)
        persists.append(Persist(number, HardState(term, None) if votes else None, new))
        log, hard_state = written(log, new), persists[-1].hard_state or hard_state
    batch = merge(persists)
    assert written(before, batch.entries) == log
    assert (batch.hard_state or HardState(1, None)) == hard_state
    assert batch.write == len(shape)


def test_only_an_applied_entry_decides_a_proposal() -> None:
    calls, kept, lost = PendingCalls(), Box(), Box()
    calls.appended(calls.add(kept, 1 << 40, outcome_unknown_error), 3, 10)
    calls.appended(calls.add(lost, 1 << 40, outcome_unknown_error), 2, 10)
    assert not kept.done()
    calls.applied_entry(3, 10, "result")
    assert kept.outcome == Outcome(10, 3, "result")
    assert isinstance(lost.outcome, ProposalDropped)
    assert len(calls) == 0


def test_proposal_covered_by_snapshot_has_unknown_outcome() -> None:
    calls, inside, behind = PendingCalls(), Box(), Box()
    for box, index in ((inside, 10), (behind, 11)):
        calls.appended(calls.add(box, 1 << 40, outcome_unknown_error), 3, index)
    calls.skipped(10)
    assert isinstance(inside.outcome, OutcomeUnknown)
    assert not behind.done()


def test_deadlines_are_never_early_and_at_most_two_buckets_late() -> None:
    calls, box, deadline = PendingCalls(), Box(), 1_000_000_000
    calls.appended(calls.add(box, deadline, outcome_unknown_error), 1, 1)
    calls.expire(deadline - 1)
    assert not box.done()
    due = calls.next_deadline_ns()
    assert due is not None
    assert deadline <= due <= deadline + (2 << 23)
    calls.expire(due)
    assert isinstance(box.outcome, OutcomeUnknown)
    assert calls.next_deadline_ns() is None
    calls.applied_entry(1, 1, None)  # the result arrives after the call has expired


def test_call_resolves_when_its_index_is_applied() -> None:
    calls, boxes = PendingCalls(), [Box() for _ in range(3)]
    for box, index in zip(boxes, (5, 3, 7), strict=True):
        calls.wait_applied(calls.add(box, 1 << 40, outcome_unknown_error), index)
    calls.applied_upto(5)
    assert [box.outcome for box in boxes] == [5, 3, None]


def test_cancelled_call_is_not_resolved() -> None:
    calls, box = PendingCalls(), Box()
    calls.appended(calls.add(box, 1 << 40, outcome_unknown_error), 1, 1)
    box.outcome = "cancelled"
    calls.applied_entry(1, 1, None)
    assert box.outcome == "cancelled"
    assert len(calls) == 0


def test_expired_calls_are_removed() -> None:
    calls = PendingCalls()
    for number in range(1000):
        calls.wait_applied(calls.add(Box(), number << 23, outcome_unknown_error), 10**9)
        calls.expire((number + 2) << 23)
    assert len(calls._by_applied) <= 70


@pytest.mark.parametrize("code", ["not-leader", "overloaded", "log-full", "disk-full", "no-quorum"])
def test_every_refusal_has_its_error_and_a_hint(code: str) -> None:
    error = rejection_error(code, "n2")
    assert isinstance(error, SkerryError)
    assert error.code == code
    assert error.hint


class Machine:
    is_usable = True

    def __init__(self, clock: Clock, cost_ns: int) -> None:
        self.clock = clock
        self.cost_ns = cost_ns
        self.slices: list[int] = []
        self.seen: list[int] = []

    def is_snapshot_due(self, entries: int, log_bytes: int, snapshot_bytes: int) -> bool:
        return False

    def apply(self, some: Sequence[Entry]) -> list[int]:
        self.clock.now += self.cost_ns * len(some)
        self.slices.append(len(some))
        self.seen.extend(entry.index for entry in some)
        return [entry.index for entry in some]


@pytest.mark.parametrize(("cost_ns", "low", "high"), [(1_000, 128, 1024), (500_000, 12, 24), (15_000_000, 1, 1)])
def test_apply_batch_size_adapts_to_its_cost(cost_ns: int, low: int, high: int) -> None:
    clock = Clock()
    machine = Machine(clock, cost_ns)
    applier = Applier(machine, clock, 1 << 30)
    for first in range(1, 20_000, 1000):
        applier.add(Apply(entries(first, 1000)))
    while applier.has_work:
        applier.apply_batch()
    assert machine.seen == list(range(1, 20_001))
    typical = sorted(machine.slices)[len(machine.slices) // 2]
    assert low <= typical <= high
    assert typical * cost_ns <= 2 * BATCH_NS or typical == 1


def test_waiting_for_a_cpu_does_not_shrink_apply_batches() -> None:
    def batch_sizes(slowdown: int) -> list[int]:
        clock = Clock()
        machine = Machine(clock, 500_000 * slowdown)
        applier = Applier(machine, clock, 1 << 30, lambda: clock.now - clock.now // slowdown)
        applier.add(Apply(entries(1, 200)))
        while applier.has_work:
            applier.apply_batch()
        return machine.slices

    assert batch_sizes(4) == batch_sizes(1)


def test_a_histogram_counts_every_duration() -> None:
    histogram = Histogram()
    for duration in (1, BOUNDS_NS[0], BOUNDS_NS[0] + 1, BOUNDS_NS[-1] + 1):
        histogram.observe(duration)
    assert (histogram.counts[0], histogram.counts[1], histogram.counts[-1]) == (2, 1, 1)
    assert quantile_ns(histogram.counts, 0.5) == BOUNDS_NS[0]
    assert quantile_ns(histogram.counts, 1.0) == 2 * BOUNDS_NS[-1]
    assert quantile_ns(Histogram().counts, 0.99) == 0


class Timers:
    """Fake event loop timers that the test fires."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.pending: dict[int, tuple[int, Any]] = {}
        self.started = 0

    def call_later(self, delay_s: float, work: Any) -> Any:
        self.started += 1
        number, timers = self.started, self

        class Handle:
            def cancel(self) -> None:
                timers.pending.pop(number, None)

        self.pending[number] = (self.clock.now + round(delay_s * 1e9), work)
        return Handle()

    def advance(self, now: int) -> None:
        self.clock.now = now
        for number, (due, work) in list(self.pending.items()):
            if due <= now:
                del self.pending[number]
                work()


def test_postponed_deadline_does_not_reset_the_timer() -> None:
    clock, rung = Clock(), []
    timers = Timers(clock)
    alarm = DeadlineTimer(clock, timers.call_later, lambda: rung.append(clock.now))
    alarm.fire_by(100)
    for deadline in (200, 300, 400):
        alarm.fire_by(deadline)
    assert timers.started == 1
    timers.advance(100)
    assert rung == [100], "early: whoever set it looks at the deadline again"


def test_an_earlier_deadline_replaces_a_later_one() -> None:
    clock, rung = Clock(), []
    timers = Timers(clock)
    alarm = DeadlineTimer(clock, timers.call_later, lambda: rung.append(clock.now))
    alarm.fire_by(500)
    alarm.fire_by(50)
    timers.advance(50)
    timers.advance(1000)
    assert rung == [50]
    alarm.fire_by(2000)
    alarm.cancel()
    timers.advance(3000)
    assert rung == [50]


def send(name: str, *, waits: bool) -> Send:
    return Send(name, VoteReply(1, True, False), waits)


def opened_store() -> LogStore:
    return LogStore.open(FaultyDisk(Random(1)), node_id="n1", cluster_name="c", rng=SeededRng(1), segment_bytes=8192)


def test_held_message_waits_only_for_earlier_writes() -> None:
    outflow = WriteQueue(opened_store())
    assert not outflow.hold(send("free", waits=True)), "nothing is in flight"
    outflow.persist(Persist(1, HardState(1, "n1"), ()))
    assert outflow.hold(send("first", waits=True))
    assert not outflow.hold(send("beat", waits=False))
    batch = outflow.begin()
    assert batch is not None
    outflow.persist(Persist(2, None, entries(1, 3)))
    assert outflow.begin() is None, "one write in flight"
    assert outflow.hold(send("second", waits=True))
    outflow.written(batch.write)
    assert [effect.to for effect in outflow.released()] == ["first"]
    batch = outflow.begin()
    assert batch is not None
    outflow.written(batch.write)
    assert [effect.to for effect in outflow.released()] == ["second"]
    assert not outflow.hold(send("free", waits=True))


class Wire:
    def __init__(self) -> None:
        self.sent: list[Any] = []

    def send(self, to: str, message: Any) -> None:
        self.sent.append(message)

    def emit(self, kind: str, /, **fields: Any) -> None:
        pass


def formed_turns(clock: Clock, wire: Wire, cost_ns: int = 0, off_cpu_ns: Callable[[], int] = always_zero) -> RawNode:
    """A follower of a formed cluster, its election deadline set."""
    store = opened_store()
    voters = {"n1": store.store_id, "n2": "b" * 32, "n3": "c" * 32}
    first_entry = Entry(1, 1, CONFIGURATION, encode_configuration(Configuration("a" * 32, 1, voters)))
    store.append(HardState(1, None), [first_entry])
    store.recovered = Recovered(HardState(1, None), (first_entry,))
    return RawNode(
        config=CoreConfig(id="n1", store_id=store.store_id, peers=("n1", "n2", "n3")),
        store=store,
        transport=wire,
        clock=clock,
        rng=SeededRng(1),
        machine=Machine(clock, cost_ns),
        observer=wire,
        off_cpu_ns=off_cpu_ns,
    )


def test_a_timer_on_time_starts_an_election() -> None:
    clock, wire = Clock(), Wire()
    turns = formed_turns(clock, wire)
    clock.now = turns.deadline_ns
    turns.tick()
    assert turns.core.role is not Role.FOLLOWER
    assert wire.sent


def test_after_a_pause_messages_are_handled_before_the_timeout() -> None:
    clock, wire = Clock(), Wire()
    turns = formed_turns(clock, wire)
    clock.now = turns.deadline_ns + 3_000_000_000
    turns.tick()
    assert not wire.sent, "the leader's message may still be in the socket"
    assert clock.now < turns.deadline_ns <= clock.now + 2_000_000
    clock.now = turns.deadline_ns
    turns.queue_message("n2", "b" * 32, Append(2, 1, 1, 1, 1, ()))
    turns.tick()
    assert turns.core.role is Role.FOLLOWER
    assert turns.core.leader == "n2"


def test_after_a_pause_without_messages_the_timeout_fires() -> None:
    clock, wire = Clock(), Wire()
    turns = formed_turns(clock, wire)
    clock.now = turns.deadline_ns + 3_000_000_000
    turns.tick()
    clock.now = turns.deadline_ns
    turns.tick()
    assert turns.core.role is not Role.FOLLOWER


def test_full_inbox_drops_and_counts_messages() -> None:
    clock, wire = Clock(), Wire()
    turns = formed_turns(clock, wire)
    for _ in range(INBOX_MAX + 5):
        turns.queue_message("n2", "b" * 32, Append(2, 1, 1, 1, 1, ()))
    assert turns.counters.received_dropped == 5
    turns.turn()
    assert turns.counters.received == INBOX_MAX
    turns.apply_committed(clock.now)
    assert not turns.has_work


def test_an_oversized_proposal_is_refused_before_it_is_queued() -> None:
    turns = formed_turns(Clock(), Wire())
    with pytest.raises(Overloaded, match="too large") as caught:
        turns.check_proposal(bytes(ENTRY_BYTES_MAX + 1))
    assert caught.value.hint


@pytest.mark.parametrize("is_contended", [False, True])
def test_replay_is_reported_and_throttled_only_under_cpu_contention(is_contended: bool) -> None:
    clock, wire, count = Clock(), Wire(), 2 * CATCH_UP_ENTRIES
    node = formed_turns(clock, wire, 100_000, lambda: clock.now // 2 if is_contended else 0)
    node.queue_message("n2", "b" * 32, Append(1, 1, 1, count + 1, 1, entries(2, count)))
    node.queue_message("n2", "b" * 32, Append(1, 1, 1, count + 1, 2, ()))
    node.turn()
    assert wire.sent[-1].catching_up
    rests = 0
    while node.applier.has_work:
        if not node.has_work:
            assert node.deadline_ns < node.core.next_deadline_ns()
            rests, clock.now = rests + 1, node.deadline_ns
        before = node.applier.index
        node.apply_committed(clock.now)
        assert 0 < node.applier.index - before <= 128
    assert bool(rests) == is_contended
    assert not node.core.catching_up


def test_throttled_follower_catches_up_with_a_sustainable_load() -> None:
    """Entries arrive at half the rate at which they are applied. Resting after every turn would allow only 40%."""
    clock, wire, cost_ns, backlog = Clock(), Wire(), 100_000, 2 * CATCH_UP_ENTRIES
    node, began_ns = formed_turns(clock, wire, cost_ns, lambda: clock.now // 2), clock.now
    while clock.now - began_ns < 5 * backlog * cost_ns:
        last, commit = node.core.last_index, backlog + (clock.now - began_ns) // (2 * cost_ns)
        node.queue_message("n2", "b" * 32, Append(1, last, 1, commit, 1, entries(last + 1, commit - last)))
        node.turn()
        node.apply_committed(clock.now)
        clock.now += cost_ns
    assert not node.core.catching_up


@pytest.mark.parametrize(("other_work_ms", "applied_per_turn"), [(0, 1), (20, 4), (100, 6)])
def test_backlog_gets_as_much_time_as_other_work_up_to_a_limit(other_work_ms: int, applied_per_turn: int) -> None:
    clock = Clock()
    node = formed_turns(clock, Wire(), cost_ns=5_000_000)
    for last in range(1, 20):  # entries that are committed one by one are also applied one by one
        node.queue_message("n2", "b" * 32, Append(1, last, 1, last + 1, 1, entries(last + 1, 1)))
    node.turn()
    node.apply_committed(clock.now)
    clock.now += other_work_ms * 1_000_000
    before = node.applier.index
    node.apply_committed(clock.now)
    assert node.applier.index - before == applied_per_turn
