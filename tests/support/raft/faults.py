"""Client requests and process, link and disk faults for a random Raft schedule.

These classes are parts of `schedule.World`, and draw all randomness from its RNG.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from random import Random
from typing import Any

from chaos.simulation.os.disk import FaultyDisk
from cluster.trace_codes import RoleCause
from raft.core.core import Core
from raft.core.events import Event, Proposal, Proposed, ReadRequested, Role, Send, Tick, TransferLeadership
from raft.node.workers import Batch
from raft.storage.log_store import LogStore
from tests.support.raft.invariants import DiskView, Invariants
from tests.support.raft.stepped_replica import SteppedReplica

MS = 1_000_000
FAULTS = (
    *("crash", "crash", "split", "isolate", "one-way", "heal", "heal"),
    *("slow", "slow", "pause", "wipe", "needless", "hand-over", "hand-over"),
)


class SeededRng:
    """A seeded RNG. A `spread` below 1 makes election timeouts nearly equal, which causes split votes."""

    def __init__(self, random: Random, spread: float = 1.0) -> None:
        self._random = random
        self.spread = spread

    def below(self, bound: int) -> int:
        return self._random.randrange(max(1, int(bound * self.spread)))

    def token(self, size_bytes: int) -> bytes:
        return self._random.randbytes(size_bytes)


class StoppedClock:
    """A clock that always returns 0."""

    def now_ns(self) -> int:
        return 0


class Node:
    """One replica. Its disk survives a crash, and `start` resets the state of its process."""

    def __init__(self, name: str, disk: FaultyDisk) -> None:
        self.name = name
        self.disk = disk
        self.view = DiskView()
        self.cut_short: Batch | None = None
        self.incarnation = 0
        self.up = False
        self.paused_until = 0
        self.slow_until = 0
        self.tick_at = 0
        self.doomed = False
        self.lost = False
        self.learned = False
        self.configured_index = self.configured_upto = 0
        self.base_seen = 0
        self.snapshot_entries = 1
        self.drift_ppm = 0

    def clock_ns(self, true_ns: int) -> int:
        """Convert true time to the time on this replica's clock."""
        return true_ns + true_ns * self.drift_ppm // 1_000_000

    def true_ns(self, clock_ns: int) -> int:
        """Convert a time on this replica's clock to true time, rounding up."""
        return -(-clock_ns * 1_000_000 // (1_000_000 + self.drift_ppm))

    def start(self, store: LogStore, core: Core, send: Callable[[Send], None]) -> None:
        self.store, self.core = store, core
        self.replica = SteppedReplica(core, store, send)
        self.incarnation += 1
        self.up, self.doomed, self.lost = True, False, False
        self.paused_until = self.tick_at = 0
        self.batch: Batch | None = None
        self.proposals: dict[int, bytes] = {}
        self.waiting: dict[tuple[int, int], bytes] = {}
        self.reads: dict[int, int] = {}
        self.crashes = ""
        self.candidacy_cause = RoleCause.OTHER
        self.base_seen = core.log.base_index
        self.disk_clock = StoppedClock()
        self.machine: Any = None
        self.applied: Any = None
        self.snapshots: Any = None
        self.lanes: dict[Any, deque[Any]] = {}


class _Parts:
    """The attributes of `World` that its mixins use."""

    random: Random
    sometimes: Counter[str]
    invariants: Invariants
    now: int
    chaotic: bool
    names: tuple[str, ...]
    nodes: dict[str, Node]
    _cut: dict[tuple[str, str], bool]
    _calls: int
    _schedule: Callable[..., None]
    _step: Callable[[Node, Event], None]
    _start: Callable[[Node], None]
    _on_crash: Callable[[Node, int], None]
    _crash: Callable[[Node], None]


class Clients(_Parts):
    """Send proposals and reads, mostly to replicas in the leader role."""

    def _on_client(self) -> None:
        random = self.random
        self._schedule(random.randrange(1, 30) * MS, "client")
        leaders = [node for node in self.nodes.values() if node.up and node.core.role is Role.LEADER]
        if random.random() < 0.03:
            leaders = [node for node in self.nodes.values() if node.up]
        if not leaders:
            return
        if len(leaders) > 1:  # one of the leaders is deposed and does not know it yet
            for node in leaders:
                if node.up and node.paused_until <= self.now:
                    self._read(node)
        node = random.choice(leaders)
        if node.paused_until > self.now:
            return
        if random.random() < 0.2:
            self._read(node)
            return
        proposals = []
        for _ in range(random.choice((1, 1, 2, 5))):
            self._calls += 1
            data = b"%d" % self._calls * random.choice((1, 8, 30))
            node.proposals[self._calls] = data
            proposals.append(Proposal(self._calls, data))
        self._step(node, Proposed(self.now, tuple(proposals)))

    def _read(self, node: Node) -> None:
        self._calls += 1
        node.reads[self._calls] = self.invariants.acked_max
        self._step(node, ReadRequested(self.now, (self._calls,), anywhere=self._calls % 3 > 0))


class Faults(_Parts):
    """Inject crashes, partitions, one-way cuts, slow disks and pauses, most often on the leader."""

    def _on_nemesis(self) -> None:
        if not self.chaotic:
            return
        random = self.random
        self._schedule(random.randrange(20, 300) * MS, "nemesis")
        node = self.nodes[random.choice(self.names)]
        leading = [peer for peer in self.nodes.values() if peer.up and peer.core.role is Role.LEADER]
        if leading and random.random() < 0.5:
            node = random.choice(leading)
        fault = random.choice(FAULTS)
        getattr(self, f"_{fault.replace('-', '_')}_fault")(node)

    def _crash_fault(self, node: Node) -> None:
        if self.random.random() < 0.6:
            node.doomed = True  # crashes during its next write
        elif node.up:
            self._on_crash(node, node.incarnation)

    def _on_restart(self, node: Node) -> None:
        if not node.up:
            self._start(node)
            if self.chaotic and self.random.random() < 0.3:
                self._needless_fault(node)

    def _wipe_fault(self, node: Node) -> None:
        """Replace the replica's disk with an empty one, or corrupt the middle of its log.

        The fault is skipped if a majority of the stores would not survive it, because Raft promises nothing in that
        case.
        """
        if self._missing() >= (len(self.names) - 1) // 2:
            return
        if node.up:
            self._crash(node)
        node.lost, random = True, self.random
        segments = [name for name in node.disk.names() if name.startswith("log-")]
        if random.random() < 0.4 and node.store.frames > 4:
            node.disk.rot(segments[0], random.randrange(520, 560), 0xFF)
            self.sometimes["log rotted in the middle"] += 1
        else:
            node.disk = FaultyDisk(random, torn=node.disk.torn)
            node.view, node.cut_short = DiskView(), None
            self.sometimes["disk lost"] += 1
        self._schedule(random.choice((1, 50, 400)) * MS, "restart", node)

    def _missing(self) -> int:
        """Count the replicas that lost their store and are not yet voters again in the committed configuration."""
        configuration = self.invariants.configuration
        if configuration is None or configuration.outgoing:
            return len(self.names)
        voters = configuration.voters
        return sum(node.lost or voters.get(name) != node.store.store_id for name, node in self.nodes.items())

    def _split_fault(self, _: Node) -> None:
        side = {name: self.random.random() < 0.5 for name in self.names}
        self._cut = {(a, b): True for a in self.names for b in self.names if side[a] != side[b]}

    def _isolate_fault(self, node: Node) -> None:
        for name in self.names:
            self._cut[name, node.name] = self._cut[node.name, name] = True

    def _one_way_fault(self, node: Node) -> None:
        self._cut[node.name, self.random.choice(self.names)] = True

    def _heal_fault(self, _: Node) -> None:
        self._cut.clear()

    def _needless_fault(self, node: Node) -> None:
        """Make the leader send a snapshot that the follower may not need. Raft allows this at any time."""
        for leader in self.nodes.values():
            if leader.up and leader.core.snapshot is not None and node.name in leader.core.progress:
                leader.core._replication.snapshot_sender.begin(node.name, leader.core.progress[node.name])
                self._step(leader, Tick(self.now))

    def _hand_over_fault(self, node: Node) -> None:
        """Request a leadership transfer, as an operator or a graceful shutdown does."""
        if node.up and node.paused_until <= self.now:
            self._calls += 1
            to = self.random.choice((None, None, *self.names))
            self._step(node, TransferLeadership(self.now, self._calls, to))

    def _slow_fault(self, node: Node) -> None:
        node.slow_until = self.now + self.random.randrange(50, 600) * MS

    def _pause_fault(self, node: Node) -> None:
        node.paused_until = self.now + self.random.randrange(20, 900) * MS
        self._schedule(node.paused_until - self.now, "resumed", node, node.incarnation)

    def _on_resumed(self, node: Node, incarnation: int) -> None:
        """Send a read to a resumed leader before it receives the messages that would depose it."""
        if node.up and node.incarnation == incarnation and node.paused_until <= self.now:
            self.sometimes["process resumed after a pause"] += 1
            if node.core.role is Role.LEADER:
                self._read(node)
