from __future__ import annotations

from chaos.history.operations import NEVER, UNKNOWN, Operation
from chaos.trace.events import Event, Trace

CALLS = ("acquire", "release")


def lock_history(trace: Trace) -> list[Operation]:
    """Extract the history of lock operations: each grant that a client received, and its release.

    A client records a release when it stops using a lock, even if the reason is that its lease expired. An unconfirmed
    release is indeterminate. A grant that never reached its client only blocks other clients, so it is omitted.
    """
    asked: dict[str, Event] = {}
    answers: dict[str, Event] = {}
    for event in trace.kind("op"):
        if event.f.get("op") in CALLS:
            if event.f.get("ph") == "invoke":
                asked.setdefault(event.text("id"), event)
            elif event.f.get("ph") == "ok":
                answers.setdefault(event.text("id"), event)
    history = []
    for name, event in asked.items():
        key, client, answer = event.text("key"), event.text("client"), answers.get(name)
        if event.f.get("op") == "acquire":
            if answer is not None:
                token = answer.part("value").get("token")
                history.append(Operation(key, event.t, answer.t, ("acquire", client), token, answer.ref))
        elif token := event.part("value").get("token"):
            call = ("release", client, token)
            if answer is None:
                history.append(Operation(key, event.t, NEVER, call, UNKNOWN, event.ref))
            else:
                done = answer.part("value").get("done")
                history.append(Operation(key, event.t, answer.t, call, done, answer.ref))
    return history
