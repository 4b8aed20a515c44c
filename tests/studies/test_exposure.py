"""Terms whose sums would show single rows or one member: a rule refuses them, or the verdict says so."""

import re

import numpy as np
import pandas as pd
import pytest

from p2pfl.core.verdict import Verdict
from p2pfl.studies import HIDDEN, Balance, Describe, NoAnswer, Regression, Survival
from p2pfl.studies.verdict import judge_study
from p2pfl.web.language import reword
from tests.studies.tables import answer_of, shares, totals_of


def people():
    draw = np.random.default_rng(0)
    columns = {"x": draw.normal(50, 9, 300), "y": draw.normal(size=300), "w": draw.uniform(1, 2, 300)}
    return pd.DataFrame(columns).assign(group=np.resize(["a", "b"], 300), died=draw.integers(2, size=300))


def weaker_settings(study, members):
    weaker = judge_study(study, members).weaker
    assert all(reword("zh", each.consequence) != each.consequence for each in weaker)
    return [each.setting for each in weaker]


def test_open_sums_need_a_person_among_many_members_too():
    study = Describe(columns=["x"], where="age > 90")
    assert weaker_settings(study, 9) == []
    assert weaker_settings(study.changed(open_sums=True), 9) == ["study.open_sums"]


def test_own_intercepts_need_three_members_with_events():
    first, second, *others = shares(people())
    parts = [first.assign(died=0), second.assign(died=0), *others]
    study = Regression("died ~ x", family="logistic", member_intercepts=True)
    with pytest.raises(NoAnswer, match="fewer than 3 members"):
        answer_of(study, parts)
    assert "gram" not in dict(totals_of(study, parts))
    for advice in ({"member_intercepts": None}, {"open_sums": True}):
        assert answer_of(study.changed(**advice), parts)["fit"]["rows"] == [300]


@pytest.mark.parametrize("terms", [{"family": "logistic"}, {"family": "poisson"}, {"where": "age > 90"}, {"by": "job"}])
def test_own_intercepts_that_give_own_figures_away_need_a_person(terms):
    study = Regression("y ~ x", member_intercepts=True)
    assert weaker_settings(study, 4) == []
    assert weaker_settings(study.changed(**terms), 4) == ["study.member_intercepts"]


@pytest.mark.parametrize(
    ("kind", "terms", "verdict"),
    [
        (Describe, {"columns": ["propensity"]}, Verdict.PEOPLE),
        (Regression, {"formula": "y ~ propensity + ns(propensity, 3)"}, Verdict.PEOPLE),
        (Survival, {"time": "ATE", "event": "died", "weights": "ATE"}, Verdict.PEOPLE),
        (Regression, {"formula": "y ~ propensity", "weights": "ATE", "where": "propensity > 0.1"}, Verdict.TOTALS),
        (Balance, {"columns": ["x"], "by": "treated", "weights": "ATO"}, Verdict.TOTALS),
    ],
)
def test_a_quantile_of_a_propensity_score_can_show_a_whole_row(kind, terms, verdict):
    judgment = judge_study(kind(**terms, propensity="a1b2"), 4)
    assert judgment.verdict is verdict
    assert reword("zh", judgment.reason) != judgment.reason


def test_tiny_weights_are_no_cover_for_two_rows_of_a_group():
    table = people()
    table.loc[table.group == "b", "w"] *= 1e-9
    table.loc[[101, 201], "w"] = 1
    numbers = answer_of(Describe(columns=["x"], by="group", weights="w"), table)["numbers"]
    usual, of_two_rows = numbers["mean"]
    assert usual == pytest.approx(np.average(table.x[::2], weights=table.w[::2]))
    assert of_two_rows == HIDDEN


def test_a_spline_shows_a_lone_flagged_row_so_a_policy_must_list_it():
    table = people().assign(x=np.arange(300) * 7 % 300.0, flag=0)
    table.loc[table.x.isin([17, *range(280, 300)]), "flag"] = 1
    study = Regression("y ~ flag + bs(x, df = 10, degree = 1)")
    totals = dict(totals_of(study, shares(table)))
    means = totals["means"] / 300
    share_of_way = 300 * (totals["gram"][1] + means[0] * means[1])
    notes = " ".join(answer_of(study, table).notes)
    first_knot, boundary = map(float, re.findall(r"knots = c\(([\d.]+)", notes))
    assert boundary + share_of_way * (first_knot - boundary) == pytest.approx(17)
    assert study.expressions() == ("bs(x, df = 10, degree = 1)",)
