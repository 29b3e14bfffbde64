"""Building blocks for checkers.

A checker is a function from a `Trace` to a `Finding`. A `Rule` is an incremental checker that receives one event at a
time, so that all rules share one pass. A checker that compared nothing reports "unknown", never success.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ClassVar

from msgspec import Struct

from chaos.trace.declared import check_kinds
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.raft_state import ConfigurationTracker
from cluster.faults.effects import NodeEffect

REFS_MAX = 20
ORDER_TOLERANCE_S = 0.001
"""Events from different processes within one millisecond have no defined order."""
CLOCK_ERROR = 0.01
"""A generous bound on the relative error of a healthy clock."""

Handler = Callable[[Event], None]


class Finding(Struct, frozen=True):
    """The result of checking one invariant.

    Attributes:
        ok: True if it held, False if it was violated, None if there was nothing to check or evidence is missing.
        checked: Number of comparisons made.
        refs: The events (``node/incarnation/number``) that prove a violation.
        detail: A description for the user.
        at: The latest event of the violation that `detail` describes.
        gave_up: No violation was found, but a search for one ran out of steps.
        lacks: If it was not checked because an older version recorded the trace, what that did not record.
    """

    name: str
    ok: bool | None
    checked: int
    refs: tuple[str, ...] = ()
    detail: str = ""
    at: str = ""
    gave_up: bool = False
    lacks: str = ""


Checker = Callable[[Trace], Finding]


class Verdict:
    """Accumulate a checker's observations into a `Finding`. Only the first violation is described."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.checked = 0
        self.violations = 0
        self._refs: list[str] = []
        self._detail = ""
        self._at = ""
        self.undecided = 0
        self._unknown_detail = ""
        self._gave_up = False

    def violated(self, detail: str, *events: Event) -> None:
        """Record a violation and the events that prove it, unless they all precede the run."""
        if events and all(event.is_past for event in events):
            self.checked = max(0, self.checked - 1)
            return
        self.violations += 1
        if not self._detail:
            self._detail = detail
            self._at = max(events, key=lambda event: event.hlc).ref if events else ""
        for event in events:
            if event.ref not in self._refs and len(self._refs) < REFS_MAX:
                self._refs.append(event.ref)

    def unknown(self, detail: str) -> None:
        """Record a case that the available evidence cannot decide."""
        self.undecided += 1
        self._unknown_detail = self._unknown_detail or detail

    def give_up(self, detail: str) -> None:
        """Like `unknown`, for a search that ran out of steps."""
        self._gave_up = True
        self.unknown(detail)

    def retract(self, detail: str, comparisons: int = 1) -> None:
        """Like `unknown`, for comparisons that were already counted as checked."""
        self.checked = max(0, self.checked - comparisons)
        self.unknown(detail)

    def finding(self, empty_reason: str) -> Finding:
        """Return the result. `empty_reason` becomes the detail if nothing was checked."""
        if self.violations:
            more = f" (and {self.violations - 1} more)" if self.violations > 1 else ""
            return Finding(self.name, False, self.checked, tuple(self._refs), self._detail + more, self._at)
        if self.checked == 0:
            return Finding(self.name, None, 0, (), self._unknown_detail or empty_reason, gave_up=self._gave_up)
        detail = f"undecided: {self.undecided} ({self._unknown_detail})" if self.undecided else ""
        return Finding(self.name, True, self.checked, (), detail, gave_up=self._gave_up)


class Rule:
    """An incremental checker. A method named ``on_KIND`` receives the events of that kind in trace order.

    A rule reports a violation at the event that completes it. Decisions that need the whole trace, such as whether
    events are missing, belong in `finish`.
    """

    name: ClassVar[str]
    empty_reason: ClassVar[str]
    """The finding's detail when there was nothing to check."""
    kinds: ClassVar[tuple[str, ...]] = ()
    types: ClassVar[dict[str, tuple[str, ...]]] = {}
    """Message types to receive, by event kind. This filters `send` and `recv`, which make up most of a trace."""

    def __init_subclass__(cls) -> None:
        cls.kinds = tuple(name[3:] for name in sorted(dir(cls)) if name.startswith("on_"))
        check_kinds((*cls.kinds, *cls.types))

    def __init__(self) -> None:
        self.verdict = Verdict(self.name)

    def finish(self, trace: Trace) -> None:
        """Decide the cases that need the whole trace."""

    def finding(self) -> Finding:
        """Return the result so far."""
        return self.verdict.finding(self.empty_reason)


class ConfigurationRule(Rule):
    """A rule that needs each incarnation's store and Raft configuration."""

    def __init__(self) -> None:
        super().__init__()
        self._configs = ConfigurationTracker()

    def on_store(self, event: Event) -> None:
        """Track the store of each incarnation."""
        self._configs.store(event)

    def on_note(self, event: Event) -> None:
        """Track configuration changes."""
        self._configs.note(event)


class DurabilityRule(Rule):
    """A rule about data that must survive a restart, unless a fault has reverted the disk."""

    def __init__(self) -> None:
        super().__init__()
        self._reverts: list[Event] = []
        self._healed_s: dict[str, float] = {}

    def on_fault(self, event: Event) -> None:
        """Record that a disk was saved."""
        if event.typed("node_effect", NodeEffect).disk_reverts:
            self._reverts.append(event)

    def on_heal(self, event: Event) -> None:
        """Record the end of a fault."""
        self._healed_s[event.text("id")] = event.t

    def _was_reverted(self, written: Event, later: Event) -> bool:
        """Return whether a revert explains that a replica has lost at `later` what it stored at `written`."""
        return written.inc != later.inc and any(
            fault.text("target") == written.n and fault.t <= written.t <= self._healed_s.get(fault.text("id"), later.t)
            for fault in self._reverts
        )


class LeaderRule(Rule):
    """A rule that needs to know the current leaders, and the event at which each was elected."""

    def __init__(self) -> None:
        super().__init__()
        self._leaders: dict[Incarnation, Event] = {}

    def on_role(self, event: Event) -> None:
        """Track which incarnations are leaders."""
        if event.get("role") == "leader":
            self._leaders[event.n, event.inc] = event
        else:
            self._leaders.pop((event.n, event.inc), None)


class RuleChecker:
    """Adapt a `Rule` to the `Checker` function interface."""

    def __init__(self, rule: type[Rule]) -> None:
        self.rule = rule
        self.__doc__ = rule.__doc__

    def __call__(self, trace: Trace) -> Finding:
        """Run a new instance of the rule over the trace."""
        (finding,) = run_rules(trace, [self.rule])
        return finding


def run_rules(trace: Trace, rules: Sequence[type[Rule]]) -> tuple[Finding, ...]:
    """Run all rules in one pass over the trace and return their findings in order."""
    instances = [rule() for rule in rules]
    by_kind: dict[str, list[Handler]] = {}
    by_type: dict[str, dict[str, list[Handler]]] = {}
    for rule in instances:
        for kind in rule.kinds:
            handler = getattr(rule, f"on_{kind}")
            if kind not in rule.types:
                by_kind.setdefault(kind, []).append(handler)
            for type_ in rule.types.get(kind, ()):
                by_type.setdefault(kind, {}).setdefault(type_, []).append(handler)
    for event in trace:
        for handler in by_kind.get(event.k, ()):
            handler(event)
        if event.k in by_type and event.declares("type"):
            for handler in by_type[event.k].get(event.text("type"), ()):
                handler(event)
    for rule in instances:
        rule.finish(trace)
    return tuple(rule.finding() for rule in instances)
