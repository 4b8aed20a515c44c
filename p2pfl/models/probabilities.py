"""How good the probabilities of one class are: calibration, gains, and the difference between two models.

Results do not depend on the order of the examples: examples with the same probability share their outcomes evenly.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

Scores = NDArray[np.float64]
Flags = NDArray[np.bool_]

BANDS = 10
"""Parts of the examples, as customary for gains."""


@dataclass(frozen=True)
class Band:
    """A part of the examples with similar probabilities.

    Attributes:
        examples: their number.
        predicted: the mean probability of the class.
        observed: the share of examples that have the class.
        found: how much of the class is in this band and those with higher probabilities, as a share; the gain.
        lift: how many times as much of the class these bands have as examples drawn at random.
        lowest: the lowest probability in the band.
    """

    examples: int
    predicted: float
    observed: float
    found: float
    lift: float
    lowest: float


def bands(scores: Scores, positive: Flags, count: int = BANDS, weights: Scores | None = None) -> tuple[Band, ...]:
    """Divide examples into bands of equal size, the highest probabilities first.

    Args:
        scores: each example's probability of the class, [n].
        positive: whether it has the class, [n]; at least one has.
        count: the number of bands; fewer if there are fewer examples.
        weights: sample weights above 0, [n]. With them, bands have about equal weight, and all shares are weighted.
    """
    order = np.argsort(-scores, kind="stable")
    if weights is None:
        weights = np.ones(len(scores))
        parts = np.array_split(order, min(count, len(scores)))
    else:
        # An example's band follows from the share of all weight that comes before it in `order`.
        weight_before = weights[order].cumsum() - weights[order]
        band_numbers = (count * weight_before / weights.sum()).astype(int)
        band_starts = np.flatnonzero(np.diff(band_numbers)) + 1  # where the number differs from the one before
        parts = np.split(order, band_starts)
    outcomes = _shared_outcomes(scores, positive, weights)
    gain = 0.0
    share_seen = 0.0
    result = []
    for part in parts:
        share_seen += float(weights[part].sum() / weights.sum())
        gain += float(outcomes[part] @ weights[part] / weights[positive].sum())
        predicted = float(np.average(scores[part], weights=weights[part]))
        observed = float(np.average(outcomes[part], weights=weights[part]))
        result.append(Band(len(part), predicted, observed, gain, gain / share_seen, float(scores[part].min())))
    return tuple(result)


def gains(scores: Scores, positive: Flags, weights: Scores | None = None) -> tuple[Scores, Scores]:
    """Return shares of the examples, highest probabilities first, and how much of the class is among them.

    The curve has a point for each different probability, and one at 0.
    """
    _, inverse = np.unique(-scores, return_inverse=True)
    sizes = np.bincount(inverse, weights)
    hits = np.bincount(inverse, positive if weights is None else positive * weights)
    return np.append(0, sizes.cumsum() / sizes.sum()), np.append(0, hits.cumsum() / hits.sum())


def brier(scores: Scores, positive: Flags, weights: Scores | None = None) -> float:
    """Return the mean squared difference between probability and outcome (Brier 1950)."""
    return float(np.average((scores - positive) ** 2, weights=weights))


def auc_difference(first: Scores, second: Scores, positive: Flags) -> tuple[float, float]:
    """Return the difference of two models' AUC on the same examples, and its standard error.

    DeLong, DeLong and Clarke-Pearson 1988, "Comparing the Areas under Two or More Correlated Receiver Operating
    Characteristic Curves"; with midranks as in Sun and Xu 2014. The error is nan with fewer than two examples of a
    class.
    """
    positives, negatives = int(positive.sum()), int((~positive).sum())
    first_at_positives, first_at_negatives = placements(first, positive)
    second_at_positives, second_at_negatives = placements(second, positive)
    at_positives = first_at_positives - second_at_positives
    at_negatives = first_at_negatives - second_at_negatives
    difference = float(at_positives.mean())
    if min(positives, negatives) < 2:
        return difference, float("nan")
    return difference, float(np.sqrt(at_positives.var(ddof=1) / positives + at_negatives.var(ddof=1) / negatives))


def placements(scores: Scores, positive: Flags) -> tuple[Scores, Scores]:
    """Return for each positive the share of negatives below it, and for each negative that of positives above it.

    Ties count half. The mean of either is the AUC.
    """
    from scipy.stats import rankdata  # noqa: PLC0415 - slow to load, and `predict` imports this file

    ranks = rankdata(scores)
    # An example's rank among all, less its rank in its own class, counts those of the other class below it.
    negatives_below = ranks[positive] - rankdata(scores[positive])
    positives_below = ranks[~positive] - rankdata(scores[~positive])
    return negatives_below / (~positive).sum(), 1 - positives_below / positive.sum()


def _shared_outcomes(scores: Scores, positive: Flags, weights: Scores) -> Scores:
    """Return each example's outcome as the mean over all examples with the same probability."""
    _, inverse = np.unique(scores, return_inverse=True)
    means: Scores = np.bincount(inverse, positive * weights) / np.bincount(inverse, weights)
    return means[inverse]
