"""The TypeScript declarations against which the JavaScript is checked."""

from __future__ import annotations

from typing import Literal

import msgspec

from chaos.report.picture import state
from tools.lint_javascript import declarations


class Link(msgspec.Struct):
    source: str = msgspec.field(name="from")
    state: Literal["open", "cut"] = "open"


class Network(msgspec.Struct):
    links: tuple[Link, ...]
    by_name: dict[str, Link | None]


def test_nested_structs_are_declared_once_with_the_names_of_their_json() -> None:
    assert [line.strip() for line in declarations("Api", [Network]).splitlines()] == [
        "declare namespace Api {",
        "interface Network {",
        '"links": Array<Link>;',
        '"by_name": Record<string, Link | null>;',
        "}",
        "interface Link {",
        '"from": string;',
        '"state": "open" | "cut";',
        "}",
        "}",
    ]


class Sparse(msgspec.Struct, omit_defaults=True):
    required: tuple[int, str]
    site: str | None = None
    next_run_ms: int | msgspec.UnsetType | None = msgspec.UNSET
    details: object = 0


def test_fields_that_the_json_may_lack_are_optional() -> None:
    assert [line.strip() for line in declarations("Api", [Sparse]).splitlines()[2:-2]] == [
        '"required": [number, string];',
        '"site"?: string;',
        '"next_run_ms"?: number | null;',
        '"details"?: unknown;',
    ]


def test_structs_with_the_same_name_are_not_merged() -> None:
    declared = declarations("Api", [Network, state.Network])

    assert "interface Network {" in declared
    assert "interface StateNetwork {" in declared
