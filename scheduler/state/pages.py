"""Copy-on-write storage for the replicated state.

The state consists of sections, each split into pages: integer columns (`Column`), objects by number (`Objects`) and
single values (`Value`). Freezing a section returns its current pages, and the next write to a page goes to a copy. So a
freeze costs O(pages), and another thread can read the frozen pages. Stored values must be replaced, never modified in
place.
"""

from __future__ import annotations

import heapq
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final, Generic, Protocol, TypeVar, overload

import msgspec
import numpy as np
from numpy.typing import NDArray

from scheduler.state.deduplication import Loader, RowType, SharedValue, digest_of, encode, encode_page

OBJECTS_SHIFT: Final = 8
"""256 objects per page, so that copying a page on its first write takes microseconds."""
PAGE_BYTES_MAX: Final = 256 << 20
"""Must hold the largest page, and the largest row: see `scheduler.state.deduplication`."""
KEPT_BYTES_MAX: Final = 16 << 10
"""A page that is larger after compression is not kept in that form, which could double the memory of a state."""

_COMPRESSION: Final = 1
T = TypeVar("T")
D = TypeVar("D")

PAGE_ROWS = 4096
"""Must be a power of two. Changing it makes existing snapshots unreadable."""
_FEW_PER_PAGE: Final = 24
"""Reading this many rows one by one takes as long as copying a page."""
GENERATION: Final = "row_generation"


class Page:
    """An immutable page.

    Attributes:
        value: The data in memory, which several stores may share.
        packed: The compressed content, if it was kept from an earlier snapshot. The page then has no shared values.
    """

    __slots__ = ("_digest", "_encode", "packed", "value")

    def __init__(self, value: Any, encode: Callable[[Any], Iterable[SharedValue | bytes]]) -> None:
        """`encode` returns the `parts` of the value."""
        self.value = value
        self.packed: bytes | None = None
        self._encode = encode
        self._digest: bytes | None = None

    def keep(self, packed_content: bytes, digest: bytes) -> None:
        """Remember how a page without shared values is stored, so that the next snapshot need not encode it."""
        self._digest = digest
        if len(packed_content) <= KEPT_BYTES_MAX:
            self.packed = packed_content

    def digest(self) -> bytes:
        """Return the digest of the content, computed once. It covers the shared values through their references."""
        if self._digest is None:
            for _ in self.parts():
                pass
        assert self._digest is not None, "the last part is the content"
        return self._digest

    def parts(self) -> Iterator[SharedValue | bytes]:
        """Yield the shared values that the page refers to, and last its content. Caches the digest."""
        for part in self._encode(self.value):
            if self._digest is None and isinstance(part, bytes):
                self._digest = digest_of(part)
            yield part


class Section(Protocol):
    """One named part of the replicated state."""

    def freeze(self) -> Sequence[Page]:
        """Return the current pages."""
        ...

    def load(self, content: bytes, loader: Loader) -> None:
        """Append a page from a snapshot. Raise ValueError or msgspec.DecodeError if it is invalid."""
        ...

    def adopt(self, page: Page) -> None:
        """Append a frozen page of the same section of another store, without copying it."""
        ...


def packed(content: bytes) -> bytes:
    """Compress data for a snapshot."""
    return zlib.compress(content, _COMPRESSION)


def unpacked(data: bytes) -> bytes:
    """Invert `packed`. Raise ValueError if the data is invalid or too large."""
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
        loaded: Returns an equal value for one that was decoded, whose parts it may share with other values.
    """

    def __init__(self, kind: Any, loaded: Callable[[T], T] | None = None) -> None:
        self._pages: list[dict[int, T]] = []
        self._frozen: list[Page | None] = []
        self._count = 0
        self._type = RowType(kind, loaded)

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
            if not self._pages[page]:
                self._pages[page] = {}  # a dict never shrinks, and some numbers are never used again

    def items(self) -> Iterator[tuple[int, T]]:
        """Yield (number, value) pairs, ascending."""
        for page in self._pages:
            yield from sorted(page.items())

    def snapshot(self) -> Objects[T]:
        """Return a copy-on-write snapshot in O(pages)."""
        copy: Objects[T] = object.__new__(Objects)
        self.freeze()
        copy._pages, copy._frozen = list(self._pages), list(self._frozen)
        copy._count, copy._type = self._count, self._type
        return copy

    def freeze(self) -> list[Page]:
        """Return the current pages."""
        for number, page in enumerate(self._frozen):
            if page is None:
                self._frozen[number] = self._page(self._pages[number])
        return [page for page in self._frozen if page is not None]

    def load(self, content: bytes, loader: Loader) -> None:
        """Append a page from a snapshot. Raise ValueError or msgspec.DecodeError if it is invalid."""
        first = len(self._pages) << OBJECTS_SHIFT
        values = loader.rows(content, self._type)
        if any(not first <= number < first + (1 << OBJECTS_SHIFT) for number in values):
            raise ValueError(f"page {len(self._pages)} holds the number of another page")
        # Not the digest of `content`: if another version wrote it, the values now encode with other fields.
        self.adopt(self._page(values))

    def adopt(self, page: Page) -> None:
        """Append a frozen page of another store."""
        self._pages.append(page.value)
        self._frozen.append(page)
        self._count += len(page.value)

    def _page(self, values: dict[int, T]) -> Page:
        return Page(values, partial(encode_page, row_type=self._type))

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
        """Return the current pages."""
        return [Page(self._get(), lambda value: (encode(value),))]

    def load(self, content: bytes, loader: Loader) -> None:
        """Append a page from a snapshot. Raise ValueError or msgspec.DecodeError if it is invalid."""
        self._put(self._decoder.decode(content))

    def adopt(self, page: Page) -> None:
        """Take the value of a frozen page of another store."""
        self._put(page.value)


Int64s = NDArray[np.int64]


class Column:
    """A growable int64 column and a `Section`. Rows that were never written read as 0."""

    def __init__(self) -> None:
        self._pages: list[Int64s] = []
        self._cells: list[memoryview] = []
        """Memory views of the pages, three times faster for single rows. Views of frozen pages are read-only."""
        self._frozen: list[Page | None] = []

    def grow(self, rows: int) -> None:
        """Grow to at least `rows` rows. A page uses memory only after its first write."""
        while len(self._pages) * PAGE_ROWS < rows:
            self._add(*_blank(PAGE_ROWS))

    def _add(self, page: Int64s, frozen: Page | None) -> None:
        self._pages.append(page)
        self._cells.append(page.data if frozen is None else page.data.toreadonly())
        self._frozen.append(frozen)

    def __getitem__(self, row: int) -> int:
        value: int = self._cells[row // PAGE_ROWS][row & (PAGE_ROWS - 1)]
        return value

    def __setitem__(self, row: int, value: int) -> None:
        page, cell = row // PAGE_ROWS, row & (PAGE_ROWS - 1)
        try:
            self._cells[page][cell] = value
        except TypeError:  # the page is frozen; checking before every write would cost more
            self._make_writable(page)
            self._cells[page][cell] = value

    def pages(self) -> int:
        """Return the number of pages."""
        return len(self._pages)

    def dense(self, rows: int) -> Int64s:
        """Return a copy of the first `rows` rows."""
        if rows == 0:
            return np.zeros(0, dtype=np.int64)
        pages = self._pages[: (rows - 1) // PAGE_ROWS + 1]
        return np.concatenate(pages)[:rows]

    def values_at(self, rows: Iterable[int]) -> list[int]:
        """Return the values of a few rows as Python integers."""
        cells, within = self._cells, PAGE_ROWS - 1
        return [cells[row // PAGE_ROWS][row & within] for row in rows]

    def put_many(self, values: Mapping[int, int]) -> None:
        """Write a value to each of a few rows."""
        cells, within = self._cells, PAGE_ROWS - 1
        for row, value in values.items():
            try:
                cells[row // PAGE_ROWS][row & within] = value
            except TypeError:  # the page is frozen
                self[row] = value

    def gather(self, rows: Int64s) -> Int64s:
        """Return the values of the given rows, in that order."""
        if len(self._pages) == 1:
            return self._pages[0][rows]
        if len(rows) > 2 * _FEW_PER_PAGE:
            first, last = max(0, int(rows.min()) // PAGE_ROWS), int(rows.max()) // PAGE_ROWS
            if len(rows) > _FEW_PER_PAGE * (last - first):
                values: Int64s = np.concatenate(self._pages[first : last + 1])[rows - first * PAGE_ROWS]
                return values
        return np.array(self.values_at(rows.tolist()), dtype=np.int64)

    def scatter(self, rows: Int64s, value: int) -> None:
        """Write one value to many rows."""
        for page, cells in self._writable_pages(rows):
            page[cells] = value

    def add(self, rows: Int64s, amount: int) -> None:
        """Add an amount to many distinct rows."""
        for page, cells in self._writable_pages(rows):
            page[cells] += amount

    def _writable_pages(self, rows: Int64s) -> Iterator[tuple[Int64s, Int64s]]:
        """Yield each writable page that holds some of the rows, with their offsets in it."""
        if len(self._pages) == 1 and len(rows):
            self._make_writable(0)
            yield self._pages[0], rows
            return
        rows = np.sort(rows)
        start = 0
        while start < len(rows):
            page = rows.item(start) // PAGE_ROWS
            end = int(rows.searchsorted((page + 1) * PAGE_ROWS))
            self._make_writable(page)
            yield self._pages[page], rows[start:end] & (PAGE_ROWS - 1)
            start = end

    def _make_writable(self, page: int) -> None:
        if self._frozen[page] is not None:
            self._pages[page] = self._pages[page].copy()
            self._cells[page] = self._pages[page].data
            self._frozen[page] = None

    def snapshot(self) -> Column:
        """Return a copy-on-write snapshot in O(pages)."""
        copy = Column()
        self.freeze()
        copy._pages, copy._cells, copy._frozen = list(self._pages), list(self._cells), list(self._frozen)
        return copy

    def freeze(self) -> list[Page]:
        """Return the current pages. Later writes go to copies."""
        for number, page in enumerate(self._frozen):
            if page is None:
                self._frozen[number] = _page(self._pages[number])
                self._cells[number] = self._cells[number].toreadonly()
        return [page for page in self._frozen if page is not None]

    def load(self, content: bytes, loader: Loader) -> None:
        """Append a page from a snapshot."""
        if len(content) != PAGE_ROWS * 8:
            raise ValueError(f"a page of a column has {len(content)} bytes instead of {PAGE_ROWS * 8}")
        values = np.frombuffer(content, dtype="<i8")
        if values.any():
            values = values.astype(np.int64)
            self._add(values, _page(values))
        else:
            self._add(*_blank(PAGE_ROWS))

    def keep_last(self, packed_content: bytes, digest: bytes) -> None:
        """Call `Page.keep` on the page that was just loaded, unless it is the blank one that all stores share."""
        page = self._frozen[-1]
        if page is not None and page is not _blank(PAGE_ROWS)[1]:
            page.keep(packed_content, digest)

    def adopt(self, page: Page) -> None:
        """Append a frozen page of another store."""
        self._add(page.value, page)


def fill(rows: Sequence[int], values: Mapping[Column, int]) -> None:
    """Give new, zeroed rows one value for each column. Much faster than separate assignments."""
    cells_by_page: dict[int, list[int]] = {}
    for row in rows:
        cells_by_page.setdefault(row // PAGE_ROWS, []).append(row & (PAGE_ROWS - 1))
    for page, cells in cells_by_page.items():
        for column, value in values.items():
            if not value:
                continue  # a page of zeros uses no memory
            if column._frozen[page] is not None:
                column._make_writable(page)
            view = column._cells[page]
            for cell in cells:
                view[cell] = value


@lru_cache
def _blank(rows: int) -> tuple[Int64s, Page]:
    """Return the frozen page of zeros that all unwritten pages share."""
    zeros = np.zeros(rows, dtype=np.int64)
    zeros.flags.writeable = False
    return zeros, _page(zeros)


def _page(values: Int64s) -> Page:
    return Page(values, lambda cells: (cells.astype("<i8", copy=False).tobytes(),))


class Table:
    """Columns with a common set of rows. The most recently freed row is reused first.

    The `row_generation` column counts how often each row was freed. A row number is valid for one generation only.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.columns: dict[str, Column] = {name: Column() for name in (*names, GENERATION)}
        self.rows = 0
        self._free: list[int] = []

    def new_row(self) -> int:
        """Allocate a row of zeros."""
        if self._free:
            return self._free.pop()
        row = self.rows
        self.rows += 1
        if row % PAGE_ROWS == 0:
            for column in self.columns.values():
                column.grow(row + 1)
        return row

    def free_row(self, row: int) -> None:
        """Zero a row and free it."""
        for name, column in self.columns.items():
            if name == GENERATION:
                column[row] += 1
            elif column[row]:  # avoid copying a page that does not change
                column[row] = 0
        self._free.append(row)

    def free_many(self, rows: Int64s) -> None:
        """Free several rows, in order."""
        for name, column in self.columns.items():
            if name == GENERATION:
                column.add(rows, 1)
            elif column.gather(rows).any():
                column.scatter(rows, 0)
        self._free.extend(rows.tolist())

    def rows_used(self) -> int:
        """Return the number of rows in use."""
        return self.rows - len(self._free)

    def snapshot(self) -> Table:
        """Return a copy-on-write snapshot in O(pages)."""
        copy = Table(())
        copy.columns = {name: column.snapshot() for name, column in self.columns.items()}
        copy.rows, copy._free = self.rows, self._free.copy()
        return copy

    def sections(self, name: str) -> dict[str, Section]:
        """Return the table's sections, with names that start with `name`."""
        rows: Value[tuple[int, tuple[int, ...]]] = Value(
            tuple[int, tuple[int, ...]], lambda: (self.rows, tuple(self._free)), self._put_rows
        )
        return {f"{name}/rows": rows} | {f"{name}/{column}": self.columns[column] for column in self.columns}

    def finish_loading(self) -> None:
        """Check the column sizes after loading, and grow columns that the snapshot did not have."""
        pages = (self.rows + PAGE_ROWS - 1) // PAGE_ROWS
        for name, column in self.columns.items():
            if column.pages() not in (0, pages):
                raise ValueError(f"column {name} has {column.pages()} pages, its table {pages}")
            column.grow(self.rows)

    def _put_rows(self, value: tuple[int, tuple[int, ...]]) -> None:
        self.rows, free = value
        self._free = list(free)
        if any(not 0 <= row < self.rows for row in free):
            raise ValueError("a free row is outside of its table")


class NamedRows(Generic[T]):
    """Immutable rows, looked up by name and stored by number.

    A new row gets the smallest free number, so a replica restored from a snapshot numbers rows like the others.

    Args:
        kind: The row type, for decoding.
        name_of: Returns the name of a row.
    """

    def __init__(self, kind: Any, name_of: Callable[[T], str]) -> None:
        self.rows: Objects[T] = Objects(kind)
        """The replicated part."""
        self.number_of: dict[str, int] = {}
        self._name_of = name_of
        self._free: list[int] = []
        """A heap of the free numbers below the highest ever used."""

    def __len__(self) -> int:
        return len(self.number_of)

    def __contains__(self, name: str) -> bool:
        return name in self.number_of

    def __iter__(self) -> Iterator[T]:
        """Iterate over the rows in order of their names."""
        return (self.rows[self.number_of[name]] for name in sorted(self.number_of))

    def get(self, name: str) -> T | None:
        """Return the row with this name, if any."""
        number = self.number_of.get(name)
        return None if number is None else self.rows[number]

    def put(self, row: T) -> int:
        """Add or replace a row, and return its number."""
        name = self._name_of(row)
        number = self.number_of.get(name)
        if number is None:
            number = heapq.heappop(self._free) if self._free else len(self.number_of)
            self.number_of[name] = number
        self.rows[number] = row
        return number

    def remove(self, name: str) -> int:
        """Remove an existing row, and return its number."""
        number = self.number_of.pop(name)
        self.rows.discard(number)
        heapq.heappush(self._free, number)
        return number

    def rebuild(self) -> None:
        """Rebuild the name index and free list after loading. Raise ValueError on a duplicate name."""
        numbers = {self._name_of(row): number for number, row in self.rows.items()}
        if len(numbers) != len(self.rows):
            raise ValueError("two rows have the same name")
        self.number_of = numbers
        self._free = [number for number in range(max(numbers.values(), default=0)) if number not in self.rows]
