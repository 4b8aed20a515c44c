"""The defenses of real peers in scenarios: the median over groups, and the reach of honest members."""

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.settings.charter_terms import draft_terms
from p2pfl.lab.simulate import simulate
from tests.lab.compared import MASKED, scenario

FIVE_GROUPS = {"topology": "groups", "group_size": 3}
MEDIAN = {"rule": "group-median"}


def final(run, column="loss"):
    return run.frame[column].iloc[-1]


def test_without_liars_the_median_trains_as_well_as_the_mean():
    terms = {"peers": 15, "averaging": FIVE_GROUPS, "training": {"rounds": 15}, "evaluation": {"times": 2}}
    mean, median = simulate(scenario(**terms)), simulate(scenario(defense=MEDIAN, **terms))
    assert final(median, "accuracy") > final(mean, "accuracy") - 0.02


@pytest.mark.long
def test_real_peers_bear_two_liars_with_the_median():
    terms = {"peers": 15, "averaging": FIVE_GROUPS, "training": {"rounds": 2}, "evaluation": {"peers": 2}}
    lies = {"attack": "gaussian", "count": 2, "strength": 10.0}
    honest, spoiled = simulate(scenario(**terms)), simulate(scenario(attackers=lies, **terms))
    defended = simulate(scenario(defense=MEDIAN, engine="simnet", attackers=lies, **terms))
    assert final(defended) < 1.2 * final(honest) < 0.5 * final(spoiled)


def test_both_engines_move_a_false_average_to_the_same_place():
    terms = {
        "attackers": {"attack": "gaussian", "count": 1, "strength": 1e6}, "averaging": MASKED,
        "training": {"clip_norm": 0.5, "rounds": 2},
    }  # fmt: skip
    dense, peers = simulate(scenario(**terms)), simulate(scenario(engine="simnet", **terms))
    free = simulate(scenario(**terms | {"training": {"rounds": 2}}))
    assert final(dense) < 0.2 * final(free)
    # The liars draw different lies, which are as long.
    np.testing.assert_allclose(final(peers), final(dense), rtol=0.5)


@pytest.mark.long_except("ring")
@pytest.mark.parametrize("averaging", [MASKED, {"topology": "ring"}], ids=["groups", "ring"])
def test_far_averages_do_no_harm_on_either_engine(averaging):
    terms = {
        "attackers": {"attack": "gaussian", "count": 1, "strength": 1e6}, "averaging": averaging,
        "training": {"clip_norm": 2.0, "rounds": 3},
    }  # fmt: skip
    dense, peers = simulate(scenario(**terms)), simulate(scenario(engine="simnet", **terms))
    np.testing.assert_allclose(final(peers), final(dense), rtol=0.05)
    assert final(dense) < 1.05 * dense.frame["loss"].iloc[0]


def test_the_reach_changes_no_honest_run():
    masked = {"averaging": MASKED, "data": {"examples": 200}}
    wide, free = (simulate(scenario(training={"clip_norm": clip}, **masked)) for clip in (1e3, 0.0))
    np.testing.assert_allclose(wide.frame["loss"], free.frame["loss"], rtol=1e-5)


def test_a_draft_has_the_median_of_its_scenario_and_too_few_groups_are_refused():
    tables, _ = draft_terms(scenario(averaging=FIVE_GROUPS, defense=MEDIAN))
    assert tables["averaging"]["defense"] == "group-median"
    with pytest.raises(InvalidConfig, match="which needs 5 groups, but 12 members are only 4"):
        simulate(scenario(peers=12, averaging=FIVE_GROUPS, defense=MEDIAN, engine="simnet"))
    with pytest.raises(InvalidConfig, match=r"averaging.defense: leave it out; set defense.rule"):
        scenario(averaging=FIVE_GROUPS | {"defense": "group-median"})
