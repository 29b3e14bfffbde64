"""Record a client's operations on Skerry as `op` events, from which `chaos.history.operations` builds histories."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from chaos.backends.protocols import Emitter

Complete = Callable[[str, dict[str, Any], str], None]
"""Traces the end of an attempt, given its phase, value and error code."""


class Recorder:
    """The history of one client, in a scenario or in the fuzzer.

    Each attempt is an `invoke` followed by `ok`, `fail` (definitely not applied) or `info` (unknown outcome).

    Args:
        replica: The replica that the client calls, if the client calls only one.
        side: The group of a scenario's clients that this client belongs to.
    """

    def __init__(self, trace: Emitter, client: str, replica: str = "", side: str = "") -> None:
        self.client = client
        self.replica = replica
        self.side = side
        self._trace = trace

    def invoke(self, id: str, op: str, key: str, *, retry: bool = False, **value: Any) -> Complete:
        """Trace the start of an attempt, and return the function that traces its end."""
        optional = {"side": self.side, "replica": self.replica, "retry": retry}
        fields: dict[str, Any] = {"id": id, "op": op, "key": key, "client": self.client}
        fields |= {name: given for name, given in optional.items() if given}
        clock = asyncio.get_running_loop().time
        sent_s = clock()
        self._trace.emit("op", ph="invoke", value=value, **fields)

        def complete(phase: str, result: dict[str, Any], code: str) -> None:
            latency_ms = round(1000 * (clock() - sent_s), 3)
            self._trace.emit("op", ph=phase, value=result, code=code, latency_ms=latency_ms, **fields)

        return complete
