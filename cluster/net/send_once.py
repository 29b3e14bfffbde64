"""Keep aiohttp from repeating a request whose connection broke. No public setting does that.

aiohttp repeats idempotent methods such as PUT. If the server has died meanwhile, the caller sees only the refused
second connection, and takes a write that was applied for one that was never sent.
"""

from __future__ import annotations

from collections.abc import Callable

import aiohttp


def send_once(describe: Callable[[Exception], str]) -> aiohttp.ClientMiddlewareType:
    """Return a middleware that raises ClientConnectionError in place of the two errors after which aiohttp retries."""

    async def middleware(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        try:
            return await send(request)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError):
            raise  # the request was not sent
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            raise aiohttp.ClientConnectionError(describe(error)) from None

    return middleware
