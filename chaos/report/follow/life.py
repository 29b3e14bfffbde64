"""What happened to one thing, step by step."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from msgspec import Struct

from chaos.trace.events import Event

STEPS_MAX: Final = 200
Kind = Literal["write", "allocation", "node"]


class Step(Struct, frozen=True):
    """One sentence, told at the time of its event.

    The steps of writes repeat themselves, and a page stores each distinct text once. So few of them contain numbers.
    """

    event: Event
    text: str


class Life(Struct, frozen=True):
    """The steps of a write, an allocation or a node, in order. `outcome` sums them up, or is ""."""

    kind: Kind
    id: str
    steps: list[Step]
    outcome: str = ""


def life_of(kind: Kind, id: str, steps: Iterable[Step], outcome: str = "") -> Life:
    """Sort the steps. Of too many, keep the first and the last ones."""
    ordered = sorted(steps, key=lambda step: moment_of(step.event))
    if len(ordered) > STEPS_MAX:
        first, last = ordered[: STEPS_MAX // 2], ordered[-STEPS_MAX // 2 :]
        gap = Step(ordered[len(first)].event, f"{len(ordered) - STEPS_MAX:,} steps are left out here.")
        ordered = [*first, gap, *last]
    return Life(kind, id, ordered, outcome)


def moment_of(event: Event) -> tuple[int, float, int]:
    """Return a sort key. A client's clock is not part of its requests, so the wall time orders one millisecond."""
    return event.ms, event.t if 0 <= event.t * 1000 - event.ms < 1 else event.ms / 1000, event.hlc


def short(id: str) -> str:
    """Return the ID of a job or an allocation without the default namespace."""
    return id.removeprefix("default/")
