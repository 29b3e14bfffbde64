"""Helpers that make retries safe: serial numbers for writes, and a resumable cursor for the event stream."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_FINAL_KINDS = ("end", "dropped")
_CONTROL_KINDS = ("heartbeat", "gap", *_FINAL_KINDS)


class EventCursor:
    """A position in the event stream, used to skip duplicates after failing over to another replica.

    All replicas send the changes of a log index in the same order, but a replica may fail partway through an index.

    Args:
        since: The last index that the reader has seen.
    """

    def __init__(self, since: int) -> None:
        self._complete_index = since
        """All changes up to this index have been delivered."""
        self._delivered = 0
        """How many changes of the next index have been delivered."""
        self._to_skip = 0
        """How many of those the current replica has yet to repeat."""
        self._started = False

    def resume(self) -> int:
        """Prepare for a new replica, and return the index to resume from."""
        self._to_skip = self._delivered
        return self._complete_index

    def accept(self, event: Mapping[str, Any]) -> bool:
        """Record an event, and return whether to deliver it to the reader."""
        index, kind = event["index"], event.get("k")
        if kind in _CONTROL_KINDS:
            if self._started and index < self._complete_index + bool(self._delivered):
                return False  # this replica is behind the previous one
            self._started = True
            self._complete_index, self._delivered, self._to_skip = index, 0, 0
            return kind not in _FINAL_KINDS
        self._started = True
        if index <= self._complete_index:
            return False
        if index == self._complete_index + 1 and self._to_skip:
            self._to_skip -= 1
            return False
        self._delivered = self._delivered + 1 if index == self._complete_index + 1 else 1
        self._complete_index = index - 1
        return True
