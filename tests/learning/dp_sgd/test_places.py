"""One row more does not change how the other rows' places are distributed, and batches are nearly full."""

from collections import Counter
from itertools import product

import numpy as np
import pytest
import torch
from scipy.stats import chi2_contingency
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd import example_gradients
from p2pfl.learning.dp_sgd.batch_width import Load
from p2pfl.learning.dp_sgd.clipped_sum import MAX_PLACES, ClippedSum
from p2pfl.learning.dp_sgd.dataset_gradients import dataset_gradients
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from tests.learning.dp_sgd.sums import X, Y, by_hand

TERMS = ExampleTerms(noise=4.29, clip=1.0, epsilon=3.0, rate=0.25)


def gradients(model=None, dataset=None, count=1024, **more):
    noise = ExampleNoise(TERMS, suite("aes"), np.random.default_rng(0).bytes, count)
    dataset = TensorDataset(X, Y) if dataset is None else dataset
    return dataset_gradients(
        model or nn.Linear(16, 3), dataset, cross_entropy, noise=noise, batch_size=1024, **more
    ).clipped


def places_of_others(clipped, rows, width):
    """Count how often the rows 1, 2 and 3 get each triple of places."""
    counts = Counter()
    for _ in range(1500):
        place_of = {row: place for batch in clipped._draw_batches(rows, width) for place, row in batch.items()}
        counts[place_of[1], place_of[2], place_of[3]] += 1
    return counts


def are_alike(one, other):
    triples = sorted(one | other)
    return chi2_contingency([[counts[triple] for triple in triples] for counts in (one, other)]).pvalue > 0.001


@pytest.mark.parametrize(("capacity", "width"), [(4, 4), (4, 2), (5, 3), (None, 3)])
@pytest.mark.parametrize("with_row", [[0, 1, 2, 3], [1, 2, 0, 3]], ids=["first", "between"])
def test_the_other_rows_places_have_the_same_distribution_with_and_without_one_row(capacity, width, with_row):
    clipped = gradients()
    clipped._capacity = capacity
    assert are_alike(places_of_others(clipped, [1, 2, 3], width), places_of_others(clipped, with_row, width))


def test_an_overflow_changes_that_distribution_which_is_why_delta_pays_for_it():
    clipped = gradients()
    clipped._capacity = 3
    assert not are_alike(places_of_others(clipped, [1, 2, 3], 3), places_of_others(clipped, [0, 1, 2, 3], 3))


def test_an_overflow_drops_no_row(monkeypatch):
    monkeypatch.setattr(example_gradients, "batch_width", lambda *_: 4)
    model = nn.Linear(16, 3)
    clipped = gradients(model)
    clipped._capacity = 5
    expected = by_hand(model, [cross_entropy(model(inputs), label) for inputs, label in zip(X, Y, strict=True)])
    assert clipped.sum(torch.arange(12)).numpy() / CLIP_UNITS == expected


def test_the_capacity_and_the_width_follow_from_the_noisy_count_and_never_from_the_true_one():
    seen = {}
    for count, rows in product((1024, 4096), (3, 12)):
        clipped = gradients(dataset=TensorDataset(X[:rows], Y[:rows]), count=count)
        clipped.sum(torch.arange(rows))
        seen[count, rows] = clipped._capacity, *clipped._widths.values()
    assert seen[1024, 3] == seen[1024, 12] == (427, 427)
    assert seen[4096, 3] == seen[4096, 12] == (1335, 1335)


def test_a_step_needs_no_more_batches_than_hold_its_capacity():
    clipped = gradients()
    assert [len(clipped._draw_batches(list(range(427)), width)) for width in (427, 214, 61)] == [1, 2, 7]


def test_rows_of_several_shapes_get_no_wider_batches_for_the_capacity(monkeypatch):
    loads = []
    monkeypatch.setattr(example_gradients, "batch_width", lambda _model, _blank, load, _device: loads.append(load) or 4)
    any_length = nn.Sequential(nn.AdaptiveAvgPool1d(4), nn.Linear(4, 3))
    for model in (any_length, nn.Linear(16, 3)):
        gradients(model, list(zip(X, Y, strict=True)), public_shapes=True).sum(torch.arange(2))
    assert loads == [Load(256, 427, may_differ=True), Load(256, 427, may_differ=False)]


def test_a_batch_with_more_rows_than_are_added_at_a_time_has_the_sum_of_its_rows():
    rows = 2 * MAX_PLACES + 3
    values, ratios = torch.rand(rows + 9, 5) + 1, torch.full((rows + 9,), 1.5)
    total = ClippedSum([torch.zeros(5)], 1.0)
    assert total.add([values], torch.zeros(rows + 9), list(range(rows)), ratios) == rows
    expected = (values / values.norm(dim=1, keepdim=True))[:rows].sum(0) / 1.5
    assert total.total().numpy() / CLIP_UNITS == pytest.approx(expected.numpy(), rel=1e-4)
