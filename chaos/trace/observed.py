"""Name and describe the faults that nobody injected through Skerry, but that the affected processes recorded."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from chaos.trace.events import Trace
from chaos.trace.faults import FaultInterval, injected_faults
from chaos.trace.processes import Interruption
from chaos.trace.reachability import independent_faults
from chaos.trace.sentence import duration

BRIEF_MS: Final = 2_000
"""A busy machine causes shorter freezes by itself. They matter only at a replica, where they can cause an election."""
_NOUNS: Final = {"crash": "stop", "failure": "exit", "shutdown": "shutdown"}


class ObservedFault(Struct, frozen=True):
    """An interruption of one process, or of a node's agent and sandboxer together.

    Attributes:
        subject: The processes, such as ``n1`` or ``the agent of a1``.
        interval: The fault, for a node that of its agent.
    """

    subject: str
    interruption: Interruption
    interval: FaultInterval

    @property
    def noun(self) -> str:
        """What happened, in one word."""
        return "silence" if self.interruption.is_silence else _NOUNS.get(self.interruption.kind, self.interruption.kind)

    @property
    def name(self) -> str:
        """A short name, such as ``the freeze of n1``."""
        return f"the {self.noun} of {self.subject}"

    @property
    def label(self) -> str:
        """The text of its band in a drawing."""
        return f"observed: {self.noun} of {self.subject}"

    @property
    def lasted_ms(self) -> int:
        """How long it is known to have lasted."""
        return self.interruption.until_ms - self.interruption.since_ms

    @property
    def is_brief(self) -> bool:
        """Whether it is a freeze or a disconnection that a busy machine can cause."""
        return not self.interruption.is_stop and self.lasted_ms < BRIEF_MS

    @property
    def text(self) -> str:
        """What the trace proves, without a full stop."""
        interruption, lasted = self.interruption, duration(self.lasted_ms)
        if interruption.kind == "freeze":
            return f"{self.subject} was frozen for at least {lasted}"
        if interruption.kind == "disconnection":
            peers = "any other replica" if interruption.process == "replica" else "a majority of the replicas"
            return f"{self.subject} kept running, but got no response from {peers} for at least {lasted}"
        if interruption.kind != "crash":
            verb = "shut down" if interruption.kind == "shutdown" else "exited on an error"
            restart = f", and started again {lasted} later" if interruption.has_restarted else ""
            return f"{self.subject} {verb}{restart}"
        if interruption.is_silence:
            return f"{self.subject} gave no sign of life for the next {lasted}, so it was killed, stopped or frozen"
        longest = duration(interruption.until_ms - interruption.earliest_ms)
        later = f"{lasted} to {longest}" if self.lasted_ms else f"at most {longest}"
        return f"{self.subject} stopped running without a shutdown, and started again {later} later"


def observed_faults(trace: Trace) -> list[ObservedFault]:
    """Return the observed faults that a reader should know of, in order."""
    observed = [(fault.observed, fault) for fault in trace.derive(independent_faults) if fault.observed]
    by_node: dict[str, list[Interruption]] = {}
    for interruption, _ in observed:
        by_node.setdefault(interruption.node, []).append(interruption)
    found = []
    for interruption, interval in observed:
        is_whole_node = any(_coincide(interruption, other) for other in by_node[interruption.node])
        if is_whole_node and interruption.process == "sandboxer":
            continue
        is_part = interruption.process in ("agent", "sandboxer") and not (is_whole_node or interval.is_disconnection)
        subject = f"the {interruption.process} of {interruption.node}" if is_part else interruption.node
        fault = ObservedFault("the proxy" if interruption.process == "proxy" else subject, interruption, interval)
        if interruption.process == "replica" or not fault.is_brief:
            found.append(fault)
    return found


def notable_faults(trace: Trace) -> list[FaultInterval]:
    """Return the injected faults, and the observed ones that are not brief."""
    observed = (fault.interval for fault in trace.derive(observed_faults) if not fault.is_brief)
    return [*trace.derive(injected_faults), *observed]


def _coincide(one: Interruption, other: Interruption) -> bool:
    """Return whether a node's agent and its sandboxer stopped or froze together."""
    is_same_kind = one.kind == other.kind or (one.is_stop and other.is_stop)
    overlaps = one.earliest_ms <= other.until_ms and other.earliest_ms <= one.until_ms
    return one.process != other.process and is_same_kind and overlaps
