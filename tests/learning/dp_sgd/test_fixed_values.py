"""Noise leaves alone the values that torch never trains, or the layer is refused."""

import os

import pytest
import torch
from torch import nn
from torch.ao.pruning import FakeSparsity
from torch.nn.utils import prune
from torch.nn.utils.parametrizations import orthogonal, weight_norm
from torch.nn.utils.parametrize import register_parametrization
from torch.utils.data import TensorDataset

from p2pfl import join
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import Budget
from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.fixed_values import fixed_buffers
from p2pfl.learning.dp_sgd.private_layers import verify_layers, verify_layers_for_sums
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.script_module import Tensors
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.federation import task_faults
from p2pfl.script.links import terms
from tests.node.jobs.peers import found
from tests.script.stand_in import StandIn

NUMBERS = torch.randn(8, 6, generator=torch.Generator().manual_seed(0))
TOKENS = torch.arange(24).reshape(8, 3) % 6
NOISE_IN_SUMS = {"training": {"rounds": 2, "clip_norm": 1.0}, "privacy": {"noise": 20.0, "epsilon": 1.0}}
PADDED_TASK = """
import torch, p2pfl

class Padded(p2pfl.Task):
    def model(self):
        return torch.nn.Sequential(torch.nn.EmbeddingBag(4, 2, padding_idx=0))

    def data(self, settings):
        examples = p2pfl.Examples(torch.ones(8, 2).long(), torch.arange(8) % 2)
        return p2pfl.Data(examples, examples)
"""


def pruned(layer):
    return prune.random_unstructured(layer, "weight", 0.5)


def sparse(layer):
    return register_parametrization(layer, "weight", FakeSparsity(torch.rand_like(layer.weight) < 0.5))


def tied():
    table, head = nn.Embedding(6, 4, padding_idx=0), nn.Linear(4, 6)
    head.weight = table.weight
    return nn.Sequential(table, head)


def loss(outputs, _):
    return (outputs.flatten(1) * torch.arange(1, outputs[0].numel() + 1)).sin().mean()


@pytest.mark.parametrize(
    ("make", "inputs"),
    [
        pytest.param(lambda: orthogonal(nn.Linear(6, 3)), NUMBERS, id="wide"),
        pytest.param(lambda: orthogonal(nn.Linear(6, 9), use_trivialization=False), NUMBERS, id="tall"),
        pytest.param(lambda: orthogonal(nn.Linear(6, 6), orthogonal_map="householder"), NUMBERS, id="square"),
        pytest.param(lambda: orthogonal(nn.Linear(6, 6), orthogonal_map="cayley"), NUMBERS, id="cayley"),
        pytest.param(lambda: pruned(nn.Linear(6, 3)), NUMBERS, id="pruned"),
        pytest.param(lambda: sparse(nn.Linear(6, 3)), NUMBERS, id="sparsified"),
        pytest.param(lambda: nn.Embedding(6, 4, padding_idx=-1), TOKENS, id="embedding"),
        pytest.param(lambda: nn.EmbeddingBag(6, 4, padding_idx=2), TOKENS, id="bag"),
        pytest.param(lambda: pruned(nn.Embedding(6, 4, padding_idx=1)), TOKENS, id="pruned embedding"),
        pytest.param(tied, TOKENS, id="tied head"),
    ],
)
def test_noise_lands_exactly_where_a_plain_gradient_does(make, inputs):
    torch.manual_seed(0)
    model = make()
    plain = torch.autograd.grad(loss(model(inputs), None), list(model.parameters()))
    noise = ExampleNoise(ExampleTerms(noise=4.0, clip=1.0, epsilon=3.0, rate=1.0), suite("aes"), os.urandom, 8)
    dataset_gradients(model, TensorDataset(inputs, inputs), loss, noise=noise, batch_size=8).step()
    for parameter, gradient in zip(model.parameters(), plain, strict=True):
        assert torch.equal(parameter.grad == 0, gradient == 0)


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: weight_norm(nn.Embedding(6, 4, padding_idx=0)), "padding row of its computed weight"),
        (lambda: orthogonal(register_parametrization(nn.Linear(6, 3), "weight", nn.Identity())), "follows another"),
    ],
)
def test_fixed_values_behind_another_parametrization_are_refused(make, reason):
    model = nn.ModuleDict({"odd": make()})
    with pytest.raises(InvalidConfig, match=f"cannot train odd.*{reason}"):
        verify_layers(model, "the model")
    verify_layers(model.requires_grad_(False), "the model")


@pytest.mark.parametrize("make", [lambda: orthogonal(nn.Linear(6, 3)), lambda: nn.EmbeddingBag(6, 4, padding_idx=0)])
def test_noise_in_sums_refuses_a_layer_that_it_would_break(make):
    model = nn.ModuleDict({"odd": make()})
    with pytest.raises(InvalidConfig, match=r"privacy\.noise cannot train odd"):
        verify_layers_for_sums(model, "the model")
    verify_layers_for_sums(model.requires_grad_(False), "the model")


def test_noise_in_sums_takes_layers_that_it_cannot_break():
    layers = tied(), pruned(nn.Linear(6, 3)), orthogonal(nn.Linear(6, 3), orthogonal_map="cayley")
    verify_layers_for_sums(nn.ModuleList(layers), "the model")


def test_a_task_with_a_padding_row_is_refused_under_noise_in_sums(tmp_path):
    (tmp_path / "padded.py").write_text(PADDED_TASK)
    path = found(tmp_path, 3, "padded.py:Padded", NOISE_IN_SUMS)[0].charter_path
    (fault,) = task_faults(path, load_charter(path))
    assert "privacy.noise cannot train 0: noise would move its padding row" in fault


def test_a_script_with_a_padding_row_is_refused_under_noise_in_sums(monkeypatch):
    model = nn.Embedding(6, 4, padding_idx=0)
    with StandIn(model, 1).as_peer(), monkeypatch.context() as patch:
        charter = terms.parse_charter("1", "")
        charter.budget = Budget(20.0, 1.0, 1e-5, 24)
        patch.setattr("p2pfl.script.links.terms.parse_charter", lambda *_: charter)
        with pytest.raises(InvalidConfig, match="cannot train Embedding"):
            join("bank", model)


def test_noise_in_sums_spares_masks_and_bases_although_no_data_shows_that_they_are_constant(tmp_path):
    layers = "prune.identity(nn.Linear(2, 2), 'weight'), nn.utils.parametrizations.orthogonal(nn.Linear(2, 2))"
    task = PADDED_TASK.replace("torch.nn.EmbeddingBag(4, 2, padding_idx=0)", layers)
    (tmp_path / "padded.py").write_text(f"from torch import nn; from torch.nn.utils import prune{task}")
    path = found(tmp_path, 3, "padded.py:Padded", NOISE_IN_SUMS)[0].charter_path
    assert load_charter(path).model.constant == ("0.weight_mask", "1.parametrizations.weight.0.base")


def test_a_scripts_tensors_have_no_layers_to_look_at():
    model = Tensors()
    model._buffers["norm.running_mean"] = torch.zeros(2)
    assert fixed_buffers(model) == set()
