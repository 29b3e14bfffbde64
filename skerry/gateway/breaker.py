"""A circuit breaker for one endpoint (Nygard, *Release It!*). The caller passes a monotonic time in seconds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from scheduler.model.networking.routes import Breaker
from skerry.gateway.limits import Window

State = Literal["closed", "open", "half-open"]
Outcome = Literal["success", "failure", "unreachable", "abandoned"]
"""How an attempt ended. It is `unreachable` without a connection, and `abandoned` if the client ended it."""


def outcome_of(status: int) -> Outcome:
    """Judge a response. 501 and 505 are no failures, because any client can provoke them from a healthy server."""
    return "failure" if status >= 500 and status not in (501, 505) else "success"


class CircuitBreaker:
    """Stops requests to a failing endpoint, and lets a few through later to see whether it has recovered.

    Args:
        on_change: Called with each new state and the reason for it.
    """

    def __init__(self, spec: Breaker, on_change: Callable[[State, str], None]) -> None:
        self.spec = spec
        self.state: State = "closed"
        self.open_until_s = 0.0
        self._on_change = on_change
        self._period = self._trials = self._passed = self._unreachable = 0
        self._reset()

    def allows(self, now_s: float) -> bool:
        """Return whether a request may start. A trial request, which may be a slow upload, blocks for `open_ms`."""
        if self.state == "closed" or now_s >= self.open_until_s:
            return True
        return self.state == "half-open" and self._trials < self.spec.half_open_requests

    def start(self, now_s: float) -> int:
        """Start a request that `allows` has just allowed, and return the ticket to pass to `finish`."""
        if self.state == "open":
            self._change("half-open", f"it was open for {self.spec.open_ms} ms")
        if self.state == "half-open":
            self.open_until_s = now_s + self.spec.open_ms / 1000
        self._trials += 1
        return self._period

    def finish(self, ticket: int, outcome: Outcome, now_s: float) -> None:
        """Record the outcome of a request. It is ignored if the state has changed since the request started."""
        if ticket != self._period:
            return
        if outcome == "abandoned":
            self._trials -= 1
        elif self.state == "closed":
            self._count(outcome, now_s)
        elif outcome != "success":
            self._open("a trial request failed", now_s)
        else:
            self._passed += 1
            if self._passed == self.spec.half_open_requests:
                self._change("closed", "the trial requests succeeded")

    def _count(self, outcome: Outcome, now_s: float) -> None:
        self._unreachable = self._unreachable + 1 if outcome == "unreachable" else 0
        self._requests.add(now_s)
        if outcome != "success":
            self._failures.add(now_s)
        if not (failures := self._failures.count(now_s)):
            return
        spec, requests = self.spec, self._requests.count(now_s)
        if self._unreachable >= spec.connect_failures:
            self._open(f"{self._unreachable} connection attempts in a row failed", now_s)
        elif requests >= spec.min_requests and failures * 100 >= requests * spec.failure_percent:
            self._open(f"{failures} of {requests} requests in {spec.window_ms} ms failed", now_s)

    def _open(self, reason: str, now_s: float) -> None:
        self.open_until_s = now_s + self.spec.open_ms / 1000
        self._change("open", reason)

    def _change(self, state: State, reason: str) -> None:
        self.state = state
        self._period += 1
        self._reset()
        self._on_change(state, reason)

    def _reset(self) -> None:
        self._requests, self._failures = Window(self.spec.window_ms / 1000), Window(self.spec.window_ms / 1000)
        self._trials = self._passed = self._unreachable = 0
