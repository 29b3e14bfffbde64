"""The lines of `/v1/events`."""

from __future__ import annotations

from scheduler.model.responses.base import Response


class EventLine(Response, frozen=True, kw_only=True, omit_defaults=True):
    """One line of the event stream, of the kind `k`, at the log index `index`.

    A change also has the fields of the trace event of the same kind, and the Unix time `time_ms` if its command has
    one. The kinds ``heartbeat``, ``gap``, ``dropped`` and ``end`` describe the stream itself: `why` it ends or has a
    gap, the index `since` which changes are missing, and with `current` that all changes so far have been sent.
    """

    k: str
    index: int
    time_ms: int = 0
    since: int | None = None
    why: str = ""
    hint: str = ""
    current: bool = False
