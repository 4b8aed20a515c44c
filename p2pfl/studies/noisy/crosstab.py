"""The study "crosstab" with differential privacy: a noisy table of counts, and a test of independence.

The members count their rows for each pair of values (*levels*) of two columns. They learn only the pooled counts with
Gaussian noise, whose standard deviation is called `deviation`. Each column has the levels that the study lists, and a
last level for all other values. A level *stands out* if its total is so large that it can hardly be noise alone.
"""

import itertools
import math

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import Answer, Caution, Table, table_of_figures
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.kinds.crosstab import MAX_CELLS, Crosstab
from p2pfl.studies.levels import Schema
from p2pfl.studies.noisy.errors import STANDS_OUT, count_note, redrawn
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.needs import at_least, verify_needs
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survey import Cells, noisy_counts
from p2pfl.studies.rows import Rows

LEAST_TOTAL = 10
"""The study is refused unless the total of the table is at least this many times the deviation of its noise."""


class NoisyCrosstab(NoisyStudy[Crosstab]):
    """The counts of two categories against each other. Negative counts stay, so that sums of cells have no bias."""

    reveals = "the count of each cell, with noise"
    offered = ("columns",)

    def verify(self, columns: Schema) -> None:
        """Check the number of cells."""
        # The listed levels of each column, and one for all other values.
        height, width = (len(columns[name].values or ()) + 1 for name in self.terms.columns)
        if height * width > MAX_CELLS:
            names = " and ".join(self.terms.columns)
            raise InvalidConfig(
                f"{names} give more than {MAX_CELLS:,} cells; list fewer values with --levels",
                settings=("levels", "columns"),
            )

    def compute(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Return the noisy counts with their margins, and the test.

        `gate` adds the noise and keeps the account of the privacy budget. Each `yield from` is a sum over all members.
        """
        down, across = (rows[name] for name in self.terms.columns)  # The levels of `down` are the table's lines.
        height, width = len(down.levels), len(across.levels)
        cells = Cells(of_row=down.values * width + across.values, size=height * width)
        remaining_budget = gate.left
        (in_cells,), deviation = yield from noisy_counts(gate, "counts", remaining_budget, [cells])
        self._verify_enough_rows(in_cells, deviation)

        counts = in_cells.reshape(height, width)
        stands_out_down = _stands_out(counts.sum(1), width, deviation)
        stands_out_across = _stands_out(counts.sum(0), height, deviation)
        # Every listed level has its line. The last level, for all other values, has one only if it stands out.
        down_levels = down.levels if stands_out_down[-1] else down.listed_levels
        across_levels = across.levels if stands_out_across[-1] else across.listed_levels
        listed = counts[: len(down_levels), : len(across_levels)]
        tables = [_counts_table(f"{down.name} \\ {across.name}", down_levels, across_levels, listed)]
        notes = [count_note(deviation, "each cell")]

        tested = counts[stands_out_down][:, stands_out_across]
        if min(tested.shape) < 2 or tested.sum() <= 0:
            return Answer(tables, [*notes, "There is no test: two values of each column must stand out of the noise."])
        untested_levels = [
            *itertools.compress(down.listed_levels, ~stands_out_down),
            *itertools.compress(across.listed_levels, ~stands_out_across),
        ]
        if untested_levels:
            names = ", ".join(untested_levels)
            notes.append(Caution(f"The test leaves out values that do not stand out of the noise: {names}."))
        return Answer([*tables, _independence_test(tested, deviation)], notes)

    def _verify_enough_rows(self, counts: Array, deviation: float) -> None:
        """Raise `TooNoisy` if the total of all cells is small beside its noise."""
        total = math.fsum(counts)
        deviation_of_total = deviation * math.sqrt(len(counts))
        need = at_least(LEAST_TOTAL * deviation_of_total, what="rows", rows=total, deviation=deviation_of_total)
        verify_needs([need], total, self.epsilon)


def _stands_out(totals: Array, cells_in_each: int, deviation: float) -> Array:
    """Return which totals of noisy cells are too large to be noise alone."""
    return totals > STANDS_OUT * deviation * math.sqrt(cells_in_each)


def _counts_table(corner: str, down: tuple[str, ...], across: tuple[str, ...], noisy: Array) -> Table:
    """Return whole counts, with margins that are their sums."""
    counts = np.rint(noisy).astype(np.int64)
    counts = np.c_[counts, counts.sum(1)]
    counts = np.r_[counts, counts.sum(0)[None]]
    lines = [[level, *line] for level, line in zip([*down, "all"], counts.tolist(), strict=True)]
    return Table("counts", "Rows", [corner, *across, "all"], lines)


def _independence_test(counts: Array, deviation: float) -> Table:
    """Return Pearson's test, with the noise's variance added to that of each cell.

    With noise, the statistic is not chi-squared. So tables are simulated in which the columns are independent, and a
    scaled chi-squared distribution is fitted to the mean and variance of their statistics (Satterthwaite 1946). The
    p-value comes from that distribution, and does not follow from the statistic and df alone.
    """
    variances = _expected(counts).clip(0) + deviation**2

    def statistic(tables: Array) -> Array:
        return np.asarray(((tables - _expected(tables)) ** 2 / variances).sum((-1, -2)))

    # With matched moments, a sum of many squares would vary too little, and p-values would be too small.
    simulated = statistic(redrawn(_expected(counts), deviation, matches_moments=False))
    # A chi-squared variable with k degrees of freedom, times `scale`, has the mean scale k and variance 2 scale^2 k.
    scale = simulated.var() / simulated.mean() / 2
    fitted_df = simulated.mean() / scale
    p = chi_squared_p(statistic(counts) / scale, fitted_df)
    df = (counts.shape[0] - 1) * (counts.shape[1] - 1)
    figures = {"test": "Pearson's chi-squared, with noise", "statistic": float(statistic(counts)), "df": df, "p": p}
    return table_of_figures("test", "Independence", figures)


def _expected(tables: Array) -> Array:
    """Return the counts of independent columns with the same margins, [..., height, width]."""
    return np.asarray(
        tables.sum(-1, keepdims=True) * tables.sum(-2, keepdims=True) / tables.sum((-1, -2), keepdims=True)
    )
