"""The chaos proxy process and its HTTP API.

The API is compatible with Toxiproxy 2.x clients: updates by POST (before 2.6) or PATCH, ``/version`` as JSON (since
2.7), and bearer tokens (2.13). ``GET /counters`` and ``GET /proxies/{proxy}/counters`` are Skerry extensions.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import signal
import tomllib
from pathlib import Path
from typing import Any

import structlog
from aiohttp import web
from msgspec import Struct

from chaos.errors import ProxyConfigInvalid
from chaos.proxy.api import application
from chaos.proxy.registry import Registry
from chaos.proxy.toxic import BadRequest, parse_address
from cluster.clock import SystemClock
from cluster.dice import SystemRng
from cluster.trace import new_incarnation
from cluster.trace_writer import file_tracer

PROXIES_FILE_BYTES_MAX = 4 << 20
SHUTDOWN_S = 2.0


class ProxyConfig(Struct, frozen=True, kw_only=True):
    """Settings of the proxy process.

    Attributes:
        listen: ``host:port`` of the API.
        proxies: JSON or TOML file with a list of ``{name, listen, upstream}`` (in TOML, ``[[proxies]]``).
        trace: Directory for the trace.
        token: Bearer token required from API clients. May be None only on a loopback address.
    """

    listen: str = "127.0.0.1:8474"
    proxies: Path | None = None
    trace: Path | None = None
    seed: int = 0
    token: str | None = None
    node: str = "proxy"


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
    log = structlog.get_logger("chaos.proxy")
    stop = stop or _stop_on_signals()
    incarnation = new_incarnation(SystemRng())
    tracer = file_tracer(
        config.node,
        config.trace,
        SystemClock(),
        incarnation=incarnation,
        meta={"backend": "proxy", "seed": config.seed},
    )
    registry = Registry(tracer, seed=config.seed, run_id=incarnation)
    runner = web.AppRunner(
        application(registry, token=config.token),
        access_log=None,
        shutdown_timeout=SHUTDOWN_S,
        lingering_time=SHUTDOWN_S,
        auto_decompress=False,  # it would run before authentication, and stall proxied traffic
    )
    try:
        host, port = _address(config.listen)
        _check_token(config.token, host)
        await _populate(registry, config.proxies)
        await runner.setup()
        try:
            await web.TCPSite(runner, host, port).start()
        except OSError as error:
            raise ProxyConfigInvalid(f"cannot listen on {config.listen}: {error}", hint="choose another port") from None
        log.info("chaos proxy listening", listen=config.listen, proxies=len(registry.proxies()))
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
    try:
        loopback = ipaddress.ip_address(host).is_loopback
    except ValueError:
        loopback = host == "localhost"
    if token is None and not loopback:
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
    import uvloop  # imported lazily: reading traces and scenarios needs no event loop

    code: int = uvloop.run(run_proxy(config))
    return code
