"""With FedAvgM, a member that has the last two averages starts where the others do."""

import numpy as np
import pytest

from p2pfl.core.terms import TrainingTerms
from p2pfl.gossip.halving import obstacle_to_halving
from tests.learning.corrected_trainer import corrected
from tests.learning.pinned import around
from tests.pump import charter_for

FEDAVGM = {"algorithm": "fedavgm"}


class Member:
    """Its steps change nothing, so it sends the model from which it starts. The average of round t is t squared."""

    def __init__(self, training, restarts):
        self.training = training
        self.restarts = restarts
        self.trainer, self.vector = corrected(training)
        self.start(1)

    def start(self, round, late=(), mixed=True, kept=0.0):
        if self.restarts:
            state = self.trainer.state()
            self.trainer, _ = corrected(self.training)
            self.trainer.restore(state)
        for each in late:
            self.trainer.note_late_average(each, np.full_like(self.vector, each**2))
        return set(self.trainer.train(np.full_like(self.vector, (round - 1) ** 2 + kept), round, mixed=mixed).vector)


@pytest.fixture(params=[(FEDAVGM, False), (FEDAVGM, True), (around("fedavgm"), True)])
def member(request):
    return Member(*request.param)


def test_a_late_member_stays_in_step(member):
    assert member.start(2) == {1.5}
    assert member.start(4, late=[2, 3], mixed=False, kept=0.25) == {9 + (9 - 4) / 2}
    assert member.start(5) == {16 + (16 - 9) / 2}


@pytest.mark.parametrize("how", [{"mixed": False, "late": [9]}, {"late": range(1, 9)}, {}])
def test_after_a_long_absence_a_member_makes_no_long_step_and_is_in_step_a_round_later(member, how):
    assert member.start(10, **how) == {81}
    assert member.start(11) == {100 + (100 - 81) / 2}


def test_a_round_without_an_average_is_forgotten_after_two_averages(member):
    assert member.start(2, mixed=False, kept=0.25) == {1.25}
    member.start(3)
    assert member.start(4) == {9 + (9 - 4) / 2}


@pytest.mark.parametrize(("options", "is_too_long"), [(None, False), ({"beta": 0.99}, True)])
def test_it_allows_16_bits(options, is_too_long):
    charter = charter_for(3, 4).model_copy(update={"training": TrainingTerms(**FEDAVGM, options=options)})
    assert ("outer steps" in obstacle_to_halving(charter)) == is_too_long
