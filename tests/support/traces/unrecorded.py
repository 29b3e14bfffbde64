"""Turn a simulated trace into the one that the same faults would leave if they had come from outside Skerry."""

from __future__ import annotations

from msgspec.structs import replace

from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval, fault_intervals
from cluster.faults.effects import NodeAction

KERNEL_ACTIONS = ("began", "joined", "ended", "emptied", "harmed", "switched")


def is_possible_from_outside(fault: FaultInterval) -> bool:
    """Return whether a fault is a kill, a power cut, a pause or a network fault, and damages no data."""
    if fault.action in (NodeAction(kill_sandboxer=True), NodeAction(crash_point=fault.action.crash_point or 0)):
        return True
    return fault.action == NodeAction() and (fault.on_links or fault.node_effect.is_down or fault.suspends)


def without_fault_records(trace: Trace, *, is_live: bool = False) -> Trace:
    """Remove the records of such faults. With `is_live`, also remove what only a simulated kernel can know."""
    ids = {fault.fault.text("id") for fault in fault_intervals(trace) if is_possible_from_outside(fault)}

    def is_removed(event: Event) -> bool:
        if event.k in ("fault", "heal"):
            return event.text("id") in ids
        return is_live and event.k == "run" and event.text("do") in KERNEL_ACTIONS

    # A note takes the place of each, because a gap in a process's numbers would turn checkers off.
    result = Trace(replace(event, k="note", raw={"text": ""}) if is_removed(event) else event for event in trace)
    for info in result.incarnations.values():
        info.lossless = not is_live
    return result
