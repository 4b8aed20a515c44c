"""Masked sums hold a model whatever the size of its values, or training says what is wrong."""

from unittest.mock import Mock

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from p2pfl.core.errors import RoundFailed
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.crypto.masking.ring import Ring
from p2pfl.learning.seeding import seeded
from p2pfl.learning.task import Data, Examples, Task
from p2pfl.learning.trainers.sum_encoding import Conversion, SumEncoding, SumTerms, large_matrices, places_for
from p2pfl.learning.trainers.trainer import Trainer

TERMS = {32: AveragingTerms(), 16: AveragingTerms(bits=16)}
MEMBERS = 8


@pytest.fixture(autouse=True)
def same_models():
    """What the steps reach depends on the initial model, which must not depend on the tests before."""
    with seeded(0):
        yield


def summed(vectors, ring):
    """Average as a masked sum does: in whole numbers."""
    words, out = np.zeros(len(vectors[0]), np.int64), np.empty(len(vectors[0]), np.float32)
    for vector in vectors:
        ring.round_into(vector, 1 << 16, out)
        words += out.astype(np.int64)
    return (words * ring.step / len(vectors)).astype(np.float32)


sizes = st.floats(-18, 36).map(lambda exponent: 2.0**exponent)


@settings(max_examples=50, derandomize=True, deadline=None)
@given(st.lists(st.lists(sizes, min_size=3, max_size=3), min_size=2, max_size=MEMBERS))
def test_an_average_is_as_precise_as_its_largest_value_whatever_the_sizes(members):
    ranges = Conversion(TERMS[32], VectorLayout(4, tracker=1), np.array([0, 2, 3]))
    vectors = [np.float32([a, 0.5, b, c, 7.0]) for a, b, c in members]
    sent = [ranges.sent(vector) for vector in vectors]
    assert all(
        len(each) == 5 + ranges.layout.scales and each[-1] == 7.0 and np.abs(each[:-1]).max() <= 64 for each in sent
    )
    found = ranges.received(summed(sent, Ring(32, MEMBERS, 64.0)))
    exact = np.mean(vectors, axis=0, dtype=np.float64)
    np.testing.assert_allclose(found[:4], exact[:4], rtol=2e-3, atol=1e-9)


@pytest.mark.parametrize("bits", TERMS)
def test_what_is_sent_comes_back_exactly(bits):
    ranges = Conversion(TERMS[bits], VectorLayout(6), np.arange(6))
    vector = np.float32([0.0, 1.0, -1e-7, 3.5e5, -4.2e11, 1e-4])
    np.testing.assert_array_equal(ranges.received(ranges.sent(vector)), vector)
    assert len(places_for(TERMS[bits])) == {32: 5, 16: 11}[bits]


def test_changes_of_statistics_fit_into_words_of_16_bits():
    terms = TERMS[16]
    ranges = Conversion(terms, VectorLayout(3), np.arange(3))
    change = ranges.sent(np.float32([2.0, 3.5e5, 1e-5])) - ranges.sent(np.float32([1.0, 1.0, 1.0]))
    assert np.abs(change).max() <= terms.max_change


class Raw(Task):
    """Inputs of very different sizes, which the network scales itself."""

    first = staticmethod(lambda: nn.BatchNorm1d(3))
    lr = 0.05

    def model(self):
        return nn.Sequential(self.first(), nn.Linear(3, 2))

    def data(self, settings):
        return DATA

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, lr=self.lr)


INPUTS = torch.randn(60, 3, generator=torch.Generator().manual_seed(1)) * torch.tensor([3000.0, 1.0, 0.01])
DATA = Data(Examples(INPUTS, (INPUTS[:, 0] > 0).long()), Examples(INPUTS, (INPUTS[:, 0] > 0).long()))


def masked(task, converts=True, averaging=TERMS[32]):
    return Trainer(task, DATA, local_steps=10, batch_size=30, clip_norm=0.0, seed=0, sums=SumTerms(averaging, converts))


def test_statistics_of_any_size_are_sent():
    one, plain = masked(Raw()), masked(Raw(), averaging=None)
    start = plain.start()
    sent = one.train(one.begin(start), 0).vector
    assert np.abs(sent).max() <= 64
    expected = plain.train(start, 0).vector
    assert expected.max() > 1e5
    np.testing.assert_array_equal(one.model_after(sent, mixed=True), expected)


def test_an_older_charter_gets_a_note_once():
    one = masked(Raw(), converts=False)
    trained = one.train(one.begin(one.start()), 0)
    assert "0.running_var reached" in trained.note
    assert "beyond averaging.clip = 64, so secure aggregation cuts it off; scale the task's inputs" in trained.note
    assert one.cut_off is None
    assert one.train(trained.vector, 1).note == ""


def test_a_parameter_that_leaves_the_range_ends_the_round():
    task = Raw()
    task.first, task.lr = nn.Identity, 1.0
    one = masked(task)
    with pytest.raises(
        RoundFailed, match=r"round 1: 1.weight reached .* beyond averaging.clip = 64, so secure aggregation would"
    ):
        one.train(one.begin(one.start()), 0)


@pytest.mark.parametrize("has_dp_sgd", [False, True])
def test_under_member_level_dp_it_ends_no_round_since_one_row_may_be_the_cause(has_dp_sgd):
    charter = Mock(averaging=TERMS[32], budget=object(), has_own_ranges=False)
    charter.hides_failures = charter.hides_examples = has_dp_sgd
    charter.task.all_member_rounds = 0
    encoding = SumEncoding(SumTerms.of(charter), nn.Linear(1, 1), VectorLayout(2))
    _, note = encoding.sent(np.float32([0, 70]), np.float32([0, 0]), 0, np.float32([]))
    assert "cuts it off" in note
    assert encoding.cut_off.name == "bias"


def test_an_average_beyond_the_range_ends_nobodys_run():
    """A member that contributes false updates can bring the model there."""
    one = masked(Raw())
    average = one.begin(one.start())
    average[0] = 70.0
    assert (
        "0.weight reached 70, beyond averaging.clip = 64, so secure aggregation cuts it off"
        in one.train(average, 0).note
    )
    assert (one.cut_off.name, one.cut_off.larger_clip) == ("0.weight", 1024)


def test_parameters_that_start_with_large_values_are_sent_as_differences():
    class Large(Raw):
        @staticmethod
        def first():
            layer = nn.LayerNorm(3)
            layer.weight.data.fill_(500.0)
            return layer

    one = masked(Large())
    start = one.start()
    begun = one.begin(start)
    assert np.abs(begun).max() < 16
    np.testing.assert_array_equal(one.model_after(begun, mixed=True), start)


def test_only_large_shared_matrices_among_the_parameters_are_halved() -> None:
    model = nn.Sequential(nn.Linear(64, 64), nn.LayerNorm(5000), nn.Linear(64, 65), nn.Linear(64, 63))
    model[3].register_buffer("table", torch.zeros(100, 100))
    assert large_matrices(model, lambda positions: positions) == ((0, 4096), (14160, 18320))
    assert large_matrices(model, lambda positions: positions[positions >= 4160] - 4160) == ((10000, 14160),)


def test_an_average_is_converted_once_unless_it_can_change():
    encoding = SumEncoding(SumTerms(TERMS[32], converts=True), nn.Linear(1, 1), VectorLayout(2))
    average = encoding.begin(np.float32([1, 8192]), VectorLayout(2), np.array([1]))
    before = encoding.received(average)
    average *= 2
    average.flags.writeable = False
    after = encoding.received(average)
    assert list(after) == list(2 * before) == [2, 16384]
    assert encoding.received(average) is after
    assert list(encoding.received(average / 2)) == [1, 8192]
