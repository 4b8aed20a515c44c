"""Filters with alternatives, the same rows for several models, and columns that are derived or come from a model."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
import tomlkit

from p2pfl import studies
from p2pfl.core.config import Policy
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.consortium.policies import _against_terms, absent_columns
from p2pfl.studies.expressions.filters import matches, parse_filter
from p2pfl.studies.job.kind import KIND, save_answer
from p2pfl.studies.job.rows import prepared_rows
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.studies.tables import answer_of, cancer, members_of, shares

TREATMENT = "horTh ~ age + menostat + tgrade + pnodes"


@pytest.mark.parametrize(
    ("where", "query"),
    [
        ("age < 40 or age > 60 and tgrade == 'II'", "age < 40 or (age > 60 and tgrade == 'II')"),
        ("(age < 40 | age > 60) & tgrade %in% c('I', 'III')", "(age < 40 or age > 60) and tgrade != 'II'"),
        ("pnodes in (1, 2) or tgrade not in ('I', 'II')", "pnodes <= 2 or tgrade == 'III'"),
        ("pnodes not in (1, 2)", "pnodes > 2"),
    ],
)
def test_a_filter_selects_the_rows_that_r_selects(where, query):
    table = cancer().assign(pnodes=cancer().pnodes.where(cancer().index % 7 > 0))
    (rows,) = members_of(studies.Describe(columns=["tsize"], where=where), [table]).values()
    assert matches(parse_filter(where), rows).tolist() == table.eval(query).tolist()


@pytest.mark.parametrize(
    "where", ["age > 60 or age < 26", "age in (21, 50)", "cens == 1 and (age > 60 or (age > 70 or age < 31))"]
)
def test_an_alternative_may_not_add_a_few_rows(where):
    with pytest.raises(studies.NoAnswer, match="adds too few rows"):
        answer_of(studies.Regression("tsize ~ pnodes", where=where), cancer())


def test_a_wider_alternative_gets_an_answer():
    answer = answer_of(studies.Regression("tsize ~ pnodes", where="age > 60 or age < 40"), cancer())
    assert answer.to_pandas("fit")["rows"][0] == len(cancer().query("age > 60 or age < 40"))


def test_a_filter_has_few_brackets_within_each_other():
    with pytest.raises(InvalidConfig, match="more than 10 brackets"):
        parse_filter("(" * 5000 + "age > 1" + ")" * 5000)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hospitals")
    for number, part in enumerate(shares(cancer(), 3)):
        part.to_csv(folder / f"{number}.csv", index=False)
    return sorted(folder.iterdir())


@pytest.fixture(scope="module")
def model(files, tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    save_answer(studies.rehearse(studies.Regression(TREATMENT, family="logistic"), files), folder, plots=False)
    return str(folder)


def with_scores(formula=TREATMENT):
    table = cancer().assign(horTh=(cancer().horTh == "yes").astype(int))
    table["member"] = np.repeat(range(3), [len(part) for part in shares(table, 3)])
    return table.assign(p=smf.logit(formula, table).fit(disp=0).predict())


@pytest.mark.parametrize(
    ("weights", "formula"),
    [
        ("ATE", "horTh / p + (1 - horTh) / (1 - p)"),
        ("ATE.stabilized", "horTh * horTh.mean() / p + (1 - horTh) * (1 - horTh.mean()) / (1 - p)"),
        ("ATT", "horTh + (1 - horTh) * p / (1 - p)"),
        ("ATC", "horTh * (1 - p) / p + 1 - horTh"),
        ("ATO", "horTh * (1 - p) + (1 - horTh) * p"),
    ],
)
def test_trimmed_propensity_weights_give_the_pooled_fit(files, model, weights, formula):
    terms = {"propensity": model, "weights": weights, "robust": True, "where": "propensity > 0.2"}
    fit = studies.rehearse(studies.Regression("tsize ~ horTh + age", **terms), files).to_pandas("coefficients")
    table = with_scores().query("p > 0.2")
    pooled = smf.wls("tsize ~ horTh + age", table, weights=table.eval(formula)).fit(cov_type="HC0")
    assert (np.abs(fit["estimate"].to_numpy() - pooled.params) / pooled.bse).max() < 1e-5
    assert fit["error"].tolist() == pytest.approx(pooled.bse.tolist(), rel=1e-6)


@pytest.mark.long
def test_each_table_gets_its_own_intercept_of_the_propensity_model(files, tmp_path):
    own = studies.Regression(TREATMENT, family="logistic", member_intercepts=True)
    save_answer(studies.rehearse(own, files), tmp_path, plots=False)
    study = studies.Describe(columns=["propensity"], propensity=str(tmp_path), quantiles=())
    numbers = studies.rehearse(study, files).to_pandas("numbers")
    scores = with_scores(f"{TREATMENT} + C(member)").p
    assert numbers[["mean", "deviation"]].iloc[0].tolist() == pytest.approx([scores.mean(), scores.std()])
    with pytest.raises(InvalidConfig, match="no intercept for table 1"):
        studies.rehearse(study, shares(cancer(), 3))


def test_overlap_weights_balance_the_models_columns_exactly(files, model):
    answer = studies.rehearse(studies.Balance(by="horTh", weights="ATO", propensity=model), files)
    balance = answer.to_pandas("balance")
    ages = cancer().groupby("horTh").age
    assert balance["column"].unique().tolist() == ["age", "menostat", "tgrade", "pnodes"]
    assert balance["before"][0] == pytest.approx(ages.mean().diff().iloc[1] / ages.var().mean() ** 0.5)
    assert balance["after"].max() < 1e-6


def test_balance_refuses_weights_that_single_out_rows_of_a_group():
    table = cancer().assign(w=np.where(cancer().horTh == "yes", 1, cancer().age))
    table.loc[table.index[table.horTh == "yes"][:2], "w"] = 2
    with pytest.raises(studies.NoAnswer, match="too few rows of a group differ"):
        answer_of(studies.Balance(by="horTh", weights="w", columns=["tsize"]), table)


def test_a_propensity_model_is_logistic_and_is_used(files, tmp_path):
    with pytest.raises(InvalidConfig, match="use one of them"):
        studies.Regression("tsize ~ horTh", propensity="model")
    save_answer(studies.rehearse(studies.Regression("tsize ~ age"), files), tmp_path, plots=False)
    with pytest.raises(InvalidConfig, match="--family logistic"):
        studies.rehearse(studies.Regression("tsize ~ horTh", propensity=str(tmp_path), weights="ATE"), files)


def banks_with(folder, **derive):
    """Return three members, of which those that are named by their letter declare derived columns."""
    settings = {
        f"bank-{letter}": {"datasets": {"loans": {"path": "loans.csv", "reading": {"derive": declarations}}}}
        for letter, declarations in derive.items()
    }
    return Offline(make_consortium(folder, BANKS[:3], settings=settings))


def proposed(banks, study):
    """Return a study as its proposer's check sees it, and what that check found."""
    seen = []
    job = banks["bank-a"].propose(study, confirm=lambda *both: seen.extend(both))
    return replace(seen[0], id=job.id, folder=job.terms().folder), seen[1]


def at(banks, name, job):
    home = banks[name].file.home
    return replace(job, home=home, dataset=home.dataset("loans"), folder=home.path / "jobs" / job.id)


def test_a_member_is_warned_if_it_derives_a_column_otherwise_than_the_proposer(tmp_path):
    banks = banks_with(tmp_path, a={"old": "age > 60"}, b={"old": "(age>60.0)"}, c={"old": "age >= 60"})
    job, _ = proposed(banks, studies.Regression("debt ~ old"))
    assert 'old ("age > 60")' in KIND.summary(job).reads
    assert not KIND.check(at(banks, "bank-b", job)).warnings
    assert not absent_columns(banks["bank-b"].file.home, "loans", KIND.scope(job))
    (warning,) = KIND.check_terms(at(banks, "bank-c", job)).warnings
    assert "old is derived as age >= 60 here, and as age > 60 by bank-a" in warning


def test_a_member_derives_a_proposers_column_only_once_it_has_declared_it(tmp_path):
    banks = banks_with(tmp_path, a={"old": "age > 60"})
    job, _ = proposed(banks, studies.Regression("debt ~ old"))
    other = at(banks, "bank-b", job)
    with pytest.raises(InvalidConfig, match="has no column 'old'") as refusal:
        KIND.check(other)
    advised = tomlkit.parse(str(refusal.value).partition("peer.toml: ")[2]).unwrap()
    declared = replace(other, dataset=replace(other.dataset, data=other.dataset.data | advised))
    assert "old is derived as age > 60" in KIND.check(declared).notes


@pytest.mark.parametrize(
    ("crude", "adjusted", "is_near"),
    [({}, "debt", True), ({"complete": ["debt"]}, "debt", False), ({}, "filled", False)],
)
def test_an_adjusted_model_may_follow_a_crude_one_as_the_warning_advises(tmp_path, crude, adjusted, is_near):
    banks = banks_with(tmp_path, a={"filled": "coalesce(debt, 0.3)"})
    path = banks.folders["bank-a"] / "loans.csv"
    table = pd.read_csv(path)
    table.assign(debt=table.debt.where(table.index > 1)).to_csv(path, index=False)
    proposed(banks, studies.Regression("income ~ age", **crude))
    job, checked = proposed(banks, studies.Regression(f"income ~ age + {adjusted}"))
    assert ["by only 2" in each and "--complete" in each for each in checked.warnings] == ([True] if is_near else [])
    if not is_near:
        KIND.verify_rows(job)  # as at the start of a job that a policy has approved


def test_a_member_takes_a_propensity_model_only_from_its_own_finished_job(tmp_path):
    banks = banks_with(tmp_path)
    treatment = studies.Regression("default ~ age + debt", family="logistic")
    first = banks["bank-a"].propose(treatment)
    banks.carry()
    for name in BANKS[1:3]:
        banks[name].job(first.id).approve()
    banks.carry()
    banks.run(first)
    answer = studies.rehearse(treatment, [folder / "loans.csv" for folder in banks.folders.values()])
    save_answer(answer, first.terms().folder / "answer", plots=False)

    job, _ = proposed(banks, studies.Regression("income ~ region", propensity=first.id[:8], weights="ATE"))
    assert job.charter.study.propensity == first.id
    scope = KIND.scope(job)
    assert scope.columns == ("income", "region", "default", "age", "debt")
    policy = Policy(kinds=["regression"], proposers=BANKS, members=BANKS, per_day=1, expressions=["weights(ATE)"])
    assert "--propensity" in _against_terms(policy, scope)
    assert prepared_rows(job, job.charter.study, job.charter.columns)[0].rows["ATE"].values.min() > 1

    path = job.charter.study.changed(propensity=str(first.terms().folder / "answer"))
    for terms, problem in (({"study": path}, "no finished job"), ({"propensity_columns": ("age",)}, "does not name")):
        with pytest.raises(InvalidConfig, match=problem):
            KIND.check_terms(replace(job, charter=job.charter.model_copy(update=terms)))
    with pytest.raises(InvalidConfig, match="no finished job"):
        KIND.check_terms(replace(job, dataset=replace(job.dataset, name="other")))
