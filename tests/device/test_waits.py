"""A round waits for the device a few times, however many tensors the model has."""

import gc
from itertools import pairwise

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.learning.adam_moments import MIN_STEPS
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated, Hello
from tests.device import simulated
from tests.device.chosen import DEVICE
from tests.script.scanners import KeepingStandIn
from tests.script.small_loop import own_folder  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.skipif(DEVICE.type != simulated.NAME, reason="only that device counts")]

ROUNDS = 4
MOST_WAITS = 19


class WithOuterStep(KeepingStandIn):
    """Asks for an evaluation before each round, and sends a start after its average."""

    def exchange(self, answer, load):
        if isinstance(answer, Evaluated):
            load(self.train.tensors)
            return self.train
        if isinstance(answer, Hello):
            return super().exchange(answer, load)
        self.train = super().exchange(answer, lambda _: None)
        if self.train is None:
            return None
        self.train.has_start = True
        self.train.tensors = {name: raw for name, raw in self.train.tensors.items() if name not in self.constants}
        load(self.train.tensors)
        return Evaluate(self.train.tensors)

    def load_start(self, request, move):
        request.start = {name: raw_of(1.01 * self.tensors[name]) for name in self.of_train["moment_names"]}
        move(request.tensors, request.start)


def plain(layers):
    return nn.Sequential(*(nn.Linear(4, 4) for _ in range(layers)))


def half_frozen(layers):
    model = plain(layers)
    model[: layers // 2].requires_grad_(False)
    return model


def with_batch_norm(layers):
    return nn.Sequential(*(nn.BatchNorm1d(4) if at % 2 else nn.Linear(4, 4) for at in range(layers)))


def waits_in_a_round(model, make_optimizer, folder):
    """Return the most waits in one of the later rounds, with its steps. The script itself never waits."""
    gc.collect()  # The end check of an earlier test reads its model when that is freed.
    peer = WithOuterStep(model, ROUNDS, folder)
    peer.average = lambda _, own: (0.9 * own).to(own)
    peer.constants = [name for name, each in model.named_parameters() if not each.requires_grad]
    peer.share_moments(model)
    model.to(DEVICE)
    optimizer = make_optimizer([each for each in model.parameters() if each.requires_grad])
    inputs = torch.randn(8, 4).to(DEVICE)
    counts = []
    with peer.as_peer(), p2pfl.join(".", model, keep=[optimizer], evaluate=lambda _: {"loss": 1.0}) as federation:
        for _ in federation:
            counts.append(simulated.counter("waits").value)
            for _ in range(MIN_STEPS):  # So each round takes the average of the moments.
                optimizer.zero_grad()
                sum(layer(inputs).sin().mean() for layer in model if layer.weight.requires_grad).backward()
                optimizer.step()
            federation.step()
    return max(after - before for before, after in pairwise(counts[1:]))


@pytest.mark.parametrize(
    ("make_model", "make_optimizer", "of_model"),
    [
        (plain, lambda each: torch.optim.AdamW(each, fused=True), 0),
        (plain, torch.optim.SGD, 0),
        (half_frozen, torch.optim.AdamW, 0),
        (with_batch_norm, torch.optim.AdamW, 9),  # for the own statistics
    ],
    ids=["fused AdamW", "SGD", "frozen layers", "batch norm"],
)
def test_a_round_waits_a_few_times_whatever_the_number_of_tensors(
    tmp_path_factory, make_model, make_optimizer, of_model
):
    folders = tmp_path_factory.mktemp
    few, many = (waits_in_a_round(make_model(layers), make_optimizer, folders(str(layers))) for layers in (10, 74))
    assert few == many <= MOST_WAITS + of_model
