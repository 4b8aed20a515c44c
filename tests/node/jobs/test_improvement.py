"""A model that is no better than the initial one is told with the result."""

import math

import numpy as np
import pytest

from p2pfl.core.terms import SharedTerms
from p2pfl.core.terms.shared import SharedMetric
from p2pfl.core.trace import Bounded, Bounding, Evaluated
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.shared_values import FINAL, write_values
from p2pfl.node.jobs.training.improvement import note_continued
from p2pfl.node.jobs.training.own_result import comparisons, note_metrics, note_standing
from p2pfl.node.jobs.training.participation import participation_in
from p2pfl.node.jobs.training.round_log import RoundLog
from tests.node.jobs.peers import found


@pytest.fixture(scope="module")
def charter(tmp_path_factory):
    homes = found(tmp_path_factory.mktemp("members"), 3, "quadratics", {"training": {"rounds": 2}})
    return load_charter(homes[0].charter_path)


@pytest.mark.parametrize(
    ("losses", "how", "expected"),
    [
        ({0: 2, 1: 9, 3: 1.8}, "far", []),
        ({0: 2, 3: 1.95}, "", ["notes"]),
        ({0: 2, 3: 2.05}, "far", ["warnings"]),
        ({0: 2, 3: 2.3}, "", ["notes"]),
        ({0: 2, 3: 2.3}, "far", ["warnings"]),
        ({0: 2, 3: 3.1}, "", ["warnings"]),
        ({0: 2, 3: math.nan}, "", ["warnings"]),
        ({0: -2, 3: -2.05}, "", ["notes"]),
        ({0: 2, 3: 2}, "continued", []),
        ({0: 2, 3: 3}, "continued", ["warnings"]),
        ({0: 2, 1: 3}, "", []),
        ({1: 2, 3: 3}, "", []),
    ],
)
def test_the_last_loss_is_compared_with_the_initial_one(charter, tmp_path, losses, how, expected):
    if how == "continued":
        note_continued(tmp_path)
    for rounds, loss in losses.items():
        log = RoundLog(tmp_path, charter, charter.names()[0], plan=None, resume=None)  # as after a restart
        log.note(Evaluated(rounds, {"loss": loss}))
    if how == "far":
        log.note(Bounded(0, Bounding.EXCEEDED))
    shown = participation_in(tmp_path).to_json()
    assert [key for key in ("notes", "warnings") if "initial one" in str(shown[key])] == expected


@pytest.mark.parametrize(
    ("monitor", "scores", "loss", "expected"),
    [
        ("auc", (0.5, 0.8), 1.95, []),
        ("auc", (0.96, 0.99), 2.3, []),
        ("auc", (0.5, 0.51), 1.95, ["notes"]),
        ("auc", (0.5, 0.8), 9, ["warnings"]),
        ("mse", (0.8, 0.5), 1.95, []),
        ("mse", (0.5, 0.8), 1.95, ["notes"]),
    ],
)
def test_a_gain_in_the_monitored_metric_drops_only_a_note(charter, tmp_path, monitor, scores, loss, expected):
    charter = charter.model_copy(update={"training": charter.training.model_copy(update={"monitor": monitor})})
    log = RoundLog(tmp_path, charter, charter.names()[0], plan=None, resume=None)
    log.note(Evaluated(0, {"loss": 2, monitor: scores[0]}))
    log.note(Evaluated(3, {"loss": loss, monitor: scores[1]}))
    shown = participation_in(tmp_path).to_json()
    assert [key for key in ("notes", "warnings") if "initial one" in str(shown[key])] == expected


@pytest.mark.parametrize(
    ("initial", "last", "expected"),
    [
        ({"mse": 2}, {"mse": 3.1}, ["warnings"]),
        ({"mse": 2}, {"mse": 2.3}, ["notes"]),
        ({"mse": 2}, {"mse": math.nan}, ["warnings"]),
        ({"dice": 0.78, "loss": 2}, {"dice": 0.03, "loss": 1}, ["warnings"]),
        ({"acc": 0.9, "examples": 500}, {"acc": 0.7, "examples": 500}, ["warnings"]),
        ({"acc": 0.9, "examples": 10}, {"acc": 0.7, "examples": 10}, ["notes"]),
        ({"acc": 0.1}, {"acc": 0.07}, []),
        ({"recall": 1, "f1": 0.2, "examples": 500}, {"recall": 0.7, "f1": 0.8, "examples": 500}, []),
        ({"acc": 0.95, "auc": 0.5, "examples": 500}, {"acc": 0.8, "auc": 0.9, "examples": 500}, []),
        ({"error": 0.05, "auc": 0.5, "examples": 500}, {"error": 0.2, "auc": 0.9, "examples": 500}, []),
        ({"acc_class_3": 0.9, "acc": 0.1, "examples": 500}, {"acc_class_3": 0.3, "acc": 0.8, "examples": 500}, []),
        ({"acc_cat": 1, "loss": 2, "examples": 500}, {"acc_cat": 0.3, "loss": 1, "examples": 500}, []),
        ({"dice": 0.44, "specificity": 0.5}, {"dice": 0, "specificity": 1}, ["warnings"]),
        ({"error": 0.05, "recall": 0.8}, {"error": 0.9, "recall": 1}, ["warnings"]),
        ({"acc": 0.95, "auc": 0.9, "examples": 500}, {"acc": 0.8, "auc": 0.9, "examples": 500}, ["warnings"]),
        ({"score": 9}, {"score": 1}, []),
    ],
)
def test_every_metric_of_known_direction_is_compared_with_its_initial_value(charter, tmp_path, initial, last, expected):
    for evaluated in (Evaluated(0, initial), Evaluated(3, last)):
        RoundLog(tmp_path, charter, charter.names()[0], plan=None, resume=None).note(evaluated)
    shown = participation_in(tmp_path).to_json()
    assert [key for key in ("notes", "warnings") if "initial one" in str(shown[key])] == expected


@pytest.mark.parametrize(
    ("own", "examples", "final", "told"),
    [
        (0.5, 900, 2, "its acc is 0.5, against 0.9 at the others"),
        (0.5, 900, 1, ""),
        (0.8, 900, 2, ""),
        (0.5, 2, 2, ""),
    ],
)
def test_a_member_learns_that_it_is_far_behind_also_if_it_has_most_examples(
    charter, tmp_path, own, examples, final, told
):
    charter = charter.model_copy(update={"shared": SharedTerms(metrics={"acc": SharedMetric()})})
    sent = {"acc": np.array(own * examples), "examples": np.array(examples)}
    totals = {"acc": sent["acc"] + 90, "examples": sent["examples"] + 100}
    results = {"acc": float(totals["acc"] / totals["examples"])}
    note_standing(tmp_path, charter, Evaluated(2, {}), sent=sent, totals=totals, results=results)
    write_values(tmp_path / FINAL, {}, {"rounds": str(final)})
    assert [each.text.split("; ")[1] for each in comparisons(tmp_path)] == ([told] if told else [])


@pytest.mark.parametrize(("initial", "is_told"), [(1.0, False), (0.05, True)])
def test_a_member_is_not_far_behind_by_a_sliver_of_its_initial_error(charter, tmp_path, initial, is_told):
    charter = charter.model_copy(update={"shared": SharedTerms(metrics={"mse": SharedMetric()})})
    note_metrics(tmp_path, charter, Evaluated(0, {"mse": initial}))
    sent = {"mse": np.array(0.02 * 900), "examples": np.array(900)}
    totals = {"mse": sent["mse"] + 0.002 * 900, "examples": np.array(1800)}
    note_standing(tmp_path, charter, Evaluated(2, {}), sent=sent, totals=totals, results={"mse": 0.011})
    write_values(tmp_path / FINAL, {}, {"rounds": "2"})
    assert bool(comparisons(tmp_path)) == is_told
