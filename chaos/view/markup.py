"""The HTML elements from which reports are built."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from html import escape


def paragraph(text: str, style: str = "") -> str:
    """Escape a text as a paragraph. Return "" for an empty text."""
    return f'<p class="{style}">{escape(text)}</p>' if text else ""


def prose(text: str) -> str:
    """Escape a text that a person wrote as a paragraph, and show the parts in backticks as code."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", paragraph(text))


def card(title: str, body: str, style: str = "") -> str:
    """Frame a title and a body, which are already HTML. Return "" for an empty body."""
    return f'<section class="card {style}">{f"<h2>{title}</h2>" if title else ""}{body}</section>' if body else ""


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Build a table from cells that are already HTML. The first cell of a row is its header."""
    columns = "".join(f'<th scope="col">{name}</th>' for name in head)
    body = "".join(
        f'<tr><th scope="row">{name}</th>{"".join(f"<td>{cell}</td>" for cell in cells)}</tr>' for name, *cells in rows
    )
    return f"<table>{f'<thead><tr>{columns}</tr></thead>' if head else ''}<tbody>{body}</tbody></table>"
