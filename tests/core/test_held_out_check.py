"""The check of a result, from its metrics and those of the best and the untrained model."""

import math

import pytest

from p2pfl.core.gain import modes_of
from p2pfl.core.held_out_check import check_result


def is_rejected(result, best=None, untrained=None, examples=None, **options):
    result = result if examples is None else result | {"examples": examples}
    check = check_result(result, best or {}, modes_of(result), untrained=untrained, **options)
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
        ({"error": 0.01}, {"error": 0.05}, 100_000, False),
        ({"error": 0.05}, {"error": 0.3}, 300, True),
        ({"r2": 0.99}, {"r2": 0.95}, 100_000, False),
        ({"r2": 0.98}, {"r2": 0.8}, 200, True),
        ({"loss": 0.3}, {"loss": 0.9}, 200, True),
        ({"loss": 0.3}, {"loss": 0.4}, 100_000, False),
        ({"loss": 0.3}, {"loss": math.nan}, 200, True),
        ({"reward": 500}, {"reward": 420}, None, False),
        ({"reward": 500}, {"reward": 20}, None, True),
        ({"loss": 0.5, "acc": 0.77}, {"loss": 2.0, "acc": 0.76}, 1000, False),
        ({"loss": 0.5, "wer": 0.2}, {"loss": 2.0, "wer": 0.2}, 1000, False),
        ({"acc": 0.9, "f1": 0.9}, {"acc": 0.9, "f1": 0.2}, 1000, False),
        ({"recall": 1.0, "loss": 0.5}, {"recall": 0.5, "loss": 0.5}, 1000, False),
        ({"recall": 1.0}, {"recall": 0.5}, 1000, False),
        ({"average_precision": 0.9}, {"average_precision": 0.5}, 1000, True),
        ({"auc": math.nan, "loss": 0.1}, {"auc": math.nan, "loss": 2.0}, 200, True),
        ({"score": 9}, {"score": 1}, 1000, False),
    ],
)
def test_a_result_is_rejected_if_its_main_metric_is_worse_clearly_and_by_much(best, result, examples, expected):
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
    ],
)
def test_an_untrained_model_wins_only_if_nothing_has_improved_or_the_main_metric_has_collapsed(
    untrained, result, expected
):
    assert is_rejected(result, untrained=untrained, examples=500) == expected


@pytest.mark.parametrize(("best", "result"), [({"acc": 0.9}, {"acc": 0.78}), ({"loss": 0.5}, {"loss": 0.9})])
def test_a_new_training_may_overfit_by_more_than_a_continued_one_may_fall_back(best, result):
    assert is_rejected(result, best, examples=1000)
    assert not is_rejected(result, best, {"acc": 0.5, "loss": 0.69}, examples=1000)


@pytest.mark.parametrize(("loss", "expected"), [(0.05, False), (1.8, True)])
def test_a_loss_must_give_up_much_of_what_was_learned(loss, expected):
    assert is_rejected({"loss": loss}, {"loss": 0.01}, {"loss": 2.3}) == expected


@pytest.mark.parametrize("is_clear", [True, False])
def test_a_paired_test_takes_the_place_of_the_test_of_chance(is_clear):
    assert is_rejected({"auc": 0.5}, {"auc": 0.7}, examples=60, is_clear=is_clear) == is_clear
