"""A script's DP-SGD beside that of Opacus: the time of a step, and accuracy. A part of `private_step.py`.

A step draws a Poisson batch from the dataset, clips, adds noise and runs the optimizer. Opacus has its defaults: hooks,
and noise from torch's generator. Both train copies of one model, in one thread and in turn.
"""

import copy
import os
import statistics
import time
import warnings
from collections.abc import Callable
from functools import partial
from itertools import chain, cycle, islice, pairwise, repeat, starmap
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from learning.table_training import at_most
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, TensorDataset, default_collate

from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.noisy_sum import DEVIATION
from p2pfl.learning.dp_sgd.steps import ExampleNoise

MAX_MEAN_RATIO, MAX_RATIO, MAX_GAP = 1.0, 2.5, 0.01
TERMS = ExampleTerms(noise=4.29, clip=1.0, epsilon=3.0, rate=0.25)
STEPS, DELTA = 120, 1e-5
"""What `TERMS` pay for, beside the noisy count."""
SEEDS = 5
SECONDS = 4.0
"""A case begins no further pair of steps after so much CPU time."""
LENGTHS = range(8, 65, 8)


class Script(NamedTuple):
    """A model and its rows, of which a step draws a quarter. Without a loss, the rows are dicts with labels.

    Only Opacus needs `collate`, and only p2pfl has `public_shapes`.
    """

    model: nn.Module
    dataset: Any
    loss: Any = cross_entropy
    collate: Callable[[list[Any]], Any] = default_collate
    public_shapes: bool = True


def images(side: int, count: int) -> TensorDataset:
    """Return random images of ten classes."""
    return TensorDataset(torch.rand(count, 1, side, side), torch.randint(10, (count,)))


def perceptron(side: int, hidden: int, count: int = 1024) -> Script:
    """Return a perceptron with one hidden layer."""
    layers = nn.Flatten(), nn.Linear(side * side, hidden), nn.ReLU(), nn.Linear(hidden, 10)
    return Script(nn.Sequential(*layers), images(side, count))


def cnn(side: int, channels: int, stride: int, count: int) -> Script:
    """Return two convolutions with group norm, and a linear layer."""
    first = nn.Conv2d(1, channels, 3, stride), nn.GroupNorm(4, channels), nn.ReLU()
    second = nn.Conv2d(channels, 2 * channels, 3, stride), nn.GroupNorm(4, 2 * channels), nn.ReLU()
    model = nn.Sequential(*first, *second, nn.Flatten())
    features = model(torch.zeros(1, 1, side, side)).numel()
    return Script(model.append(nn.Linear(features, 10)), images(side, count))


def lora(width: int, texts: int) -> Script:
    """Return adapters of rank 8 on two frozen layers of a DistilBERT, and texts that are padded to 64 tokens."""
    import peft  # noqa: PLC0415 - they take seconds to load
    import transformers  # noqa: PLC0415

    sizes = {"dim": width, "hidden_dim": 4 * width, "n_heads": width // 64, "n_layers": 2, "vocab_size": 1000}
    base = transformers.DistilBertForSequenceClassification(transformers.DistilBertConfig(**sizes))
    model = peft.get_peft_model(base, peft.LoraConfig(r=8, target_modules=["q_lin", "v_lin"]))
    masks = (torch.arange(64) < torch.randint(32, 65, (texts, 1))).long()
    rows = [{"input_ids": torch.randint(1000, (64,)), "attention_mask": mask, "labels": mask[48]} for mask in masks]
    return Script(model.train(), rows, None)


def unpadded_lora(*, public_shapes: bool) -> Script:
    """Return the narrow `lora`, and 1,024 texts of eight lengths. Opacus pads each batch to its longest text."""

    def padded(rows: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
        texts = {
            key: pad_sequence([row[key] for row in rows], batch_first=True) for key in ("input_ids", "attention_mask")
        }
        return texts | {"labels": torch.stack([row["labels"] for row in rows])}

    model, rows, *_ = lora(128, 1024)
    for row, length in zip(rows, cycle(LENGTHS)):
        row.update(input_ids=row["input_ids"][:length], attention_mask=torch.ones(length, dtype=torch.int64))
    return Script(model, rows, None, padded, public_shapes)


class Residual(nn.Module):
    """The block of ResNet-18, with group norm."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.main = nn.Sequential(normed(inputs, outputs, 3, stride), nn.ReLU(), normed(outputs, outputs, 3, 1))
        self.shortcut = nn.Identity() if stride == 1 else normed(inputs, outputs, 1, stride)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Add both paths."""
        return torch.relu(self.main(inputs) + self.shortcut(inputs))


def normed(inputs: int, outputs: int, kernel: int, stride: int) -> nn.Module:
    """Return a convolution with group norm."""
    return nn.Sequential(nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False), nn.GroupNorm(32, outputs))


def resnet() -> Script:
    """Return ResNet-18 with group norm, 11.2 million weights, and 256 images of 32 x 32 pixels."""
    stem = normed(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)
    blocks = starmap(Residual, pairwise([64, 64, 64, 128, 128, 256, 256, 512, 512]))
    model = nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10))
    return Script(model, TensorDataset(torch.rand(256, 3, 32, 32), torch.randint(10, (256,))))


def transformer() -> Script:
    """Return a BERT of four layers and 5.3 million weights, all trained, and 256 texts of 64 tokens."""
    import transformers  # noqa: PLC0415 - it takes seconds to load

    sizes = {"hidden_size": 256, "intermediate_size": 1024, "num_attention_heads": 4, "num_hidden_layers": 4}
    config = transformers.BertConfig(**sizes, vocab_size=8000, max_position_embeddings=64)
    # Opacus needs positions for each row.
    texts = torch.randint(8000, (256, 64))
    rows = [{"input_ids": text, "position_ids": torch.arange(64), "labels": text[0] % 2} for text in texts]
    return Script(transformers.BertForSequenceClassification(config).train(), rows, None)


SMALL = {
    "perceptron 784-128-10": partial(perceptron, 28, 128),
    "perceptron 64-32-10": partial(perceptron, 8, 32),
    "CNN, 8 x 8": partial(cnn, 8, 32, 1),
    "CNN, 28 x 28": partial(cnn, 28, 16, 2),
}
SCRIPTS: dict[str, Callable[[], Script]] = {
    "ResNet-18": resnet,
    "transformer": transformer,
    **{f"{name}, {rows} rows": partial(make, 4 * rows) for name, make in SMALL.items() for rows in (256, 1024)},
    **{f"LoRA 768, {rows} rows": partial(lora, 768, 4 * rows) for rows in (16, 256)},
    **{f"LoRA 128, {rows} rows": partial(lora, 128, 4 * rows) for rows in (16, 256, 1024)},
}
UNPADDED: dict[str, Callable[[], Script]] = {
    "eight lengths, public shapes": partial(unpadded_lora, public_shapes=True),
    "eight lengths, one at a time": partial(unpadded_lora, public_shapes=False),
}
"""These have no target, since Opacus computes other tensors."""


def ours(script: Script, learning_rate: float) -> tuple[nn.Module, Any, torch.optim.Optimizer]:
    """Return a copy of the model, its private gradients and its optimizer."""
    model, rows = copy.deepcopy(script.model), len(script.dataset)
    noise = ExampleNoise(TERMS, suite("aes", clock=time.perf_counter), os.urandom, count=rows)
    private = dataset_gradients(
        model, script.dataset, script.loss, noise=noise, batch_size=rows // 4, public_shapes=script.public_shapes
    )
    return model, private, torch.optim.SGD(private.parameters, lr=learning_rate)


def our_step(private: Any, optimizer: torch.optim.Optimizer) -> None:
    """Make a step, and end the benchmark if a row fails."""
    private.step()
    if private.clipped.fault:
        raise SystemExit(private.clipped.fault)
    optimizer.step()


def opacus(script: Script, learning_rate: float, noise: float = TERMS.noise) -> tuple[nn.Module, Any, DataLoader]:
    """Return a copy of the model, its optimizer and its loader, as Opacus makes them."""
    from opacus import PrivacyEngine  # noqa: PLC0415 - the other cases run without it

    warnings.filterwarnings("ignore", "Secure RNG|Full backward hook")
    model = copy.deepcopy(script.model)
    return PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD([each for each in model.parameters() if each.requires_grad], lr=learning_rate),
        data_loader=DataLoader(script.dataset, batch_size=len(script.dataset) // 4),
        noise_multiplier=noise,
        max_grad_norm=TERMS.clip,
    )


def opacus_step(script: Script, model: nn.Module, optimizer: torch.optim.Optimizer, batch: Any) -> None:
    """Make a step of Opacus."""
    optimizer.zero_grad()
    loss = script.loss(model(batch[0]), batch[1]) if script.loss else model(**batch).loss
    loss.backward()
    optimizer.step()


def our_training(script: Script) -> nn.Module:
    """Return a copy of the model after `STEPS` steps."""
    model, private, optimizer = ours(script, 1.0)
    for _ in range(STEPS):
        our_step(private, optimizer)
    return model


def opacus_training(script: Script, noise: float) -> nn.Module:
    """Return a copy of the model after `STEPS` steps of Opacus."""
    model, optimizer, loader = opacus(script, 1.0, noise)
    for batch in islice(chain.from_iterable(repeat(loader)), STEPS):
        opacus_step(script, model, optimizer, batch)
    return model


def seconds_of_steps(script: Script, repeats: int) -> tuple[float, float, int]:
    """Return the median CPU seconds of our step and of Opacus's, and how many of each were timed.

    Opacus gets the rows that our step has drawn, so that a single pair compares equal work.
    """
    _, private, our_optimizer = ours(script, 0.01)
    model, optimizer, _ = opacus(script, 0.01)

    def their_step(rows: torch.Tensor) -> None:
        opacus_step(script, model, optimizer, script.collate([script.dataset[row] for row in rows.tolist()]))

    # Both set themselves up on a few rows, which have all the lengths.
    private.clipped.sum(torch.arange(len(LENGTHS)))
    private.noise.gaussian(DEVIATION).take(1)
    their_step(torch.arange(2))
    pairs: list[tuple[float, float]] = []
    with patch.object(private.clipped, "sum", wraps=private.clipped.sum) as clipped_sum:
        while len(pairs) < repeats and sum(map(sum, pairs)) < SECONDS:
            began = time.process_time()
            our_step(private, our_optimizer)
            between = time.process_time()
            their_step(*clipped_sum.call_args.args)
            pairs.append((between - began, time.process_time() - between))
    of_ours, of_theirs = zip(*pairs, strict=True)
    return statistics.median(of_ours), statistics.median(of_theirs), len(pairs)


def accuracies() -> dict[str, list[float]]:
    """Return the test accuracies of a perceptron on the digits. Each side's own accountant gives its noise."""
    from opacus.accountants.utils import get_noise_multiplier  # noqa: PLC0415 - the other cases run without it

    noise = get_noise_multiplier(
        target_epsilon=TERMS.epsilon, target_delta=DELTA, sample_rate=TERMS.rate, steps=STEPS, accountant="prv"
    )
    print(f"noise for epsilon {TERMS.epsilon:g}: p2pfl {TERMS.noise:.2f}, Opacus {noise:.2f}")
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    pixels = pixels.float() / 16
    ways = {"p2pfl": our_training, "opacus": partial(opacus_training, noise=noise)}
    results: dict[str, list[float]] = {name: [] for name in ways}
    for seed in range(SEEDS):
        torch.manual_seed(seed)
        train, test = torch.randperm(len(labels)).split(1280)
        script = Script(perceptron(8, 32).model, TensorDataset(pixels[train], labels[train]))
        for name, training in ways.items():
            model = training(script)
            results[name].append(round(float((model.eval()(pixels[test]).argmax(1) == labels[test]).float().mean()), 4))
    return results


def compare(only: str, repeats: int) -> tuple[dict[str, Any], dict[str, Any]]:
    """Print a line for each case with this text in its name; return the figures and the targets."""
    figures: dict[str, Any] = {}
    targets = {}
    ratios = []
    for model, make in (SCRIPTS | UNPADDED).items():
        name = f"script: {model}"
        if only in name:
            torch.manual_seed(0)
            own, theirs, steps = seconds_of_steps(make(), repeats)
            times = f"Opacus {1e3 * theirs:7.1f} ms   p2pfl {1e3 * own:7.1f} ms"
            print(f"{name:42}{steps:3} steps   {times}   {own / theirs:5.2f} times", flush=True)
            figures[name] = {"opacus_seconds": theirs, "private_seconds": own, "steps": steps}
            if model in SCRIPTS:
                ratios.append(own / theirs)
                targets[name] = at_most(own / theirs, MAX_RATIO)
    if len(ratios) == len(SCRIPTS):
        name, mean = "script: geometric mean", statistics.geometric_mean(ratios)
        print(f"{name:42}{mean:.2f} times, without the texts of eight lengths")
        targets[name] = at_most(mean, MAX_MEAN_RATIO)
    name = "script: accuracy"
    if only in name:
        figures[name] = accuracies()
        own, theirs = map(statistics.fmean, figures[name].values())
        print(f"{name:42}Opacus {theirs:.3f}   p2pfl {own:.3f}")
        targets[f"{name} lost"] = at_most(theirs - own, MAX_GAP)
    return figures, targets
