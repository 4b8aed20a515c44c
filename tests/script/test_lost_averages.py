"""A script is told if its model does not change, or jumps back after an average. Warnings are errors in tests."""

import copy

import pytest
import torch
import torch._dynamo  # The first optimizer would load it, for two seconds.
from torch import nn

import p2pfl
from p2pfl.script.sharing.returned import Returned
from p2pfl.script.stops import ScriptStopped
from tests.script.stand_in import StandIn

INPUTS = torch.linspace(-1, 1, 64).reshape(16, 4).cos()


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))


def backward(model):
    model.zero_grad()
    (model(INPUTS.to(model[0].weight.dtype)) - 1).square().mean().backward()


def step(parameters):
    for parameter in parameters:
        parameter.data -= 0.02 * parameter.grad


def halved(name, trained):
    """The average with a member whose weights are 0."""
    return trained / 2 if trained.is_floating_point() else trained


def rounds_of(model, train, keep=(), rounds=3, average=halved):
    with StandIn(network(), rounds, average).as_peer(), p2pfl.join("bank", model, keep=keep) as federation:
        for _ in federation:
            train()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
@pytest.mark.allow("model-unchanged")
def test_a_trainer_that_trains_a_copy_is_reported_once(dtype):
    model = network().to(dtype)

    def train():
        backward(own := copy.deepcopy(model))
        torch.optim.SGD(own.parameters(), 0.02).step()
        model(INPUTS.to(dtype))  # changes the running means

    with pytest.warns(UserWarning, match="has not changed in round 1.*work on a copy") as caught:
        rounds_of(model, train)
    assert [each.filename for each in caught] == [__file__]


def test_a_later_round_without_an_optimizer_step_is_not_blamed_on_a_copy():
    model = network()
    is_due = iter((True, False, False))

    def train():
        backward(model)
        if next(is_due):
            step(model.parameters())

    with pytest.warns(UserWarning, match="has not changed in round 2, although it did before.*accumulates"):
        rounds_of(model, train)


def test_one_changed_value_is_a_change():
    model = nn.Embedding(2000, 2)
    with StandIn(model, 2).as_peer() as peer, p2pfl.join("bank", model) as federation:
        for _ in federation:
            model.weight.data[1999, 1] += 1
    assert len(peer.answers) == 2


def train_through_copy(model, master, optimizer, steps):
    for _ in range(steps):
        backward(model)
        for each, own in zip(master, model.parameters(), strict=True):
            each.grad = own.grad.float()
        optimizer.step()
        for each, own in zip(master, model.parameters(), strict=True):
            own.data.copy_(each)


@pytest.mark.parametrize(
    ("is_kept", "steps", "dtype", "cause"),
    [
        (True, 1, torch.float32, "an optimizer in keep has its own copy"),
        (True, 1, torch.bfloat16, "an optimizer in keep has its own copy"),
        (False, 2, torch.float32, "does an optimizer or a checkpoint have a copy"),
    ],
)
@pytest.mark.allow("trains-alone")
def test_an_optimizer_with_its_own_copy_is_reported(is_kept, steps, dtype, cause):
    model = network().to(dtype)
    master = [nn.Parameter(each.detach().to(torch.float32, copy=True)) for each in model.parameters()]
    optimizer = torch.optim.SGD(master, lr=0.02)
    with pytest.warns(UserWarning, match=f"in round 2 the model jumped back.*{cause}") as caught:
        rounds_of(model, lambda: train_through_copy(model, master, optimizer, steps), [optimizer] if is_kept else [])
    assert [each.filename for each in caught] == [__file__]


def test_a_copy_that_gets_each_average_is_right():
    model = network()
    master = [nn.Parameter(each.detach().clone()) for each in model.parameters()]
    optimizer = torch.optim.SGD(master, lr=0.02)

    def train():
        for each, own in zip(master, model.parameters(), strict=True):
            each.data.copy_(own)
        train_through_copy(model, master, optimizer, 2)

    rounds_of(model, train, [optimizer])
    assert torch.equal(model[0].weight, master[0] / 2)


def test_a_script_that_loads_its_own_checkpoint_is_reported():
    model = network()
    saved = copy.deepcopy(model.state_dict())

    def train():
        model.load_state_dict(saved)
        backward(model)
        step(model.parameters())
        saved.update(copy.deepcopy(model.state_dict()))

    with pytest.raises(ScriptStopped, match="in round 2 the model jumped back"):
        rounds_of(model, train)


@pytest.mark.parametrize("steps", [1, 5])
def test_honest_training_that_returns_to_the_same_weights_in_each_round_is_no_jump(steps):
    model = network()
    start = copy.deepcopy(model.state_dict())

    def train():
        for _ in range(steps):
            backward(model)
            step(model.parameters())

    rounds_of(model, train, average=lambda name, _: start[name])  # The others pull just as far the other way.
    assert not any(parameter._post_accumulate_grad_hooks for parameter in model.parameters())


@pytest.mark.parametrize(("in_script", "in_charter"), [("_module", ""), ("", "model"), ("a.b", "net")])
def test_a_wrapper_that_adds_a_prefix_does_not_matter(in_script, in_charter):
    def wrapped(model, prefix):
        for part in reversed(prefix.split(".") if prefix else []):
            model = nn.ModuleDict({part: model})
        return model

    model, start = network(), network()
    start[2].bias.data.fill_(7)
    with (
        StandIn(wrapped(start, in_charter), 1).as_peer() as peer,
        p2pfl.join("bank", wrapped(model, in_script)) as federation,
    ):
        for _ in federation:
            model[2].bias.data += 1
    assert peer.tensors[f"{in_charter}.2.bias".lstrip(".")].tolist() == [8, 8]


def test_a_metric_may_be_a_list_of_one_number():
    assert Returned({"loss": [0.5]}, ranks=None).local == {"loss": 0.5}
