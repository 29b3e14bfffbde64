"""Every JSON route declares its response, and OpenAPI describes all of it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, get_args

import msgspec
import pytest
from msgspec import Struct, inspect

from cluster.http.server import JSON, Route
from testbed.routes import all_routes

FREE_FORM = {"FieldChange.before", "FieldChange.after", "JobSpecification.specification"}
"""The fields that may hold any JSON value."""
JSON_ROUTES = [route for route in all_routes() if route.media == JSON]


def untyped_fields(info: inspect.Type, where: str = "the response") -> Iterator[str]:
    """Yield the fields, at any depth, about whose content OpenAPI would say nothing."""
    match info:
        case inspect.AnyType() | inspect.RawType() | inspect.CustomType():
            yield where
        case inspect.StructType():
            for field in info.fields:
                yield from untyped_fields(field.type, f"{info.cls.__name__}.{field.name}")
        case (
            inspect.Metadata(type=inner) | inspect.CollectionType(item_type=inner) | inspect.DictType(value_type=inner)
        ):
            yield from untyped_fields(inner, where)
        case inspect.UnionType(types=members) | inspect.TupleType(item_types=members):
            for member in members:
                yield from untyped_fields(member, where)


def response_types(route: Route) -> tuple[Any, ...]:
    return get_args(route.returns) or (route.returns,)


@pytest.mark.parametrize("route", JSON_ROUTES, ids=lambda route: f"{route.method} {route.path}")
def test_response_is_fully_typed(route: Route) -> None:
    assert route.returns is not None, "declare the response with returns="
    for kind in response_types(route):
        assert set(untyped_fields(inspect.type_info(kind))) <= FREE_FORM


def test_untyped_content_is_found() -> None:
    class Loose(Struct):
        rows: list[dict[str, Any]] | None

    assert list(untyped_fields(inspect.type_info(Loose))) == ["Loose.rows"]
    assert list(untyped_fields(inspect.type_info(dict[str, Any]))) == ["the response"]


def test_schemas_of_request_bodies_do_not_replace_those_of_responses() -> None:
    kinds = [kind for route in JSON_ROUTES for kind in response_types(route)]
    _, of_responses = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    of_bodies = {name: schema for route in JSON_ROUTES if route.schemas for name, schema in route.schemas().items()}
    for name in of_bodies.keys() & of_responses.keys():
        assert list(of_bodies[name].get("properties", ())) == list(of_responses[name].get("properties", ())), name
