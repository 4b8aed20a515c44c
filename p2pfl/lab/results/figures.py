"""Draws figures of simulated runs for papers: medians over seeds, with quartiles as bands.

A *run* (`Results`) is one scenario, simulated with several random seeds. Its `frame` has a row for each seed and round.
Each figure shows a metric, such as the accuracy, and the *consensus distance*: how far the peers' models are apart.

`run_figure` shows one run, `comparison_figure` several, and `trend_figure` their final values over one setting.

The colors are those of Okabe and Ito ("Color Universal Design", 2008). If there are more curves than colors, line
styles and markers differ as well. Every figure has the width of a page. Sizes are in inches.
"""

from __future__ import annotations

import io
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from matplotlib.transforms import ScaledTranslation, blended_transform_factory
from numpy.typing import NDArray

from p2pfl.lab.results.labels import metric_words
from p2pfl.lab.results.results import Results

COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
STYLES = ("-", "--", "-.", ":")
MARKERS = "osD^vP*X<>"
WIDTH = 10.0
HEIGHT = 3.4
DPI = 200
MIN_CONSENSUS = 1e-12
"""The smallest consensus distance that is drawn. Smaller ones are rounding errors of float32 models that agree."""
MAX_BANDS = 8
"""The most curves that are drawn with bands of quartiles. More bands would hide each other."""
NAME_WIDTH, NAME_LINES = 30, 3
"""The maximum length of a line and number of lines of a run's name beside a figure."""

Floats = NDArray[np.float64]


@dataclass(frozen=True)
class Spread:
    """The median and the quartiles of a curve over seeds, float64 [points] each; `x` are its positions."""

    x: Floats
    low: Floats
    median: Floats
    high: Floats


def spread(run: Results, column: str, x: str = "round") -> Spread:
    """Return a column's median and quartiles over seeds, for rounds in which half of the seeds have a value."""
    distinct_columns = list(dict.fromkeys(["round", x, column]))
    rows = run.frame[distinct_columns]
    seeds = len(run.scenario.seeds)
    places = []
    quantiles = []
    for _, part in rows.groupby("round"):
        values = part[column].to_numpy(np.float64)
        values = values[np.isfinite(values)]
        if 2 * len(values) >= seeds:
            places.append(float(part[x].median()))
            quantiles.append(np.percentile(values, [25, 50, 75]))
    low, median, high = np.array(quantiles).reshape(-1, 3).T
    return Spread(np.array(places), low, median, high)


def run_figure(run: Results) -> Figure:
    """Draw the metric of a run per round, for the mean model and the peers' own models, and the consensus distance."""
    figure = Figure(figsize=(WIDTH * 0.8, HEIGHT), layout="constrained")
    left, right = figure.subplots(1, 2)
    metric = str(run.summary["metric"])
    curves = [(metric, "mean model", COLORS[0], "-")]
    if f"peer_{metric}" in run.frame:
        curves.append((f"peer_{metric}", "peers' own models, mean", COLORS[1], "--"))
    for column, words, color, style in curves:
        _draw_curve(left, spread(run, column), color, style, words)
    _label_axes(left, "round", metric)
    left.legend(frameon=False, fontsize=8)
    _draw_curve(right, spread(run, "consensus"), COLORS[2], "-", "", floor=MIN_CONSENSUS)
    _label_axes(right, "round", "consensus distance")
    right.set_yscale("log")
    faults = run.scenario.faults
    if faults.parts > 1:
        for axes in (left, right):
            axes.axvspan(faults.split, faults.heal, color="0.93", zorder=0)
        right.set_title(f"shaded: split into {faults.parts}", fontsize=8, loc="right")
    seeds = len(run.scenario.seeds)
    figure.suptitle(f"{run.scenario.name}: {seeds_words(seeds)}", fontsize=9, x=0.01, ha="left")
    return figure


def comparison_figure(runs: Sequence[Results], labels: Sequence[str], metric: str) -> Figure:
    """Draw the metric and the consensus distance of runs per round, and their final values, the best on top.

    The names beside the last panel are the legend of all three.
    """
    order = _ranked(runs, metric)
    names = [_wrapped_name(label) for label in labels]
    lines = max(name.count("\n") + 1 for name in names)
    name_height = 0.05 + 0.14 * lines
    figure = Figure(figsize=(WIDTH, max(HEIGHT, 1.2 + name_height * len(runs))), layout="constrained")
    metric_panel, consensus_panel, final_panel = figure.subplots(1, 3, width_ratios=[1, 1, 0.8])
    bands = len(runs) <= MAX_BANDS
    for rank, number in enumerate(order):
        color, style, marker = _color_style_marker(rank)
        run = runs[number]
        curve = spread(run, metric)
        _draw_curve(metric_panel, curve, color, style, names[number], band=bands)
        _draw_curve(consensus_panel, spread(run, "consensus"), color, style, "", band=bands, floor=MIN_CONSENSUS)
        y = len(order) - rank  # The last panel has a row for each run, the best on top.
        _draw_line_sample(figure, final_panel, y, color, style)
        _draw_final_value(final_panel, curve, y, color, style, marker)
    _label_axes(metric_panel, "round", metric_words(metric))
    _label_axes(consensus_panel, "round", "consensus distance")
    consensus_panel.set_yscale("log")
    _label_axes(final_panel, f"{metric_words(metric)},\nat the end", "")
    final_panel.xaxis.set_major_locator(MaxNLocator(4))
    _write_names_beside(final_panel, [names[number] for number in order])
    figure.suptitle(_seeds_caption(runs, bands=bands), fontsize=9, x=0.01, ha="left")
    return figure


def _draw_line_sample(figure: Figure, axes: Axes, y: int, color: str, style: str) -> None:
    """Draw a short piece of a run's line at the right of a panel, as in a legend."""
    # x is in inches from the panel's right edge, so that the sample does not touch the data. y is a row of the panel.
    to_right_edge = ScaledTranslation(1, 0, axes.transAxes)  # type: ignore[arg-type]  # It is affine.
    inches_from_edge = figure.dpi_scale_trans + to_right_edge
    beside = blended_transform_factory(inches_from_edge, axes.transData)
    axes.plot([0.08, 0.42], [y, y], transform=beside, clip_on=False, color=color, linestyle=style, linewidth=1.3)


def _draw_final_value(axes: Axes, curve: Spread, y: int, color: str, style: str, marker: str) -> None:
    """Draw the last median of a curve as a point, with its quartiles as a horizontal bar."""
    if len(curve.x):
        median = curve.median[-1]
        to_quartiles = np.abs([[median - curve.low[-1]], [curve.high[-1] - median]])
        axes.errorbar(
            median, y, xerr=to_quartiles, color=color, marker=marker, markersize=5, linewidth=1.4,
            linestyle=style, capsize=2, clip_on=False,
        )  # fmt: skip


def _write_names_beside(axes: Axes, names: Sequence[str]) -> None:
    """Write the names of runs at the right of a panel, the first on top, each in the color of its curves."""
    axes.set_yticks(range(len(names), 0, -1), names, fontsize=8)
    for place, text in enumerate(axes.get_yticklabels()):
        color, _, _ = _color_style_marker(place)
        text.set_color(color)
    axes.yaxis.tick_right()
    axes.tick_params(axis="y", length=0, pad=36)
    axes.spines["right"].set_visible(True)
    axes.spines["left"].set_visible(False)
    axes.set_ylim(0.4, len(names) + 0.6)


def trend_figure(
    runs: Sequence[Results], values: Sequence[float], groups: Sequence[str], key: str, metric: str
) -> Figure:  # fmt: skip
    """Draw final values over the values of a setting, with a curve for each combination of the other settings.

    Args:
        runs: the runs.
        values: each run's value of the setting.
        groups: for each run, a text that describes its other settings. Runs with the same text form a curve, which the
            legend calls so. All texts are empty if no other setting varies.
        key: the name of the setting.
        metric: what the left panel shows. The right one shows the consensus distance.
    """
    names = {group: _wrapped_name(group) for group in groups}  # one for each curve
    has_legend = any(groups)
    legend_lines = sum(name.count("\n") + 1 for name in names.values())
    width = WIDTH if has_legend else WIDTH * 0.8
    figure = Figure(figsize=(width, max(HEIGHT, 0.6 + 0.18 * legend_lines)), layout="constrained")
    left, right = figure.subplots(1, 2)
    for place, group in enumerate(names):
        color, style, marker = _color_style_marker(place)
        label = names[group] or None
        in_group = [(value, run) for value, run, text in zip(values, runs, groups, strict=True) if text == group]
        for axes, column, floor in ((left, metric, -np.inf), (right, "consensus", MIN_CONSENSUS)):
            ends = _final_spread(in_group, column, floor)
            if len(ends.x):
                axes.plot(ends.x, ends.median, color=color, linestyle=style, marker=marker, markersize=4, label=label)
                axes.fill_between(ends.x, ends.low, ends.high, color=color, alpha=0.15, linewidth=0)
    _label_axes(left, key, f"{metric_words(metric)}, at the end")
    _label_axes(right, key, "consensus distance, at the end")
    right.set_yscale("log")
    # Values that span a factor of 20 or more get a logarithmic axis.
    is_logarithmic = min(values) > 0 and max(values) / min(values) >= 20
    for axes in (left, right):
        if is_logarithmic:
            axes.set_xscale("log")
        else:
            axes.xaxis.set_major_locator(MaxNLocator(6))
    if has_legend:
        figure.legend(*left.get_legend_handles_labels(), loc="outside right upper", frameon=False, fontsize=8)
    figure.suptitle(_seeds_caption(runs, bands=True), fontsize=9, x=0.01, ha="left")
    return figure


def _final_spread(runs: Sequence[tuple[float, Results]], column: str, floor: float) -> Spread:
    """Return a curve with a point for each pair of a setting's value and a run: the run's last value of `column`.

    Values below `floor` are raised to it.
    """
    points = []
    for value, run in sorted(runs, key=lambda pair: pair[0]):
        curve = spread(run, column)
        if len(curve.x):
            points.append((value, curve.low[-1], curve.median[-1], curve.high[-1]))
    x, low, median, high = np.array(points).reshape(-1, 4).T
    return Spread(x, np.maximum(low, floor), np.maximum(median, floor), np.maximum(high, floor))


def seeds_words(count: int) -> str:
    """Return what a figure shows of this number of seeds."""
    return f"median and quartiles over {count} seeds" if count > 1 else "one seed"


def _wrapped_name(label: str) -> str:
    return textwrap.fill(_escaped(label), NAME_WIDTH, max_lines=NAME_LINES, placeholder=" ...")


def _escaped(text: str) -> str:
    """Return text of users so that matplotlib does not take what is between dollar signs for a formula."""
    return text.replace("$", r"\$")


def _seeds_caption(runs: Sequence[Results], *, bands: bool) -> str:
    counts = {len(run.scenario.seeds) for run in runs}
    if counts == {1}:
        return seeds_words(1)
    shown = "median and quartiles" if bands else "median, and quartiles at the end,"
    return f"{shown} over {counts.pop()} seeds" if len(counts) == 1 else f"{shown} over seeds"


def _ranked(runs: Sequence[Results], metric: str) -> list[int]:
    """Return the indices of the runs, the best final value first; those without one last."""
    sign = 1.0 if runs[0].less_is_better(metric) else -1.0
    ends = [spread(run, metric).median for run in runs]
    return sorted(range(len(runs)), key=lambda number: sign * ends[number][-1] if len(ends[number]) else np.inf)


def _color_style_marker(place: int) -> tuple[str, str, str]:
    return (
        COLORS[place % len(COLORS)],
        STYLES[place // len(COLORS) % len(STYLES)],
        MARKERS[place % len(MARKERS)],
    )


def _draw_curve(
    axes: Axes, curve: Spread, color: str, style: str, label: str, *, band: bool = True, floor: float = -np.inf
) -> None:  # fmt: skip
    """Draw the median as a line, and with `band` the quartiles around it. Medians at or below `floor` are left out."""
    median = np.where(curve.median > floor, curve.median, np.nan)
    axes.plot(curve.x, median, color=color, linestyle=style, linewidth=1.3, label=label or None)
    if band:
        low, high = np.maximum(curve.low, floor), np.maximum(curve.high, floor)
        # Where the median is left out, so is the band: it would stretch the axis down to the floor. But if the whole
        # median is left out, the band stays, because the axis needs some data for its range.
        is_all_left_out = np.isnan(median).all()
        shown = np.isfinite(median) | is_all_left_out
        axes.fill_between(curve.x, low, high, where=shown, color=color, alpha=0.15, linewidth=0)


def _label_axes(axes: Axes, x: str, y: str) -> None:
    axes.set_xlabel(_escaped(x), fontsize=9)
    if x == "round":
        axes.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    axes.set_ylabel(_escaped(y), fontsize=9)
    axes.tick_params(which="both", labelsize=8)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(visible=True, color="#E5E5E5", linewidth=0.6)
    axes.set_axisbelow(True)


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
