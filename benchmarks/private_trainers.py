"""Measures DP-SGD in the trainers: a step of LoRA beside the `Trainer`'s plain one, and accuracy beside a loop.

    python benchmarks/private_trainers.py [--only TEXT] [--rounds 4]

Each program is one member of a job without others, in one thread. A time is the median processor time of a step, over
the rows that the step has. It needs transformers, peft and lightning.
"""

import argparse
import logging
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr, redirect_stdout
from functools import partial
from io import StringIO
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import lightning
import peft
import torch
import transformers
from harness.calibration import report
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.noise_terms import with_script_noise
from p2pfl.node.disk.charter_file import render_charter
from p2pfl.script import frameworks
from p2pfl.script.links.local_link import LocalLink
from p2pfl.script.links.terms import terms_of

MAX_RATIO, MAX_GAP = 3.0, 0.01
SEEDS = 5
LENGTHS = range(36, 65, 4)
RATE = 0.5
"""SGD's learning rate on the digits."""


@contextmanager
def job(model: nn.Module, **training: int) -> Iterator[Path]:
    """Yield a folder, and let scripts join a job with epsilon 3 that begins with this model."""
    with tempfile.TemporaryDirectory() as name, redirect_stdout(StringIO()), redirect_stderr(StringIO()):
        folder, start = Path(name), Path(name, "start.safetensors")
        p2pfl.save_model(model, start)
        charter = draft_charter(folder, "alone", "script", with_script_noise({"training": training}, 3), start=start)
        link = LocalLink(terms_of(render_charter(charter), folder / "charter.toml"), training["rounds"])
        with mock.patch.object(frameworks, "open_link", lambda *_: nullcontext(link)):
            yield folder


def arguments(folder: Path, **settings: Any) -> transformers.TrainingArguments:
    """Return those of a quiet trainer."""
    return transformers.TrainingArguments(str(folder), use_cpu=True, disable_tqdm=True, save_strategy="no", **settings)


class Clock(transformers.TrainerCallback):
    """Notes the processor time from the beginning of each step to its end."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        """Note the time."""
        self.times.append(time.process_time())

    on_step_end = on_step_begin

    def median(self) -> float:
        """Return the seconds of a step. The first one warms up."""
        return statistics.median([end - begin for begin, end in pairwise(self.times)][2::2])


def lora_seconds(width: int, rows: int, rounds: int) -> tuple[float, float]:
    """Return the seconds of a plain step and of a private one, with so many texts of eight lengths."""
    sizes = {"dim": width, "hidden_dim": 4 * width, "n_heads": width // 64, "n_layers": 2, "vocab_size": 1000}
    base = transformers.DistilBertForSequenceClassification(transformers.DistilBertConfig(**sizes))
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=8, target_modules=["q_lin", "v_lin"]))
    texts = [torch.randint(1, 1000, (LENGTHS[row % len(LENGTHS)],)) for row in range(8 * rows)]

    def padded(batch: list[Tensor]) -> dict[str, Tensor]:
        tokens = nn.utils.rnn.pad_sequence(batch, batch_first=True)
        return {"input_ids": tokens, "attention_mask": (tokens != 0).long(), "labels": tokens[:, 0] % 2}

    plain, private = Clock(), Clock()
    trainer = partial(transformers.Trainer, model, data_collator=padded, train_dataset=texts)
    # The noisy count would change the number of rows in a step.
    exact_count = mock.patch("p2pfl.learning.dp_sgd.steps.ExampleNoise.draw_count", lambda _, count: count)
    with job(model, rounds=rounds, local_steps=2, steps_max=2, batch_size=rows) as folder, exact_count:
        settings = arguments(folder, per_device_train_batch_size=rows, max_steps=2 * rounds)
        trainer(args=settings, callbacks=[plain]).train()
        trainer(args=settings, callbacks=[private, p2pfl.HuggingFaceCallback(folder)]).train()
    return plain.median(), private.median()


class Perceptron(lightning.LightningModule):
    """A model for all three ways of training."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        """Return the loss and the logits."""
        logits = self.layers(inputs)
        return {"loss": cross_entropy(logits, labels), "logits": logits}

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss."""
        return cross_entropy(self.layers(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return plain SGD."""
        return torch.optim.SGD(self.parameters(), RATE)


def in_loop(model: Perceptron, rows: TensorDataset, folder: Path) -> None:
    """Train with `federation.private`."""
    optimizer = model.configure_optimizers()
    with p2pfl.join(folder, model, keep=[optimizer]) as federation:
        private = federation.private([{"inputs": inputs, "labels": label} for inputs, label in iter(rows)])
        for _round in federation:
            for _ in private:
                optimizer.step()


def in_trainer(model: Perceptron, rows: TensorDataset, folder: Path) -> None:
    """Train with the `Trainer` of transformers."""
    settings = arguments(folder, optim="sgd", learning_rate=RATE, lr_scheduler_type="constant", max_grad_norm=0)
    named = [{"inputs": inputs, "labels": label} for inputs, label in iter(rows)]
    transformers.Trainer(model, settings, train_dataset=named, callbacks=[p2pfl.HuggingFaceCallback(folder)]).train()


def in_lightning(model: Perceptron, rows: TensorDataset, folder: Path) -> None:
    """Train with Lightning."""
    callbacks = [p2pfl.LightningCallback(folder)]
    trainer = lightning.Trainer(accelerator="cpu", barebones=True, max_epochs=1, callbacks=callbacks)
    trainer.fit(model, DataLoader(rows, 32, shuffle=True))


def accuracy(train: Callable[[Perceptron, TensorDataset, Path], None], seed: int) -> float:
    """Return that on 517 of scikit-learn's digits, after 120 steps on the other 1,280."""
    torch.manual_seed(seed)
    digits = load_digits()
    order = torch.randperm(len(digits.target))
    inputs, labels = torch.tensor(digits.data / 16, dtype=torch.float32)[order], torch.tensor(digits.target)[order]
    model = Perceptron()
    with job(model, rounds=10) as folder:
        train(model, TensorDataset(inputs[:1280], labels[:1280]), folder)
    return float((model.layers(inputs[1280:]).argmax(1) == labels[1280:]).float().mean())


def main() -> None:
    """Print a line for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="only the cases with this text in their name")
    parser.add_argument("--rounds", type=int, default=4, help="of two steps each, for a time")
    given = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", module="lightning")
    figures: dict[str, Any] = {}
    targets = {}
    for width, rows in ((128, 64), (768, 32)):
        if given.only in (name := f"LoRA {width}, {rows} rows"):
            plain, private = lora_seconds(width, rows, given.rounds)
            ratio = round(private / plain, 2)
            print(f"{name:24}plain {1e3 * plain:7.0f} ms   private {1e3 * private:7.0f} ms   {ratio:5.2f} times")
            figures[name] = {"plain_seconds": plain, "private_seconds": private}
            targets[name] = {"value": ratio, "target": MAX_RATIO, "met": ratio <= MAX_RATIO}
    if given.only in "accuracy":
        for way, train in {"loop": in_loop, "Trainer": in_trainer, "Lightning": in_lightning}.items():
            runs = figures[f"accuracy, {way}"] = [accuracy(train, seed) for seed in range(SEEDS)]
            print(f"accuracy, {way:14}mean {statistics.mean(runs):.4f}   worst {min(runs):.4f}")
            gap = round(abs(statistics.mean(runs) - statistics.mean(figures["accuracy, loop"])), 4)
            if train is not in_loop:
                targets[f"accuracy, {way}"] = {"value": gap, "target": MAX_GAP, "met": gap <= MAX_GAP}
    report("private_trainers", figures, targets)


if __name__ == "__main__":
    main()
