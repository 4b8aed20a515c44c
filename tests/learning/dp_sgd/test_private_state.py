"""Under DP-SGD, no state of a model or a loss passes from one row to another, wherever it is kept."""

import itertools
import os
import sys
from collections import deque
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.testing._internal.two_tensor import TwoTensor
from torch.utils.data import TensorDataset

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd import example_gradients, reachable_state
from p2pfl.learning.dp_sgd.autograd_check import NotIsolated
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.loading import task_files
from p2pfl.learning.task import Data, Examples, Task
from p2pfl.learning.trainers.trainer import Trainer

X = torch.randn(6, 4, generator=torch.Generator().manual_seed(0))
Y = torch.tensor([[9999.0], [1], [0], [1], [0], [1]])
NOISE = ExampleNoise(ExampleTerms(noise=0.01, clip=1.0, epsilon=3.0, rate=1.0), suite("aes"), os.urandom, 6)
LEVEL = 10.0


@pytest.fixture
def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1))


@pytest.fixture(params=[1, 2], ids=["alone", "vmap"])
def width(request, monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: request.param)


def engine(model, loss=mse_loss, **more):
    return dataset_gradients(model, TensorDataset(X, Y), loss, noise=NOISE, batch_size=6, **more)


def assert_rows_are_independent(private):
    private.clipped._draw_places = lambda indices, width: [index % width for index in indices]
    others, outlier, whole = (private.clipped.sum(torch.arange(*ends)) for ends in ((1, 6), (1,), (6,)))
    assert others.any()
    assert np.array_equal(whole, others + outlier)


def divided_by(running_sum):
    def loss(outputs, targets):
        error = mse_loss(outputs, targets)
        return error / running_sum(error.detach())

    return loss


def add_to(owner, error):
    owner.level += error
    return owner.level + 0


def add_at(container, error):
    container[0] = container[0] + error.item()
    return float(container[0])


class Buffered(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("level", torch.tensor(10.0))

    forward = add_to


class Meter:
    level = 10.0
    __call__ = add = add_to

    @classmethod
    def add_for_all(cls, error):
        return add_to(cls, error)

    def add_by_name(self, error):
        name = f"level_{error.ndim}"
        setattr(self, name, getattr(self, name, 10) + error)
        return getattr(self, name)


@dataclass(slots=True)
class Slotted:
    level: float = 10.0


def in_closure():
    level = 10.0

    @torch.no_grad()
    def add(error):
        nonlocal level
        level += error
        return level

    return add


def in_global(error):
    global LEVEL  # noqa: PLW0603
    LEVEL += error
    return LEVEL


def in_named_global(error):
    globals()["LEVEL"] += error
    return globals()["LEVEL"]


def appended(history, error):
    history.append(error)
    return 10 + sum(history)


def assigned(level, error):
    level.data = level + error
    return level + 0


PLACES = {
    "buffer": Buffered,
    "attribute": Meter,
    "bound method": lambda: Meter().add,
    "class": lambda: Meter.add_for_all,
    "computed name": lambda: Meter().add_by_name,
    "slot": lambda: partial(add_to, Slotted()),
    "namespace": lambda: partial(add_to, SimpleNamespace(level=10.0)),
    "closure": in_closure,
    "global": lambda: in_global,
    "globals()": lambda: in_named_global,
    "default": lambda: lambda error, levels=([10.0],): add_at(levels[0], error),
    "dict": lambda: partial(add_at, {0: 10.0}),
    "list": lambda: partial(appended, []),
    "deque": lambda: partial(appended, deque(maxlen=9)),
    "array": lambda: partial(add_at, np.full(1, 10.0)),
    "large tensor": lambda: partial(add_at, torch.full([70_000], 10.0)),
    "large tensor of numpy": lambda: partial(add_at, torch.from_numpy(np.full(70_000, 10.0))),
    "data": lambda: partial(assigned, torch.tensor(10.0)),
}


@pytest.mark.parametrize("make", PLACES.values(), ids=PLACES)
def test_a_loss_with_state_is_refused_and_would_be_isolated_anyway(model, make, width):
    with pytest.raises(NotIsolated, match=r"keeps state between calls, in (?!a package)"):
        engine(model, divided_by(make())).verify()
    assert_rows_are_independent(engine(model, divided_by(make()), is_verified=True))


@pytest.mark.parametrize("copying", [("cpu",), ()], ids=["copied on write", "watched"])
def test_the_tensors_inside_a_wrapper_are_put_back(model, copying, monkeypatch):
    monkeypatch.setattr(reachable_state, "_COPY_ON_WRITE", copying)
    model.wrapper = TwoTensor(torch.zeros(70_000), torch.zeros(70_000))
    with reachable_state.ReachableState(model, None).protected():
        model.wrapper.add_(1)
        model.wrapper.unsqueeze_(0)
        model.wrapper.a = model.wrapper.a + 1
    assert not model.wrapper.a.any()
    assert model.wrapper.shape == (70_000,)


def test_a_tensor_with_inner_tensors_and_values_of_its_own_is_put_back(model):
    class Scaled(torch.Tensor):
        scale = torch.ones(1)

        def __tensor_flatten__(self):
            return ["scale"], None

    model.scaled = torch.zeros(3).as_subclass(Scaled)
    with reachable_state.ReachableState(model, None).protected():
        model.scaled.add_(1)
    assert not model.scaled.any()


def test_a_write_inside_a_higher_order_operator_is_undone(model, monkeypatch):
    monkeypatch.setattr(reachable_state, "_COPY_ON_WRITE", ())
    model.level = torch.zeros(70_000)
    state = reachable_state.ReachableState(model, None)
    with state.protected(), torch.no_grad():
        torch.ops.higher_order.cond(torch.tensor(True), model.level.add_, torch.clone, (torch.ones(1),))
    assert not model.level.any()
    assert state.changed == {"model.level"}


def test_a_large_array_cannot_be_written(model):
    levels = np.full(70_000, 10.0)
    private = engine(model, divided_by(lambda error: add_at(levels, error) if error > 1e6 else levels[0]))
    assert_rows_are_independent(private)
    assert "read-only" in private.take_note()
    assert levels.flags.writeable


def test_state_out_of_reach_is_refused(model):
    calls = itertools.count(1)
    with pytest.raises(NotIsolated, match="keeps state"):
        engine(model, divided_by(lambda _: next(calls))).verify()


def hidden_maximum():
    """Return a function with state that is out of reach, and that only an outlier moves."""
    meter = cache(lambda: [1000.0])

    def maximum(value):
        meter()[0] = max(meter()[0], value.item())
        return meter()[0]

    return maximum


@pytest.mark.parametrize("place", ["loss", "gradient", "model", "model that rejects synthetic rows"])
def test_no_step_is_released_once_a_row_has_moved_hidden_state(model, place):
    maximum = hidden_maximum()

    def loss(outputs, targets):
        error = mse_loss(outputs, targets)
        scaled = error / maximum(error)
        return {"gradient": scaled - scaled.detach(), "model": error}.get(place, scaled)

    def reject(_, inputs):
        assert inputs[0].min() < 0

    if place == "model":
        model.register_forward_hook(lambda _, __, outputs: outputs + maximum(torch.zeros(())))
    elif "rejects" in place:
        model.register_forward_pre_hook(reject)
    private = engine(model, loss, is_verified=True)
    for _ in range(2):
        with pytest.raises(NotIsolated, match="nothing is released"):
            private.step()
    assert model[1].weight.grad is None


@pytest.mark.parametrize("label", [0, 7])
def test_hidden_state_of_any_class_is_found(label):
    maxima = cache(lambda: [10.0] * 8)

    def loss(outputs, targets):
        own = int(targets)
        maxima()[own] = max(maxima()[own], outputs.abs().max().item())
        return nn.functional.cross_entropy(outputs, targets) / maxima()[own]

    rows = TensorDataset(X * Y, torch.full((6,), label))
    with pytest.raises(NotIsolated, match="nothing is released"):
        dataset_gradients(nn.Linear(4, 8), rows, loss, noise=NOISE, batch_size=6).step()


def test_hidden_state_with_a_short_warm_up_is_refused_before_the_job(model):
    calls = itertools.count()
    with pytest.raises(NotIsolated, match="keeps state"):
        engine(model, divided_by(lambda _: max(20, next(calls)))).verify()


def test_a_loss_may_draw_secret_numbers_and_be_changed_between_steps(model):
    settings = {"scale": 1}
    private = engine(model, divided_by(lambda _: settings["scale"] + torch.rand(()) + np.random.rand()))
    private.step()
    settings["scale"] = 300
    assert len({private.clipped.sum(torch.tensor([1])).numpy().tobytes() for _ in range(3)}) > 1


@pytest.mark.parametrize("has_cudnn", [False, True])
def test_a_recurrent_layer_on_cuda_gets_one_note(monkeypatch, has_cudnn):
    monkeypatch.setattr(torch.backends.cudnn, "is_acceptable", lambda _: has_cudnn)
    private = engine(nn.GRU(4, 1), lambda outputs, targets: mse_loss(outputs[0], targets))
    assert ["GRU copies its weights" in private.take_note() for _ in range(2)] == [has_cudnn, False]


def test_a_log_is_undone_with_a_note_and_a_cache_of_the_model_without(model):
    history = []
    model.register_forward_pre_hook(lambda layer, _: setattr(layer, "cache", torch.ones(1)))
    private = engine(model, divided_by(lambda error: history.append(error) or 1))
    private.step()
    assert private.clipped.undone == ["history"]
    assert "changes history" in private.take_note()
    assert not history


@pytest.mark.parametrize("layer", [0, 1], ids=["frozen", "trained"])
@pytest.mark.parametrize("way", ["copied on write", "copied", "watched"])
def test_a_write_through_data_that_only_an_outlier_causes_reaches_no_other_row(model, layer, way, monkeypatch):
    def loss(outputs, targets):
        if targets > 100:
            model[layer].weight.data.add_(5)
        return mse_loss(outputs, targets)

    monkeypatch.setattr(reachable_state, "_MAX_COPIED", 100 if way == "copied" else 0)
    monkeypatch.setattr(reachable_state, "_COPY_ON_WRITE", () if way == "watched" else ("cpu",))
    before = model[layer].weight.clone()
    assert_rows_are_independent(engine(model, loss))
    assert torch.equal(model[layer].weight, before)


def test_a_gradient_hook_is_refused_only_if_it_changes_the_gradient(model):
    model[1].bias.register_hook(lambda _: None)
    engine(model).verify()
    model[1].weight.register_hook(lambda gradient: gradient * torch.tensor([1, 0, 1, 1]))
    with pytest.raises(NotIsolated, match=r"another gradient of 1\.weight"):
        engine(model).verify()


@pytest.mark.parametrize("factor", [0, 1])
def test_a_stored_view_of_a_parameter_is_refused_even_while_it_has_no_gradient(model, factor):
    model.tied = model[1].weight.t()
    model.register_forward_hook(lambda layer, inputs, outputs: outputs + factor * inputs[0] @ layer.tied)
    with pytest.raises(NotIsolated, match=r"another gradient of 1\.weight"):
        engine(model).verify()


class Scaled(Task):
    """Its loss remembers errors above a threshold."""

    def __init__(self, threshold):
        self.threshold = threshold
        self.level = 10.0
        self.rows = X

    def model(self):
        return nn.Linear(4, 1)

    def data(self, settings):
        return Data(Examples(self.rows, Y), Examples(self.rows, Y))

    def loss(self, outputs, targets):
        error = mse_loss(outputs, targets)
        if error > self.threshold:
            self.level += error.item()
        return error / self.level


def trainer(task):
    return Trainer(task, task.data(None), example_noise=NOISE, local_steps=1, batch_size=6, clip_norm=0.0, seed=0)


def test_a_task_whose_loss_has_state_is_refused_before_a_round():
    with pytest.raises(NotIsolated, match=r"in loss\.level"):
        trainer(Scaled(0))


def test_neither_steps_nor_evaluations_leave_an_outlier_in_a_task():
    module = task_files.new_module(Path(__file__), Path(__file__).read_bytes())  # as a peer loads a task
    task_files.execute(module)
    task = module.Scaled(1e6)
    one = trainer(task)
    assert one.evaluate(one.start())["loss"] > 0
    assert "changes loss.level" in one.train(one.start(), 0).note
    assert task.level == 10


def test_the_data_of_a_task_is_not_copied():
    assert not reachable_state.ReachableState(nn.Identity(), Scaled(0).loss)._tensors


def test_an_attribute_does_not_lead_to_global_data_of_the_same_name():
    assert not reachable_state.ReachableState(nn.Identity(), lambda outputs, targets: outputs.X - targets["Y"])._tensors


def test_a_module_that_the_loss_imports_itself_is_isolated(model, monkeypatch):
    def largest(error):
        import own_levels

        own_levels.level = max(own_levels.level, error.item())
        return own_levels.level

    monkeypatch.setitem(sys.modules, "own_levels", module := ModuleType("own_levels"))
    module.level = 1e4  # No synthetic row moves it.
    assert_rows_are_independent(engine(model, divided_by(largest)))
    assert module.level == 1e4


def test_a_layer_may_be_used_twice_under_a_decorator_of_autocast():
    torch.manual_seed(0)
    shared = nn.Linear(4, 4)
    model = nn.Sequential(shared, shared, nn.Linear(4, 1))
    model.forward = torch.autocast("cpu")(model.forward)
    assert_rows_are_independent(engine(model, lambda outputs, targets: mse_loss(outputs.float(), targets)))


def test_a_batch_norm_without_parameters_is_not_taken_for_frozen_after_a_validation():
    with pytest.raises(InvalidConfig, match="of a batch; replace it"):
        engine(nn.Sequential(nn.BatchNorm1d(4, affine=False), nn.Linear(4, 1)).eval())
