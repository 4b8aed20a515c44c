"""The charter's list of shared values, and the metric that chooses the best model."""

import pytest

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metrics import usual_mode
from p2pfl.core.settings import merged, settings_from, validate
from p2pfl.gossip.group.feasibility import sharing_faults

SHARING = {
    "name": "job-1",
    "task": {"source": "script", "sha256": "0" * 64},
    "model": {"file": "model", "sha256": "0" * 64, "parameters": 4},
    "averaging": {"protection": 4},
    "shared": {"metrics": {"loss": {}, "auc": {}}},
}


def charter_with(changes=""):
    return validate(Charter, merged(SHARING, settings_from(changes.split())), "job")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ("task.source=digits", "without a script"),
        ("privacy={noise=9.0,epsilon=3.0} training.clip_norm=1", "totals have no noise"),
        ("averaging.random_parts=2", "whole model"),
        ("training.monitor=f1", "name one of auc, loss"),
        ("training.monitor=score", "monitor_mode to min or max"),
        ("training.monitor_mode=max", "only with monitor"),
        ("training.monitor=auc averaging.bits=16", "bits to 32"),
        ("training.monitor=auc training.rounds=0", "only one model"),
        ("shared.statistics.big={shape=[2000,1001],type='int64'}", "limit of 2,000,000; make 'big' smaller"),
        ("shared.metrics.f1.kind=BinaryF1Score", "needs its states"),
        pytest.param(f"shared.metrics.f1.kind={'F' * 201}", "at most 200", id="a long kind"),
        ("shared.metrics.examples={}", "no metric"),
        ("shared.metrics.\x1b={}", "cannot be a name"),
    ],
)
def test_refusals(changes, message):
    with pytest.raises(InvalidConfig, match=message):
        charter_with(changes)


def test_a_confusion_matrix_of_a_thousand_classes_fits_and_names_are_sorted():
    charter = charter_with("shared.metrics.b={kind='Matrix',states.confmat={shape=[1000,1000],type='int64'}}")
    assert [*charter.shared_metrics] == ["auc", "b", "loss"]


@pytest.mark.parametrize(
    ("mode", "names"),
    [
        ("min", "val_loss dice_loss MeanSquaredError eval/wer"),
        ("max", "auc BinaryAUROC mIoU val/acc@1 BinaryF1Score"),
        (None, "score neg_log_loss accuracy_error 1-auc glossary"),
    ],
)
def test_usual_names_tell_the_mode(mode, names):
    assert {usual_mode(name) for name in names.split()} == {mode}
    assert {usual_mode(name, in_charter=True) for name in names.split()} == {mode}


@pytest.mark.parametrize(
    ("name", "mode", "in_charter"),
    [
        ("grad_norm", "min", None),
        ("HausdorffDistance", "min", None),
        ("pde_residual", "min", None),
        ("cross_entropy", "min", None),
        ("rouge1", "max", None),
        ("acc_norm", "max", "max"),
        ("jaccard_distance", None, "max"),
        ("norm_score", None, None),
        ("grad_norm_sq", "min", None),
        ("norm_of_gradient", "min", None),
        ("accuracy_variance", None, "max"),
        ("error_reduction", None, "min"),
        ("variance_loss", "min", "min"),
    ],
)
def test_further_words_do_not_change_what_a_charter_means(name, mode, in_charter):
    assert (usual_mode(name), usual_mode(name, in_charter=True)) == (mode, in_charter)


def test_only_metrics_during_training_need_one_group():
    assert not sharing_faults(charter_with(), 15)
    assert "group_size above 8" in sharing_faults(charter_with(), 16)[0]
    assert not sharing_faults(charter_with("averaging.group_size=9"), 16)
    assert not sharing_faults(charter_with("training.rounds=0"), 128)
    assert "at most 128" in sharing_faults(charter_with("training.rounds=0"), 129)[0]


def test_a_new_version_of_a_charter_does_not_sum_again():
    charter = charter_with(f"shared.statistics.count.type=int64 continues={'a' * 64}")
    assert "sum its statistics again" in sharing_faults(charter, 3)[0]
