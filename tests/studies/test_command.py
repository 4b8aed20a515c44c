"""`p2pfl study --rehearse`, the same from Python, and the forms of an answer."""

import json
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

from p2pfl import studies
from p2pfl.core.verdict import Verdict
from p2pfl.studies import Answer
from p2pfl.studies.catalog import STUDIES
from tests.studies.samples import JUDGES, people
from tests.studies.tables import answer_of, shares

FILES = ("--rehearse", "a.csv", "b.parquet", "c.csv")


def write(table):
    a, b, c = shares(table, 3)
    a.to_csv("a.csv", index=False)
    b.to_parquet("b.parquet")
    c.to_csv("c.csv", index=False, sep=";", decimal=",", encoding="utf-8-sig")


def test_a_rehearsal_reads_any_table_and_prints_all_digits(p2pfl):
    write(people().assign(customer=range(400)))
    printed = json.loads(p2pfl("study", "describe", *FILES, "--quantiles", "0.1,0.5", "--json", "-o", "out").out)
    numbers = next(table for table in printed["tables"] if table["name"] == "numbers")
    assert [row[0] for row in numbers["rows"]] == ["age", "income", "y"]
    assert numbers["rows"][0][4] == pytest.approx(people().age.mean(), rel=1e-14)
    assert pd.read_csv("out/numbers.csv", dtype=str)["mean"].map(float)[0] == numbers["rows"][0][4]
    assert json.loads(Path("out/answer.json").read_text())["tables"] == printed["tables"]
    assert (printed["judgment"]["verdict"], printed["judgment"]["weaker"]) == (Verdict.TOTALS, [])
    assert "is not empty" in p2pfl.fault("study", "describe", *FILES, "-o", "out")


def test_table_1_points_to_levels_and_names_an_unnamed_column_once(p2pfl):
    for name, part in zip("abc", shares(people(), 3), strict=True):
        part.to_csv(f"{name}.csv")  # with row names, as R writes
    describe = "study", "describe", "--rehearse", "a.csv", "b.csv", "c.csv"
    printed = p2pfl(*describe).out
    assert printed.count("column 1: left out") == 1
    assert "verdict   totals only" in printed
    assert "only 0 and 1: y; for counts and shares, list the values of each: --levels y=0,1" in printed
    counted = p2pfl(*describe, "--levels", "y=0,1").out
    assert "y, n (% of known)" in counted
    assert "only 0 and 1" not in counted


def test_a_p_value_too_small_for_a_float_is_not_printed_as_0():
    answer = studies.rehearse(studies.Regression("twice ~ age"), [people().eval("twice = 2 * age + y / 10")])
    assert answer["coefficients"]["p"][1] == 0
    assert "<1e-300" in answer["coefficients"].lines()[-1]


def test_a_category_that_a_formula_has_twice_gets_one_note():
    answer = studies.rehearse(studies.Regression("age ~ factor(y) * income + y"), [people()])
    assert answer.notes.count("y[0] is the reference.") == 1


def test_values_that_members_write_differently_are_one_level(p2pfl):
    table = people()
    table.loc[300:, "job"] = table.job.str.upper()
    write(table)
    pd.read_csv("a.csv").replace({"y": {0: "no", 1: "yes"}}).to_csv("a.csv", index=False)
    printed = json.loads(p2pfl("study", "crosstab", *FILES, "--columns", "job,y", "--json").out)
    assert [row[1:] for row in printed["tables"][0]["rows"]] == pd.crosstab(
        people().job, people().y, margins=True
    ).values.tolist()


def test_a_common_word_for_nothing_is_a_value_and_a_members_code_is_missing(p2pfl):
    write(people().replace({"baker": "None", "clerk": "unk"}))
    printed = json.loads(
        p2pfl("study", "crosstab", *FILES, "--columns", "job,y", "--read", "columns.job.missing=unk", "--json").out
    )
    assert [row[0] for row in printed["tables"][0]["rows"]] == ["None", "nurse", "all"]


def test_a_value_that_no_member_has_often_is_other_unless_it_is_listed(p2pfl):
    write(JUDGES)
    assert "job[(other)] is judge" in p2pfl.fault("study", "regression", *FILES, "age ~ job")
    listed = "--levels", "job=nurse,judge,baker,clerk"
    assert "too few rows have job[judge]" in p2pfl.fault("study", "regression", *FILES, "age ~ job", *listed)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["regression", *FILES, "y ~ incme"], "a.csv: there is no column 'incme'; is it 'income'?"),
        (["regression", *FILES], "one formula in quotes"),
        (["describe", "a.csv"], "add --rehearse"),
        (["describe", *FILES, "--dataset", "loans"], "--dataset is for a proposal"),
        (["describe", *FILES, "--note", "Contract 7"], "--note is for a proposal"),
        (["describe", *FILES, "a.csv"], "named twice"),
        (["describe", *FILES, "--quantiles", "half"], "--quantiles: needs numbers"),
        (["describe", *FILES, "--columns", "factor(y)"], "name the column alone, and list its values with --levels"),
        (["describe", *FILES, "--levels", "jb=a"], "does not read a column 'jb'"),
        (["iv", *FILES, "--target", "y", "--cuts", "30,40"], "--cuts: needs COLUMN="),
        (["evaluate", *FILES, "--model", "a.csv"], "is no model of a study"),
    ],
)
def test_a_mistake_is_one_line_and_writes_nothing(p2pfl, arguments, words):
    write(people(60))
    assert words in p2pfl.fault("study", *arguments)
    assert not Path("runs").exists()


def test_python_takes_data_frames_and_an_answer_survives_json():
    answer = studies.rehearse(studies.Regression("y ~ age + job", family="logistic"), shares(people()))
    assert answer.to_pandas().term.tolist() == ["Intercept", "age", "job[clerk]", "job[nurse]"]
    assert answer.members == ["table 1", "table 2", "table 3", "table 4"]
    assert Answer.from_json(json.loads(json.dumps(answer.to_json(models=True)))) == answer


def test_users_text_stays_text_in_every_form():
    names = {"baker": "=1+1", "clerk": "<script>$x^$"}
    answer = answer_of(studies.InformationValue(target="y", columns=["job"]), people().replace(names))
    files, page = dict(answer.files()), answer._repr_html_()
    assert b"job,'=1+1," in files["bins.csv"]
    assert files["evidence.png"].startswith(b"\x89PNG")
    assert "<script>" not in page
    assert "<td>&lt;script&gt;$x^$</td>" in page
    assert "<svg" in page
    assert "\x1b" not in repr(Answer(notes=["\x1b[2J"]))


def test_hidden_numbers_are_nan_in_pandas():
    frame = answer_of(studies.Crosstab(columns=["job", "y"]), JUDGES).to_pandas()
    assert frame["1"].isna().tolist() == [False, False, True, False]


def test_every_study_is_a_kind_of_job_and_a_name_in_python():
    from p2pfl.node.jobs.kind import Family, family_of, kind_names

    assert {name for name in kind_names() if family_of(name) is Family.STUDY} == set(STUDIES)
    assert all(getattr(studies, each.__name__) is each for each in STUDIES.values())


def test_a_standing_peer_reads_studies_without_large_libraries():
    large = {"torch", "pandas", "scipy", "pyarrow", "matplotlib"}
    code = f"import sys, p2pfl.studies.job.kind; print({large} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "set()\n"
