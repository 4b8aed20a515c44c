"""Approximations against exact values, on real tables with ties and rare values, among unequal and small members."""

from itertools import pairwise

import numpy as np
import pytest
from scipy import stats
from sklearn.metrics import roc_auc_score

from p2pfl import studies
from p2pfl.studies import HIDDEN
from tests.studies.tables import _file, answer_of, cancer, survey

pytestmark = pytest.mark.long

TABLES = {
    "cancer": (cancer, "cens", ["age", "tsize", "pnodes", "progrec"]),
    "arrests": (lambda: _file("lifelines", "rossi.csv"), "arrest", ["age", "prio", "race", "mar"]),
    "survey": (survey, "any", ["score", "yrs_married", "rate_marriage", "educ"]),
}
SHARES = {"even": [1, 1, 1], "one large": [18, 1, 1], "many": [1] * 8}
QUANTILES = [0.05, 0.25, 0.5, 0.75, 0.95]


@pytest.fixture(params=[(name, rows) for name in TABLES for rows in (100, 400)] + [("survey", 6366)], ids=str)
def sample(request):
    name, rows = request.param
    load, target, columns = TABLES[name]
    table = load().sample(rows, random_state=0)
    mirrored = {f"minus {column}": -table[column] for column in columns}
    return table.assign(**mirrored), target, columns


@pytest.fixture(params=SHARES)
def parts(request, sample):
    table = sample[0]
    ends = np.cumsum([0, *SHARES[request.param]]) * len(table) // sum(SHARES[request.param])
    return [table.iloc[begin:end] for begin, end in pairwise(ends)]


def test_a_quantile_is_exact_or_hidden(sample, parts):
    table, _, columns = sample
    answer = answer_of(studies.Describe(columns=columns, quantiles=QUANTILES), parts)
    quantiles = answer.to_pandas("numbers").iloc[:, -len(QUANTILES) :].to_numpy(float)
    is_shown = ~np.isnan(quantiles)
    np.testing.assert_allclose(quantiles[is_shown], table[columns].quantile(QUANTILES).T.values[is_shown], rtol=1e-12)
    if min(map(len, parts)) >= 10:
        assert is_shown[:, 2].all()
    if len(table) >= 400:
        assert is_shown[:, 1:4].all()


def test_auc_and_u_are_near_and_ks_is_within_its_bounds(sample, parts):
    table, target, columns = sample
    if min(map(len, parts)) < 10:
        with pytest.raises(studies.NoAnswer, match="too few rows"):
            answer_of(studies.Evaluate(score=columns[0], target=target), parts)
        return
    tolerance = {100: 0.012, 400: 0.001, 6366: 0.0001}[len(table)]
    tests = answer_of(studies.Compare(columns=columns[:2], by=target), parts).to_pandas().set_index(["column", "test"])
    for name in columns[:2]:
        answer = answer_of(studies.Evaluate(score=name, target=target), parts)
        assert answer["metrics"]["AUC"][0] == pytest.approx(roc_auc_score(table[target], table[name]), abs=tolerance)
        others, events = (group for _, group in table.groupby(target)[name])
        ks = stats.ks_2samp(others, events).statistic
        ((least, most),) = answer["ks"].rows
        assert least - 1e-12 <= ks <= most + 1e-12
        assert answer["metrics"]["KS"][0] in (HIDDEN, pytest.approx(ks, abs=0.05))
        if (name, "Mann-Whitney U") in tests.index:
            u = stats.mannwhitneyu(others, events).statistic
            assert tests.statistic[name, "Mann-Whitney U"] == pytest.approx(
                u, abs=tolerance * len(others) * len(events)
            )


@pytest.mark.parametrize("sample", [*((name, 400) for name in TABLES), ("survey", 6366)], ids=str, indirect=True)
def test_an_information_value_hardly_depends_on_the_direction_of_its_number(sample, parts):
    table, target, columns = sample
    mirrored = [f"minus {name}" for name in columns]
    answer = answer_of(studies.InformationValue(target=target, columns=[*columns, *mirrored]), parts)
    values = dict(zip(answer["values"]["column"], answer["values"]["IV"], strict=True))
    tolerance = 0.05 if len(table) == 400 else 0.01
    assert [values[name] for name in mirrored] == pytest.approx([values[name] for name in columns], abs=tolerance)
