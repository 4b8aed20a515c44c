"""Each result gets a line on what was checked, and none passes unchecked if its script expects a check."""

import math
from unittest.mock import Mock

import pytest

from p2pfl.core.metric_kinds import modes_of
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.script_notes import EvaluateTerms, LateMetrics, write_note
from p2pfl.node.jobs.training.check_scope import needs_evaluation, scope_of
from p2pfl.node.jobs.training.result_fault import OF_RESULT, result_fault
from p2pfl.web.language import reword

CHARTER = Mock(**{"training.monitor": None})
NOT_CHECKED = "the result was not checked, because"


def ended(run, metrics, source="script"):
    write_note(run, EvaluateTerms(source, {}))
    note_figures(run, modes=modes_of(metrics), initial=metrics, best=metrics, last=metrics, is_judged=True)


@pytest.mark.parametrize(
    ("source", "metrics", "line", "advice"),
    [
        (
            "script",
            {"loss": 1, "accuracy": 0.9, "lift": 3, "auc": 0.8, "recall": 1, "examples": 9},
            "the result was checked by auc, accuracy; left out: loss, recall; "
            "left out until better= gives a direction: lift",
            None,
        ),
        ("script", {"auc": math.nan, "loss": 1}, "the result was checked by loss; left out: auc", None),
        ("none", {}, f"{NOT_CHECKED} the script has no evaluate=", None),
        ("default", {"recall": 1}, f"{NOT_CHECKED} no metric can reject it; left out: recall", None),
        ("script", {"recall": 1}, f"{NOT_CHECKED} no metric can reject it; left out: recall", "also return a loss"),
        (
            "script",
            {"lift": 3},
            f"{NOT_CHECKED} no metric can reject it; left out until better= gives a direction: lift",
            'better={"lift": "max"}',
        ),
        ("script", {"f1": math.nan}, f"{NOT_CHECKED} no metric has a usable figure; left out: f1", "held-out rows"),
        (
            "script",
            {"f1": 0.0, "examples": 0},
            f"{NOT_CHECKED} no metric has a usable figure; left out: f1",
            "held-out rows",
        ),
    ],
)
def test_the_line_says_what_was_checked_and_an_expected_check_must_happen(tmp_path, source, metrics, line, advice):
    ended(tmp_path, metrics, source)
    assert scope_of(tmp_path).line == line
    assert "the result" not in reword("zh", line)
    fault = result_fault(tmp_path, CHARTER)
    if advice is None:
        assert fault is None
    else:
        assert fault.kind == "unchecked-result"
        assert fault.kind in OF_RESULT, "the others would notice a series that halts"
        assert advice in fault.advice


def test_an_evaluation_that_never_gave_a_figure_fails_once_the_script_has_had_its_turn(tmp_path):
    ended(tmp_path, {})
    assert needs_evaluation(tmp_path)
    assert result_fault(tmp_path, CHARTER) is None
    write_note(tmp_path, LateMetrics({}))
    assert result_fault(tmp_path, CHARTER).kind == "unchecked-result"


def test_an_allowed_result_is_usable_and_keeps_its_line(tmp_path):
    ended(tmp_path, {"lift": 3})
    add_mistake(tmp_path, Mistake("unchecked-result", "a problem", "", outcome="allowed"))
    assert result_fault(tmp_path, CHARTER) is None
    assert scope_of(tmp_path).line.startswith(NOT_CHECKED)


def test_a_monitored_figure_of_the_training_set_is_no_check(tmp_path):
    ended(tmp_path, {"train_loss": 1})
    note_figures(tmp_path, modes=modes_of(["train_loss"], "train_loss", "min"))
    assert result_fault(tmp_path, CHARTER).advice.endswith("on held-out rows; then train again")


def test_a_metric_that_only_the_result_lacks_is_left_out(tmp_path):
    ended(tmp_path, {"accuracy": 0.96, "auc": 0.9})
    note_figures(tmp_path, modes=modes_of(["accuracy"]), last={"accuracy": 0.96})
    assert scope_of(tmp_path).line == "the result was checked by accuracy; left out: auc"


@pytest.mark.parametrize("figures", [{"best": {}}, {"continues": True, "best_rounds": 0}], ids=["new", "continued"])
def test_the_line_says_if_no_trained_model_of_the_job_was_a_reference(tmp_path, figures):
    ended(tmp_path, {"accuracy": 0.9})
    note_figures(tmp_path, **figures)
    line = scope_of(tmp_path).line
    assert line == "the result was checked by accuracy; it was compared only with the initial model"
    assert "compared" not in reword("zh", line)
