"""DP-SGD on a second device: the CPU's gradients, isolated rows, and few waits and copies."""

import math
import os
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import batch_norm, cross_entropy
from torch.utils.data import Subset, TensorDataset

from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd import example_gradients
from p2pfl.learning.dp_sgd.batch_width import Load, batch_width
from p2pfl.learning.dp_sgd.clipped_sum import ClippedSum
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.factors import Factors
from p2pfl.learning.dp_sgd.isolated_model import IsolatedModel
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from tests.device import simulated
from tests.device.chosen import DEVICE, needs_cuda, with_float64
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
    return engine(Tagger()).clipped.sum(ALL).numpy() / CLIP_UNITS / 128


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
    assert whole.equal(others + outlier)
    assert model.base.weight.cpu().equal(Tagger().base.weight)


class Wide(nn.Sequential):
    """Has factors, a padding row, two outputs, and any number of tensors."""

    def __init__(self, layers=1):
        torch.manual_seed(0)
        hidden = (nn.Sequential(nn.Linear(32, 32), nn.LayerNorm(32), nn.Dropout(0.5)) for _ in range(layers))
        convolution = nn.Unflatten(1, (8, 2, 2)), nn.Conv2d(8, 32, 2), nn.Flatten()
        super().__init__(nn.Embedding(4000, 4, padding_idx=0), nn.Flatten(), *convolution, *hidden, nn.Linear(32, 2))


BINARY = list(zip(TOKENS, LABELS % 2, strict=True))
counts = pytest.mark.skipif(DEVICE.type != simulated.NAME, reason="only the simulated device counts")


@pytest.fixture(params=["float32", "float64"])
def precision(request):
    with with_float64() if request.param == "float64" else nullcontext():
        yield


def counted_step(private):
    private.step()
    counters = {name: simulated.counter(name) for name in ("waits", "fetched_bytes", "copied_bytes")}
    for each in counters.values():
        each.value = 0
    private.step()
    return {name: each.value for name, each in counters.items()}


@counts
@pytest.mark.usefixtures("precision")
@pytest.mark.parametrize("width", [1, 64])
def test_a_step_waits_a_few_times_and_fetches_little_whatever_the_rows_and_tensors(width, monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: width)
    small, large = (
        counted_step(engine(Wide(layers).to(DEVICE), BINARY[:rows], public_shapes=True))
        for layers, rows in ((1, 3), (6, 24))
    )
    assert small["waits"] == large["waits"] == 3
    assert large["fetched_bytes"] < 256


@counts
@pytest.mark.parametrize(("rows", "most_places"), [(256, 2.0), (1024, 1.5)])
@pytest.mark.parametrize("is_read_by_row", [False, True], ids=["tensors", "list"])
def test_one_call_holds_a_step_of_one_shape_and_few_of_its_places_are_empty(
    rows, most_places, is_read_by_row, monkeypatch
):
    dataset = TensorDataset(torch.randint(4000, (4 * rows, 8)), torch.randint(2, (4 * rows,)))
    noise = ExampleNoise(ExampleTerms(noise=4.29, clip=1.0, epsilon=3.0, rate=0.25), suite("aes"), os.urandom, 4 * rows)
    private = dataset_gradients(
        Wide().to(DEVICE), list(dataset) if is_read_by_row else dataset, cross_entropy, noise=noise, batch_size=1024
    )
    widths, add = [], ClippedSum.add
    monkeypatch.setattr(ClippedSum, "add", lambda *given: widths.append(len(given[2])) or add(*given))
    private.step()
    (width,) = widths
    assert rows < width <= most_places * rows


@counts
def test_rows_out_of_range_add_few_waits(monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: 256)
    rows = [(TOKENS[0] + 4000, 0), *BINARY[1:]]
    private = engine(Wide().to(DEVICE), [(tokens, int(label)) for tokens, label in rows], public_shapes=True)
    private.clipped._draw_places = lambda indices, _: indices
    assert counted_step(private)["waits"] <= 10
    assert "out of range" in private.take_note()


@counts
@pytest.mark.parametrize("public_shapes", [False, True])
def test_a_step_copies_no_frozen_tensor(public_shapes):
    model = Tagger().to(DEVICE)
    assert counted_step(engine(model, public_shapes=public_shapes))["copied_bytes"] < model.base.weight.nbytes


@counts
def test_a_batch_is_as_wide_as_what_it_holds_at_a_time_fits_into_the_memory(monkeypatch):
    class Long(nn.Linear):
        def forward(self, tokens):
            values = tokens.float().repeat(1, 2**15)  # 1 MiB
            for _ in range(20):
                values = values.sin()
            return super().forward(values[:, :4])

    def width(mebibytes):
        memory = SimpleNamespace(total_memory=mebibytes << 20)
        monkeypatch.setattr(torch.simulated, "get_device_properties", lambda _: memory, raising=False)
        model = Long(4, 4).to(DEVICE)
        blank = TOKENS[:1].to(DEVICE), LABELS[:1].to(DEVICE)
        return batch_width(IsolatedModel(model, list(model.parameters()), cross_entropy), blank, Load(128), DEVICE)

    assert (width(4), width(100), width(400)) == (1, 12, 49)


def test_a_device_has_factors_if_it_has_float64():
    def has_factors():
        model = Wide().to(DEVICE)
        isolated = IsolatedModel(model, list(model.parameters()), cross_entropy)
        gradients, _, _ = isolated.gradients((TOKENS[:2, None].to(DEVICE), (LABELS[:2, None] % 2).to(DEVICE)))
        return any(isinstance(each, Factors) for each in gradients)

    assert has_factors() == (DEVICE.type == "cuda")
    with with_float64():
        assert has_factors() == (DEVICE.type != "mps")


@pytest.fixture(params=["plain", "TF32", "autocast"])
def mode(request):
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("high" if request.param == "TF32" else "highest")
    with torch.autocast(DEVICE.type, torch.bfloat16, request.param == "autocast"):
        yield
    torch.set_float32_matmul_precision(before)


@pytest.mark.usefixtures("precision", "mode")
@pytest.mark.parametrize("width", [1, 8])
@pytest.mark.parametrize("kind", ["usual", "huge", "nan", "token", "label"])
def test_one_row_more_adds_exactly_its_own_clipped_gradient(kind, width, monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: width)
    tokens, labels, weights = TOKENS[:11].clone(), LABELS[:11] % 2, torch.ones(11)
    tokens[0] += 4000 * (kind == "token")
    labels[0] += 2 * (kind == "label")
    weights[0] = {"huge": 1e12, "nan": math.nan}.get(kind, 1)

    class Weighted(Wide):
        def forward(self, tokens, weight):
            return super().forward(tokens) * weight

    private = engine(Weighted().to(DEVICE).eval(), TensorDataset(tokens, weights, labels))
    private.clipped._draw_places = lambda indices, _: [index % width for index in indices]
    alone, others, whole = (private.clipped.sum(rows).cpu().numpy() for rows in (ALL[:1], ALL[1:11], ALL[:11]))
    assert others.any()
    assert np.linalg.norm(alone / CLIP_UNITS) <= 1
    assert kind == "huge" or alone.any() == (kind == "usual")
    assert np.array_equal(whole, others + alone)


@pytest.mark.usefixtures("mode")
@pytest.mark.parametrize("value", [1e12, math.nan])
def test_an_image_reaches_no_other_through_a_grouped_convolution(value, monkeypatch):
    """Under `vmap`, the rows are the groups of the convolution that gives the gradients of a weight."""
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: 8)
    images = torch.rand(8, 1, 16, 16)
    images[0] *= value
    layers = nn.Conv2d(1, 4, 3), nn.Conv2d(4, 16, 3), nn.Tanh(), nn.Conv2d(16, 4, 3), nn.AvgPool2d(10)
    private = engine(nn.Sequential(*layers, nn.Flatten()).to(DEVICE), TensorDataset(images, LABELS[:8]))
    private.clipped._draw_places = lambda indices, _: indices
    alone, others, whole = (private.clipped.sum(rows).cpu().numpy() for rows in (ALL[:1], ALL[1:8], ALL[:8]))
    assert others.any()
    # cuDNN may add in another order in each call, whatever the other rows are.
    assert np.linalg.norm((whole - others - alone) / CLIP_UNITS) < 1e-3


@pytest.mark.usefixtures("precision")
@pytest.mark.parametrize("size", [1, 257, 70_000])
@pytest.mark.parametrize("clip", [1e-9, 1.0, 1e9])
def test_no_rounding_takes_a_gradient_beyond_the_clip(size, clip):
    for value in (1.1, 1.3, 1.7, 1.9):
        total = ClippedSum([torch.zeros(size, device=DEVICE)], clip)
        total.add([torch.full((2, size), value * clip, device=DEVICE)], torch.zeros(2, device=DEVICE), [1])
        assert 0.999 < np.linalg.norm(total.total().cpu().numpy() / CLIP_UNITS) <= 1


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
