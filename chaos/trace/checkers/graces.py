"""Time to end by oneself: whoever is told to stop has as much as its job file says.

Owns: when a main process was killed, against when its sandboxer had told it to stop.
Must not know: how a sandboxer counts, or who ordered the stop.
"""

from __future__ import annotations

from signal import SIGKILL

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event, Trace
from chaos.trace.faults import beyond_promise

SLACK = 0.01
"""Relative error of a clock within its bound."""
TOLD_S = 0.002

Attempt = tuple[str, str, int]
"""(node, allocation, epoch)."""


class GraceGiven(Rule):
    """What is told to stop is killed no earlier than after its grace, unless its node's lease ran out."""

    name = "grace-given"
    nothing = "nothing was killed that had been told to stop"

    def __init__(self) -> None:
        super().__init__()
        self._grace_s: dict[str, int] = {}
        """By job, the least that any of its versions said."""
        self._told: dict[Attempt, Event] = {}
        self._fenced: dict[Attempt, None] = {}
        """Their grace counts from the end of the lease, which a sandboxer may notice late."""
        self._early: list[tuple[Event, Event, int]] = []

    def on_job(self, event: Event) -> None:
        """A job says how long it takes to end."""
        if event.f.get("do") == "submit":
            job, grace_s = event.text("job"), max(0, event.number("grace_s"))
            self._grace_s[job] = min(grace_s, self._grace_s.get(job, grace_s))

    def on_run(self, event: Event) -> None:
        """An attempt is told to stop, or its main process ends."""
        do, attempt = event.f.get("do"), (event.n, event.text("allocation"), event.number("epoch"))
        if do == "stop":
            self._told[attempt] = event  # a sandboxer that finds it so tells it anew, and waits anew
        elif do == "fenced":
            self._fenced[attempt] = None
        elif do == "ended" and (told := self._told.get(attempt)) is not None and attempt not in self._fenced:
            grace_s = self._grace_s.get(attempt[1].rpartition(".")[0], 0)
            if not grace_s or event.f.get("signal") != SIGKILL or event.f.get("why") != "kill":
                return
            self.verdict.checked += 1
            if event.t - told.t < grace_s * (1 - SLACK) - TOLD_S:
                self._early.append((told, event, grace_s))

    def finish(self, trace: Trace) -> None:
        """A clock out of bounds is excused."""
        for told, ended, grace_s in self._early:
            text = f"{ended.text('allocation')} was killed {ended.t - told.t:.1f} s after it had been told to stop"
            if beyond_promise(trace, [ended.n], told.t, ended.t) is not None:
                self.verdict.retract(f"{text}, by a clock out of bounds")
            else:
                self.verdict.violated(f"{text}, and has {grace_s} s", told, ended)
