from __future__ import annotations

from typing import Any

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.processes import AttemptId, attempt_of
from chaos.trace.checkers.snapshots import STATE_REPLACED
from chaos.trace.events import Event, Incarnation


class StatusInOrder(Rule):
    """An attempt's status reports are applied in increasing sequence order, until its node has to resend them all."""

    name = "status-in-order"
    empty_reason = "no report was applied twice for an attempt"

    def __init__(self) -> None:
        super().__init__()
        self._last: dict[Incarnation, dict[tuple[str, AttemptId], tuple[int, Event]]] = {}
        self._known: dict[Incarnation, dict[str, Event]] = {}

    def on_status(self, event: Event) -> None:
        """Check the sequence numbers of the applied reports."""
        sequences, node = self._last.setdefault((event.n, event.inc), {}), event.text("node")
        for allocation, epoch, sequence, _ in event.rows("reports", str, int, int, str):
            key = (node, (allocation, epoch))
            before = sequences.get(key)
            sequences[key] = (sequence, event)
            if before is None:
                continue
            self.verdict.checked += 1
            if sequence <= before[0]:
                self.verdict.violated(
                    f"{event.n} applied report {sequence} of {allocation} (epoch {epoch}) after {before[0]}",
                    before[1],
                    event,
                )

    def on_node(self, event: Event) -> None:
        """Reset the sequences of a node that was lost or has a new sandboxer."""
        incarnation, node = (event.n, event.inc), event.text("node")
        known = self._known.setdefault(incarnation, {}).get(node)
        if event.f.get("do") not in ("register", "lost"):
            return
        self._known[incarnation][node] = event
        same = known is not None and all(known.f.get(name) == event.f.get(name) for name in ("do", "incarnation"))
        if event.f.get("do") == "lost" or not same:
            sequences = self._last.get(incarnation, {})
            for key in [key for key in sequences if key[0] == node]:
                del sequences[key]

    def on_disk(self, event: Event) -> None:
        """Reset the sequences when a snapshot replaces the state."""
        if event.f.get("op") in STATE_REPLACED:
            self._last.pop((event.n, event.inc), None)


class ExitStatusAccurate(Rule):
    """A reported exit status matches what the kernel saw. An unobserved status is reported as unknown."""

    name = "exit-status-accurate"
    empty_reason = "no kernel exit events in the trace"

    def __init__(self) -> None:
        super().__init__()
        self._ended: dict[tuple[str, AttemptId], Event] = {}

    def on_run(self, event: Event) -> None:
        """Record the kernel's exit status, or compare a reported one with it."""
        key = (event.n, attempt_of(event))
        if event.f.get("do") == "ended":
            self._ended[key] = event
            return
        if event.f.get("do") != "exit":
            return
        reported, actual = event.mapping("exit"), self._ended.get(key)
        if actual is None or reported.get("status_known") is not True:
            return
        self.verdict.checked += 1
        for name in ("code", "signal"):
            if name in actual.f and actual.f[name] != reported.get(name):
                self.verdict.violated(
                    f"{key[1][0]} ended with {name} {actual.f[name]} on {event.n}, which reported {reported.get(name)}",
                    actual,
                    event,
                )
                return


class AtMostOneEffect(Rule):
    """A resource that checks fencing tokens never accepts a token lower than one it has already accepted."""

    name = "at-most-one-effect"
    empty_reason = "no token was presented"

    def __init__(self) -> None:
        super().__init__()
        self._highest: dict[str, tuple[tuple[int, ...], Event]] = {}

    def on_effect(self, event: Event) -> None:
        """Check a token presented for a key."""
        self.verdict.checked += 1
        if event.f.get("accepted") is not True:
            return
        token, key = _token(event.f.get("token")), event.text("key")
        before = self._highest.get(key)
        if before is not None and token < before[0]:
            self.verdict.violated(
                f"{key} accepted token {event.f.get('token')} after {before[1].f.get('token')}", before[1], event
            )
        else:
            self._highest[key] = (token, event)


def _token(value: Any) -> tuple[int, ...]:
    if isinstance(value, int):
        return (value,)
    if isinstance(value, str):
        return tuple(int(part) for part in value.replace(":", ".").replace("-", ".").split(".") if part.isdigit())
    return tuple(part for part in value if isinstance(part, int)) if isinstance(value, list | tuple) else ()
