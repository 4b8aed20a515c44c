"""A trial's result as a table, a plot, and JSON."""

import json
import math
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from p2pfl.demo.trial.gossip import draw_distances, draw_graph
from p2pfl.demo.trial.results import Result
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.disk.trial_files import RESULT_FILE
from p2pfl.report.drawing import BLACK, BLUE, ORANGE, can_draw, png

PLOT_FILE = "comparison.png"
MAX_PLOTTED = 4
_STYLES = {"local-only": (ORANGE, ":"), "federated": (BLUE, "-"), "centralized": (BLACK, "--")}


def table_lines(result: Result) -> list[str]:
    """Return a table with a row for each mode, and a column for each metric."""
    if not result.metrics:
        return []
    rows = [["last (best)", *result.metrics]]
    rows += [[mode, *(_cell(result, mode, metric) for metric in result.metrics)] for mode in result.curves]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["   ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def _cell(result: Result, mode: str, metric: str) -> str:
    last = f"{result.last(mode, metric):#.4g}"
    best = result.best(mode, metric)
    return last if best is None else f"{last} ({best:#.4g})"


def write_report(folder: Path, result: Result) -> None:
    """Write the figures, and a plot if there are metrics or a graph."""
    values = {
        "format": 1,
        "metrics": {mode: {name: _figures(result, mode, name) for name in result.metrics} for mode in result.curves},
        "largest_update": result.largest_update,
        "clip_norm": result.clip_norm,
        "clip_norm_is_safe": result.clip_norm is not None and not result.clip_doubt,
        "graph": None if result.gossip is None else result.gossip.to_json(),
        "notes": result.notes,
        "warnings": result.warnings,
    }
    write_atomic(folder / RESULT_FILE, json.dumps(values, indent=1, allow_nan=False).encode())
    if result.metrics or result.gossip:
        write_atomic(folder / PLOT_FILE, png(_plot(result)))


def _figures(result: Result, mode: str, metric: str) -> dict[str, Any]:
    series = result.series(mode, metric)
    return {
        "last": _finite(result.last(mode, metric)),
        "best": result.best(mode, metric),
        "rounds": list(series),
        "values": [_finite(value) for value in series.values()],
    }


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None


def _plot(result: Result) -> Figure:
    metrics = result.metrics[:MAX_PLOTTED]
    count = len(metrics) if result.gossip is None else len(metrics) + 2
    rows = 2 if result.gossip is not None and count > 3 else 1
    columns = math.ceil(count / rows)
    figure = Figure(figsize=(1 + 4 * columns, 4 * rows), layout="constrained")
    for place, metric in enumerate(metrics, start=1):
        axes = figure.add_subplot(rows, columns, place)
        for mode in result.curves:
            series = result.series(mode, metric)
            color, style = _STYLES[mode]
            axes.plot(list(series), list(series.values()), style, color=color, linewidth=2, label=mode)
        axes.set_title(metric if can_draw(metric) else f"metric {place}", loc="left", parse_math=False)
        axes.set_xlabel("rounds")
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        axes.spines[["top", "right"]].set_visible(False)
    if result.gossip is not None:
        draw_graph(figure.add_subplot(rows, columns, count - 1), result.gossip)
        draw_distances(figure.add_subplot(rows, columns, count), result.gossip)
    if metrics:
        figure.legend(handles=figure.axes[0].get_lines(), loc="outside lower center", ncols=3, frameon=False)
    return figure
