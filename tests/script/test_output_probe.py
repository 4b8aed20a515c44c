"""An evaluation with DP finds out what a model's outputs are, or gives only the loss and says why."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import ExampleTerms
from p2pfl.learning.dp_sgd.held_out_counts import metrics_of
from p2pfl.script.privacy.held_out import HeldOutRows

pytestmark = pytest.mark.filterwarnings("error")

TERMS = ExampleTerms(noise=4.0, clip=4.0, epsilon=1.0, rate=1.0)
DRAW = torch.Generator().manual_seed(0)
LOGITS = 2 * torch.randn(30, 1, generator=DRAW) - 1
LABELS = torch.bernoulli(LOGITS.sigmoid(), generator=DRAW)
CLASSES = LABELS[:, 0].long()
BCE = functional.binary_cross_entropy_with_logits


def same(logits):
    return logits


def two(logits):
    return torch.cat([logits, 2 * logits], 1)


class StochasticDepth(nn.Module):
    def forward(self, inputs):
        return inputs * torch.bernoulli(torch.full_like(inputs, 0.9)) / 0.9 if self.training else inputs


class Model(nn.Module):
    """Applies one function to its input in training, and another in `eval` mode."""

    def __init__(self, in_training, in_eval, body=None):
        super().__init__()
        self.in_training, self.in_eval = in_training, in_eval
        self.body, self.head = body or nn.Dropout(), nn.Linear(1, 1, bias=False)
        nn.init.ones_(self.head.weight)

    def forward(self, inputs):
        logits = self.head(functional.dropout(self.body(inputs), training=self.training))
        return self.in_training(logits) if self.training else self.in_eval(logits)


def evaluated(model, labels, loss, outputs=None):
    rows = HeldOutRows(model, TensorDataset(LOGITS, labels), loss, outputs=outputs)
    rows.warn_if_unclear()
    return metrics_of(rows.counts(TERMS.clip), TERMS, 0)


def assert_true_metrics(results):
    assert results["examples"] == len(LABELS)
    assert results["accuracy"] == pytest.approx(((LOGITS > 0) == LABELS).float().mean().item())
    assert results["predicted_rate"] == pytest.approx(LOGITS.sigmoid().mean().item(), abs=1e-4)


@pytest.mark.parametrize(
    ("in_training", "in_eval", "labels", "loss"),
    [
        (same, torch.sigmoid, LABELS, BCE),
        (same, lambda x: 1 / (1 + (-x).exp()), LABELS, BCE),
        (same, functional.logsigmoid, LABELS, BCE),
        (same, lambda x: two(x).softmax(1), LABELS, BCE),
        (torch.sigmoid, same, LABELS, functional.binary_cross_entropy),
        (two, lambda x: two(x).softmax(1), CLASSES, functional.cross_entropy),
        (two, lambda x: two(x).softmax(1)[:, 1], CLASSES, functional.cross_entropy),
        (lambda x: two(x).log_softmax(1), lambda x: two(x).softmax(1), CLASSES, functional.nll_loss),
        (lambda x: two(x).log_softmax(1), lambda x: two(x).log_softmax(1), CLASSES, functional.nll_loss),
        (lambda x: two(x).softmax(1), lambda x: two(x).softmax(1), CLASSES, functional.cross_entropy),
        (lambda x: {"logits": two(x)}, lambda x: {"logits": two(x).softmax(1)}, CLASSES, None),
        (lambda x: x + torch.randn_like(x), torch.sigmoid, LABELS, BCE),
    ],
)
def test_the_scale_in_eval_mode_is_found(in_training, in_eval, labels, loss):
    assert_true_metrics(evaluated(Model(in_training, in_eval), labels, loss))


@pytest.mark.parametrize("in_eval", [same, torch.sigmoid])
def test_random_layers_before_the_head_hide_nothing(in_eval):
    assert_true_metrics(evaluated(Model(same, in_eval, StochasticDepth()), LABELS, BCE))


@pytest.mark.parametrize(
    ("in_training", "in_eval", "labels", "loss", "reason"),
    [
        (same, lambda x: (x > 0).float(), LABELS, BCE, "unknown scale"),
        (same, lambda x: 100 * x.sigmoid(), LABELS, BCE, "unknown scale"),
        (same, torch.neg, LABELS, BCE, "unknown scale"),
        (two, lambda x: two(x).argmax(1), CLASSES, functional.cross_entropy, "unknown scale"),
        (two, lambda x: two(x).sigmoid(), CLASSES, functional.cross_entropy, "unknown scale"),
        (torch.sigmoid, torch.sigmoid, LABELS, BCE, "ends with a sigmoid"),
        (two, two, CLASSES, functional.multi_margin_loss, "the loss does not show"),
        (lambda x: (two(x), x), lambda x: (two(x), x), CLASSES, lambda x, y: BCE(x[1][0], y.float()), "several values"),
    ],
)
def test_unclear_outputs_give_the_true_loss_and_the_reason_comes_first(in_training, in_eval, labels, loss, reason):
    rows = HeldOutRows(Model(in_training, in_eval), TensorDataset(LOGITS, labels), loss)
    with pytest.warns(UserWarning, match=f"only the loss, because .*{reason}"):
        rows.warn_if_unclear()
    results = metrics_of(rows.counts(TERMS.clip), TERMS, 0)
    losses = [loss(in_training(row[None]), label[None]).clamp(0, 4) for row, label in zip(LOGITS, labels, strict=True)]
    assert "accuracy" not in results
    assert results["clipped_loss"] == pytest.approx(np.mean(losses), abs=1e-3)


@pytest.mark.parametrize("body", [None, StochasticDepth()])
def test_the_loss_of_several_labels_gets_the_logits_that_it_is_made_for(body):
    labels = torch.cat([LABELS, 1 - LABELS], 1)
    results = evaluated(Model(two, lambda x: two(x).sigmoid(), body), labels, BCE)
    expected = BCE(two(LOGITS), labels, reduction="none").mean(1).clamp(0, 4).mean().item()
    assert results["clipped_loss"] == pytest.approx(expected, abs=1e-3)


def test_the_script_says_what_cannot_be_found():
    assert_true_metrics(evaluated(Model(lambda x: 2 * x, torch.sigmoid), LABELS, BCE, "probabilities"))


@pytest.mark.parametrize(("in_eval", "said"), [(torch.sigmoid, "logits"), (lambda x: 9 * x, "probabilities")])
def test_a_false_statement_gives_no_false_metrics(in_eval, said):
    with pytest.warns(UserWarning, match="is not what the model returns"):
        assert "accuracy" not in evaluated(Model(same, in_eval), LABELS, BCE, said)


def test_an_unknown_scale_is_refused():
    with pytest.raises(InvalidConfig, match="give one of logits"):
        HeldOutRows(Model(same, same), [], BCE, outputs="risks")


def test_the_probe_sees_no_value_of_a_row_and_leaves_the_mode():
    def watching(logits):
        assert not torch.isin(logits, LOGITS).any(), "a real row"
        return logits

    model = Model(watching, watching)
    with pytest.warns(UserWarning, match="no synthetic row"):
        HeldOutRows(Model(same, lambda x: x[9]), TensorDataset(LOGITS, LABELS), BCE).warn_if_unclear()
    HeldOutRows(model, TensorDataset(LOGITS, LABELS), BCE).warn_if_unclear()  # A real row would fail, and so warn.
    assert all(layer.training for layer in model.modules())


def test_no_row_decides_how_a_row_of_another_shape_is_counted():
    model = Model(torch.sum, lambda x: x.sum().sigmoid() if x.numel() == 1 else x.sum().tanh())
    usual, odd = [(torch.ones(1), torch.tensor(1.0))], [(torch.ones(2, 1), torch.tensor(1.0))]

    def counts(rows):
        return HeldOutRows(model, rows, lambda x, y: BCE(x, y[0])).counts(4)

    with pytest.warns(UserWarning, match="unknown scale"):
        assert np.array_equal(counts(odd + usual) - counts(odd), counts(usual))


class Centering(nn.Module):
    """A hand-written norm layer. In training it turns a single row into zeros."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(1))

    def forward(self, inputs):
        if not self.training:
            return inputs - self.mean
        self.mean.lerp_(inputs.mean(0).detach(), 0.1)
        return inputs - inputs.mean(0)


def test_a_layer_with_running_statistics_stays_in_eval_mode():
    assert_true_metrics(evaluated(Model(same, torch.sigmoid, Centering()), LABELS, BCE))
    with_layer, without = (
        evaluated(Model(same, same, body), LOGITS, functional.l1_loss)["clipped_loss"] for body in (Centering(), None)
    )
    assert with_layer == without
