"""No row of DP-SGD, and none of its own probes, trips an assertion in a kernel. That would end the process."""

import itertools

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F  # noqa: N812

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.dp_sgd.isolated_model import IsolatedModel, without_traces
from p2pfl.learning.dp_sgd.state_probe import FILLS, StateProbe
from tests.device.chosen import DEVICE
from tests.device.private import engine

pytestmark = pytest.mark.long

SCORES = torch.randn(3, 4, generator=torch.Generator().manual_seed(0))


def assigned(scores, labels):
    scores = scores.clone()
    scores[:, labels] = 0
    return scores


USES = {
    "cross_entropy": F.cross_entropy,
    "of images": lambda scores, labels: F.cross_entropy(scores[..., None, None], labels[..., None, None]),
    "margin": F.multi_margin_loss,
    "lists of labels": lambda scores, labels: F.multilabel_margin_loss(scores, labels.expand(1, 4).contiguous()),
    "probability": lambda scores, labels: F.binary_cross_entropy(scores[:, 0].sigmoid(), labels / 3),
    "subscript": lambda scores, labels: scores[:, labels],
    "after a mask": lambda scores, labels: scores[None][labels[None] > -9, labels],
    "assignment": assigned,
    "gather": lambda scores, labels: scores.gather(1, labels[None]),
    "scatter": lambda scores, labels: scores.scatter(1, labels[None], 0),
    "select": lambda scores, labels: scores.index_select(1, labels),
    "fill": lambda scores, labels: scores.index_fill(1, labels, 0),
    "take": torch.take,
    "embedding": lambda scores, labels: F.embedding(labels, scores.T),
    "bag": lambda scores, labels: F.embedding_bag(labels[None], scores.T),
    "transcript": lambda scores, labels: F.ctc_loss(scores.log_softmax(1)[None], labels[None], [1], [1]),
    "masked": lambda scores, labels: scores.masked_scatter(
        torch.arange(4, device=labels.device) < labels, scores[0, 1:].detach()
    ),
    "repeats": lambda scores, labels: scores.repeat_interleave(labels // 4 + 2, 0, output_size=2),
    "unpool": lambda scores, labels: F.max_unpool1d(scores[None, :, :1], labels[None, None], 4),
    "coin": lambda scores, labels: scores + 0 * torch.bernoulli(labels / 3),
    "draw": lambda scores, labels: scores + 0 * torch.multinomial(4.0 - labels, 1, True),
}
if hasattr(F, "linear_cross_entropy"):
    USES |= {
        name: lambda scores, labels, options=options: F.linear_cross_entropy(
            scores, torch.eye(4, device=scores.device), labels, options=options
        )
        for name, options in {"linear": None, "chunked": nn.LinearCrossEntropyOptions(batch_chunk_size=2)}.items()
    }


@pytest.mark.parametrize("public_shapes", [False, True])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_a_row_with_a_value_out_of_range_counts_as_zero(use, public_shapes):
    rows = list(zip(SCORES, torch.tensor([1, 3, 7]), strict=True))
    model = nn.Linear(4, 4).to(DEVICE)
    private = engine(model, rows, lambda *pair: use(*pair).square().sum(), public_shapes=public_shapes)
    others, whole = (private.clipped.sum(torch.arange(count)).cpu().numpy() for count in (2, 3))
    assert others.any()
    assert np.allclose(whole, others, atol=2**20)
    assert "out of range" in private.take_note()


@pytest.mark.parametrize("name", ["cross_entropy", "of images", "bag", "transcript", "repeats"])
def test_an_evaluation_in_inference_mode_is_checked(name):
    scores, labels = SCORES[:1].to(DEVICE), torch.tensor([3], device=DEVICE)
    with without_traces(nn.Linear(4, 4).to(DEVICE)), torch.inference_mode():
        assert USES[name](scores, labels).isfinite().all()
        with pytest.raises(IndexError):
            USES[name](scores, labels + 1)


def test_a_draw_with_torchs_default_probability_is_no_value_out_of_range():
    with without_traces(nn.Linear(4, 4).to(DEVICE)):
        assert torch.full((9,), 7.0, device=DEVICE).bernoulli_().max() <= 1


class Columns(nn.Linear):
    """Fails on the row of half the length, with which DP-SGD tests whether rows may be unpadded."""

    def forward(self, rows):
        return super().forward(rows[:, [0, 3, 11, 15]].float())


class LastToken(nn.Linear):
    """Fails on a blank row, whose last token is at -1."""

    def forward(self, tokens):
        last = (tokens != 0).sum(1, keepdim=True) - 1
        return super().forward(tokens.gather(1, last).expand(-1, 4).float())


@pytest.mark.parametrize("kind", [Columns, LastToken])
def test_valid_rows_train_a_model_that_fails_on_a_probe(kind):
    private = engine(kind(4, 2).to(DEVICE), [(torch.arange(1, 17), label) for label in (0, 1, 1)])
    private.step()
    assert not private.take_note()


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_model_that_is_trained_on_the_cpu_may_have_no_layer_on_a_device(is_frozen):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4).to(DEVICE).requires_grad_(not is_frozen))
    with pytest.raises(InvalidConfig, match=rf"0\.weight is on cpu and 1\.weight on {DEVICE.type}"):
        engine(model, [(SCORES[0], 0)])


def test_a_frozen_layer_may_stay_on_the_cpu():
    class Offloaded(nn.Sequential):
        def forward(self, rows):
            return self[1](self[0](rows.cpu()).to(DEVICE))

    model = Offloaded(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4).to(DEVICE))
    private = engine(model, [(SCORES[0], 0)])
    private.step()
    assert not private.take_note()


class HeadOnCpu(nn.Embedding):
    def forward(self, tokens):
        return super().forward(tokens).cpu()


def test_a_loss_of_two_classes_may_be_computed_on_the_cpu():
    rows = [(torch.tensor(1), 0), (torch.tensor(2), 1)]
    private = engine(HeadOnCpu(4, 2).to(DEVICE), rows, lambda scores, labels: F.cross_entropy(scores, labels.cpu()))
    private.step()
    assert not private.take_note()


def test_the_state_of_a_loss_on_the_cpu_is_found():
    calls = itertools.count(1)

    def loss(scores, _):
        return scores.sum() * next(calls)

    model = HeadOnCpu(4, 2).to(DEVICE)
    token = torch.tensor([1], device=DEVICE)
    assert StateProbe(IsolatedModel(model, [model.weight], loss), loss, [(token, token)], FILLS).has_changed()
