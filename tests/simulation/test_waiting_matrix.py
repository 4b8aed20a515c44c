"""The fault matrix under `deadlines.training`, which new trainings have."""

import pytest

from p2pfl.simulation.matrix import LIARS_OUTCOMES, LIARS_ROLES, draw_lie, draw_plan, run_plan
from p2pfl.simulation.matrix.runner import WAITING_SEEDS


@pytest.mark.long_except("4-0")
@pytest.mark.parametrize(("members", "seed"), [*((4, n) for n in range(152)), *((8, n) for n in range(0, 152, 8))])
def test_members_are_lost_at_each_stage_and_pair_of_stages(members, seed):
    verdict = run_plan(draw_plan(WAITING_SEEDS + seed, members))
    assert not verdict.reason, verdict


@pytest.mark.long_except("omit")
@pytest.mark.parametrize("lie", sorted(LIARS_OUTCOMES))
def test_a_lie_beside_a_death_harms_nobody(lie):
    role = LIARS_ROLES[sorted(LIARS_OUTCOMES).index(lie) % len(LIARS_ROLES)]
    verdict = run_plan(draw_lie(WAITING_SEEDS, 4, lie, role))
    assert not verdict.reason, verdict
