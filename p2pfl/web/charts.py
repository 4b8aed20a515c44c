"""Lays out a plot for `chart.html`, which draws it as SVG. So names are in the browser's fonts, and stay text."""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from p2pfl.studies.plots import MAX_NAMES, Plot, Series

WIDTH, HEIGHT, ROW, MAX_POINTS = 640, 220, 24, 1000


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
        known = [max(-1e150, min(each, 1e150)) for each in values if each is not None] or [0.0]
        low, high = min(known), max(known)
        rough = max(high - low, abs(high) * 1e-3, 1e-9) / 5
        unit = 10.0 ** math.floor(math.log10(rough))
        step = next(unit * factor for factor in (1, 2, 5, 10, 20) if unit * factor >= rough)
        first = math.floor(low / step + 1e-9)
        ticks = [step * each for each in range(first, max(first + 1, math.ceil(high / step - 1e-9)) + 1)]
        if is_tight and len(ticks) > 2 and high < ticks[-1] - step / 10:
            return cls(ticks[0], high, start, end, ticks[:-1])
        return cls(ticks[0], ticks[-1], start, end, ticks)

    def __call__(self, value: float) -> float:
        """Return the pixel of a value."""
        share = (max(self.low, min(value, self.high)) - self.low) / (self.high - self.low)
        return round(self.start + (self.end - self.start) * share, 1)


def layout(plot: Plot) -> dict[str, Any]:
    """Return a plot's height and axes, and its curves or its rows."""
    series = plot.series
    bounds = [value for each in series for value in (*each.low, *each.high)]
    if plot.kind in ("forest", "bars"):
        rows = [
            (f"{each.label}: {name}" if each.label else name, each.x[at], each.low[at : at + 1], each.high[at : at + 1])
            for each in series
            for at, name in enumerate(each.names)
        ][:MAX_NAMES]
        x = Axis.over([0, *(value for each in series for value in each.x), *bounds], 210, WIDTH - 24)
        return {"height": ROW * len(rows) + 10, "x": x, "y": None, "rows": rows, "curves": []}
    x = Axis.over((value for each in series for value in each.x), 64, WIDTH - 24, is_tight=True)
    y = Axis.over([*(value for each in series for value in each.y), *bounds], HEIGHT, 10)

    def points(each: Series, values: Any, order: Callable[[Any], Any] = list) -> str:
        pairs = [(x(a), y(b)) for a, b in zip(each.x, values, strict=False) if a is not None and b is not None]
        pairs = pairs[: -1 : 1 + len(pairs) // MAX_POINTS] + pairs[-1:]
        if plot.kind == "steps":
            pairs = [(a, b) for at, (a, _) in enumerate(pairs) for _, b in pairs[max(at - 1, 0) : at + 1]]
        return " ".join(f"{a},{b}" for a, b in order(pairs))

    curves = [
        (each.label, points(each, each.y), f"{points(each, each.low)} {points(each, each.high, reversed)}".strip())
        for each in series
    ]
    return {"height": HEIGHT, "x": x, "y": y, "rows": [], "curves": curves}
