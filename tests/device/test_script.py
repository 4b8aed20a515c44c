"""A script's loop ends on a second device as it does on the CPU. Warnings are errors."""

import copy
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
import torch
import torchmetrics
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import p2pfl
from p2pfl.learning.tensors.raw_tensor import RawTensor
from tests.script.pooling_peer import Pooling, evaluated
from tests.script.small_loop import INPUTS, network, own_folder, peer_of  # noqa: F401
from tests.script.stand_in import Crash, StandIn

pytestmark = pytest.mark.long

CPU = torch.device("cpu")
START = nn.Sequential(network(), nn.Tanh(), nn.BatchNorm1d(2))
MOMENTS = {"moment_names": ["0.weight"], "moments": RawTensor.of(np.float32([1.2, 0.5, 1, 0.6, 1.1])), "members": 3}


class Lookahead(torch.optim.SGD):
    """Holds slow weights, on the parameters' device or on `place`."""

    def __init__(self, parameters, place=None):
        super().__init__(parameters)
        self.place = place

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            slow = self.state[weight].setdefault("slow", weight.to(self.place, copy=True))
            weight.copy_(slow.lerp_((weight - 0.01 * weight.grad).to(slow), 0.5))


def new_model(device):
    with CPU:
        return copy.deepcopy(START).to(device)


def train(model, optimizer, inputs=INPUTS):
    inputs = inputs.to(model[0].weight)
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :2].square()).square().mean().backward()
    optimizer.step()


def verify_like_cpu(script, device, names=START, of_train=()):
    """Compare a run that restarts on the device with an unbroken one on the CPU."""
    expected, peer = (StandIn(names, 5, lambda _, own: (0.9 * own).to(own), crash) for crash in (None, 3))
    expected.of_train = peer.of_train = dict(of_train)
    with CPU, expected.as_peer(local_steps=4):
        script(CPU)
    with peer.as_peer(local_steps=4):
        with pytest.raises(Crash):
            script(device)
        state = script(device)
    assert {each.device.type for each in state.values()} == {device.type}
    with CPU:
        torch.testing.assert_close(state, expected.tensors, check_device=False, rtol=1e-3, atol=1e-4)


OPTIMIZERS = {
    "momentum": partial(torch.optim.SGD, lr=0.01, momentum=0.9),
    "shared moments": partial(torch.optim.AdamW, lr=0.01),
    "held weights": Lookahead,
    "held weights on the CPU": partial(Lookahead, place=CPU),
}


@pytest.mark.parametrize("make", OPTIMIZERS.values(), ids=OPTIMIZERS)
def test_optimizers_go_on_after_a_restart(device, make):
    def script(device):
        model = new_model(device)
        optimizer = make(model.parameters())
        loader = [INPUTS, -INPUTS, 2 * INPUTS]
        kept = {"seen": torch.zeros(2, device=device)}
        with p2pfl.join("bank", model, keep=[optimizer, kept]) as federation:
            for _ in federation:
                for inputs in federation.batches(loader):
                    train(model, optimizer, inputs)
                if federation.step():
                    kept["seen"] += torch.ones(2, device=device)
                    torch.save(model.state_dict(), "model.pt")
        assert kept["seen"].tolist() == [5, 5]
        return model.state_dict()

    verify_like_cpu(script, device, of_train=MOMENTS)


@pytest.mark.parametrize("is_module", [True, False], ids=["module", "dict"])
def test_an_ema_is_averaged(device, is_module):
    def average_of(model):
        if is_module:
            return AveragedModel(model, model[0].weight.device, multi_avg_fn=get_ema_multi_avg_fn(0.5))
        return {name: each.detach().clone() for name, each in model[0].named_parameters()}

    def whole(model, ema):
        return nn.ModuleDict({"model": model, "ema": ema if is_module else nn.ParameterDict(ema)})

    def script(device):
        model = new_model(device)
        ema = average_of(model)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with p2pfl.join("bank", {"model": model, "ema": ema}) as federation:
            for _ in federation:
                train(model, optimizer)
                if is_module:
                    ema.update_parameters(model)
                else:
                    ema.update({name: (ema[name] + each) / 2 for name, each in average_of(model).items()})
        return whole(model, ema).state_dict()

    verify_like_cpu(script, device, whole(START, average_of(START)))


def test_an_ema_that_stays_local_is_warned_of(device):
    model = new_model(device)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    ema = {name: each.detach().clone() for name, each in model.named_parameters()}

    def script():
        for _ in p2pfl.join("bank", model, keep=[ema]):
            train(model, optimizer)
            for name, each in model.named_parameters():
                ema[name].lerp_(each.detach(), 0.5)

    with peer_of(3, START).as_peer(), pytest.warns(p2pfl.ScriptWarning, match="stays local"):
        script()


def test_after_a_restart_the_device_keeps_its_shuffle_and_repeats_no_noise(device):
    class Shuffled:
        def __iter__(self):
            return iter(torch.randperm(8, device=device).tolist())

    def script():
        torch.manual_seed(0)
        model, loader = new_model(device), Shuffled()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with suppress(Crash), p2pfl.join("bank", model) as federation:
            for _ in federation:
                for row in federation.batches(loader):
                    rows.append(row)
                    noise.append(float(torch.rand((), device=device)))
                    train(model, optimizer)

    rows, noise = [], []
    with peer_of(4, START, crash_before=3).as_peer(local_steps=4):
        script()
        script()
    assert sorted(rows[8:]) == list(range(8))
    assert len(set(noise)) == 16


METRICS = {
    "accuracy": partial(torchmetrics.Accuracy, "multiclass", num_classes=3, average="macro"),
    "auc": partial(torchmetrics.AUROC, "multiclass", num_classes=3, thresholds=2049),
    "precision": partial(torchmetrics.AveragePrecision, "multiclass", num_classes=3, thresholds=2049),
    "kappa": partial(torchmetrics.CohenKappa, "multiclass", num_classes=3, weights="linear"),
}
SCORES = torch.randn(90, 3, generator=torch.Generator().manual_seed(0)).softmax(1)
LABELS = torch.arange(90) % 3


@pytest.mark.parametrize("make", METRICS.values(), ids=METRICS)
def test_shared_metrics_are_those_of_all_rows_beside_a_member_on_the_cpu(device, make):
    def evaluate(device, rows):
        metric, scores = make().to(device), SCORES[rows].to(device)
        metric.update(scores, LABELS[rows].to(device))
        return {"metric": metric, "loss": scores[:, 0].mean(), "examples": torch.tensor(len(scores), device=device)}

    with CPU:
        whole = evaluate(CPU, slice(None))
        expected = {"metric": float(whole["metric"].compute()), "loss": float(whole["loss"])}
        other, _ = evaluated(START, evaluate(CPU, slice(30)))
    own, metrics = evaluated(new_model(device), evaluate(device, slice(30, None)), [other.values])
    assert own.shared == other.shared
    assert {name: metrics[name] for name in expected} == pytest.approx(expected, abs=1e-4)


def test_a_secure_sum_takes_tensors_of_the_device(device):
    with Pooling(START).as_peer():
        total = p2pfl.secure_sum({"count": 4, "sum": INPUTS.to(device).sum(0)}, folder="bank")
    assert (total["sum"] / total["count"]).tolist() == pytest.approx(INPUTS.mean(0).tolist())
