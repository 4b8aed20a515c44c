"""Lays out a plot for `chart.html`, which draws it as SVG. So names are in the browser's fonts, and stay text."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from p2pfl.studies.plots import MAX_NAMES, Plot

WIDTH = 640
HEIGHT = 220
ROW = 24
"""The height of a row of bars. All three are in pixels."""
MAX_POINTS = 1000
"""A longer curve is thinned out."""


@dataclass(frozen=True)
class Axis:
    """Maps the values from `low` to `high` onto the pixels from `start` to `end`. `ticks` are round values."""

    low: float
    high: float
    start: float
    end: float
    ticks: list[float]

    @classmethod
    def over(cls, values: Iterable[float | None], start: float, end: float, *, is_tight: bool = False) -> "Axis":
        """Return an axis that holds these values. It ends at a round value, or if it `is_tight` at the largest."""
        bounded = [max(-1e150, min(each, 1e150)) for each in values if each is not None] or [0.0]
        low, high = min(bounded), max(bounded)
        rough = max(high - low, abs(high) * 1e-3, 1e-9) / 5  # about five steps, also if all values are equal
        unit = 10.0 ** math.floor(math.log10(rough))
        step = next(unit * factor for factor in (1, 2, 5, 10, 20) if unit * factor >= rough)
        first = math.floor(low / step + 1e-9)  # the margin keeps a rounding error from adding a tick
        last = max(first + 1, math.ceil(high / step - 1e-9))
        ticks = [step * number for number in range(first, last + 1)]
        if is_tight and len(ticks) > 2 and high < ticks[-1] - step / 10:
            return cls(ticks[0], high, start, end, ticks[:-1])
        return cls(ticks[0], ticks[-1], start, end, ticks)

    def __call__(self, value: float) -> float:
        """Return the pixel of a value."""
        share = (max(self.low, min(value, self.high)) - self.low) / (self.high - self.low)
        return round(self.start + (self.end - self.start) * share, 1)


def layout(plot: Plot) -> dict[str, Any]:
    """Return a plot's height and axes, and its curves or its rows."""
    return _rows_layout(plot) if plot.kind in ("forest", "bars") else _curves_layout(plot)


def _bounds(plot: Plot) -> list[float | None]:
    """Return both ends of all intervals."""
    return [value for series in plot.series for value in (*series.low, *series.high)]


def _rows_layout(plot: Plot) -> dict[str, Any]:
    """Lay out a row for each name: its label, its value, and the ends of its interval, which are empty without one."""
    rows = []
    for series in plot.series:
        for at, name in enumerate(series.names):
            label = f"{series.label}: {name}" if series.label else name
            rows.append((label, series.x[at], series.low[at : at + 1], series.high[at : at + 1]))
    rows = rows[:MAX_NAMES]
    values = [value for series in plot.series for value in series.x]
    x = Axis.over([0, *values, *_bounds(plot)], 210, WIDTH - 24)
    return {"height": ROW * len(rows) + 10, "x": x, "y": None, "rows": rows, "curves": []}


def _curves_layout(plot: Plot) -> dict[str, Any]:
    """Lay out each series as its label, the points of its line, and those of the band around it."""
    x = Axis.over((value for series in plot.series for value in series.x), 64, WIDTH - 24, is_tight=True)
    y = Axis.over([*(value for series in plot.series for value in series.y), *_bounds(plot)], HEIGHT, 10)

    def pixels(xs: Sequence[float | None], ys: Sequence[float | None]) -> list[tuple[float, float]]:
        points = [(x(a), y(b)) for a, b in zip(xs, ys, strict=False) if a is not None and b is not None]
        stride = 1 + len(points) // MAX_POINTS
        points = points[:-1:stride] + points[-1:]
        return _as_steps(points) if plot.kind == "steps" else points

    curves = []
    for series in plot.series:
        band = pixels(series.x, series.low) + pixels(series.x, series.high)[::-1]
        curves.append((series.label, _svg_points(pixels(series.x, series.y)), _svg_points(band)))
    return {"height": HEIGHT, "x": x, "y": y, "rows": [], "curves": curves}


def _as_steps(points: list[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return a line that keeps each height until the next point."""
    steps = points[:1]
    for (_, before), (x, y) in pairwise(points):
        steps += [(x, before), (x, y)]
    return steps


def _svg_points(points: list[tuple[float, float]]) -> str:
    return " ".join(f"{x},{y}" for x, y in points)
