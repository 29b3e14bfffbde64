"""Step the sandboxer's core manually in unit tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from agents.sandboxer import events
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.messages import AttemptMeta, Spec, parse
from cluster.runtime.exits import Exit

MS = 1_000_000
CALLER = events.Caller(1, 1)
Kind = TypeVar("Kind")


def spec(
    allocation: str = "default/web.0",
    epoch: int = 5,
    *,
    command: Sequence[str] = ("sleep", "9"),
    grace_ms: int = 1000,
    active_deadline_ms: int = 0,
    **more: Any,
) -> Spec:
    fields = {
        "allocation": allocation,
        "epoch": epoch,
        "attempt": 1,
        "job": "default/web",
        "task": {
            "command": list(command),
            "terminationGracePeriodSeconds": grace_ms / 1000,
            "activeDeadlineSeconds": active_deadline_ms / 1000,
        },
        "cpu_millicores": 100,
        "memory_bytes": 1 << 20,
        "pids": 4,
        "on_disconnect": "keep",
    }
    return parse({**fields, **more})


class Driver:
    """Step a sandboxer core, complete its journal writes on demand, and record all effects."""

    def __init__(self, memory: events.RecoveredState | None = None, *, durable: bool = True) -> None:
        self.core = SandboxCore(memory or events.RecoveredState({}, ()), 0)
        self.now_ms = 0
        self.durable = durable
        self.effects: list[events.Effect] = []
        self.take(self.core.recovery_effects())

    def take(self, effects: list[events.Effect]) -> list[events.Effect]:
        self.effects += effects
        taken = list(effects)
        if self.durable:
            for effect in effects:
                if isinstance(effect, events.AppendJournal):
                    taken += self.step(events.Journaled(effect.sequence))
        return taken

    def step(self, event: events.Event, after_ms: int = 0) -> list[events.Effect]:
        self.now_ms += after_ms
        return self.take(self.core.step(event, self.now_ms * MS))

    def running(self, **more: Any) -> AttemptMeta:
        card = spec(**more).meta
        self.step(events.StartRequested(CALLER, spec(**more)))
        self.step(events.Spawned(card.key, 100, 0))
        self.step(events.Executed(card.key))
        return card

    def end(self, card: AttemptMeta, status: events.ExitStatus, oom_kills: int = 0) -> Exit:
        self.step(events.MainExited(card.key, status, oom_kills))
        effects = self.step(events.CgroupEmpty(card.key))
        [announced] = [effect for effect in of(effects, events.Announce) if effect.kind == "exited"]
        assert announced.record.exit is not None
        return announced.record.exit


def of(effects: list[events.Effect], kind: type[Kind]) -> list[Kind]:
    return [effect for effect in effects if isinstance(effect, kind)]


def refusal(effects: list[events.Effect]) -> str:
    [refused] = of(effects, events.Reject)
    return refused.code
