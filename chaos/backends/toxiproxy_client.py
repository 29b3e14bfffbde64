"""An asyncio wrapper around toxiproxy-python that adds timeouts, bearer tokens and proper errors.

The library blocks without a timeout, keeps the host and port in class attributes, and parses 401 and 500 responses as
if they were proxies. All calls therefore run on one thread, each sets the host and port first, and the library's
``requests`` module is replaced with `_Requests`.
"""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar
from urllib.parse import quote, urlsplit

import msgspec
from msgspec import Struct

from chaos.backends.leases import Lease
from chaos.errors import ProxyRefused, ProxyUnreachable
from cluster.faults.effects import LinkEffect, LinkTraffic, Pair

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # written for Python 2 and 3 at once
    import requests
    import toxiproxy
    from toxiproxy import api as _api
    from toxiproxy.exceptions import InvalidToxic, NotFound, ProxyExists

Result = TypeVar("Result")

CALL_TIMEOUT_S = 5.0

_thread = ThreadPoolExecutor(1, "toxiproxy")


class ToxicCall(Struct, frozen=True):
    """One toxic to create."""

    proxy: str
    name: str
    type: str
    stream: str
    attributes: dict[str, int]
    toxicity: float = 1.0


class _Requests:
    """Stand-in for the ``requests`` module inside the library. Use it only on the worker thread."""

    def __init__(self) -> None:
        self._session = requests.Session()
        self._session.trust_env = False  # ignore HTTP_PROXY and similar variables
        self._token: str | None = None
        self._timeout_s = CALL_TIMEOUT_S

    def prepare(self, token: str | None, timeout_s: float) -> None:
        """Set the token and timeout for subsequent calls."""
        self._token, self._timeout_s = token, timeout_s

    def get(self, **call: Any) -> Any:
        """Like `requests.get`."""
        return self._call("GET", call)

    def post(self, **call: Any) -> Any:
        """Like `requests.post`."""
        return self._call("POST", call)

    def delete(self, **call: Any) -> Any:
        """Like `requests.delete`."""
        return self._call("DELETE", call)

    def _call(self, method: str, call: dict[str, Any]) -> Any:
        call.setdefault("timeout", self._timeout_s)
        headers = {"User-Agent": "skerry-chaos", **(call.pop("headers", None) or {})}
        if self._token is not None:
            headers["Authorization"] = f"Bearer {self._token}"
        response = self._session.request(method, headers=headers, **call)
        if response.status_code == 401:
            raise ProxyRefused(
                f"the proxy answered 401: {_reason(response)}",
                hint="pass the cluster's API token with --token, or set TOXIPROXY_AUTH_TOKEN",
            )
        if response.status_code >= 500 or response.status_code in (403, 413):
            raise ProxyRefused(f"the proxy answered {response.status_code}: {_reason(response)}")
        return response


def _reason(response: Any) -> str:
    try:
        return str(response.json()["error"])
    except (ValueError, KeyError, TypeError):
        return str(response.text)[:200]


_requests = _Requests()


def _error_text(error: Exception) -> str:
    text = error.args[0] if error.args else ""
    return text.decode("utf-8", "replace") if isinstance(text, bytes) else str(text)


class ToxiproxyClient:
    """Async client for a Toxiproxy server, either Skerry's or Shopify's.

    Args:
        api: Base URL, such as ``http://127.0.0.1:8474``.
        token: Bearer token, if the server requires one (Toxiproxy 2.13).
        timeout_s: Timeout of each HTTP request.
    """

    def __init__(self, api: str, *, token: str | None = None, timeout_s: float = CALL_TIMEOUT_S) -> None:
        found = urlsplit(api if "//" in api else f"//{api}")
        self.api = api
        self._host, self._port = found.hostname or "127.0.0.1", found.port or 8474
        self._token = token
        self._timeout_s = timeout_s
        self._server = toxiproxy.Toxiproxy()

    async def proxies(self) -> dict[str, bool]:
        """Return {proxy name: enabled}."""
        found = await self._call(self._server.proxies)
        return {name: bool(proxy.enabled) for name, proxy in found.items()}

    async def describe(self) -> dict[str, dict[str, Any]]:
        """Return the JSON object of each proxy, including its toxics, by name."""
        found: dict[str, dict[str, Any]] = await self._call(lambda: _api.APIConsumer.get("/proxies").json())
        return found

    async def toxics(self) -> list[tuple[str, str]]:
        """Return (proxy, toxic) names for all active toxics."""
        listed = await self.describe()
        return [(name, toxic["name"]) for name, proxy in listed.items() for toxic in proxy.get("toxics") or []]

    async def add_toxics(self, calls: Iterable[ToxicCall]) -> None:
        """Create toxics in order, stopping at the first failure."""
        wanted = list(calls)

        def create() -> None:
            for call in wanted:
                self._proxy(call.proxy).add_toxic(
                    name=call.name,
                    type=call.type,
                    stream=call.stream,
                    toxicity=call.toxicity,
                    attributes=call.attributes,
                )

        await self._call(create, requests_made=len(wanted))

    async def remove_toxics(self, names: Iterable[tuple[str, str]]) -> None:
        """Remove the given (proxy, toxic) pairs, ignoring any that do not exist."""
        wanted = list(names)

        def remove() -> None:
            for proxy, toxic in wanted:
                try:
                    self._proxy(proxy).destroy_toxic(quote(toxic, safe=""))
                except NotFound:
                    continue

        await self._call(remove, requests_made=len(wanted))

    async def set_enabled(self, proxy: str, enabled: bool) -> None:
        """Enable or disable a proxy. A disabled proxy refuses connections."""
        handle = self._proxy(proxy)
        await self._call(handle.enable if enabled else handle.disable)

    async def reset(self) -> None:
        """Remove every toxic and enable every proxy."""
        await self._call(self._server.reset)

    async def counters(self) -> dict[str, Any]:
        """Return byte counters per proxy and stream. Only Skerry's server supports this."""
        found: dict[str, Any] = await self._call(lambda: _api.APIConsumer.get("/counters").json())
        return found

    async def has_extensions(self) -> bool:
        """Return whether this is Skerry's server, which has leased faults, byte counters and a trace."""
        version: str = await self._call(lambda: _api.APIConsumer.get("/version").text)
        return "+skerry" in version

    async def add_fault(
        self, id: str, calls: Iterable[ToxicCall], lease: Lease, links: Iterable[Pair], effect: LinkEffect
    ) -> None:
        """Create toxics atomically and under a lease. Only Skerry's server can, and it traces `links` and `effect`."""
        fault = {"id": id, "lease": lease, "toxics": list(calls), "links": list(links), "link_effect": effect}
        body = msgspec.to_builtins(fault)
        await self._call(lambda: _api.APIConsumer.post("/faults", json=body))

    async def remove_fault(self, id: str, holder: str) -> list[LinkTraffic]:
        """Remove the toxics of `add_fault` atomically, and return the traffic on the links that they cut."""

        def remove() -> list[LinkTraffic]:
            response = _api.APIConsumer.delete(f"/faults/{quote(id, safe='')}?holder={holder}")
            return msgspec.json.decode(response.content, type=list[LinkTraffic])

        return await self._call(remove)

    async def renew(self, holder: str) -> None:
        """Extend the leases of `holder`."""
        await self._call(lambda: _api.APIConsumer.post(f"/leases/{holder}"))

    def _proxy(self, name: str) -> Any:
        """Return a proxy handle without fetching the proxy list."""
        return toxiproxy.Proxy(name=quote(name, safe="~"), upstream="", enabled=True, listen="")

    async def _call(self, function: Callable[[], Result], *, requests_made: int = 1) -> Result:
        """Run `function` on the worker thread.

        Raises:
            ProxyUnreachable: The server is unreachable or timed out.
            ProxyRefused: The server returned an error or a malformed response.
        """

        def in_thread() -> Result:
            self._server.update_api_consumer(self._host, self._port)
            _api.requests = _requests
            _requests.prepare(self._token, self._timeout_s)
            return function()

        try:
            async with asyncio.timeout(self._timeout_s * (requests_made + 1)):
                return await asyncio.get_running_loop().run_in_executor(_thread, in_thread)
        except (requests.RequestException, OSError, TimeoutError) as error:
            raise ProxyUnreachable(
                f"the proxy at {self.api} does not answer: {error}", hint="is the chaos proxy running?"
            ) from None
        except (NotFound, InvalidToxic, ProxyExists) as error:
            raise ProxyRefused(f"the proxy refused: {_error_text(error)}") from None
        except (KeyError, ValueError, TypeError, msgspec.DecodeError) as error:
            raise ProxyRefused(f"malformed response from the proxy: {error!r}") from None
