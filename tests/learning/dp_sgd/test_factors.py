"""Gradients that come as factors: they are those of autograd, and their integers keep to the clip in any company."""

import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pfl.learning.dp_sgd import example_gradients
from p2pfl.learning.dp_sgd.clipped_sum import ClippedSum, PlainSum
from p2pfl.learning.dp_sgd.factors import Factors
from p2pfl.learning.dp_sgd.integer_factors import IntegerFactors
from p2pfl.learning.dp_sgd.isolated_model import IsolatedModel
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from tests.learning.dp_sgd.sums import ROWS, X, Y, by_hand, clipped_sum, engine


@pytest.fixture(autouse=True)
def wide(monkeypatch):
    torch.manual_seed(0)
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: 5)
    monkeypatch.setattr(example_gradients, "takes_other_lengths", lambda *_: False)


class Around(nn.Module):
    """Computes `use(layer, inputs)` on 48 features."""

    def __init__(self, use, layer=None):
        super().__init__()
        self.use, self.first, self.layer = use, nn.Linear(16, 48), layer or nn.Linear(24, 24)

    def forward(self, inputs):
        return self.use(self.layer, self.first(inputs).tanh()).flatten(1)


def pair(features):
    return features.view(1, 2, 24)


def image(layer, features):
    return layer(features.view(1, 4, 3, 4))


def overwriting(layer, features):
    inputs = features.view(1, 24, 2).mT * 2
    outputs = layer(inputs.expand(2, 2, 24))
    return (outputs.sum(0, keepdim=True) + inputs.mul_(3)).relu_()


def with_slope(layer, features):
    hidden = layer(pair(features)).tanh()
    return hidden + torch.autograd.grad(hidden.sum(), features, create_graph=True)[0].view_as(hidden)


def hooked(layer, features):
    layer.weight.register_hook(lambda gradient: 2 * gradient)
    return layer(pair(features))


def reversing(layer, features):
    outputs = layer(pair(features))
    outputs.register_hook(torch.neg)
    return outputs


def frozen_at_first(layer, features):
    layer.weight.requires_grad = False
    hidden = layer(pair(features))
    layer.weight.requires_grad = True
    return layer(hidden)


FACTORED = {
    "hook on outputs": lambda: Around(reversing),
    "frozen at first": lambda: Around(frozen_at_first),
    "positions": lambda: Around(lambda layer, features: layer(pair(features))),
    "outputs changed in place": lambda: Around(lambda layer, features: layer(pair(features)).relu_()),
    "inputs changed in place": lambda: Around(overwriting),
    "padding": lambda: Around(image, nn.Conv2d(4, 32, 3, 2, 1)),
    "unequal sides": lambda: Around(image, nn.Conv2d(4, 40, (2, 3), (2, 1), (1, 0), (2, 1), bias=False)),
    "channels last": lambda: Around(image, nn.Conv2d(4, 32, 3)).to(memory_format=torch.channels_last),
}
WRITTEN_OUT = {
    "twice": lambda: Around(lambda layer, features: layer(layer(pair(features)))),
    "tied": lambda: Around(lambda layer, features: layer(pair(features)) @ layer.weight),
    "groups": lambda: Around(image, nn.Conv2d(4, 64, 3, groups=2)),
    "inner vmap": lambda: Around(lambda layer, features: torch.func.vmap(layer)(pair(features))),
    "without gradient": lambda: Around(
        lambda layer, x: torch.no_grad()(layer)(pair(x)) + layer(pair(x)) @ layer.weight
    ),
}


def batched(model):
    isolated = IsolatedModel(model, list(model.parameters()), cross_entropy)
    return isolated.gradients((X[:, None], Y[:, None]))


@pytest.mark.parametrize("name", FACTORED | WRITTEN_OUT)
def test_the_sums_are_those_of_plain_autograd(name):
    model = (FACTORED | WRITTEN_OUT)[name]()
    gradients, losses, _ = batched(model)
    assert isinstance(gradients[2], Factors) == (name in FACTORED)
    expected = by_hand(model, (cross_entropy(model(x[None]), y[None]) for x, y in ROWS)).expected
    assert clipped_sum(engine(model)) == pytest.approx(expected, rel=1e-4, abs=1e-4)
    plain = PlainSum(list(model.parameters()))
    plain.add(gradients, losses, [1, 4], None)
    sum(cross_entropy(model(X[row, None]), Y[row, None]) for row in (1, 4)).backward()
    assert plain.total.numpy() == pytest.approx(
        torch.cat([each.grad.flatten() for each in model.parameters()]), abs=1e-5
    )


@pytest.mark.filterwarnings("ignore:Using a non-full backward hook")
@pytest.mark.parametrize("is_global", [False, True])
def test_a_layers_backward_hook_changes_the_gradient_of_its_weight(is_global, monkeypatch):
    monkeypatch.setattr(nn.modules.module, "_global_is_full_backward_hook", None)  # It outlasts the hook.
    model = Around(lambda layer, features: layer(features), nn.Linear(48, 48))
    register = nn.modules.module.register_module_backward_hook if is_global else model.layer.register_backward_hook
    with register(lambda layer, slopes, _: (*slopes[:2], -slopes[2]) if layer is model.layer else None):
        gradients, _, _ = batched(model)
        cross_entropy(model(X[:1]), Y[:1]).backward()
    torch.testing.assert_close(gradients[2][0], model.layer.weight.grad)


@pytest.mark.parametrize("use", [with_slope, hooked])
def test_what_factors_would_miss_is_not_batched(use):
    with pytest.raises(RuntimeError, match="one example at a time"):
        batched(Around(use))


@pytest.mark.parametrize("value", [1.0, 1e30, math.inf, math.nan])
def test_one_row_more_adds_exactly_its_own_integers(value):
    private = engine(FACTORED["padding"](), [(X[0] * value, Y[0]), *ROWS[1:]], is_verified=True)
    alone = clipped_sum(private, [0])
    assert np.linalg.norm(alone) <= 1
    assert alone.any() == math.isfinite(value)
    assert np.array_equal(clipped_sum(private), clipped_sum(private, range(1, 12)) + alone)


def total_of(slopes, inputs, places, clip=1.0):
    total = ClippedSum([torch.zeros(slopes.shape[2], inputs.shape[2])], clip)
    total.add([Factors(slopes, inputs, lambda each: each)], torch.zeros(len(slopes)), places)
    return total.total().numpy()


@pytest.mark.parametrize("clip", [1e-9, 1.0, 1e9])
def test_rounding_all_slopes_up_takes_no_gradient_beyond_the_clip(clip):
    # Equal slopes all round the same way, and equal inputs add these errors up.
    for outputs in range(4000, 4008):
        total = total_of(torch.full((1, 4, outputs), clip), torch.ones(1, 4, 4), [0], clip)
        assert 0.999 < np.linalg.norm(total / CLIP_UNITS) <= 1


def test_positions_that_cancel_leave_the_sum_of_many_rows_exact():
    slopes, inputs = 1e6 * (1 + torch.rand(600, 1, 2)), 1 + torch.rand(600, 1, 3)
    slopes, inputs = torch.cat([slopes, -slopes * (1 + 1e-6)], 1), torch.cat([inputs, inputs], 1)
    each = [total_of(slopes[row, None], inputs[row, None], [0]) for row in range(600)]
    assert 0 < max(np.linalg.norm(total / CLIP_UNITS) for total in each) <= 1
    assert np.array_equal(total_of(slopes, inputs, list(range(600))), sum(each))
    # Whether larger sums round otherwise depends on the BLAS, so check the bound itself.
    integers = IntegerFactors(Factors(slopes, inputs, lambda each: each), torch.arange(512))
    slopes, inputs = integers.scaled(CLIP_UNITS / integers.squares.sqrt(), torch.zeros(512, dtype=torch.bool))
    assert (slopes.abs().T @ inputs.abs()).max() < 2**53
