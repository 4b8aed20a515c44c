"""Table 1: its layout, standardized differences and weights."""

import numpy as np
import pandas as pd
import pytest
from statsmodels.stats.weightstats import DescrStatsW

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.studies import HIDDEN, NoAnswer
from tests.studies.tables import answer_of, cancer

WEIGHTED = studies.Describe(columns=["age", "tgrade"], by="horTh", weights="w")


def weighted():
    return cancer().assign(w=np.sqrt(cancer().tsize))


def mahalanobis(first, second):
    """Return the measure of Yang and Dalton (2012), from the shares of all levels but one."""
    covariance = sum(np.diag(shares) - np.outer(shares, shares) for shares in (first, second)) / 2
    return np.sqrt((first - second) @ np.linalg.solve(covariance, first - second))


def test_rounding_turns_no_quantile_count_or_constant_into_0():
    table = cancer().assign(dose=0.001, cost=np.where(cancer().index % 10, 0.25, 5000), w=1e-6)
    lines = answer_of(studies.Describe(columns=["dose", "cost"]), table)["table1"].rows
    assert [cell for _, cell in lines[1:]] == [
        "0.001000 (0.00)",
        "0.001000 [0.001000, 0.001000]",
        "503 (1,505)",
        "0.2500 [0.2500, 0.2500]",
    ]
    *_, treated = answer_of(studies.Describe(columns=["horTh"], weights="w"), table)["table1"].rows
    assert treated == ["  yes", "0.0002460 (35.9)"]


def test_table_1_has_even_decimals_missing_values_and_differences():
    table = cancer().assign(tgrade=cancer().tgrade.mask(cancer().index % 20 == 0))
    answer = answer_of(studies.Describe(columns=["age", "tgrade"], by="horTh"), table)
    assert answer["table1"].rows == [
        ["rows", "440", "246", "686", ""],
        ["age, mean (SD)", "51.06 (9.96)", "56.62 (9.41)", "53.05 (10.12)", "0.574"],
        ["  median [quartiles]", "50.00 [45.00, 59.00]", "58.00 [50.00, 63.00]", "53.00 [46.00, 61.00]", ""],
        ["tgrade, n (% of known)", "", "", "", "0.110"],
        ["  I", "47 (11.3)", "32 (13.7)", "79 (12.1)", ""],
        ["  II", "266 (63.8)", "153 (65.4)", "419 (64.4)", ""],
        ["  III", "104 (24.9)", "49 (20.9)", "153 (23.5)", ""],
        ["  missing", "23", "12", "35", ""],
    ]


def test_weighted_means_shares_and_differences_are_those_of_the_pooled_rows():
    answer = answer_of(WEIGHTED, weighted())
    groups = [group for _, group in weighted().groupby("horTh")]
    means = [DescrStatsW(group.age, group.w).mean for group in groups]
    variances = [DescrStatsW(group.age, group.w / group.w.mean(), ddof=1).var for group in groups]
    shares = [(group.groupby("tgrade").w.sum() / group.w.sum()).to_numpy() for group in groups]
    assert answer["numbers"]["mean"][:2] == pytest.approx(means, rel=1e-12)
    assert answer["numbers"]["deviation"][:2] == pytest.approx(np.sqrt(variances), rel=1e-12)
    assert answer["levels"]["share"][:6] == pytest.approx(np.ravel(shares), rel=1e-12)
    differences = [
        abs(means[0] - means[1]) / np.sqrt(np.mean(variances)),
        mahalanobis(shares[0][1:], shares[1][1:]),
        *(mahalanobis(shares[0][[at]], shares[1][[at]]) for at in range(3)),
    ]
    assert answer["differences"]["SMD"] == pytest.approx(differences, rel=1e-9)
    assert "weights(w)" in WEIGHTED.expressions()


def test_no_weighted_number_is_about_one_row():
    table = weighted()
    heavy = table.index[table.horTh == "yes"][0]
    with pytest.raises(NoAnswer, match="a single row outweighs"):
        answer_of(WEIGHTED, table.assign(w=table.w.mask(table.index == heavy, 1e6)))
    with pytest.raises(InvalidConfig, match="0 or negative"):
        answer_of(WEIGHTED, table.assign(w=table.w.mask(table.index == heavy, 0)))
    outweighs_its_group = table.assign(w=table.w.mask(table.index == heavy, 2000))
    lacks_one_value = pd.concat([table, table.loc[[heavy]].assign(age=np.nan, tgrade=None)])
    for each in (outweighs_its_group, lacks_one_value):
        answer = answer_of(WEIGHTED, each)
        assert answer["numbers"]["mean"][1:] == [HIDDEN]
        assert answer["levels"]["count"][3:] == [HIDDEN] * 4
        assert set(answer["differences"]["SMD"]) == {HIDDEN}


def test_hidden_cells_come_with_their_cause_and_a_step():
    table = cancer().assign(flag=(cancer().index < 3).astype(int))
    note, *_ = answer_of(studies.Describe(columns=["flag"], by="horTh"), table).notes
    assert "fewer than 5 rows once a member subtracts its own" in note
    assert "lower --min-rows" in note
