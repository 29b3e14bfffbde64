"""JSON files that users keep, each with a format number. A later version reads all earlier formats."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

import msgspec

from cluster.errors import FormatTooNew

FORMAT_FIELD: Final = "format"
UNNUMBERED: Final = 0
"""The format of a file without a number. Releases up to 0.4.0 wrote those."""

T = TypeVar("T")


def too_new(source: object, found: int, newest: int, *, label: str = "format") -> FormatTooNew:
    """Return the error for a file whose format is above the `newest` that this version reads."""
    return FormatTooNew(
        f"{source} has {label} {found}, from a newer version of Skerry; this one reads up to format {newest}",
        hint="upgrade Skerry",
    )


class StoredFormat(Generic[T]):
    """Encode and decode one kind of file, or one kind of line in a file.

    The number is a field of the JSON object, and not of the struct. API responses, log entries and ``-o json`` share
    these structs, and have versions of their own.

    Args:
        type_: The struct.
        number: The format that this version writes. Raise it if a field is removed or changes its meaning, or if a new
            one has no default that fits older files.
        upgrade: Takes decoded JSON and its format, which is below `number`, and returns JSON of the current format.
    """

    def __init__(self, type_: type[T], number: int, upgrade: Callable[[Any, int], Any] | None = None) -> None:
        self.number = number
        self._type = type_
        self._upgrade = upgrade
        # Files are read in threads, and two threads that make msgspec inspect a struct at once can crash Python.
        self._inspected = msgspec.json.Decoder(type_)

    def encode(self, value: T) -> bytes:
        """Return the value as one line of JSON, with its newline."""
        return msgspec.json.encode({FORMAT_FIELD: self.number, **msgspec.to_builtins(value)}) + b"\n"

    def encode_indented(self, value: T) -> bytes:
        """Like `encode`, for a file that people read."""
        return msgspec.json.format(self.encode(value)) + b"\n"

    def decode(self, data: bytes, source: object) -> T:
        """Decode any format up to the current one. `source` names the file in an error.

        Raises:
            FormatTooNew: A newer version wrote it.
            msgspec.DecodeError: It is malformed. See `DECODE_ERRORS` for two more exceptions.
        """
        document = msgspec.json.decode(data)
        found = document.pop(FORMAT_FIELD, UNNUMBERED) if isinstance(document, dict) else UNNUMBERED
        if type(found) is not int or found < UNNUMBERED:
            raise msgspec.ValidationError(f"Expected a format number - at `$.{FORMAT_FIELD}`")
        if found > self.number:
            raise too_new(source, found, self.number)
        if found < self.number and self._upgrade is not None:
            try:
                document = self._upgrade(document, found)
            except (LookupError, TypeError, ValueError, AttributeError) as error:  # it runs before any validation
                raise msgspec.ValidationError(f"Not a valid file of its format: {error!r}") from None
        return msgspec.convert(document, self._type, str_keys=True)
