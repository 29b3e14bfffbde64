"""Serve an HTTP API from a route table: routing, authentication, limits, decoding and the OpenAPI 3.1 document.

A handler receives a `Call` and returns a struct (sent as JSON), bytes or text (sent as the route's media type), or None
(204). A streaming handler responds through `Request.begin` instead. A `SkerryError` becomes a problem document. Any
other exception is a bug: it is logged and reported as 500 ``internal``.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from http import HTTPMethod
from types import UnionType
from typing import Any, Generic, TypeVar
from urllib.parse import unquote

import msgspec
import structlog
from msgspec import Struct

from cluster.auth import ANONYMOUS, Access, Admission, Authorizer, Caller, Scope
from cluster.errors import (
    BadRequest,
    BodyTooLarge,
    Forbidden,
    MethodNotAllowed,
    NoQuorum,
    NotFound,
    RequestTimeout,
    SkerryError,
    TooManyRequests,
    Unauthorized,
    UnsupportedMediaType,
)
from cluster.http.problems import PROBLEM_TYPE, STATUSES, Problem, problem_of, problem_response
from cluster.http.tenants import Tenants
from cluster.net.interfaces import Request, Response

JSON = "application/json"
_PATHS_HINT = "GET /openapi.json lists the API's paths"

_COMPONENTS = "#/components/schemas/"
_PARAMETER = re.compile(r"{(\w+)(?::[^}]*)?}")

RouteT = TypeVar("RouteT")


class RouteMatch(Struct, Generic[RouteT], frozen=True):
    """A matched path template, with its routes by method and the values of its parameters."""

    path: str
    by_method: Mapping[str, RouteT]
    parameters: dict[str, str]


class Router(Generic[RouteT]):
    """Matches paths against templates such as ``/v1/jobs/{namespace}/{name}``.

    A parameter matches one whole segment. If several templates match, the one added first wins.
    """

    def __init__(self) -> None:
        self._templates: dict[str, _Template[RouteT]] = {}
        self._by_length: dict[int, list[_Template[RouteT]]] = {}

    def add(self, path: str, method: str, route: RouteT) -> None:
        """Register a route. Each combination of path and method may be added once."""
        template = self._templates.get(path)
        if template is None:
            template = self._templates[path] = _Template(path)
            self._by_length.setdefault(template.length, []).append(template)
        assert method not in template.routes, f"{method} {path} is registered twice"
        template.routes[method] = route

    def find(self, path: str) -> RouteMatch[RouteT] | None:
        """Match a percent-encoded path, or return None."""
        segments = path.split("/")
        if "%" in path:
            segments = [unquote(segment) for segment in segments]
        for template in self._by_length.get(len(segments), ()):
            for index, literal in template.literals:
                if segments[index] != literal:
                    break
            else:
                parameters = {name: segments[index] for index, name in template.names}
                if all(parameters.values()):
                    return RouteMatch(template.path, template.routes, parameters)
        return None


class _Template(Generic[RouteT]):
    """A path template. Literal segments are compared last to first, because many templates share a prefix."""

    __slots__ = ("length", "literals", "names", "path", "routes")

    def __init__(self, path: str) -> None:
        segments = list(enumerate(path.split("/")))
        self.path = path
        self.length = len(segments)
        self.literals = [(index, segment) for index, segment in reversed(segments) if not segment.startswith("{")]
        self.names = [(index, segment[1:-1]) for index, segment in segments if segment.startswith("{")]
        self.routes: dict[str, RouteT] = {}


class HttpLimits(Struct, frozen=True):
    """Request limits of one API. Connection limits are in `ListenLimits`."""

    body_bytes_max: int = 1 << 20
    body_timeout_s: float = 10.0
    requests_max: int = 512
    streams_max: int = 256


class Call(Struct):
    """An authenticated and decoded request.

    Attributes:
        request: The raw request, for headers and streaming.
        path: The percent-decoded path parameters.
        body: An instance of the route's `body` type, or None.
        query: An instance of the route's `query` type, or None.
        admission: The caller, and what the audit log records.
    """

    request: Request
    path: dict[str, str]
    body: Any
    query: Any
    admission: Admission

    @property
    def caller(self) -> Caller:
        """The holder of the request's token."""
        return self.admission.caller


Handler = Callable[[Call], Awaitable[Any]]


class Route(Struct, frozen=True, kw_only=True):
    """One API endpoint.

    Attributes:
        path: A template such as ``/v1/jobs/{namespace}/{name}``.
        summary: One line for the OpenAPI document.
        access: What the caller's token must allow.
        body: The msgspec type of the JSON body; None if no body is read.
        schemas: Returns extra OpenAPI components that `body` refers to.
        query: A struct of scalar query parameters; None allows no parameters.
        returns: The msgspec type of the response, or a union of structs; None if `media` is not JSON.
        errors: Errors to list in the OpenAPI document.
        codes: Further error codes to list, which have no class of their own.
        status: The HTTP status on success.
        media: The content type of a bytes, text or streamed response.
        stream: The response is streamed, and counts against `streams_max` instead of `requests_max`.
        body_bytes_max: Overrides the API's body size limit.
    """

    method: str
    path: str
    handler: Handler
    summary: str
    access: Access
    body: Any = None
    schemas: Callable[[], dict[str, Any]] | None = None
    query: type[Struct] | None = None
    returns: Any = None
    errors: tuple[type[SkerryError], ...] = ()
    codes: tuple[str, ...] = ()
    status: int = 200
    media: str = JSON
    stream: bool = False
    body_bytes_max: int | None = None


class Api:
    """Serves a route table and ``GET /openapi.json``; implements `Application`.

    Args:
        title: The title in the OpenAPI document.
        version: The version in the OpenAPI document.
        authorizer: Checks tokens.
        leader: Returns the current leader, for problem documents.
        statuses: HTTP statuses for additional error codes.
        observe: Called after each request with method, route path, status and duration in seconds. An unknown method or
            path is passed as "".
        tenants: Limits the callers whose tokens are limited to namespaces.
    """

    def __init__(
        self,
        routes: Sequence[Route],
        *,
        title: str,
        version: str,
        authorizer: Authorizer,
        leader: Callable[[], str | None] = lambda: None,
        statuses: Mapping[str, int] | None = None,
        limits: HttpLimits | None = None,
        observe: Callable[[str, str, int, float], None] | None = None,
        tenants: Tenants | None = None,
    ) -> None:
        self.tenants = tenants
        self.limits = limits or HttpLimits()
        self.statuses = {**STATUSES, **(statuses or {})}
        self.authorizer = authorizer
        self._leader = leader
        self._observe = observe
        self._requests = 0
        self._streams = 0
        self._log = structlog.get_logger("http")
        self._openapi_json: bytes | None = None
        self._routes = routes
        self._openapi_turn = asyncio.Lock()
        self._build_openapi = partial(openapi_document, routes, title=title, version=version, statuses=self.statuses)
        openapi_route = Route(
            method="GET",
            path="/openapi.json",
            handler=self._openapi,
            summary="Get this OpenAPI document.",
            access=Access(Scope.PUBLIC),
        )
        self._router: Router[CompiledRoute] = Router()
        for route in (*routes, openapi_route):
            self._router.add(route.path, route.method, CompiledRoute(route))
            if route.method == "GET" and not route.stream:
                self._router.add(route.path, "HEAD", CompiledRoute(route))  # aiohttp omits the body

    async def respond(self, request: Request) -> Response | None:
        """Handle one request. Return None if the response was streamed."""
        found = self._router.find(request.path)
        if self._observe is None:
            return await self._dispatch(request, found)
        clock = asyncio.get_running_loop().time
        started = clock()
        response = await self._dispatch(request, found)
        path = found.path if found is not None else ""
        method = request.method if request.method in HTTPMethod.__members__ else ""  # keeps the metric's labels bounded
        self._observe(method, path, response.status if response is not None else 200, clock() - started)
        return response

    async def _dispatch(self, request: Request, found: RouteMatch[CompiledRoute] | None) -> Response | None:
        """Dispatch a request, turning exceptions into problem documents."""
        try:
            compiled, parameters = _select_route(request, found)
            route = compiled.route
            action, namespace = f"{request.method} {request.path}", parameters.get("namespace", "")
            async with self.authorizer.admit(
                request, action, route.access, namespace, lasting=route.stream
            ) as admitted:
                if admitted.caller is not ANONYMOUS:
                    request.mark_authenticated()
                if self.tenants is None or not admitted.caller.namespaces:
                    return await self._serve(compiled, request, parameters, admitted)
                with self._tenant_slot(self.tenants, admitted.caller, route):
                    work = self._serve(compiled, request, parameters, admitted)
                    return await self.tenants.run(admitted.caller, work, writes=route.access.audited)
        except SkerryError as error:
            headers = (
                {"Allow": ",".join(sorted(found.by_method))} if found and isinstance(error, MethodNotAllowed) else None
            )
            return problem_response(self._problem(error), headers)
        except (ConnectionError, asyncio.CancelledError):
            raise
        except Exception:
            self._log.exception("a handler failed unexpectedly", method=request.method, path=request.path[:200])
            failure = SkerryError(
                "unexpected error in this replica",
                hint="see its log; the change may have taken effect, so retry with the same request id",
            )
            return problem_response(msgspec.structs.replace(self._problem(failure), outcome="unknown"))

    async def _serve(
        self, compiled: CompiledRoute, request: Request, parameters: dict[str, str], admission: Admission
    ) -> Response | None:
        """Decode an authorised request and call its handler."""
        route = compiled.route
        self._acquire_slot(route.stream)
        try:
            query, body = _query(request, route.query), None
            if compiled.decoder is not None:
                data = self._buffered_body(route, request)
                body = _decode(compiled.decoder, data if data is not None else await self._read_body(route, request))
            result = await route.handler(Call(request, parameters, body, query, admission))
            return None if route.stream else _encode_response(route, result)
        finally:
            self._release_slot(route.stream)

    def _tenant_slot(self, tenants: Tenants, caller: Caller, route: Route) -> AbstractContextManager[None]:
        if route.stream:
            return tenants.slot(caller, "streamed responses", self.limits.streams_max)
        return tenants.slot(caller, "requests in progress", self.limits.requests_max)

    def _acquire_slot(self, stream: bool) -> None:
        """Take a request or stream slot; raises TooManyRequests."""
        if stream:
            if self._streams >= self.limits.streams_max:
                raise TooManyRequests("too many open streams", hint="close some, or use another replica")
            self._streams += 1
        else:
            if self._requests >= self.limits.requests_max:
                raise TooManyRequests("too many requests in progress", hint="retry later")
            self._requests += 1

    def _release_slot(self, stream: bool) -> None:
        if stream:
            self._streams -= 1
        else:
            self._requests -= 1

    def _buffered_body(self, route: Route, request: Request) -> bytes | None:
        """Validate the body's type and size. Return the body if it has fully arrived."""
        media = request.header("Content-Type")
        if media != JSON:
            media = media.partition(";")[0].strip().lower()
        if media != JSON:
            what = f"the body is sent as {media[:100]!r}" if media else "the Content-Type header is missing"
            raise UnsupportedMediaType(what, hint=f"send JSON with Content-Type: {JSON}")
        if coding := request.header("Content-Encoding"):
            raise UnsupportedMediaType(f"the body is sent as {coding[:100]!r}", hint="send it without Content-Encoding")
        bytes_max = route.body_bytes_max or self.limits.body_bytes_max
        if request.length is not None and request.length > bytes_max:
            raise _too_large(bytes_max)
        data = request.buffered_body()
        if data is not None and len(data) > bytes_max:
            raise _too_large(bytes_max)
        return data

    async def _read_body(self, route: Route, request: Request) -> bytes:
        """Read the body, enforcing the size limit and the timeout."""
        data, bytes_max = bytearray(), route.body_bytes_max or self.limits.body_bytes_max
        try:
            async with asyncio.timeout(self.limits.body_timeout_s):
                async for chunk in request.body():
                    data += chunk
                    if len(data) > bytes_max:
                        raise _too_large(bytes_max)
        except TimeoutError:
            raise RequestTimeout(
                f"the body did not arrive within {self.limits.body_timeout_s:g} s", hint="send the body without delay"
            ) from None
        return bytes(data)

    async def _openapi(self, call: Call) -> bytes:
        async with self._openapi_turn:
            if self._openapi_json is None:  # anyone may ask, and building it can outlast an election timeout
                for kind in _types(self._routes):
                    msgspec.json.Decoder(kind)  # msgspec can crash if two threads are the first to inspect a type
                    await asyncio.sleep(0)
                self._openapi_json = msgspec.json.encode(await asyncio.to_thread(self._build_openapi))
        return self._openapi_json

    def _problem(self, error: SkerryError) -> Problem:
        return problem_of(error, self._leader(), self.statuses)


class CompiledRoute:
    """A route with its prebuilt body decoder."""

    def __init__(self, route: Route) -> None:
        self.route = route
        self.decoder = msgspec.json.Decoder(route.body) if route.body is not None else None


def _select_route(request: Request, found: RouteMatch[CompiledRoute] | None) -> tuple[CompiledRoute, dict[str, str]]:
    """Return the route for the request's method, and the path parameters."""
    if found is None:
        raise NotFound(f"path not found: {unquote(request.path)[:200]}", hint=_PATHS_HINT)
    compiled = found.by_method.get(request.method)
    if compiled is None:
        allowed = ", ".join(sorted(found.by_method))
        raise MethodNotAllowed(
            f"{request.method} is not allowed for {unquote(request.path)[:200]}", hint=f"use {allowed}"
        )
    return compiled, found.parameters


def _too_large(bytes_max: int) -> BodyTooLarge:
    return BodyTooLarge(f"the body exceeds {bytes_max} bytes", hint="send a smaller body", bytes_max=bytes_max)


def _decode(decoder: msgspec.json.Decoder[Any], data: bytes) -> Any:
    try:
        return decoder.decode(data)
    except msgspec.ValidationError as error:
        message, _, path = str(error).partition(" - at ")
        path = path.replace("`", "") or "$"
        raise BadRequest(f"{message} at {path}", hint="GET /openapi.json has the schema", path=path) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        reason = str(error) if data else "it is empty"
        raise BadRequest(f"the body is not JSON: {reason}", hint="send one JSON document", path="$") from None


def _query(request: Request, query: type[Struct] | None) -> Any:
    """Decode the query parameters into the route's struct, rejecting unknown and repeated ones."""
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
            hint = f"valid parameters: {', '.join(sorted(known)) or 'none'}"
            raise BadRequest(f"unknown query parameter {name[:64]!r}", hint=hint, path=f"?{name[:64]}")
    if query is None:
        return None
    try:
        return msgspec.convert(given, query, strict=False)
    except msgspec.ValidationError as error:
        message, _, path = str(error).partition(" - at ")
        path = "?" + path.strip("`").removeprefix("$.")
        raise BadRequest(f"{message} at {path}", hint="GET /openapi.json has the schema", path=path) from None


def _encode_response(route: Route, result: Any) -> Response:
    if result is None:
        return Response(204, media="")
    if isinstance(result, str):
        return Response(route.status, result.encode(), f"{route.media}; charset=utf-8")
    return Response(route.status, result if isinstance(result, bytes) else msgspec.json.encode(result), route.media)


# --- OpenAPI ---


def openapi_document(
    routes: Sequence[Route], *, title: str, version: str, statuses: Mapping[str, int]
) -> dict[str, Any]:
    """Build the OpenAPI 3.1 document for a route table."""
    types = _types(routes)
    schemas, components = msgspec.json.schema_components(types, ref_template=_COMPONENTS + "{name}")
    by_key = dict(zip(map(id, types), schemas, strict=True))
    queries = {
        id(route.query): by_key[id(route.query)]["$ref"].removeprefix(_COMPONENTS) for route in routes if route.query
    }
    by_key |= {query: components[name]["properties"] for query, name in queries.items()}
    paths: dict[str, Any] = {}
    for route in routes:
        components |= route.schemas() if route.schemas else {}
        paths.setdefault(_template(route.path), {})[route.method.lower()] = _operation(route, by_key, statuses)
    return {
        "openapi": "3.1.0",
        "info": {"title": title, "version": version},
        "paths": paths,
        "components": {
            "schemas": {name: schema for name, schema in components.items() if name not in queries.values()},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        "security": [{"token": []}],
    }


def _types(routes: Sequence[Route]) -> list[Any]:
    types: list[Any] = [Problem]
    for route in routes:
        types += [kind for kind in (route.body, *_alternatives(route.returns), route.query) if kind is not None]
    return list({id(kind): kind for kind in types}.values())


def _alternatives(kind: Any) -> tuple[Any, ...]:
    """Split a union, because msgspec describes a union of structs only if their tags differ."""
    return kind.__args__ if isinstance(kind, UnionType) else (kind,)


def _operation(route: Route, schemas: Mapping[int, Any], statuses: Mapping[str, int]) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": _operation_id(route),
        "summary": route.summary,
        "parameters": _path_parameters(route) + _query_parameters(route, schemas),
        "responses": _responses(route, schemas, statuses),
    }
    if route.access.scope is Scope.PUBLIC:
        operation["security"] = []
    if route.body is not None:
        content = {"application/json": {"schema": schemas[id(route.body)]}}
        operation["requestBody"] = {"required": True, "content": content}
    return operation


def _operation_id(route: Route) -> str:
    words = [word for word in re.split(r"[^A-Za-z0-9]+", _template(route.path)) if word]
    return "_".join([route.method.lower(), *words])


def _template(path: str) -> str:
    return _PARAMETER.sub(r"{\1}", path)


def _path_parameters(route: Route) -> list[dict[str, Any]]:
    schema = {"type": "string", "minLength": 1}
    names = _PARAMETER.findall(route.path)
    return [{"name": name, "in": "path", "required": True, "schema": schema} for name in names]


def _query_parameters(route: Route, schemas: Mapping[int, Any]) -> list[dict[str, Any]]:
    if route.query is None:
        return []
    by_key = schemas[id(route.query)]
    return [
        {"name": field.encode_name, "in": "query", "required": field.required, "schema": by_key[field.encode_name]}
        for field in msgspec.structs.fields(route.query)
    ]


def _responses(route: Route, schemas: Mapping[int, Any], statuses: Mapping[str, int]) -> dict[str, Any]:
    content: dict[str, Any] = {route.media: {}}
    if route.returns is not None:
        options = [schemas[id(kind)] for kind in _alternatives(route.returns)]
        content[route.media]["schema"] = options[0] if len(options) == 1 else {"anyOf": options}
    responses: dict[str, Any] = {str(route.status): {"description": "Success.", "content": content}}
    codes: dict[int, list[str]] = {}
    for error in _errors(route):
        codes.setdefault(statuses.get(error.code, 503 if error.retryable else 400), []).append(error.code)
    for code in route.codes:
        codes.setdefault(statuses[code], []).append(code)
    for status, names in sorted(codes.items()):
        responses[str(status)] = {
            "description": ", ".join(sorted(set(names))),
            "content": {PROBLEM_TYPE: {"schema": schemas[id(Problem)]}},
        }
    return responses


def _errors(route: Route) -> list[type[SkerryError]]:
    """Return the route's declared errors plus the errors that the server itself can raise."""
    errors: list[type[SkerryError]] = [*route.errors, BadRequest, SkerryError, TooManyRequests]
    if route.access.scope is not Scope.PUBLIC:
        errors += [Unauthorized, Forbidden, NoQuorum]  # a new token is looked up with a read barrier
    if route.body is not None:
        errors += [BodyTooLarge, UnsupportedMediaType, RequestTimeout]
    if _PARAMETER.search(route.path):
        errors.append(NotFound)
    return errors
