"""Datasets, arrays, dicts and tuples; the size of batches in evaluation; devices; noise for single examples."""

import os

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import p2pfl
from p2pfl.core.config import PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning import evaluation
from p2pfl.learning.baselines import Training, alone, central
from p2pfl.learning.devices import moved
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.nested import call
from p2pfl.learning.task import make_model, read_data
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import initial, layout
from tests.models.unusual import Around, Dicts, InDataset, Plain, TwoOutputs, clouds


def trainer_of(task, kind=Trainer, **more):
    return kind(task, read_data(task, {}), local_steps=1, batch_size=5, clip_norm=0.0, seed=0, **more)


def test_arrays_frames_and_lists_become_the_tensors_that_models_take():
    frame = pd.DataFrame({"a": [0.5, 1.5], "b": [1, 2]})
    examples = p2pfl.Examples({"rows": frame, "ids": [[1, 2], [3, 4]], "back": np.arange(2.0)[::-1]}, frame["b"])
    assert {name: tensor.dtype for name, tensor in examples.inputs.items()} == {
        "rows": torch.float32, "ids": torch.int64, "back": torch.float32,
    }  # fmt: skip
    inputs, targets = examples.take(torch.tensor([1]))
    assert (inputs["rows"].tolist(), inputs["back"].tolist(), targets.tolist()) == ([[1.5, 2.0]], [0.0], [2])


class Stream(IterableDataset):
    def __len__(self):
        return 3

    def __iter__(self):
        return iter(range(3))


@pytest.mark.parametrize(
    ("made", "told"),
    [
        (lambda x, y: DataLoader(TensorDataset(x, y)), "a DataLoader as train examples.*LoopTask"),
        (lambda x, y: Stream(), "a Stream as train examples.*LoopTask"),
        (lambda x, y: p2pfl.Examples(["a", "b"], [0, 1]), "no table of numbers.*collate"),
        (lambda x, y: p2pfl.Examples([[1], [1, 2]], [0, 1]), "no table of numbers.*collate"),
        (lambda x, y: p2pfl.Examples({"a": x, "b": x[1:]}, y), "one target for each input"),
        (lambda x, y: TensorDataset(x), "has no targets"),
        (lambda x, y: p2pfl.Examples((x, x / 0), y), "nan or inf"),
    ],
)
def test_data_that_cannot_be_used_is_refused_in_one_line(made, told):
    task = Plain()
    task.examples = made
    with pytest.raises(InvalidConfig, match=rf"^[^\n]*Plain.data [^\n]*{told}[^\n]*$"):
        read_data(task, {})


def test_a_model_gets_dicts_and_tuples_as_its_signature_asks():
    class Two(nn.Module):
        def forward(self, left, right):
            return left - right

    class Whole(nn.Module):
        def forward(self, batch):
            return len(batch)

    assert call(Two(), {"right": 1, "left": 3, "labels": 9}) == call(Two(), (3, 1)) == 2
    assert call(Whole(), {"right": 1, "left": 3}) == call(Whole(), (3, 1)) == 2


def test_a_dataset_is_read_only_as_far_as_the_steps_need_it():
    class Huge:
        reads = 0

        def __len__(self):
            return 100_000

        def __getitem__(self, index):
            Huge.reads += 1
            return np.full(6, index / 1e5), index % 3

    task = Plain()
    task.examples = lambda *_: Huge()
    trainer = trainer_of(task)
    assert trainer.train(trainer.start(), 0).norm > 0
    assert Huge.reads == 2 + 2 + 5


@pytest.mark.parametrize(("chosen", "largest"), [(None, 5), (10, 10)])
def test_evaluation_takes_as_many_examples_at_once_as_training(chosen, largest):
    sizes, task = [], Plain()
    task.model = lambda: Around(lambda self, x: sizes.append(len(x)) or self.layers(x))
    task.evaluation_batch = chosen
    trainer = trainer_of(task)
    found = trainer.evaluate(trainer.start())
    assert (max(sizes), sum(sizes)) == (largest, 24)
    inputs, labels = clouds(0)
    assert found["loss"] == pytest.approx(functional.cross_entropy(trainer.model(inputs), labels).item())


def test_outputs_that_do_not_fit_together_are_measured_in_parts(monkeypatch):
    class Tokens(Plain):
        """Each minibatch is as long as its longest example."""

        def model(self):
            return nn.Embedding(5, 5)

        def examples(self, *_):
            return [[1] * (1 + number // 5) for number in range(12)]

        def collate(self, items):
            return torch.tensor(items), torch.tensor(items)

        def loss(self, outputs, targets):
            return outputs.sum() * 0 + targets.shape[1]

        def metrics(self, outputs, targets):
            return {"together": len(targets)}

    trainer = trainer_of(Tokens())
    assert trainer.evaluate(trainer.start())["loss"] == pytest.approx((5 * 1 + 5 * 2 + 2 * 3) / 12)
    task = Plain()
    task.metrics = Tokens().metrics
    trainer = trainer_of(task)
    whole = trainer.evaluate(trainer.start())
    monkeypatch.setattr(evaluation, "MAX_JOINED", 200)
    parts = trainer.evaluate(trainer.start())
    assert whole["together"] == 24
    assert parts["together"] < 10
    assert parts["loss"] == pytest.approx(whole["loss"])


def test_several_targets_of_a_dataset_reach_the_metrics_whole():
    task = Plain()
    task.examples = lambda inputs, labels: [(x, (y, 2.0)) for x, y in zip(inputs, labels, strict=True)]
    task.loss = lambda outputs, targets: functional.cross_entropy(outputs, targets[0])
    task.metrics = lambda _, targets: {"weights": targets[1].sum()}
    trainer = trainer_of(task)
    assert trainer.evaluate(trainer.start())["weights"] == 48


@pytest.mark.parametrize("kind", [Dicts, InDataset, TwoOutputs])
def test_a_classifier_of_any_form_has_a_confusion_matrix_and_a_central_baseline(kind):
    task = kind()
    data, start = read_data(task, {}), initial(task, 0)
    assert evaluation.measure(task, make_model(task), data.test).confusion.sum() == 24
    one = alone(task, data, start, 1, Training(2, 24))
    assert central(task, [data, data], start, 1, Training(2, 24))[0] == pytest.approx(one[0], rel=1e-4)


def test_a_buffer_that_two_modules_share_stays_one_on_another_device():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[0].scale = model[1].scale = nn.Buffer(torch.ones(3))
    assert layout(model) == layout(moved(model, torch.device("meta")))


def test_a_peer_can_choose_among_several_gpus():
    assert PeerConfig(name="a", device="cuda:1").device == "cuda:1"
    with pytest.raises(ValueError, match="device"):
        PeerConfig(name="a", device="gpu")


def private_round(task):
    terms = ExampleTerms(noise=1.0, clip=1.0, epsilon=8.0, samples_min=24)
    trainer = trainer_of(task, Trainer, example_noise=ExampleNoise(terms, suite("aes"), os.urandom))
    return trainer.train(initial(task, 0), 0)


@pytest.mark.parametrize(
    ("loss", "is_told"),
    [
        (lambda x, y: functional.cross_entropy(x, y, weight=torch.tensor([1.0, 9.0, 1.0])), True),
        (lambda x, y: functional.cross_entropy(x, y, reduction="sum"), True),
        (
            lambda x, y: (torch.tensor([1.0, 9.0, 1.0])[y] * functional.cross_entropy(x, y, reduction="none")).mean(),
            False,
        ),
    ],
)
def test_noise_for_single_examples_says_if_it_changes_the_loss(loss, is_told):
    task = Plain()
    task.loss = loss
    assert ("Plain.loss gets one example at a time" in private_round(task).note) == is_told


def test_noise_for_single_examples_trains_attention_and_dicts():
    task = Plain()
    attention = {"attention": nn.TransformerEncoderLayer(2, 1, 4, batch_first=True)}
    task.model = lambda: Around(lambda self, x: self.layers(self.attention(x.view(-1, 3, 2)).flatten(1)), **attention)
    assert private_round(task).norm > 0
    assert private_round(Dicts()).norm > 0
