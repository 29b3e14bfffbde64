"""A simulated external store that workloads write to, protected by fencing tokens.

The store rejects a token lower than the highest it has seen for the key. So a stale workload, partitioned or paused,
has no effect once its replacement has written. An `effect` trace event records the first write under each token and
every rejected write.
"""

from __future__ import annotations

from typing import Any, Protocol

Token = tuple[int, int]
"""(cluster generation, log index)"""


class Emitter(Protocol):
    """The part of a tracer that is used."""

    def emit(self, kind: str, /, **fields: Any) -> object:
        """Record one event."""
        ...


def parse_token(text: str) -> Token | None:
    """Parse a ``generation:epoch`` fencing token. Return None if it is malformed."""
    generation, colon, epoch = text.partition(":")
    if not (colon and generation.isdigit() and epoch.isdigit()):
        return None
    return int(generation), int(epoch)


class EffectStore:
    """The external store, keyed by allocation. Counts accepted and rejected writes."""

    def __init__(self, tracer: Emitter) -> None:
        self._tracer = tracer
        self._highest: dict[str, Token] = {}
        self.accepted = 0
        self.rejected = 0

    def write(self, key: str, token: str, node: str, pid: int) -> bool:
        """Attempt a write from process `pid` on `node`, and return whether it was accepted."""
        parsed = parse_token(token)
        highest = self._highest.get(key)
        accepted = parsed is not None and (highest is None or parsed >= highest)
        if accepted:
            self.accepted += 1
        else:
            self.rejected += 1
        if parsed is None or not accepted or parsed != highest:
            self._tracer.emit("effect", key=key, token=token, accepted=accepted, node=node, pid=pid)
        if accepted and parsed is not None:
            self._highest[key] = parsed
        return accepted
