"""Draw line and scatter plots as SVG, for run reports, sweeps and the documentation.

A plot needs no script. Its colours come from `assets/theme.css`, so it follows the reader's light or dark theme.

Example:
    >>> line = Series("p50", [(1, 3.2), (100, 204.0)], style="line-dots")
    >>> plot = Plot("Write latency", Axis("delay (ms)", log=True), Axis("ms"), [line])
    >>> html = figure(plot)
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Literal

from markupsafe import Markup
from msgspec import Struct

from chaos.report.pages.markup import NOTHING, read_asset, render_template

WIDTH = 1200
IMAGE_WIDTH = 720
LEFT, RIGHT, TOP, BOTTOM = 96, 28, 8, 24
"""The margins around the plotting area. Plots with the same x axis line up when they are stacked."""
LABEL_ROW = 19
LABEL_ROWS_MAX = 6
CHARACTER_WIDTH = 6.9
BOLD_CHARACTER_WIDTH = 8.0
"""The style sheet sets the labels of "bad" bars in bold."""
COLOURS = 6
MARK_WIDTH = 3
BUCKETS_MAX = 120
EVENTS_PER_BUCKET = 10
"""With fewer events in a bucket, a throughput plot would show mostly rounding."""

Point = tuple[float, float | None]

_PATH = Markup('<path class="{style}" d="{path}"/>')
_TEXT = Markup('<text x="{x}" y="{y}" text-anchor="{anchor}">{text}</text>')
_ROTATED = Markup('<g transform="rotate(-90)">{text}</g>')
_ROW_NAME = Markup("<g><title>{title}</title>{text}</g>")
_SHADE = Markup('<rect class="shade {colour}" x="{x}" y="{y}" width="{width}" height="{height}"/>')
_BAR = Markup(
    '<g class="bar {colour}"><title>{title}</title>'
    '<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="2"/>{text}</g>'
)
_MARK = Markup('<rect class="mark {colour}" x="{x}" y="{y}" width="{width}" height="5"><title>{title}</title></rect>')


class Axis(Struct, frozen=True):
    """One axis of a plot.

    Attributes:
        label: The quantity and its unit.
        low: The lower limit. By default it is 0, or fits the data on a logarithmic axis.
        high: The upper limit. By default it fits the data.
        ticks: Values and their labels, instead of round numbers.
        unit: Appended to each tick's number.
    """

    label: str = ""
    log: bool = False
    low: float | None = None
    high: float | None = None
    ticks: Sequence[tuple[float, str]] = ()
    unit: str = ""


class Series(Struct, frozen=True):
    """Named (x, y) points. A y of None breaks the line.

    Attributes:
        colour: "c0" to "c5", "good", "warn", "bad" or "soft". By default each series takes the next of "c0" to "c5".
    """

    name: str
    points: Sequence[Point]
    style: Literal["line", "dashed", "line-dots", "steps", "area", "dots", "crosses"] = "line"
    colour: str = ""


class Span(Struct, frozen=True):
    """A shaded range of x, such as a fault or an outage. `colour` is as in `Series`.

    In `strips`, a span with a `track` (0 to 2) is a thin mark in that third of its row, and its label is a tooltip.
    """

    start: float
    end: float
    label: str = ""
    colour: str = "warn"
    track: int | None = None


class Plot(Struct, frozen=True):
    """A plot.

    Attributes:
        spans: Shaded behind the data. Their labels are drawn above it.
        note: A sentence that says how to read the plot, or what it shows.
        height: Of the plotting area, in the units of `WIDTH`.
    """

    title: str
    x: Axis
    y: Axis
    series: Sequence[Series]
    spans: Sequence[Span] = ()
    note: str = ""
    height: int = 220


class Buckets:
    """Divide a period with `count` events into steps of a round width, for a throughput plot."""

    def __init__(self, since_s: float, until_s: float, count: int) -> None:
        length_s = max(until_s - since_s, 0.001)
        buckets = max(1, min(BUCKETS_MAX, count // EVENTS_PER_BUCKET))
        widths_s = (width_s for width_s in (0.1, 0.25, 0.5, 1, 2, 5) if width_s * buckets >= 0.9 * length_s)
        self.width_s = next(widths_s, length_s / buckets)
        whole = max(1, int(length_s / self.width_s))
        # The last bucket takes the remainder. A plot that ended early would look like an outage.
        self._edges_s = [*(since_s + number * self.width_s for number in range(whole)), since_s + length_s]

    def rates(self, times_s: Sequence[float]) -> list[Point]:
        """Return the events per second in each step."""
        edges_s = self._edges_s
        counts = Counter(min(len(edges_s) - 2, int((at_s - edges_s[0]) / self.width_s)) for at_s in times_s)
        steps = [(start, counts[number] / (end - start)) for number, (start, end) in enumerate(pairwise(edges_s))]
        return [*steps, (edges_s[-1], steps[-1][1])] if times_s else []


class Scale:
    """Map the values of an axis to the coordinates from `start` to `end`."""

    def __init__(self, axis: Axis, values: Sequence[float], start: float, end: float) -> None:
        self._axis, self._start, self._end = axis, start, end
        values = [*values, *(value for value, _ in axis.ticks)]
        if axis.log:
            positive = [value for value in values if value > 0] or [1.0]
            low, high = 10.0 ** math.floor(math.log10(min(positive))), _round_up(1.2 * max(positive))
        else:
            low, high = min([0.0, *values]), max([0.0, *values])
            step = _round_up((high - low) / 5)
            high = math.ceil(high / step) * step
        self.low = low if axis.low is None else axis.low
        self.high = high if axis.high is None else axis.high
        if self.high <= self.low:
            self.high = self.low * 10 if axis.log else self.low + 1

    def __call__(self, value: float) -> float:
        """Return the coordinate of a value. Values outside the limits are moved to the nearest limit."""
        value = min(max(value, self.low), self.high)
        if self._axis.log:
            share = math.log(value / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / (self.high - self.low)
        return round(self._start + share * (self._end - self._start), 1)

    def ticks(self, most: int) -> list[tuple[float, str]]:
        """Return about `most` round values within the limits, with their labels."""
        if self._axis.ticks:
            return list(self._axis.ticks)
        if self._axis.log:
            powers = range(math.floor(math.log10(self.low)), math.floor(math.log10(self.high)) + 1)
            factors = (1, 2, 5) if 3 * len(powers) - 2 <= most else (1,)
            values = [factor * 10.0**power for power in powers for factor in factors]
        else:
            step = _round_up((self.high - self.low) / most)
            values = [step * n for n in range(math.ceil(self.low / step), math.floor(self.high / step + 1e-9) + 1)]
        inside = [value for value in values if self.low <= value <= self.high * (1 + 1e-9)]
        return [(value, f"{value:,.10g} {self._axis.unit}".strip()) for value in inside]


def _round_up(value: float) -> float:
    """Return the smallest of 1, 2, 5, 10, 20 and so on that is at least `value`."""
    if value <= 0:
        return 1.0
    power = 10.0 ** math.floor(math.log10(value))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= value * (1 - 1e-9))


def figure(plot: Plot) -> Markup:
    """Render a plot as an HTML `figure` with a caption and a legend. All text is escaped."""
    legend, body, x, bottom = _draw(plot, WIDTH)
    return _figure(plot.title, plot.note, legend, body, plot.x, x, bottom)


def empty_figure(title: str, note: str) -> Markup:
    """Render only the caption of a plot. `note` says why there is nothing to draw."""
    return render_template("figure.html", title=title, note=note, legend=(), body=NOTHING)


def image(plot: Plot) -> str:
    """Render a plot as an SVG file with its title and legend. It has its own background, so it suits any page."""
    legend, body, _, bottom = _draw(plot, IMAGE_WIDTH)
    keys, left, top = [], 16.0, 58
    for name, style, colour in legend:
        kind = "dashed" if style == "dashed" else "line"
        keys += [_PATH.format(style=f"{kind} {colour}", path=f"M{left} 42h16"), _text(name, left + 21, 46)]
        left = round(left + len(name) * CHARACTER_WIDTH + 36)
    svg = render_template(
        "image.svg",
        title=plot.title,
        width=IMAGE_WIDTH,
        height=top + bottom + BOTTOM + 24,
        style=read_asset("theme.css"),
        keys=NOTHING.join(keys),
        top=top,
        body=body,
    )
    return str(svg)


def _draw(plot: Plot, width: int) -> tuple[Sequence[tuple[str, str, str]], Markup, Scale, float]:
    """Return (legend as (name, style, colour), SVG elements, x scale, y of the x axis)."""
    points = [(x, y) for series in plot.series for x, y in series.points if y is not None and math.isfinite(x + y)]
    x = Scale(plot.x, [x_value for x_value, _ in points], LEFT, width - RIGHT)
    labels, top = _span_labels(plot.spans, x)
    bottom = top + plot.height
    y = Scale(plot.y, [y_value for _, y_value in points], bottom, top)
    parts = [_shade(span, x, top, bottom) for span in plot.spans]
    for value, label in y.ticks(max(2, plot.height // 28)):
        parts.append(_PATH.format(style="grid", path=f"M{LEFT} {y(value)}H{width - RIGHT}"))
        parts.append(_text(label, LEFT - 8, y(value) + 4, "end"))
    parts.append(_x_axis(plot.x, x, bottom))
    if plot.y.label:
        parts.append(_ROTATED.format(text=_text(plot.y.label, -(top + bottom) / 2, 14, "middle")))
    colours = [series.colour or f"c{number % COLOURS}" for number, series in enumerate(plot.series)]
    parts += [_series(series, colour, x, y) for series, colour in zip(plot.series, colours, strict=True)]
    if not points:
        parts.append(_text("No data", (LEFT + width - RIGHT) / 2, (top + bottom) / 2, "middle"))
    legend = [(s.name, s.style, colour) for s, colour in zip(plot.series, colours, strict=True) if s.name and s.points]
    return legend, labels + NOTHING.join(parts), x, bottom


def strips(
    title: str,
    axis: Axis,
    rows: Sequence[tuple[str, Sequence[Span]]],
    legend: Sequence[tuple[str, str]],
    note: str = "",
    shades: Sequence[Span] = (),
) -> Markup:
    """Render named rows of spans in front of `shades`. `legend` holds (meaning, colour) pairs."""
    x = Scale(axis, [span.end for _, spans in rows for span in spans], LEFT, WIDTH - RIGHT)
    labels, first_top = _span_labels(shades, x)
    parts = []
    bottom = first_top
    for name, spans in rows:
        if _fitted(name, LEFT - 8) == name:
            text = _text(name, LEFT - 8, bottom + 13, "end")
        else:  # names often differ only at their end, so a long one gets a line of its own
            text = _text(_fitted(name, WIDTH), 0, bottom + 13)
            bottom += LABEL_ROW
        parts.append(_ROW_NAME.format(title=name, text=text))
        top, bottom = bottom, bottom + LABEL_ROW + 1
        visible = [span for span in spans if span.end >= x.low and span.start <= x.high]
        parts += _marks([span for span in visible if span.track is not None], x, top)
        parts += _bars([span for span in visible if span.track is None], x, top)
    parts = [labels, *(_shade(span, x, first_top, bottom) for span in shades), *parts]
    keys = [(name, "bar", colour) for name, colour in legend]
    return _figure(title, note, keys, NOTHING.join(parts) + _x_axis(axis, x, bottom), axis, x, bottom)


def _figure(
    title: str, note: str, legend: Sequence[tuple[str, str, str]], body: Markup, axis: Axis, x: Scale, bottom: float
) -> Markup:
    return render_template(
        "figure.html",
        title=title,
        note=note,
        legend=legend,
        body=body,
        width=WIDTH,
        height=bottom + BOTTOM + (18 if axis.label else 0),
        x_range=(LEFT, WIDTH - RIGHT, x.low, x.high),
    )


def _x_axis(axis: Axis, x: Scale, bottom: float) -> Markup:
    parts = [_PATH.format(style="axis", path=f"M{LEFT} {bottom}H{x(x.high):g}")]
    for value, label in x.ticks(16):
        parts.append(_PATH.format(style="axis", path=f"M{x(value)} {bottom}v4"))
        parts.append(_text(label, x(value), bottom + 17, "middle"))
    if axis.label:
        parts.append(_text(axis.label, (LEFT + x(x.high)) / 2, bottom + 36, "middle"))
    return NOTHING.join(parts)


def _text(text: str, x: float, y: float, anchor: str = "start") -> Markup:
    return _TEXT.format(text=text, x=x, y=y, anchor=anchor)


def _fitted(text: str, room: float, character_width: float = CHARACTER_WIDTH) -> str:
    """Shorten text with an ellipsis to fit the width `room`. Return "" if too little of it would remain."""
    most = int(room / character_width)
    if len(text) <= most:
        return text
    return text[: most - 1] + "…" if most > 3 else ""


def _shade(span: Span, x: Scale, top: float, bottom: float) -> Markup:
    left, width = x(span.start), max(1.0, round(x(span.end) - x(span.start), 1))
    return _SHADE.format(colour=span.colour, x=left, y=top, width=width, height=bottom - top)


def _bars(spans: Sequence[Span], x: Scale, top: float) -> list[Markup]:
    """Draw one row of bars. A label is shortened to end before the next labelled bar."""
    labelled = sorted((span for span in spans if span.label), key=lambda span: span.start)
    limits = [*(x(span.start) for span in labelled[1:]), WIDTH]
    parts = []
    free_from = float(LEFT)
    for span, limit in [*((span, 0.0) for span in spans if not span.label), *zip(labelled, limits, strict=False)]:
        left, width, at = x(span.start), max(1.0, round(x(span.end) - x(span.start), 1)), _label_start(span, x)
        if span.label:
            if limit == WIDTH:  # the last label moves left to fit into the plot, but not over the previous one
                at = min(at, max(free_from, _last_label_start(span)))
            free_from = _label_end(span, x)
        text = _text(_fitted(span.label, limit - at, _character_width(span)), at, top + 12.5)
        parts.append(
            _BAR.format(
                colour=span.colour, title=span.label, x=left, y=top, width=width, height=LABEL_ROW - 2, text=text
            )
        )
    return parts


def _marks(spans: Sequence[Span], x: Scale, top: float) -> list[Markup]:
    """Draw thin marks. Marks that begin close together are merged, which bounds the size of a row."""
    cells: dict[tuple[int, int], list[Span]] = {}
    for span in spans:
        cells.setdefault((span.track or 0, int(x(span.start) / MARK_WIDTH)), []).append(span)
    parts = []
    for (track, _), merged in cells.items():
        left = x(min(span.start for span in merged))
        right = x(max(span.end for span in merged))
        title = merged[0].label + (f" (and {len(merged) - 1} more)" if len(merged) > 1 else "")
        width = f"{max(MARK_WIDTH - 1, right - left):.1f}"
        parts.append(_MARK.format(colour=merged[0].colour, x=left, y=top + 6 * track, width=width, title=title))
    return parts


def _span_labels(spans: Sequence[Span], x: Scale) -> tuple[Markup, int]:
    """Draw the labelled spans in rows, with separate rows for each colour. Also return the y below the last row."""
    colours = dict.fromkeys(span.colour for span in spans)
    rows = [row for colour in colours for row in label_rows([span for span in spans if span.colour == colour], x)]
    parts = [part for number, row in enumerate(rows) for part in _bars(row, x, 2 + number * LABEL_ROW)]
    return NOTHING.join(parts), TOP + len(rows) * LABEL_ROW


def label_rows(spans: Sequence[Span], x: Scale) -> list[list[Span]]:
    """Distribute the labelled spans over a few rows, so that their labels fit."""
    rows: list[list[Span]] = []
    for span in sorted((span for span in spans if span.label), key=lambda span: span.start):
        left = min(x(span.start), _last_label_start(span))
        row = next((row for row in rows if _label_end(row[-1], x) <= left), None)
        if row is None and len(rows) < LABEL_ROWS_MAX:
            rows.append(row := [])
        if row is None:  # all rows are taken, so a label in the row that ends first may be shortened
            row = min(rows, key=lambda row: row[-1].end)
        row.append(span)
    return rows


def _label_end(span: Span, x: Scale) -> float:
    return max(x(span.end), _label_start(span, x) + len(span.label) * _character_width(span) + 5)


def _last_label_start(span: Span) -> float:
    """Return the rightmost start from which a label fits into the plot."""
    return math.floor(WIDTH - 1 - len(span.label) * _character_width(span))


def _character_width(span: Span) -> float:
    return BOLD_CHARACTER_WIDTH if "bad" in span.colour.split() else CHARACTER_WIDTH


def _label_start(span: Span, x: Scale) -> float:
    """Return where a label starts: inside its bar, or after a bar that is too short for a few letters."""
    return round(x(span.end if x(span.end) - x(span.start) < 6 * CHARACTER_WIDTH else span.start) + 5, 1)


def _series(series: Series, colour: str, x: Scale, y: Scale) -> Markup:
    runs: list[list[tuple[float, float]]] = [[]]
    for at, value in series.points:
        if value is None or not math.isfinite(at + value):
            runs.append([])
        else:
            runs[-1].append((x(at), y(value)))
    paths = []
    if series.style not in ("dots", "crosses"):
        lines = [_line(run, series.style, y(y.low)) for run in runs if run]
        paths.append(("line" if series.style in ("steps", "line-dots") else series.style, "".join(lines)))
    # Marks on the same pixel are drawn once, which bounds the size of a plot whatever the number of points.
    marks = dict.fromkeys((round(left), round(top)) for run in runs for left, top in run)
    if series.style == "crosses":
        paths.append(("crosses", "".join(f"M{left - 3} {top - 3}l6 6m0-6l-6 6" for left, top in marks)))
    elif series.style in ("dots", "line-dots"):
        paths.append((series.style, "".join(f"M{left} {top}h0" for left, top in marks)))
    return NOTHING.join(_PATH.format(style=f"{kind} {colour}", path=path) for kind, path in paths)


def _line(run: Sequence[tuple[float, float]], style: str, floor: float) -> str:
    """Return the SVG path data for consecutive points. An area extends down to `floor`."""
    stepped = style in ("steps", "area")
    rest = "".join(f"H{left}V{top}" if stepped else f"L{left} {top}" for left, top in run[1:])
    left, top = run[0]
    return f"M{left} {floor}V{top}{rest}V{floor}" if style == "area" else f"M{left} {top}h0{rest}"
