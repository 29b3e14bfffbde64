"""Stores that run list-append transactions."""

import json

from .services import Service
from .store import Message, fail, ok


class Transactions(Service):
    """The primary runs one transaction at a time, and aborts one in five."""

    def execute(self, request: Message) -> Message:
        if request["f"] != "txn":
            return super().execute(request)
        if request["id"] % 5 == 0:
            return fail("conflict")
        with self.lock:
            committed = [append for text, _ in self.entries for append in json.loads(text)]
            appends, steps = [], []
            for function, key, element in request["value"]:
                if function == "append":
                    appends.append((key, element))
                elements = [item for name, item in (*committed, *appends) if name == key]
                steps.append([function, key, elements if function == "r" else element])
            if appends:  # in a single entry, so that a kill cannot tear the transaction
                self.commit((json.dumps(appends), 0))
            return ok(steps)


class NoConflictCheck(Transactions):
    """After losing a backup, the primary commits updates of a key that were based on an empty, stale snapshot."""

    def execute(self, request: Message) -> Message:
        response = super().execute(request)
        if request["f"] == "txn" and response["type"] == "ok" and self.is_triggered_primary:
            (function, key, elements), *rest = response["value"]
            if function == "r" and elements and any(step[:2] == ["append", key] for step in rest):
                return ok([["r", key, []], *rest]) | {"damage": f"updated {key} without seeing {elements[-1]}"}
        return response
