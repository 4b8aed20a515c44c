"""The gradients of a table's rows in integers: they are torch's, and no bit of one depends on another row."""

import math

import numpy as np
import pytest
import torch

from p2pfl.core.table_terms import TableTerms
from p2pfl.learning.dp_sgd import table_gradients
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from p2pfl.learning.dp_sgd.table_gradients import TableGradients
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task import Examples
from p2pfl.learning.tasks.tabular_3 import Tabular3
from tests.lab.other_device import OtherDevice

NETWORKS = [(2, (19,)), (2, ()), (2, (9, 7)), (5, ()), (5, (19,)), (0, (19,)), (0, (9, 7))]
"""The number of classes, or 0 for a numeric target, and the hidden layers."""
ROWS = 23


def made(classes, hidden, scale=1.0):
    number = {"low": -1.0, "high": 1.0, "mean": 0.25, "deviation": 0.5}
    target = {"classes": list("abcde"[:classes])} if classes else number
    columns = {name: {"kind": "number", **number} for name in "uvw"}
    terms = {"target": {"column": "y", **target}, "columns": columns, "scaling": "charter", "hidden": hidden}
    task = Tabular3(TableTerms.model_validate(terms))
    with seeded(0), torch.no_grad():
        model = task.model()
        for parameter in model.parameters():
            parameter.normal_(std=0.5 * scale)
        inputs = torch.rand(ROWS, 3) * 2 - 1
        targets = torch.randint(classes, (ROWS,)) if classes else torch.rand(ROWS) * 2 - 1
    return task, model, Examples(inputs, targets)


def gradient(task, model, row, target):
    parts = torch.autograd.grad(task.loss(model(row[None]), target[None]), list(model.parameters()))
    return torch.cat([part.flatten() for part in parts]).double()


@pytest.mark.parametrize("clip", [0.3, 3.0, 30.0])
@pytest.mark.parametrize(("classes", "hidden"), NETWORKS)
def test_a_row_gives_the_gradient_of_torch_scaled_by_the_longest_of_any_class(classes, hidden, clip):
    task, model, examples = made(classes, hidden)
    gradients = TableGradients(model, examples, clip)
    for place in range(6):
        row, target = examples.inputs[place], examples.targets[place]
        own = gradient(task, model, row, target)
        if classes:
            longest = max(gradient(task, model, row, label).norm() for label in torch.arange(classes))
        else:
            deviations = float((model(row[None]).detach() - target).abs()) / 0.5
            longest = own.norm() * max(1.0, table_gradients.USUAL_ERROR / deviations)
        expected = own / max(clip, longest)
        np.testing.assert_allclose(gradients.sum(torch.tensor([place])) / CLIP_UNITS, expected, atol=3e-4)


@pytest.mark.parametrize("scale", [1e-30, 1.0, 64.0, 1e30])
@pytest.mark.parametrize(("classes", "hidden"), [*NETWORKS, (5, (9, 7))])
def test_the_sum_is_exactly_that_of_the_rows_alone_and_none_is_longer_than_the_clip(
    classes, hidden, scale, monkeypatch
):
    _, model, examples = made(classes, hidden, scale)
    gradients = TableGradients(model, examples, 1.0)
    alone = [gradients.sum(torch.tensor([place])) for place in range(ROWS)]
    assert max(sum(value * value for value in row.tolist()) for row in alone) <= CLIP_UNITS**2
    assert np.any(alone)
    assert not gradients.fault
    assert (gradients.sum(torch.arange(ROWS)) == sum(alone)).all()
    monkeypatch.setattr(table_gradients, "_MAX_ROWS", 5)
    assert (TableGradients(model, examples, 1.0).sum(torch.arange(ROWS).flip(0)) == sum(alone)).all()


@pytest.mark.parametrize(("classes", "hidden"), [(2, (19,)), (5, (9, 7)), (0, ())])
def test_a_row_that_is_not_finite_counts_as_zero(classes, hidden):
    _, model, examples = made(classes, hidden)
    examples.inputs[0, 1] = math.nan
    gradients = TableGradients(model, examples, 1.0)
    assert (gradients.sum(torch.arange(ROWS)) == gradients.sum(torch.arange(1, ROWS))).all()
    assert gradients.fault


@pytest.mark.parametrize("classes", [0, 2])
def test_a_model_on_another_device_gives_the_same_loss_and_gradients(classes):
    def computed(device):
        task, model, examples = made(classes, (5,))
        with OtherDevice(), torch.no_grad():
            model.to(device)
            loss = task.loss(model(examples.inputs.to(device)), examples.targets.to(device))
            return loss.cpu().item(), TableGradients(model, examples, 1.0).sum(torch.arange(ROWS)).tolist()

    assert computed("meta") == computed("cpu")
