"""DP-SGD on a second device: the CPU's gradients, isolated rows, and few waits and copies."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import batch_norm, cross_entropy
from torch.utils.data import Subset, TensorDataset

from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from tests.device import simulated
from tests.device.chosen import DEVICE, needs_cuda
from tests.device.private import engine as any_engine

pytestmark = pytest.mark.long

TOKENS = torch.randint(4000, (128, 8), generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([3] + [0, 1] * 63 + [2])
ROWS = list(zip(TOKENS, LABELS, strict=True))
ALL = torch.arange(128)


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Embedding(4000, 64, device="cpu").requires_grad_(False)
        self.head = nn.Linear(64, 4, device="cpu")

    def forward(self, tokens):
        return self.head(self.base(tokens).mean(1))


def engine(model, dataset=ROWS, **more):
    return any_engine(model, dataset, **more)


@pytest.fixture(scope="module")
def on_cpu():
    return engine(Tagger()).clipped.sum(ALL) / CLIP_UNITS / 128


ARGUMENTS = {
    "rows": {},
    "public shapes": {"public_shapes": True},
    "persons": {"public_shapes": True, "persons": range(128)},
    "subset": {"dataset": Subset(TensorDataset(TOKENS, LABELS), range(128))},
    "data on the device": {"dataset": TensorDataset(TOKENS.to(DEVICE), LABELS.to(DEVICE))},
    "a token out of range": {"public_shapes": True, "dataset": [*ROWS, (TOKENS[0] + 4000, LABELS[0])]},
}


@pytest.mark.parametrize("name", ARGUMENTS)
def test_a_step_has_the_gradient_of_the_cpu(on_cpu, device, name):
    model = Tagger().to(device)
    private = engine(model, **ARGUMENTS[name])
    private.step()
    gradient = torch.cat([each.grad.flatten() for each in model.head.parameters()])
    assert gradient.device.type == device.type
    assert gradient.cpu().numpy() == pytest.approx(on_cpu, abs=6e-4)
    note = private.take_note()
    assert "out of range" in note if "range" in name else not note


@pytest.mark.parametrize("name", ["rows", "subset", "data on the device"])
def test_class_weights_are_warned_of(device, name):
    loss = nn.CrossEntropyLoss(torch.tensor([200.0, 1, 1, 1], device=device))
    assert "class weights" in engine(Tagger().to(device), loss=loss, **ARGUMENTS[name]).take_note()


WRITES = {
    "in place": lambda weight: weight.mul_(2),
    "view of data": lambda weight: weight.data[:, 1].add_(5),
    "out": lambda weight: torch.neg(weight, out=weight.detach()),
    "list": lambda weight: torch._foreach_mul_([weight.data], 2),
    "assignment": lambda weight: setattr(weight, "data", -weight),
    "statistics": lambda weight: batch_norm(weight[:9], weight[9], weight[10], training=True),
}


@pytest.mark.parametrize("is_backward", [False, True], ids=["forward", "backward"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_what_one_row_writes_into_a_frozen_tensor_reaches_no_other(write, is_backward):
    def change(_=None):
        write(model.base.weight)

    def loss(outputs, targets):
        if targets == 3 and is_backward:
            outputs.register_hook(change)
        elif targets == 3:
            change()
        return cross_entropy(outputs, targets)

    model = Tagger().to(DEVICE)
    private = engine(model, loss=loss)
    others, outlier, whole = (private.clipped.sum(rows) for rows in (ALL[1:5], ALL[:1], ALL[:5]))
    assert outlier.any()
    assert np.array_equal(whole, others + outlier)
    assert model.base.weight.cpu().equal(Tagger().base.weight)


@pytest.mark.skipif(DEVICE.type != simulated.NAME, reason="only the simulated device counts")
@pytest.mark.parametrize("public_shapes", [False, True])
def test_a_step_copies_no_frozen_tensor_and_with_public_shapes_seldom_waits(public_shapes):
    model = Tagger().to(DEVICE)
    private = engine(model, public_shapes=public_shapes)
    private.step()
    waits, copied = map(simulated.counter, ("waits", "copied_bytes"))
    waits.value = copied.value = 0
    private.step()
    assert copied.value < model.base.weight.nbytes
    assert (waits.value < 64) == public_shapes


@needs_cuda
def test_a_step_takes_no_memory_for_a_frozen_base():
    blocks = (nn.Sequential(nn.Linear(2048, 2048), nn.LayerNorm(2048)) for _ in range(16))
    base = nn.Sequential(*blocks).requires_grad_(False)
    model = nn.Sequential(nn.Linear(8, 2048), base, nn.Linear(2048, 4)).to(DEVICE, torch.bfloat16)
    private = engine(model, TensorDataset(TOKENS[:2].bfloat16(), LABELS[:2]), batch_size=2)
    private.step()
    held = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    private.step()
    assert torch.cuda.max_memory_allocated() - held < sum(each.nbytes for each in base.parameters()) / 4
    assert torch.cuda.memory_allocated() <= held
