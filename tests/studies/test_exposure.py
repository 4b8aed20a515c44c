"""Terms whose sums would show single rows or one member: a rule refuses them, or the verdict says so."""

import math
import re

import numpy as np
import pandas as pd
import pytest

from p2pfl.core.verdict import Verdict
from p2pfl.studies import HIDDEN, Balance, Cox, Describe, InformationValue, NoAnswer, Regression, Scorecard, Survival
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
    parts = with_events_at_two_members()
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
        (Regression, {"formula": "y ~ propensity", "where": "propensity > 0.1"}, Verdict.TOTALS),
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
    assert judge_study(study, 4).verdict is Verdict.PEOPLE


def with_lone_pair():
    """Return people with the flags a and b. Each is frequent, and only row 100 has both."""
    table = people()
    return table.assign(a=1 * (table.index <= 100), b=1 * ((table.index >= 100) & (table.index < 200)))


def test_weights_show_the_weight_of_a_lone_pair():
    table = with_lone_pair()
    study = Regression("y ~ a + b", weights="w")
    totals = dict(totals_of(study, shares(table)))
    mean_a, mean_b, _ = totals["means"] / 300
    all_weights, _ = totals["weights"]
    assert (totals["gram"][1] + mean_a * mean_b) * all_weights == pytest.approx(table.w[100])
    assert judge_study(study, 4).verdict is Verdict.PEOPLE


def covariance_of(answer):
    return answer.to_pandas("covariance").set_index("term").to_numpy(float)


def test_the_answer_of_a_plain_logistic_regression_shows_a_number_of_a_lone_pair():
    table = with_lone_pair()
    table["died"] = 1 * (table.x + 9 * table.y > 50)
    table.loc[100, "x"] = 63
    study = Regression("died ~ a + b + x", family="logistic")
    answer = answer_of(study, table)
    *others, slope = answer["coefficients"]["estimate"]
    variance = np.linalg.inv(covariance_of(answer))[1, 2]  # p (1 - p) of that row
    logit = 2 * np.arctanh(np.sqrt(1 - 4 * variance))
    assert (logit - sum(others)) / slope == pytest.approx(63)
    assert judge_study(study, 4).verdict is Verdict.PEOPLE


def test_robust_errors_show_the_residual_of_a_lone_pair():
    table = with_lone_pair()
    study = Regression("y ~ a + b", robust=True)
    answer = answer_of(study, table)
    x = np.c_[np.ones(300), table.a, table.b]
    gram = x.T @ x  # which all members know
    residual = table.y[100] - sum(answer["coefficients"]["estimate"])
    assert (gram @ covariance_of(answer) @ gram)[1, 2] == pytest.approx(residual**2)
    assert judge_study(study, 4).verdict is Verdict.PEOPLE


def test_an_interaction_shows_the_number_of_a_lone_pair():
    table = with_lone_pair()
    study = Regression("y ~ a + b:x")
    totals = dict(totals_of(study, shares(table)))
    mean_a, mean_product, _ = totals["means"] / 300
    assert 300 * (totals["gram"][1] + mean_a * mean_product) == pytest.approx(table.x[100])
    assert judge_study(study, 4).verdict is Verdict.PEOPLE


def test_interactions_single_out_a_row_by_common_values_so_a_policy_must_list_them():
    flags = np.random.default_rng(1).integers(2, size=(300, 5))
    flags[flags.all(1), 0] = 0
    flags[100] = 1
    table = people().join(pd.DataFrame(flags, columns=list("abcde")))
    study = Regression("y ~ a:b:c + d:e:x")
    totals = dict(totals_of(study, shares(table)))
    first_mean, second_mean, _ = totals["means"] / 300
    assert 300 * (totals["gram"][1] + first_mean * second_mean) == pytest.approx(table.x[100])
    assert study.expressions() == ("a:b:c", "d:e:x")


def test_functions_of_one_column_show_all_its_values_in_a_small_category():
    table = people().assign(x=np.geomspace(0.1, 20, 300), flag=0)
    flagged = [160, 190, 220, 250, 280]
    table.loc[flagged, "flag"] = 1
    study = Regression("y ~ flag + x + x^2 + x^3 + log(x) + log1p(x)")
    # The last member has all flagged rows, so each other member counts five.
    parts = [table[:70], table[70:140], table[140:]]
    totals = dict(totals_of(study, parts))
    means = totals["means"] / 300
    values, squares, cubes, logs, logs_1p = 300 * (totals["gram"][1:6] + means[0] * means[1:6])
    # Newton's identities give the polynomial whose roots are the five values.
    pairs = (values**2 - squares) / 2
    triples = (pairs * values - values * squares + cubes) / 3
    quadruples = np.exp(logs_1p) - 1 - values - pairs - triples - np.exp(logs)
    roots = np.roots([1, -values, pairs, -triples, quadruples, -np.exp(logs)])
    assert sorted(roots) == pytest.approx(list(table.x[flagged]))
    judgment = judge_study(study, 4)
    assert judgment.verdict is Verdict.PEOPLE
    assert not re.search("[a-z]", reword("zh", judgment.reason))
    assert study.expressions() == ("x + x^2 + x^3 + log(x) + log1p(x)",)
    assert Regression("y ~ flag + bs(x)").expressions() == ("bs(x, df = 3)",)


def test_the_verdict_says_that_balance_can_show_the_one_number_with_an_unusual_weight():
    table = people()
    table.loc[60:, "w"] = 1
    table.loc[~table.index.isin(range(59, 140)), "x"] = 0
    study = Balance(columns=["x"], by="group", weights="w")
    totals = totals_of(study, [table[start::3] for start in range(3)])
    plain, _, weighted, _ = (total for name, total in totals if name == "means")
    assert weighted[1] - plain[1] == pytest.approx((table.w[59] - 1) * table.x[59])
    reason = judge_study(study, 4).reason
    assert "weighted mean less the plain one" in reason
    assert not re.search("[a-z]", reword("zh", reason))


def test_a_poisson_model_shows_a_count_that_one_person_has():
    table = people().assign(visits=np.resize([0, 1, 1, 2, 0], 300))
    table.loc[100, "visits"] = 7
    study = Regression("visits ~ x", family="poisson")
    constant = dict(totals_of(study, shares(table)))["constant"]

    def part(count):
        return count * math.log(count) - count - math.lgamma(count + 1)

    ones, twos = np.mgrid[:300, :300]
    rest = constant - ones * part(1) - twos * part(2)
    assert [count for count in range(3, 30) if (abs(rest - part(count)) < 1e-9).any()] == [7]
    assert judge_study(study, 4).verdict is Verdict.PEOPLE


def test_five_rows_of_one_person_pass_as_many():
    table = people().assign(person=np.arange(300) // 5, rare=lambda each: 1 * (each.person == 20))
    study = Regression("y ~ rare", cluster="person")
    estimates = answer_of(study, table)["coefficients"]["estimate"]
    assert sum(estimates) == pytest.approx(table.y[100:105].mean())
    assert judge_study(study, 4).verdict is Verdict.PEOPLE


@pytest.mark.parametrize(
    ("study", "verdict"),
    [
        (Regression("y ~ a + b + x + x^2 + offset(w)"), Verdict.TOTALS),
        (Regression("y ~ ."), Verdict.TOTALS),
        (Regression("y ~ a", family="logistic", robust=True), Verdict.TOTALS),
        (Cox("Surv(days, died) ~ a"), Verdict.TOTALS),
        (Survival(time="days", event="died", by="a"), Verdict.TOTALS),
        (Scorecard(target="died", columns=["a"]), Verdict.TOTALS),
        (Regression("y ~ a", weights="w"), Verdict.PEOPLE),
        (Regression("y ~ .", family="logistic"), Verdict.PEOPLE),
        (Regression("y ~ a + offset(w)", family="logistic"), Verdict.PEOPLE),
        (Regression("y ~ a + x", family="ordinal"), Verdict.PEOPLE),
        (Regression("y ~ ns(x, 3)", family="multinomial"), Verdict.PEOPLE),
        (Cox("Surv(days, died) ~ a + x"), Verdict.PEOPLE),
        (Cox("Surv(entry, days, died) ~ a"), Verdict.PEOPLE),
        (Cox("Surv(days, died) ~ a", cluster="person"), Verdict.PEOPLE),
        (Survival(time="days", event="died", start="entry"), Verdict.PEOPLE),
        (Scorecard(target="died"), Verdict.PEOPLE),
    ],
)
def test_three_columns_in_a_product_or_several_rows_of_a_person_can_show_people(study, verdict):
    judgment = judge_study(study, 4)
    assert judgment.verdict is verdict
    assert not re.search("[a-z]", reword("zh", judgment.reason))


def test_the_verdict_says_that_rough_counts_can_show_the_class_of_a_rare_row():
    usual = pd.DataFrame({"job": ["baker"] * 20 + ["clerk"] * 20, "died": [0, 1] * 20})
    judge = pd.DataFrame({"job": ["judge"], "died": [1]})
    study = InformationValue(target="died", columns=["job"])
    totals = dict(totals_of(study, [usual, usual, pd.concat([usual, judge])]))
    survivors, dead = totals["bins"].reshape(-1, 2).sum(0) - totals["rough"].reshape(-1, 2).sum(0)
    assert (survivors, dead) == (0, 1)
    assert "class of a small bin's rows" in judge_study(study, 3).reason


def with_events_at_two_members():
    first, second, *others = shares(people())
    return [first.assign(died=0), second.assign(died=0), *others]


def test_a_cox_model_needs_three_members_with_events():
    parts = with_events_at_two_members()
    study = Cox("Surv(x, died) ~ y")
    with pytest.raises(NoAnswer, match=r"fewer than 3 members.*--open-sums"):
        answer_of(study, parts)
    assert "newton" not in dict(totals_of(study, parts))
    assert answer_of(study.changed(open_sums=True), parts)["fit"]["rows"] == [300]


def test_the_log_rank_test_is_hidden_unless_three_members_have_events():
    parts = with_events_at_two_members()
    study = Survival(time="x", event="died", by="group", every_event=True)
    answer = answer_of(study, parts)
    assert answer["test"]["p"] == [HIDDEN]
    assert answer["curves"].rows
    assert "--open-sums" in " ".join(answer.notes)
    assert "log-rank" not in dict(totals_of(study, parts))
    assert 0 < answer_of(study.changed(open_sums=True), parts)["test"]["p"][0] < 1
