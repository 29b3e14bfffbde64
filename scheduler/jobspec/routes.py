"""Validate a route file's content, with errors that name the field."""

from __future__ import annotations

import difflib
import re
from typing import Annotated, Any

import msgspec

from scheduler.errors import RouteInvalid
from scheduler.model.networking.routes import RouteSpec

_FIELD = re.compile(r"Object (contains unknown|missing required) field `(.*)`", re.DOTALL)
_HINT = "see docs/guides/gateway.md for the fields of a route"
_OTHER_FILES = {
    "apiVersion": "Kubernetes manifests are not routes; apply an Ingress with `skerry run`",
    **dict.fromkeys(("command", "image", "replicas"), "this looks like a job; submit it with `skerry run`"),
}
"""Hints for the top-level fields by which another kind of file is recognised."""

_COMPONENT = "#/components/schemas/{name}"

RouteDocument = Annotated[dict[str, Any], msgspec.Meta(extra_json_schema={"$ref": _COMPONENT.format(name="RouteSpec")})]
"""A request body that is documented as a `RouteSpec`, and left to `parse_route` for its better errors."""


def route_schemas() -> dict[str, Any]:
    """Return the JSON Schemas of `RouteSpec` and its parts, as OpenAPI components."""
    return msgspec.json.schema_components([RouteSpec], ref_template=_COMPONENT)[1]


def parse_route(document: object) -> RouteSpec:
    """Convert plain data to a route. Raises RouteInvalid, whose ``field`` is a path such as ``backends[0].weight``."""
    try:
        return msgspec.convert(document, RouteSpec)
    except msgspec.ValidationError as error:
        text, _, where = str(error).partition(" - at ")
    path = where.rpartition("$")[2].strip(".`")
    schema = _schema_at(path, key=where.startswith("`key`"))
    if found := _FIELD.match(text):
        name, known = found[2][:80], list(schema.get("properties", ()))
        field = f"{path}.{name}".lstrip(".")
        if found[1].startswith("missing"):
            raise RouteInvalid(f"{field} is missing", hint="add it", field=field)
        close = difflib.get_close_matches(name, known, n=1)
        hint = f"did you mean {close[0]}?" if close else f"known fields here: {', '.join(known)}"
        hint = _OTHER_FILES.get(field, hint)
        raise RouteInvalid(f"{field} is not a route field", hint=hint, field=field)
    hint = _HINT
    if "enum" in schema:
        hint = f"use one of {', '.join(schema['enum'])}"
    elif "pattern" in schema:
        hint = f"use a {schema.get('description', 'name of lowercase letters, digits and -')}"
    problem = "invalid value" if "regex" in text else text[0].lower() + text[1:200].replace("`", "")
    raise RouteInvalid(f"{path or 'the route'}: {problem}", hint=hint, field=path)


def _schema_at(path: str, *, key: bool) -> dict[str, Any]:
    """Return the JSON Schema of the value at a path, or of its keys."""
    schemas = route_schemas()

    def resolved(schema: dict[str, Any]) -> dict[str, Any]:
        schema = next((variant for variant in schema.get("anyOf", ()) if variant.get("type") != "null"), schema)
        return schemas[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema

    schema = schemas["RouteSpec"]
    for step in re.findall(r"\[[^\]]*\]|\w+", path):
        inner = schema.get("properties", {}).get(step) or schema.get("items") or schema.get("additionalProperties")
        schema = resolved(inner or {})
    return dict(schema.get("propertyNames", {}) if key else schema)
