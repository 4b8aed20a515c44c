"""Version 3 of `tabular`, from the file to a step: with noise no row depends on another; without, two guards hold."""

import os
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import AveragingTerms, ExampleTerms, TrainingTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd import steps as private_steps
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.evaluation import forward
from p2pfl.learning.metrics import ranking
from p2pfl.learning.task import Data, Examples, load_task, read_data
from p2pfl.learning.tasks.tabular_guards import GuardedReLU, with_guards
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.vector import assign, initial
from p2pfl.node.disk.kept_answers import with_kept_answers
from p2pfl.tables.reading_context import reading_of

NUMBER = {"kind": "number", "low": 0.0, "high": 10.0, "mean": 5.0, "deviation": 3.0, "missing": "zero"}
COLUMNS = {
    "a": NUMBER,
    "b": NUMBER,
    "sex": {"kind": "category", "values": ["männlich", "weiblich", "rare"], "other": True, "missing": "zero"},
}
TARGETS = {
    "classes": {"column": "y", "classes": ["0", "1", "2"]},
    "number": {"column": "y", "low": 0.0, "high": 2.0, "mean": 0.5, "deviation": 0.5},
}
DEFAULT = ExampleTerms(noise=4.29, clip=1.0, epsilon=3.0, rate=0.25)
TRAINING = TrainingTerms(local_steps=2, batch_size=1024)


def task_for(target, columns=COLUMNS, scaling="charter"):
    terms = TableTerms.model_validate({"target": target, "columns": columns, "scaling": scaling})
    return load_task("tabular", Path(), table=terms).task


# From the file to the sum

HEADER = b"a,b,sex,y,remark\n"
LINES = [f"{1 + row * 0.131:.3f},{row % 9},{('männlich', 'weiblich')[row % 2]},{row % 3 % 2},-\n" for row in range(60)]
ONE_MORE = {
    "usual": b"2.5,3,weiblich,1,-\n",
    "of a rare class": b"2.5,3,rare,2,-\n",
    "far out": b"1e300,-1e300,unheard of,1,-\n",
    "not finite": b"inf,nan,,1,-\n",
    "without a target": b"2.5,3,weiblich,,-\n",
    "with an unknown target": b"2.5,3,weiblich,maybe,-\n",
    "in another encoding": b"2.5,3,weiblich,1,M\xfcller\n",
    "with a decimal comma": b'"7,5","7,5",weiblich,1,-\n',
    "with a date and a percent sign": b"2020-11-25,12%,weiblich,1,-\n",
    "with an open quote": b'2.5,3,weiblich,1,"so\n',
    "with too many cells": b"2.5,3,weiblich,1,-,-,-\n",
    "with another separator": b"2.5;3;weiblich;1;-;-;-;-\n",
    "like a header": HEADER,
    "like a total": b"Total,1234,,,\n",
}


def released(task, settings, content, monkeypatch):
    """Return a step's integer sum over all training rows of a file, its divisor, and the numbers of rows."""
    Path(settings["path"]).write_bytes(content)
    with reading_of(settings) as rest:
        data = task.data(rest)
    sums = []

    def only_ones(total, *_):
        sums.append(total.numpy().copy())
        total.fill_(1)
        return 1.0

    monkeypatch.setattr(private_steps, "add_noise", only_ones)
    noise = ExampleNoise(DEFAULT.model_copy(update={"rate": 1.0}), suite("aes"), os.urandom, count=300)
    trainer = make_trainer(task, data, TrainingTerms(local_steps=1, batch_size=1024), AveragingTerms(), 0, noise)
    trainer.train(initial(task, 0), 0)
    divisor = 1 / float(next(trainer.model.parameters()).grad.flatten()[0])
    return sums[0], divisor, np.array([len(data.train), len(data.test)])


@pytest.mark.parametrize("line", ONE_MORE.values(), ids=ONE_MORE)
@pytest.mark.parametrize("target", TARGETS.values(), ids=TARGETS)
def test_one_row_more_in_a_file_adds_exactly_what_it_gives_alone(tmp_path, target, line, monkeypatch):
    task, path, rows = task_for(target), tmp_path / "rows.csv", "".join(LINES).encode()
    path.write_bytes(HEADER + rows)
    settings = with_kept_answers(tmp_path, {"path": str(path)})
    table, divisor, counts = released(task, settings, HEADER + rows, monkeypatch)
    alone, divisor_alone, counts_alone = released(task, settings, HEADER + line, monkeypatch)
    assert counts.sum() == len(LINES)
    assert alone.any() == bool(counts_alone[0])
    for content in (HEADER + line + rows, HEADER + rows + line):
        both, divisor_of_both, counts_of_both = released(task, settings, content, monkeypatch)
        assert (both == table + alone).all()
        assert (counts_of_both == counts + counts_alone).all()
        assert divisor_of_both == divisor_alone == divisor == pytest.approx(300)


# What the noise costs


def drawn(random, rows):
    """Return rows of 8 numbers, of which a fifth has class 1."""
    inputs = random.normal(0, 0.25, (rows, 8)).clip(-1, 1).astype(np.float32)
    logits = 4 * inputs[:, 0] - 3 * inputs[:, 1] - 1.8
    return Examples(inputs, (random.random_sample(rows) < 1 / (1 + np.exp(-logits))).astype(np.int64))


def predictions_after_training(sizes):
    """Train under the default noise, which is seeded here; return probabilities of class 1, and who has it."""
    number = {"kind": "number", "low": -4.0, "high": 4.0, "mean": 0.0, "deviation": 1.0}
    task = task_for({"column": "y", "classes": ["no", "yes"]}, dict.fromkeys("abcdefgh", number))
    random, noise = np.random.RandomState(0), ExampleNoise(DEFAULT, suite("aes"), np.random.RandomState(1).bytes)
    test, vector = drawn(random, 4000), initial(task, 0)
    trainers = [
        make_trainer(task, Data(drawn(random, rows), test), TRAINING, AveragingTerms(), 0, noise) for rows in sizes
    ]
    for number in range(60):
        vector = np.mean([trainer.train(vector, number).vector for trainer in trainers], 0)
    assign(trainers[0].model, vector)
    return forward(trainers[0].model, test).softmax(1)[:, 1].numpy(), test.targets.numpy() == 1


@pytest.mark.long
def test_under_noise_probabilities_keep_the_share_of_a_class_and_a_tiny_member_does_little_harm():
    probabilities, is_positive = predictions_after_training([1500] * 3)
    assert is_positive.mean() == pytest.approx(0.2, abs=0.02)
    assert probabilities.mean() == pytest.approx(is_positive.mean(), abs=0.03)
    with_tiny, _ = predictions_after_training([1500, 1500, 1500, 25])
    assert ranking(is_positive, with_tiny).auc > ranking(is_positive, probabilities).auc - 0.02 > 0.74


# The guards


@pytest.fixture
def rare(tmp_path):
    """A task, and data in which one row has a rare category, the highest number, and a missing one."""
    frame = pd.DataFrame({"a": np.arange(60) / 20, "b": 1.0, "sex": ["männlich", *["weiblich"] * 2] * 20, "y": 0})
    frame.loc[7] = 9.5, np.nan, "rare", 1
    frame.to_csv(tmp_path / "a.csv", index=False)
    task = task_for(TARGETS["classes"])
    return task, read_data(task, {"path": str(tmp_path / "a.csv"), "test_path": str(tmp_path / "a.csv")})


def test_values_that_few_rows_have_become_common_ones_but_not_among_held_out_rows(rare):
    task, data = rare
    _, guarded = with_guards(task, data, 1024)
    inputs = guarded.train.inputs
    assert inputs[7, 1:].tolist() == inputs[1, 1:].tolist()
    assert int((inputs[:, 0] == inputs[7, 0]).sum()) == int((inputs[:, 0] == inputs[:, 0].min()).sum()) == 10
    assert torch.equal(inputs[20:50], data.train.inputs[20:50])
    assert torch.equal(guarded.test.inputs, data.train.inputs)


@pytest.mark.parametrize(
    ("rows", "rows_on", "rows_passed"),
    [
        (60, [0, 1, 31, 33, 50, 51, 59, 60], [0, 32, 32, 33, 50, 60, 60, 60]),
        (15, [0, 1, 14], [0, 15, 15]),
        (9, [1, 9], [0, 0]),
    ],
)
def test_a_unit_goes_on_learning_but_never_tells_few_rows_from_the_others(rows, rows_on, rows_passed):
    places = torch.arange(rows)[:, None]
    inputs = (torch.tensor(rows_on) - places - 0.5).requires_grad_()
    outputs = GuardedReLU()(inputs)
    outputs.sum().backward()
    assert torch.equal(outputs, inputs.relu())
    assert torch.equal(inputs.grad, (places < torch.tensor(rows_passed)).float())


def test_a_member_has_the_guards_without_noise_and_never_with_it(rare, monkeypatch):
    task, data = rare
    monkeypatch.setattr(private_steps, "add_noise", lambda *_: 2.0**-36)
    noise = ExampleNoise(DEFAULT.model_copy(update={"rate": 1.0}), suite("aes"), os.urandom, count=60)
    for example_noise in (None, noise):
        trainer = make_trainer(task, data, TRAINING, AveragingTerms(), 0, example_noise)
        trainer.train(initial(task, 0), 0)
        of_rare_category = trainer.model.layers[0].weight.grad[:, 6]
        assert bool(of_rare_category.any()) == (example_noise is not None)
        assert any(isinstance(layer, GuardedReLU) for layer in trainer.model.modules()) == (example_noise is None)


def test_the_moments_of_a_target_do_not_show_its_highest_value():
    task = task_for(
        {"column": "y", "low": 0.0, "high": 100.0}, {"a": {"kind": "number", "low": 0.0, "high": 1.0}}, "session"
    )
    measured = []
    for highest in (70.0, 90.0):
        examples = Examples(torch.zeros(40, 1), torch.tensor([highest, *range(39)]))
        trainer = make_trainer(task, Data(examples, examples), TRAINING, AveragingTerms(), 0)
        measured.append(trainer.train(initial(task, 0), 0).vector)
    assert (measured[0] == measured[1]).all()
    assert (measured[0] != initial(task, 0)).any()
