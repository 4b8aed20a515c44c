"""A site whose inputs are brighter than those of the others, and a stand-in for its peer that keeps its statistics."""

import copy
from pathlib import Path

import torch
from torch import nn

from p2pfl.script.links.peer_link import PeerLink
from tests.script.stand_in import ResumableStandIn

BATCHES = 5 + 3 * torch.randn(3, 8, 2, 6, generator=torch.Generator().manual_seed(0))


class KeepingStandIn(ResumableStandIn):
    """Averages each statistic with that of a site whose inputs have the mean 0 and the variance 1."""

    store_statistics = PeerLink.store_statistics
    own_statistics = PeerLink.own_statistics
    uses_own_statistics = PeerLink.uses_own_statistics
    _statistics_files = PeerLink._statistics_files
    _statistics = None

    def __init__(self, model, rounds, folder=".", **options):
        super().__init__(model, rounds, averaged, **options)
        self._run = Path(folder).absolute()
        self.constants = []  # An EMA is frozen, but averaged.


def averaged(name, trained):
    return (trained + name.endswith("_var")) / 2 if "running" in name else trained


def network(norm=None):
    """Its first layer sees the inputs themselves, so that layer's own statistics do not depend on the training."""
    torch.manual_seed(0)
    return nn.Sequential(copy.deepcopy(norm) or nn.BatchNorm1d(2), nn.Conv1d(2, 3, 1), nn.BatchNorm1d(3))


def train(model):
    for batch in BATCHES:
        model.zero_grad()
        (model(batch) - batch[:, :1]).square().mean().backward()
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.sub_(0.01 * parameter.grad)


def statistics_of(layer):
    return torch.stack([layer.running_mean, layer.running_var])


def alone(norm, rounds):
    """Return the statistics that a first layer has after so many rounds without any average."""
    layer = network(norm)[0]
    for batch in [*BATCHES] * rounds:
        layer(batch)
    return statistics_of(layer)
