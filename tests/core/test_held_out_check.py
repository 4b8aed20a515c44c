"""The check of a result, from its metrics and those of the best and the untrained model."""

import math
import random

import pytest

from p2pfl.core.held_out_check import check_result, replaces_best, untrained_wins
from p2pfl.core.metric_kinds import modes_of


def is_rejected(result, best=None, untrained=None, examples=None, better=None, **options):
    result = result if examples is None else result | {"examples": examples}
    check = check_result(result, best or {}, modes_of(result, better=better), untrained=untrained, **options)
    return check is not None and check.is_rejected


@pytest.mark.parametrize(
    ("best", "result", "examples", "expected"),
    [
        ({"acc": 0.97}, {"acc": 0.7}, 300, True),
        ({"acc": 97}, {"acc": 70}, 300, True),
        ({"acc": 0.97}, {"acc": 0.7}, None, True),
        ({"acc": 0.9}, {"acc": 0.7}, 10, False),
        ({"acc": 0.9}, {"acc": 0.85}, 100_000, False),
        ({"f1": 0.7}, {"f1": 0.54}, 100, True),
        ({"f1": 0.7}, {"f1": 0.54}, 60, False),
        ({"error_rate": 0.01}, {"error_rate": 0.05}, 100_000, False),
        ({"top1_error": 20}, {"top1_error": 40}, 1000, True),
        ({"error": 0.01}, {"error": 0.05}, 100_000, True),
        ({"error": 0.4}, {"error": 0.55}, 1000, True),
        ({"abs_error": 0.4}, {"abs_error": 0.55}, 1000, False),
        ({"psnr": 30}, {"psnr": 26}, 1000, True),
        ({"psnr": 30}, {"psnr": 29}, 1000, False),
        ({"psnr": 30}, {"psnr": math.inf}, 1000, False),
        ({"error": 0.05}, {"error": 0.3}, 300, True),
        ({"r2": 0.99}, {"r2": 0.95}, 100_000, False),
        ({"r2": 0.98}, {"r2": 0.8}, 200, True),
        ({"loss": 0.3}, {"loss": 0.9}, 200, True),
        ({"loss": 0.3}, {"loss": 0.4}, 100_000, False),
        ({"loss": 0.3}, {"loss": math.nan}, 200, True),
        ({"loss": 0.1, "mae": 0.3}, {"loss": 1.0, "mae": 0.32}, 1000, True),
        ({"acc": 0.96, "auc": 0.89}, {"acc": 0.96, "auc": 0.11}, 2000, True),
        ({"acc": 0.96, "auc": 0.89}, {"acc": 0.6, "auc": 0.9}, 2000, True),
        ({"train_acc": 0.7, "val_acc": 1}, {"train_acc": 1, "val_acc": 0.73}, 1000, True),
        ({"train_acc": 1, "val_acc": 0.7}, {"train_acc": 0.7, "val_acc": 0.7}, 1000, False),
        ({"acc": 0.9, "mcc": 0.02}, {"acc": 0.9, "mcc": math.nan}, 1000, False),
        ({"acc": 0.9, "mcc": 0.6}, {"acc": 0.9, "mcc": math.nan}, 1000, True),
        ({"loss": 90, "kl_loss": 2}, {"loss": 90, "kl_loss": 25}, 1000, False),
        ({"loss": 0.5, "acc": 0.77}, {"loss": 2.0, "acc": 0.76}, 1000, False),
        ({"loss": 0.5, "wer": 0.2}, {"loss": 2.0, "wer": 0.2}, 1000, False),
        ({"acc": 0.9, "f1": 0.9}, {"acc": 0.9, "f1": 0.2}, 1000, True),
        ({"recall": 1.0, "loss": 0.5}, {"recall": 0.5, "loss": 0.5}, 1000, False),
        ({"recall": 1.0}, {"recall": 0.5}, 1000, False),
        ({"average_precision": 0.9}, {"average_precision": 0.5}, 1000, True),
        ({"auc": math.nan, "loss": 0.1}, {"auc": math.nan, "loss": 2.0}, 200, True),
        ({"score": 9}, {"score": 1}, 1000, False),
    ],
)
def test_a_result_is_rejected_if_any_metric_is_worse_clearly_and_by_much(best, result, examples, expected):
    assert is_rejected(result, best, examples=examples) == expected


@pytest.mark.parametrize(
    ("untrained", "result", "expected"),
    [
        ({"acc": 0.52, "loss": 0.69}, {"acc": 0.76, "loss": 1.24}, False),
        ({"acc": 0.95, "auc": 0.5}, {"acc": 0.75, "auc": 0.9}, False),
        ({"acc": 0.95, "recall": 0.0}, {"acc": 0.75, "recall": 0.8}, False),
        ({"acc": 0.95, "auc": 0.9}, {"acc": 0.75, "auc": 0.9}, True),
        ({"dice": 0.78, "loss": 2}, {"dice": 0.03, "loss": 1}, True),
        ({"error": 0.05, "recall": 0.8}, {"error": 0.9, "recall": 1}, True),
        ({"r2": -8.2, "loss": 10}, {"r2": -300, "loss": 330}, True),
        ({"acc": 0.1}, {"acc": 0.04}, False),
        ({"acc": 0.95, "auc": 0.5}, {"acc": 0.4, "auc": 0.9}, False),
        ({"acc": 0.95, "loss": 0.7}, {"acc": 0.75, "loss": 0.4}, False),
        ({"acc": 0.5, "auc": 0.5}, {"acc": 0.96, "auc": 0.1}, True),
        ({"acc": 0.95, "auc": 0.5}, {"acc": 0.7, "auc": 0.54}, True),
    ],
)
def test_an_untrained_model_wins_only_if_nothing_has_improved_or_the_main_metric_has_collapsed(
    untrained, result, expected
):
    assert is_rejected(result, untrained=untrained, examples=500) == expected


@pytest.mark.parametrize(("best", "result"), [({"acc": 0.9}, {"acc": 0.78}), ({"loss": 0.5}, {"loss": 0.9})])
def test_a_new_training_may_overfit_by_more_than_a_continued_one_may_fall_back(best, result):
    assert is_rejected(result, best, examples=1000)
    assert not is_rejected(result, best, {"acc": 0.5, "loss": 2.3}, examples=1000)


@pytest.mark.parametrize(
    ("name", "untrained", "best", "result", "examples", "expected"),
    [
        ("mae", 120, 5, 14, 1000, False),
        ("mae", 120, 5, 15, 1000, True),
        ("mae", 0.5, 0.008, 0.1, 100, True),
        ("mae", 0.5, 0.008, 0.1, 50, False),
        ("loss", 2.3, 0.0001, 0.002, 1000, False),
        ("psnr", 10, 40, 31, 1000, False),
        ("psnr", 10, 40, 29, 1000, True),
        ("loss", 0.69, 0.55, 0.85, 2000, True),
        ("loss", 0.69, 0.55, 0.75, 2000, False),
        ("loss", 0.69, 0.55, 0.85, None, False),
        ("reward", 20, 500, 300, None, False),
        ("reward", 20, 500, 200, None, True),
        ("reward", -1200, -150, -1000, None, True),
        ("reward", 500, 505, 490, None, False),
        ("loss", 3, -1, -0.2, 1000, False),
        ("loss", 3, -1, 1.5, 1000, True),
        ("nll", 0.004, 0.004, 0.013, 1000, False),
    ],
)
def test_a_drop_is_measured_by_what_training_had_gained(name, untrained, best, result, examples, expected):
    assert is_rejected({name: result}, {name: best}, {name: untrained}, examples) == expected


def test_a_continued_job_is_also_compared_with_its_start():
    start, result = {"auc": 0.8, "acc": 0.9}, {"auc": 0.85, "acc": 0.7}
    assert not is_rejected(result, result, examples=1000)
    assert is_rejected(result, result, examples=1000, start=start)
    assert not replaces_best(result, start, modes_of(result), start)


@pytest.mark.parametrize(("result", "origin", "expected"), [(0.013, 5, False), (3, 5, True), (3, None, False)])
def test_a_continued_likelihood_is_measured_by_the_first_job_of_its_line(result, origin, expected):
    origin = None if origin is None else {"nll": origin}
    assert is_rejected({"nll": result}, {"nll": 0.004}, examples=1000, origin=origin) == expected


def test_a_loss_that_was_ever_negative_has_no_ratios():
    assert is_rejected({"loss": 0.013}, {"loss": 0.004}, examples=1000)
    assert not is_rejected({"loss": 0.013}, {"loss": 0.004}, examples=1000, lowest={"loss": -0.001})


@pytest.mark.parametrize(
    ("mode", "untrained", "best", "result", "expected"),
    [
        ("max", 0.1, 0.9, 0.7, True),
        ("max", 0.1, 0.9, -0.3, True),
        ("max", 10, 90, 70, False),
        ("max", 10, 90, 40, True),
        ("min", 0.9, 0.3, 0.5, True),
        ("min", 9, 3, 5, False),
        ("min", 9, 3, 7, True),
    ],
)
def test_a_declared_metric_is_a_rate_only_between_0_and_1(mode, untrained, best, result, expected):
    assert is_rejected({"x": result}, {"x": best}, {"x": untrained}, 1000, {"x": mode}) == expected


def test_chance_is_corrected_for_the_number_of_metrics():
    others = dict.fromkeys(("dice", "iou", "ssim"), 0.9)
    assert is_rejected({"acc": 0.72}, {"acc": 0.9}, examples=50)
    assert not is_rejected({"acc": 0.72} | others, {"acc": 0.9} | others, examples=50)


def test_figures_of_no_examples_give_no_check():
    empty = {"acc": 0.0, "examples": 0}
    assert check_result(empty, empty, modes_of(empty), untrained=empty) is None


def test_the_main_metric_follows_from_a_fixed_ranking():
    ranked = ["watched", "auc", "c_index", "accuracy", "f1", "wer", "mae", "loss", "dice_loss"]
    assert list(modes_of(sorted([*ranked, "recall", "train_acc", "seconds"]), "watched", "min")) == ranked


@pytest.mark.parametrize(
    "name",
    "top1 val/C-Index ndcg@10 pearson dsc rocauc f1score r_squared multi_class_accuracy recall@5 spearmanr".split(),  # noqa: SIM905
)
def test_usual_scores_need_no_declaration(name):
    assert modes_of([name]) == {name: "max"}


@pytest.mark.parametrize("name", ["top1_confidence", "score", "entropy", "distance", "d_loss", "class_3_f1", "index"])
def test_no_direction_is_guessed(name):
    assert not modes_of([name])


def test_the_order_of_the_metrics_never_matters():
    draw = random.Random(0)  # noqa: S311
    names = ["accuracy", "auc", "f1", "top1", "error", "wer", "mae", "r2", "psnr", "loss", "nll", "reward", "recall"]
    names += ["train_acc", "up", "down", "unknown"]
    outcomes = set()

    def model(chosen):
        values = (draw.uniform(0.6, 1), draw.uniform(0.6, 1), draw.random(), draw.uniform(-3, 30), math.nan)
        return {name: draw.choices(values, (9, 9, 4, 1, 1))[0] for name in chosen} | {"examples": 150}

    def checked(models, *, is_continued):
        result, best, initial = (dict(draw.sample(list(each.items()), len(each))) for each in models)
        modes = modes_of(result, better={"up": "max", "down": "min"})
        references = {"start": initial} if is_continued else {"untrained": initial}
        check = check_result(result, best, modes, **references)
        outcomes.add(check and check.is_rejected)
        return repr((check, replaces_best(result, best, modes, initial), untrained_wins(initial, result, modes)))

    for number in range(300):
        chosen = draw.sample(names, draw.randint(2, 5))
        models = [model(chosen) for _ in range(3)]
        assert len({checked(models, is_continued=bool(number % 2)) for _ in range(3)}) == 1, models
    assert {True, False} <= outcomes


@pytest.mark.parametrize("is_clear", [True, False])
def test_a_paired_test_takes_the_place_of_the_test_of_chance(is_clear):
    assert is_rejected({"auc": 0.5}, {"auc": 0.7}, examples=60, is_clear=is_clear) == is_clear


def test_a_recall_that_has_risen_from_0_excuses_no_model_that_is_mostly_wrong():
    untrained = {"accuracy": 0.5, "recall": 0, "f1": 0, "loss": 0.69}
    swapped = {"accuracy": 0.28, "recall": 0.28, "f1": 0.28, "loss": 1.1}
    assert is_rejected(swapped, swapped, untrained, examples=2000)
    assert not is_rejected(swapped | {"loss": 0.4}, swapped, untrained, examples=2000)
    assert is_rejected({"error_rate": 0.72, "f1": 0.28}, untrained={"error_rate": 0.5, "f1": 0}, examples=2000)


@pytest.mark.parametrize(
    ("name", "before", "after", "accuracy", "expected"),
    [
        ("gini", 0.8, 0.05, 0.96, False),
        ("gini", 0.8, 0.05, 0.963, False),
        ("mae", 1, 20, 0.96, False),
        ("gini", 0.8, 0.81, 0.96, True),
        ("gini", 0.8, 0.7, 0.98, True),
        ("f1", 0.5, 0.3, 0.96, True),
        ("loss", 0.1, 0.3, 0.96, True),
    ],
)
def test_an_accuracy_that_stands_still_makes_no_ruined_model_the_best(name, before, after, accuracy, expected):
    best, model = {"accuracy": 0.96, name: before}, {"accuracy": accuracy, name: after}
    assert replaces_best(model, best, modes_of(model, better={"gini": "max"})) == expected
