"""After a graph's join, an algorithm forgets what it has gathered in the stars."""

import numpy as np
import pytest

from tests.learning.corrected_trainer import corrected

DILOCO = {"algorithm": "diloco"}


@pytest.mark.parametrize("joined_in", [2, 3], ids=["first attempt", "second attempt"])
def test_members_with_different_momenta_make_equal_outer_steps_after_the_join(joined_in):
    models = []
    for shift in (1, -3):
        trainer, average = corrected(DILOCO, join_round=2)
        for round in range(1, joined_in + 1):
            trainer.train(average + shift * round, round, mixed=round <= 2)
        joined = np.zeros_like(average)
        assert not trainer.train(joined, joined_in + 1, mixed=False).vector.any()
        models.append(trainer.train(joined + 1, joined_in + 2).vector)
    assert np.array_equal(*models)
    assert not np.allclose(models[0], 1)


@pytest.mark.parametrize("is_late", [True, False], ids=["late", "no average"])
def test_members_stay_in_step_if_one_keeps_its_update_of_the_first_round_after_the_join(is_late):
    models = []
    for kept in (0.0, 0.5):
        trainer, average = corrected({"algorithm": "fedadam"}, join_round=1)
        trainer.train(average, 1)
        trainer.note_late_average(1, average)
        trainer.train(average, 2, mixed=False)
        if is_late:
            average = average + 1
        if is_late and kept:
            trainer.note_late_average(2, average)
        trainer.train(average + np.float32(kept), 3, mixed=is_late and not kept)
        models.append(trainer.train(average + 2, 4).vector)
    assert np.array_equal(*models)


def test_a_member_that_first_trains_after_the_join_and_is_late_stays_in_step():
    models = []
    for is_new in (False, True):
        trainer, average = corrected({"algorithm": "fedadam"}, join_round=1)
        if is_new:
            trainer._rounds.restore({"proposed": None})
        trainer.note_late_average(1, average)
        trainer.train(average, 2, mixed=False)
        trainer.note_late_average(2, average + 1)
        models.append(trainer.train(average + 1, 3, mixed=False).vector)
    assert np.array_equal(*models)
