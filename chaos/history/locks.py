from __future__ import annotations

from chaos.history.operations import NEVER, UNKNOWN, Operation
from chaos.trace.events import Event, Trace

LOCK_OPERATIONS = ("acquire", "release")


def lock_history(trace: Trace) -> list[Operation]:
    """Extract the history of lock operations: each grant that a client received, and its release.

    A client records a release when it stops using a lock, even if the reason is that its lease expired. An unconfirmed
    release is indeterminate. A grant that never reached its client only blocks other clients, so it is omitted.
    """
    invocations: dict[str, Event] = {}
    responses: dict[str, Event] = {}
    for event in trace.kind("op"):
        if event.f.get("op") in LOCK_OPERATIONS:
            if event.f.get("ph") == "invoke":
                invocations.setdefault(event.text("id"), event)
            elif event.f.get("ph") == "ok":
                responses.setdefault(event.text("id"), event)
    history = []
    for name, event in invocations.items():
        key, client, response = event.text("key"), event.text("client"), responses.get(name)
        if event.f.get("op") == "acquire":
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
