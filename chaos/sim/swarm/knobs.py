"""Limits of production that some seeds draw small, so that what happens at them happens often.

Owns: which limits, how small, and putting them back.  Must not know: what they limit.

They are constants in production because nobody needs to set them; a simulated cluster never grows to where they
matter.  A module that is listed here reads its limit when it needs it.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from msgspec import Struct

from chaos.sim.swarm.profile import stream


class Knob(Struct, frozen=True):
    """One limit: where it is, and what it may be instead; `always`: in every seed."""

    module: str
    name: str
    values: tuple[float, ...]
    always: bool = False


KNOBS: Final = (
    Knob("scheduler.telling", "DESIRED_BYTES_MAX", (300, 1_500)),
    Knob("scheduler.lease_keeper", "LOSSES_MAX", (1,)),
    Knob("scheduler.renewals", "CALL_RENEWALS_MAX", (1, 2)),
    # Callers of the simulator wait for four seconds: only a replica that gives up sooner can tell them how it ended.
    Knob("scheduler.api.jobs", "WRITE_S", (1, 2)),
    Knob("raft.replication", "APPLY_ENTRIES_MAX", (1, 7)),
    # A simulated state never fills a page of production's size, and would be hashed and copied in ones that are empty.
    Knob("scheduler.state.columns", "PAGE_ROWS", (64, 256), always=True),
    # An agent leaves a replica that confirms nothing; with leases this short it does before anything was given up.
    Knob("scheduler.held_session", "BARRIER_S", (0.3,)),
    Knob("scheduler.held_session", "PROPOSE_S", (0.3,)),
    Knob("agents.reporter", "RESEND_S", (1,)),
    # Production keeps what has finished for an hour, longer than any of these clusters lives.
    Knob("scheduler.state.collecting", "FINISHED_KEPT_MS", (1_000, 5_000)),
    Knob("scheduler.collector", "LOOK_S", (1.0,), always=True),
    # Simulated election timeouts are 5 to 16 times production's; in most seeds these pauses grow with them, by less.
    Knob("cluster.links", "DELAY_MAX_MS", (150, 400, 600, 750), always=True),
    Knob("scheduler.shards", "LOOK_S", (0.1, 0.25, 0.25, 0.25), always=True),
    Knob("scheduler.roller", "PAUSE_S", (0.05, 0.15, 0.25, 0.25), always=True),
)
HASTY: Final = (Knob("scheduler.state.reserving", "WAITED_MS", (1_000,)), Knob("scheduler.reserver", "LOOK_S", (0.5,)))
"""Turned where work is meant to be moved: production would wait until the faults are over."""
TURNED: Final = 0.3
"""Share of seeds in which a knob is turned, each by itself."""


def drawn(seed: int) -> dict[Knob, float]:
    """The knobs that are turned in this seed, and to what."""
    dice = stream(seed, "knobs")
    chosen = [(knob, dice.random() < TURNED or knob.always, dice.choice(knob.values)) for knob in KNOBS]
    return {knob: value for knob, turned, value in chosen if turned}


@contextmanager
def turned(seed: int, *more: Knob) -> Iterator[None]:
    """Turn the seed's knobs and `more`, and turn them back at the end."""
    before = []
    try:
        for knob, value in (drawn(seed) | {knob: knob.values[0] for knob in more}).items():
            module = importlib.import_module(knob.module)
            before.append((module, knob.name, getattr(module, knob.name)))
            setattr(module, knob.name, value)
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)
