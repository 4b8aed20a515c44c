"""The plots of an answer as plain data, and how matplotlib draws them."""

import io
import math
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""Those of Okabe and Ito, which people with any color vision tell apart."""
MAX_NAMES = 80
"""The most rows of a plot with names. Its table has all."""


@dataclass(frozen=True)
class Series:
    """Points of a plot, with an interval from `low` to `high` if there is one. Numbers that are not finite are None.

    Curves have `x` and `y`. Forest plots and bars have `x` and a name for each point.
    """

    label: str
    x: Sequence[Any]
    y: Sequence[Any] = ()
    low: Sequence[Any] = ()
    high: Sequence[Any] = ()
    names: Sequence[str] = ()

    def __post_init__(self) -> None:
        for key in ("x", "y", "low", "high"):
            numbers = [None if each is None or not math.isfinite(each) else float(each) for each in getattr(self, key)]
            object.__setattr__(self, key, numbers)
        object.__setattr__(self, "names", list(self.names))


@dataclass(frozen=True)
class Plot:
    """A plot. `name` is that of its file; `has_diagonal` adds the line on which y equals x."""

    name: str
    title: str
    kind: Literal["lines", "steps", "forest", "bars"]
    x_label: str
    y_label: str
    series: Sequence[Series]
    has_diagonal: bool = False


def draw(plot: Plot, form: Literal["png", "svg"]) -> bytes:
    """Return a plot as a picture."""
    from matplotlib import rc_context  # noqa: PLC0415
    from matplotlib.figure import Figure  # noqa: PLC0415

    rows = min(MAX_NAMES, sum(len(each.names) for each in plot.series))
    # Names come from other members, and stay text. A font may lack their letters; the tables have them.
    with rc_context({"text.parse_math": False, "text.usetex": False}), warnings.catch_warnings(action="ignore"):
        figure = Figure(figsize=(8, 1.5 + 0.25 * rows if rows else 5), layout="constrained")
        axes = figure.add_subplot(xlabel=plot.x_label, ylabel=plot.y_label)
        axes.set_title(plot.title, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
        if plot.kind in ("forest", "bars"):
            _draw_named_rows(axes, plot)
        else:
            _draw_curves(axes, plot)
        picture = io.BytesIO()
        figure.savefig(picture, format=form, dpi=120)
    return picture.getvalue()


def _numbers(values: Sequence[float | None]) -> list[float]:
    return [math.nan if each is None else each for each in values]


def _draw_curves(axes: Any, plot: Plot) -> None:
    step = "post" if plot.kind == "steps" else None
    lines = []
    for at, each in enumerate(plot.series):
        color = COLORS[at % len(COLORS)]
        x = _numbers(each.x)
        marker = "." if len(x) <= 60 else ""  # More dots would run into each other.
        style = {"drawstyle": "steps-post"} if step else {"marker": marker}
        lines += axes.plot(x, _numbers(each.y), color=color, **style)
        if each.low:
            axes.fill_between(x, _numbers(each.low), _numbers(each.high), step=step, color=color, alpha=0.15, lw=0)
    if plot.has_diagonal:
        axes.axline((0, 0), slope=1, color="grey", linestyle=":")
    if len(lines) > 1:
        axes.legend(lines, [each.label for each in plot.series], frameon=False)


def _draw_named_rows(axes: Any, plot: Plot) -> None:
    names: list[str] = []
    for at, each in enumerate(plot.series):
        color = COLORS[at % len(COLORS)]
        count = min(len(each.names), MAX_NAMES - len(names))
        places = range(len(names), len(names) + count)
        x = _numbers(each.x[:count])
        names += [f"{each.label}: {name}"[:60] if each.label else name[:60] for name in each.names[:count]]
        if plot.kind == "bars":
            axes.barh(places, x, color=color)
        else:
            axes.hlines(places, _numbers(each.low[:count]), _numbers(each.high[:count]), color=color)
            axes.plot(x, places, "s", color=color, markersize=4)
    axes.axvline(0, color="grey", linewidth=0.8)
    axes.set_yticks(range(len(names)), names)
    axes.set_ylim(len(names) - 0.4, -0.6)  # inverted, so that row 0 is at the top; a margin of 0.6 rows at each end
