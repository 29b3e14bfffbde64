from __future__ import annotations

from collections.abc import Mapping
from typing import Generic, TypeVar
from urllib.parse import unquote

from msgspec import Struct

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

    __slots__ = ("length", "names", "path", "routes", "literals")

    def __init__(self, path: str) -> None:
        segments = list(enumerate(path.split("/")))
        self.path = path
        self.length = len(segments)
        self.literals = [(index, segment) for index, segment in reversed(segments) if not segment.startswith("{")]
        self.names = [(index, segment[1:-1]) for index, segment in segments if segment.startswith("{")]
        self.routes: dict[str, RouteT] = {}
