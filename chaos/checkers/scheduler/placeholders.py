"""The checker for capacity that is held between two attempts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.checkers.scheduler.policies import priority_of
from chaos.trace.capacity import Allocatable
from chaos.trace.events import Event, Trace

_OF_JOB = ("job", "roll", "preempt", "autoscale", "hold-released")
_OF_CLUSTER = ("node", "pool", "namespace", "volume")


def place_kept(trace: Trace) -> Finding:
    """Check that no equal or lower priority takes the capacity that is held for an allocation's next attempt.

    A hold is followed until something happens that may end it, such as a change of its job or its node.
    """
    verdict = Verdict("place-kept")
    for _, events in applied_from_start(trace, "place", *_OF_JOB, *_OF_CLUSTER):
        holds = _Holds(verdict)
        for event in events:
            holds.apply(event)
    return verdict.finding("no capacity was held between two attempts")


class _Holds:
    """The holds in one replica's log."""

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._allocatable = Allocatable()
        self._jobs: dict[str, Event] = {}
        self._registered: dict[str, Event] = {}
        self._used: dict[str, Counter[str]] = {}
        self._held: dict[str, Event] = {}
        """By allocation, or by job and node if it is shared, the release that began the hold."""
        self._volumes: dict[str, set[str]] = {}

    def apply(self, event: Event) -> None:
        """Follow one change."""
        if event.k in ("node", "pool"):
            self._allocatable.update(event)
        elif event.k == "job":
            self._jobs[event.text("job")] = event
        if event.k in _OF_JOB:
            self._forget(lambda hold: hold.text("job") == event.text("job"))
        elif event.k == "node":
            if not self._is_plain_reboot(event):
                self._forget(lambda hold: hold.text("node") == event.text("node"))
        elif event.k in ("pool", "namespace", "volume"):
            self._held.clear()
        elif event.get("do") == "release":
            self._release(event)
        elif event.get("do") == "bind":
            self._bind(event)

    def _is_plain_reboot(self, event: Event) -> bool:
        """Record a node's event, and return whether it is a registration that offers the same as the last one."""
        if event.get("do") != "register":
            return False
        before = self._registered.get(event.text("node"), event)
        self._registered[event.text("node")] = event
        return all(event.get(field) == before.get(field) for field in ("capacity", "pool", "installation"))

    def _forget(self, select: Callable[[Event], bool]) -> None:
        self._held = {allocation: hold for allocation, hold in self._held.items() if not select(hold)}

    def _release(self, event: Event) -> None:
        allocation, job = event.text("allocation"), self._jobs.get(event.text("job"))
        self._used.setdefault(event.text("node"), Counter()).subtract(_amounts(event.mapping("requests")))
        if not event.has("held"):  # a success may close a work queue
            self._forget(lambda hold: hold.text("job") == event.text("job"))
        elif job is not None and not job.has("available"):  # a merge may replace its attempts
            self._verdict.checked += 1
            self._held[allocation] = event
        if event.has("shared") and job is not None and not job.has("available"):
            self._verdict.checked += 1
            self._held[f"{event.text('job')} ({event.text('node')})"] = event

    def _bind(self, event: Event) -> None:
        allocation, node = event.text("allocation"), event.text("node")
        used = self._used.setdefault(node, Counter())
        used.update(_amounts(event.mapping("requests")))
        self._volumes[allocation] = set(event.mapping("volumes"))
        self._forget(lambda hold: self._may_displace(event, hold))
        for holder, hold in self._held.items():
            amounts = _amounts(hold.mapping("held" if holder == hold.text("allocation") else "shared"))
            for resource, amount in amounts.items() if hold.text("node") == node else ():
                if used[resource] + amount > self._allocatable.of(node).get(resource, 0):
                    self._verdict.violated(f"{allocation} took the {resource} held for {holder} on {node}", hold, event)

    def _may_displace(self, bind: Event, hold: Event) -> bool:
        """Return whether a placement may use up a hold, or take its volume or capacity."""
        allocation, holder = bind.text("allocation"), hold.text("allocation")
        if allocation == holder or self._volumes[allocation] & self._volumes.get(holder, set()):
            return True
        if hold.has("shared") and bind.text("job") == hold.text("job"):
            return True
        job = self._jobs.get(bind.text("job"))
        outranks = job is None or priority_of(job) > priority_of(self._jobs[hold.text("job")])
        if job is not None and job.number("together") and bind.text("job") == hold.text("job"):
            return True  # the members of a gang may change places
        return bind.text("node") == hold.text("node") and outranks


def _amounts(fields: Mapping[str, object]) -> dict[str, int]:
    return {resource: amount for resource, amount in fields.items() if isinstance(amount, int)}
