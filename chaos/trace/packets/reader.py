"""Read the traffic of a run."""

from __future__ import annotations

from itertools import accumulate

from chaos.errors import TraceUnreadable
from chaos.trace.events import Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.packets.matching import Periods, match
from chaos.trace.packets.model import CaptureInfo, Traffic
from chaos.trace.packets.pcapng import read_capture


def traffic_of(trace: Trace) -> Traffic | None:
    """Return the run's packets, or None if it has no capture. Call it through `Trace.derive`.

    A corrupt capture raises no error, because the rest of the run is still worth a report. See `Traffic.damage`.
    """
    if trace.capture is None:
        return None
    try:
        return match(read_capture(trace.capture), _longest_delay_us(trace), _slowed_us(trace))
    except (TraceUnreadable, OSError) as error:
        return Traffic(CaptureInfo(0, 0), [], damage=str(error))


def _longest_delay_us(trace: Trace) -> int:
    """Return the largest sum of the delays of simultaneous faults."""
    changes = []
    for fault in trace.derive(fault_intervals):
        if fault.workload_links:
            delay_us = 1000 * (fault.link_effect.latency_ms + fault.link_effect.jitter_ms)
            changes += [(fault.since_s, delay_us), (fault.until_s, -delay_us)]
    return max(accumulate((change for _, change in sorted(changes)), initial=0))


def _slowed_us(trace: Trace) -> Periods:
    faults = (fault for fault in trace.derive(fault_intervals) if fault.workload_links)
    return [(fault.since_s * 1e6, fault.until_s * 1e6) for fault in faults if fault.link_effect.holds_packets]
