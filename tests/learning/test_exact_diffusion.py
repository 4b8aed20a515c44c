"""A member's correction of drift: when it moves, when it is zero, and where it is refused."""

import numpy as np
import pytest

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from tests.learning.corrected_trainer import DIFFUSION, corrected
from tests.learning.pinned import around
from tests.pump import charter_for


def update(trainer, vector, round, mixed=True):
    return trainer.train(vector, round, mixed=mixed).vector - vector


@pytest.mark.parametrize("shift", [0.0, 0.45, 3.0], ids=["void", "skip", "late"])
def test_a_correction_only_fades_without_an_average_that_has_the_update(shift):
    trainer, average = corrected()
    assert update(trainer, average, 1) == pytest.approx(0.45, abs=1e-5)
    assert update(trainer, average + np.float32(shift), 2, mixed=False) == pytest.approx(0.405, abs=1e-5)


def test_it_rests_after_two_rounds_without_an_average():
    trainer, average = corrected()
    updates = [update(trainer, average, round, mixed=round in (1, 5))[0] for round in range(1, 6)]
    assert updates == pytest.approx([0.45, 0.405, 0, 0, 0.3645], abs=1e-5)


def test_steps_that_outlast_their_round_do_not_move_it():
    trainer, average = corrected()
    assert not update(trainer, average, 2).any()


@pytest.mark.parametrize("training", [DIFFUSION, around("exact-diffusion")])
def test_it_is_measured_from_the_clipped_vector(training):
    trainer, average = corrected(training | {"clip_norm": 0.1})
    first = trainer.train(average, 1)
    assert np.linalg.norm(first.vector - average) == pytest.approx(0.1, abs=1e-5)
    assert trainer.train(first.vector, 2).norm == pytest.approx(0.9 * first.norm, abs=1e-5)


def test_it_is_zero_from_the_join_on():
    trainer, average = corrected(join_round=2)
    assert [update(trainer, average + round, round).any() for round in (1, 2, 3, 4)] == [True, False, False, False]


def charter_with(**sections):
    values = charter_for(5, 100, topology="groups").model_dump()
    return validate(Charter, values | {"training": DIFFUSION | {"clip_norm": 1.0}} | sections, "charter")


@pytest.mark.parametrize(
    "sections",
    [
        {"privacy": {"noise": 9.0, "epsilon": 9.0}, "averaging": {"masks": "on"}},
        {"averaging": {"defense": "group-median"}},
    ],
)
def test_member_level_dp_and_defenses_refuse_it(sections):
    with pytest.raises(InvalidConfig, match="exact-diffusion, whose corrections"):
        charter_with(**sections)
