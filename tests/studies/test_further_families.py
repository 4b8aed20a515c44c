"""Negative binomial, multinomial, ordinal and mixed models against R. Its figures stand below their calls."""

import numpy as np
import pandas as pd
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.studies import Mixed, NoAnswer, Regression
from p2pfl.studies.job.model import StudyModel
from p2pfl.tables.table import read_table
from tests.studies.samples import model_of
from tests.studies.tables import _file, answer_of, cancer, members_of, shares, survey


def assert_equals_r(tables, estimates, errors, tolerance=1e-5):
    rows = np.array([row[1:3] for table in tables for row in table.rows])
    assert np.abs((rows[:, 0] - estimates) / errors).max() < tolerance
    assert rows[:, 1] == pytest.approx(errors, rel=tolerance)


def people(rows=300):
    draw = np.random.default_rng(0)
    table = pd.DataFrame({"x": draw.normal(size=rows), "ward": np.arange(rows) // 5})
    return table.assign(y=table.x + draw.normal(size=rows), grade=draw.choice(["low", "mid", "top"], rows))


def test_negative_binomial_is_that_of_glm_nb():
    visits = _file("statsmodels", "randhie/randhie.csv").iloc[::10]  # The RAND Health Insurance Experiment
    study = Regression("mdvis ~ lncoins + idp + offset(log1p(disea))", family="negative-binomial")
    answer = answer_of(study, visits)
    # glm.nb(mdvis ~ lncoins + idp + offset(log1p(disea)), control = glm.control(1e-13, 100))
    estimates = [-1.05493783, -0.0796568277, -0.216395551]
    assert_equals_r([answer["coefficients"]], estimates, [0.0483593805, 0.0161084196, 0.0726180582])
    figures = [answer["fit"][name][0] for name in ("theta", "error of theta", "deviance", "AIC")]
    # R takes the error of theta from its last step but one.
    assert figures == pytest.approx([0.654261694, 0.0286317511, 2305.32157, 9187.10434], rel=1e-5)
    expected = np.exp(estimates[0] + visits[["lncoins", "idp"]] @ estimates[1:]) * (1 + visits.disea)
    assert model_of(answer).predict(members_of(study, [visits])["bank-0"]) == pytest.approx(expected.to_numpy())


def test_counts_without_overdispersion_are_sent_to_poisson():
    table = people().assign(y=np.random.default_rng(0).binomial(6, 0.5, 300))
    with pytest.raises(NoAnswer, match="use --family poisson"):
        answer_of(Regression("y ~ x", family="negative-binomial"), table)
    assert answer_of(Regression("y ~ x", family="poisson"), table)["fit"]["rows"] == [300]


def test_multinomial_is_that_of_multinom():
    table = survey().head(1500)
    study = Regression("religious ~ age + any", family="multinomial")
    answer = answer_of(study, table)
    # multinom(factor(religious) ~ age + any, reltol = 1e-16, maxit = 1000)
    estimates = [-0.0596288164, 0.0333025044, -0.131090613, -0.239947897, 0.0487768638, -0.616030035]
    estimates += [-2.69664245, 0.0931972984, -1.17543399]
    errors = [0.355723462, 0.0126400808, 0.167414528, 0.350587106, 0.0124306316, 0.169419718]
    errors += [0.456148108, 0.0152929118, 0.246388632]
    assert_equals_r([answer["coefficients"]], estimates, errors)
    assert answer["fit"]["AIC"] == pytest.approx([3747.07387])
    assert answer["tests"]["df"] == [3, 3]
    first = model_of(answer).predict(members_of(study, [table])["bank-0"])[0]
    assert first == pytest.approx([0.141118462, 0.326731424, 0.414315236, 0.117834878], rel=1e-5)


def test_ordinal_is_that_of_polr():
    table = survey().head(1500)
    study = Regression("rate_marriage ~ age + any", family="ordinal")
    answer = answer_of(study, table)
    # polr(factor(rate_marriage) ~ age + any, Hess = TRUE, control = list(reltol = 1e-16, ndeps = rep(1e-5, 6)))
    estimates = [-0.0159205245, -1.37537315, -5.41041957, -3.72893313, -2.23755667, -0.485817667]
    errors = [0.00706971283, 0.110165879, 0.311860409, 0.237714388, 0.218923242, 0.210915431]
    assert_equals_r([answer["coefficients"], answer["thresholds"]], estimates, errors)
    assert answer["fit"]["AIC"] == pytest.approx([3534.96807])
    first = model_of(answer).predict(members_of(study, [table])["bank-0"])[0]
    assert first == pytest.approx([0.0068232997, 0.0287794999, 0.105313228, 0.345096747, 0.513987226], rel=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("family", ["multinomial", "ordinal"])
def test_a_model_with_classes_predicts_a_file_and_refuses_onnx(family, tmp_path):
    answer = answer_of(Regression("religious ~ age", family=family), survey())
    model = StudyModel(model_of(answer))
    survey().head(3).assign(age=[20, None, 40]).to_csv(tmp_path / "new.csv", index=False)
    inputs, problems = model.encode(read_table(tmp_path / "new.csv", model.columns, model.options, every_row=True))
    assert list(problems) == [1]
    usable = inputs.take(np.array([0, 2]))
    assert model.predict(usable).sum(1) == pytest.approx([1, 1])
    assert np.sign(model.effects(usable, np.array([3, 3]))).tolist() == [[-1], [1]]  # The old are more religious.
    with pytest.raises(InvalidConfig, match="cannot be written as ONNX"):
        model.export(tmp_path / "model.onnx")


def test_the_alphabet_is_no_order_of_classes():
    study = Regression("grade ~ x", family="ordinal")
    with pytest.raises(InvalidConfig, match="--levels grade="):
        answer_of(study, people())
    answer = answer_of(study.changed(levels={"grade": ["low", "mid", "top"]}), people())
    assert answer["thresholds"]["term"] == ["low|mid", "mid|top"]


def test_a_small_class_is_refused():
    table = people()
    table.loc[:1, "grade"] = "odd"
    study = Regression("grade ~ x", family="multinomial")
    with pytest.raises(NoAnswer, match="too few rows have grade = odd; leave them out by --where"):
        answer_of(study, table)
    assert model_of(answer_of(study.changed(where="grade != 'odd'"), table)).about.classes == ("low", "mid", "top")


@pytest.mark.parametrize("terms", [{"robust": True}, {"weights": "w"}, {"cluster": "c"}, {"member_intercepts": True}])
def test_an_option_that_would_be_ignored_is_refused(terms):
    with pytest.raises(InvalidConfig, match="has no --"):
        Regression("y ~ x", family="ordinal", **terms)


# lmer(log(invest) ~ log(value) + capital + (1 | firm), REML = ...), with bobyqa and rhoend = 1e-12
LMER = {
    "REML": (
        [-1.14541298, 0.818133646, 0.000654303729],
        [0.512336164, 0.079552668, 9.17716551e-05],
        [0.349310257, 0.0774421029, 121.05484],
    ),
    "ML": (
        [-1.16561124, 0.821427962, 0.000654992641],
        [0.496117979, 0.0774043865, 9.11976242e-05],
        [0.304699791, 0.0766311161, 99.3145581],
    ),
}


@pytest.mark.parametrize("method", LMER)
def test_a_mixed_model_is_that_of_lmer(method):
    firms = _file("statsmodels", "grunfeld/grunfeld.csv")  # Grunfeld (1958)
    firms = firms.assign(firm=firms.index // 20)[firms.index % 20 >= firms.index // 20]  # 20 to 10 years of each
    parts = [firms[firms.firm < 2], firms[firms.firm.between(2, 5)], firms[firms.firm > 5]]
    answer = answer_of(Mixed("log(invest) ~ log(value) + capital + (1 | firm)", method=method), parts)
    estimates, errors, figures = LMER[method]
    assert_equals_r([answer["coefficients"]], estimates, errors)
    assert [*answer["variances"]["variance"], *answer["fit"]["AIC"]] == pytest.approx(figures, rel=1e-5)


def test_members_as_clusters_are_those_of_lmer():
    answer = answer_of(Mixed("log(time) ~ age + horTh", member_clusters=True), shares(cancer(), 5))
    # lmer(log(time) ~ age + horTh + (1 | share))
    estimates = [6.62680689, 0.00199363501, 0.163432754]
    assert_equals_r([answer["coefficients"]], estimates, [0.182388427, 0.00324102852, 0.0682632453])
    assert answer["variances"]["variance"] == pytest.approx([0.0207069851, 0.679255013], rel=1e-5)


@pytest.mark.parametrize(
    "study",
    [
        Mixed("y ~ x + (1 | ward)"),
        Mixed("y ~ x", member_clusters=True),
        Regression("grade ~ x", family="multinomial"),
        Regression("grade ~ x", family="ordinal", levels={"grade": ["low", "mid", "top"]}),
        Regression("visits ~ x", family="negative-binomial"),
    ],
)
def test_a_filter_may_leave_a_member_without_rows(study):
    table = people().assign(visits=np.random.default_rng(0).geometric(0.2, 300))
    parts = [part.assign(site=at) for at, part in enumerate(shares(table))]
    assert answer_of(study.changed(where="site > 0"), parts)["fit"]["rows"] == [300 - len(parts[0])]


def test_clusters_that_do_not_differ_give_a_plain_regression():
    table = people()
    table["y"] -= table.groupby("ward").y.transform("mean")
    answer = answer_of(Mixed("y ~ x + (1 | ward)"), table)
    plain = answer_of(Regression("y ~ x"), table)
    assert answer["variances"]["variance"][0] == 0
    assert answer["coefficients"]["error"] == pytest.approx(plain["coefficients"]["error"])


def test_a_members_own_mean_must_not_be_about_few_rows():
    parts = [part.assign(flag=(np.arange(len(part)) < 9).astype(float)) for part in shares(people())]
    parts[1]["flag"] = (np.arange(len(parts[1])) < 1).astype(float)
    with pytest.raises(NoAnswer, match="own mean of some column"):
        answer_of(Mixed("y ~ x + flag", member_clusters=True), parts)
    assert answer_of(Regression("y ~ x + flag", member_intercepts=True), parts)["fit"]["rows"] == [300]


@pytest.mark.parametrize(
    ("wards", "problem"),
    [
        (np.zeros(300), "too few clusters"),
        (np.arange(300).clip(1), "too few rows share a cluster"),
        (np.arange(300), "some with several rows"),
    ],
)
def test_clusters_that_single_out_rows_or_say_nothing_are_refused(wards, problem):
    with pytest.raises(NoAnswer, match=problem):
        answer_of(Mixed("y ~ x + (1 | ward)"), people().assign(ward=wards))


def test_an_outcome_that_is_constant_in_each_cluster_is_refused():
    with pytest.raises(NoAnswer, match="no variance within"):
        answer_of(Mixed("y ~ x + (1 | ward)"), people().assign(y=np.arange(300) // 5 % 7))
