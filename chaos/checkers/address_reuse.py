"""Check that nodes do not wait for the catalog's next batch to learn that an address has a new owner.

A partition or a pause can delay any message, so the checker sets no deadline for a node. It uses the order of a session
instead: once a replica has had time to publish the change, it must arrive before that replica's next `Desired`.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from chaos.checkers.agent_processes import AttemptId, attempt_of
from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Incarnation, Trace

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

    def follow(self, event: Event) -> None:
        """Take one of its events."""
        if event.t >= self.ticked_s + TICK_S:
            self.ticks, self.ticked_s = self.ticks + 1, event.t
        if event.k == "place" and event.get("do") == "release":
            self.ended[attempt_of(event)] = self.ticks
        elif event.k == "status":
            for allocation, epoch, _, state in event.rows("reports", str, int, int, str):
                if state == "running":
                    self.running.setdefault((allocation, epoch), self.ticks)

    def has_published(self, previous: AttemptId, owner: AttemptId, tick: int) -> bool:
        """Return whether by `tick` it had long known that `previous` has ended, and that `owner` runs."""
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
    sent: dict[str, tuple[_Replica, int]] = {}
    is_fork: dict[tuple[str, str], bool] = {}
    for event in trace.kind("run", "catalog", "place", "status", "send", "recv") if trace.kind("catalog") else ():
        process = event.n, event.inc
        replicas[process].follow(event)
        if event.k == "run" and event.get("do") == "began" and event.text("address"):
            owners[event.text("address")] = event
        elif event.k == "catalog" and not trace.incarnations[process].gap:
            verdict.checked += 1
            _update_addresses(listed[process], event)
        elif event.k == "send" and event.text("type") in ("CatalogUpdate", "CatalogBatch"):
            is_fork[event.n, event.text("to")] = event.text("type") == "CatalogUpdate"
        elif event.k == "send" and event.text("type") == "Desired" and not is_fork.get((event.n, event.text("to"))):
            sent[event.text("m")] = replicas[process], replicas[process].ticks
        elif event.k == "recv" and event.text("m") in sent:
            replica, tick = sent.pop(event.text("m"))
            for previous, address in listed[process].items():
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
