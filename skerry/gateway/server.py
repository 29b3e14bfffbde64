"""The gateway process: its listeners, the catalog watch, traffic reports and graceful shutdown."""

from __future__ import annotations

import asyncio
import signal
import socket
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from time import monotonic
from typing import Final

import structlog
from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import FormatTooNew, SkerryError
from cluster.net.interfaces import ListenLimits
from cluster.net.reachability import TARGETS_MAX, ProbeTarget, find_unreachable
from cluster.net.tcp import Listener, listen
from cluster.runtime.clock import SystemClock
from cluster.runtime.collector import tune_gc
from cluster.runtime.files import write_private
from cluster.runtime.rng import SystemRng
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.serialization.stored import StoredFormat
from cluster.telemetry.metrics import CONTENT_TYPE, Metrics
from cluster.telemetry.trace import Tracer, file_tracer, new_incarnation
from scheduler.model.features.traffic import REPORT_INTERVAL_S
from scheduler.model.networking.catalog import Catalog, CatalogUpdate
from scheduler.model.provisional import is_provisional
from scheduler.model.responses.catalog import CatalogResponse
from skerry.client.client import Client
from skerry.errors import UsageError
from skerry.gateway.filters import Filters
from skerry.gateway.messages import FORWARDED_BYTES_MAX, HEAD_BYTES_MAX, HEADERS_MAX, URL_BYTES_MAX, Networks
from skerry.gateway.metrics import gateway_metrics
from skerry.gateway.proxy import Proxy

WATCH_S: Final = 5.0
ENDPOINTS_PER_S = 20_000
"""Each catalog response has all routed endpoints, so a large catalog is read less often."""
RETRY_S: Final = 0.5
PROBE_INTERVAL_S: Final = 1.0
SAVED_CATALOG_WAIT_S: Final = 1.0
"""How long a gateway that is started on demand waits for a newer catalog than its saved one."""
REPORT_TIMEOUT_S: Final = 3.0
REPORT_GAP_S: Final = 0.05
"""The least time between two traffic reports."""
LINGER_S: Final = 1.0
"""At shutdown, an idle client connection may bring one more request for this long. It may be on its way already."""
HEADER_TIMEOUT_S: Final = 30.0
"""For the TLS handshake, and again for the first request's headers. Clients may be on slow mobile links."""
IDLE_TIMEOUT_S: Final = 620.0
"""A load balancer in front must close an idle connection first, or it may send a request on one that is closing.
Common ones wait for up to 600 s. Idle connections are evicted when their slots are needed."""
_CATALOG_FORMAT: Final = StoredFormat(CatalogResponse, 1)


class Options(Struct, frozen=True, kw_only=True):
    """The settings of a gateway; see ``skerry gateway --help``."""

    name: str
    listen: str | None = None
    listen_fd: int | None = None
    listen_tls: str | None = None
    listen_admin: str | None = None
    listen_admin_fd: int | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    trusted: Networks = ()
    requests_max: int = 1024
    connections_max: int = 4096
    drain_s: float = 30.0
    catalog_file: Path | None = None
    trace_dir: Path | None = None


def read_catalog(response: CatalogResponse) -> Catalog:
    """Build a catalog from the response of `client.services.catalog`."""
    catalog = Catalog(routes=response.routes)
    catalog.merge(
        CatalogUpdate(response.generation, response.index, services=response.services, endpoints=response.endpoints)
    )
    return catalog


def newest_catalog(known: CatalogResponse | None, response: CatalogResponse) -> CatalogResponse:
    """Return `response`, unless it is from a replica without a quorum that knows less than the response `known`.

    Only its provisional changes are used then.
    """
    if known is None or response.overlay is None or _position(response) >= _position(known):
        return response
    combined = read_catalog(known).combined(response.overlay).full()
    return replace(known, services=combined.services, endpoints=combined.endpoints)


def _position(response: CatalogResponse) -> tuple[int, int]:
    return response.generation, response.index if response.committed_index is None else response.committed_index


def load_certificate(certificate: Path, key: Path | None) -> ssl.SSLContext:
    """Create a context for TLS 1.2 and 1.3. Raises UsageError."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.set_alpn_protocols(["http/1.1"])
    try:
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise UsageError(
            f"cannot load the certificate {certificate}: {error.strerror}",
            hint="pass a PEM certificate chain as --tls-cert, and its unencrypted key as --tls-key",
        ) from None
    return context


class Gateway:
    """Serves the routes of the cluster that `client` reaches. `listeners` holds the open ports by option name."""

    def __init__(self, options: Options, client: Client, tracer: Tracer) -> None:
        self._filters = Filters(client)
        self.proxy = Proxy(
            tracer,
            self._filters,
            requests_max=options.requests_max,
            websockets_max=options.connections_max,
            trusted=options.trusted,
        )
        self.listeners: dict[str, Listener] = {}
        self._options = options
        self._client = client
        self._tracer = tracer
        self._log = structlog.get_logger("gateway")
        self._tls = load_certificate(options.tls_cert, options.tls_key) if options.tls_cert else None
        self._confirmed_s = monotonic()
        self._known: CatalogResponse | None = None
        """The catalog response with the newest committed state."""
        self._catalog: Catalog | None = None
        """The proxy's catalog, before it avoids the `_unreachable` endpoints."""
        self._unreachable: tuple[tuple[str, int], ...] = ()
        self._has_quorum = True
        self._routing = asyncio.Lock()
        self._failing: dict[str, str] = {}
        self._reporting = asyncio.Lock()
        self._metrics = Metrics()
        self._metrics.read_many(
            lambda: gateway_metrics(
                self.proxy,
                connections=self._connections(),
                refused=sum(listener.refused for listener in self._public()),
                catalog_age_s=monotonic() - self._confirmed_s,
            )
        )

    async def run(self, stop: asyncio.Event) -> None:
        """Serve until `stop` is set and the requests in progress have ended. Raises PortInUse or ListenFailed."""
        await self._load_catalog()
        if self._options.listen_fd is not None:  # the request that caused this start is waiting; do not reject it
            with suppress(SkerryError, TimeoutError):
                async with asyncio.timeout(SAVED_CATALOG_WAIT_S if self._known else None):
                    response = await self._client.services.catalog(routed=True)
                await self._route_by(read_catalog(newest_catalog(self._known, response)))
        async with AsyncExitStack() as stack:
            stack.callback(self.proxy.pool.prune, 0)
            stack.push_async_callback(self._filters.close)
            await self._listen(stack)
            async with asyncio.TaskGroup() as group:
                loops = self._watch_catalog, self._probe_while_cut_off, self._report, self._tidy, self._filters.refresh
                tasks = [group.create_task(loop()) for loop in loops]
                await stop.wait()
                await self._drain()
                async with self._reporting:  # a report that arrived after the final one would register the name again
                    for task in tasks:
                        task.cancel()
        self.proxy.trace_decisions()
        await self._send_report(final=True)

    def reload_certificate(self) -> None:
        """Use the certificate files' current content for new connections, unless it is invalid."""
        if self._options.tls_cert is not None:
            try:
                self._tls = load_certificate(self._options.tls_cert, self._options.tls_key)
            except UsageError as error:
                self._log.error("the old certificate stays in use", why=error.message)
            else:
                self._log.info("reloaded the certificate")

    async def _listen(self, stack: AsyncExitStack) -> None:
        options = self._options
        public = ListenLimits(
            connections_max=options.connections_max,
            backlog=options.connections_max,
            header_timeout_s=HEADER_TIMEOUT_S,
            idle_timeout_s=IDLE_TIMEOUT_S,
            line_bytes_max=URL_BYTES_MAX,
            header_bytes_max=HEAD_BYTES_MAX,
            headers_max=HEADERS_MAX,
            head_bytes_max=FORWARDED_BYTES_MAX,
            cancel_on_disconnect=True,
        )
        if self._tls is not None:  # OpenSSL calls this in every handshake, also without a server name
            self._tls.sni_callback = lambda connection, name, context: setattr(connection, "context", self._tls)
        plain = options.listen if options.listen_fd is None else socket.socket(fileno=options.listen_fd)
        admin = (
            options.listen_admin if options.listen_admin_fd is None else socket.socket(fileno=options.listen_admin_fd)
        )
        for key, address, handler, limits, tls in (
            ("--listen-admin", admin, self._admin, ListenLimits(64), None),
            ("--listen", plain, self.proxy.handle, public, None),
            ("--listen-tls", options.listen_tls, self.proxy.handle, public, self._tls),
        ):
            if address:
                on_unparsed = self.proxy.reject_unparsed if limits is public else None
                listener = await listen(handler, address, key=key, limits=limits, tls=tls, on_unparsed=on_unparsed)
                self.listeners[key] = listener
                stack.push_async_callback(listener.close)
                self._log.info("listening", option=key, address=listener.address)

    def _public(self) -> list[Listener]:
        return [listener for key, listener in self.listeners.items() if key != "--listen-admin"]

    def _connections(self) -> int:
        return sum(listener.connections for listener in self._public())

    async def _drain(self) -> None:
        self._log.info("draining", requests=self.proxy.active)
        self.proxy.draining, started_s = True, monotonic()
        for listener in self._public():
            listener.stop_accepting()
        while self._connections() and (waited_s := monotonic() - started_s) < self._options.drain_s:
            if (
                waited_s >= LINGER_S
                and not self.proxy.active
                and not any(listener.unsent for listener in self._public())
            ):
                return
            await asyncio.sleep(0.05)

    async def _admin(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/metrics":
            return web.Response(body=self._metrics.render(), content_type=CONTENT_TYPE)
        if request.path != "/ready":
            return web.Response(status=404, text="this port serves /metrics and /ready\n")
        state = "draining" if self.proxy.draining else "no catalog" if self.proxy.catalog is None else "ready"
        return web.Response(status=200 if state == "ready" else 503, text=f"{state}\n")

    async def _load_catalog(self) -> None:
        if (file := self._options.catalog_file) is not None and file.exists():
            try:
                saved = _CATALOG_FORMAT.decode(file.read_bytes(), file)
                await self._route_by(read_catalog(saved))
                self._known = saved
            except (OSError, FormatTooNew, *DECODE_ERRORS) as error:
                self._log.warning("ignored the saved catalog", file=str(file), why=str(error))

    async def _watch_catalog(self) -> None:
        """Follow the catalog. While that fails, the last one stays in use."""
        index, content = 0, None
        while True:
            try:
                response = await self._client.services.catalog(index, WATCH_S if index else 0, routed=True)
                newest = newest_catalog(self._known, response)
                received = (newest.services, newest.endpoints, newest.routes)
                changed = read_catalog(newest) if received != content else None
            except SkerryError as error:
                self._note("reading the catalog", error)
                self._has_quorum = False
                index = 0  # a restored cluster may be at a lower index
                if self.proxy.catalog is None:
                    await self._use_stale_catalog()
                if await self._use_restarting_endpoints():
                    content = None  # the next response undoes that, even if it is unchanged
                await asyncio.sleep(RETRY_S)
                continue
            self._note("reading the catalog", None)
            index, content, self._confirmed_s = max(1, response.index), received, monotonic()
            self._has_quorum = not is_provisional(response.index)
            if newest is response:
                self._known = response
            if changed is not None:
                await self._route_by(changed)
                await self._save_catalog(newest)
            if is_provisional(response.index) and await self._use_restarting_endpoints():
                content = None  # a replica without a quorum follows only the available jobs
            await asyncio.sleep(len(newest.endpoints) / ENDPOINTS_PER_S)

    async def _route_by(self, catalog: Catalog) -> None:
        self._catalog = catalog
        async with self._routing:
            await self.proxy.update(self._catalog.avoiding(self._unreachable))

    async def _probe_while_cut_off(self) -> None:
        """While the catalog is frozen, avoid the endpoints that do not answer.

        Circuit breakers are not enough. They learn from failed requests, and keep trying with further ones.
        """
        while True:
            await asyncio.sleep(PROBE_INTERVAL_S)
            if self._catalog is None:
                continue
            # A partition that drops packets shows as an overdue response long before the request fails.
            is_overdue = monotonic() - self._confirmed_s > WATCH_S + PROBE_INTERVAL_S
            is_cut_off = is_overdue or not self._has_quorum
            targets = await asyncio.to_thread(_probe_targets, self._catalog) if is_cut_off else {}
            unreachable = await find_unreachable(targets)
            if unreachable != self._unreachable:
                self._unreachable = unreachable
                await self._route_by(self._catalog)

    async def _use_restarting_endpoints(self) -> bool:
        """Make the restarting endpoints of the frozen catalog last known, and return whether there were any."""
        if self._catalog is None:
            return False
        delta = self._catalog.restarting_delta(is_cut_off=True)
        if delta.endpoints:
            catalog = self._catalog.copy()
            catalog.merge(delta)
            await self._route_by(catalog)
        return bool(delta.endpoints)

    async def _use_stale_catalog(self) -> None:
        """Start with what a replica without a quorum knows, which is better than rejecting every request."""
        with suppress(SkerryError):
            response = await self._client.services.catalog(routed=True, stale=True)
            if response.routes:  # a replica that has just restarted may not have applied its log
                await self._route_by(read_catalog(response))

    async def _save_catalog(self, response: CatalogResponse) -> None:
        if (file := self._options.catalog_file) is not None:
            try:
                await asyncio.to_thread(write_private, file, _CATALOG_FORMAT.encode(response).decode())
            except OSError as error:
                self._note("saving the catalog", error)
            else:
                self._note("saving the catalog", None)

    async def _report(self) -> None:
        while True:  # the first report goes out at once, because the nodes learn this gateway's address from it
            async with self._reporting:
                await self._send_report()
            await asyncio.sleep(REPORT_GAP_S)
            await self.proxy.report_now.wait(REPORT_INTERVAL_S - REPORT_GAP_S)

    async def _send_report(self, *, final: bool = False) -> None:
        report = self.proxy.traffic.report(self._options.name, monotonic(), final=final)
        try:
            await self._client.gateways.report_traffic(report, timeout_s=REPORT_TIMEOUT_S)
        except SkerryError as error:
            if final:
                hint = f"start it again with the same --id, or run `skerry service forget-gateway {report.gateway}`"
                self._log.warning("the autoscaler may keep waiting for this gateway", why=str(error), hint=hint)
            else:
                self._note("reporting traffic", error)
        else:
            self._note("reporting traffic", None)

    async def _tidy(self) -> None:
        while True:
            await asyncio.sleep(1)
            self.proxy.pool.prune()
            self.proxy.trace_decisions()

    def _note(self, activity: str, error: Exception | None) -> None:
        """Log and trace when an activity starts to fail, fails in another way, or works again."""
        code = "" if error is None else getattr(error, "code", type(error).__name__)
        if code == self._failing.get(activity, ""):
            return
        self._failing[activity] = code
        self._tracer.emit("gateway.control", activity=activity, error=code)
        if error is None:
            self._log.info(f"{activity} works again")
        else:
            self._log.warning(f"{activity} failed; requests are still served", why=str(error))


def _probe_targets(catalog: Catalog) -> dict[tuple[str, int], ProbeTarget]:
    """Return a routed port of each endpoint. A workload need not listen on its other ports."""
    targets: dict[tuple[str, int], ProbeTarget] = {}
    backends = dict.fromkeys(
        (route.namespace, backend) for route in catalog.routes.values() for backend in route.backends
    )
    for namespace, backend in backends:
        for endpoint, port in catalog.targets(namespace, backend, fallback=True):
            targets[endpoint.allocation, endpoint.epoch] = ProbeTarget(endpoint.node_address, port.host_port)
        if len(targets) >= TARGETS_MAX:
            break
    return targets


async def serve(options: Options, client: Client) -> None:
    """Run a gateway until SIGTERM or SIGINT. SIGHUP reloads the certificate."""
    tracer = file_tracer(options.name, options.trace_dir, SystemClock(), incarnation=new_incarnation(SystemRng()))
    try:
        async with client:
            gateway, stop, loop = Gateway(options, client, tracer), asyncio.Event(), asyncio.get_running_loop()
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, stop.set)
            loop.add_signal_handler(signal.SIGHUP, gateway.reload_certificate)
            tune_gc()
            await gateway.run(stop)
    finally:
        tracer.close()
