"""One table of routes that serves, checks and describes an HTTP API.

Owns: tokens, limits, decoding, and how every error becomes a problem document.
Must not know: what any route does.  The same table makes ``/openapi.json`` (`cluster.openapi`).

A handler gets a `Call` and returns a struct (sent as JSON), bytes or text (sent as the route's media type) or None
(204); that of a stream answers by `Request.begin`, and what it returns does not matter.  It raises `SkerryError`
for what can be acted upon; anything else is our bug: logged, answered 500 ``internal``, and the connection goes on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from http import HTTPMethod
from typing import Any
from urllib.parse import unquote

import msgspec
import structlog
from msgspec import Struct

from cluster.errors import (
    BadRequest,
    BodyTooLarge,
    MethodNotAllowed,
    NotFound,
    RequestTimeout,
    TooManyRequests,
    UnsupportedMediaType,
)
from cluster.network import Answer, Request
from cluster.openapi import describe
from cluster.paths import Found, Paths
from cluster.problems import STATUSES, Problem, problem_answer, problem_of
from cluster.security import Authority, Scope
from raft.errors import SkerryError

JSON = "application/json"
_PATHS_HINT = "GET /openapi.json of the API lists its paths"


class HttpLimits(Struct, frozen=True):
    """Bounds of one application; those of connections are in `cluster.sockets.ListenLimits`."""

    body_bytes_max: int = 1 << 20
    body_timeout_s: float = 10.0
    requests_max: int = 512
    streams_max: int = 256


class Call(Struct):
    """One request, checked and decoded.

    Attributes:
        request: for streams and headers.
        path: the path's parameters, percent-decoded.
        body: decoded to the route's `body` type, or None.
        query: decoded to the route's `query` type, or None.
        scope: what the caller's token allows.
    """

    request: Request
    path: dict[str, str]
    body: Any
    query: Any
    scope: Scope


Handler = Callable[[Call], Awaitable[Any]]


class Route(Struct, frozen=True, kw_only=True):
    """One row of the table.

    Attributes:
        method: GET, POST, PUT or DELETE.
        path: with its parameters: ``/v1/jobs/{namespace}/{name}``.
        handler: see the module.
        summary: one line for people.
        body: msgspec type of the JSON body; None = no body is read.
        schemas: returns extra OpenAPI components that `body` refers to.
        query: struct of query parameters, each scalar and with a default or required; None = none are allowed.
        returns: msgspec type of the answer; None with `media` other than JSON.
        errors: classes whose codes the description lists.
        scope: what a token needs; PUBLIC needs none.
        status: of success.
        media: content type of a bytes, text or stream answer.
        stream: holds its connection open; counted against `streams_max` instead of `requests_max`.
        body_bytes_max: overrides the application's bound.
    """

    method: str
    path: str
    handler: Handler
    summary: str
    body: Any = None
    schemas: Callable[[], dict[str, Any]] | None = None
    query: type[Struct] | None = None
    returns: Any = None
    errors: tuple[type[SkerryError], ...] = ()
    scope: Scope = Scope.READ
    status: int = 200
    media: str = JSON
    stream: bool = False
    body_bytes_max: int | None = None


class Api:
    """Serves exactly the routes of a table, and ``GET /openapi.json``; satisfies `cluster.network.Application`.

    Args:
        routes: the table.
        title: of the description.
        version: of the description.
        authority: knows the tokens.
        leader: who leads, for problem documents.
        statuses: HTTP status by error code, for codes of packages above.
        limits: bounds.
        observe: called after each request with method and route path ("" = none that is known), status and seconds.

    Attributes:
        limits, authority, statuses: as given, statuses with those of `cluster.problems`.
    """

    def __init__(
        self,
        routes: Sequence[Route],
        *,
        title: str,
        version: str,
        authority: Authority,
        leader: Callable[[], str | None] = lambda: None,
        statuses: Mapping[str, int] | None = None,
        limits: HttpLimits | None = None,
        observe: Callable[[str, str, int, float], None] | None = None,
    ) -> None:
        self.limits = limits or HttpLimits()
        self.statuses = {**STATUSES, **(statuses or {})}
        self.authority = authority
        self._leader = leader
        self._observe = observe
        self._requests = 0
        self._streams = 0
        self._log = structlog.get_logger("http")
        self._description: bytes | None = None
        self._describe = partial(describe, routes, title=title, version=version, statuses=self.statuses)
        described = Route(
            method="GET", path="/openapi.json", handler=self._openapi, summary="This description.", scope=Scope.PUBLIC
        )
        self._paths: Paths[Bound] = Paths()
        for route in (*routes, described):
            self._paths.add(route.path, route.method, Bound(route))
            if route.method == "GET" and not route.stream:
                self._paths.add(route.path, "HEAD", Bound(route))  # the connection leaves the body out

    async def answer(self, request: Request) -> Answer | None:
        """Answer one request, whatever goes wrong; None when a stream went out."""
        found = self._paths.find(request.path)
        if self._observe is None:
            return await self._guarded(request, found)
        clock = asyncio.get_running_loop().time
        started = clock()
        answer = await self._guarded(request, found)
        path = found.path if found is not None else ""
        method = request.method if request.method in HTTPMethod.__members__ else ""  # counted apart, for good
        self._observe(method, path, answer.status if answer is not None else 200, clock() - started)
        return answer

    async def _guarded(self, request: Request, found: Found[Bound] | None) -> Answer | None:
        """Every exception becomes a problem document."""
        try:
            bound, parameters = _bound(request, found)
            route = bound.route
            scope = self.authority.check(request.header("Authorization"), route.scope)
            self._enter(route.stream)
            try:
                query, body = _query(request, route.query), None
                if bound.decoder is not None:
                    data = self._body(route, request)
                    body = _decode(bound.decoder, data if data is not None else await self._arriving(route, request))
                result = await route.handler(Call(request, parameters, body, query, scope))
                return None if route.stream else _answer(route, result)
            finally:
                self._leave(route.stream)
        except SkerryError as error:
            headers = (
                {"Allow": ",".join(sorted(found.by_method))} if found and isinstance(error, MethodNotAllowed) else None
            )
            return problem_answer(self._problem(error), headers)
        except (ConnectionError, asyncio.CancelledError):
            raise
        except Exception:
            self._log.exception("a handler failed unexpectedly", method=request.method, path=request.path[:200])
            failure = SkerryError(
                "an unexpected error in this replica",
                hint="see its log; a change may have taken effect: ask again with the same request id",
            )
            return problem_answer(msgspec.structs.replace(self._problem(failure), outcome="unknown"))

    def _enter(self, stream: bool) -> None:
        """Take the place of one of the calls, or streams, that are handled at once."""
        if stream:
            if self._streams >= self.limits.streams_max:
                raise TooManyRequests("too many streams are open here", hint="close some, or ask another replica")
            self._streams += 1
        else:
            if self._requests >= self.limits.requests_max:
                raise TooManyRequests("too many calls are in progress here", hint="retry a little later")
            self._requests += 1

    def _leave(self, stream: bool) -> None:
        if stream:
            self._streams -= 1
        else:
            self._requests -= 1

    def _body(self, route: Route, request: Request) -> bytes | None:
        """The body, if it is allowed and all of it is here."""
        media = request.header("Content-Type")
        if media != JSON:
            media = media.partition(";")[0].strip().lower()
        if media != JSON:
            what = (
                f"the body is sent as {media[:100]!r}" if media else "this call takes a body, and no Content-Type came"
            )
            raise UnsupportedMediaType(what, hint=f"send JSON with Content-Type: {JSON}")
        if coding := request.header("Content-Encoding"):
            raise UnsupportedMediaType(f"the body is sent as {coding[:100]!r}", hint="send it without Content-Encoding")
        bytes_max = route.body_bytes_max or self.limits.body_bytes_max
        if request.length is not None and request.length > bytes_max:
            raise _too_large(bytes_max)
        data = request.arrived()
        if data is not None and len(data) > bytes_max:
            raise _too_large(bytes_max)
        return data

    async def _arriving(self, route: Route, request: Request) -> bytes:
        """The body as it comes, no more than a piece past its bound."""
        data, bytes_max = bytearray(), route.body_bytes_max or self.limits.body_bytes_max
        try:
            async with asyncio.timeout(self.limits.body_timeout_s):
                async for chunk in request.body():
                    data += chunk
                    if len(data) > bytes_max:
                        raise _too_large(bytes_max)
        except TimeoutError:
            raise RequestTimeout(
                f"the body did not arrive within {self.limits.body_timeout_s:g} s", hint="send it at once"
            ) from None
        return bytes(data)

    async def _openapi(self, call: Call) -> bytes:
        if self._description is None:
            self._description = msgspec.json.encode(self._describe())
        return self._description

    def _problem(self, error: SkerryError) -> Problem:
        return problem_of(error, self._leader(), self.statuses)


class Bound:
    """A route with what it needs at each call."""

    def __init__(self, route: Route) -> None:
        self.route = route
        self.decoder = msgspec.json.Decoder(route.body) if route.body is not None else None


def _bound(request: Request, found: Found[Bound] | None) -> tuple[Bound, dict[str, str]]:
    """The route that is asked for, and its parameters."""
    if found is None:
        raise NotFound(f"nothing is at {unquote(request.path)[:200]}", hint=_PATHS_HINT)
    bound = found.by_method.get(request.method)
    if bound is None:
        allowed = ", ".join(sorted(found.by_method))
        raise MethodNotAllowed(f"{request.method} is not for {unquote(request.path)[:200]}", hint=f"use {allowed}")
    return bound, found.parameters


def _too_large(bytes_max: int) -> BodyTooLarge:
    return BodyTooLarge(f"the body has over {bytes_max} bytes", hint="send less", bytes_max=bytes_max)


def _decode(decoder: msgspec.json.Decoder[Any], data: bytes) -> Any:
    try:
        return decoder.decode(data)
    except msgspec.ValidationError as error:
        message, _, path = str(error).partition(" - at ")
        path = path.replace("`", "") or "$"
        raise BadRequest(f"{message} at {path}", hint="GET /openapi.json has the schema", path=path) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        why = str(error) if data else "it is empty"
        raise BadRequest(f"the body is not JSON: {why}", hint="send one JSON document", path="$") from None


def _query(request: Request, query: type[Struct] | None) -> Any:
    """Query parameters as the route's struct; unknown and repeated ones are refused."""
    if query is None and not request.query:
        return None
    given: dict[str, str] = {}
    for name, value in request.query:
        if name in given:
            raise BadRequest(f"query parameter {name[:64]!r} is given twice", hint="give it once", path=f"?{name[:64]}")
        given[name] = value
    known = query.__struct_encode_fields__ if query is not None else ()
    for name in given:
        if name not in known:
            hint = f"known here: {', '.join(sorted(known)) or 'none'}"
            raise BadRequest(f"unknown query parameter {name[:64]!r}", hint=hint, path=f"?{name[:64]}")
    if query is None:
        return None
    try:
        return msgspec.convert(given, query, strict=False)
    except msgspec.ValidationError as error:
        message, _, path = str(error).partition(" - at ")
        path = "?" + path.strip("`").removeprefix("$.")
        raise BadRequest(f"{message} at {path}", hint="GET /openapi.json has the schema", path=path) from None


def _answer(route: Route, result: Any) -> Answer:
    if result is None:
        return Answer(204, media="")
    if isinstance(result, str):
        return Answer(route.status, result.encode(), f"{route.media}; charset=utf-8")
    return Answer(route.status, result if isinstance(result, bytes) else msgspec.json.encode(result), route.media)
