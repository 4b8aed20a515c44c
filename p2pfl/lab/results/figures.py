"""Draws figures of simulated runs for papers: medians over seeds, with quartiles as bands.

A *run* (`Results`) is one scenario, simulated with several random seeds. Its `frame` has a row for each seed and round.
Figures show a metric, such as the accuracy, and the *consensus distance*: how far the peers' models are apart.

`run_figure` shows one run, `comparison_figure` several, `grid_figure` a panel of methods for each condition, and
`trend_figure` final values over one setting. Every figure has the width of a page. Sizes are in inches.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from matplotlib.transforms import ScaledTranslation, blended_transform_factory

from p2pfl.core.metrics import OWN
from p2pfl.lab.results.drawing import (
    AUTOMATIC,
    AXES,
    COLORS,
    Look,
    MetricAxis,
    Scale,
    draw_curve,
    escaped,
    label_axes,
    label_curves,
    look_of,
    looks_of,
    scale_of,
)
from p2pfl.lab.results.ends import Spread, at_end, diverged_words, spread, standing
from p2pfl.lab.results.joint_rounds import joint_rounds_of, joint_words
from p2pfl.lab.results.labels import metric_words
from p2pfl.lab.results.methods import Methods, methods_of
from p2pfl.lab.results.results import Results

WIDTH = 7.0
"""Two columns of a paper, so that the letters keep their size of 8 and 9 points in print."""
HEIGHT = 2.8
JOINT_COLOR = "#FBE7A8"
CAPTION_WIDTH = 115
"""The characters in a line above a figure."""
MAX_BANDS = 8
"""The most curves that are drawn with bands of quartiles. More bands would hide each other."""
MAX_TICKS = 7
"""The most values of a setting that are each written at a logarithmic axis."""
NAME_WIDTH, NAME_LINES = 30, 3
"""The maximum length of a line and number of lines of a run's name beside a figure."""


def run_figure(run: Results) -> Figure:
    """Draw the metric of a run per round, for the mean model and the peers' own models, and the consensus distance."""
    figure = Figure(figsize=(WIDTH, HEIGHT), layout="constrained")
    left, right = figure.subplots(1, 2)
    metric = str(run.summary["metric"])
    curves = {
        metric: ("mean model", Look(COLORS[0])),
        f"peer_{metric}": ("peers' own models, mean", Look(COLORS[1], "--", "s")),
        OWN + metric: ("the same on their own test data", Look(COLORS[3], ":", "D")),
    }
    columns = [column for column in curves if column in run.frame]
    scale = scale_of([run], columns)
    for column in columns:
        words, look = curves[column]
        draw_curve(left, spread(run, column), look, scale, words)
    label_curves(left, "round", metric, scale)
    left.legend(frameon=False, fontsize=8)
    scale = scale_of([run], ["consensus"])
    draw_curve(right, spread(run, "consensus"), Look(COLORS[2]), scale)
    label_curves(right, "round", "consensus distance", scale)
    faults = run.scenario.faults
    if faults.parts > 1:
        for axes in (left, right):
            axes.axvspan(faults.split, faults.heal, color="0.93", zorder=0)
        right.set_title(f"shaded: split into {faults.parts}", fontsize=8, loc="right")
    title = f"{run.scenario.name}: {seeds_words(len(run.scenario.seeds))}"
    for axes, column in ((left, metric), (right, "consensus")):
        _shade_joint_rounds(axes, [run], "round", column, scale)
    _write_caption(figure, [run], _with_diverged(title, run), "")
    return figure


def _shade_joint_rounds(axes: Axes, runs: Sequence[Results], x: str, column: str, scale: Scale) -> None:
    """Shade the rounds in which all peers average together. `x` is a key of `AXES`.

    If the panel's runs differ in them, the shade follows the curves of `column` of those runs that have them.
    """
    spans: list[tuple[float, float] | None] = []
    for run in runs:
        joint = joint_rounds_of(run)
        places = run.frame.groupby("round")[AXES[x][0]].median()
        spans.append((places[joint.first - 1], places[joint.last]) if joint else None)
    if len(set(spans)) == 1:
        if spans[0]:
            axes.axvspan(*spans[0], color=JOINT_COLOR, linewidth=0, zorder=0)
        return
    for run, span in zip(runs, spans, strict=True):
        curve = spread(run, column, AXES[x][0])
        if span and len(curve.x):
            along = np.unique(np.clip(curve.x, *span))
            values = np.interp(along, curve.x, curve.median)
            shade = np.column_stack([along, np.where(values > scale.floor, values, np.nan)])
            lines = LineCollection([shade], color=JOINT_COLOR, linewidth=8, capstyle="round", zorder=0.9)
            axes.add_collection(lines, autolim=False)


def comparison_figure(
    runs: Sequence[Results], labels: Sequence[str], metric: str, x: str = "round", methods: Methods | None = None,
    note: str = "", ranks: Sequence[int] = (), axis: MetricAxis = AUTOMATIC,
) -> Figure:  # fmt: skip
    """Draw the metric and the consensus distance of runs, and below them their final values, the best on top.

    The names beside the last panel are the legend of all three.

    Args:
        runs: the runs.
        labels: their names.
        metric: a column of their frames.
        x: what curves are drawn over, a key of `AXES`.
        methods: what colors and line styles follow; by default all settings in which the runs differ.
        note: is added to the caption.
        ranks: of the runs; by default those of their final values.
        axis: of the metric.
    """
    order = sorted(range(len(runs)), key=lambda number: ranks[number] if ranks else standing(runs[number], metric))
    looks = looks_of(methods or methods_of(runs, labels))
    names = [_wrapped_name(label, 2 * NAME_WIDTH) for label in labels]
    lines = max(name.count("\n") + 1 for name in names)
    # A row also has room for a line of text if a run has diverged.
    below = 0.55 + len(runs) * max(0.04 + 0.13 * lines, 0.28 if any(map(diverged_words, runs)) else 0)
    figure = Figure(figsize=(WIDTH, HEIGHT + below), layout="constrained")
    top, bottom = figure.subfigures(2, 1, squeeze=False, height_ratios=[HEIGHT - 0.2, below]).ravel()
    metric_panel, consensus_panel = top.subplots(1, 2)
    final_panel = bottom.subplots()
    title = axis.title or metric_words(metric, runs[0])
    bands = len(runs) <= MAX_BANDS
    panels = ((metric_panel, metric, title, axis.is_log), (consensus_panel, "consensus", "consensus distance", None))
    for axes, column, words, is_log in panels:
        scale = scale_of(runs, [column], is_log=is_log)
        for number in order:
            curve = spread(runs[number], column, AXES[x][0])
            draw_curve(axes, curve, looks[number], scale, names[number], band=bands)
        label_curves(axes, x, _axis_title(words), scale)
        _shade_joint_rounds(axes, runs, x, column, scale)
    scale = scale_of(runs, [metric], ends_only=True, is_log=axis.is_log)
    label_axes(final_panel, textwrap.fill(f"{title}, at the end", 2 * NAME_WIDTH), "")
    final_panel.xaxis.set_major_locator(MaxNLocator(5))
    scale.apply(final_panel, "x")
    for rank, number in enumerate(order):
        y = len(order) - rank  # The last panel has a row for each run, the best on top.
        _draw_line_sample(figure, final_panel, y, looks[number])
        _draw_final_value(final_panel, runs[number], metric, y, looks[number], scale)
    _write_names_beside(final_panel, [names[number] for number in order])
    _write_caption(figure, runs, _seeds_caption(runs, bands=bands), note)
    return figure


def _draw_line_sample(figure: Figure, axes: Axes, y: int, look: Look) -> None:
    """Draw a short piece of a run's line at the right of a panel, as in a legend."""
    # x is in inches from the panel's right edge, so that the sample does not touch the data. y is a row of the panel.
    to_right_edge = ScaledTranslation(1, 0, axes.transAxes)  # type: ignore[arg-type]  # It is affine.
    inches_from_edge = figure.dpi_scale_trans + to_right_edge
    beside = blended_transform_factory(inches_from_edge, axes.transData)
    axes.plot([0.08, 0.28, 0.48], [y] * 3, transform=beside, clip_on=False, scalex=False, markevery=[1], **look.line)


def _draw_final_value(axes: Axes, run: Results, metric: str, y: int, look: Look, scale: Scale) -> None:
    """Draw a run's final median as a point, with its quartiles as a bar. Write it as text if it is off the axis."""
    end = at_end(run, metric)
    median = max(end.median, scale.floor)
    left, right = scale.limits or (math.nan, math.nan)
    diverged = diverged_words(run)
    words = [f"{diverged} diverged"] if diverged else []
    if left <= median <= right:
        # A quartile is missing where seeds have diverged, and its bar leaves the panel.
        bar = [left if math.isnan(end.low) else end.low, right if math.isnan(end.high) else end.high]
        axes.plot(bar, [y, y], color=look.color, linewidth=1.4)
        axes.plot(median, y, **look.line)
    elif not math.isnan(median):
        words.insert(0, f"{median:.3g}")
    axes.text(
        0.5, y, "; ".join(words), transform=axes.get_yaxis_transform(), ha="center", fontsize=7, color="0.3",
        va="bottom" if left <= median <= right else "center",
    )  # fmt: skip


def _write_names_beside(axes: Axes, names: Sequence[str]) -> None:
    """Write the names of runs at the right of a panel, the first on top."""
    axes.set_yticks(range(len(names), 0, -1), names, fontsize=8)
    axes.yaxis.tick_right()
    axes.tick_params(axis="y", length=0, pad=40)
    axes.spines["right"].set_visible(True)
    axes.spines["left"].set_visible(False)
    axes.set_ylim(0.4, len(names) + 0.6)


def grid_figure(
    runs: Sequence[Results], grid: Methods, metric: str, x: str, tuned: Sequence[str] = (), note: str = "",
    axis: MetricAxis = AUTOMATIC,
) -> Figure:  # fmt: skip
    """Draw a panel for each condition, with a curve for each method. All panels have the same axes.

    Args:
        runs: the runs.
        grid: their methods and conditions.
        metric: a column of their frames.
        x: what curves are drawn over, a key of `AXES`.
        tuned: for each run, the chosen value of a setting; empty if none was tuned.
        note: is added to the caption.
        axis: of the metric.
    """
    count = len(grid.conditions)
    columns = 2 if count == 4 else min(count, 3)
    rows = math.ceil(count / columns)
    height = rows * (2.3 + 0.17 * len(grid.methods)) + 0.2
    figure = Figure(figsize=(WIDTH, height), layout="constrained")
    panels = figure.subplots(rows, columns, squeeze=False, sharex=True, sharey=True).ravel()
    scale = scale_of(runs, [metric], is_log=axis.is_log)
    title = _axis_title(axis.title or metric_words(metric, runs[0]))
    for number in sorted(range(len(runs)), key=lambda number: grid.rows.index(grid.places[number][0])):
        method, condition = grid.places[number]
        name = f"{grid.methods[method]} ({tuned[number]})" if tuned else grid.methods[method]
        curve = spread(runs[number], metric, AXES[x][0])
        label = _wrapped_name(_with_diverged(name, runs[number]), 3 * NAME_WIDTH // columns)
        axes = panels[grid.columns.index(condition)]
        draw_curve(axes, curve, look_of(method), scale, label, band=len(grid.methods) <= MAX_BANDS)
    for place, (axes, condition) in enumerate(zip(panels, grid.columns, strict=False)):
        in_panel = [run for run, (_, other) in zip(runs, grid.places, strict=True) if other == condition]
        _shade_joint_rounds(axes, in_panel, x, metric, scale)
        label_curves(axes, x, "" if place % columns else title, scale)
        axes.tick_params(labelbottom=True)  # A shared axis has numbers only in the last row.
        axes.set_title(_wrapped_name(grid.conditions[condition]), fontsize=9)
        axes.legend(frameon=False, fontsize=8, loc="upper center", bbox_to_anchor=(0.5, -0.22), handlelength=3)
    for axes in panels[count:]:
        axes.remove()
    _write_caption(figure, runs, _seeds_caption(runs, bands=len(grid.methods) <= MAX_BANDS), note)
    return figure


def trend_figure(
    runs: Sequence[Results], values: Sequence[float], groups: Sequence[str], key: str, metric: str,
    axis: MetricAxis = AUTOMATIC,
) -> Figure:  # fmt: skip
    """Draw final values over the values of a setting, with a curve for each combination of the other settings.

    Args:
        runs: the runs.
        values: each run's value of the setting.
        groups: for each run, a text that describes its other settings. Runs with the same text form a curve, which the
            legend calls so. All texts are empty if no other setting varies.
        key: the name of the setting.
        metric: what the left panel shows. The right one shows the consensus distance.
        axis: of the metric.
    """
    names = {group: _wrapped_name(group, 3 * NAME_WIDTH // 2) for group in groups}  # one for each curve
    has_legend = any(groups)
    legend_lines = sum(name.count("\n") + 1 for name in names.values())
    figure = Figure(figsize=(WIDTH, HEIGHT + (0.2 + 0.09 * legend_lines if has_legend else 0)), layout="constrained")
    left, right = figure.subplots(1, 2)
    one_of_each = [runs[groups.index(group)] for group in names]
    looks = looks_of(methods_of(one_of_each, list(names), key))
    title = axis.title or metric_words(metric, runs[0])
    panels = ((left, metric, title, axis.is_log), (right, "consensus", "consensus distance", None))
    for axes, column, words, is_log in panels:
        scale = scale_of(runs, [column], ends_only=True, is_log=is_log)
        for group, look in zip(names, looks, strict=True):
            in_group = [(value, run) for value, run, text in zip(values, runs, groups, strict=True) if text == group]
            ends = _final_spread(in_group, column, scale.floor)
            axes.plot(ends.x, ends.median, label=names[group] or None, **look.line)
            axes.fill_between(ends.x, ends.low, ends.high, color=look.color, alpha=0.15, linewidth=0)
        label_axes(axes, key, _axis_title(f"{words}, at the end"))
        scale.apply(axes)
    # Values that span a factor of 20 or more get a logarithmic axis.
    is_logarithmic = min(values) > 0 and max(values) / min(values) >= 20
    for axes in (left, right):
        if is_logarithmic:
            axes.set_xscale("log")
            tried = sorted(set(values))
            if len(tried) <= MAX_TICKS:
                axes.set_xticks(tried, [f"{value:g}" for value in tried])
                axes.set_xticks([], minor=True)
        else:
            axes.xaxis.set_major_locator(MaxNLocator(6))
    if has_legend:
        entries = left.get_legend_handles_labels()
        figure.legend(*entries, loc="outside lower center", ncols=2, frameon=False, fontsize=8, handlelength=3)
    note = "runs with a diverged seed are left out" if any(map(diverged_words, runs)) else ""
    _write_caption(figure, runs, _seeds_caption(runs, bands=True), note, is_shaded=False)
    return figure


def _final_spread(runs: Sequence[tuple[float, Results]], column: str, floor: float) -> Spread:
    """Return a curve with a point for each pair of a setting's value and a run: the run's last value of `column`.

    Values below `floor` are raised to it. A run with a diverged seed leaves a gap.
    """
    points = []
    for value, run in sorted(runs, key=lambda pair: pair[0]):
        end = at_end(run, column)
        points.append((value, *([math.nan] * 3 if diverged_words(run) else [end.low, end.median, end.high])))
    x, low, median, high = np.array(points).reshape(-1, 4).T
    return Spread(x, np.maximum(low, floor), np.maximum(median, floor), np.maximum(high, floor))


def seeds_words(count: int) -> str:
    """Return what a figure shows of this number of seeds."""
    return f"median and quartiles over {count} seeds" if count > 1 else "one seed"


def _wrapped_name(label: str, width: int = NAME_WIDTH) -> str:
    return textwrap.fill(escaped(label), width, max_lines=NAME_LINES, placeholder=" ...", break_on_hyphens=False)


def _axis_title(words: str) -> str:
    """Return a title in lines that fit beside a panel."""
    return textwrap.fill(words, NAME_WIDTH + 2)


def _with_diverged(text: str, run: Results) -> str:
    words = diverged_words(run)
    return f"{text}; {words} diverged" if words else text


def _write_caption(figure: Figure, runs: Sequence[Results], seeds: str, note: str, *, is_shaded: bool = True) -> None:
    joint_lines = [f"shaded yellow: {words}" if is_shaded else words for words in joint_words(runs)]
    phrases = [f"{seeds}; {note}" if note else seeds, *joint_lines]
    lines = [line for phrase in phrases for line in textwrap.wrap(phrase, CAPTION_WIDTH)]
    figure.set_figheight(figure.get_figheight() + 0.14 * (len(lines) - 1))
    figure.suptitle(escaped("\n".join(lines)), fontsize=8, x=0.01, ha="left")


def _seeds_caption(runs: Sequence[Results], *, bands: bool) -> str:
    counts = {len(run.scenario.seeds) for run in runs}
    if counts == {1}:
        return seeds_words(1)
    shown = "median and quartiles" if bands else "median, and quartiles at the end,"
    return f"{shown} over {counts.pop()} seeds" if len(counts) == 1 else f"{shown} over seeds"
