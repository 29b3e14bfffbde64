"""Paged columns and the queue of pending allocations."""

from __future__ import annotations

import timeit

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from scheduler.state.deduplication import Loader
from scheduler.state.pages import PAGE_ROWS, Column, Table, fill
from scheduler.state.tables.queue import PendingAllocations


def test_a_column_grows_by_pages_and_reads_zero_where_nothing_was_written() -> None:
    column = Column()
    column.grow(PAGE_ROWS + 1)
    column[PAGE_ROWS] = 7
    assert (column[0], column[PAGE_ROWS], column[PAGE_ROWS - 1]) == (0, 7, 0)
    assert len(column.dense(PAGE_ROWS + 1)) == PAGE_ROWS + 1


def test_gather_reads_rows_across_pages_in_the_order_asked() -> None:
    column = Column()
    column.grow(3 * PAGE_ROWS)
    rows = [2 * PAGE_ROWS + 5, 1, PAGE_ROWS, 0, 3 * PAGE_ROWS - 1]
    for row in rows:
        column[row] = row * 10
    assert column.gather(np.array(rows)).tolist() == [row * 10 for row in rows]


def test_frozen_pages_do_not_see_later_writes() -> None:
    column = Column()
    column.grow(3 * PAGE_ROWS)
    column[1], column[PAGE_ROWS], column[2 * PAGE_ROWS] = 5, 6, 7
    frozen, still = column.freeze(), column.snapshot()
    before = [list(page.parts()) for page in frozen]
    column[1] = 50
    column[2] = 51
    fill([PAGE_ROWS + 1], {column: 52, still: 0})
    assert (still[1], still[2], column[1], column[2]) == (5, 0, 50, 51)
    assert (still[PAGE_ROWS + 1], column[PAGE_ROWS + 1]) == (0, 52)
    assert [list(page.parts()) for page in frozen] == before
    assert frozen[2] is column.freeze()[2], "an untouched page is shared, not copied"
    assert frozen[0] is not column.freeze()[0]
    assert frozen[1] is not column.freeze()[1]


def test_unwritten_pages_use_no_memory() -> None:
    table = Table(["a", "b"])
    rows = [table.new_row() for _ in range(PAGE_ROWS + 1)]
    table.columns["a"][rows[0]] = 9
    table.free_row(rows[0])
    table.free_many(np.array(rows[1:3]))
    (written, blank), others = table.columns["a"]._pages, table.columns["b"]._pages
    assert others[0] is others[1] is blank is not written
    read = Column()
    for page in table.columns["b"].freeze():
        read.load(*page.parts(), Loader())
    assert read._pages[0] is blank
    read[1] = 5
    assert (read[1], read[PAGE_ROWS + 1], table.columns["b"][1]) == (5, 0, 0)


def test_a_freed_row_is_reused_and_reads_zero() -> None:
    table = Table(["a", "b"])
    rows = [table.new_row() for _ in range(3)]
    table.columns["a"][rows[1]] = 9
    table.free_row(rows[1])
    assert table.new_row() == rows[1]
    assert table.columns["a"][rows[1]] == 0
    assert table.rows == 3


def test_allocation_is_ready_only_when_its_backoff_ends() -> None:
    waiting = PendingAllocations()
    waiting.add(3, 0)
    waiting.add(1, 500)
    waiting.promote(499)
    assert list(waiting.ready()) == [3]
    assert waiting.next_due_ms() == 500
    waiting.promote(500)
    assert list(waiting.ready()) == [3, 1]
    assert waiting.next_due_ms() is None


def test_follower_that_never_promotes_keeps_a_bounded_heap() -> None:
    waiting = PendingAllocations()
    for round_number in range(10_000):
        waiting.add(0, round_number + 1)
        waiting.discard(0)
    assert len(waiting._heap) < 200


@settings(deadline=None)
@given(st.lists(st.tuples(st.sampled_from(["add", "discard", "promote"]), st.integers(0, 5), st.integers(0, 20))))
def test_the_queue_agrees_with_a_plain_dictionary(steps: list[tuple[str, int, int]]) -> None:
    waiting, model, now = PendingAllocations(), {}, 0
    for what, ordinal, number in steps:
        if what == "add":
            waiting.add(ordinal, number)
            model[ordinal] = number
        elif what == "discard":
            waiting.discard(ordinal)
            model.pop(ordinal, None)
        else:
            now = max(now, number)
            waiting.promote(now)
            model = {key: 0 if due <= now else due for key, due in model.items()}
        assert len(waiting) == len(model)
        assert sorted(waiting.ready()) == sorted(key for key, due in model.items() if due == 0)
        later = [due for due in model.values() if due]
        assert waiting.next_due_ms() == (min(later) if later else None)


def test_iteration_does_not_scan_the_placed_ordinals_of_a_large_job() -> None:
    waiting = PendingAllocations()
    waiting.add_ready(range(100_000))
    for ordinal in range(90_000):
        waiting.discard(ordinal)
    assert list(waiting.ready()) == list(range(90_000, 100_000))
    first = min(timeit.repeat(lambda: next(waiting.ready()), number=20, repeat=20))
    whole = min(timeit.repeat(lambda: list(waiting.ready()), number=20, repeat=20))
    assert first < whole / 10


def test_block_writes_span_pages_and_leave_snapshots_alone() -> None:
    column, rows = Column(), [PAGE_ROWS + 1, 0, PAGE_ROWS]
    column.grow(2 * PAGE_ROWS)
    blank = column.snapshot()
    fill(rows, {column: 7})
    filled = column.snapshot()
    column.put_many({0: 1, PAGE_ROWS: 2})
    assert [version.values_at(rows) for version in (blank, filled, column)] == [[0, 0, 0], [7, 7, 7], [7, 1, 2]]
