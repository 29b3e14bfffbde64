"""Check that nodes do not wait for the catalog's next batch to learn that an address has a new owner.

A partition or a pause can delay any message, so the checker sets no deadline for a node. It judges the replica instead,
which must not leave an idle session without the change. The next message of that session shows whether it did.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from chaos.checkers.agent_processes import AttemptId, attempt_of
from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.raft_state import STATE_REPLACED

TICK_S: Final = 0.2
TICKS_TO_PUBLISH: Final = 4
"""A replica's time is counted in events that are `TICK_S` apart, so that a long pause counts only once."""


@dataclass
class _Replica:
    """The ticks at which a replica learned that attempts run, or have ended."""

    ticks: int = 0
    ticked_s: float = 0.0
    running: dict[AttemptId, int] = field(default_factory=dict)
    ended: dict[AttemptId, int] = field(default_factory=dict)
    last_sent: dict[str, str] = field(default_factory=dict)
    """By node, the ID of the last page of a session that has begun with the committed catalog."""
    idle_since: dict[str, int] = field(default_factory=dict)
    """By node, the tick at which that page arrived."""
    after_idle: dict[str, int] = field(default_factory=dict)
    """The tick of each page that was sent after its session had been idle for long."""

    def follow(self, event: Event) -> None:
        """Process one of the replica's own events."""
        if event.t >= self.ticked_s + TICK_S:
            self.ticks, self.ticked_s = self.ticks + 1, event.t
        if event.k == "place" and event.get("do") == "release":
            self.ended[attempt_of(event)] = self.ticks
        elif event.k == "status":
            for allocation, epoch, _, state in event.rows("reports", str, int, int, str):
                if state == "running":
                    self.running.setdefault((allocation, epoch), self.ticks)
        elif event.k == "disk" and event.get("op") in STATE_REPLACED:  # the full catalog waits for a quorum
            self.last_sent, self.idle_since = {}, {}
        elif event.k == "send":
            self._send(event.text("to"), event.text("type"), event.text("m"))

    def _send(self, node: str, kind: str, message: str) -> None:
        if kind == "SessionAccepted":
            self.last_sent.pop(node, None)
            self.idle_since.pop(node, None)
        elif kind == "CatalogBatch" or (kind == "Desired" and node in self.last_sent):
            self.last_sent[node] = message
            if self.idle_since.pop(node, self.ticks) + TICKS_TO_PUBLISH <= self.ticks:
                self.after_idle[message] = self.ticks

    def deliver(self, node: str, message: str) -> int:
        """Record that a message has arrived. Return the tick at which it ended a long idle time, or 0."""
        if self.last_sent.get(node) == message:
            self.idle_since[node] = self.ticks
        return self.after_idle.pop(message, 0)

    def has_published(self, previous: AttemptId, owner: AttemptId, tick: int) -> bool:
        """Return whether, by `tick`, the replica had had time to publish that `previous` ended and `owner` runs."""
        known = max(self.ended.get(previous, tick), self.running.get(owner, tick))
        return known + TICKS_TO_PUBLISH <= min(tick, self.ended.get(owner, tick))


def reused_address_withdrawn(trace: Trace) -> Finding:
    """Check that a connected node stops listing an address for one job as soon as another job has it.

    The new owner would otherwise get the previous one's traffic, and its access through network policies.
    """
    verdict = Verdict("reused-address-withdrawn")
    owners: dict[str, Event] = {}
    replicas: defaultdict[Incarnation, _Replica] = defaultdict(_Replica)
    listed: defaultdict[Incarnation, dict[AttemptId, str]] = defaultdict(dict)
    senders: dict[str, _Replica] = {}
    kinds = "run", "catalog", "place", "status", "disk", "send", "recv"
    for event in trace.kind(*kinds) if trace.kind("catalog") else ():
        process = event.n, event.inc
        replicas[process].follow(event)
        if event.k == "run" and event.get("do") == "began" and event.text("address"):
            owners[event.text("address")] = event
            for replica in replicas.values():  # after a reboot, the same attempt may begin again with another address
                replica.running.pop(attempt_of(event), None)
        elif event.k == "catalog" and not trace.incarnations[process].gap:
            verdict.checked += 1
            _update_addresses(listed[process], event)
        elif event.k == "send":
            senders[event.text("m")] = replicas[process]
        elif event.k == "recv" and event.text("m") in senders:
            replica = senders.pop(event.text("m"))
            tick = replica.deliver(event.n, event.text("m"))
            # If the session was idle before this message, the node must already have every older change.
            for previous, address in listed[process].items() if tick else ():
                began = owners.get(address)
                if began is not None and replica.has_published(previous, attempt_of(began), tick):
                    _compare_jobs(verdict, previous[0], began, event)
    return verdict.finding("no node traced a catalog")


def _update_addresses(addresses: dict[AttemptId, str], catalog: Event) -> None:
    for allocation, epoch in catalog.rows("gone_endpoints", str, int):
        addresses.pop((allocation, epoch), None)
    for allocation, epoch, _, address, *_ in catalog.rows("endpoints", str, int, str, str, str, str):
        addresses[allocation, epoch] = address


def _compare_jobs(verdict: Verdict, listed: str, began: Event, received: Event) -> None:
    owner = began.text("allocation")
    if listed.rpartition(".")[0] != owner.rpartition(".")[0]:
        text = f"the catalog of {received.n} still has {began.text('address')} for {listed}, but {owner} has it now"
        verdict.violated(text, began, received)
