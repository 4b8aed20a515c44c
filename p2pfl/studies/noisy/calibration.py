"""Measures with noise how well predicted probabilities match the observed rates, and the Brier score.

This is the last step of `evaluate.py`, a study with differential privacy. By then the members have sorted their rows
into *bands*, narrow ranges of the predicted probability. They have counted, with noise, the rows in each band and the
*events*, the rows whose label is 1. Neighboring bands are joined into deciles here, so the observed rates cost no more
of the privacy budget. One further noisy sum gives the mean prediction of each decile, and the squared errors.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import Table, table_of_columns
from p2pfl.studies.metrics import DECILES
from p2pfl.studies.noisy.errors import Estimate
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.score_bands import Bands
from p2pfl.studies.plots import Plot, Series


class Calibration(NamedTuple):
    """The Brier score, and a table with the predicted and the observed rate of each decile."""

    brier: Estimate
    table: Table

    def plot(self) -> Plot:
        """Return the plot of the observed against the predicted rates."""
        points = Series("", self.table["predicted"], self.table["observed"])
        return Plot("calibration", "Calibration", "lines", "predicted", "observed", [points], has_diagonal=True)


class _Deciles(NamedTuple):
    """Up to ten groups of neighboring bands. All arrays but the first are [deciles].

    Attributes:
        of_band: the decile of each band, [bands].
        centers, half_widths: a decile has the probabilities from center - half width to center + half width.
        rows, events: the noisy counts over all members.
    """

    of_band: Array
    centers: Array
    half_widths: Array
    rows: Array
    events: Array


def calibration_of(gate: Gate, labels: Array, probabilities: Array, bands: Bands, edges: Array) -> Sums[Calibration]:
    """Return the Brier score, and the predicted and observed rates by decile.

    Args:
        gate: makes noisy sums over all members' rows, and keeps the budget. This generator pauses for one such sum.
        labels: 1 for an event, else 0, [rows].
        probabilities: the predictions, [rows].
        bands: the band of each of this member's rows, and the noisy counts over all members.
        edges: the probabilities at which the bands begin and end, [bands + 1].
    """
    deciles = _deciles(bands, edges)
    # The noise suits values from -1 to 1. Stretching each decile to that range shrinks the noise in its mean.
    decile_of_row = deciles.of_band[bands.band_of_row]
    # A decile of no width gives 0 / 0. The gate counts that as 0, which stands for the center.
    scaled = (probabilities - deciles.centers[decile_of_row]) / deciles.half_widths[decile_of_row]
    squared_errors = (probabilities - labels) ** 2
    # The gate adds each row's value to the row's cell, in two tables at once. The first has a cell for each decile,
    # and sums the scaled probabilities. The second has only the cell 0, and sums the squared errors.
    total = yield from gate.counts(
        "calibration",
        share=gate.left,  # all that is left of the budget
        cells=[decile_of_row, np.zeros(len(decile_of_row))],
        sizes=[len(deciles.rows), 1],
        values=[scaled[:, None], squared_errors[:, None]],
    )
    by_decile, single_cell = total.value  # [deciles, 1] and [1, 1]
    brier = _brier_score(single_cell[0, 0], total.deviation, deciles.rows.sum())
    return Calibration(brier, _table(deciles, sums_of_scaled=by_decile[:, 0]))


def _deciles(bands: Bands, edges: Array) -> _Deciles:
    """Put each band into the decile in which its middle row lies."""
    band_sizes = bands.counts.sum(0).clip(min=1)  # `counts` is [2 classes, bands], and noise can make it negative.
    quantile_of_middle = (band_sizes.cumsum() - band_sizes / 2) / math.fsum(band_sizes)
    tenth_of_band = np.floor(quantile_of_middle * DECILES)
    # Some tenths may get no band. Number the others 0, 1, 2, ..., and find the first band of each.
    _, first_bands, decile_of_band = np.unique(tenth_of_band, return_index=True, return_inverse=True)
    lows = edges[first_bands]
    highs = np.append(lows[1:], edges[-1])
    return _Deciles(
        of_band=decile_of_band,
        centers=(lows + highs) / 2,
        half_widths=(highs - lows) / 2,
        rows=np.bincount(decile_of_band, band_sizes),
        events=np.bincount(decile_of_band, bands.events),
    )


def _brier_score(sum_of_squares: float, noise_deviation: float, rows: float) -> Estimate:
    """Return the mean squared error. Its standard error covers both the sampling and the noise in the sum."""
    brier = sum_of_squares / rows
    variance = max(brier * (1 - brier), 0)  # the most that values between 0 and 1 can have
    error = math.sqrt(variance / rows + (noise_deviation / rows) ** 2)
    return Estimate(np.array(brier), np.array(error))


def _table(deciles: _Deciles, sums_of_scaled: Array) -> Table:
    mean_of_scaled = (sums_of_scaled / deciles.rows).clip(-1, 1)
    columns = {
        "band": range(1, len(deciles.rows) + 1),
        "rows": np.rint(deciles.rows).astype(int),
        "events": np.rint(deciles.events).astype(int),
        "predicted": deciles.centers + deciles.half_widths * mean_of_scaled,
        "observed": (deciles.events / deciles.rows).clip(0, 1),
    }
    return table_of_columns("calibration", "Calibration", columns)
