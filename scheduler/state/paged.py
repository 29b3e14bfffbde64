"""Copy-on-write storage for the replicated state.

The state consists of sections, each split into pages: integer columns (`Column`), objects by number (`Objects`) and
single values (`Value`). Freezing a section returns its current pages, and the next write to a page goes to a copy. So a
freeze costs O(pages), and another thread can read the frozen pages. Stored values must be replaced, never modified in
place.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from typing import Any, Final, Generic, Protocol, TypeVar, overload

import msgspec

OBJECTS_SHIFT: Final = 8
"""256 objects per page, so that encoding a page holds the GIL for less than a millisecond."""
PAGE_BYTES_MAX: Final = 704 << 20
"""Must hold the largest valid page: 256 jobs with 10 revisions of 256 KiB each."""
DIGEST_BYTES: Final = 16

_COMPRESSION: Final = 1
T = TypeVar("T")
D = TypeVar("D")


class Page:
    """An immutable page."""

    __slots__ = ("_digest", "_encode")

    def __init__(self, encode: Callable[[], bytes], content: bytes | None = None) -> None:
        """`content` is the result of `encode`, if it is already known."""
        self._encode = encode
        self._digest = None if content is None else digest_of(content)

    def digest(self) -> bytes:
        """Return the digest of the content, computed once."""
        if self._digest is None:
            self._digest = digest_of(self._encode())
        return self._digest

    def packed(self) -> bytes:
        """Return the compressed content, and cache its digest."""
        content = self._encode()
        if self._digest is None:
            self._digest = digest_of(content)
        return zlib.compress(content, _COMPRESSION)


class Section(Protocol):
    """One named part of the replicated state."""

    def freeze(self) -> Sequence[Page]:
        """Return the current pages."""
        ...

    def load(self, content: bytes) -> None:
        """Append a page from a snapshot. Raise ValueError or msgspec.DecodeError if it is invalid."""
        ...

    def reencode(self) -> None:
        """Drop the cached digests of loaded pages, which another version may have encoded differently."""
        ...


def digest_of(content: bytes) -> bytes:
    """Return the digest of a page's content."""
    return blake2b(content, digest_size=DIGEST_BYTES).digest()


def unpacked(data: bytes) -> bytes:
    """Invert `Page.packed`. Raise ValueError if the data is invalid or too large."""
    inflate = zlib.decompressobj()
    try:
        content = inflate.decompress(data, PAGE_BYTES_MAX)
    except zlib.error as error:
        raise ValueError(f"a page cannot be decompressed: {error}") from None
    if not inflate.eof or inflate.unused_data:
        raise ValueError("a page is cut short, too large, or has something behind it")
    return content


class Objects(Generic[T]):
    """A `Section` that maps small integers to immutable values.

    Args:
        kind: The value type, for decoding.
    """

    def __init__(self, kind: Any) -> None:
        self._pages: list[dict[int, T]] = []
        self._frozen: list[Page | None] = []
        self._count = 0
        self._decoder = msgspec.msgpack.Decoder(list[tuple[int, kind]])

    def __len__(self) -> int:
        return self._count

    def __contains__(self, number: int) -> bool:
        page = number >> OBJECTS_SHIFT
        return 0 <= page < len(self._pages) and number in self._pages[page]

    def __getitem__(self, number: int) -> T:
        return self._pages[number >> OBJECTS_SHIFT][number]

    def __setitem__(self, number: int, value: T) -> None:
        page = number >> OBJECTS_SHIFT
        while len(self._pages) <= page:
            self._pages.append({})
            self._frozen.append(None)
        if self._frozen[page] is not None:
            self._make_writable(page)
        values = self._pages[page]
        self._count -= len(values)
        values[number] = value
        self._count += len(values)

    @overload
    def get(self, number: int) -> T | None: ...

    @overload
    def get(self, number: int, default: D) -> T | D: ...

    def get(self, number: int, default: Any = None) -> Any:
        """Return the value of `number`, or `default`."""
        page = number >> OBJECTS_SHIFT
        return self._pages[page].get(number, default) if 0 <= page < len(self._pages) else default

    def discard(self, number: int) -> None:
        """Remove the value of `number`, if any."""
        page = number >> OBJECTS_SHIFT
        if 0 <= page < len(self._pages) and number in self._pages[page]:
            if self._frozen[page] is not None:
                self._make_writable(page)
            del self._pages[page][number]
            self._count -= 1

    def items(self) -> Iterator[tuple[int, T]]:
        """Yield (number, value) pairs, ascending."""
        for page in self._pages:
            yield from sorted(page.items())

    def snapshot(self) -> Objects[T]:
        """Return a copy-on-write snapshot in O(pages)."""
        copy: Objects[T] = object.__new__(Objects)
        self.freeze()
        copy._pages, copy._frozen = list(self._pages), list(self._frozen)
        copy._count, copy._decoder = self._count, self._decoder
        return copy

    def freeze(self) -> list[Page]:
        """See `Section`."""
        for number, page in enumerate(self._frozen):
            if page is None:
                self._frozen[number] = _objects_page(self._pages[number])
        return [page for page in self._frozen if page is not None]

    def load(self, content: bytes) -> None:
        """See `Section`."""
        first = len(self._pages) << OBJECTS_SHIFT
        values = dict(self._decoder.decode(content))
        if any(not first <= number < first + (1 << OBJECTS_SHIFT) for number in values):
            raise ValueError(f"page {len(self._pages)} holds the number of another page")
        self._pages.append(values)
        self._frozen.append(_objects_page(values, content))
        self._count += len(values)

    def reencode(self) -> None:
        """See `Section`."""
        self._frozen = [None] * len(self._pages)

    def _make_writable(self, page: int) -> None:
        self._pages[page] = dict(self._pages[page])
        self._frozen[page] = None


class Value(Generic[T]):
    """A `Section` that holds one small value.

    Args:
        kind: The value type, for decoding.
        get: Returns the current value, which must not be modified afterwards.
        put: Receives a loaded value.
    """

    def __init__(self, kind: type[T], get: Callable[[], T], put: Callable[[T], None]) -> None:
        self._get = get
        self._put = put
        self._decoder: msgspec.msgpack.Decoder[T] = msgspec.msgpack.Decoder(kind)

    def freeze(self) -> list[Page]:
        """See `Section`."""
        return [_value_page(self._get())]

    def load(self, content: bytes) -> None:
        """See `Section`."""
        self._put(self._decoder.decode(content))

    def reencode(self) -> None:
        """Do nothing: no encoding is cached."""


def _objects_page(values: dict[int, Any], content: bytes | None = None) -> Page:
    return Page(lambda: _encoded(sorted(values.items())), content)


def _value_page(value: Any) -> Page:
    return Page(lambda: _encoded(value))


def _encoded(value: Any) -> bytes:
    return msgspec.msgpack.encode(value, order="deterministic")
