"""Randomise production constants per seed, like FoundationDB's knobs.

A simulated cluster is too small and short-lived to reach most limits, so some seeds lower them. A listed module must
read its constant at the time of use, not copy it at import.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from msgspec import Struct

from chaos.simulation.profile import stream

OVERRIDE_PROBABILITY: Final = 0.3
"""The probability that each knob is overridden in a seed."""


class Knob(Struct, frozen=True):
    """A module constant and the values it may take. With `always`, it is overridden in every seed."""

    module: str
    name: str
    values: tuple[float, ...]
    always: bool = False


KNOBS: Final = (
    Knob("scheduler.sessions.desired_state", "DESIRED_BYTES_MAX", (300, 1_500)),
    Knob("scheduler.leases.nodes", "LOSSES_MAX", (1,)),
    Knob("scheduler.leases.renewals", "CALL_RENEWALS_MAX", (1, 2)),
    # Simulated clients time out after four seconds, so they only see a replica's own timeout if it is shorter.
    Knob("scheduler.api.endpoints.jobs", "WRITE_S", (1, 2)),
    Knob("raft.core.replication", "APPLY_ENTRIES_MAX", (1, 7)),
    # A simulated state never fills a production-size page, so hashing and copying would mostly process empty rows.
    Knob("scheduler.state.pages", "PAGE_ROWS", (64, 256), always=True),
    # Shortened so that these timeouts fire before the agent, with its short lease, switches to another replica.
    Knob("scheduler.sessions.timeouts", "BARRIER_S", (0.3,)),
    Knob("scheduler.sessions.timeouts", "PROPOSE_S", (0.3,)),
    Knob("agents.connection.reporter", "RESEND_S", (1,)),
    # Production keeps finished jobs for an hour, which is longer than any simulated run.
    Knob("scheduler.state.apply.jobs.gc", "FINISHED_KEPT_MS", (1_000, 5_000)),
    Knob("scheduler.controllers.gc", "POLL_S", (1.0,), always=True),
    # Simulated election timeouts are 5 to 16 times longer than production's, so most seeds lengthen these too.
    Knob("raft.transport.outbound", "DELAY_MAX_MS", (150, 400, 600, 750), always=True),
    Knob("scheduler.controllers.shards", "POLL_S", (0.1, 0.25, 0.25, 0.25), always=True),
    Knob("scheduler.controllers.deployment", "PAUSE_S", (0.05, 0.15, 0.25, 0.25), always=True),
    Knob("scheduler.state.tables.history", "ENTRY_BYTES", (1_000_000, 250_000)),
    # Simulated jobs are too small for the code that handles large ones.
    Knob("scheduler.state.store", "BULK_MIN", (1, 1, 3), always=True),
    Knob("scheduler.state.apply.jobs.gc", "COLLECTED_AT_ONCE", (1, 3)),
    # Simulated clusters are too small for the code that serves many sessions.
    Knob("scheduler.sessions.fanout", "PER_ITERATION", (1,)),
    Knob("scheduler.sessions.fanout", "BATCH_MAX", (1, 2)),
    Knob("scheduler.sessions.fanout", "BARRIER_S", (0.3,)),
    # A queue that leaks a little with each item is full only after hours in production, but here within a run.
    Knob("raft.transport.outbound", "CALLS_BYTES_MAX", (32 << 10,)),
    Knob("raft.transport.outbound", "CALLS_MAX", (32,)),
    Knob("raft.transport.outbound", "CONSENSUS_MESSAGES_MAX", (16,)),
    Knob("agents.connection.reporter", "REPORTS_MAX", (1, 3)),
    # With production's value, a leader would give up its shard only after the faults.
    Knob("scheduler.controllers.shards", "STABLE_LEADER_S", (1.0, 4.0), always=True),
)
HOLD_CAPS: Final = (Knob("scheduler.state.capacity.retention", "OWNERS_MAX", (1, 3), always=True),)
"""Beyond this limit, a job's placeholders are added up by node, and no longer repel other workloads."""
LARGE_CLUSTER: Final = (
    # Beyond these limits, planners are lent only some placeholders, and an update reserves places in several steps.
    Knob("scheduler.state.capacity.placeholders", "LENT_MAX", (2,)),
    Knob("scheduler.state.capacity.replacements", "TOGETHER_MAX", (2,)),
    Knob("scheduler.state.capacity.placeholders", "LENT_FIRST", (1,)),
    Knob("scheduler.state.capacity.replacements", "STEP_MAX", (1, 2), always=True),
    Knob("scheduler.state.capacity.replacements", "FAILED_SEARCHES_MAX", (1,)),
    Knob("scheduler.planner.system_claims", "NODES_PER_REFRESH", (1,)),
    # Beyond these, sessions move only to balance the replicas, and a stopping replica hands its sessions over.
    Knob("scheduler.sessions.redirect", "LARGE_SHARE", (0,)),
    Knob("scheduler.sessions.redirect", "UNDRAINED_MAX", (0, 1)),
)
"""Limits that select another path in a large cluster. Only plans with `acts_large` lower them."""
SHORT_WAITS: Final = (
    Knob("scheduler.state.apply.placement.reservation", "WAITED_MS", (1_000,)),
    Knob("scheduler.controllers.reservation", "POLL_S", (0.5,)),
)
"""Overrides for seeds that test defragmentation or starvation, which would otherwise start only after the faults."""
PROMPT_REPORTS: Final = Knob("agents.connection.reporter", "REPORTS_MAX", (512,))
"""Restores production's value for seeds with releases, whose oracle needs a bound on the delay of a report."""


def draw_knobs(seed: int) -> dict[Knob, float]:
    """Return the knobs that this seed overrides, with their values."""
    rng = stream(seed, "knobs")
    chosen = [(knob, rng.random() < OVERRIDE_PROBABILITY or knob.always, rng.choice(knob.values)) for knob in KNOBS]
    return {knob: value for knob, enabled, value in chosen if enabled}


def caps_holds(seed: int) -> bool:
    """Return whether a seed that `acts_large` also lowers the `HOLD_CAPS`."""
    return stream(seed, "hold caps").random() < 0.5


def draw_large_cluster(seed: int) -> tuple[Knob, ...]:
    """Return about half of the knobs that the seed may lower, each with one value."""
    rng = stream(seed, "large cluster")
    knobs = (*LARGE_CLUSTER, *HOLD_CAPS) if caps_holds(seed) else LARGE_CLUSTER
    chosen = [knob for knob in knobs if rng.random() < 0.5 or knob.always]
    return tuple(Knob(knob.module, knob.name, (rng.choice(knob.values),)) for knob in chosen)


@contextmanager
def override_knobs(seed: int, *more: Knob) -> Iterator[None]:
    """Override the seed's knobs and the knobs in `more` inside the context."""
    with ExitStack() as originals:
        for knob, value in (draw_knobs(seed) | {knob: knob.values[0] for knob in more}).items():
            module = importlib.import_module(knob.module)
            originals.callback(setattr, module, knob.name, getattr(module, knob.name))
            setattr(module, knob.name, value)
        yield
