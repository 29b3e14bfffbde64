"""Helpers that make retries safe: serial numbers for writes, and a resumable cursor for the event stream."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_LAST_WORDS = ("end", "dropped")
_NO_CHANGES = ("heartbeat", "gap", *_LAST_WORDS)


class Following:
    """A position in the event stream, used to skip duplicates after failing over to another replica.

    All replicas send the changes of a log index in the same order, but a replica may fail partway through an index.

    Args:
        since: The last index that the reader has seen.
    """

    def __init__(self, since: int) -> None:
        self._known = since
        """All changes up to this index have been delivered."""
        self._told = 0
        """How many changes of the next index have been delivered."""
        self._repeated = 0
        """How many of those the current replica has yet to repeat."""
        self._began = False

    def since(self) -> int:
        """Prepare for a new replica, and return the index to resume from."""
        self._repeated = self._told
        return self._known

    def is_news(self, event: Mapping[str, Any]) -> bool:
        """Record an event, and return whether to deliver it to the reader."""
        index, kind = event["index"], event.get("k")
        if kind in _NO_CHANGES:
            if self._began and index < self._known + bool(self._told):
                return False  # this replica is behind the previous one
            self._began = True
            self._known, self._told, self._repeated = index, 0, 0
            return kind not in _LAST_WORDS
        self._began = True
        if index <= self._known:
            return False
        if index == self._known + 1 and self._repeated:
            self._repeated -= 1
            return False
        self._told = self._told + 1 if index == self._known + 1 else 1
        self._known = index - 1
        return True
