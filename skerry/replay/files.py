"""Read the text files of a replay, plain or gzipped, with limits and with the location of every error."""

from __future__ import annotations

import csv
import gzip
import io
import math
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeVar

from msgspec import Struct

from cluster.serialization.stored import StoredFormat
from scheduler.model.features.learning import MODEL_BYTES_MAX, decode_model
from skerry.errors import BadReplayInput

LINE_CHARS_MAX: Final = 1 << 20
FILE_CHARS_MAX: Final = 1 << 28
"""After decompression."""
LINES_MAX: Final = 2_000_000
AMOUNT_MAX: Final = 1 << 40
_NOT_TEXT: Final = re.compile("[\0\udc80-\udcff]")
_CSV_FIELD: Final = re.compile(r'(?:^|(?<=,))(?:"(?:[^"]|"")*"|[^,]*)')
T = TypeVar("T")


def error_at(file: Path, line: int, column: int, problem: str, hint: str) -> BadReplayInput:
    """Return an error that starts with ``file:line:column``. Lines and columns count from 1, columns in characters."""
    return BadReplayInput(f"{file}:{line}:{column}: {problem}", hint=hint, file=str(file), line=line, column=column)


class Row(Struct, frozen=True):
    """A line of a table. `columns` maps each column's name to its position in `cells`."""

    file: Path
    line: int
    text: str
    cells: Sequence[str]
    columns: Mapping[str, int]
    is_csv: bool = True
    """If false, white space separates the cells."""

    def get(self, name: str) -> str:
        """Return a cell's text, or "" if the table has no such column."""
        return self.cells[self.columns[name]].strip() if name in self.columns else ""

    def number(self, name: str, low: float = 0, high: float = AMOUNT_MAX) -> float:
        """Return a cell as a number from `low` to `high`. Raises BadReplayInput."""
        try:
            value = float(self.get(name))
        except ValueError:
            value = math.nan
        if not low <= value <= high:
            raise self.error(name, f"{name} is {self.get(name)[:40]!r}", f"write a number from {low} to {high}")
        return value

    def whole(self, name: str, low: int = 0, high: int = AMOUNT_MAX) -> int:
        """Like `number`, for a whole number."""
        if not (value := self.number(name, low, high)).is_integer():
            raise self.error(name, f"{name} is {self.get(name)[:40]!r}", "write a whole number")
        return int(value)

    def error(self, name: str, problem: str, hint: str) -> BadReplayInput:
        """Return an error located at a cell."""
        return self._error(self.columns[name], problem, hint)

    def check_width(self, width: int) -> None:
        """Raise BadReplayInput unless the line has this many cells."""
        if len(self.cells) != width:
            raise self._error(width, f"the line has {len(self.cells)} fields", f"every line needs {width}")

    def _error(self, position: int, problem: str, hint: str) -> BadReplayInput:
        starts = [found.start() for found in re.finditer(_CSV_FIELD if self.is_csv else r"\S+", self.text)]
        start = starts[position] if position < len(starts) else len(self.text)
        return error_at(self.file, self.line, start + 1, problem, hint)


def read_lines(file: Path) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line of a UTF-8 file, which may be gzipped.

    Raises:
        BadReplayInput: The file cannot be read, is not text, or exceeds a limit.
    """
    number = chars = 0
    try:
        with file.open("rb") as raw:
            data = gzip.GzipFile(fileobj=raw) if raw.peek(2)[:2] == b"\x1f\x8b" else raw
            text = io.TextIOWrapper(data, encoding="utf-8-sig", errors="surrogateescape")
            while line := text.readline(LINE_CHARS_MAX + 1):
                number, chars = number + 1, chars + len(line)
                if found := _NOT_TEXT.search(line):
                    raise error_at(file, number, found.start() + 1, "this is not text", "use UTF-8, plain or gzipped")
                if len(line) > LINE_CHARS_MAX:
                    raise error_at(file, number, 1, "the line is too long", f"the limit is {LINE_CHARS_MAX} characters")
                if chars > FILE_CHARS_MAX or number > LINES_MAX:
                    hint = f"the limits are {LINES_MAX} lines and {FILE_CHARS_MAX >> 20} MiB; replay a part of it"
                    raise error_at(file, number, 1, "the file is too large", hint)
                yield number, line.rstrip("\n")
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise error_at(file, number + 1, 1, f"the gzip data is damaged: {error}", "copy the file again") from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise BadReplayInput(f"{file} cannot be read: {reason}", hint="check the path and its permissions") from None


def read_csv(file: Path, required: Sequence[str] = ()) -> Iterator[Row]:
    """Yield the rows below the header of a CSV file. Blank lines are skipped, and a cell cannot span lines.

    Raises:
        BadReplayInput: As `read_lines`. Also if a column is missing or repeated, a line has another number of cells
            than the header, or there are no rows.
    """
    columns: dict[str, int] = {}
    rows = 0
    for number, text in read_lines(file):
        if not text.strip():
            continue
        try:
            row = Row(file, number, text, next(csv.reader([text], strict=True)), columns)
        except csv.Error as error:
            raise error_at(file, number, text.find('"') + 1 or 1, f"invalid CSV: {error}", "check the quotes") from None
        if columns:
            row.check_width(len(columns))
            rows += 1
            yield row
            continue
        for position, name in enumerate(cell.strip() for cell in row.cells):
            is_repeated, columns[name] = name in columns, position
            if is_repeated:
                raise row.error(name, f"the column {name[:40]!r} is repeated", "give each column its own name")
        if missing := [name for name in required if name not in columns]:
            raise error_at(file, number, 1, f"there is no column {missing[0]}", f"needed: {','.join(required)}")
    if not rows:
        raise error_at(file, 1, 1, "the table has no rows", "write a header, and one row per line below it")


def read_model(file: Path, kind: StoredFormat[T]) -> T:
    """Read a model file. Raises BadReplayInput."""
    try:
        with file.open("rb") as stream:
            return decode_model(stream.read(MODEL_BYTES_MAX + 1), kind)
    except OSError as error:
        raise BadReplayInput(f"{file} cannot be read: {error.strerror}", hint="check the path") from None
    except ValueError as error:
        raise BadReplayInput(f"{file}: {error}", hint="use a file that `skerry policy train` wrote") from None
