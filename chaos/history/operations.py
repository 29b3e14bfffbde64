"""Client operations, and how histories of job and lock operations are extracted from a trace."""

from __future__ import annotations

from collections.abc import Hashable
from math import inf
from typing import Any, Final

from msgspec import Struct

from chaos.trace.clients.writes import lost_first_attempts
from chaos.trace.events import Event, Trace
from chaos.trace.provisional import provisionally_edited

NEVER: Final = float("inf")
"""The return time of an operation that got no response."""

JOB_OPERATIONS = ("submit", "stop", "read")

LOCK_OPERATIONS = ("acquire", "release")


class Unknown:
    """The output of an indeterminate operation (Jepsen's `info`): it takes effect at any later time, or never."""

    def __repr__(self) -> str:
        return "unknown"


UNKNOWN: Final = Unknown()


class Operation(Struct, frozen=True):
    """One operation on one key. Operations that definitely failed are not part of a history.

    `called` and `returned` are times on one clock. Operations whose intervals touch are concurrent. `ref` identifies
    the trace event.
    """

    key: Hashable
    called: float
    returned: float
    input: Any
    output: Any
    ref: str = ""

    @property
    def definite(self) -> bool:
        """Whether the operation got a response, and so definitely took effect."""
        return self.returned != NEVER


class _Request:
    """The trace events of one request, across all its retries."""

    def __init__(self, first: Event) -> None:
        self.first = first
        self.called_s = first.t
        self.response: Event | None = None
        self.rejected = True

    def add(self, event: Event) -> None:
        if event.t < self.first.t:
            self.first, self.called_s = event, event.t
        phase = event.get("ph")
        if phase == "ok":
            if self.response is None or event.t < self.response.t:
                self.response = event
        elif phase not in ("invoke", "fail"):
            self.rejected = False


def absent_from_s(trace: Trace) -> dict[str, float]:
    """Return for each garbage collected job the time from which a read may find that it is gone.

    Every scenario stops and purges its jobs at the end, and what came before must still be checked. The time is that of
    the request to stop. It is minus infinity for a job that was collected without one, or was created again.
    """
    requested_s: dict[tuple[str, str], float] = {}
    for event in trace.kind("op"):
        if event.get("op") == "stop" and event.get("ph") == "invoke":
            requested_s.setdefault((event.text("key"), event.text("id")), event.t)
    stopped_s: dict[str, float] = {}
    absent_s: dict[str, float] = {}
    for event in sorted(trace.kind("job"), key=lambda event: event.number("index")):
        job = event.text("job")
        if event.get("do") == "collect":
            absent_s.setdefault(job, stopped_s.get(job, -inf))
        elif job in absent_s:
            absent_s[job] = -inf
        elif event.get("do") == "stop":
            stopped_s[job] = requested_s.get((job, event.text("request_id")), -inf)
    return absent_s


def job_history(trace: Trace) -> list[Operation]:
    """Extract the history of job operations, ordered by their first events.

    A request and its retries form one operation, from the first invocation to the first successful response. A request
    that every replica rejected is omitted. So are the jobs that the model cannot follow: jobs that were rolled back
    automatically, autoscaled, edited without a quorum or created before the trace began. For garbage collected jobs,
    see `absent_from_s`.
    """
    absent_s = absent_from_s(trace)
    excluded = {job for job, since_s in absent_s.items() if since_s == -inf}
    excluded |= {event.text("job") for event in trace.kind("roll") if event.has("back_to")}
    excluded |= {event.text("job") for event in trace.kind("autoscale")}
    excluded |= provisionally_edited(trace)
    created = _created_jobs(trace)
    calls: dict[tuple[str, str, str], _Request] = {}
    in_flight: dict[tuple[str, str, str], int] = {}
    for event in trace.kind("op"):
        name = str(event.get("op"))
        if name not in JOB_OPERATIONS or event.get("stale") is True or event.text("key") in excluded:
            continue
        if created is not None and event.text("key") not in created:
            continue
        if name == "read" and event.t >= absent_s.get(event.text("key"), inf):
            continue
        key = (name, event.text("key"), event.text("id"))  # `skerry run` uses one request ID for all its jobs
        call = calls.get(key)
        if call is None:
            call = calls[key] = _Request(event)
        in_flight[key] = in_flight.get(key, 0) + (1 if event.get("ph") == "invoke" else -1)
        call.add(event)
    untraced = []
    jobs = {job for _, job, _ in calls}
    for (job, request), (applied, sent_s) in trace.derive(lost_first_attempts).items():
        if call := calls.get((applied.text("do"), job, request)):
            call.called_s, call.rejected = min(call.called_s, sent_s), False
        elif applied.get("do") == "submit" and job in jobs:
            untraced.append(Operation(job, sent_s, NEVER, "submit", UNKNOWN, applied.ref))
    operations = (_operation(key[0], call, in_flight[key]) for key, call in calls.items())
    return [operation for operation in operations if operation is not None] + untraced


def _created_jobs(trace: Trace) -> set[str] | None:
    """Return the jobs created during the trace, or None if the trace covers the log from index 1."""
    if trace.is_compacted:  # the earlier operations on older jobs are omitted
        older = {event.text("job") for event in trace.kind("job") if event.is_past}
        return {event.text("job") for event in trace.kind("job") if event.number("version") == 1} - older
    if min((event.number("first") for event in trace.kind("apply")), default=1) <= 1:
        return None
    return {event.text("job") for event in trace.kind("job") if event.number("version") == 1}


def _operation(name: str, call: _Request, in_flight: int) -> Operation | None:
    first, response = call.first, call.response
    key, ref = first.text("key"), (response or first).ref
    expected = first.mapping("value").get("expected")
    call_input = (name, expected) if isinstance(expected, int) else name
    if response is None:
        if name != "submit" or (call.rejected and in_flight <= 0):
            return None  # it failed, or has no observable effect
        return Operation(key, call.called_s, NEVER, call_input, UNKNOWN, ref)
    value = response.mapping("value")
    version, index = value.get("version"), value.get("index")
    if not isinstance(version, int) or (index is None and name != "read"):
        return None
    return Operation(key, call.called_s, response.t, call_input, (version, index), ref)


def lock_history(trace: Trace) -> list[Operation]:
    """Extract the history of lock operations: each grant that a client received, and its release.

    A client records a release when it stops using a lock, even if the reason is that its lease expired. An unconfirmed
    release is indeterminate. A grant that never reached its client only blocks other clients, so it is omitted.
    """
    invocations: dict[str, Event] = {}
    responses: dict[str, Event] = {}
    for event in trace.kind("op"):
        if event.get("op") in LOCK_OPERATIONS:
            if event.get("ph") == "invoke":
                invocations.setdefault(event.text("id"), event)
            elif event.get("ph") == "ok":
                responses.setdefault(event.text("id"), event)
    history = []
    for name, event in invocations.items():
        key, client, response = event.text("key"), event.text("client"), responses.get(name)
        if event.get("op") == "acquire":
            if response is not None:
                token = response.mapping("value").get("token")
                history.append(Operation(key, event.t, response.t, ("acquire", client), token, response.ref))
        elif token := event.mapping("value").get("token"):
            call = ("release", client, token)
            if response is None:
                history.append(Operation(key, event.t, NEVER, call, UNKNOWN, event.ref))
            else:
                done = response.mapping("value").get("done")
                history.append(Operation(key, event.t, response.t, call, done, response.ref))
    return history
