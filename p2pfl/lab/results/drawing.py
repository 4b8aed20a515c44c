"""What the figures of simulated runs share: the looks of curves, their axes, and files.

The colors are those of Okabe and Ito ("Color Universal Design", 2008).
"""

import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.colors import to_hex, to_rgb
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, LogFormatter, MaxNLocator, NullLocator
from numpy.typing import NDArray

from p2pfl.lab.results.ends import Spread, at_end, diverged_seeds, spread
from p2pfl.lab.results.methods import Methods
from p2pfl.lab.results.results import Results

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
STYLES = ("-", "--", ":", "-.")
MARKERS = "osD^vP*X<>"
DPI = 300
MARKS = 6
"""The markers on a curve, which tell it from others in print without colors."""
LOG_RANGE = 1000
"""Positive values whose largest is so many times their smallest get a logarithmic axis."""
MIN_CONSENSUS = 1e-12
"""The smallest consensus distance that is drawn. Smaller ones are rounding errors of float32 models that agree."""
BLOWN_UP = 10.0
"""A run whose loss ends this many times as high as it began is on its way to diverge: a guess."""
AXES = {
    "round": ("round", "round"),
    "seconds": ("modelled_seconds", "simulated seconds"),
    "bytes": ("modelled_bytes", "bytes sent by a peer"),
}
"""What curves can be drawn over: the column of `Run.frame`, and the label of the axis."""


@dataclass(frozen=True)
class Look:
    """The color, line style and marker of a curve."""

    color: str
    style: str = "-"
    marker: str = "o"

    @property
    def line(self) -> dict[str, Any]:
        """The arguments with which matplotlib draws such a line. Markers on broken lines are hollow."""
        face = self.color if self.style == "-" else "white"
        marks = {"marker": self.marker, "markersize": 4, "markerfacecolor": face, "markeredgewidth": 0.9}
        return {"color": self.color, "linestyle": self.style, "linewidth": 1.2, **marks}


def look_of(method: int, condition: int = 0, conditions: int = 1) -> Look:
    """Return a color and a marker for the method, and a line style for the condition, or else for the method, too.

    When styles run out, colors get paler.
    """
    variant = condition + conditions * (method // len(COLORS))
    strength = 0.6 ** (variant // len(STYLES) % 3)
    style = STYLES[(variant if conditions > 1 else method) % len(STYLES)]
    red, green, blue = (1 - strength * (1 - part) for part in to_rgb(COLORS[method % len(COLORS)]))
    return Look(to_hex((red, green, blue)), style, MARKERS[method % len(MARKERS)])


def looks_of(methods: Methods) -> list[Look]:
    """Return the look of each run in a panel that has all of them."""
    return [look_of(method, condition, len(methods.conditions)) for method, condition in methods.places]


@dataclass(frozen=True)
class MetricAxis:
    """What a user has chosen for the axis of the metric: its title, and whether it is logarithmic; None if not."""

    title: str | None = None
    is_log: bool | None = None


AUTOMATIC = MetricAxis()


@dataclass(frozen=True)
class Scale:
    """How an axis shows a column.

    Attributes:
        is_log: whether it is logarithmic.
        limits: its range; None if there is nothing to show.
        floor: values up to this are left out.
    """

    is_log: bool
    limits: tuple[float, float] | None
    floor: float

    def apply(self, axes: Axes, which: str = "y") -> None:
        """Set the scale and the range of the axis "x" or "y"."""
        if self.is_log:
            axes.set(**{f"{which}scale": "log"})
        if self.limits is None:
            return
        axes.set(**{f"{which}lim": self.limits})
        low, high = self.limits
        axis = axes.xaxis if which == "x" else axes.yaxis
        if self.is_log and high > 1e5 * low:  # Minor ticks would run into each other.
            axis.set_minor_locator(NullLocator())
        if self.is_log and high < 30 * low:  # Powers of ten would be too few, and 2 x 10^0 is hard to read.
            steps = [step * 10.0**power for power in range(-14, 39) for step in (1, 2, 5)]
            ticks = [tick for tick in steps if low <= tick <= high]
            if len(ticks) < 3:
                ticks = [tick for tick in MaxNLocator(4).tick_values(low, high) if low <= tick <= high]
            axis.set_ticks(ticks, [f"{tick:g}" for tick in ticks])
            axis.set_minor_formatter(LogFormatter(labelOnlyBase=True))


def scale_of(
    runs: Sequence[Results], columns: Sequence[str], *, ends_only: bool = False, is_log: bool | None = None
) -> Scale:
    """Return the axis for the curves of runs, or for their final values. Its range ignores runs that diverge.

    Unless `is_log` says otherwise, it is logarithmic for the consensus distance, and if the curves are positive and
    span `LOG_RANGE`. A distance may also fall to 0, which such an axis leaves out.
    """
    floor = MIN_CONSENSUS if columns[0] == "consensus" else -np.inf
    sound = [run for run in runs if not _diverges(run)]
    curves = [spread(run, column) for run in sound or runs for column in columns]
    if is_log is None:
        medians = _finite([curve.median for curve in curves])
        positive = medians[medians > 0]
        has_no_others = (medians >= 0).all() if runs[0].less_is_better(columns[0]) else (medians > 0).all()
        is_wide = len(positive) and positive.max() >= LOG_RANGE * positive.min()
        is_log = floor > 0 or bool(has_no_others and is_wide)
    floor = max(floor, 0.0) if is_log else floor
    parts = []
    for curve in curves:
        shown = slice(-1, None) if ends_only else curve.median > floor
        parts += [curve.low[shown], curve.median[shown], curve.high[shown]]
    values = np.maximum(_finite(parts), floor)
    values = values[values > 0] if is_log else values
    if not len(values):
        return Scale(is_log=False, limits=None, floor=floor)
    places = np.log10(values) if is_log else values
    margin = 0.06 * float(np.ptp(places)) or 0.05
    low, high = float(places.min()) - margin, float(places.max()) + margin
    return Scale(is_log, (10**low, 10**high) if is_log else (low, high), floor)


def _finite(parts: Sequence[NDArray[np.float64]]) -> NDArray[np.float64]:
    values = np.concatenate(parts)
    return values[np.isfinite(values)]


def _diverges(run: Results) -> bool:
    """Return whether a seed has diverged, or the loss has blown up and is still finite."""
    if diverged_seeds(run.summary):
        return True
    first = float(run.evaluated["loss"].iloc[0]) if len(run.evaluated) else 0.0
    column = "peer_loss" if "peer_loss" in run.frame else "loss"
    return first > 0 and at_end(run, column).median > BLOWN_UP * first


def draw_curve(axes: Axes, curve: Spread, look: Look, scale: Scale, label: str = "", *, band: bool = True) -> None:
    """Draw the median as a line, and with `band` the quartiles around it."""
    median = np.where(curve.median > scale.floor, curve.median, np.nan)
    # Curves that coincide have their markers at different places.
    step = max(1, len(median) // MARKS)
    axes.plot(
        curve.x, median, **look.line, markevery=(int(step * (0.38 * len(axes.lines) + 0.5)) % step, step),
        label=label or None,
    )  # fmt: skip
    if band:
        low, high = np.maximum(curve.low, scale.floor), np.maximum(curve.high, scale.floor)
        axes.fill_between(curve.x, low, high, where=np.isfinite(median), color=look.color, alpha=0.15, linewidth=0)


def label_curves(axes: Axes, x: str, y: str, scale: Scale) -> None:
    """Finish a panel of curves over `x`, a key of `AXES`."""
    label_axes(axes, AXES[x][1], y)
    axes.xaxis.set_major_locator(MaxNLocator(5, integer=x == "round", steps=[1, 2, 2.5, 5, 10]))
    if x == "bytes":
        axes.xaxis.set_major_formatter(EngFormatter(unit="B"))
    scale.apply(axes)


def label_axes(axes: Axes, x: str, y: str) -> None:
    """Label a panel, and give it a grid."""
    axes.set_xlabel(escaped(x), fontsize=9)
    axes.set_ylabel(escaped(y), fontsize=9)
    axes.tick_params(which="both", labelsize=8)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(visible=True, color="#E5E5E5", linewidth=0.6)
    axes.set_axisbelow(True)


def escaped(text: str) -> str:
    """Return text of users so that matplotlib does not take what is between dollar signs for a formula."""
    return text.replace("$", r"\$")


def png(figure: Figure) -> bytes:
    """Return a figure as PNG."""
    return _saved(figure, "png")


def files_of(name: str, figure: Figure, *, pdf: bool = True) -> dict[str, bytes]:
    """Return the files of a figure by their names: PNG, SVG and PDF, each with the same bytes each time."""
    return {f"{name}.{kind}": _saved(figure, kind) for kind in ("png", "svg", *(["pdf"] if pdf else []))}


def _saved(figure: Figure, kind: str) -> bytes:
    FigureCanvasAgg(figure)
    buffer = io.BytesIO()
    # Without a salt, the ids in an SVG are random. Without this metadata, files contain the date. Publishers refuse
    # fonts of type 3, the default in a PDF.
    metadata = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}.get(kind)
    with rc_context({"svg.hashsalt": "p2pfl", "pdf.fonttype": 42}):
        figure.savefig(buffer, format=kind, dpi=DPI, metadata=metadata)
    return buffer.getvalue()
