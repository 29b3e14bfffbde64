"""Snapshots for a random schedule: a minimal state machine and the production `Snapshotter`, in virtual time.

Part of `schedule.World`. Background jobs run at their scheduled time, one per worker, and can be interrupted.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from random import Random
from typing import Any
from zlib import crc32

import msgspec

from cluster.errors import StoreError
from raft.core.events import ApplyDone, Event, Restore, Send, TakeChunk
from raft.core.state import CoreConfig
from raft.messages import Entry, Message, Snapshot, SnapshotReply
from raft.node.state_machine import Snapshotter
from raft.node.telemetry import Counters
from raft.node.workers import Job, JobQueue
from tests.support.raft.faults import MS, Node
from tests.support.raft.invariants import Invariants, Violation


class Ledger:
    """A state machine whose whole state is one number, which every applied entry changes."""

    is_usable = True

    def __init__(self, name: str) -> None:
        self.name = name
        self.index = 0
        self.digest = 0

    def apply(self, entries: Sequence[Entry]) -> list[None]:
        for entry in entries:
            assert entry.index == self.index + 1, "entries are applied out of order"
            self.index, self.digest = (
                entry.index,
                crc32(b"%d %d %b" % (entry.term, entry.kind, entry.data), self.digest),
            )
        return [None] * len(entries)

    def is_snapshot_due(self, entries: int, log_bytes: int, snapshot_bytes: int) -> bool:
        return False

    def freeze(self) -> FrozenLedger:
        return FrozenLedger(self.name, self.index, self.digest)

    def load(self, index: int, term: int, chunks: Iterable[bytes]) -> tuple[int, int]:
        _, found, digest, _ = msgspec.msgpack.decode(b"".join(chunks), type=tuple[str, int, int, bytes])
        assert found == index, "the snapshot is of a different index"
        return index, digest

    def install(self, loaded: tuple[int, int]) -> None:
        self.index, self.digest = loaded


class FrozenLedger:
    """A frozen ledger. Its bytes differ between replicas, and their length depends on the state."""

    def __init__(self, name: str, index: int, digest: int) -> None:
        self._digest = digest
        self._data = msgspec.msgpack.encode((name, index, digest, name.encode() * (digest % 400)))

    def chunks(self) -> Iterator[bytes]:
        for start in range(0, len(self._data), 33):
            yield self._data[start : start + 33]

    def digest(self) -> str:
        return f"0:{self._digest:08x}"

    def release(self) -> None:
        pass


class Applied:
    """The part of `raft.node.state_machine.Applier` that a `Snapshotter` uses."""

    def __init__(self) -> None:
        self.index = 0
        self.paused = False
        self.queued: list[Entry] = []

    def discard(self) -> None:
        self.paused, self.queued = True, []

    def restored(self, index: int) -> None:
        self.index, self.paused = index, False


class SnapshotterEnv:
    """The transport, tracer and clock of one replica's snapshotter."""

    def __init__(self, world: Snapshots, node: Node) -> None:
        self._world = world
        self._node = node

    def send(self, to: str, message: Message) -> None:
        self._world._transmit(self._node, Send(to, message, False))

    def now_ns(self) -> int:
        return self._world.now

    def note(self, text: str) -> None:
        raise Violation("snapshot-intact", f"{self._node.name}: {text}, though nothing was damaged")

    def snapshot(self, operation: str, snapshot: Snapshot, took_ns: int) -> None:
        self._world.sometimes[operation] += 1

    def installed(self, effect: object) -> None:
        pass


class Snapshots:
    """The part of `World` that takes, sends and restores snapshots."""

    random: Random
    sometimes: Counter[str]
    invariants: Invariants
    now: int
    chaotic: bool
    _schedule: Callable[..., None]
    _step: Callable[[Node, Event], None]
    _transmit: Callable[[Node, Send], None]

    def _snapshot_shape(self) -> dict[str, int]:
        random = self.random
        return {
            "snapshot_log_bytes": random.choice((500, 1 << 20)),
            "snapshot_chunk_bytes": random.choice((40, 150, 1 << 16)),
            "snapshot_catchup_entries": random.choice((0, 3, 20)),
        }

    def _start_snapshots(self, node: Node, config: CoreConfig) -> None:
        node.machine, node.applied = Ledger(node.name), Applied()
        env: Any = SnapshotterEnv(self, node)
        node.snapshots = Snapshotter(
            core=node.core,
            config=config,
            store=node.store,
            transport=env,
            clock=env,
            machine=node.machine,
            applier=node.applied,  # type: ignore[arg-type]  the part of it that is used
            counters=Counters(),
            tracer=env,
            step=lambda event: self._step(node, event),
            sleep=lambda seconds: None,
        )
        node.lanes = {name: deque() for name in JobQueue}
        node.snapshots.recover()
        snapshot = node.core.snapshot
        if snapshot is not None:
            self.sometimes["restart through a snapshot"] += 1
            self.invariants.stands_for(node.name, node.core, snapshot)
            self._restored(node)

    def _restored(self, node: Node) -> None:
        self.invariants.state_is(node.name, node.machine.index, node.machine.digest)
        queued, node.applied.queued = node.applied.queued, []
        self._apply_to_machine(node, queued)

    def _apply_to_machine(self, node: Node, entries: Sequence[Entry]) -> None:
        if node.applied.paused:
            node.applied.queued += entries
            return
        for entry in entries:
            node.machine.apply((entry,))
            self.invariants.state_is(node.name, entry.index, node.machine.digest)
        node.applied.index = node.machine.index

    def _restore_effect(self, node: Node, effect: Restore) -> None:
        self.invariants.installing(node.name, effect.snapshot, node.view)
        node.snapshots.restore(effect)
        self.invariants.stands_for(node.name, node.core, effect.snapshot)
        node.waiting = {where: data for where, data in node.waiting.items() if where[1] > effect.snapshot.index}
        self.sometimes["snapshot installed"] += 1

    def _take_chunk(self, node: Node, effect: TakeChunk) -> None:
        if self.chaotic and effect.chunk.offset and self.random.random() < 0.1:
            self.sometimes["receiver crashed between two pieces"] += 1
            node.crashes = self.random.choice(("kill", "kill", "power"))
            self._schedule(self.random.randrange(4 * MS), "crash", node, node.incarnation)
        node.snapshots.write_chunk(effect)

    def _chunk_left(self, node: Node, effect: Send) -> None:
        """Duplicate chunks more often than other messages, either soon or late enough to arrive in another term."""
        if self.chaotic and self.random.random() < 0.2:
            delay = self.random.choice((25, 25, 500)) * MS
            late = self.random.randrange(delay)
            self._schedule(late, "message", node.name, node.store.store_id, effect.to, effect.message)

    def _snapshot_reply(self, node: Node, sender: str, reply: SnapshotReply) -> None:
        progress = node.core.progress.get(sender)
        if progress is None or progress.snapshot != reply.snapshot or progress.chunk_offset is not None:
            return
        if 0 < reply.offset < reply.snapshot.size_bytes:
            self.sometimes["snapshot transfer went on where it was"] += 1

    def _after_step(self, node: Node) -> None:
        """As `RawNode.settle` does: tell the core what is applied, perhaps take a snapshot, start jobs."""
        core = node.core
        if node.applied.index > core.applied_index and self.random.random() < 0.5:
            self._step(node, ApplyDone(self.now, node.applied.index))
            return
        if node.applied.index == core.applied_index:
            node.snapshots.maybe_snapshot()
        if core.log.base_index > node.base_seen:
            node.base_seen = core.log.base_index
            self.sometimes["log compacted"] += 1
        self._start_jobs(node)

    def _start_jobs(self, node: Node) -> None:
        for job in node.snapshots.jobs():
            lane = node.lanes[job.queue]
            lane.append(job)
            if len(lane) == 1:
                self._begin_job(node, job)

    def _begin_job(self, node: Node, job: Job) -> None:
        slow = 10 if self.now < node.slow_until else 1
        delay = slow * self.random.randrange(50_000, 6 * MS)
        self._schedule(delay, "job", node, node.incarnation, job.queue)
        if self.chaotic and self.random.random() < 0.01:
            node.crashes = "in a job"
            self._schedule(self.random.randrange(delay), "crash", node, node.incarnation)

    def _on_job(self, node: Node, incarnation: int, name: JobQueue) -> None:
        if node.incarnation != incarnation or not node.up:
            return
        if node.paused_until > self.now:
            self._schedule(node.paused_until - self.now, "job", node, incarnation, name)
            return
        lane = node.lanes[name]
        job = lane[0]
        resumed = node.store.snapshots.resumed
        job.run(node.disk_clock)
        if node.store.snapshots.resumed > resumed:
            self.sometimes["receiver found a part after its restart"] += 1
        if job.result == (0, None) and node.store.snapshots._incoming is None:
            raise Violation("snapshot-intact", f"{node.name} assembled a corrupt snapshot from its chunks")
        was_loading = node.applied.paused
        job.callback(job)
        if was_loading and not node.applied.paused:
            self._restored(node)
        lane.popleft()
        if lane:
            self._begin_job(node, lane[0])
        self._start_jobs(node)

    def _crash_in_a_job(self, node: Node) -> None:
        """Cut the power during a snapshot thread's job."""
        working = [lane[0] for lane in node.lanes.values() if lane]
        if not working:
            return
        job = self.random.choice(working)
        node.disk.crash_at(self.random.randrange(1, 8))
        job.run(node.disk_clock)
        if isinstance(job.error, OSError | StoreError):
            what = "writing an own snapshot" if job.queue is JobQueue.OWN else "work with a peer's snapshot"
            self.sometimes[f"crash in the middle of {what}"] += 1
