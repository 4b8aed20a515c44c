"""Counts the rows of two classes in bands of scores, with noise, and derives the AUC, KS and ROC curve from that.

`evaluate.py` calls this. A *band* is a range of scores; the bands have about equally many rows. Their cuts come from
the *survey*, a coarse noisy histogram of all members' scores. Only `count_in_bands` reads rows: it sums them through
the `Gate`, which adds the noise and charges a share of the privacy budget. All else follows from those noisy counts.

A row's class says whether it has the *event* that the score predicts. A *deviation* is the noise's standard deviation.
KS is the statistic of Kolmogorov and Smirnov: the largest distance between the distributions of the two classes.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import Caution, Table
from p2pfl.studies.noisy.errors import Estimate, estimate_of, rising
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.survey import BELOW_ZERO, Cells, Histogram, noisy_counts
from p2pfl.studies.plots import Plot, Series

_FEWEST_BANDS = 8
_MANY_BANDS = 32
"""Beyond so many, the number of bands grows more slowly; see `number_of_bands`."""
_MOST_BANDS = 200
MANY_TIES = 0.15
"""The AUC compares pairs of an event and another row. A note warns if more than this share of them tie in one band."""
NOTABLE_BIAS = 0.5
"""The note also warns if the bands are likely to move the AUC by more than this many standard errors."""


class Bands(NamedTuple):
    """The bands of scores, from low to high.

    Attributes:
        cuts: the scores between them, [bands - 1].
        band_of_row: for each of this member's rows.
        counts: the noisy rows of all members, [2, bands]: first those without the event, then the events.
        deviation: of the noise in each count.
    """

    cuts: Array
    band_of_row: Array
    counts: Array
    deviation: float

    @property
    def events(self) -> Array:
        """The noisy number of events in each band."""
        return np.asarray(self.counts[1])


def number_of_bands(rows: float, noise: float) -> int:
    """Return the number of bands, given the deviation of the noise in a band's count.

    Each band adds noise to the AUC, but few bands bias it, by about 1 / bands². At first the bands grow with the square
    root of the rows. At `_MANY_BANDS` the bias is small, and from there on the fourth root is enough.
    """
    bands = math.sqrt(max(rows, 0) / noise)
    if bands > _MANY_BANDS:
        bands = math.sqrt(_MANY_BANDS * bands)  # (rows / noise)^(1/4), scaled so that both rules meet at `_MANY_BANDS`
    return int(np.clip(bands, _FEWEST_BANDS, _MOST_BANDS))


def cuts_of_bands(histogram: Histogram, band_count: int) -> Array:
    """Return the scores between the bands. If many scores are 0, they get a band of their own."""
    cuts = histogram.cuts(band_count)
    lowest, _ = histogram.ends()
    has_negative_scores = lowest < BELOW_ZERO  # `BELOW_ZERO` is a tiny negative number.
    if 0 in cuts and has_negative_scores:
        # A band includes its upper cut, so the zeros would share theirs with negative scores. Add a cut between them.
        return np.union1d(cuts, [BELOW_ZERO])
    return cuts


def count_in_bands(gate: Gate, share: float, labels: Array, scores: Array, cuts: Array) -> Sums[Bands]:
    """Count all members' rows by class and band. `labels` (1 for an event, else 0) and `scores` are this member's."""
    band_count = len(cuts) + 1
    band_of_row = cuts.searchsorted(scores)
    flat_table = Cells(of_row=labels * band_count + band_of_row, size=2 * band_count)
    (flat_counts,), deviation = yield from noisy_counts(gate, "bands", share, [flat_table])
    return Bands(cuts, band_of_row, flat_counts.reshape(2, band_count), deviation)


def auc_of(tables: Array) -> Array:
    """Return the chance that an event is in a higher band than another row; in the same band it counts half.

    `tables` is [..., 2 classes, bands], so that `estimate_of` can pass many tables of counts at once.
    """
    others, events = tables[..., 0, :], tables[..., 1, :]
    others_below = others.cumsum(-1) - others / 2  # all in lower bands, and half of those in the same band
    pairs = others.sum(-1) * events.sum(-1)
    return np.asarray((events * others_below).sum(-1) / pairs)


def notes_on_ties(counts: Array, auc: Estimate) -> list[str]:
    """Return a warning if so many pairs share a band that their order within it would matter."""
    other_shares, event_shares = counts / counts.sum(1, keepdims=True)
    tied = other_shares @ event_shares
    # Bands are very unequal if the survey has not resolved the scores, as beside a code like 9999. If the risk rises
    # evenly with the rank, a band with the share w of the rows has within itself w times the AUC's distance from 0.5.
    row_shares = counts.sum(0) / counts.sum()
    likely_bias = abs(auc.value - 0.5) * math.fsum(other_shares * event_shares * row_shares)
    if tied > MANY_TIES or likely_bias > NOTABLE_BIAS * auc.error:
        most = tied / 2
        return [
            Caution(
                f"{tied:.0%} of the pairs share a band. "
                f"Unless their scores are equal, the AUC can be off by {most:.2g}."
            )
        ]
    return []


def ks_with_bounds(counts: Array, deviation: float) -> tuple[float, Table]:
    """Return KS for `Bands.counts`, and its bounds, which allow for the noise and for the bands."""

    def largest_distance(tables: Array) -> Array:
        between_classes = np.diff(_shares_up_to(tables), axis=-2)  # [..., 1, bands]
        return np.asarray(np.abs(between_classes).max((-1, -2)))

    estimate = estimate_of(largest_distance, counts, deviation)  # with the error that the noise causes
    low, high = estimate.interval(0, 1)
    # Within a band, either class may come first. That adds at most the band's share of the rows.
    _, band_count = counts.shape
    bounds = [float(low), min(float(high) + 1 / band_count, 1)]
    table = Table("ks", "Bounds of KS", ["at least", "at most"], [bounds], is_shown=False)
    return float(np.clip(estimate.value, 0, 1)), table


def roc_curve(counts: Array) -> tuple[Table, Plot]:
    """Return the ROC curve for `Bands.counts`, from the highest band down."""
    rates = rising(_shares_up_to(counts[:, ::-1])).clip(0, 1)  # [2, bands]; noise must not make the curve fall
    # The curve begins at exactly (0, 0), and its last point is exactly (1, 1).
    false_rates, true_rates = ([0.0, *of_class[:-1], 1.0] for of_class in rates.tolist())
    axes = ("false positive rate", "true positive rate")
    table = Table("roc", "ROC", axes, list(zip(false_rates, true_rates, strict=True)), is_shown=False)
    return table, Plot("roc", "ROC", "lines", *axes, [Series("", false_rates, true_rates)], has_diagonal=True)


def _shares_up_to(tables: Array) -> Array:
    """Return each class's share in and below each band, for tables [..., 2 classes, bands]."""
    return np.asarray(tables.cumsum(-1) / tables.sum(-1, keepdims=True))
