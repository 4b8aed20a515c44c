"""A loss inside the model keeps its site's buffers, and the peer never sees them."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.script import frameworks
from p2pfl.script.links.local_link import LocalLink
from tests.script.small_loop import INPUTS, needs_torchscript, own_folder, peer_of  # noqa: F401
from tests.script.stand_in import Crash

OF_PROPOSER, OWN = [1.0, 0.0], [0.5, 2.0]


class FocalLoss(nn.Module):
    def __init__(self, weight):
        super().__init__()
        self.register_buffer("weight", weight)


class NetworkWithLoss(nn.Linear):
    def __init__(self, kind, weight):
        super().__init__(3, 2)
        self.criterion = kind(torch.tensor(weight))
        self.register_buffer("scale", torch.tensor(weight))


def run(model, in_round=lambda: None):
    with p2pfl.join("bank", model) as federation:
        for _ in federation:
            with torch.no_grad():
                model.bias += model(INPUTS).mean()
            in_round()


@pytest.mark.parametrize("is_constant", [False, True])
@pytest.mark.parametrize("kind", [nn.CrossEntropyLoss, FocalLoss])
def test_they_are_neither_loaded_nor_sent(kind, is_constant):
    peer = peer_of(2, NetworkWithLoss(kind, OF_PROPOSER))
    peer.constants = ["criterion.weight"] if is_constant else []
    with peer.as_peer():
        run(model := NetworkWithLoss(kind, OWN))
    assert model.criterion.weight.tolist() == OWN
    assert model.scale.tolist() == [3, 2]  # The stand-in adds 1 in each round.
    sent = peer.answers[0]["tensors"].get("criterion.weight")
    assert sent is None if is_constant else sent.tolist() == OF_PROPOSER


def test_a_baseline_trains_with_its_own(monkeypatch):
    p2pfl.save_model(of_proposer := NetworkWithLoss(FocalLoss, OF_PROPOSER), "initial.safetensors")
    model = NetworkWithLoss(FocalLoss, OWN)
    with peer_of(2, of_proposer).as_peer() as peer, monkeypatch.context() as patch:
        link = LocalLink(replace(peer.terms(), initial="initial.safetensors"), rounds=2)
        link.keep_own(frameworks.weights_of(model, []))
        patch.setattr(frameworks, "open_link", lambda *_: nullcontext(link))
        run(model)
    assert model.criterion.weight.tolist() == OWN
    assert not torch.equal(model.bias, of_proposer.bias)


@pytest.mark.parametrize(("added", "expected"), [(1, [3.5, 5.0]), (0, [7.0, 7.0])], ids=["counted", "corrected"])
def test_a_restart_restores_them_only_if_training_changes_them(added, expected):
    first, second = NetworkWithLoss(FocalLoss, OWN), NetworkWithLoss(FocalLoss, [7.0, 7.0])
    with peer_of(3, first, crash_before=2).as_peer():
        with pytest.raises(Crash):
            run(first, lambda: first.criterion.weight.add_(added))
        run(second, lambda: second.criterion.weight.add_(added))
    assert second.criterion.weight.tolist() == expected


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@needs_torchscript
def test_a_model_of_torchscript_is_trained_and_keeps_them_too():
    def scripted(weight):
        model = nn.Linear(3, 2)
        model.criterion = nn.CrossEntropyLoss(torch.tensor(weight))
        return torch.jit.script(model)

    with peer_of(2, scripted(OF_PROPOSER)).as_peer() as peer:
        run(model := scripted(OWN))
    assert torch.equal(model.bias, peer.tensors["bias"])
    assert model.criterion.weight.tolist() == OWN
