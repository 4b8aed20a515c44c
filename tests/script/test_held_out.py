"""What the rows of `held_out=` add to an evaluation with DP, and the metrics that follow."""

import math
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from p2pfl.core.terms import ExampleTerms
from p2pfl.core.terms.shared import HELD_OUT_CELLS
from p2pfl.learning.dp_sgd.autograd_check import NotIsolated
from p2pfl.learning.dp_sgd.held_out_counts import SENSITIVITY, binary_cells, class_cells, loss_cells, metrics_of
from p2pfl.node.monitoring.shared_metrics import MIXED, noise_notes
from p2pfl.script.privacy.held_out import HeldOutRows

TERMS = ExampleTerms(noise=4.0, clip=4.0, epsilon=1.0, rate=1.0)
DRAW = torch.Generator().manual_seed(0)
LOGITS = 1.5 * torch.randn(150, 1, generator=DRAW) - 1
LABELS = torch.bernoulli(LOGITS.sigmoid(), generator=DRAW)


class Model(nn.Linear):
    def __init__(self, function=lambda inputs: inputs):
        super().__init__(1, 1)
        self.function = function

    def forward(self, inputs):
        return self.function(functional.dropout(inputs, training=self.training))


def counts(inputs, targets, loss, model=None, persons=None):
    return HeldOutRows(model or Model(), TensorDataset(inputs, targets), loss, persons).counts(TERMS.clip)


@pytest.mark.parametrize(
    ("function", "labels", "loss"),
    [
        (lambda x: x, LABELS, nn.BCEWithLogitsLoss(pos_weight=torch.tensor(9.0))),
        (lambda x: x, 2 * LABELS - 1, nn.SoftMarginLoss()),
        (lambda x: x, LABELS[:, 0].long(), lambda x, y: nn.BCEWithLogitsLoss()(x[:, 0], y.float())),
        (torch.sigmoid, LABELS, nn.BCELoss()),
        (lambda x: {"logits": torch.cat([x, 2 * x], 1)}, LABELS[:, 0].long(), None),
        (lambda x: torch.cat([x, 2 * x], 1).softmax(1), LABELS[:, 0].long(), None),
    ],
)
def test_each_way_to_write_two_classes_gives_the_true_metrics(function, labels, loss):
    results = metrics_of(counts(LOGITS, labels, loss, Model(function)), TERMS, 0)
    assert results["examples"] == len(LABELS)
    assert results["accuracy"] == pytest.approx(((LOGITS > 0) == LABELS).float().mean().item())
    assert results["f1"] == pytest.approx(f1_score(LABELS, LOGITS > 0))
    assert results["auc"] == pytest.approx(roc_auc_score(LABELS, LOGITS), abs=0.015)
    assert results["predicted_rate"] == pytest.approx(LOGITS.sigmoid().mean().item(), abs=1e-4)


def test_several_classes():
    scores, labels = torch.cat([LOGITS, -LOGITS, torch.ones_like(LOGITS)], 1), torch.arange(150) % 3
    results = metrics_of(counts(scores, labels, nn.CrossEntropyLoss()), TERMS, 0)
    assert results["macro_f1"] == pytest.approx(f1_score(labels, scores.argmax(1), average="macro"))
    assert results["accuracy"] == pytest.approx(results["confusion"].trace() / 150)


@pytest.mark.parametrize("loss", [functional.mse_loss, functional.l1_loss, functional.poisson_nll_loss])
def test_a_numeric_target_gives_its_clipped_loss_even_if_it_looks_like_a_label(loss):
    results = metrics_of(counts(LOGITS, LABELS, loss), TERMS, 0)
    losses = loss(LOGITS, LABELS, reduction="none")
    assert results["clipped_loss"] == pytest.approx(losses.clamp(0, 4).mean().item(), abs=1e-4)
    assert results["share_clipped"] == pytest.approx((losses > 4).float().mean().item())


def test_a_softmax_in_16_bits_is_not_taken_for_logits():
    scores = torch.cat([LOGITS, 2 * LOGITS], 1).softmax(1).bfloat16()
    total = counts(scores, LABELS[:, 0].long(), lambda x, y: functional.nll_loss(x.log(), y))
    assert metrics_of(total, TERMS, 0)["predicted_rate"] == pytest.approx(LOGITS.sigmoid().mean().item(), abs=0.002)


@pytest.mark.parametrize(
    "loss",
    [
        lambda x, y: functional.gaussian_nll_loss(x[:, 0], y, x[:, 1].exp()),
        lambda x, y: ((y - x) * (torch.tensor([0.1, 0.9]) - (y < x).float())).mean(),
        lambda x, y: functional.cross_entropy(x, y - 1),
    ],
    ids=["mean and variance", "quantiles", "labels from 1"],
)
def test_an_integer_that_is_no_index_of_an_output_gives_the_loss(loss):
    results = metrics_of(counts(LOGITS[:18].reshape(9, 2), 1 + torch.arange(9) % 2, loss), TERMS, 0)
    assert results["examples"] == 9
    assert "clipped_loss" in results


@pytest.mark.parametrize("label", [0.3, -1.0])
def test_a_soft_or_missing_label_is_not_counted_as_negative(label):
    def loss(x, y):
        return functional.binary_cross_entropy_with_logits(x, y) * (y >= 0)

    with pytest.warns(UserWarning, match="neither 0 nor 1"):
        assert not counts(LOGITS[:1], torch.tensor([[label]]), loss).any()


def test_members_with_different_kinds_of_rows_get_no_false_metrics():
    classes, losses = (counts(LOGITS[:20], LABELS[:20], loss) for loss in (nn.BCEWithLogitsLoss(), nn.MSELoss()))
    results = metrics_of(150 * classes + 50 * losses, TERMS, 4)
    assert "auc" not in results
    assert noise_notes(SimpleNamespace(evaluation_noise=TERMS), results) == [MIXED]


def test_no_row_exceeds_the_sensitivity():
    for value in (-math.inf, -1e9, 0, 0.3, 1e9, math.inf):
        for cells in (binary_cells(value, is_positive=True), loss_cells(value, 4), class_cells(100, 99, 99)):
            assert math.hypot(*cells.values()) <= SENSITIVITY
            assert max(cells) < HELD_OUT_CELLS


@pytest.mark.filterwarnings("error")
def test_failing_rows_count_as_zero(capsys):
    good = [(torch.ones(2), 1)]
    bad = [(torch.full([2], math.nan), 1), (torch.ones(2), -100), (torch.ones(2), 2), (torch.ones(7), 0), None]
    model = nn.Linear(2, 2)
    both, alone, empty = (HeldOutRows(model, rows, nn.CrossEntropyLoss()).counts(4) for rows in (bad + good, good, []))
    assert alone.any()
    assert np.array_equal(both, alone)
    assert empty.tolist() == [0] * HELD_OUT_CELLS
    assert "not in the metrics" in capsys.readouterr().err


def test_a_first_row_at_which_the_model_exits_cancels_nothing():
    model = Model(lambda inputs: inputs if inputs.numel() == 2 else sys.exit("bad shape"))
    rows = HeldOutRows(model, [(torch.ones(7), 0), (torch.ones(2), 1)], nn.CrossEntropyLoss())
    with pytest.warns(UserWarning, match="bad shape"):
        assert rows.counts(4).any()


def test_a_confident_row_counts_even_if_its_loss_is_not_a_number():
    assert counts(torch.eye(3)[:1], torch.tensor([0]), lambda x, y: -(functional.one_hot(y, 3) * x.log()).sum()).any()


def test_a_person_counts_once():
    assert metrics_of(counts(LOGITS, LABELS, nn.MSELoss(), persons=np.arange(150) % 7), TERMS, 0)["examples"] == 7
    with pytest.warns(UserWarning, match="id in held_out_persons"):
        assert not counts(LOGITS[:1], LABELS[:1], nn.MSELoss(), persons=[None]).any()


def test_no_row_reaches_another_through_the_model():
    model = Model(lambda inputs: model.seen.add_(inputs).clone())
    model.register_buffer("seen", torch.zeros(1, 1))
    rows = (LOGITS[:9], LABELS[:9], nn.MSELoss())
    assert np.array_equal(counts(*rows, model), counts(*rows))


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), None])
def test_state_that_cannot_be_undone_releases_nothing(loss):
    def running_sum():
        total = 0.0
        while True:
            total += yield total

    hidden = running_sum()
    next(hidden)
    model = Model(lambda x: torch.cat([x, x + hidden.send(float(x))], 1))
    with pytest.raises(NotIsolated, match="keeps state"):
        counts(LOGITS[:9], LABELS[:9, 0].long(), loss, model)


def test_a_class_that_the_loss_ignores_is_left_out():
    labels = torch.arange(9) % 3
    with pytest.warns(UserWarning, match="ignores a label"):
        results = metrics_of(counts(torch.eye(3)[labels], labels, nn.CrossEntropyLoss(ignore_index=0)), TERMS, 0)
    assert (results["examples"], results["accuracy"]) == (6, 1)


@pytest.mark.parametrize("form", ["binary", "classes", "loss"])
def test_intervals_cover_noise_and_sampling(form):
    draw = np.random.default_rng(0)
    cells_of = {
        "binary": lambda logit, label: binary_cells(logit, is_positive=label),
        "classes": lambda logit, label: class_cells(3, label + (logit > -1), int(logit) % 3),
        "loss": lambda logit, _: loss_cells(logit**2, 4),
    }[form]
    rows = np.zeros((150, 300))
    for row, logit, label in zip(rows, LOGITS, LABELS, strict=True):
        cells = cells_of(float(logit), int(label))
        row[list(cells)] = list(cells.values())
    true = metrics_of(rows.sum(0) * 10, TERMS, 0)
    noises = draw.normal(0, 2 * TERMS.noise * SENSITIVITY, (300, 300))
    results = [metrics_of(total, TERMS, 4) for total in draw.multinomial(1500, [1 / 150] * 150, 300) @ rows + noises]
    for name in (name for name, value in true.items() if not value.ndim):
        low, high = np.transpose([each[f"{name}_ci95"] for each in results])
        assert 0.91 < np.mean((low <= true[name]) & (true[name] <= high)) < 0.995, name
    assert list(metrics_of(noises[0], TERMS, 4)) == ["examples"]
