from __future__ import annotations

from collections.abc import Mapping
from typing import Generic, TypeVar
from urllib.parse import unquote

from msgspec import Struct

Row = TypeVar("Row")


class Found(Struct, Generic[Row], frozen=True):
    """A matched path template, with its routes by method and the values of its parameters."""

    path: str
    by_method: Mapping[str, Row]
    parameters: dict[str, str]


class Paths(Generic[Row]):
    """Matches paths against templates such as ``/v1/jobs/{namespace}/{name}``.

    A parameter matches one whole segment. If several templates match, the one added first wins.
    """

    def __init__(self) -> None:
        self._templates: dict[str, _Template[Row]] = {}
        self._by_length: dict[int, list[_Template[Row]]] = {}

    def add(self, path: str, method: str, row: Row) -> None:
        """Register a route. Each combination of path and method may be added once."""
        template = self._templates.get(path)
        if template is None:
            template = self._templates[path] = _Template(path)
            self._by_length.setdefault(template.length, []).append(template)
        assert method not in template.rows, f"{method} {path} is registered twice"
        template.rows[method] = row

    def find(self, path: str) -> Found[Row] | None:
        """Match a percent-encoded path, or return None."""
        segments = path.split("/")
        if "%" in path:
            segments = [unquote(segment) for segment in segments]
        for template in self._by_length.get(len(segments), ()):
            for place, word in template.words:
                if segments[place] != word:
                    break
            else:
                parameters = {name: segments[place] for place, name in template.names}
                if all(parameters.values()):
                    return Found(template.path, template.rows, parameters)
        return None


class _Template(Generic[Row]):
    """A path template. Literal segments are compared last to first, because many templates share a prefix."""

    __slots__ = ("length", "names", "path", "rows", "words")

    def __init__(self, path: str) -> None:
        segments = list(enumerate(path.split("/")))
        self.path = path
        self.length = len(segments)
        self.words = [(place, each) for place, each in reversed(segments) if not each.startswith("{")]
        self.names = [(place, each[1:-1]) for place, each in segments if each.startswith("{")]
        self.rows: dict[str, Row] = {}
