"""An API request that needs no connection."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from urllib.parse import parse_qsl


class BufferedRequest:
    """The connection-independent part of `Request`, for a request that is fully in memory.

    The keys of `headers` must be in lower case.
    """

    def __init__(self, method: str, target: str, headers: Mapping[str, str], body: bytes) -> None:
        self.method = method
        self.remote: str | None = None
        self.is_disconnected = False
        self.path, _, self._query = target.partition("?")
        self._headers = headers
        self._body = body

    @property
    def query(self) -> Sequence[tuple[str, str]]:
        """The decoded query parameters."""
        return parse_qsl(self._query, keep_blank_values=True) if self._query else ()

    @property
    def length(self) -> int | None:
        """The size of the body in bytes."""
        return len(self._body)

    def header(self, name: str) -> str:
        """Return a header, or "" if it is absent."""
        return self._headers.get(name.lower(), "")

    def mark_authenticated(self) -> None:
        """Do nothing: there is no socket to pace."""

    def buffered_body(self) -> bytes | None:
        """Return the body."""
        return self._body

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the body as one chunk."""
        yield self._body
