"""The base classes of the event declarations."""

from __future__ import annotations

from typing import Any

from msgspec import Struct


class Declaration(Struct, frozen=True, tag_field="k", forbid_unknown_fields=True):
    """The fields of one kind of trace event. The tag is the kind.

    A field with a default may be absent from an event. The default itself means nothing.
    """


class Applied(Declaration, frozen=True, kw_only=True):
    """The fields of an event that each replica emits when it applies a log entry."""

    index: int
    request: dict[str, Any] = {}
    """The `session` and `serial` of the command, if a client session made it."""
