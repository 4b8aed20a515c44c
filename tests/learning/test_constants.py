"""Only what training changes is in a vector: trainable parameters, and buffers with statistics."""

import math

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from p2pfl.core.errors import RoundFailed
from p2pfl.learning.constants import float_buffers, huge_buffers, store_constants
from p2pfl.learning.task import Data, Examples, Task, make_model
from p2pfl.learning.trainers.task_probe import constant_buffers
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import flatten, initial, layout, load_model, save_model


class Parts(nn.Module):
    """A frozen layer, a trained one, a mask, a table of positions, a running mean, and a counter."""

    def __init__(self):
        super().__init__()
        self.frozen, self.trained = nn.Linear(4, 4), nn.Linear(4, 2)
        self.frozen.requires_grad_(False)
        self.register_buffer("mask", torch.full((4, 4), -math.inf).triu(1))
        self.register_buffer("lowest", torch.full((4, 4), torch.finfo(torch.float32).min).triu(1))
        self.register_buffer("positions", torch.arange(4.0).expand(3, 4))
        self.register_buffer("center", torch.zeros(4))
        self.register_buffer("seen", torch.tensor(0))

    def forward(self, inputs):
        if self.training:
            self.center = 0.9 * self.center + 0.1 * inputs.mean(0)
            self.seen += len(inputs)
        attention = (torch.eye(4) + self.mask + self.lowest).softmax(1)
        return self.trained(self.frozen(inputs - self.center + self.positions[0]) @ attention)


class Mixed(Task):
    module = Parts

    def model(self):
        return self.module()

    def data(self, settings):
        return DATA


def examples(n):
    inputs = torch.randn(n, 4, generator=torch.Generator().manual_seed(n))
    return Examples(inputs, (inputs[:, 0] > 0).long())


DATA = Data(examples(40), examples(20))


def trainer(task):
    return Trainer(task, DATA, local_steps=3, batch_size=8, clip_norm=0.0, seed=0)


@pytest.fixture
def held():
    """Return a task whose constants are bound, and the model that has them."""
    task = Mixed()
    model = make_model(task)
    store_constants(task, model, {*constant_buffers(task, DATA), *huge_buffers(model)})
    return task, model


def test_a_trial_shows_which_buffers_are_constant():
    task = Mixed()
    model = make_model(task)
    assert float_buffers(model) == ["lowest", "positions", "center"]  # nothing can average an infinite mask
    assert constant_buffers(task, DATA) == ["lowest", "positions"]
    assert huge_buffers(model) == ["lowest"]


def test_only_what_training_changes_is_in_the_vector(held):
    task, _ = held
    assert layout(make_model(task)).names == ("center", "trained.weight", "trained.bias")


def test_everything_else_stays_bit_for_bit(held, tmp_path):
    task, first = held
    one = trainer(task)
    vector = one.start()
    for number in range(3):
        vector = one.train(vector + np.float32(1e-3), number).vector
    for name in ("frozen.weight", "frozen.bias", "mask", "lowest", "positions"):
        assert torch.equal(one.model.state_dict()[name], first.state_dict()[name]), name
    assert int(one.model.seen) == 3 * 3 * 8
    save_model(tmp_path / "m.safetensors", one.model, {})
    whole = Parts()
    load_model(tmp_path / "m.safetensors", whole)
    assert all(torch.equal(tensor, one.model.state_dict()[name]) for name, tensor in whole.state_dict().items())


def test_models_of_a_task_share_its_constants(held):
    """Frozen parameters may be random, and take most of the memory."""
    task, first = held
    one, other = make_model(task), make_model(task)
    assert one.frozen.weight.data_ptr() == other.frozen.weight.data_ptr() == first.frozen.weight.data_ptr()
    assert one.trained.weight.data_ptr() != other.trained.weight.data_ptr()


def test_a_restart_brings_back_what_is_in_no_vector(held):
    task, _ = held
    one = trainer(task)
    vector = one.train(one.start(), 0).vector
    other = trainer(task)
    assert other.restore(one.state()) == []
    np.testing.assert_array_equal(other.train(vector, 1).vector, one.train(vector, 1).vector)
    assert int(other.model.seen) == int(one.model.seen) == 48


class Observing(Parts):
    """Keeps the smallest input, which begins at infinity, as quantization does."""

    def __init__(self):
        super().__init__()
        self.register_buffer("smallest", torch.tensor(math.inf))

    def forward(self, inputs):
        self.smallest = torch.minimum(self.smallest, inputs.min())
        return super().forward(inputs)


def test_a_buffer_that_begins_at_infinity_stays_with_the_peer_and_survives():
    task = Mixed()
    task.module = Observing
    one = trainer(task)
    assert "smallest" not in layout(one.model).names
    one.train(one.start(), 0)
    other = trainer(task)
    other.restore(one.state())
    assert float(other.model.smallest) == float(one.model.smallest) < 0


class Following(Parts):
    """Changes a frozen layer without a gradient."""

    def forward(self, inputs):
        if self.training:
            self.frozen.weight.data.lerp_(torch.eye(4), 0.1)
        return super().forward(inputs)


def test_a_frozen_parameter_that_changes_ends_the_round():
    task = Mixed()
    task.module = Following
    store_constants(task, make_model(task), ())
    one = trainer(task)
    with pytest.raises(RoundFailed, match=r"round 1: training changes frozen.weight, which stays .* make it a buffer"):
        one.train(one.start(), 0)


def test_without_constants_everything_is_in_the_vector():
    """As in older charters, whose members send it."""
    assert {"frozen.weight", "positions", "lowest"} <= set(layout(make_model(Mixed())).names)


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.out = nn.Embedding(5, 3), nn.Linear(3, 5, bias=False)
        self.out.weight = self.embed.weight


def test_an_exported_model_has_tied_weights_under_each_name(tmp_path):
    model, other = Tied(), Tied()
    save_model(tmp_path / "once.safetensors", model, {})
    save_model(tmp_path / "each.safetensors", model, {}, every_name=True)
    assert list(load_file(tmp_path / "once.safetensors")) == ["embed.weight"]
    other.load_state_dict(load_file(tmp_path / "each.safetensors"))
    assert torch.equal(other.out.weight, model.embed.weight)
    for file in ("once", "each"):
        again = Tied()
        load_model(tmp_path / f"{file}.safetensors", again)
        np.testing.assert_array_equal(flatten(again), flatten(model))


class Half(Mixed):
    """A linear model in 16 bits, with steps far below their resolution."""

    def model(self):
        return nn.Linear(4, 2).to(torch.bfloat16)

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=1e-9)


def test_half_precision_does_not_round_averages_away():
    """Members' models differ in their last bits, so averages lie between the values that 16 bits have."""
    inputs = DATA.train.inputs.to(torch.bfloat16)
    data = Data(Examples(inputs, DATA.train.targets), Examples(inputs, DATA.train.targets))
    one = Trainer(Half(), data, local_steps=1, batch_size=40, clip_norm=0.0, seed=0)
    average = initial(Half(), 0) + np.float32(1e-4)
    np.testing.assert_array_equal(one.train(average, 0).vector, average)
