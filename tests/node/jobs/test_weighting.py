"""Equal weights and `weighted` give the model of a plain FedAvg loop, under secure aggregation."""

import copy
import runpy
from unittest import mock

import pytest
import torch

from p2pfl.core.terms import AveragingTerms
from p2pfl.learning.vector import assign, load_model
from p2pfl.node.charter.weighting import weight_warnings, weighting_terms
from p2pfl.node.jobs.training.script import link as script_link
from p2pfl.node.jobs.training.script.messages import Hello, packed
from tests.node.jobs.peers import Peers, found

ROUNDS = 3
TASK = """
import torch
from torch import nn
from p2pfl import LoopTask

def epoch(model, size):
    random = torch.Generator().manual_seed(size)
    inputs = torch.randn(size, 4, generator=random) + torch.randn(4, generator=random)
    targets = inputs @ torch.randn(4, 1, generator=random)
    for batch in torch.arange(size).chunk(2):
        model.train().zero_grad()
        nn.functional.mse_loss(model(inputs[batch]), targets[batch]).backward()
        for parameter in model.parameters():
            parameter.data -= 0.02 * parameter.grad

class Loop(LoopTask):
    def model(self):
        return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 1))

    def data(self, settings):
        self.size = settings["size"]
        return self.size

    def train(self, model, round):
        epoch(model, self.size)

    def evaluate(self, model):
        return {}
"""


def floats(model):
    return [tensor for tensor in model.state_dict().values() if tensor.is_floating_point()]


def flat(model):
    return torch.cat([tensor.flatten() for tensor in floats(model)])


def fedavg(start, epoch, sizes, weights):
    average = copy.deepcopy(start)
    for _ in range(ROUNDS):
        models = [copy.deepcopy(average) for _ in sizes]
        for model, size in zip(models, sizes, strict=True):
            epoch(model, size)
        for mean, *tensors in zip(floats(average), *map(floats, models), strict=True):
            mean.copy_(sum(weight * each for weight, each in zip(weights, tensors, strict=True)) / sum(weights))
    return flat(average)


@pytest.mark.parametrize(
    ("sizes", "most", "tolerance"),
    [
        ([2400, 1000, 400, 40], 0, 1e-4),
        ([2400, 1000, 400, 40], 2400, 1e-4),
        ([2400, 1000, 400, 40], 24_000, 1e-3),
        ([2400, 20, 22, 24], 2400, 1e-4),
        ([20_000, 8, 10, 12], 20_000, 1e-2),  # The small ones count as 20.
    ],
)
def test_members_end_with_the_model_of_a_plain_loop(tmp_path, sizes, most, tolerance):
    (tmp_path / "own.py").write_text(TASK)
    terms = {"training": {"rounds": ROUNDS}, "averaging": weighting_terms(most)}
    peers = Peers(found(tmp_path, 4, "own.py:Loop", terms, data=[{"size": size} for size in sizes])).finish()
    own = runpy.run_path(str(tmp_path / "own.py"))
    start = own["Loop"]().model()
    load_model(tmp_path / peers.charter.model.file, start)
    equal, weighted = (fedavg(start, own["epoch"], sizes, weights) for weights in ([1] * 4, sizes))
    expected = weighted if most else equal
    way = expected.dist(flat(start))
    assert equal.dist(weighted) > 0.1 * way
    for place, peer in enumerate(peers.prepared):
        assign(peer.trainer.model, peers.model(place))
        assert flat(peer.trainer.model).dist(expected) < tolerance * way


def test_a_script_without_a_usable_count_is_refused_and_the_peer_waits_for_the_next(tmp_path, monkeypatch):
    channels = [mock.Mock() for _ in range(3)]
    for channel, examples in zip(channels, (None, 101, 100), strict=True):
        channel.receive.return_value = packed(Hello(examples, False, {}))
    monkeypatch.setattr(script_link, "listen", mock.MagicMock())
    monkeypatch.setattr(script_link, "Channel", mock.Mock(side_effect=channels))
    link = script_link.ScriptLink(tmp_path, AveragingTerms(**weighting_terms(100)))
    assert link.hello.examples == 100
    assert "examples=len(dataset)" in channels[0].send.call_args.args[0]["refusal"]
    assert "has 101 training examples" in channels[1].send.call_args.args[0]["refusal"]


def test_only_a_weight_out_of_proportion_is_warned_of():
    averaging = AveragingTerms(**weighting_terms(50_000))
    assert [len(weight_warnings(averaging, count)) for count in (49, 50, 50_000, 50_001)] == [1, 0, 0, 1]
    assert not weight_warnings(AveragingTerms(weights="samples", samples_max=50_000), 10)
