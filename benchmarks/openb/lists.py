"""Read node and task lists in the format of Alibaba's ``cluster-trace-gpu-v2023`` (openb)."""

from __future__ import annotations

import csv
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import Struct

from scheduler.engine.rules.gpus import WHOLE
from scheduler.model.units import GPUS_MAX
from skerry.errors import UsageError

AMOUNT_MAX: Final = 1 << 40
ROWS_MAX: Final = 1_000_000
NODE_COLUMNS: Final = ("cpu_milli", "memory_mib", "gpu", "model")
TASK_COLUMNS: Final = ("cpu_milli", "memory_mib", "num_gpu", "gpu_milli")
"""``gpu_spec``, models separated by ``|``, is optional."""


class Node(Struct, frozen=True):
    """A row of the node list."""

    cpu_millicores: int
    memory_mib: int
    gpus: int
    model: str


class Task(Struct, frozen=True):
    """A row of the task list. Empty `models` accepts any GPU model."""

    cpu_millicores: int
    memory_mib: int
    gpu_thousandths: int = 0
    models: tuple[str, ...] = ()


class Lists(Struct, frozen=True):
    """The contents of both files."""

    nodes: list[Node]
    tasks: list[Task]

    @property
    def gpus(self) -> int:
        """The number of GPUs in the cluster."""
        return sum(node.gpus for node in self.nodes)


class Row(Struct, frozen=True):
    """A line of a file."""

    file: Path
    line: int
    cells: dict[str, str]

    def whole(self, column: str, most: int = AMOUNT_MAX) -> int:
        """A whole number from 0 to `most`."""
        text = (self.cells[column] or "").strip()
        if not (text.isascii() and text.isdigit() and len(text) <= 15 and int(text) <= most):
            raise self.fault(f"{column} is {text!r}", f"a whole number from 0 to {most}")
        return int(text)

    def fault(self, what: str, hint: str) -> UsageError:
        """What is wrong here."""
        return UsageError(f"{self.file}, line {self.line}: {what}", hint=hint)


def read_lists(nodes: Path, tasks: Path) -> Lists:
    """Both files.

    Raises:
        UsageError: one cannot be read, lacks a column, is empty, or has a line that makes no sense.
    """
    lists = Lists(
        [Node(row.whole("cpu_milli"), row.whole("memory_mib"), *_gpus(row)) for row in _rows(nodes, NODE_COLUMNS)],
        [_task(row) for row in _rows(tasks, TASK_COLUMNS)],
    )
    if not lists.gpus:
        raise UsageError(f"{nodes}: no node has a GPU", hint="the column is gpu")
    if not any(task.gpu_thousandths for task in lists.tasks):
        raise UsageError(f"{tasks}: no task asks for a GPU", hint="the column is num_gpu")
    return lists


def _gpus(row: Row) -> tuple[int, str]:
    return row.whole("gpu", GPUS_MAX), (row.cells["model"] or "").strip()


def _task(row: Row) -> Task:
    cpu, memory, gpus = row.whole("cpu_milli"), row.whole("memory_mib"), row.whole("num_gpu", GPUS_MAX)
    if not gpus:
        return Task(cpu, memory)
    share = row.whole("gpu_milli", WHOLE)
    if not share or (gpus > 1 and share < WHOLE):
        raise row.fault(f"{gpus} GPUs of {share} thousandths", "a share of one GPU, or whole ones")
    models = {model.strip() for model in (row.cells.get("gpu_spec") or "").split("|")} - {""}
    return Task(cpu, memory, gpus * share, tuple(sorted(models)))


def _rows(file: Path, columns: tuple[str, ...]) -> Iterator[Row]:
    try:
        with file.open(encoding="utf-8-sig", newline="") as text:
            reader = csv.DictReader(text)
            if missing := [name for name in columns if name not in (reader.fieldnames or ())]:
                raise UsageError(f"{file}, line 1: no column {', '.join(missing)}", hint=f"needed: {','.join(columns)}")
            count = 0
            for count, cells in enumerate(reader, 1):
                row = Row(file, reader.line_num, cells)
                if count > ROWS_MAX:
                    raise row.fault("too many lines", f"at most {ROWS_MAX}")
                yield row
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}", hint="name a list in the form of openb") from None
    except (UnicodeDecodeError, csv.Error) as error:
        raise UsageError(f"{file} is no list of values: {error}", hint="comma-separated text in UTF-8") from None
    if not count:
        raise UsageError(f"{file} is empty", hint="a line for each node or task, below the names of the columns")
