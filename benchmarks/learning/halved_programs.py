"""Six small programs whose updates look like real ones, averaged in one process by the encoding of sums in 16 bits.

Masks cancel, so they are left out. `tuning` and `lora` download all-MiniLM-L6-v2, and need the extra `transformers`.
"""

import copy
import math
import re
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn

from p2pfl.core.machine import Vector
from p2pfl.crypto.masking.half_words import HalfWords, Ranges
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.round.chunks import digest
from p2pfl.learning.constants import float_buffers
from p2pfl.learning.trainers.sum_encoding import large_matrices, positions_of
from p2pfl.learning.vector import assign, flatten, layout

MEMBERS = 4
STEPS = 5
CLIP = 64.0
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"


@dataclass(frozen=True)
class Program:
    """`trained` has all that is averaged, `data` each member's inputs and labels, and `rate` takes the progress."""

    trained: nn.Module
    forward: Callable[[Tensor], Tensor]
    data: list[tuple[Tensor, Tensor]]
    optimizer: Callable[[Any], torch.optim.Optimizer]
    batch: int = 32
    rate: Callable[[float], float] = lambda _: 1.0
    has_ema: bool = False


def _skewed(inputs: Tensor, labels: Tensor) -> list[tuple[Tensor, Tensor]]:
    draw = np.random.default_rng(1)
    data = []
    for _ in range(MEMBERS):
        chance = draw.dirichlet([0.5] * (int(labels.max()) + 1))[labels.numpy()] + 1e-6
        rows = draw.choice(len(labels), len(labels) // MEMBERS, p=chance / chance.sum())
        data.append((inputs[rows], labels[rows]))
    return data


def _cnn() -> Program:
    """Batch norm and SGD with momentum, from scratch."""
    images, labels = load_digits(return_X_y=True)
    model = nn.Sequential()
    for before, width, stride in ((1, 16, 1), (16, 32, 2), (32, 64, 2), (64, 128, 2)):
        model.extend([nn.Conv2d(before, width, 3, stride, 1, bias=False), nn.BatchNorm2d(width), nn.ReLU()])
    model.extend([nn.Flatten(), nn.Linear(128, 10)])
    data = _skewed(torch.tensor(images / 16).float().view(-1, 1, 8, 8), torch.tensor(labels))
    return Program(model, model, data, partial(torch.optim.SGD, lr=0.02, momentum=0.9, weight_decay=5e-4))


def _schedule(progress: float) -> float:
    """Return the factor of a warm-up from 0, a drop to a tenth, and a cosine to 0."""
    if progress < 0.5:
        return min(1.0, progress / 0.2)
    return 0.1 * (1 + math.cos(math.pi * max(0, progress - 0.6) / 0.4)) / 2


def _sparse() -> Program:
    """Bags of words. Most words are rare, and each member also has words of its own."""
    draw = np.random.default_rng(1)
    meaning = draw.normal(size=(6000, 4))
    data = []
    for member in range(MEMBERS):
        common = np.minimum(draw.zipf(1.2, (2000, 6)), 10**6) % 4000
        words = np.hstack([common, 4000 + 128 * member + draw.integers(0, 32, (2000, 4))])
        data.append((torch.tensor(words), torch.tensor(meaning[words].sum(1).argmax(1))))
    bags = nn.EmbeddingBag(6000, 16, mode="sum")
    nn.init.normal_(bags.weight, std=0.05)
    model = nn.Sequential(bags, nn.Linear(16, 4))
    return Program(model, model, data, partial(torch.optim.SGD, lr=1.0))


def _tuning(*, has_adapters: bool) -> Program:
    """AdamW on a pretrained encoder's first layers, which tell the package that a docstring is from."""
    from transformers import AutoModel, AutoTokenizer  # noqa: PLC0415 - only two programs need it

    vocabulary = AutoTokenizer.from_pretrained(ENCODER).get_vocab()
    rows = []
    for label, package in enumerate(("asyncio", "email", "logging", "unittest")):
        paths = sorted(Path(sysconfig.get_path("stdlib"), package).glob("*.py"))
        text = " ".join(re.findall(r'"""(.+?)"""', "".join(path.read_text("utf-8") for path in paths), re.DOTALL))
        tokens = [vocabulary[word] for word in re.findall("[a-z]+", text.lower()) if word in vocabulary]
        rows += [[label, *tokens[at : at + 12]] for at in range(0, len(tokens) - 11, 12)][:400]
    table = torch.tensor(rows)
    used, inputs = torch.unique(table[:, 1:], return_inverse=True)
    encoder = AutoModel.from_pretrained(ENCODER, add_pooling_layer=False)
    encoder.encoder.layer = encoder.encoder.layer[: 2 if has_adapters else 1]
    encoder.set_input_embeddings(nn.Embedding(len(used), 384, _weight=encoder.get_input_embeddings().weight.data[used]))
    encoder.requires_grad_(not has_adapters)
    head = nn.Linear(384, 4)
    trained = [encoder]
    if has_adapters:
        trained = [_adapter_of(each) for name, each in encoder.named_modules() if name.endswith(("query", "value"))]
    return Program(
        nn.ModuleList([*trained, head]),
        lambda tokens: head(encoder(tokens).last_hidden_state.mean(1)),
        _skewed(inputs, table[:, 0]),
        partial(torch.optim.AdamW, lr=3e-4 if has_adapters else 2e-5, fused=True),
        batch=8,
    )


def _adapter_of(frozen: nn.Module) -> nn.Module:
    up = nn.Linear(16, 384, bias=False)
    nn.init.zeros_(up.weight)
    adapter = nn.Sequential(nn.Linear(384, 16, bias=False), up)
    frozen.register_forward_hook(lambda _, inputs, output: output + 2 * adapter(inputs[0]))
    return adapter


PROGRAMS: dict[str, Callable[[], Program]] = {
    "cnn": _cnn,
    "schedule": lambda: replace(_cnn(), rate=_schedule),
    "ema": lambda: replace(_cnn(), has_ema=True),
    "sparse": _sparse,
    "tuning": partial(_tuning, has_adapters=False),
    "lora": partial(_tuning, has_adapters=True),
}


def _average(halves: HalfWords, models: list[Vector], base: Vector, ranges: Ranges) -> Vector:
    members = len(models)
    words = [halves.encode(model, base, ranges, WEIGHT_ONE, members, seed=digest(model)) for model in models]
    total = np.sum(words, 0, np.int32)
    out = np.empty_like(base)
    weight = members * WEIGHT_ONE
    halves.decode_into(out, total, 0, base, ranges, members=members, contributors=members, total_weight=weight)
    return out


def rare_rows_arriving(rounds: int, members: int = 8, words: int = 8000) -> float:
    """Return the share of their change that the rarer half of an embedding's rows get, in the worst halved round."""
    torch.manual_seed(0)
    zipf = 1 / torch.arange(1.0, words + 1)
    model = nn.Sequential(nn.Embedding(words, 16), nn.Linear(16, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    base = flatten(model)
    rare = positions_of(model, {"0.weight"})[16 * words // 2 :]
    halves = HalfWords(len(base), large_matrices(model, lambda positions: positions), CLIP)
    ranges = Ranges(WEIGHT_ONE, ())
    shares = []
    for round in range(rounds):
        models = []
        for _ in range(members):
            assign(model, base)
            for batch in torch.multinomial(zipf, STEPS * 4096, replacement=True).chunk(STEPS):
                optimizer.zero_grad()
                torch.autograd.backward(nn.functional.cross_entropy(model(batch), batch % 10))
                optimizer.step()
            models.append(flatten(model))
        is_halved = round > 0 and all(halves.suits(each, base, ranges, WEIGHT_ONE, members) for each in models)
        average = _average(halves if is_halved else replace(halves, matrices=()), models, base, ranges)
        if is_halved:
            exact = (np.mean(models, 0, np.float64) - base)[rare]
            shares.append(float(exact @ (average - base)[rare] / (exact @ exact)))
        ranges = halves.ranges_after(average, base, members * WEIGHT_ONE, members)
        base = average
    print(f"rare rows: {len(shares)} of {rounds} rounds have 16 bits", flush=True)
    return min(shares, default=0.0)


def measure(name: str, rounds: int) -> tuple[float, float]:
    """Return a round's median error over the mean change, and the models that a member sends in a mean round.

    The error is that of the parameters; with an EMA, of that alone, because its changes are the smallest.
    """
    torch.manual_seed(0)
    program = PROGRAMS[name]()
    trained = program.trained
    averaged = nn.ModuleList([trained, copy.deepcopy(trained)] if program.has_ema else [trained])
    of_last = {each for each in layout(averaged).names if each.startswith(f"{len(averaged) - 1}.")}
    judged = positions_of(averaged, of_last - set(float_buffers(averaged)))
    base = flatten(averaged)
    halves = HalfWords(len(base), large_matrices(averaged, lambda positions: positions), CLIP)
    ranges = Ranges(WEIGHT_ONE, ())
    optimizers = [program.optimizer(trained.parameters()) for _ in range(MEMBERS)]
    errors, words = [], []
    for round in range(rounds):
        models = []
        for optimizer, (inputs, labels) in zip(optimizers, program.data, strict=True):
            assign(averaged, base)
            for step in range(round * STEPS, (round + 1) * STEPS):
                optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * program.rate(step / (rounds * STEPS))
                batch = torch.randint(len(labels), (program.batch,))
                optimizer.zero_grad()
                torch.autograd.backward(nn.functional.cross_entropy(program.forward(inputs[batch]), labels[batch]))
                optimizer.step()
                if program.has_ema:
                    ema = flatten(averaged[1])
                    assign(averaged[1], ema + np.float32(0.001) * (flatten(trained) - ema))
            models.append(flatten(averaged))
        is_halved = round > 0 and all(halves.suits(model, base, ranges, WEIGHT_ONE, MEMBERS) for model in models)
        encoding = halves if is_halved else replace(halves, matrices=())
        average = _average(encoding, models, base, ranges)
        mean = np.mean(models, 0, np.float64)
        errors.append(np.linalg.norm((average - mean)[judged]) / np.linalg.norm((mean - base)[judged]))
        words.append(encoding.words)
        ranges = halves.ranges_after(average, base, MEMBERS * WEIGHT_ONE, MEMBERS)
        base = average
    return float(np.median(errors)), float(np.mean(words)) / len(base) * (2 - 1 / MEMBERS)
