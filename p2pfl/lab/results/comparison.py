"""Compares simulated runs: a table of how they end and how fast they get there, and figures.

A run (`Results`) repeats one scenario with several seeds. `spread` gives the median and the quartiles of a metric over
these seeds, round by round. `compare` builds a `Comparison` from them, which can be printed or saved.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import size_text
from p2pfl.lab.results.figures import comparison_figure, files_of, png, run_figure, spread, trend_figure
from p2pfl.lab.results.labels import labels_of, metric_words, trend_of
from p2pfl.lab.results.markup import html_of, latex_of
from p2pfl.lab.results.results import Results
from p2pfl.node.disk.store import write_atomic

NEAR = 0.95
"""The column `rounds to` counts the rounds to this fraction of the best final value. A guess."""

GAP = 2
"""The number of blanks between columns."""

MIN_NAME = 24
"""The smallest width for the names of runs. With less, columns move to a second table. A guess."""


@dataclass(frozen=True)
class Comparison:
    """A comparison of runs. rich prints it as a table, and notebooks show it with its figure.

    Attributes:
        labels: the name of each run.
        metric: the metric by which they are compared.
        table: a row for each run: `run`, `seeds`, `rounds`, and medians over seeds at the end of the run (`low` and
            `high` are the quartiles of the metric). `rounds_to` is the number of rounds to `level`; nan if the run does
            not reach it.
        level: 95 % of the best run's final value; nan if lower values of the metric are better.
        runs: the runs, in the order of the table.
    """

    labels: tuple[str, ...]
    metric: str
    table: pd.DataFrame
    level: float
    runs: tuple[Results, ...]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Yield the table. If it is wider than the terminal, yield several tables, each with the names of the runs."""
        columns = self._columns()
        title = f"{metric_words(self.metric)}, at the end"
        if not (self.table["seeds"] > 1).any():
            title += ", one seed"
        yield Text(title.capitalize())
        widths = {name: _width(name, cells) + GAP for name, cells in columns.items()}
        name_width = self._name_width(widths, options.max_width)
        room = options.max_width - name_width - GAP if name_width else options.max_width  # A single run has no name.
        for part in _parts(widths, room):
            yield Text()
            yield self._table({name: columns[name] for name in part}, name_width)
        yield Text()
        yield Text(cost_words(self.runs))

    def _name_width(self, widths: Mapping[str, int], terminal_width: int) -> int:
        """Return the width for the names of the runs. Names may be wrapped, but not numbers, which would mislead."""
        longest_name = max(map(cell_len, self._names))
        # Names get what all other columns leave, or else `MIN_NAME`, which pushes columns into a further table.
        wanted = max(terminal_width - sum(widths.values()) - GAP, MIN_NAME)
        # But the widest column must still fit beside them.
        allowed = max(terminal_width - max(widths.values()) - GAP, 1)
        return min(longest_name, wanted, allowed)

    def _table(self, columns: Mapping[str, list[str]], name_width: int) -> Table:
        """Return a table of these columns, after the names of the runs unless `name_width` is 0."""
        table = Table(box=None, pad_edge=False, padding=(0, GAP, 0, 0), header_style="bold")
        if name_width:
            table.add_column("", overflow="fold", min_width=name_width, max_width=name_width)
        for name, cells in columns.items():
            table.add_column(_header(name), justify="right", no_wrap=True, min_width=_width(name, cells))
        for label, *row in zip(self.labels, *columns.values(), strict=True):
            table.add_row(*([label, *row] if name_width else row))
        return table

    def to_latex(self) -> str:
        """Return the table for a paper. It needs the LaTeX package booktabs."""
        return latex_of(self._names, self._columns())

    def _repr_html_(self) -> str:
        lone = len(self.runs) == 1
        figure = run_figure(self.runs[0]) if lone else comparison_figure(self.runs, self.labels, self.metric)
        title = f"{self.runs[0].scenario.name}: {metric_words(self.metric)}, at the end"
        return html_of(title, self._names, self._columns(), png(figure))

    @property
    def _names(self) -> tuple[str, ...]:
        return ("",) if len(self.runs) == 1 else self.labels

    def _columns(self) -> dict[str, list[str]]:
        """Return the cells of each column. Columns without any value are left out."""
        table = self.table
        columns = {"median": [*map(_text, table["median"])]}
        if (table["seeds"] > 1).any():
            rows = zip(table["low"], table["high"], table["seeds"], strict=True)
            columns["quartiles"] = [
                f"{_text(low)} {_text(high)}" if seeds > 1 else "one seed" for low, high, seeds in rows
            ]
        if table["worst_peer"].notna().any():
            columns["worst peer"] = [*map(_text, table["worst_peer"])]
        columns["consensus"] = [f"{value:.2g}" for value in table["consensus"]]
        if not math.isnan(self.level):
            reached = table["rounds_to"]
            columns[f"rounds to {self.level:.3g}"] = ["-" if math.isnan(one) else f"{one:.0f}" for one in reached]
        columns["sent"] = [size_text(round(value)) for value in table["modelled_bytes"]]
        columns["takes"] = [f"{value:.1f} s" for value in table["modelled_seconds"]]
        return columns


def compare(runs: Sequence[Results], metric: str | None = None) -> Comparison:
    """Compare runs.

    Args:
        runs: one run or more.
        metric: a column of `Run.frame`; by default the task's first metric, measured on the peers' own models.

    Raises:
        InvalidConfig: there are no runs, or one of them does not have the metric.
    """
    if not runs:
        raise InvalidConfig("nothing to compare; name runs, or folders of sweeps")
    chosen = metric or runs[0].metric
    for run in runs:
        if chosen not in run.frame:
            known = [name for name in run.frame.columns if name not in ("seed", "round")]
            raise InvalidConfig(f"{run.path or run.scenario.name}: no {chosen!r} there; it has {', '.join(known)}")
    labels = labels_of(runs)
    median_curves = [spread(run, chosen).median for run in runs]
    best = max((float(curve[-1]) for curve in median_curves if len(curve)), default=math.nan)
    level = math.nan if runs[0].less_is_better(chosen) else NEAR * best
    rows = [_row(run, label, chosen, level) for run, label in zip(runs, labels, strict=True)]
    return Comparison(tuple(labels), chosen, pd.DataFrame(rows), level, tuple(runs))


def cost_words(runs: Sequence[Results]) -> str:
    """Return a sentence that says whether bytes and seconds of these runs are counted or modelled.

    The engine "simnet" runs the real protocol on a simulated network, and counts its messages. For other engines, and
    for the algorithm AD-PSGD, the figures come from formulas.
    """
    counted = [run.scenario.engine == "simnet" and run.scenario.training.algorithm != "ad-psgd" for run in runs]
    modelled = "are modelled: p2pfl scenario explain, [cost]."
    network = "are counted, and seconds are the simulated network's, of its latency and bandwidth."
    if not any(counted):
        return f"Bytes that a peer sends, and seconds, {modelled}"
    if all(counted):
        return f"Bytes that a peer sends {network}"
    return f"Of the engine simnet bytes that a peer sends {network} Others {modelled}"


def save_comparison(comparison: Comparison, folder: Path) -> tuple[Path, ...]:
    """Write the table and the figures of a comparison. Return the paths of the files.

    Raises:
        InvalidConfig: the folder cannot be created or written to.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InvalidConfig(f"{folder}: cannot be made: {error.strerror}") from error
    contents = {
        "comparison.csv": comparison.table.to_csv(index=False, lineterminator="\n").encode(),
        "comparison.tex": comparison.to_latex().encode(),
    }
    figures = {"comparison": comparison_figure(comparison.runs, comparison.labels, comparison.metric)}
    trend = trend_of(comparison.runs)
    if trend is not None:
        figures["trend"] = trend_figure(comparison.runs, trend.values, trend.groups, trend.key, comparison.metric)
    for name, figure in figures.items():
        contents |= files_of(name, figure)
    for name, content in contents.items():
        write_atomic(folder / name, content)
    return tuple(folder / name for name in contents)


def draw_run(run: Results, *, pdf: bool = True) -> tuple[Path, ...]:
    """Draw a run's curves into its folder, as PNG, SVG and, if wanted, PDF. Return the paths of the files.

    Raises:
        InvalidConfig: the run has no folder, or it cannot be written to.
    """
    if run.path is None:
        raise InvalidConfig(f"{run.scenario.name}: this run is in no folder; save it first")
    files = files_of("curves", run_figure(run), pdf=pdf)
    for name, content in files.items():
        write_atomic(run.path / name, content)
    return tuple(run.path / name for name in files)


def _row(run: Results, label: str, metric: str, level: float) -> dict[str, Any]:
    curve = spread(run, metric)
    final = run.summary["final"]

    def final_median(key: str) -> float:
        value = final.get(key, {}).get("median")
        return math.nan if value is None else float(value)

    rounds_at_level = curve.x[curve.median >= level]  # empty if `level` is nan
    low, median, high = (float(part[-1]) if len(part) else math.nan for part in (curve.low, curve.median, curve.high))
    return {
        "run": label,
        "seeds": len(run.scenario.seeds),
        "rounds": max(seed["rounds"] for seed in run.summary["seeds"]),
        "median": median,
        "low": low,
        "high": high,
        "worst_peer": _worst(run, metric),
        "consensus": final_median("consensus"),
        "rounds_to": float(rounds_at_level[0]) if len(rounds_at_level) else math.nan,
        "modelled_bytes": final_median("modelled_bytes"),
        "modelled_seconds": final_median("modelled_seconds"),
        "path": str(run.path or ""),
    }


def _worst(run: Results, metric: str) -> float:
    """Return the final value of the worst evaluated peer, as the median over seeds; nan if peers were not evaluated."""
    column = metric.removeprefix("peer_")
    if column not in run.peers:
        return math.nan
    last_round_of_seed = run.evaluated.groupby("seed")["round"].max()
    is_at_end = run.peers["round"] == run.peers["seed"].map(last_round_of_seed)
    by_seed = run.peers[is_at_end].groupby("seed")[column]
    worst_of_seed = by_seed.max() if run.less_is_better(column) else by_seed.min()
    return float(worst_of_seed.median())


def _text(value: float) -> str:
    return "-" if math.isnan(value) else f"{value:.4g}"


def _header(name: str) -> str:
    """Return a column's name on two lines if it has several words, since its numbers are short."""
    first, _, second = name.rpartition(" ")
    return f"{first}\n{second}"


def _width(name: str, cells: Sequence[str]) -> int:
    """Return how many characters a column takes in a terminal."""
    return max(map(cell_len, (*_header(name).splitlines(), *cells)))


def _parts(widths: Mapping[str, int], room: int) -> Iterator[list[str]]:
    """Divide columns, in order, among as few tables of this width as possible."""
    part: list[str] = []
    for name, width in widths.items():
        # The gap after the last column may lie beyond the edge.
        if part and sum(widths[each] for each in part) + width - GAP > room:
            yield part
            part = []
        part.append(name)
    yield part
