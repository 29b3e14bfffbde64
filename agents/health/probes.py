"""Decide when to probe an attempt, and what the results mean. Does no I/O.

The thresholds follow Kubernetes. There are two additions:

- Until a startup or readiness probe first succeeds, it runs more often than its period. Only one failure per period
  counts, so the extra checks never make it fail sooner.
- Every change of `Health` costs a Raft log entry. An attempt that keeps losing its readiness therefore regains it later
  each time, and a new failure message alone is reported at most once per `MESSAGE_INTERVAL_S`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from agents.prestart.checks import Checks, Kind
from agents.sandboxer.messages import Health

FAST_INTERVAL_S: Final = 0.1
FAST_INTERVAL_SHARE: Final = 0.2
"""Before the first success, the interval is this share of the time spent probing, from `FAST_INTERVAL_S` on."""
QUIET_START_S: Final = 2.0
"""Failures are normal while a workload starts, so they are not shown for this long."""
MESSAGE_INTERVAL_S: Final = 60.0
FAILURE_CHARS_MAX: Final = 256
HOLD_S_MAX: Final = 60.0
"""The longest time that a flapping attempt is kept unready."""
FLAPS_RESET_S: Final = 300.0
"""An attempt that stayed ready for this long is no longer considered to be flapping."""


@dataclass(slots=True)
class _ProbeState:
    first_s: float
    due_s: float
    fast: bool
    """Whether the probe runs more often than its period, because it is waiting for its first success."""
    counts_from_s: float = 0.0
    """While `fast`, a check that begins before this time does not count towards the failure threshold."""
    successes: int = 0
    failures: int = 0


class Prober:
    """The probes of one attempt. Times are seconds since the attempt started.

    Args:
        checks: The probes.
        health: The health last reported, which may come from an earlier agent.
        now_s: The attempt's age.

    Attributes:
        failed: The startup or liveness probe has failed, so the attempt must be stopped.
    """

    def __init__(self, checks: Checks, health: Health, now_s: float) -> None:
        self._probes = checks.probes
        self._reported = health
        self._started, self._passing, self._failure = health.started, health.ready, health.failure
        self._states: dict[Kind, _ProbeState] = {}
        self._flaps = 0
        self._ready_since_s = now_s
        self._hold_until_s = self._message_from_s = 0.0
        self.failed = False
        self._begin(now_s)

    def active(self) -> tuple[Kind, ...]:
        """Return the probes to run: the startup probe until it succeeds, and then the others."""
        return () if self.failed else tuple(self._states)

    def due_s(self, kind: Kind) -> float:
        """Return when an active probe should run next."""
        return self._states[kind].due_s

    def record(self, kind: Kind, failure: str, began_s: float, now_s: float) -> Health | None:
        """Apply the result of a check that began at `began_s`. `failure` is "" for a success.

        Returns:
            The health to report, or None.
        """
        probe, state = self._probes[kind], self._states[kind]
        interval_s: float = probe.period_seconds
        if not failure:
            state.successes, state.failures, state.fast = state.successes + 1, 0, False
        elif state.fast:
            interval_s = min(interval_s, max(FAST_INTERVAL_S, FAST_INTERVAL_SHARE * (began_s - state.first_s)))
        failure_counts = not state.fast or began_s >= state.counts_from_s
        if failure and failure_counts:
            state.successes, state.failures = 0, state.failures + 1
            state.counts_from_s = began_s + probe.period_seconds
        state.due_s = min(began_s + interval_s, state.counts_from_s) if state.fast else began_s + interval_s
        if state.failures >= probe.failure_threshold:
            self._passing = False
            self.failed = self.failed or kind != "readiness"  # a readiness probe never stops the attempt
        elif kind == "readiness" and state.successes >= probe.success_threshold:
            self._passing = True
        is_quiet_start = state.fast and now_s - state.first_s < QUIET_START_S
        if failure and (self.failed or not is_quiet_start):
            self._failure = f"{kind} probe failed: {failure}"[:FAILURE_CHARS_MAX]
        if kind == "startup" and not failure:
            self._started = True
            self._begin(now_s)
        return self._report(now_s)

    def _begin(self, now_s: float) -> None:
        """Schedule the startup probe or, once the attempt has started, the other probes."""
        self._states = {}
        for kind, probe in self._probes.items():
            is_active = kind != "startup" if self._started else kind == "startup"
            if is_active:
                first_s = max(now_s, probe.initial_delay_seconds)
                fast = kind == "startup" or (kind == "readiness" and not self._passing)
                self._states[kind] = _ProbeState(first_s=first_s, due_s=first_s, fast=fast)
        if "readiness" not in self._probes:
            self._passing = self._started

    def _report(self, now_s: float) -> Health | None:
        """Return the current health if it is worth a log entry, or None."""
        before = self._reported
        ready = self._passing and not self.failed and now_s >= self._hold_until_s
        if ready and not before.ready:
            self._ready_since_s = now_s
        elif before.ready and not ready:
            self._flaps = 1 if now_s - self._ready_since_s >= FLAPS_RESET_S else min(self._flaps + 1, 16)
            # Successive flaps keep the attempt unready for 0, 2, 6, 14, ... seconds.
            self._hold_until_s = now_s + min(2**self._flaps - 2, HOLD_S_MAX)
        elif not self.failed and self._started == before.started:
            # At most the failure message has changed.
            if self._failure == before.failure or now_s < self._message_from_s:
                return None
            self._message_from_s = now_s + MESSAGE_INTERVAL_S
        self._reported = Health(self._started, ready, self._failure)
        return self._reported
