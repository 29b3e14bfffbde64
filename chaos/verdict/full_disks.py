"""Find the ``full-disk`` faults that no program noticed.

A full disk still takes writes into a preallocated file, and appends up to the end of a file's last block. Linux does
not count the writes that it refuses, so only the system's own reaction can show that there was one.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct

from chaos.faults.proof import Proof
from chaos.history.jepsen import Op
from chaos.redaction import as_evidence
from chaos.trace.events import Trace
from chaos.trace.faults import fault_intervals
from scheduler.model.types import ExitReason

REACTION_S: Final = 2.0
"""How long after the end of a fault a program may still be reacting to it."""
AFTERMATH_S: Final = 5.0
"""How long after the end of another fault a new failure may be due to it, as in an election."""
NO_SPACE: Final = re.compile(
    r"ENOSPC|\b(no|out of|enough|insufficient|low) (free |disk )*space"
    r"|(disk|storage) ?(is )?full|err(no|or)\W{1,2}28\b",
    re.IGNORECASE,
)
_UNASKED: Final = (ExitReason.EXITED, ExitReason.SIGNALED, ExitReason.UNHEALTHY)
_OFTEN_REFUSED: Final = ("cas", "txn", "acquire", "dequeue", "ack")
UNNOTICED: Final = (
    "nothing reported a lack of space, and no exit or failed operation can be put down to this fault alone; "
    "writes can fit into a preallocated file or the last 4 KiB block, so make the fault longer or write more"
)


class FullDisk(Struct, frozen=True):
    """A fault that filled volumes, with its `Proof.phases` and its period on the history's clock."""

    description: str
    phases: tuple[str, ...]
    period_ns: tuple[int, int]
    has_other_cause: bool


def unnoticed(disks: Iterable[FullDisk], trace: Trace, history: Sequence[Op]) -> list[str]:
    """Describe the faults to which neither a member nor a client reacted."""
    return [
        f"{disk.description} may have refused no write: {UNNOTICED}"
        for disk in disks
        if not has_target_reacted(trace, set(disk.phases), needs_error=disk.has_other_cause)
        and not have_operations_failed(history, *disk.period_ns, needs_error=disk.has_other_cause)
    ]


def has_other_cause(proof: Proof, proofs: Iterable[Proof]) -> bool:
    """Return whether another fault can explain the exits and failed operations during this one."""
    earlier = (other for other in proofs if other is not proof and 0 < other.injecting_s < proof.healed_s)
    return any(not other.healed or other.healed_s + AFTERMATH_S > proof.began_s for other in earlier)


def has_target_reacted(trace: Trace, phases: set[str], *, needs_error: bool) -> bool:
    """Return whether a target of the fault with these `Proof.phases` logged the error.

    Without `needs_error`, it is enough that a target exited by itself.
    """
    reactions = trace.derive(_logged_errors) + ([] if needs_error else trace.derive(_unasked_exits))
    for fault in trace.derive(fault_intervals):
        if fault.fault.text("id").partition(":")[0] not in phases:
            continue
        for allocation, at_s in reactions:
            if fault.touches(allocation) and fault.since_s <= at_s <= fault.until_s + REACTION_S:
                return True
    return False


def _logged_errors(trace: Trace) -> list[tuple[str, float]]:
    """Return the allocation and the Unix time of each line about a lack of space."""
    lines = (line for line in trace.kind("output") if NO_SPACE.search(line.text("text")))
    return [(line.text("allocation"), line.get("at") or 0) for line in lines]


def _unasked_exits(trace: Trace) -> list[tuple[str, float]]:
    exits = (event for event in trace.kind("run", "note") if event.mapping("exit").get("reason") in _UNASKED)
    return [(event.text("allocation"), event.t) for event in exits]


def have_operations_failed(history: Sequence[Op], since_ns: int, until_ns: int, *, needs_error: bool) -> bool:
    """Return whether an operation failed for lack of space in this period.

    Without `needs_error`, any failure counts if that kind of operation had worked until the period began.
    """
    ok, failed = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
    was_failing: dict[tuple[str, str], bool] = {}
    for op in history:
        kind, time_ns = (op.node, op.f), op.time or 0
        if op.type == "invoke" or time_ns > until_ns:
            continue
        is_error = op.type == "info" or (op.type == "fail" and op.f not in _OFTEN_REFUSED)
        if time_ns < since_ns:
            (ok if op.type == "ok" else failed)[kind] += 1
            was_failing[kind] = is_error
            continue
        is_new_error = is_error and ok[kind] > failed[kind] and not was_failing[kind]
        if (is_new_error and not needs_error) or NO_SPACE.search(f"{as_evidence(op.error)} {as_evidence(op.stderr)}"):
            return True
    return False
