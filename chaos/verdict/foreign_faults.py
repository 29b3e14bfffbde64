"""Find faults that a scenario did not ask for, such as those of the dashboard, ``chaos inject`` or another run.

A run traces `WATCH_BEGAN`, and then asks for the active faults. Each later fault is traced by the agent, supervisor or
proxy that applies it, because another client's own events are not in the trace of a remote cluster.
"""

from __future__ import annotations

import contextlib

from chaos.backends.protocols import LiveBackend
from chaos.errors import ProxyUnreachable
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Event, Trace
from chaos.trace.faults import injected_faults
from chaos.trace.observed import observed_faults
from cluster.faults.effects import EVERY_NAMESPACE
from cluster.trace_codes import NoteCode


async def active_fault(backend: LiveBackend) -> str:
    """Describe an active fault that would affect a new run, or return "". No fault names the run's namespace yet."""
    faults = list(await backend.nodes.faults())
    with contextlib.suppress(ProxyUnreachable):  # a scenario without faults on control links needs no proxy
        faults += [f"on the link from {source} to {target}" for source, target in await backend.links.active()]
    for fault in await backend.workloads.active() if backend.workloads else ():
        joins_nodes = any("/" not in source and "/" not in target for source, target in fault.pairs)
        if joins_nodes:
            faults.append(fault.id)
    if not faults:
        return ""
    return f"another client's fault ({faults[0]}) was active at the start; wait for its end, or run `skerry chaos heal`"


def foreign_fault(trace: Trace, run: str) -> str:
    """Describe the first fault that another client injected during the run, or return ""."""
    began = load_note(trace, run, NoteCode.WATCH_BEGAN)
    ended = load_note(trace, run, NoteCode.WATCH_ENDED)
    load = load_note(trace, run, NoteCode.LOAD_STARTED)
    if began is None or ended is None:
        return ""
    for event in trace.kind("note", "fault"):
        fault = _fault_affecting(event, run)
        if fault and not fault.startswith(f"{run}-") and began.hlc < event.hlc < ended.hlc:
            # The setup counts too, because the clients write before the run's clock starts.
            when = f"at {event.t - load.t:.1f} s" if load and event.t >= load.t else "during its setup"
            return f"another client's fault ({fault}) affected the system {when}"
    return ""


def observed_fault(trace: Trace, run: str) -> str:
    """Describe the first fault during the run that no client injected, such as ``docker kill``, or return ""."""
    began = load_note(trace, run, NoteCode.WATCH_BEGAN)
    ended = load_note(trace, run, NoteCode.WATCH_ENDED)
    if began is None or ended is None:
        return ""
    injected = trace.derive(injected_faults)
    for fault in trace.derive(observed_faults):
        interval = fault.interval
        # A process that is slow to reconnect after an injected fault must not excuse itself.
        is_aftermath = interval.is_disconnection and any(
            other.overlaps(interval.since_s, interval.until_s) for other in injected
        )
        if not (fault.is_brief or is_aftermath) and interval.overlaps(began.t, ended.t):
            return f"the scenario did not ask for this: {fault.text}"
    return ""


def _fault_affecting(event: Event, run: str) -> str:
    """Return the name of the event's fault if it affects the run, or else ""."""
    if event.k == "fault":  # a toxic that was added by hand has no note, nor has a fault of the netns backend
        return event.text("id") if event.sequence("links") else ""
    return event.text("fault") if event.text("namespace") in (run, EVERY_NAMESPACE) else ""
