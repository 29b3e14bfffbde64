"""The TypeScript declarations against which the dashboard's JavaScript is checked."""

from __future__ import annotations

from typing import Literal

import msgspec

from tools.lint_javascript import declarations


class Link(msgspec.Struct):
    source: str = msgspec.field(name="from")
    state: Literal["open", "cut"] = "open"


class Network(msgspec.Struct):
    links: tuple[Link, ...]
    by_name: dict[str, Link | None]


def test_nested_structs_are_declared_once_with_the_names_of_their_json() -> None:
    assert [line.strip() for line in declarations(Network).splitlines()] == [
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
