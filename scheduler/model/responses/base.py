"""The fields that responses share.

Every response has ``"v": 1``, the version of its format. It is a tag rather than a field, so that a response can extend
a list's item. With ``omit_defaults``, a field that has its default is absent from the JSON. Fields are described in the
class's docstring, because OpenAPI shows only that.
"""

from __future__ import annotations

from msgspec import Struct


class Response(Struct, frozen=True, kw_only=True, tag_field="v", tag=1):
    """A response. By itself, it only confirms the request."""


class WriteResponse(Response, frozen=True, kw_only=True):
    """A committed write, with its log index and what it did, such as ``created`` or ``unchanged``."""

    index: int
    outcome: str


class PageResponse(Response, frozen=True, kw_only=True, omit_defaults=True):
    """One page of a list, read at the log index `index`. The last page has no `next_token`."""

    index: int
    next_token: str = ""
