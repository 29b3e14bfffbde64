from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray

from scheduler.state.paged import Page, Section, Value

PAGE_ROWS = 4096
"""Must be a power of two. Changing it makes existing snapshots unreadable."""
_FEW: Final = 64
"""Up to this many rows are read one by one, which is faster than scanning all pages."""
GENERATION: Final = "row_generation"

Int64s = NDArray[np.int64]


class Column:
    """A growable int64 column and a `Section`. Rows that were never written read as 0."""

    def __init__(self) -> None:
        self._pages: list[Int64s] = []
        self._cells: list[memoryview] = []
        """Memory views of the pages, three times faster for single rows. Those of frozen pages are read-only."""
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

    def gather(self, rows: Int64s) -> Int64s:
        """Return the values of the given rows, in that order."""
        if len(self._pages) == 1:
            return self._pages[0][rows]
        if len(rows) <= _FEW:
            return np.array(self.values_at(rows.tolist()), dtype=np.int64)
        out = np.empty(len(rows), dtype=np.int64)
        pages = rows // PAGE_ROWS
        for page in range(len(self._pages)):
            chosen = pages == page
            if chosen.any():
                out[chosen] = self._pages[page][rows[chosen] & (PAGE_ROWS - 1)]
        return out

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
        pages = rows // PAGE_ROWS
        for page in np.unique(pages).tolist():
            self._make_writable(page)
            yield self._pages[page], rows[pages == page] & (PAGE_ROWS - 1)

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

    def load(self, content: bytes) -> None:
        """Append a page from a snapshot."""
        if len(content) != PAGE_ROWS * 8:
            raise ValueError(f"a page of a column has {len(content)} bytes instead of {PAGE_ROWS * 8}")
        values = np.frombuffer(content, dtype="<i8")
        if values.any():
            values = values.astype(np.int64)
            self._add(values, _page(values, content))
        else:
            self._add(*_blank(PAGE_ROWS))

    def reencode(self) -> None:
        """Do nothing: integers have only one encoding."""


def fill(columns: Iterable[Column], row: int, values: Iterable[int]) -> None:
    """Write a new, zeroed row to several columns. Much faster than separate assignments."""
    page, cell = row // PAGE_ROWS, row & (PAGE_ROWS - 1)
    for column, value in zip(columns, values, strict=True):
        if value:
            try:
                column._cells[page][cell] = value
            except TypeError:
                column[row] = value


@lru_cache
def _blank(rows: int) -> tuple[Int64s, Page]:
    """Return the frozen page of zeros that all unwritten pages share."""
    zeros = np.zeros(rows, dtype=np.int64)
    zeros.flags.writeable = False
    return zeros, _page(zeros)


def _page(values: Int64s, content: bytes | None = None) -> Page:
    return Page(lambda: values.astype("<i8", copy=False).tobytes(), content)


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

    def free_rows(self) -> int:
        """Return the number of freed rows that are not reused yet."""
        return len(self._free)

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
