"""Curves and Cox models: ties, medians, given times, late entry, competing events, weights, and their rules.

Figures of R are from its package survival 3.5-3, on `patients()` with `member` as in `shares`.
"""

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from statsmodels.duration.survfunc import CumIncidenceRight

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.studies import HIDDEN, NoAnswer
from tests.studies.tables import answer_of, cancer, shares, totals_of

close = np.testing.assert_allclose


def patients():
    """The breast cancer study in months, with made-up starts, weights, families and competing events."""
    table = cancer().assign(time=cancer().time // 30 + 1)
    row = np.arange(len(table))
    table = table.assign(start=table.time * (row % 3) // 4, w=0.3 + row * 7 % 11 / 4, family=row // 2)
    return table.assign(cause=table.cens * (1 + (row % 3 == 0)))


def curve(table, **terms):
    return answer_of(studies.Survival(**{"time": "time", "event": "cens"} | terms), table, 3)


def cox(formula, table, **terms):
    return answer_of(studies.Cox(formula, **terms), table, 3)


def test_the_default_curve_is_that_of_kaplan_and_meier_in_whole_years():
    table = cancer().assign(time=np.ceil(cancer().time / 365).clip(upper=5))
    answer = curve(table)
    wanted = sm.SurvfuncRight(table.time, table.cens)
    assert answer["curves"]["time"] == [1, 2, 3, 4, 5]
    close([answer["curves"]["survival"], answer["curves"]["error"]], [wanted.surv_prob, wanted.surv_prob_se])


def test_a_median_is_empty_only_if_it_is_not_reached():
    table = patients()
    severe = table[table.pnodes > 3]
    close(curve(severe)["groups"]["median time"], sm.SurvfuncRight(severe.time, severe.cens).quantile(0.5), atol=2)
    early = curve(table.assign(cens=table.cens * (table.time < 20)))
    assert early["groups"].rows[0][3:] == [None] * 3
    # The last few events take this curve below 0.5.
    late = pd.DataFrame({"time": np.arange(1, 91), "cens": np.r_[[1] * 30, [0] * 56, [1] * 4]})
    groups = curve(late.sample(frac=1, random_state=0))["groups"]
    assert groups["median time"] == [HIDDEN]
    assert groups.is_hidden(0, groups.columns.index("median time"))


def test_no_median_or_limit_comes_from_an_interval_that_is_too_rough_to_show():
    # The upper limit is 1,977. The last interval, in which most rows are censored, would put it at 1,814.
    answer = curve(cancer().query("pnodes > 1"))
    assert answer["curves"]["time"][-1] == 1701
    assert answer["groups"].rows[0][3::2] == [1601, HIDDEN]
    assert any(note.startswith("A curve ends before its last events") for note in answer.notes)


def test_a_curve_of_one_point_gives_no_median():
    answer = curve(pd.DataFrame({"time": np.arange(1, 25), "cens": 1}).sample(frac=1, random_state=0))
    assert len(answer["curves"]["time"]) == 1
    assert answer["groups"]["median time"] == [HIDDEN]


@pytest.mark.parametrize(("later_event", "median"), [(0, 12), (1, 18)])
def test_a_curve_at_exactly_one_half_has_the_median_of_r(later_event, median):
    table = pd.DataFrame({"time": np.arange(1, 25), "cens": [1] * 12 + [0] * 11 + [later_event]})
    assert curve(table.sample(frac=1, random_state=0), every_event=True, min_rows=1)["groups"]["median time"] == [
        median
    ]


def test_a_curve_ends_before_an_interval_in_which_most_rows_are_censored():
    table = pd.DataFrame({"time": np.arange(1, 401), "cens": np.r_[[1] * 50, np.arange(350) % 35 == 20]})
    assert max(curve(table.sample(frac=1, random_state=0))["curves"]["time"]) <= 50


def test_a_weighted_curve_with_late_entry_is_that_of_r():
    # f <- survfit(Surv(start, time, cens) ~ 1, d, weights=w, id=seq_along(w), robust=TRUE, conf.type="log-log")
    answer = curve(patients(), start="start", weights="w", times=[0.5, 24, 999], every_event=True)
    before, within, beyond = answer["times"].rows
    close(within[3:], [0.686587006, 0.0228390513, 0.639407504, 0.728939829], rtol=1e-7)  # summary(f, times=24)
    assert answer["groups"].rows[0][3:] == [49, 41, 59]
    assert (before[3], beyond[2:4]) == (1, [0, None])


def test_cumulative_incidence_is_that_of_statsmodels():
    table = patients()
    wanted = CumIncidenceRight(table.time, table.cause)
    terms = {"event": "cause", "positive": "1", "competing": ["2"], "times": [24]}
    at = wanted.times.searchsorted(24)
    for every_event, tolerance in ((True, 1e-9), (False, 0.01)):
        at_time = curve(table, every_event=every_event, **terms)["incidence_times"]
        close(at_time["incidence"], [each[at] for each in wanted.cinc], rtol=tolerance)
        close(at_time["error"], [each[at] for each in wanted.cinc_se], rtol=tolerance)
    with pytest.raises(InvalidConfig, match="--competing cannot be '1'; choose among 0, 2"):
        curve(table, **terms | {"competing": ["1"]})


def test_close_times_do_not_show_on_which_day_an_event_was():
    study = studies.Survival(time="time", event="cens", times=[500, 500.2, 500.4, 900])
    tables = [cancer().astype({"time": float}) for _ in range(2)]
    for table, time in zip(tables, (500.1, 500.3), strict=True):
        table.loc[0, ["time", "cens"]] = time, 1
    first, second = ([label for label, _ in totals_of(study, shares(table, 3))] for table in tables)
    assert first == second
    assert [cell == HIDDEN for cell in answer_of(study, tables[0], 3)["times"]["survival"]] == [
        False,
        True,
        True,
        False,
    ]
    assert "times(500,500.2,500.4,900)" in study.expressions()


def test_given_times_do_not_find_the_last_event():
    last = cancer().time[cancer().cens == 1].max()
    assert curve(cancer(), times=[1000, last - 1, last + 1])["times"]["survival"][1:] == [HIDDEN] * 2


def test_a_weighted_curve_does_not_show_the_weight_of_one_censored_row():
    table = patients().assign(time=lambda each: each.time // 12 + 1)
    table.loc[table.time < 4, "cens"] = 1
    table.loc[table.index[table.time == 1][0], "cens"] = 0
    assert curve(table)["curves"]["time"][0] == 1
    assert curve(table, weights="w")["curves"]["time"][0] > 3


def test_very_light_rows_are_no_cover_in_a_weighted_curve():
    table = patients().assign(cens=1, w=lambda each: np.where(each.index % 10 == 0, 1, 1e-9))
    assert all(events > 4.9 or events < 0.1 for events in curve(table, weights="w")["curves"]["events"])


def test_too_few_events_get_advice_that_works():
    table = patients().assign(cens=lambda each: 1 * (each.index % 76 == 0))
    with pytest.raises(NoAnswer, match="--every-event"):
        curve(table.assign(time=table.time + 100 * table.cens + table.index / 1000))
    assert len(curve(table, every_event=True)["curves"].rows) > 5
    table = table.assign(cens=1 * (table.index < 2))
    with pytest.raises(NoAnswer, match="lower --min-rows"):
        curve(table, every_event=True)
    assert curve(table, min_rows=1)["groups"]["events"] == [2]


def test_a_row_must_end_after_its_start():
    with pytest.raises(InvalidConfig, match="'time' is not after 'start'"):
        curve(patients().assign(start=12), start="start")


def test_a_cox_model_with_everything_is_that_of_r():
    # f <- coxph(Surv(start, time, cens) ~ age + tgrade + strata(horTh, member), d,
    #            weights=w, cluster=paste(member, family))
    formula = "Surv(start, time, cens) ~ age + tgrade + strata(horTh)"
    answer = cox(formula, patients(), weights="w", cluster="family", zph="log")
    close(answer["coefficients"]["estimate"], [-0.00144163444, 0.932804086, 1.10474156], rtol=1e-6)
    close(answer["coefficients"]["error"], [0.00692807139, 0.268038312, 0.280132278], rtol=1e-6)
    close([*answer["fit"]["AIC"], *answer["fit"]["Wald"]], [3994.73862, 15.6268157], rtol=1e-6)
    close(answer["zph"]["chi-squared"], [22.2875805, 18.4492574, 39.3591284], rtol=1e-6)  # cox.zph(f, "log")


def test_the_test_of_proportional_hazards_on_the_scale_km_is_close_to_that_of_r():
    # cox.zph(coxph(Surv(time, cens) ~ age + tgrade + strata(member), d))
    close(
        cox("time + cens ~ age + tgrade", patients(), zph="km")["zph"]["chi-squared"],
        [7.7869607, 13.0952067, 20.0335835],
        rtol=0.03,
    )


def test_one_late_event_may_not_decide_the_test_of_proportional_hazards():
    table = patients()
    table.loc[0, ["time", "cens"]] = 1e5, 1
    with pytest.raises(NoAnswer, match=r"single event decides .* --zph km"):
        cox("time + cens ~ age", table, zph="identity")
    assert cox("time + cens ~ age", table, zph="km")["zph"]["term"] == ["age", "GLOBAL"]


@pytest.mark.parametrize("formula", ["site + age + pnodes", "age + site + pnodes", "age + pnodes + shifted"])
def test_what_is_constant_in_each_member_has_no_estimate_and_changes_no_other(formula):
    parts = [part.assign(site=at / 7, shifted=part.age + at) for at, part in enumerate(shares(patients(), 3))]
    estimates = cox(f"time + cens ~ {formula}", parts).to_pandas().set_index("term").estimate
    close(estimates.dropna(), cox("time + cens ~ age + pnodes", parts)["coefficients"]["estimate"], rtol=1e-7)
    with pytest.raises(NoAnswer, match="site does not vary"):
        cox("time + cens ~ site", parts)


def test_few_censored_rows_are_covered_by_the_times_of_the_others():
    table = patients().assign(cens=lambda each: 1 * (each.index > 1))
    assert cox("time + cens ~ age", table)["fit"]["events"] == [684]
    with pytest.raises(NoAnswer, match=r"too few rows differ .* its time"):
        cox("time + cens ~ age", table.assign(time=1))
    with pytest.raises(NoAnswer, match="too few"):
        cox("time + cens ~ age", table.assign(cens=1 - table.cens))


def test_strata_and_starts_may_not_single_out_rows():
    table = patients().assign(alone=lambda each: each.index.to_numpy().clip(1))
    with pytest.raises(NoAnswer, match=r"too few events .* beside them"):
        cox("time + cens ~ age + strata(alone)", table.assign(cens=1, time=table.index + 1))
    # The column follows the period of time in all rows but one.
    is_late = 1 * (table.age > 50)
    table = table.assign(start=1000 * is_late, time=table.time + 1000 * is_late, old=is_late)
    table.loc[0, "old"] = 1 - is_late[0]
    with pytest.raises(NoAnswer, match="too few rows differ in old from the others at risk"):
        cox("Surv(start, time, cens) ~ old + pnodes", table)


def test_a_member_without_rows_changes_nothing():
    parts = shares(patients(), 3)
    for study in (
        studies.Cox("Surv(start, time, cens) ~ age + strata(horTh)", weights="w", cluster="family", zph="km"),
        studies.Survival(time="time", event="cens", start="start", weights="w", times=[24], by="horTh"),
    ):
        without = answer_of(study, parts)
        with_empty = answer_of(study.changed(where="tsize < 999"), [*parts, parts[0].assign(tsize=999)])
        close(with_empty.to_pandas().iloc[:, 1:], without.to_pandas().iloc[:, 1:], rtol=1e-9)


def test_the_log_rank_test_with_late_entry_is_that_of_statsmodels():
    table = patients().assign(start=lambda each: each.start + 0.5)
    wanted = sm.duration.survdiff(
        table.time.values, table.cens.values, table.horTh.to_numpy(str), entry=table.start.values
    )
    close(curve([table], start="start", by="horTh")["test"]["statistic"], wanted[0], rtol=1e-9)
