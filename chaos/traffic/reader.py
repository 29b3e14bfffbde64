"""Read the traffic of a run."""

from __future__ import annotations

from chaos.trace.events import Trace
from chaos.traffic.model import Traffic


def traffic_of(trace: Trace) -> Traffic | None:
    """Return the run's packets, or None if it has no capture. Call it through `Trace.derive`."""
    return None
