"""The path of a request through the gateway: route, limit, filter, shed, queue, forward and retry."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from http import HTTPStatus
from math import ceil
from time import monotonic
from typing import Final

import msgspec
import structlog
from aiohttp import web

from agents.wasm import cgi
from cluster.http.problems import PROBLEM_TYPE
from cluster.runtime.clock import Wakeup
from cluster.telemetry.trace import Tracer
from scheduler.model.networking.catalog import Catalog
from skerry.gateway.breaker import Outcome, State, outcome_of
from skerry.gateway.exchange import Body, Exchange
from skerry.gateway.filters import Filters
from skerry.gateway.limits import Shedder
from skerry.gateway.messages import IDEMPOTENT, Incoming, Networks, Rejected, read_request
from skerry.gateway.routing import Backend, Route, Table, Target
from skerry.gateway.traffic import TrafficMeter
from skerry.gateway.upstream import Pool

BACKOFF_S: Final = 0.025
BACKOFF_S_MAX: Final = 1.0
FAILURE_LATENCY_S: Final = 1.0
"""The least response time that a failure counts as. An endpoint that fails quickly must not attract requests."""
CLIENT_CLOSED: Final = 499
"""The status that metrics show if the client disconnected before the response, as in nginx."""
ERROR_HEADER: Final = "Skerry-Error"
LAST_KNOWN_RETRY_S: Final = 1.0
"""How often a queued request reconsiders the last known endpoints. No catalog announces that one was restarted."""
UPDATE_STEP_S: Final = 0.005
"""How long a catalog update may keep requests waiting, plus the time for one route."""


class Call:
    """A routed request. It keeps the version of the route that it matched."""

    def __init__(self, request: web.BaseRequest, incoming: Incoming, route: Route) -> None:
        self.request = request
        self.incoming = incoming
        self.route = route
        self.spec = route.spec
        self.body = Body(request, route.spec.body_bytes_max)
        self.key = route.hash_key(incoming)
        self.repeatable = incoming.method in IDEMPOTENT or route.spec.retries.non_idempotent
        self.started_s = monotonic()
        self.queued_s = 0.0
        self.tried: list[Target] = []
        self.service = ""
        self.tenant = ""
        """The namespace that it counts against, or "" if no other namespace has routes."""
        self.admitted = self.holds_websocket = False
        self.status = 0


class Proxy:
    """Handles the requests of all listeners.

    Args:
        requests_max: The most requests in progress, including queued ones but not open WebSockets.
        websockets_max: The most WebSockets. They are shed like requests, to leave connections for ordinary requests.
        trusted: The networks of proxies whose forwarding headers are believed.

    Attributes:
        active: The requests in progress, including open WebSockets.
        draining: Whether responses ask clients to close their connections.
        report_now: Set when a service needs to be started.
        errors: The responses that the gateway made itself, by route and code. The route is "" if none matched.
    """

    def __init__(
        self, tracer: Tracer, filters: Filters, *, requests_max: int, websockets_max: int, trusted: Networks = ()
    ) -> None:
        self.table = Table(self._breaker_changed)
        self.shedder = Shedder(requests_max)
        self._websockets = Shedder(websockets_max)
        self.traffic = TrafficMeter(monotonic())
        self.pool = Pool()
        self.catalog: Catalog | None = None
        self.active = 0
        self.draining = False
        self.report_now = Wakeup()
        self.errors: Counter[tuple[str, str]] = Counter()
        self._untraced: Counter[tuple[str, str]] = Counter()
        self._tracer = tracer
        self._filters = filters
        self._trusted = trusted
        self._log = structlog.get_logger("gateway")
        self._updated = asyncio.Event()

    async def update(self, catalog: Catalog) -> None:
        """Route new requests by `catalog`, and wake the queued ones. Requests are served meanwhile."""
        before, incomplete, pause_s = self.table.routes, self.table.incomplete, monotonic() + UPDATE_STEP_S
        for route in self.table.update(catalog):
            if route is not None:
                endpoints = [target.allocation for target in route.targets.values()]
                self._tracer.emit("gateway.route", route=route.id, index=catalog.index, endpoints=endpoints)
            if monotonic() >= pause_s:
                await asyncio.sleep(0)
                pause_s = monotonic() + UPDATE_STEP_S
        self.catalog = catalog
        for name in sorted(before.keys() - self.table.routes.keys()):
            self._tracer.emit("gateway.route", route=name, index=catalog.index, removed=True)
        for namespace in sorted(self.table.incomplete - incomplete):
            self._log.warning("routes have too many endpoints together, and use only some", namespace=namespace)
        self.errors = Counter({key: n for key, n in self.errors.items() if key[0] in self.table.routes or not key[0]})
        self._updated.set()
        self._updated = asyncio.Event()

    def trace_decisions(self) -> None:
        """Trace how often each route rejected or retried a request since the last call."""
        for (route, decision), count in self._untraced.items():
            self._tracer.emit("gateway.decisions", route=route, decision=decision, count=count)
        self._untraced.clear()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Serve one request. The listener cancels this if the client disconnects."""
        call = None
        self.active += 1
        try:
            incoming = read_request(
                request.method,
                request.raw_path,
                request.version,
                request.raw_headers,
                request.remote or "",
                tls=request.secure,
                trusted=self._trusted,
            )
            if self.catalog is None:
                raise Rejected("not-ready", "the gateway has not received the routes yet")
            call = Call(request, incoming, self.table.match(incoming))
            return await self._serve(call)
        except Rejected as error:
            return self._reject(request, call, error)
        except Exception:
            self._log.exception("a request failed with an internal error")
            if call is not None and call.status and request.transport is not None:
                request.transport.abort()  # part of a response may have been sent
            return self._reject(request, call, Rejected("internal", "the gateway failed"))
        finally:
            self.active -= 1
            if call is not None:
                self._record(call, CLIENT_CLOSED)
                self._leave(call)
                if call.holds_websocket:
                    call.route.websockets -= 1
                    self._websockets.release(call.tenant)

    def reject_unparsed(self, request: web.BaseRequest, status: HTTPStatus, reason: str) -> web.Response:
        """Respond to a request that the listener could not parse, and count it."""
        if status == HTTPStatus.REQUEST_URI_TOO_LONG:
            error = Rejected("url-too-long", "the URL is too long")
        elif status == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
            error = Rejected("headers-too-large", "the headers are too large, or too many")
        else:
            error = Rejected("bad-request", f"malformed request: {reason}")
        return self._reject(request, None, error)

    async def _serve(self, call: Call) -> web.StreamResponse:
        route, spec = call.route, call.spec
        if (call.incoming.length or 0) > spec.body_bytes_max:
            raise Rejected("body-too-large", f"the body is larger than {spec.body_bytes_max} bytes")
        delay_s = route.limit(call.incoming, call.started_s)
        if spec.filter is not None:  # before the request counts as traffic, so that a rejected one wakes no service
            verdict = await self._filters.apply(spec, call.incoming)
            if isinstance(verdict, cgi.Response):
                return self._respond_for_filter(call, verdict)
            call.incoming, call.key = verdict, route.hash_key(verdict)
        backend = route.split(call.key)
        call.service = backend.service
        self.traffic.services[call.service].requests += 1
        tenant = call.tenant = spec.namespace if self.table.namespaces > 1 else ""
        call.admitted = self.shedder.admit(spec.priority, route.admitted, tenant)
        if not call.admitted:
            raise Rejected("overloaded", f"the gateway has no capacity for this route's {spec.priority} priority")
        route.admitted += 1
        if call.incoming.websocket:
            call.holds_websocket = self._websockets.admit(spec.priority, route.websockets, tenant)
            if not call.holds_websocket:
                raise Rejected("overloaded", "the gateway has no capacity for more WebSockets of this route")
            route.websockets += 1
        if delay_s:
            await asyncio.sleep(delay_s)
        route.budget.count_request(monotonic())
        while True:
            if route.must_queue(monotonic(), call.tried):
                await self._wait_for_endpoint(call)
            if backend not in route.backends:  # the route has changed meanwhile
                backend = route.split(call.key)
            chosen, target = route.choose(backend, call.key, call.tried, monotonic())
            if (response := await self._attempt(call, chosen, target)) is not None:
                return response
            if not route.lacks_ready and not any(
                backend.available(monotonic(), call.tried) for backend in route.backends
            ):
                await asyncio.sleep(random.uniform(0.5, 1) * min(BACKOFF_S * 2 ** len(call.tried), BACKOFF_S_MAX))  # noqa: S311

    async def _wait_for_endpoint(self, call: Call) -> None:
        route, queue = call.route, call.spec.queue
        if route.queued >= queue.size:
            raise Rejected("queue-full", "the service has no ready endpoint, and the route's queue is full")
        meter = self.traffic.services[call.service]
        if not meter.queued:
            self.report_now.set()
        route.queued += 1
        meter.queued += 1
        self._untraced[route.id, "queued"] += 1
        tried, since_s = call.tried, monotonic()
        try:
            async with asyncio.timeout(queue.timeout_ms / 1000 - call.queued_s):
                while route.must_queue(monotonic(), tried):
                    if self.table.routes.get(route.id) is not route:
                        raise Rejected("no-route", "the route was removed")
                    try:
                        await asyncio.wait_for(self._updated.wait(), LAST_KNOWN_RETRY_S if route.targets else None)
                    except TimeoutError:
                        tried = []
        except TimeoutError:
            raise Rejected("no-endpoints", f"the service had no ready endpoint for {queue.timeout_ms} ms") from None
        finally:
            call.queued_s += monotonic() - since_s
            route.queued -= 1
            meter.queued -= 1

    async def _attempt(self, call: Call, backend: Backend, target: Target) -> web.StreamResponse | None:
        """Send the request to one endpoint. Return the response, or None if the request is to be retried."""
        started_s, breaker, meter = monotonic(), target.breaker, self.traffic.services[backend.service]
        ticket = breaker.start(started_s) if breaker else 0
        outcome: Outcome = "abandoned"
        exchange = error = None
        call.tried.append(target)
        target.active += 1
        meter.add_active(1, started_s)
        try:
            try:
                exchange = await self._connect(call, target)
                await exchange.send(call.body)
                outcome = outcome_of(exchange.upstream.status)
            except Rejected as failure:
                if failure.status < 500:
                    raise
                error, outcome = failure, "failure" if exchange else "unreachable"
            finally:
                now_s = monotonic()
                if breaker:
                    breaker.finish(ticket, outcome, now_s)
            target.observe(max(now_s - started_s, 0 if outcome == "success" else FAILURE_LATENCY_S), now_s)
            if error is not None:
                if self._may_retry(call, sent=exchange is not None):
                    return None
                raise error
            assert exchange is not None, "there was no error"
            status = exchange.upstream.status
            if status in call.spec.retries.statuses and self._may_retry(call, sent=True):
                return None
            self._record(call, status)
            if (start := exchange.upstream.fields.get(b"skerry-start")) in (b"warm", b"cold"):
                call.route.function_starts[start.decode()] += 1
            if status == 101:
                self._leave(call)
            return await exchange.relay(keep_alive=not self.draining)
        finally:
            target.active -= 1
            meter.add_active(-1, monotonic())
            if exchange is not None:
                exchange.close()
                if exchange.consumed:
                    self.pool.release(exchange.upstream)
                else:
                    exchange.upstream.close()

    async def _connect(self, call: Call, target: Target) -> Exchange:
        timeouts = call.spec.timeouts
        repeatable = call.repeatable and call.incoming.length == 0
        try:
            upstream = await self.pool.connect(target.address, timeouts.connect_ms / 1000, repeatable=repeatable)
        except (OSError, ValueError):  # the latter if a node's address is no valid host name
            raise Rejected("endpoint-unreachable", "the gateway could not connect to an endpoint") from None
        return Exchange(call.request, call.incoming, upstream, timeouts)

    def _may_retry(self, call: Call, *, sent: bool) -> bool:
        """Decide whether to retry a failed attempt, and spend the budget if so."""
        route, retries, now_s = call.route, call.spec.retries, monotonic()
        may_wait = now_s - call.started_s < call.spec.queue.timeout_ms / 1000
        if route.lacks_ready and may_wait and not sent:
            # The node may really be dead. Trying it must not cost the request its wait for the replacement.
            return True
        if len(call.tried) > retries.attempts or (sent and not (call.repeatable and call.body.replayable)):
            return False
        if not route.lacks_ready and not any(backend.available(now_s) for backend in route.backends):
            return False
        allowed = route.budget.spend(retries, now_s)
        decision = "retried" if allowed else "over-budget"
        route.retries[decision] += 1
        self._untraced[route.id, decision] += 1
        return allowed

    def _record(self, call: Call, status: int) -> None:
        """Count a request's status, unless it has one already."""
        if not call.status:
            call.status = status
            call.route.count_response(status)
            call.route.durations.observe(int((monotonic() - call.started_s) * 1e9))
            if status >= 500 and call.service:
                self.traffic.services[call.service].errors += 1

    def _leave(self, call: Call) -> None:
        if call.admitted:
            call.admitted = False
            call.route.admitted -= 1
            self.shedder.release(call.tenant)

    def _respond_for_filter(self, call: Call, answer: cgi.Response) -> web.Response:
        self._record(call, answer.status)
        self._untraced[call.route.id, "filtered"] += 1
        headers = [(name.decode(), value.decode(errors="replace")) for name, value in answer.headers]
        response = web.Response(status=answer.status, body=answer.body, headers=headers)
        response.headers.setdefault("Server", "skerry")
        if self.draining or not call.request.content.is_eof():
            response.force_close()
        return response

    def _reject(self, request: web.BaseRequest, call: Call | None, error: Rejected) -> web.Response:
        """Count an error, and return it as an RFC 9457 problem document."""
        key = (call.route.id if call else "", error.code)
        self.errors[key] += 1
        self._untraced[key] += 1
        if call is not None:
            self._record(call, error.status)
        problem = {
            "type": f"urn:skerry:problem:{error.code}",
            "title": error.code.replace("-", " "),
            "status": error.status,
            "detail": str(error),
            "code": error.code,
            "hint": error.hint,
        }
        headers = {"Content-Type": PROBLEM_TYPE, "Server": "skerry", ERROR_HEADER: error.code}
        if error.status in (429, 503):
            headers["Retry-After"] = str(max(1, ceil(error.retry_after_s)))
        response = web.Response(status=error.status, body=msgspec.json.encode(problem), headers=headers)
        if self.draining or error.status in (400, 431) or not request.content.is_eof():
            response.force_close()
        return response

    def _breaker_changed(self, route: str, allocation: str, state: State, reason: str) -> None:
        self._tracer.emit("gateway.breaker", route=route, allocation=allocation, state=state, reason=reason)
        self._log.info(f"a circuit breaker is {state}", route=route, allocation=allocation, why=reason)
