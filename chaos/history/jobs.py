from __future__ import annotations

from chaos.history.operations import NEVER, UNKNOWN, Operation
from chaos.trace.events import Event, Trace

CALLS = ("submit", "stop", "read")


class _Call:
    """The trace events of one request, across all its retries."""

    def __init__(self, first: Event) -> None:
        self.first = first
        self.answer: Event | None = None
        self.refused = True

    def take(self, event: Event) -> None:
        if event.t < self.first.t:
            self.first = event
        phase = event.f.get("ph")
        if phase == "ok":
            if self.answer is None or event.t < self.answer.t:
                self.answer = event
        elif phase == "invoke":
            pass
        elif phase != "fail":
            self.refused = False


def job_history(trace: Trace) -> list[Operation]:
    """Extract the history of job operations, ordered by their first events.

    A request and its retries form one operation, from the first invocation to the first successful response. A request
    that every replica rejected is omitted. So are the jobs that the model cannot follow: jobs that were garbage
    collected, rolled back automatically or created before the trace began.
    """
    left_out = {event.text("job") for event in trace.kind("job") if event.f.get("do") == "collect"}
    left_out |= {event.text("job") for event in trace.kind("roll") if "back_to" in event.f}
    born = _born(trace)
    calls: dict[tuple[str, str], _Call] = {}
    open_phases: dict[tuple[str, str], int] = {}
    for event in trace.kind("op"):
        name = str(event.f.get("op"))
        if name not in CALLS or event.f.get("stale") is True or event.text("key") in left_out:
            continue
        if born is not None and event.text("key") not in born:
            continue
        key = (name, event.text("id"))
        call = calls.get(key)
        if call is None:
            call = calls[key] = _Call(event)
        open_phases[key] = open_phases.get(key, 0) + (1 if event.f.get("ph") == "invoke" else -1)
        call.take(event)
    return [
        operation for (name, _), call in calls.items() if (operation := _operation(name, call, open_phases)) is not None
    ]


def _born(trace: Trace) -> set[str] | None:
    """Return the jobs created during the trace, or None if the trace covers the log from index 1."""
    if min((event.number("first") for event in trace.kind("apply")), default=1) <= 1:
        return None
    return {event.text("job") for event in trace.kind("job") if event.number("version") == 1}


def _operation(name: str, call: _Call, open_phases: dict[tuple[str, str], int]) -> Operation | None:
    first, answer = call.first, call.answer
    key, ref = first.text("key"), (answer or first).ref
    expected = first.part("value").get("expected")
    asked = (name, expected) if isinstance(expected, int) else name
    if answer is None:
        if name != "submit" or (call.refused and open_phases[name, first.text("id")] <= 0):
            return None  # it failed, or has no observable effect
        return Operation(key, first.t, NEVER, asked, UNKNOWN, ref)
    value = answer.part("value")
    version, index = value.get("version"), value.get("index")
    if not isinstance(version, int) or (index is None and name != "read"):
        return None
    return Operation(key, first.t, answer.t, asked, (version, index), ref)
