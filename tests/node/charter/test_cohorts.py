"""New trainings with several groups keep members together in cohorts."""

import numpy as np
import pytest

from p2pfl.core.charter import Member
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.node.charter.cohorts import with_cohorts
from p2pfl.node.charter.new_charter import change_draft, draft_charter

NAMES = [f"m{number:02}" for number in range(16)]


def drafted(folder, invited=None, **averaging):
    return draft_charter(folder, "x", "quadratics", {"invited": invited, "averaging": averaging})


@pytest.mark.parametrize(
    ("sizes", "averaging", "regroup"),
    [
        ([16], {}, "never"),
        (range(3, 41), {}, "never"),
        ([15], {}, "each-round"),  # one group
        ([16], {"topology": "ring"}, "each-round"),
        ([16], {"group_size": 3}, "each-round"),  # each group would be one cohort for ever
        ([8], {"group_size": 4}, "each-round"),
        ([12], {"group_size": 4}, "never"),
        (range(8, 13), {"group_size": 4}, "each-round"),
        (range(16, 25), {"colluders": 3}, "each-round"),
    ],
)
def test_cohorts_are_drafted_only_if_they_work_for_each_number_of_members(tmp_path, sizes, averaging, regroup):
    assert with_cohorts(drafted(tmp_path, **averaging), sizes).averaging.regroup == regroup


def test_groups_that_all_members_combine_in_each_round_may_be_single_cohorts(tmp_path):
    terms = {"invited": NAMES, "averaging": {"group_size": 3}, "training": {"patience": 5}}
    assert draft_charter(tmp_path, "x", "digits", terms).averaging.regroup == "never"


def test_a_charter_gets_cohorts_when_many_are_invited_unless_somebody_chose_otherwise(tmp_path):
    assert drafted(tmp_path, NAMES).averaging.regroup == "never"
    chosen = drafted(tmp_path, NAMES, regroup="each-round")
    assert change_draft(tmp_path, chosen, {"invited": NAMES}, []).averaging.regroup == "each-round"
    small = drafted(tmp_path, NAMES[:3])
    assert change_draft(tmp_path, small, {"invited": NAMES}, []).averaging.regroup == "never"
    named = change_draft(tmp_path, small, {"invited": NAMES}, ["averaging.regroup=each-round"])
    assert named.averaging.regroup == "each-round"


def test_no_combination_of_sixteen_members_averages_isolates_less_than_a_cohort(tmp_path):
    members = tuple(Member(name=name, peer_id=f"id-{name}", addresses=("",)) for name in NAMES)
    charter = drafted(tmp_path, NAMES).model_copy(update={"members": members})
    plan = GroupPlan.for_peer(charter, "id-m00")
    sums = np.array([np.isin(range(16), group) for number in range(60) for group in plan.groups(number)], float)
    # Every combination gives all members of a cohort the same weight, and enough rounds reach each single cohort.
    for cohort in plan.cohorts:
        assert len(cohort) >= 3
        assert (sums[:, cohort] == sums[:, cohort[:1]]).all()
    assert np.linalg.matrix_rank(sums) == len(plan.cohorts) == 5
    mixed = GroupPlan.for_peer(charter.model_copy(update={"averaging": drafted(tmp_path).averaging}), "id-m00")
    sums = np.array([np.isin(range(16), group) for number in range(60) for group in mixed.groups(number)], float)
    assert np.linalg.matrix_rank(sums) == 16
