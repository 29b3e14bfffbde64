"""Render the templates in ``templates/``.

Traces and results are untrusted, so every value is escaped unless it is `Markup`. Code that computes SVG shapes builds
them with `Markup.format`, which escapes its arguments in the same way.
"""

from __future__ import annotations

from importlib.resources import files
from typing import Final

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

NOTHING: Final = Markup()
"""Empty markup. Its `join` escapes the parts that are plain text."""

_TEMPLATES: Final = Environment(
    loader=PackageLoader("chaos.report.pages"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    keep_trailing_newline=True,
)
_TEMPLATES.filters["thousands"] = "{:,}".format


def render_template(name: str, /, **values: object) -> Markup:
    """Render a template. A value that it uses and that is missing raises `jinja2.UndefinedError`."""
    return Markup(_TEMPLATES.get_template(name).render(values))  # noqa: S704  the template has escaped its values


def read_asset(name: str) -> str:
    """Return a style sheet or script from ``assets/``."""
    return (files("chaos.report.pages") / "assets" / name).read_text(encoding="utf-8")
