from __future__ import annotations

import math
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.report.pages.plot import Axis, Plot, Scale, Series, Span, figure


@pytest.mark.parametrize(
    ("axis", "values", "labels", "middle"),
    [
        (Axis(unit="ms"), [3, 97], ["0 ms", "20 ms", "40 ms", "60 ms", "80 ms", "100 ms"], 50),
        (Axis(log=True), [1.5, 7000], ["1", "10", "100", "1,000", "10,000"], 100),
        (Axis(ticks=[(0, "off"), (1, "on")]), [], ["off", "on"], 0.5),
    ],
)
def test_scale_fits_the_data_with_round_ticks(axis, values, labels, middle):
    scale = Scale(axis, values, 0, 100)
    assert [label for _, label in scale.ticks(5)] == labels
    assert scale(middle) == 50


def test_missing_value_breaks_the_line():
    line = Series("a", [(0, 1), (1, 2), (2, None), (3, 1), (4, 2)])
    (path,) = re.findall(r'class="line c0" d="([^"]*)"', figure(Plot("", Axis(), Axis(), [line])))
    assert (path.count("M"), path.count("L")) == (2, 2)


def test_overlapping_spans_are_labelled_in_separate_rows():
    spans = [Span(0, 5, "first"), Span(2, 4, "second"), Span(6, 9, "third")]
    drawn = figure(Plot("", Axis(high=10), Axis(), [], spans))
    rows = {label: y for y, label in re.findall(r'y="([\d.]+)" text-anchor="start">(\w+)<', drawn)}
    assert rows["first"] == rows["third"] != rows["second"]


_numbers = st.integers(-(10**12), 10**12).map(lambda n: n / 1000) | st.sampled_from([math.nan, math.inf])


@given(st.lists(st.tuples(_numbers, st.none() | _numbers), max_size=6), st.booleans())
def test_any_points_give_finite_coordinates(points, log):
    drawn = figure(Plot("", Axis(log=log), Axis(log=log), [Series("", points, "line-dots")]))
    assert not re.search("nan|inf", drawn)
