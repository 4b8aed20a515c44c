"""A script tells its peer which parameters are not to be extrapolated."""

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

import p2pfl
from p2pfl.script.model.modules import Modules
from tests.script.stand_in import StandIn


@pytest.mark.parametrize("is_kept", [True, False])
def test_an_ema_is_named_although_it_requires_gradients(is_kept):
    model = torch.nn.Linear(3, 2)
    parts = {"model": model, "ema": AveragedModel(model)}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with StandIn(Modules(parts), 2).as_peer(algorithm="spectral") as peer:
        for _ in p2pfl.join("peer", model=parts, keep=[optimizer] if is_kept else []):
            optimizer.zero_grad()
            model(torch.ones(3)).sum().backward()
            optimizer.step()
            parts["ema"].update_parameters(model)
    assert [sorted(answer["untrained"]) for answer in peer.answers] == [["ema.module.bias", "ema.module.weight"]] * 2


def test_an_ema_that_forgets_its_average_is_not_taken_for_training_alone(recwarn):
    torch.manual_seed(0)
    parts = {"model": torch.nn.Linear(1, 1), "ema": torch.nn.Linear(10, 10, bias=False)}
    optimizer = torch.optim.SGD(parts["model"].parameters(), 1e-3)
    stand_in = StandIn(Modules(parts), 6, lambda name, trained: trained / 4 if "ema" in name else trained)
    with stand_in.as_peer(algorithm="spectral"):
        for round in p2pfl.join("peer", model=parts, keep=[optimizer]):
            optimizer.zero_grad()
            parts["model"](torch.ones(1)).backward()
            optimizer.step()
            parts["ema"].weight.data.fill_(round + 1)
    assert not recwarn.list
