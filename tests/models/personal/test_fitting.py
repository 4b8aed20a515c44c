"""The four steps and the comparison, on arrays."""

import json
from dataclasses import asdict, replace

import numpy as np
import pytest
from scipy.special import expit, softmax
from sklearn.ensemble import HistGradientBoostingClassifier

from p2pfl.core.errors import InvalidConfig
from p2pfl.models.personal import fitting
from p2pfl.models.personal.blend import Blend, forest_margins, outputs_of
from p2pfl.models.personal.comparing import COPIES, SHARED_PERSONS, compare, personalize
from p2pfl.models.personal.copies import originals_of
from p2pfl.models.personal.encoding import inputs_for
from p2pfl.models.personal.fitting import fit
from p2pfl.models.personal.learners import fit_trees
from p2pfl.models.personal.rows import Rows
from p2pfl.models.probabilities import auc_difference
from p2pfl.node.disk.model_comparison import MODELS, Comparison, Gain, Interval


def two_classes(probability):
    return np.column_stack([1 - probability, probability])


def numbers(count, seed=0, level=0.0, columns=3):
    """Return rows of a linear law, with a global model that knows it but for the `level`."""
    random = np.random.RandomState(seed)
    cells = random.randn(count, columns)
    law = cells.sum(1)
    return Rows(cells, level + law + 0.5 * random.randn(count), (0,) * columns, 0, global_outputs=law)


def error_of(model, rows):
    return ((model.predict(rows.cells, rows.global_outputs) - rows.targets) ** 2).mean()


def every_fifth(rows):
    return np.arange(len(rows)) % 5 == 0


def test_a_small_member_keeps_what_the_others_taught_and_corrects_the_level():
    model = fit(numbers(30, level=8, columns=20))
    new = numbers(500, seed=1, level=8, columns=20)
    assert error_of(model, new) < 0.7 * error_of(model.local_only(), new)


def test_trees_find_what_the_global_and_the_linear_model_miss():
    cells = np.random.RandomState(0).uniform(-2, 2, (900, 2))
    rows = Rows(cells, (abs(cells[:, 0]) > 1).astype(int), (0, 0), 2, global_outputs=np.full((900, 2), 0.5))
    model = fit(rows.take(np.arange(300)))
    assert (model.predict(cells[300:], rows.global_outputs[300:]).argmax(1) == rows.targets[300:]).mean() > 0.95
    stored = Blend.model_validate_json(model.model_dump_json())
    assert np.array_equal(stored.predict(cells, rows.global_outputs), model.predict(cells, rows.global_outputs))


def test_copies_of_training_rows_are_no_test_of_the_trees():
    rows = numbers(60)
    rows = replace(rows, targets=rows.targets + 3 * np.random.RandomState(1).randn(60))
    repeated = rows.take(np.r_[np.arange(60), np.tile(np.arange(50), 3)])
    is_held_out = np.arange(len(repeated)) < 60
    fitted = personalize(repeated, is_held_out, refit=False)
    assert (fitted.comparison.rows, fitted.comparison.warnings) == (10, (COPIES,))
    assert fitted.final.tree_share < 1  # It is 1 if copies lie in different folds.


@pytest.mark.parametrize(("repeats", "noise"), [(1, 0.0), (8, 0.2)], ids=["few columns", "columns that say the same"])
def test_equal_rows_of_different_cases_are_no_copies(repeats, noise):
    random = np.random.RandomState(0)
    cells = random.randint(4, size=(500, 3)).astype(float)
    targets = (cells[:, 0] > 1) ^ (random.rand(500) < noise)
    rows = Rows(np.tile(cells, repeats), targets.astype(int), (4,) * 3 * repeats, 2)
    assert np.array_equal(originals_of(rows), np.arange(500))


def test_one_mistyped_cell_does_not_flatten_its_column():
    rows = numbers(200, columns=1)
    rows.cells[0] = 1e9
    assert inputs_for(rows)[0].scale < 1.5


@pytest.mark.parametrize(("classes", "seen"), [(2, [0, 1]), (4, [1, 3]), (4, [0, 2, 3])])
def test_the_stored_trees_are_those_of_scikit_learn(classes, seen):
    random = np.random.RandomState(0)
    x = random.randn(200, 2).round(1)
    y = np.array(seen)[(x[:, 0] * 2 + random.rand(200)).astype(int) % len(seen)]
    booster = HistGradientBoostingClassifier(
        max_iter=40, max_leaf_nodes=8, learning_rate=0.15, l2_regularization=5, max_bins=64
    )
    with fitting.threadpool_limits(1):
        booster.fit(x.astype(np.float32), y)
        forest = fit_trees(x, y, classes)
        new = random.randint(-40, 40, (300, 2)).astype(np.float32) / 20  # also on the thresholds
        assert outputs_of(forest_margins(forest, new))[:, seen] == pytest.approx(booster.predict_proba(new), abs=1e-9)


def test_trees_that_cannot_be_read_are_refused(monkeypatch):
    monkeypatch.setattr("p2pfl.models.personal.learners._float32_above", lambda number: number + 1)
    rows = numbers(100)
    with fitting.threadpool_limits(1), pytest.raises(InvalidConfig, match="scikit-learn"):
        fit_trees(rows.cells, rows.targets, 0)


@pytest.mark.parametrize(
    ("targets", "classes"),
    [([1], 2), ([0, 1], 2), ([1] * 45, 2), ([0] * 44 + [1], 2), ([2] * 45, 3), ([0, 2] * 5 + [3], 4), ([0.1] * 45, 0)],
)
def test_tiny_members_and_absent_classes_get_a_model(targets, classes):
    count = len(targets)
    cells = np.column_stack([np.arange(count), np.full(count, np.nan), np.arange(count) % 2])
    given = np.full((count, classes), 1 / classes) if classes else np.zeros(count)
    fitted = personalize(Rows(cells, np.array(targets), (0, 0, 3), classes, None, given), np.arange(count) % 5 == 0)
    predicted = fitted.final.predict(np.array([[np.nan, 7.0, 2.0]]), given[:1])
    assert np.isfinite(predicted).all()
    if classes:
        assert (predicted.sum(), predicted.min() > 0) == (pytest.approx(1), True)
    assert fitted.final.rows == count
    assert json.dumps(asdict(fitted.comparison), allow_nan=False)
    assert count > 20 or "cannot tell" in fitted.comparison.lines()[-1]


def test_the_comparison_is_made_before_the_held_out_rows_are_learned():
    rows = numbers(35)
    held_out = every_fifth(rows)
    fitted = personalize(rows, held_out)
    spoiled = personalize(replace(rows, targets=rows.targets + 100 * held_out), held_out)
    assert fitted.before_refit == spoiled.before_refit
    assert fitted.final != spoiled.final
    assert fitted.comparison.losses["personalized"] == pytest.approx(error_of(fitted.before_refit, rows.take(held_out)))
    assert personalize(rows, held_out, refit=False).final == fitted.before_refit


def test_no_fold_divides_a_person():
    rows = visits()
    folds = fitting._folds(rows)
    assert sum(predicted.sum() for _, predicted in folds) == len(rows)
    assert not any(rows.on_both_sides(predicted).any() for _, predicted in folds)


def visits(persons=50, each=6):
    """Return rows whose columns only identify the person, and whose target is the person's own noise."""
    random = np.random.RandomState(0)
    cells, targets = random.randn(persons, 8).repeat(each, 0), random.randn(persons).repeat(each)
    return Rows(cells, targets, (0,) * 8, 0, np.arange(persons).repeat(each), np.zeros(persons * each))


@pytest.mark.long
def test_trees_get_no_share_for_recognizing_persons():
    rows = replace(visits(), global_outputs=None)
    assert fit(rows).tree_share <= 0.25 < fit(replace(rows, persons=None)).tree_share


def test_a_person_on_both_sides_is_measured_or_learned_but_not_both():
    rows = visits(persons=10, each=4)
    comparison = personalize(rows, np.arange(40) % 4 == 0).comparison
    assert (comparison.rows, comparison.fitted_rows, comparison.warnings) == (2, 24, (SHARED_PERSONS,))


def test_a_large_table_is_sampled(monkeypatch):
    monkeypatch.setattr(fitting, "MAX_ROWS", 30)
    rows = numbers(500)
    fitted = personalize(rows, every_fifth(rows))
    assert fitted.final is fitted.before_refit
    assert "the local models were fitted to a sample of 30 rows" in fitted.comparison.lines()


def compared(rows, local, common, personalized=None):
    return compare(
        rows, dict(zip(MODELS, (local, common, local if personalized is None else personalized), strict=True))
    )


def test_a_wrong_base_rate_is_found_although_the_auc_is_the_same():
    random = np.random.RandomState(0)
    x = random.randn(300)
    rows = Rows(x[:, None], (random.rand(300) < expit(x - 2)).astype(int), (0,), 2)
    comparison = compared(rows, two_classes(expit(x - 2)), two_classes(expit(x)))
    assert comparison.scores["global"] == comparison.scores["local-only"]
    assert (comparison.is_global_worse, comparison.recommended) == (True, "personalized")


def test_rows_without_the_rare_class_prove_nothing():
    rows = Rows(np.zeros((40, 1)), np.zeros(40, int), (0,), 2)
    assert compared(rows, two_classes(np.full(40, 0.02)), two_classes(np.full(40, 0.04))).verdict == "undecided"


def test_the_interval_of_the_auc_is_delongs_and_copies_of_a_row_do_not_narrow_it():
    random = np.random.RandomState(0)
    y = random.randint(2, size=600)
    first, second = (two_classes(expit(y + random.randn(600))) for _ in range(2))
    rows = Rows(np.zeros((600, 1)), y, (0,), 2)
    gain = compared(rows, second, first).gains[0].score
    difference, error = auc_difference(first[:, 1], second[:, 1], y == 1)
    assert (gain.estimate, gain.high - gain.estimate) == pytest.approx((difference, 1.96 * error), rel=0.01)
    copies = np.arange(600).repeat(4)
    copied = compared(replace(rows.take(copies), persons=copies), second[copies], first[copies]).gains[0].score
    assert copied.high == pytest.approx(gain.high)


def test_equally_good_models_are_rarely_told_apart():
    random = np.random.RandomState(0)
    warned = 0
    for _ in range(50):
        logits = random.randn(40, 3)
        rows = Rows(logits, (logits + random.gumbel(size=(40, 3))).argmax(1), (0,) * 3, 3)
        warned += compared(rows, *softmax(logits + random.randn(2, 40, 3), 2)).is_global_worse
    assert warned <= 4


@pytest.mark.parametrize(
    ("losses", "verdict", "recommended"),
    [
        ((2, 3, 1), "personalized_beats_both", "personalized"),
        ((1, 3, 1), "global_is_worse", "personalized"),
        ((2, 1.5, 1), "personalized_beats_local", "personalized"),
        ((2, 1, 2), "global_beats_personalized", "global"),
        ((2, 1, 1), "global_beats_local", "global"),
        ((1, 3, 2), "local_is_best", None),
        ((1, 1.5, 1), "undecided", None),
        ((200, 201, 200), "undecided", None),  # proven, but too small to matter
    ],
)
def test_the_sentence_follows_the_intervals(losses, verdict, recommended):
    by_model = dict(zip(MODELS, losses, strict=True))
    gains = []
    for model, over in (MODELS[1::-1], MODELS[::-2], MODELS[:0:-1]):
        saved = by_model[over] - by_model[model]
        gains.append(Gain(model, over, None, Interval(saved, saved - 0.7, saved + 0.7)))
    comparison = Comparison(1200, "R²", "mean squared error", dict.fromkeys(MODELS), by_model, tuple(gains))
    assert (comparison.verdict, comparison.recommended) == (verdict, recommended)
    assert "1,200" in comparison.sentence
