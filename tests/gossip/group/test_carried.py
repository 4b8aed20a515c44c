"""What becomes of base and update after each outcome of a round."""

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.gossip.group.model_state import ModelState, SumResult, after_round
from p2pfl.gossip.round.outcome import Outcome

BASE, UPDATE, AVERAGE, ERROR = (np.full(4, value, np.float32) for value in (1.0, 0.5, 3.0, 0.25))
PATCHED = np.array([3, 3, 1, 1], np.float32)


def after(outcome: Outcome, *, has_left: bool, is_training: bool = True, is_still_training: bool = False) -> ModelState:
    has_average = outcome in (Outcome.FULL, Outcome.LATE)
    ended = SumResult(
        round=Round(7),
        outcome=outcome,
        is_training=is_training,
        is_still_training=is_still_training,
        contribution=None if is_still_training else BASE + UPDATE,
        has_left=has_left,
        average=AVERAGE if has_average else None,
        patched=PATCHED if outcome is Outcome.PARTIAL else None,
        rounding_error=ERROR if outcome in (Outcome.FULL, Outcome.PARTIAL) else None,
    )
    return after_round(ModelState(BASE, None, Round(6)), ended)


@pytest.mark.parametrize(
    ("outcome", "has_left", "base", "update", "released"),
    [
        (Outcome.FULL, True, AVERAGE, ERROR, 7),
        (Outcome.PARTIAL, True, PATCHED, ERROR, 6),
        (Outcome.LATE, False, AVERAGE, UPDATE, 7),
        (Outcome.LATE, True, AVERAGE, None, 7),
        (Outcome.SKIP, False, BASE, UPDATE, 6),
        (Outcome.VOID, True, BASE, None, 6),
    ],
)
def test_base_and_update_follow_from_the_outcome(
    outcome: Outcome, has_left: bool, base: Vector, update: Vector | None, released: int
) -> None:
    carried = after(outcome, has_left=has_left)
    np.testing.assert_array_equal(carried.base, base)
    np.testing.assert_array_equal(carried.model, base if update is None else base + update)
    assert (carried.update is None, carried.released) == (update is None, released)
    assert carried.mixed == (outcome is Outcome.FULL)


def test_after_training_an_adopted_average_is_the_model() -> None:
    assert after(Outcome.LATE, has_left=False, is_training=False).update is None


def test_steps_under_way_keep_their_update_for_a_later_round() -> None:
    carried = after(Outcome.LATE, has_left=False, is_still_training=True)
    assert carried.update is None
    assert not carried.mixed
