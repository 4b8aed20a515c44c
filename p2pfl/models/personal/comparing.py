"""Compares the local-only, global and personalized models on held-out rows, and then refits on these.

A gain is a mean over the rows of a paired difference. Its interval is Student's, with the errors of each person's rows
summed first. It covers the chance in the held-out rows, and not that in the training.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
from scipy.stats import t as student

from p2pfl.learning.metrics import ranking
from p2pfl.models.personal.blend import Blend
from p2pfl.models.personal.copies import copies_in, originals_of
from p2pfl.models.personal.fitting import fit, log_losses, sample_size
from p2pfl.models.personal.rows import Rows
from p2pfl.models.probabilities import placements
from p2pfl.models.table_model import Array
from p2pfl.node.disk.model_comparison import GLOBAL, LOCAL_ONLY, MODELS, PERSONALIZED, Comparison, Gain, Interval
from p2pfl.tables.held_out import ONE_IN

LEAST_PERSONS = 5
"""With fewer held-out persons there is no interval; for the AUC, with fewer in either class. A guess."""
MAX_HELD_OUT = 50_000
"""Of more held-out rows, a sample is measured."""
SHARED_PERSONS = (
    "the training held out rows and not persons, so the global model has seen other rows of the persons on whom it is "
    "measured, which favors it"
)
PERSONS_IN_BOTH_FILES = (
    "some persons are both in your table and in test_path, which favors your own models, since trees recognize them"
)
COPIES = (
    "held-out rows that are copies of training rows are not measured; remove the copies from your data before the next "
    "training"
)


@dataclass(frozen=True)
class Fits:
    """The model without the held-out rows, the final one, the rows on which to measure the first, and their flaws."""

    before_refit: Blend
    final: Blend
    measured: Rows
    warnings: tuple[str, ...]


@dataclass(frozen=True)
class Personalized:
    """The model to use, the one that has not seen the held-out rows, and how the latter compares."""

    final: Blend
    before_refit: Blend
    comparison: Comparison


def personalize(rows: Rows, is_held_out: Array, *, refit: bool = True) -> Personalized:
    """Fit and compare the models of a member.

    Args:
        rows: at least one, with the global model's outputs.
        is_held_out: the rows that the global model was not trained on, bool [rows].
        refit: whether the final model may learn from these, too.

    Raises:
        ValueError: the global model's outputs are missing.
    """
    if rows.global_outputs is None:
        raise ValueError("a comparison needs the outputs of the global model")
    fits = fit_twice(rows, is_held_out, refit=refit)
    before_refit, held_out = fits.before_refit, fits.measured
    predictions = {
        LOCAL_ONLY: before_refit.local_only().predict(held_out.cells),
        GLOBAL: np.asarray(held_out.global_outputs),
        PERSONALIZED: before_refit.predict(held_out.cells, held_out.global_outputs),
    }
    comparison = replace(
        compare(held_out, predictions),
        fitted_rows=before_refit.rows,
        is_sample=int((~is_held_out).sum()) > sample_size(rows),
        warnings=fits.warnings,
    )
    return Personalized(fits.final, before_refit, comparison)


def fit_twice(rows: Rows, is_held_out: Array, *, refit: bool) -> Fits:
    """Fit without the held-out rows and, if `refit`, with them."""
    originals = originals_of(rows)
    is_copy, is_shared = copies_in(is_held_out, originals), rows.on_both_sides(is_held_out)
    if refit:  # A person's own copies are kept apart below, like that person's other rows.
        is_copy &= ~is_shared
    warnings = [COPIES] if is_copy.any() else []
    if is_shared.any():
        warnings.append(SHARED_PERSONS if refit else PERSONS_IN_BOTH_FILES)
    if rows.persons is None:  # Copies share a fold, and count once in an interval.
        rows = replace(rows, persons=originals)
    is_fitted, is_measured = ~is_held_out, is_held_out & ~is_copy
    if refit:
        # Trees recognize a person, so each must be on one side. Every fifth of those on both is measured.
        is_chosen = rows.person_numbers() % ONE_IN == 0
        is_fitted = is_fitted & ~(is_shared & is_chosen)
        is_measured = is_measured & ~(is_shared & ~is_chosen)
    if not is_fitted.any():  # Nothing can be measured, but there is a model.
        is_fitted, is_measured = np.ones_like(is_fitted), np.zeros_like(is_fitted)
    first = fit(rows.take(is_fitted))
    can_learn_more = refit and first.rows < min(len(rows), sample_size(rows))
    final = fit(rows) if can_learn_more else first
    return Fits(first, final, rows.take(is_measured).sample(MAX_HELD_OUT), tuple(warnings))


def compare(rows: Rows, predictions: Mapping[str, Array]) -> Comparison:
    """Compare the predictions of all `MODELS` for these rows: probabilities [rows, classes] or numbers [rows]."""
    pairs = ((GLOBAL, LOCAL_ONLY), (PERSONALIZED, LOCAL_ONLY), (PERSONALIZED, GLOBAL))
    gains = []
    for model, over in pairs:
        pair = predictions[model], predictions[over]
        gains.append(Gain(model, over, _score_gain(rows, *pair), _loss_gain(rows, *pair)))
    return Comparison(
        rows=len(rows),
        metric={0: "R²", 2: "AUC"}.get(rows.classes, "accuracy"),
        loss="log loss" if rows.classes else "mean squared error",
        scores={model: _score(rows, predictions[model]) for model in MODELS},
        losses={model: float(_losses(rows, predictions[model]).mean()) if len(rows) else None for model in MODELS},
        gains=tuple(gains),
    )


def _losses(rows: Rows, predicted: Array) -> Array:
    if rows.classes:
        return log_losses(predicted[np.arange(len(rows)), rows.targets])
    return np.asarray((predicted - rows.targets.astype(np.float64)) ** 2)


def _score(rows: Rows, predicted: Array) -> float | None:
    if not len(rows):
        return None
    if rows.classes > 2:
        return float((predicted.argmax(1) == rows.targets).mean())
    if np.ptp(rows.targets) == 0:
        return None
    if rows.classes == 2:
        return ranking(rows.targets == 1, predicted[:, 1]).auc
    return float(1 - _losses(rows, predicted).mean() / rows.targets.var(dtype=np.float64))


def _score_gain(rows: Rows, first: Array, second: Array) -> Interval | None:
    if _score(rows, first) is None:
        return None
    if rows.classes == 2:
        return _auc_gain(rows, first[:, 1], second[:, 1])
    if rows.classes:
        classes = np.arange(rows.classes)
        gains = (first.argmax(1)[:, None] == classes).astype(float) - (second.argmax(1)[:, None] == classes)
        return _gain_by_class(rows, gains, (first + second) / 2)
    # The targets' variance is taken as given, so the interval excludes 0 just if that of the loss does.
    return _mean_gain(rows, (_losses(rows, second) - _losses(rows, first)) / rows.targets.var(dtype=np.float64))


def _loss_gain(rows: Rows, first: Array, second: Array) -> Interval | None:
    if rows.classes:
        return _gain_by_class(rows, log_losses(second) - log_losses(first), (first + second) / 2)
    return _mean_gain(rows, _losses(rows, second) - _losses(rows, first))


def _gain_by_class(rows: Rows, gains: Array, probabilities: Array) -> Interval | None:
    """Return the mean gain, given each row's gain for each class that it might have had, [rows, classes].

    If a rare class happens to be absent, the gains are all alike and would seem certain. So their variance counts as at
    least what the models' `probabilities` let one expect.
    """
    expected = (probabilities * gains).sum(1, keepdims=True)
    variance = float((probabilities * (gains - expected) ** 2).sum()) / max(1, len(rows)) ** 2
    return _mean_gain(rows, gains[np.arange(len(rows)), rows.targets], variance)


def _mean_gain(rows: Rows, gains: Array, least_variance: float = 0.0) -> Interval | None:
    persons = rows.person_numbers()
    count = len(np.unique(persons))
    if count < LEAST_PERSONS:
        return None
    return _interval(float(gains.mean()), (gains - gains.mean()) / len(rows), persons, count, least_variance)


def _auc_gain(rows: Rows, first: Array, second: Array) -> Interval | None:
    """Return the difference of two AUCs, with each row's part in the error as in `probabilities.auc_difference`."""
    is_positive = rows.targets == 1
    persons = rows.person_numbers()
    count = min(len(np.unique(persons[is_positive])), len(np.unique(persons[~is_positive])))
    if count < LEAST_PERSONS:
        return None
    gains = np.empty(len(rows))
    sides = zip(
        (is_positive, ~is_positive), placements(first, is_positive), placements(second, is_positive), strict=True
    )
    for side, of_first, of_second in sides:
        gains[side] = of_first - of_second
    gain = float(gains[is_positive].mean())
    errors = (gains - gain) / np.where(is_positive, is_positive.sum(), (~is_positive).sum())
    return _interval(gain, errors, persons, count)


def _interval(estimate: float, errors: Array, persons: Array, count: int, least_variance: float = 0.0) -> Interval:
    """Return the 95% interval from each row's part in the error, with `count` independent observations."""
    variance = float((np.bincount(persons, errors) ** 2).sum()) * count / (count - 1)
    margin = float(student.ppf(0.975, count - 1)) * math.sqrt(max(variance, least_variance))
    return Interval(estimate, estimate - margin, estimate + margin)
