"""Decode responses, also those of a newer replica."""

from __future__ import annotations

from typing import Any, TypeVar

import msgspec

from cluster.serialization.responses import convert_response
from skerry.errors import UnexpectedResponse

T = TypeVar("T")


def decode(raw: bytes, returns: type[T], method: str, path: str, *, strict: bool = False) -> T:
    """Decode the JSON response to a request. With `strict`, structs that reject unknown fields do so here too.

    Raises:
        UnexpectedResponse: The response does not have the type `returns`.
    """
    try:
        return msgspec.json.decode(raw, type=returns)
    except msgspec.ValidationError as error:
        if strict:
            raise UnexpectedResponse(method, path, str(error)) from None
    return convert(msgspec.json.decode(raw), returns, method, path)


def convert(response: dict[str, Any], returns: type[T], method: str, path: str) -> T:
    """Like `decode`, for a response that is parsed already. It may be changed."""
    try:
        return convert_response(response, returns)
    except msgspec.ValidationError as error:
        raise UnexpectedResponse(method, path, str(error)) from None
