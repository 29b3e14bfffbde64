"""Find faults on a system that its scenario did not ask for, such as those of the dashboard or ``chaos inject``.

The evidence comes from the agents. The `fault` events of another client are not in the trace of a remote cluster.
"""

from __future__ import annotations

from agents.faults.protocol import EVERY_NAMESPACE
from chaos.trace.events import Trace
from chaos.trace.writes import LOAD_STARTED, load_note
from chaos.verdict.exits import OBSERVATION_ENDED


def foreign_fault(trace: Trace, run: str) -> str:
    """Describe the first such fault, or return ""."""
    start, end = (load_note(trace, run, text) for text in (LOAD_STARTED, OBSERVATION_ENDED))
    if start is None or end is None:
        return ""
    for note in trace.kind("note"):
        fault, namespace = note.text("fault"), note.text("namespace")
        # Only this run has used its namespace, and the clients write before its clock starts.
        affects_run = namespace == run or (namespace == EVERY_NAMESPACE and note.hlc > start.hlc)
        if affects_run and note.hlc < end.hlc and not fault.startswith(f"{run}-"):
            return f"another client's fault ({fault}) affected the system at {note.t - start.t:.1f} s"
    return ""
