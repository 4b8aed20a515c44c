"""The LaTeX table of a paper: a row for each method, and a column for each condition."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from p2pfl.core.metrics import OWN
from p2pfl.lab.results.ends import End, at_end, diverged_words, leading
from p2pfl.lab.results.labels import metric_words
from p2pfl.lab.results.markup import latex_text, tabular
from p2pfl.lab.results.methods import Methods
from p2pfl.lab.results.notes import BOLD, TUNED_ON_TEST, method_notes, models_notes, own_data_notes
from p2pfl.lab.results.results import Results

NEVER = "never"
FIRST = "Bold: the first to reach the target."


class Race(NamedTuple):
    """What runs need to reach a target: its words, such as "rounds to 0.9", and each run's amount and rank."""

    words: str
    amounts: Sequence[str]
    ranks: Sequence[int]


def grid_latex(
    runs: Sequence[Results], grid: Methods, metric: str, tuned: Sequence[str], tuned_words: str,
    race: Race | None = None, title: str | None = None,
) -> str:  # fmt: skip
    """Return a table of the final medians, with the distances to the quartiles, and each column's `leading` in bold.

    Args:
        runs: the runs.
        grid: their methods and conditions.
        metric: what the cells show.
        tuned: for each run, the chosen value of a setting; empty if none was tuned.
        tuned_words: says what these values are.
        race: if runs are ranked by a target. Cells then show its amounts, and bold marks the first of each column.
        title: what the metric is called, if the user has said it.
    """
    is_bold = _bold(runs, grid, metric, race)
    rows = {method: [latex_text(grid.methods[method]), *["-"] * len(grid.conditions)] for method in grid.rows}
    for number, (run, (method, condition)) in enumerate(zip(runs, grid.places, strict=True)):
        end = at_end(run, metric)
        diverged = diverged_words(run)
        cell = "-"
        if race is not None:
            amount = latex_text(race.amounts[number])
            cell = rf"\textbf{{\boldmath {amount}}}" if is_bold[number] else amount
        elif not math.isnan(end.median):
            cell = _median(end, is_bold=is_bold[number], seeds=len(run.scenario.seeds))
        if tuned and tuned[number] != "-":
            cell += f" ({latex_text(tuned[number])})"
        if diverged:
            cell = f"{cell}, {diverged} diverged".removeprefix("-, ")
        rows[method][1 + grid.columns.index(condition)] = cell
    words = title or metric_words(metric, runs[0])
    shown = "at the end" if race is None else race.words
    notes = [f"{words[:1].upper()}{words[1:]}, {shown}.", *models_notes(runs, metric), *method_notes(runs)]
    if metric.startswith(OWN):
        notes += own_data_notes(runs, metric)
    counts = sorted({len(run.scenario.seeds) for run in runs})
    if counts == [1]:
        notes.append("One seed.")
    else:
        distances = ", and its distances to the quartiles" if race is None else ""
        notes.append(f"Median of {' or '.join(map(str, counts))} seeds{distances}.")
    if any(is_bold.values()):
        notes.append(BOLD if race is None else FIRST)
    if tuned_words:
        notes += [f"{tuned_words.capitalize()}.", TUNED_ON_TEST]
    head = ["", *(latex_text(grid.conditions[condition]) for condition in grid.columns)]
    return tabular("l" * len(head), [head, *rows.values()], notes, is_spaced=counts != [1] and race is None)


def _bold(runs: Sequence[Results], grid: Methods, metric: str, race: Race | None) -> dict[int, bool]:
    """Return by the number of each run whether it leads in its column."""
    is_bold: dict[int, bool] = {}
    for condition in grid.columns:
        rivals = [number for number, (_, other) in enumerate(grid.places) if other == condition]
        if race is None:
            is_bold |= zip(rivals, leading([runs[number] for number in rivals], metric), strict=True)
        else:
            first = min(race.ranks[number] for number in rivals)
            is_bold |= {number: race.ranks[number] == first and race.amounts[number] != NEVER for number in rivals}
    return is_bold


def _median(end: End, *, is_bold: bool, seeds: int) -> str:
    """Return a median with three digits, and above and below it the distances to the quartiles, in the same unit."""
    exponent = int(f"{end.median:.2e}".partition("e")[2])
    power = 0 if -3 < exponent < 3 else exponent
    decimals = 2 - (exponent - power)

    def digits(value: float) -> str:
        return r"\infty" if math.isnan(value) else f"{value / 10.0**power + 0.0:.{decimals}f}"  # -0.0 + 0.0 is 0.0

    def distance(sign: str, value: float) -> str:
        is_zero = not digits(value).strip("0.")
        return (r"\phantom{+}" if is_zero else sign) + digits(value)

    text = rf"\mathbf{{{digits(end.median)}}}" if is_bold else digits(end.median)
    if seeds > 1:
        text += f"^{{{distance('+', end.high - end.median)}}}_{{{distance('-', end.median - end.low)}}}"
    return rf"${text} \cdot 10^{{{power}}}$" if power else f"${text}$"
