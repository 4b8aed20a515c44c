"""Lays out a plot for `templates/results.html`, which draws it as SVG.

Places from left to right are in per cent of the width, and heights in pixels. So a plot fits every screen, and its
labels keep their size.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from p2pfl.studies.plots import MAX_NAMES, Plot

LEFT, RIGHT = 0, 100
HEIGHT = 220
"""The height of a plot with curves. SVG counts downward, so this is also the place of the lowest value."""
TOP = 10
"""The place of the highest value. The room above it is for its label."""
MAX_POINTS = 1000
"""A longer curve is thinned out."""
ROUND = "round"
"""The label of the x axis that makes a plot a training's curve."""
LOGARITHMIC_RATIO = 100
"""A training's curve gets a logarithmic axis if it falls, and its values are positive and differ by this factor."""
_LARGEST = 1e150
"""Values are clipped to this size, so that the arithmetic of an axis cannot overflow."""

_Point = tuple[float, float]


@dataclass(frozen=True)
class Axis:
    """Maps the values from `low` to `high` onto the places from `start` to `end`. `ticks` are round values."""

    low: float
    high: float
    start: float
    end: float
    ticks: list[float]
    is_logarithmic: bool = False

    @classmethod
    def logarithmic(cls, low: float, high: float, start: float, end: float) -> Axis:
        """Return an axis that holds two positive values, with at most seven powers of ten as its ticks."""
        first, last = math.floor(math.log10(low)), math.ceil(math.log10(high))
        step = math.ceil((last - first) / 6)
        ticks = [10.0**power for power in range(first, last + step, step)]
        return cls(ticks[0], ticks[-1], start, end, ticks, is_logarithmic=True)

    @classmethod
    def over(
        cls, values: Iterable[float | None], start: float, end: float, *, is_tight: bool = False, least_step: float = 0
    ) -> Axis:
        """Return an axis that holds these values, from its first tick to its last.

        If it `is_tight`, and the last tick would leave a visible gap, it ends at the largest value instead. Ticks are
        at least `least_step` apart.
        """
        clipped = [max(-_LARGEST, min(each, _LARGEST)) for each in values if each is not None] or [0.0]
        low, high = min(clipped), max(clipped)
        step = max(_step_between_ticks(low, high), least_step)
        first = math.floor(low / step + 1e-9)  # the margin keeps a rounding error from adding a tick
        last = max(first + 1, math.ceil(high / step - 1e-9))
        ticks = [step * number for number in range(first, last + 1)]
        has_gap = high < ticks[-1] - step / 10
        can_spare_a_tick = len(ticks) > 2
        if is_tight and has_gap and can_spare_a_tick:
            return cls(ticks[0], high, start, end, ticks[:-1])
        return cls(ticks[0], ticks[-1], start, end, ticks)

    def __call__(self, value: float) -> float:
        """Return the place of a value."""
        values = (self.low, max(self.low, min(value, self.high)), self.high)
        low, at, high = map(math.log10, values) if self.is_logarithmic else values
        share = (at - low) / (high - low)
        return round(self.start + (self.end - self.start) * share, 2)


def _step_between_ticks(low: float, high: float) -> float:
    """Return the smallest round step, such as 0.2 or 50, of which five cover the range."""
    span = max(high - low, abs(high) * 1e-3, 1e-9)  # not 0, even if all values are equal
    least_step = span / 5
    power_of_ten = 10.0 ** math.floor(math.log10(least_step))
    return next(power_of_ten * factor for factor in (1, 2, 5, 10, 20) if power_of_ten * factor >= least_step)


class Row(NamedTuple):
    """A bar or an estimate, with the ends of its interval. None stands for a number that does not exist."""

    label: str
    value: float | None
    low: float | None
    high: float | None


class Curve(NamedTuple):
    """A line and the band around it, each as the `points` of SVG. `marks` are the measured rounds."""

    label: str
    line: str
    band: str
    marks: Sequence[_Point] = ()


@dataclass(frozen=True)
class RowsLayout:
    """A plot with a row for each name."""

    x: Axis
    rows: list[Row]


@dataclass(frozen=True)
class CurvesLayout:
    """A plot with a curve for each series."""

    x: Axis
    y: Axis
    curves: list[Curve]
    height: int = HEIGHT


def layout(plot: Plot) -> RowsLayout | CurvesLayout:
    """Return a plot's axes, and its rows or its curves."""
    return _rows_layout(plot) if plot.kind in ("forest", "bars") else _curves_layout(plot)


def _interval_ends(plot: Plot) -> list[float | None]:
    return [value for series in plot.series for value in (*series.low, *series.high)]


def _rows_layout(plot: Plot) -> RowsLayout:
    rows = []
    for series in plot.series:
        for at, name in enumerate(series.names):
            label = f"{series.label}: {name}" if series.label else name
            has_interval = at < len(series.low)  # `low` is empty in a series without intervals.
            low, high = (series.low[at], series.high[at]) if has_interval else (None, None)
            rows.append(Row(label, series.x[at], low, high))
    values = [value for series in plot.series for value in series.x]
    x = Axis.over([0, *values, *_interval_ends(plot)], LEFT, RIGHT)  # The axis always includes 0, where bars begin.
    return RowsLayout(x, rows[:MAX_NAMES])


def _curves_layout(plot: Plot) -> CurvesLayout:
    x_values = [value for series in plot.series for value in series.x]
    y_values = [value for series in plot.series for value in series.y]
    is_training = plot.x_label == ROUND
    x = Axis.over(x_values, LEFT, RIGHT, is_tight=True, least_step=1 if is_training else 0)
    y = Axis.over([*y_values, *_interval_ends(plot)], HEIGHT, TOP)
    measured = [value for value in y_values if value is not None and abs(value) < _LARGEST]
    longest = max((series.y for series in plot.series), key=len, default=())
    falls = len(longest) > 1 and (longest[-1] or 0) < (longest[0] or 0)  # Logarithms would flatten a rising accuracy.
    if is_training and falls and measured and 1 / _LARGEST < min(measured) <= max(measured) / LOGARITHMIC_RATIO:
        y = Axis.logarithmic(min(measured), max(measured), HEIGHT, TOP)

    def line_through(xs: Sequence[float | None], ys: Sequence[float | None]) -> list[_Point]:
        points = _thinned([(x(a), y(b)) for a, b in zip(xs, ys, strict=False) if a is not None and b is not None])
        return _as_steps(points) if plot.kind == "steps" else points

    curves = []
    for series in plot.series:
        line = line_through(series.x, series.y)
        # The band is a polygon: along the intervals' lower ends, and back along the upper ones.
        band = line_through(series.x, series.low) + line_through(series.x, series.high)[::-1]
        curves.append(Curve(series.label, _svg_points(line), _svg_points(band), line if is_training else ()))
    return CurvesLayout(x, y, curves)


def _thinned(points: list[_Point]) -> list[_Point]:
    """Return about `MAX_POINTS` evenly spaced points at most, and always the last one."""
    stride = 1 + len(points) // MAX_POINTS
    return points[:-1:stride] + points[-1:]


def _as_steps(points: list[_Point]) -> list[_Point]:
    """Return a line that keeps each height until the next point."""
    steps = points[:1]
    for (_, before), (x, y) in pairwise(points):
        steps += [(x, before), (x, y)]
    return steps


def _svg_points(points: list[_Point]) -> str:
    return " ".join(f"{x},{y}" for x, y in points)
