"""What DP-SGD takes as one row or person stays apart from all others."""

import random
from decimal import Decimal
from uuid import UUID

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.dp_sgd.batch_width import Load, batch_width
from p2pfl.learning.dp_sgd.dataset_gradients import count_units
from p2pfl.learning.dp_sgd.isolated_model import IsolatedModel


def test_a_column_of_mixed_types_splits_no_person():
    persons = [7, "7", 7.0, " 7", b"7", np.int8(7), 7.5, 0, "x1", "X1", Decimal("7.0"), UUID(int=1)]
    assert count_units(range(len(persons)), persons) == 6


@pytest.mark.parametrize("mark", ["", " ", "n/a", "nan", None, np.inf])
def test_a_mark_for_a_missing_id_is_no_person(mark):
    assert count_units(range(3), ["a", mark, mark]) == 1


def test_the_name_of_a_column_is_no_person():
    frame = pytest.importorskip("pandas").DataFrame({"patient": [1, 2, 2]})
    assert count_units(range(3), frame["patient"]) == 2
    with pytest.raises(InvalidConfig, match="give one column"):
        count_units(range(3), frame[["patient"]])


@pytest.mark.parametrize(
    ("draw", "is_alone"), [(random.random, True), (np.random.rand, True), (lambda: torch.rand(()), False)]
)
def test_rows_share_no_random_number_of_the_model(draw, is_alone):
    model = nn.Linear(2, 2)
    model.register_forward_hook(lambda _layer, _inputs, outputs: outputs * draw())
    isolated = IsolatedModel(model, list(model.parameters()), mse_loss)
    width = batch_width(isolated, (torch.zeros(1, 2), torch.zeros(1, 2)), Load(64), torch.device("cpu"))
    assert (width == 1) == is_alone
