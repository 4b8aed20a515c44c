"""After a graph's join, an algorithm forgets what it has gathered in the stars."""

import numpy as np
import pytest

from tests.learning.test_exact_diffusion import corrected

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
