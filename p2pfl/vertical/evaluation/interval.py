"""A 95 % interval for what a partner adds: how much the gain would differ on other held-out people like these.

The held-out persons are resampled with all their rows, and both models are measured on each draw (a paired bootstrap).
The models stay as they are, so the interval does not say how another training would turn out.
"""

from collections.abc import Callable

import numpy as np
from scipy.special import stdtrit

from p2pfl.crypto.draws import Array
from p2pfl.vertical.evaluation.metrics import r_squared, ranking_of, ranks_of
from p2pfl.vertical.label_limits import rarer_count
from p2pfl.vertical.rows.sample import Sample

DRAWS = 300
"""They give the deviation of the gain to within about 4 %."""
MIN_RARER = 2
"""With fewer held-out people of the rarer label, nothing shows how they vary."""
UPPER_QUANTILE = 0.975


def gain_interval(sample: Sample, together: Array, without: Array, seed: int) -> tuple[float, float] | None:
    """Return the interval of the gain in AUC or R²; None if the held-out people are too few for one.

    Args:
        sample: the label holder's.
        together: the joint model's predictions for the held-out rows.
        without: those of a model without the partner.
        seed: of the draws.
    """
    y, weights = sample.y[sample.held_out], sample.weights[sample.held_out]
    person_of_row = sample.persons_in(sample.held_out)
    rarer = rarer_count(y, weights, person_of_row)
    if rarer < MIN_RARER:
        return None
    metric_together = _main_metric(y, together, sample.is_logistic)
    metric_without = _main_metric(y, without, sample.is_logistic)

    people = int(person_of_row.max()) + 1
    rng = np.random.default_rng(seed)
    gains = []
    for _ in range(DRAWS):
        times_drawn = np.bincount(rng.integers(people, size=people), minlength=people)
        drawn_weights = weights * times_drawn[person_of_row]
        gains.append(metric_together(drawn_weights) - metric_without(drawn_weights))
    deviation = np.nanstd(gains)  # A draw that has only one label has no metric.

    # The people with the rarer label carry the estimate. If they are few, the bootstrap's own percentiles are too
    # narrow; Student's quantile and Bessel's factor for their number make up for that.
    half_width = float(stdtrit(rarer - 1, UPPER_QUANTILE) * np.sqrt(rarer / (rarer - 1)) * deviation)
    gain = metric_together(weights) - metric_without(weights)
    return gain - half_width, gain + half_width


def _main_metric(y: Array, predicted: Array, is_logistic: bool) -> Callable[[Array], float]:
    """Return what gives the AUC or R² of predictions for any weights of the rows."""
    if not is_logistic:
        return lambda weights: r_squared(y, predicted, weights)
    ranks = ranks_of(predicted)  # Once for all draws, since sorting costs most.
    return lambda weights: ranking_of(y, ranks, weights).auc
