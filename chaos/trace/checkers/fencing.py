from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.checkers.runs import is_lease_granted
from chaos.trace.events import Event

KERNEL_ACTIONS = ("began", "ended", "emptied", "harmed")
"""Actions of `run` events that come from the simulated kernel rather than the node."""


class Fencing(Rule):
    """On a node, an allocation's fencing tokens only increase, and no attempt that needs a lease starts without one.

    A node with a new data directory has forgotten its tokens. An attempt that was admitted just before a deadline or a
    stop, and is already being terminated, may trace its start slightly later.
    """

    name = "fencing"
    empty_reason = "nothing ran"

    def __init__(self) -> None:
        super().__init__()
        self._highest: dict[tuple[str, str], Event] = {}
        self._granted: dict[str, Event] = {}
        self._expired: dict[str, Event] = {}
        self._admitted: set[tuple[str, str, int]] = set()
        self._installed: dict[str, tuple[int, object]] = {}

    def on_lease(self, event: Event) -> None:
        """Track whether the node's lease has expired. Ignore a late expiry of an older lease."""
        if event.f.get("do") == "expire":
            granted = self._granted.get(event.n)
            if granted is None or granted.number("deadline_ns") <= event.number("deadline_ns"):
                self._expired[event.n] = event
        elif is_lease_granted(event):
            self._granted[event.n] = event
            self._expired.pop(event.n, None)

    def on_node(self, event: Event) -> None:
        """Forget the tokens of a node that registers with a new data directory. Every replica traces this event."""
        node, index, installation = event.text("node"), event.number("index"), event.f.get("installation")
        known = self._installed.get(node, (0, installation))
        if event.f.get("do") != "register" or installation is None or index <= known[0]:
            return
        self._installed[node] = (index, installation)
        if known[1] != installation:
            for key in [key for key in self._highest if key[0] == node]:
                del self._highest[key]

    def on_run(self, event: Event) -> None:
        """Check the token and the lease when an attempt starts."""
        do = event.f.get("do")
        if do in KERNEL_ACTIONS:
            return
        key = (event.n, event.text("allocation"))
        if do == "fenced":
            self._admitted.add((*key, event.number("epoch")))
        elif do == "start":
            self.verdict.checked += 1
            self._check_token(key, event)
            self._check_lease(key, event)
        if event.number("epoch") >= self._highest.get(key, event).number("epoch"):
            self._highest[key] = event

    def _check_token(self, key: tuple[str, str], event: Event) -> None:
        before = self._highest.get(key)
        if before is None or before.number("epoch") < event.number("epoch") or _is_terminating(before, event):
            return
        self.verdict.violated(
            f"{event.n} started {key[1]} under token {event.number('epoch')} after it had seen "
            f"{before.number('epoch')}",
            before,
            event,
        )

    def _check_lease(self, key: tuple[str, str], event: Event) -> None:
        expired = self._expired.get(event.n)
        admitted = (*key, event.number("epoch")) in self._admitted
        if expired is not None and event.f.get("on_disconnect") == "stop" and not admitted:
            self.verdict.violated(f"{event.n} started {key[1]}, whose lease had expired", expired, event)


def _is_terminating(before: Event, start: Event) -> bool:
    """Return whether the earlier event shows that this same attempt is already being terminated."""
    return before.number("epoch") == start.number("epoch") and before.f.get("do") in ("stop", "fenced")
