"""Delta debugging returns a small input that still fails."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from chaos.search.shrink import shrink


@given(st.sets(st.integers(0, 19), min_size=1, max_size=3))
def test_only_the_items_that_cause_the_failure_remain(guilty):
    trials = []

    def fails(items):
        trials.append(items)
        return guilty <= set(items)

    assert set(shrink(range(20), fails, 10_000)) == guilty
    assert len(trials) < 400


def test_order_is_kept():
    assert shrink("abcdefgh", lambda items: {"c", "g"} <= set(items)) == ("c", "g")


def test_unconditional_failure_shrinks_to_empty():
    assert shrink((1, 2, 3), lambda items: True) == ()


def test_smallest_input_so_far_is_returned_when_trials_run_out():
    seen = []

    def fails(items):
        seen.append(items)
        return 99 in items and 0 in items

    found = shrink(range(100), fails, 5)
    assert len(seen) == 5
    assert {0, 99} <= set(found)


def test_an_item_that_cannot_be_left_out_alone_stays():
    def fails(items):
        return sum(items) >= 10

    found = shrink((1, 2, 3, 4), fails)
    assert sum(found) >= 10
