"""Translate an Ingress to routes: one for each path of each rule, and one for the default backend."""

from __future__ import annotations

from typing import Final

from scheduler.errors import RouteInvalid
from scheduler.jobspec.manifest import Fields, Json
from scheduler.jobspec.routes import parse_route

_PATH_TYPES: Final = {"Exact": "exact", "Prefix": "prefix", "ImplementationSpecific": "prefix"}
_PATTERN_CHARACTERS: Final = "*+()$"
"""Valid in a path, but some controllers read an ``ImplementationSpecific`` path with them as a pattern."""
_INERT_ANNOTATIONS: Final = ("kubernetes.io/ingress.class", "kubectl.kubernetes.io/", "helm.sh/", "meta.helm.sh/")
_EVERY_REQUEST: Final = {"path": "/", "path_type": "prefix"}


def translate_ingress(name: str, metadata: Fields, spec: Fields) -> dict[str, Json]:
    """Return the fields of each route by its name. The first has the Ingress's name, and the others a suffix."""
    annotations = metadata.child("annotations")
    for key in annotations.take(*annotations.value):
        if not key.startswith(_INERT_ANNOTATIONS):  # it may ask for authentication or a rewrite
            annotations.refuse(key, "not supported; the gateway does not read the annotations of other controllers")
    routes: list[Json] = []
    for rule in spec.children("rules"):
        host = rule.get("host", str, "")
        if host.startswith("*"):
            rule.refuse("host", "a wildcard matches one label here, but any number in a route; write a route")
        for path in rule.child("http").children("paths"):
            match = ({"hosts": [host]} if host else {}) | _match(path)
            routes.append(_route(path, "backend", match))
    if spec.value.get("defaultBackend") is not None:
        default = _route(spec, "defaultBackend", dict(_EVERY_REQUEST))
        if all(route["match"] != _EVERY_REQUEST for route in routes):
            routes.append(default)
    if not routes:
        spec.refuse("rules", "an Ingress needs a path or a defaultBackend")
    routes = [route | {"ingress": name} for route in routes]
    return {name if number == 1 else f"{name}-rule-{number}": route for number, route in enumerate(routes, 1)}


def _match(path: Fields) -> Json:
    kind, text = path.get("pathType", str, ""), path.get("path", str, "") or "/"
    if kind not in _PATH_TYPES:
        path.refuse("pathType", f"expected one of {', '.join(_PATH_TYPES)}")
    if kind == "ImplementationSpecific" and any(character in text for character in _PATTERN_CHARACTERS):
        path.refuse("path", "patterns are not supported; use pathType Prefix")
    if kind != "Exact":
        text = text.rstrip("/") or "/"
    return {"path": text, "path_type": _PATH_TYPES.get(kind, "prefix")}


def _route(parent: Fields, key: str, match: Json) -> Json:
    service = parent.child(key).child("service")
    port = service.child("port")
    number, port_name = port.get("number", int, 0), port.get("name", str, "")
    route = {"match": match, "backends": [{"service": service.get("name", str, ""), "port": number or port_name}]}
    if bool(number) == bool(port_name):
        service.refuse("port", "needs either a number or a name")
        return route
    try:
        parse_route(route | {"name": "any"})
    except RouteInvalid as error:
        parent.refuse(key, f"is not a valid route: {error.message}; {error.hint}")
    return route
