"""A cluster of Raft cores in which the test triggers every message, write and tick."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any

from raft.core.core import Core
from raft.core.events import Effect, Event, Proposal, Proposed, ReadRequested, Received, Send, Tick
from raft.core.state import CoreConfig
from raft.messages import COMMAND, CONFIGURATION, Configuration, Entry, HardState, Message, encode_configuration
from tests.support.raft.stepped_replica import MemoryStore, SteppedReplica

MS = 1_000_000
T = 100 * MS
FIXED_T = {"election_timeout_ns": T, "election_timeout_ns_max": T}
"""A fixed election timeout. Tests move the clock in jumps, which would mislead the adaptive timeout."""


def store_of(name: str) -> str:
    return f"{int(name[1:]):032x}"


def first_entry(names: Iterable[str]) -> Entry:
    voters = {name: store_of(name) for name in names}
    return Entry(1, 1, CONFIGURATION, encode_configuration(Configuration("c" * 32, 1, voters)))


def log_of(names: Iterable[str], terms: Iterable[int]) -> tuple[Entry, ...]:
    """Return a bootstrapped log whose entries have these terms. The first term must be 1."""
    entries = [Entry(term, index, COMMAND, b"%d.%d" % (term, index)) for index, term in enumerate(terms, 1)]
    return (first_entry(names), *entries[1:]) if entries else ()


class FixedRng:
    def __init__(self, seed: int) -> None:
        self._random = Random(seed)

    def below(self, bound: int) -> int:
        return self._random.randrange(bound)

    def token(self, size_bytes: int) -> bytes:
        return self._random.randbytes(size_bytes)


class ManualCluster:
    """A cluster of the replicas in `names`.

    `logs` gives the terms of each replica's entries, or None for an empty store. By default a log has only entry 1.
    """

    def __init__(
        self,
        names: Iterable[str] = ("n1", "n2", "n3"),
        *,
        logs: dict[str, list[int] | None] | None = None,
        hard: dict[str, HardState] | None = None,
        **config: Any,
    ) -> None:
        self.names = tuple(names)
        self.now = 0
        self.config = config
        self.mail: list[tuple[str, str, Message]] = []
        self.effects: dict[str, list[Effect]] = {name: [] for name in self.names}
        self.stores = {name: store_of(name) for name in self.names}
        self.disks: dict[str, MemoryStore] = {}
        self.replicas: dict[str, SteppedReplica] = {}
        for name in self.names:
            terms = (logs or {}).get(name, [1])
            hard_state = (hard or {}).get(name, HardState(terms[-1] if terms else 0, None))
            self.disks[name] = MemoryStore(hard_state, log_of(self.names, terms or []))
            self.start(name)
        self._calls = 0

    def __getitem__(self, name: str) -> Core:
        return self.replicas[name].core

    @property
    def cores(self) -> list[Core]:
        return [replica.core for replica in self.replicas.values()]

    def start(self, name: str) -> None:
        """Start or restart the replica from its disk."""
        config = CoreConfig(id=name, store_id=self.stores[name], peers=self.names, **{**FIXED_T, **self.config})
        core = Core(config, self.disks[name].recovered(), FixedRng(int(name[1:])), self.now)
        self.replicas[name] = SteppedReplica(core, self.disks[name], partial(self._send, name))

    def _send(self, sender: str, effect: Send) -> None:
        self.mail.append((sender, effect.to, effect.message))

    def wipe(self, name: str, store: str) -> None:
        """Restart the replica with an empty disk and the store ID `store`."""
        self.stores[name] = store
        self.disks[name] = MemoryStore()
        self.start(name)

    # -- actions -------------------------------------------------------------------------------

    def step(self, name: str, event: Event) -> list[Effect]:
        effects = self.replicas[name].step(event)
        self.effects[name] += effects
        return effects

    def tick(self, name: str, now: int | None = None) -> list[Effect]:
        """Advance the clock to the replica's next deadline, or to `now`, and tick only this replica."""
        self.now = max(self.now, self[name].next_deadline_ns() if now is None else now)
        return self.step(name, Tick(self.now))

    def beat(self, name: str) -> list[Effect]:
        """Advance the clock by one heartbeat interval and tick the leader."""
        return self.tick(name, self.now + T // 4)

    def sync(self, *names: str) -> None:
        """Complete the pending writes of the named replicas (default: all), and send the held messages."""
        for name in names or self.names:
            while self.replicas[name].pending_writes:
                self.sync_one(name)

    def sync_one(self, name: str) -> list[Effect]:
        """Complete the oldest pending write."""
        return self.replicas[name].finish_oldest_write(self.disks[name], self.now, partial(self.step, name))

    def take(self, chosen: Callable[[str, str, Message], bool] = lambda *_: True) -> list[tuple[str, str, Message]]:
        """Remove and return in-flight messages without delivering them."""
        taken = [sent for sent in self.mail if chosen(*sent)]
        self.mail = [sent for sent in self.mail if not chosen(*sent)]
        return taken

    def receive(self, sender: str, to: str, message: Message, store: str | None = None) -> list[Effect]:
        """Deliver one message. `store` is the sender's store ID, by default its current one."""
        return self.step(to, Received(self.now, sender, message, store or self.stores.get(sender, store_of(sender))))

    def deliver(self, chosen: Callable[[str, str, Message], bool] = lambda *_: True) -> int:
        """Deliver the messages that are in flight now, and return their number."""
        taken = self.take(chosen)
        for sender, to, message in taken:
            self.receive(sender, to, message)
        return len(taken)

    def settle(self, among: Iterable[str] | None = None) -> None:
        """Complete writes and deliver messages until none remain. Drop messages from or to replicas outside `among`."""
        names = tuple(self.names if among is None else among)
        for _ in range(1000):
            self.sync(*names)
            self.mail = [sent for sent in self.mail if sent[0] in names and sent[1] in names]
            if not self.deliver():
                return
        raise AssertionError("the cluster still sends messages after 1000 rounds")

    def elect(self, name: str, among: Iterable[str] | None = None) -> None:
        """Let every election timeout expire, and let `name` campaign first and win."""
        self.now += 2 * T
        self.tick(name)
        self.settle(among)
        assert self[name].role == "leader", f"{name} was not elected: {self[name].role}"

    def propose(self, name: str, *data: bytes) -> list[Effect]:
        proposals = []
        for command in data:
            self._calls += 1
            proposals.append(Proposal(self._calls, command))
        return self.step(name, Proposed(self.now, tuple(proposals)))

    def read(self, name: str, *ids: int) -> list[Effect]:
        return self.step(name, ReadRequested(self.now, ids))

    # -- queries -------------------------------------------------------------------------------

    def terms(self, name: str) -> list[int]:
        log = self[name].log
        return [log.term_at(index) for index in range(1, log.last_index + 1)]

    def seen(self, name: str, kind: type) -> list[Any]:
        """Return the replica's effects of one type so far."""
        return [effect for effect in self.effects[name] if isinstance(effect, kind)]
