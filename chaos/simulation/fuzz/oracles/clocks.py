"""Check that one wrong clock does not change the cluster's time. Only the simulator knows the true time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from chaos.faults.steps import Step
from chaos.simulation.fuzz.report import Failure
from chaos.trace.events import Trace

ERROR_S_MAX: Final = 300
"""A clock may be a minute off without being overruled, and an entry may be applied minutes after it was stamped."""


def check_cluster_time(trace: Trace, faults: Sequence[Step]) -> list[Failure]:
    """Return a failure if a commit timestamp is far from the true time, although at most one clock was set."""
    if sum(bool(step.definition.effect().clock_offset_ms) for step in faults) > 1:
        return []
    for event in trace.kind("job"):
        error_s = event.number("timestamp_us") / 1e6 - event.t
        if event.number("timestamp_us") > 0 and abs(error_s) > ERROR_S_MAX:
            detail = f"the timestamp of index {event.number('index')} is {error_s:+,.0f} s from the true time"
            return [Failure("cluster-time", detail, (event.ref,))]
    return []
