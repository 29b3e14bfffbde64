"""The operations of a system's clients, from `operation` events, and the outages that those clients saw.

An outage is defined as in `chaos.trace.clients.outages`. The trace cannot show which allocations are connected,
however, so only the clients' own results decide whether one client's trouble was shared by the others.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from itertools import groupby
from statistics import median_low

from msgspec import Struct
from msgspec.structs import replace

from chaos.history.jepsen import READS, Verdict
from chaos.history.wording import show, show_transaction
from chaos.trace.clients.outages import OUTAGE_MIN_MS, STALL_MS
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.members import member_name
from cluster.trace_codes import NoteCode

STALL_FACTOR = 4
"""A stalled operation also waited for this many times the usual latency. Some clients take `STALL_MS` just to start."""


class ClientOperation(Struct, frozen=True):
    """An invocation with its completion. `client` is the name of the client's allocation."""

    sent: Event
    ended: Event
    client: str
    is_lost: bool = False
    """The write was acknowledged, and the model proved it lost. Only `judged_operations` sets this."""

    @property
    def has_succeeded(self) -> bool:
        """Whether it was acknowledged, and is not known to be lost."""
        return self.outcome == "ok" and not self.is_lost

    @property
    def is_test_command(self) -> bool:
        """Whether it is a command of a test suite. Those tolerate outages, and so do not measure them."""
        return bool(self.sent.get("test_command"))

    @property
    def outcome(self) -> str:
        """`ok`, `fail` or `info`."""
        return self.ended.text("type")

    @property
    def is_write(self) -> bool:
        """Whether it tried to store anything. A dequeue does not: it succeeds on a queue that accepts no messages."""
        if self.sent.has("read_only"):
            return not self.sent.get("read_only")
        return self.sent.text("f") not in READS

    @property
    def shown_value(self) -> str:
        """The argument of a write, the result of a read, or the steps of a transaction."""
        if self.is_test_command:
            return ""
        if self.sent.text("f") == "txn" and self.sent.get("key") is None:
            return f"[{show_transaction(self.ended.get('value'), has_results=self.outcome == 'ok')}]"
        return show((self.sent if self.is_write else self.ended).get("value"))

    @property
    def is_mismatch(self) -> bool:
        """Whether it is a `cas` that found another value, or an `acquire` of a taken lock. Both are correct answers."""
        if self.ended.get("contended"):
            return True
        is_failed_cas = (self.sent.text("f"), self.outcome) == ("cas", "fail")
        return is_failed_cas and not self.ended.get("unsent")


class ClientOutage(Struct, frozen=True):
    """A period in which writes failed or stalled and none succeeded. `resumed` is the next success, if any.

    Attributes:
        refused: If no write had succeeded before, the end of the first write that failed.
        lost: How many of its writes were acknowledged, and later lost.
    """

    began: Event
    ended: Event
    resumed: Event | None
    refused: Event | None = None
    lost: int = 0

    @property
    def duration_ms(self) -> int:
        """The length."""
        return self.ended.ms - self.began.ms


def client_operations(trace: Trace) -> dict[str, list[ClientOperation]]:
    """Return the completed operations of each run, in the order of their invocation."""
    invoked: dict[tuple[str, int], Event] = {}
    by_run: dict[str, list[ClientOperation]] = {}
    for event in trace.kind("operation"):
        process = event.text("run"), event.number("process")
        if event.text("type") == "invoke":
            invoked[process] = event
        elif (sent := invoked.pop(process, None)) is not None:
            by_run.setdefault(event.text("run"), []).append(
                ClientOperation(sent, event, member_name(sent.text("node")))
            )
    return {run: sorted(found, key=lambda operation: operation.sent.hlc) for run, found in by_run.items()}


def numbered_operations(trace: Trace, run: str, numbers: Sequence[int]) -> list[ClientOperation]:
    """Return the completed operations of a run that have these numbers, as in `Verdict.affected`."""
    invocations = (
        event for event in trace.kind("operation") if (event.text("run"), event.text("type")) == (run, "invoke")
    )
    wanted = set(numbers)
    chosen = {event for number, event in enumerate(invocations) if number in wanted}
    return [operation for operation in trace.derive(client_operations).get(run, []) if operation.sent in chosen]


def by_client(operations: Sequence[ClientOperation]) -> dict[str, list[ClientOperation]]:
    """Group operations by their client's allocation, sorted by its name."""
    groups: dict[str, list[ClientOperation]] = {}
    for operation in operations:
        groups.setdefault(operation.client, []).append(operation)
    return dict(sorted(groups.items()))


def judged_operations(trace: Trace, run: str, history: Verdict | None) -> list[ClientOperation]:
    """Return the completed operations of a run, and mark the writes that the verdict on its history found lost."""
    operations = trace.derive(client_operations).get(run, [])
    if history is None or not history.lost:
        return operations
    lost = set(numbered_operations(trace, run, history.lost))
    return [replace(operation, is_lost=operation in lost) for operation in operations]


def measured_operations(trace: Trace, run: str, history: Verdict | None = None) -> dict[str, list[ClientOperation]]:
    """Return the `judged_operations` that began during the load, by client. The client "" stands for all."""
    operations = [operation for operation in judged_operations(trace, run, history) if not operation.is_test_command]
    started, stopped = load_note(trace, run, NoteCode.LOAD_STARTED), load_note(trace, run, NoteCode.LOAD_STOPPED)
    first_hlc, last_hlc = started.hlc if started else 0, stopped.hlc if stopped else math.inf
    measured = [operation for operation in operations if first_hlc <= operation.sent.hlc < last_hlc]
    return {"": measured, **by_client(measured)} if operations else {}


def measured_outages(trace: Trace, run: str, history: Verdict | None = None) -> dict[str, list[ClientOutage]]:
    """Return the outages among the `measured_operations`. The result, the story and the report all use these."""
    clients = measured_operations(trace, run, history)
    stall_ms = _stall_ms(trace, run, clients.get("", []))
    return {client: client_outages(operations, stall_ms) for client, operations in clients.items()}


def lasting_failures(trace: Trace, run: str) -> dict[str, ClientOutage]:
    """Return the functions, such as `read`, that stopped working for good. Unlike outages, these outlast the load."""
    if load_note(trace, run, NoteCode.CUT_SHORT):  # the system did not get its time to recover
        return {}
    stopped = load_note(trace, run, NoteCode.LOAD_STOPPED)
    by_function: dict[str, list[ClientOperation]] = {}
    for operation in trace.derive(client_operations).get(run, []):
        if not operation.is_mismatch and not operation.is_test_command:
            by_function.setdefault(operation.sent.text("f"), []).append(operation)
    lasting = {}
    for function, operations in by_function.items():
        success = next((operation for operation in reversed(operations) if operation.outcome == "ok"), None)
        if success is None or stopped is None:
            continue
        failed = [operation for operation in operations if operation.sent.hlc > success.sent.hlc]
        # A standby may refuse forever, so the client that worked last must have failed too.
        if any(operation.client == success.client and operation.sent.hlc > stopped.hlc for operation in failed):
            outage = ClientOutage(failed[0].sent, failed[-1].ended, None)
            if outage.duration_ms >= OUTAGE_MIN_MS:
                lasting[function] = outage
    return lasting


def _stall_ms(trace: Trace, run: str, operations: Sequence[ClientOperation]) -> int:
    """Return the wait after which an operation has stalled, judged by the successful writes that met no fault."""
    faults = [fault for fault in trace.derive(fault_intervals) if fault.fault.text("id").startswith(f"{run}-")]
    usual_ms = [
        write.ended.ms - write.sent.ms
        for write in operations
        if write.is_write and write.outcome == "ok"
        if not any(fault.overlaps(write.sent.t, write.ended.t) for fault in faults)
    ]
    return max(STALL_MS, STALL_FACTOR * median_low(usual_ms or [0]))


def client_outages(operations: Sequence[ClientOperation], stall_ms: int = STALL_MS) -> list[ClientOutage]:
    """Return the outages that the clients of these operations had in common, in order.

    The successful writes divide the run into gaps: gap N ends with success N, and the last gap has no end. A gap has at
    most one outage, from its first failed or stalled write until the last such write stops waiting. The whole gap would
    overstate the outage, because clients may be idle.
    """
    counted = [operation for operation in operations if not operation.is_mismatch]
    writes = [operation for operation in counted if operation.is_write]
    successes = sorted((write for write in writes if write.has_succeeded), key=lambda write: write.ended.hlc)
    gap_ends = [write.ended.hlc for write in successes]
    # Reads count here, because a client that waits for a read sends no write meanwhile.
    troubled = _troubled_clients(counted, successes, stall_ms)
    # One client's trouble may be its own, so a second client must confirm it if there is one.
    witnesses_min = min(2, len({write.client for write in writes}))
    outages = []
    for gap, sent in groupby(writes, key=lambda write: bisect_right(gap_ends, write.sent.hlc)):
        success = successes[gap] if gap < len(successes) else None
        resumed = success.ended if success else None
        bad = [write for write in sent if _is_bad(write, write.sent.ms, resumed, stall_ms)]
        witnesses = troubled.get(gap, set())
        # If the client that ends the gap had no trouble, the system may have been available to it all along.
        is_shared = len(witnesses) >= witnesses_min and (success is None or success.client in witnesses)
        if bad and is_shared:
            ended = max((_wait_end(write, resumed) for write in bad), key=lambda event: event.hlc)
            lost = sum(write.is_lost for write in bad)
            failures = (write.ended for write in bad if write.outcome != "ok")
            refused = next(failures, None) if gap == 0 and not lost else None
            outages.append(ClientOutage(began=bad[0].sent, ended=ended, resumed=resumed, refused=refused, lost=lost))
    return [outage for outage in outages if outage.duration_ms >= OUTAGE_MIN_MS]


def _troubled_clients(
    operations: Sequence[ClientOperation], successes: Sequence[ClientOperation], stall_ms: int
) -> dict[int, set[str]]:
    """Return, for each gap between `successes`, the clients with an operation that failed or stalled within it."""
    gap_ends = [write.ended.hlc for write in successes]
    troubled: dict[int, set[str]] = {}
    for operation in operations:
        first_gap = bisect_right(gap_ends, operation.sent.hlc)
        last_gap = bisect_right(gap_ends, operation.ended.hlc - 1)  # a success belongs to the gap that it ends
        for gap in {first_gap, last_gap}:
            gap_start_ms = successes[gap - 1].ended.ms if gap else 0
            gap_end = successes[gap].ended if gap < len(successes) else None
            if _is_bad(operation, since_ms=max(operation.sent.ms, gap_start_ms), limit=gap_end, stall_ms=stall_ms):
                troubled.setdefault(gap, set()).add(operation.client)
    return troubled


def _wait_end(operation: ClientOperation, limit: Event | None) -> Event:
    return limit if limit is not None and limit.hlc < operation.ended.hlc else operation.ended


def _is_bad(operation: ClientOperation, since_ms: int, limit: Event | None, stall_ms: int) -> bool:
    """Return whether an operation failed before `limit`, or stalled between `since_ms` and `limit`."""
    end = _wait_end(operation, limit)
    return (end is operation.ended and not operation.has_succeeded) or end.ms - since_ms >= stall_ms
