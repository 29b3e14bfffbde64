from __future__ import annotations

from chaos.history.operations import NEVER, UNKNOWN, Operation
from chaos.trace.events import Event, Trace

JOB_OPERATIONS = ("submit", "stop", "read")


class _Request:
    """The trace events of one request, across all its retries."""

    def __init__(self, first: Event) -> None:
        self.first = first
        self.response: Event | None = None
        self.rejected = True

    def add(self, event: Event) -> None:
        if event.t < self.first.t:
            self.first = event
        phase = event.f.get("ph")
        if phase == "ok":
            if self.response is None or event.t < self.response.t:
                self.response = event
        elif phase == "invoke":
            pass
        elif phase != "fail":
            self.rejected = False


def job_history(trace: Trace) -> list[Operation]:
    """Extract the history of job operations, ordered by their first events.

    A request and its retries form one operation, from the first invocation to the first successful response. A request
    that every replica rejected is omitted. So are the jobs that the model cannot follow: jobs that were garbage
    collected, rolled back automatically or created before the trace began.
    """
    excluded = {event.text("job") for event in trace.kind("job") if event.f.get("do") == "collect"}
    excluded |= {event.text("job") for event in trace.kind("roll") if "back_to" in event.f}
    created = _created_jobs(trace)
    calls: dict[tuple[str, str], _Request] = {}
    in_flight: dict[tuple[str, str], int] = {}
    for event in trace.kind("op"):
        name = str(event.f.get("op"))
        if name not in JOB_OPERATIONS or event.f.get("stale") is True or event.text("key") in excluded:
            continue
        if created is not None and event.text("key") not in created:
            continue
        key = (name, event.text("id"))
        call = calls.get(key)
        if call is None:
            call = calls[key] = _Request(event)
        in_flight[key] = in_flight.get(key, 0) + (1 if event.f.get("ph") == "invoke" else -1)
        call.add(event)
    return [
        operation for (name, _), call in calls.items() if (operation := _operation(name, call, in_flight)) is not None
    ]


def _created_jobs(trace: Trace) -> set[str] | None:
    """Return the jobs created during the trace, or None if the trace covers the log from index 1."""
    if min((event.number("first") for event in trace.kind("apply")), default=1) <= 1:
        return None
    return {event.text("job") for event in trace.kind("job") if event.number("version") == 1}


def _operation(name: str, call: _Request, in_flight: dict[tuple[str, str], int]) -> Operation | None:
    first, response = call.first, call.response
    key, ref = first.text("key"), (response or first).ref
    expected = first.mapping("value").get("expected")
    call_input = (name, expected) if isinstance(expected, int) else name
    if response is None:
        if name != "submit" or (call.rejected and in_flight[name, first.text("id")] <= 0):
            return None  # it failed, or has no observable effect
        return Operation(key, first.t, NEVER, call_input, UNKNOWN, ref)
    value = response.mapping("value")
    version, index = value.get("version"), value.get("index")
    if not isinstance(version, int) or (index is None and name != "read"):
        return None
    return Operation(key, first.t, response.t, call_input, (version, index), ref)
