"""The chaos proxy process and its HTTP API.

The API is compatible with Toxiproxy 2.x clients: updates by POST (before 2.6) or PATCH, ``/version`` as JSON (since
2.7), and bearer tokens (2.13). ``/counters``, ``/proxies/{proxy}/counters``, ``/faults`` and ``/leases`` are Skerry
extensions. So is the token as the password of HTTP Basic authentication, for clients that can only be given a URL.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hmac
import json
import re
import signal
import tomllib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import structlog
import uvloop
from aiohttp import web
from msgspec import Struct
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, Metric

from chaos.backends.proxy.proxies import AlreadyExists, NotFound, Proxy, Registry
from chaos.backends.proxy.toxics import STREAMS, BadRequest, parse_address
from chaos.errors import ProxyConfigInvalid
from cluster.identity.tls import is_loopback
from cluster.net.aiohttp_internals import AppRunner
from cluster.runtime.clock import SystemClock
from cluster.runtime.rng import SystemRng
from cluster.telemetry.trace import ROLL_BYTES_DEFAULT, file_tracer, new_incarnation
from cluster.telemetry.watchdog import Watchdog

VERSION = "2.12.0+skerry"
BODY_BYTES_MAX = 1 << 20

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

PROXIES_FILE_BYTES_MAX = 4 << 20
SHUTDOWN_S = 2.0


def _error(status: int, text: str) -> web.Response:
    return web.json_response({"error": text, "status": status}, status=status)


def _presented_token(request: web.Request) -> bytes:
    """Return the bearer token, or the password of Basic credentials (RFC 7617) with any user name, or b""."""
    scheme, _, value = request.headers.get("Authorization", "").partition(" ")
    if scheme == "Bearer":
        return value.encode("utf-8", "surrogateescape")
    if scheme == "Basic":
        with contextlib.suppress(ValueError):
            return base64.b64decode(value, validate=True).partition(b":")[2]
    return b""


def _guard(token: str | None) -> Any:
    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        """Reject browsers and requests without the token, and convert exceptions to Toxiproxy's error format."""
        if request.headers.get("User-Agent", "").startswith("Mozilla/"):
            return _error(403, "User agent not allowed")
        # A page can choose its User-Agent in some browsers, but not these headers.
        if "Origin" in request.headers or "Sec-Fetch-Site" in request.headers:
            return _error(403, "requests from web pages are not allowed")
        if token is None:
            # Any site can point its own name at loopback (DNS rebinding). That gains nothing against a token.
            if not is_loopback(re.sub(r":[0-9]+$", "", request.headers.get("Host", "")).lower()):
                return _error(403, "without a token, the host must be localhost or a loopback address")
        elif not hmac.compare_digest(_presented_token(request), token.encode()):
            # There is no Basic challenge: a browser would ask for the token, and then add it to any page's requests.
            return _error(401, "the chaos token is needed, as a bearer token or as the password in the URL")
        try:
            return await handler(request)
        except BadRequest as error:
            return _error(400, str(error))
        except NotFound as error:
            return _error(404, str(error))
        except AlreadyExists as error:
            return _error(409, str(error))
        except OSError as error:
            return _error(500, str(error))
        except web.HTTPException as error:
            if error.status >= 400:
                return _error(error.status, error.reason)
            raise

    return guard


async def _body(request: web.Request) -> Any:
    raw = await request.read()  # raises HTTPRequestEntityTooLarge past BODY_BYTES_MAX
    try:
        return json.loads(raw)
    except (ValueError, RecursionError):
        raise BadRequest("bad request body: not JSON") from None


def _proxy_response(proxy: Proxy, status: int = 200) -> web.Response:
    return web.json_response(proxy.to_json(), status=status)


class Api:
    """HTTP handlers for the Toxiproxy API."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def list_proxies(self, request: web.Request) -> web.Response:
        """GET /proxies."""
        return web.json_response({name: proxy.to_json() for name, proxy in self._registry.proxies().items()})

    async def create_proxy(self, request: web.Request) -> web.Response:
        """POST /proxies."""
        return _proxy_response(await self._registry.create(await _body(request)), 201)

    async def populate(self, request: web.Request) -> web.Response:
        """POST /populate."""
        proxies = await self._registry.populate(await _body(request))
        return web.json_response({"proxies": [proxy.to_json() for proxy in proxies]}, status=201)

    async def get_proxy(self, request: web.Request) -> web.Response:
        """GET /proxies/{proxy}."""
        return _proxy_response(self._registry.get(request.match_info["proxy"]))

    async def update_proxy(self, request: web.Request) -> web.Response:
        """POST or PATCH /proxies/{proxy}."""
        name = request.match_info["proxy"]
        self._registry.get(name)
        return _proxy_response(await self._registry.update(name, await _body(request)))

    async def delete_proxy(self, request: web.Request) -> web.Response:
        """DELETE /proxies/{proxy}."""
        await self._registry.delete(request.match_info["proxy"])
        return web.Response(status=204)

    async def list_toxics(self, request: web.Request) -> web.Response:
        """GET /proxies/{proxy}/toxics."""
        proxy = self._registry.get(request.match_info["proxy"])
        return web.json_response([toxic.to_json() for toxic in proxy.toxics.values()])

    async def create_toxic(self, request: web.Request) -> web.Response:
        """POST /proxies/{proxy}/toxics."""
        name = request.match_info["proxy"]
        self._registry.get(name)
        return web.json_response(self._registry.add_toxic(name, await _body(request)).to_json())

    async def get_toxic(self, request: web.Request) -> web.Response:
        """GET /proxies/{proxy}/toxics/{toxic}."""
        found = self._registry.get_toxic(request.match_info["proxy"], request.match_info["toxic"])
        return web.json_response(found.to_json())

    async def update_toxic(self, request: web.Request) -> web.Response:
        """POST or PATCH /proxies/{proxy}/toxics/{toxic}."""
        body = await _body(request)
        names = request.match_info
        return web.json_response(self._registry.update_toxic(names["proxy"], names["toxic"], body).to_json())

    async def delete_toxic(self, request: web.Request) -> web.Response:
        """DELETE /proxies/{proxy}/toxics/{toxic}."""
        self._registry.remove_toxic(request.match_info["proxy"], request.match_info["toxic"])
        return web.Response(status=204)

    async def create_fault(self, request: web.Request) -> web.Response:
        """POST /faults."""
        self._registry.add_fault(await _body(request))
        return web.Response(status=204)

    async def delete_fault(self, request: web.Request) -> web.Response:
        """DELETE /faults/{fault}?holder=ID."""
        traffic = self._registry.remove_fault(request.match_info["fault"], request.query.get("holder"))
        return web.json_response(msgspec.to_builtins(traffic))

    async def renew(self, request: web.Request) -> web.Response:
        """POST /leases/{holder}."""
        self._registry.leases.renew(request.match_info["holder"])
        return web.Response(status=204)

    async def reset(self, request: web.Request) -> web.Response:
        """POST /reset."""
        await self._registry.reset()
        return web.Response(status=204)

    async def version(self, request: web.Request) -> web.Response:
        """GET /version."""
        return web.json_response({"version": VERSION})

    async def counters(self, request: web.Request) -> web.Response:
        """GET /counters."""
        return web.json_response({name: proxy.counters_json() for name, proxy in self._registry.proxies().items()})

    async def proxy_counters(self, request: web.Request) -> web.Response:
        """GET /proxies/{proxy}/counters."""
        return web.json_response(self._registry.get(request.match_info["proxy"]).counters_json())

    async def metrics(self, request: web.Request) -> web.Response:
        """GET /metrics."""
        collected = CollectorRegistry(auto_describe=False)
        collected.register(_Metrics(self._registry))
        return web.Response(body=generate_latest(collected), content_type="text/plain", charset="utf-8")


class _Metrics:
    """Prometheus collector for Toxiproxy's byte counters, plus discarded bytes."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    def collect(self) -> list[Metric]:
        """Return one sample per proxy and stream."""
        labels = ["direction", "listener", "proxy", "upstream"]
        families = {
            "received": CounterMetricFamily("toxiproxy_proxy_received_bytes", "Bytes read.", labels=labels),
            "forwarded": CounterMetricFamily("toxiproxy_proxy_sent_bytes", "Bytes forwarded.", labels=labels),
            "discarded": CounterMetricFamily("skerry_proxy_discarded_bytes", "Bytes discarded.", labels=labels),
        }
        for name, proxy in self._registry.proxies().items():
            for stream in STREAMS:
                for key, value in proxy.counters[stream].to_json().items():
                    families[key].add_metric([stream, proxy.spec.listen, name, proxy.spec.upstream], value)
        return list(families.values())


def application(registry: Registry, *, token: str | None = None) -> web.Application:
    """Build the aiohttp application that serves the API."""
    app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=[_guard(token)])
    api, proxy, toxic = Api(registry), "/proxies/{proxy}", "/proxies/{proxy}/toxics/{toxic}"
    app.add_routes(
        [
            web.get("/proxies", api.list_proxies),
            web.post("/proxies", api.create_proxy),
            web.post("/populate", api.populate),
            web.get(proxy, api.get_proxy),
            web.post(proxy, api.update_proxy),
            web.patch(proxy, api.update_proxy),
            web.delete(proxy, api.delete_proxy),
            web.get(proxy + "/counters", api.proxy_counters),
            web.get(proxy + "/toxics", api.list_toxics),
            web.post(proxy + "/toxics", api.create_toxic),
            web.get(toxic, api.get_toxic),
            web.post(toxic, api.update_toxic),
            web.patch(toxic, api.update_toxic),
            web.delete(toxic, api.delete_toxic),
            web.post("/faults", api.create_fault),
            web.delete("/faults/{fault}", api.delete_fault),
            web.post("/leases/{holder}", api.renew),
            web.post("/reset", api.reset),
            web.get("/version", api.version),
            web.get("/counters", api.counters),
            web.get("/metrics", api.metrics),
        ]
    )
    return app


class ProxyConfig(Struct, frozen=True, kw_only=True):
    """Settings of the proxy process.

    Attributes:
        listen: ``host:port`` of the API.
        proxies: JSON or TOML file with a list of ``{name, listen, upstream}`` (in TOML, ``[[proxies]]``).
        trace: Directory for the trace.
        trace_roll_bytes: Size at which trace files rotate.
        token: The token required from API clients. May be None only on a loopback address.
    """

    listen: str = "127.0.0.1:8474"
    proxies: Path | None = None
    trace: Path | None = None
    trace_roll_bytes: int = ROLL_BYTES_DEFAULT
    seed: int = 0
    token: str | None = None


def load_proxies(path: Path) -> list[dict[str, Any]]:
    """Load proxy definitions from a JSON or TOML file. Raises ProxyConfigInvalid."""
    try:
        if path.stat().st_size > PROXIES_FILE_BYTES_MAX:
            raise ProxyConfigInvalid(f"{path} is larger than {PROXIES_FILE_BYTES_MAX} bytes")
        text = path.read_text(encoding="utf-8")
        found = tomllib.loads(text) if path.suffix == ".toml" else json.loads(text)
    except (OSError, ValueError) as error:
        raise ProxyConfigInvalid(
            f"cannot read the proxies of {path}: {error}", hint="give a JSON or TOML file of proxies"
        ) from None
    if isinstance(found, dict):
        found = found.get("proxies")
    if not isinstance(found, list):
        raise ProxyConfigInvalid(
            f"{path} holds no list of proxies", hint='write [{"name": "n1~n2", "listen": "…", "upstream": "…"}]'
        )
    return found


async def run_proxy(config: ProxyConfig, *, stop: asyncio.Event | None = None) -> int:
    """Serve until `stop` is set, or by default until SIGINT or SIGTERM. Return the exit code.

    Raises:
        ProxyConfigInvalid: An address is malformed or in use, or the proxies file is invalid.
    """
    log = structlog.get_logger("chaos.backends.proxy")
    stop = stop or _stop_on_signals()
    incarnation = new_incarnation(SystemRng())
    tracer = file_tracer(
        "proxy",
        config.trace,
        SystemClock(),
        incarnation=incarnation,
        roll_bytes=config.trace_roll_bytes,
        meta={"backend": "proxy", "seed": config.seed},
    )
    registry = Registry(tracer, seed=config.seed, run_id=incarnation)
    runner = AppRunner(
        application(registry, token=config.token),
        access_log=None,
        shutdown_timeout=SHUTDOWN_S,
        lingering_time=SHUTDOWN_S,
        auto_decompress=False,  # it would run before authentication, and stall proxied traffic
    )
    try:
        host, port = _address(config.listen)
        _check_token(config.token, host)
        tracer.emit("faults-reset")
        await _populate(registry, config.proxies)
        await runner.setup()
        try:
            await web.TCPSite(runner, host, port).start()
        except OSError as error:
            raise ProxyConfigInvalid(f"cannot listen on {config.listen}: {error}", hint="choose another port") from None
        log.info("chaos proxy listening", listen=config.listen, proxies=len(registry.proxies()))
        with Watchdog("proxy", tracer.emit, call_later=asyncio.get_running_loop().call_later):
            await stop.wait()
    finally:
        await runner.cleanup()
        await registry.close()
        tracer.close()
    return 0


async def _populate(registry: Registry, path: Path | None) -> None:
    if path is None:
        return
    try:
        await registry.populate(load_proxies(path))
    except (BadRequest, OSError) as error:
        raise ProxyConfigInvalid(f"{path}: {error}", hint="correct the file or free the port") from None


def _check_token(token: str | None, host: str) -> None:
    hint = "pass --token-file, or set TOXIPROXY_AUTH_TOKEN"
    if token is not None and not token.strip():
        raise ProxyConfigInvalid("the chaos proxy's token is empty", hint=hint)
    if token is None and not is_loopback(host):
        raise ProxyConfigInvalid(f"the chaos proxy needs a token to listen on {host}", hint=hint)


def _address(text: str) -> tuple[str, int]:
    try:
        return parse_address(text, "listen")
    except BadRequest as error:
        raise ProxyConfigInvalid(str(error), hint="give host:port") from None


def _stop_on_signals() -> asyncio.Event:
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop.set)
    return stop


def main_proxy(config: ProxyConfig) -> int:
    """Run the proxy on uvloop until a signal; returns the exit code."""
    code: int = uvloop.run(run_proxy(config))
    return code
