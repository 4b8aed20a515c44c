"""The fault matrix under `deadlines.training` and `deadlines.reconnect`, which new trainings have."""

import pytest

from p2pfl.simulation.matrix import LIARS_OUTCOMES, LIARS_ROLES, draw_lie, draw_plan, run_plan
from p2pfl.simulation.matrix.runner import RECONNECTING_SEEDS, WAITING_SEEDS

SEEDS = {3: range(0, 152, 3), 4: range(152), 8: range(0, 152, 8)}


@pytest.mark.long_except("3-0", "4-0")
@pytest.mark.parametrize(("members", "seed"), [(members, seed) for members in SEEDS for seed in SEEDS[members]])
def test_members_are_lost_at_each_stage_and_pair_of_stages(members, seed):
    verdict = run_plan(draw_plan(WAITING_SEEDS + seed, members))
    assert not verdict.reason, verdict


@pytest.mark.long_except("omit")
@pytest.mark.parametrize("lie", sorted(LIARS_OUTCOMES))
def test_a_lie_beside_a_death_harms_nobody(lie):
    role = LIARS_ROLES[sorted(LIARS_OUTCOMES).index(lie) % len(LIARS_ROLES)]
    verdict = run_plan(draw_lie(WAITING_SEEDS, 4, lie, role))
    assert not verdict.reason, verdict


@pytest.mark.long_except("3-0", "4-0", "4-8", "4-40")
@pytest.mark.parametrize(("members", "seed"), [(members, seed) for members in SEEDS for seed in SEEDS[members][::4]])
def test_members_are_lost_while_the_others_wait_for_them_to_reconnect(members, seed):
    verdict = run_plan(draw_plan(RECONNECTING_SEEDS + seed, members))
    assert not verdict.reason, verdict


@pytest.mark.long_except("falsify", "omit")
@pytest.mark.parametrize("lie", sorted(LIARS_OUTCOMES))
def test_a_lie_harms_nobody_while_the_others_wait_for_a_dead_member_to_reconnect(lie):
    role = LIARS_ROLES[sorted(LIARS_OUTCOMES).index(lie) % len(LIARS_ROLES)]
    verdict = run_plan(draw_lie(RECONNECTING_SEEDS, 4, lie, role))
    assert not verdict.reason, verdict
