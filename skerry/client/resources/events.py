"""Follow the stream of committed changes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from cluster.errors import SkerryError
from skerry.client.resources.resource import Resource
from skerry.client.retry import EventCursor
from skerry.client.transport import JsonObject
from skerry.errors import ApiError, Unreachable

READ_TIMEOUT_S = 15.0
"""The read timeout of the event stream. Replicas send a heartbeat every 5 s."""


class Events(Resource):
    """The methods of ``client.events``."""

    async def stream(self, *, since: int = 0, follow: bool = True) -> AsyncIterator[dict[str, Any]]:
        """Yield each committed change after log index `since` exactly once, failing over between replicas.

        The stream also carries ``heartbeat`` events while idle. A ``gap`` event means that changes up to its index are
        no longer available, so the caller must read the current state again. Without `follow`, the stream ends
        with a ``heartbeat`` after the changes so far.

        Raises:
            ApiError: The request was rejected.
            Unreachable: No replica can continue the stream. Retry with the last index as `since`.
        """
        cursor, untried = EventCursor(since), list(self._transport.addresses)
        last: SkerryError | None = None
        while untried:
            address, progressed = untried.pop(0), False
            try:
                target = f"/v1/events?since={cursor.resume()}{'' if follow else '&follow=false'}"
                events = self._transport.events_of(address, target, READ_TIMEOUT_S, returns=JsonObject)
                async with aclosing(events):
                    async for event in events:
                        if cursor.accept(event):
                            progressed = True
                            yield event
                        if not follow and event.get("current"):
                            return
            except (ApiError, Unreachable) as error:
                if not error.retryable:
                    raise
                last = error
            if progressed:
                untried = [*(other for other in self._transport.addresses if other != address), address]
        raise last or Unreachable("every replica ended its event stream", hint="retry with since=")
