from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import msgspec

from chaos.scenario.backend import ApiResponse, NotSent, NoResponse
from cluster.network import Client, DialFailed


class SimApi:
    """HTTP client for the simulated replicas. Implements the scenario runner's `Api` protocol.

    Args:
        client: The calling process's network client.
        addresses: ``host:port`` by replica id.
        token: The API bearer token.
    """

    def __init__(self, client: Client, addresses: Mapping[str, str], token: str) -> None:
        self._client = client
        self._addresses = addresses
        self._headers = {"Authorization": f"Bearer {token}"}
        self._json_headers = {**self._headers, "Content-Type": "application/json"}
        self.replicas = tuple(sorted(addresses))

    async def request(self, replica: str, path: str, *, body: Any = None, timeout_s: float) -> ApiResponse:
        """Send a GET request, or a POST if there is a body."""
        method = "GET" if body is None else "POST"
        data = None if body is None else msgspec.json.encode(body)
        headers = self._headers if data is None else self._json_headers
        try:
            async with asyncio.timeout(timeout_s):
                answer = await self._client.call(self._addresses[replica], method, path, headers=headers, body=data)
            return ApiResponse(answer.status, msgspec.json.decode(answer.body) if answer.body else None)
        except DialFailed:
            raise NotSent("unreachable") from None
        except TimeoutError:
            raise NoResponse("timeout") from None
        except (ConnectionError, msgspec.DecodeError) as error:
            raise NoResponse(type(error).__name__) from None
