"""What a member reads about its own file, and what the list and the totals show of the rows."""

import re
import warnings

import numpy as np
import pandas as pd
import pytest
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import LabelEncoder, MinMaxScaler, OneHotEncoder, RobustScaler, StandardScaler

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import MAX_BYTES, parse_inputs, verify_public
from p2pfl.script.inputs.fitting import Fitting
from p2pfl.script.stops import ScriptStopped
from p2pfl.script.warning import ScriptWarning
from tests.script.inputs.sites import fit_together, list_for, patients, with_gaps

A, B = patients(0), patients(1)


def usual(handle_unknown="ignore", columns=("age", "weight")):
    numbers = make_pipeline(SimpleImputer(), StandardScaler())
    return make_column_transformer((numbers, list(columns)), (OneHotEncoder(handle_unknown=handle_unknown), ["ward"]))


@pytest.mark.parametrize(
    ("own", "error"),
    [
        (B.rename(columns={"weight": "Weight_kg"}), "'weight' is missing; if it is 'Weight_kg'"),
        (B.assign(weight=[*map(str, B.weight[1:]), "71,5"]), "'weight' must have numbers, but has '71,5'"),
        (with_gaps(B, "age", np.inf), "'age' has a value that is infinite"),
        (with_gaps(B.astype({"ward": object}), "ward", None), "'ward' has None for missing values"),
        (with_gaps(B, "ward", "icu"), "10 % of the rows have 'icu' in column 'ward'"),
        (with_gaps(B, "ward"), "10 % of the rows have nan in column 'ward'"),
        (B.iloc[:, [0, 0, 1, 3]], "two columns are named 'age'"),
        (B.to_numpy(), "these rows have no names"),
        (B.assign(ward=np.nan), r"'ward' must have text.*dtype=\{'ward': str\}"),
        (B[:0], "finds this member's data"),
    ],
)
def test_a_file_that_does_not_fit_is_refused_before_there_are_values_to_send(own, error):
    (listed,) = list_for(usual("error"), A).transformers
    with pytest.raises(InvalidConfig, match=error):
        Fitting("inputs", usual("error"), own).own_values(listed)


@pytest.mark.parametrize(
    ("own", "warning"),
    [
        (B.assign(weight=B.weight * 2.2), "'weight' lies near 17"),
        (B.assign(age=B.age / 12), "'age' lies near"),
        (with_gaps(B, "weight", 450), "10 % of the rows have 450 in column 'weight'"),
        (B.assign(ward=[" A"] * 9 + [*B.ward[9:]]), "if ' A' means 'a'"),
        (B.assign(ward=[*"cdefghijklmnopqrst", *B.ward[18:]]), "9 % of the rows .* too few rows have them"),
    ],
)
def test_a_file_that_may_mean_something_else_gets_one_warning(own, warning):
    (text,) = fit_together(usual(), [A, own]).warnings
    assert re.search(warning, text)


@pytest.mark.parametrize(
    ("own", "error"),
    [
        (B.assign(weight=B.weight / 1000), "but the job lists 80 and 16.*--allow input-far"),
        (B.assign(weight=B.weight * 100), "'weight' lies near 78.*--allow input-far"),
        (with_gaps(B, "age", -999), "10 % of the rows have -999 in column 'age'.*--allow input-far"),
        (B.assign(age=B.age.where(B.age > 60, 9999)), "'age' lies near 9999.*na_values="),
        (with_gaps(B, "ward", "icu"), "10 % of the rows have 'icu'.*--survey.*--allow input-unlisted"),
    ],
)
def test_a_file_that_would_spoil_the_model_stops(own, error):
    (listed,) = list_for(usual(), A).transformers
    with pytest.raises(ScriptStopped, match=error):
        Fitting("inputs", usual(), own).own_values(listed)


@pytest.mark.parametrize(("categories", "is_fixed"), [("auto", True), ([["a", "b", "x"]], False)])
def test_a_written_or_fixed_list_only_warns(categories, is_fixed):
    encoder = OneHotEncoder(categories=categories, handle_unknown="ignore")
    (listed,) = list_for(encoder, A[["ward"]]).transformers
    told = []
    Fitting("inputs", encoder, with_gaps(B, "ward", "icu")[["ward"]]).own_values(listed, told.append, is_fixed=is_fixed)
    assert [("a continued job keeps its list" in mistake.advice) for mistake in told] == [is_fixed]


@pytest.mark.parametrize("scaler", [StandardScaler(), MinMaxScaler()])
@pytest.mark.parametrize(
    ("column", "spoiled"),
    [("weight", B.weight * 100), ("income", B.income * 100), ("age", B.age.mask(B.age > 60, -9999))],
)
def test_totals_in_another_unit_or_with_a_code_warn_the_others_and_stop_a_continued_job(scaler, column, spoiled):
    p2pfl.allow("input-far")
    outcome = fit_together(scaler, [A[[column]], spoiled.to_frame()])
    assert any("so the model would ignore it" in text for text in outcome.warnings)
    corrected = Fitting("inputs", scaler, B[[column]])
    corrected.own_values(outcome.inputs.transformers[0])
    with pytest.raises(ScriptStopped, match=rf"column '{column}'.*new job --like the trial"):
        corrected.fitted(outcome.totals, are_carried=True)


@pytest.mark.parametrize(("scaler", "sigma"), [(StandardScaler(), 2.5), (MinMaxScaler(), 1.5)])
@pytest.mark.parametrize("sign", [1, -1])
def test_a_small_site_that_misses_a_long_tail_finds_the_totals_right(scaler, sigma, sign):
    amounts = pd.DataFrame({"amount": sign * np.random.default_rng(0).lognormal(3, sigma, 5000)})
    outcome = fit_together(scaler, [amounts[:2500], amounts[2500:]])
    for first in range(0, 200, 20):
        small = Fitting("inputs", scaler, amounts[first : first + 20])
        small.own_values(outcome.inputs.transformers[0], lambda _: None)
        _, doubts = small.fitted(outcome.totals, are_carried=True)
        assert "input-spoiled" not in [each.kind for each in doubts]


@pytest.mark.parametrize(
    "step", [StandardScaler(), RobustScaler(), MinMaxScaler(), SimpleImputer(strategy="most_frequent")]
)
def test_a_column_with_a_few_values_adds_nothing(step):
    first = A[["age"]].round(-1)
    few, none = (fit_together(step, [first, first.assign(age=first.age[:rows])]).totals for rows in (4, 0))
    assert all(np.array_equal(few[name], none[name]) for name in none)


def test_another_order_stops_if_the_output_has_no_names():
    tables = [A[["age", "weight"]], B[["weight", "age"]]]
    with pytest.raises(ScriptStopped, match=r"another order.*\['age', 'weight'\]"):
        fit_together(StandardScaler(), tables)
    named = fit_together(StandardScaler().set_output(transform="pandas"), tables).fitted[1]
    assert list(named.transform(tables[1])) == ["age", "weight"]


def test_unlike_patients_and_skewed_or_rare_values_get_no_warning():
    transformer = make_column_transformer((StandardScaler(), ["age", "income", "smokes", "debt"]))
    first = A.assign(age=A.age - 8, debt=A.income * A.smokes)
    other = B.assign(age=B.age + 15, smokes=B.age > 30, debt=B.income * (B.age > 70))
    assert not fit_together(transformer, [first, other]).warnings


def test_a_few_unknown_rows_get_a_line_but_no_warning(capsys):
    assert not fit_together(usual(), [A, B.assign(ward=["icu", *B.ward[1:]])]).warnings
    assert "0.5 % of the rows have 'icu'" in capsys.readouterr().err


def test_gaps_that_get_no_indicator_are_named():
    (text,) = fit_together(SimpleImputer(add_indicator=True), [A[["age"]], with_gaps(B, "age")[["age"]]]).warnings
    assert "'age', which gets no indicator" in text


def test_an_unlisted_label_is_an_error_with_the_listed_form():
    labels = A.age.gt(50).astype(int)
    with pytest.raises(InvalidConfig, match=r"if '[01]' means [01]"):
        fit_together(LabelEncoder(), [labels, labels.astype(str)])


def test_other_steps_than_the_job_s_are_refused():
    listed = list_for(StandardScaler(), A[["age"]]).transformers
    with pytest.raises(InvalidConfig, match=r"has StandardScaler\(with_mean=False\), but the job lists"):
        Fitting("inputs", StandardScaler(with_mean=False), B[["age"]]).find(listed)


def test_a_list_cannot_have_a_column_summed_that_the_script_leaves_out():
    (listed,) = list_for(usual(columns=["age", "income"]), A).transformers
    with pytest.raises(InvalidConfig, match="lists column 'income', which the script leaves out"):
        Fitting("inputs", usual(), B).own_values(listed)


def test_a_list_cannot_have_an_array_s_column_summed_that_the_script_leaves_out():
    rows = A[["age", "income"]].to_numpy()
    (listed,) = list_for(make_column_transformer((StandardScaler(), [1])), rows).transformers
    with pytest.raises(InvalidConfig, match="lists column '1', which the script leaves out"):
        Fitting("inputs", make_column_transformer((StandardScaler(), [0])), rows).own_values(listed)


def by_type(table):
    numbers, others = list(table.select_dtypes("number")), list(table.select_dtypes(exclude="number"))
    encoder = make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder())
    return make_column_transformer((RobustScaler(), numbers), (encoder, others))


def test_a_list_cannot_move_a_named_column_to_other_steps():
    (listed,) = list_for(by_type(A[["age", "weight"]].assign(ward=3)), A.assign(ward=3)).transformers
    with pytest.raises(InvalidConfig, match="lists column 'ward', which the script gives to other steps"):
        Fitting("inputs", by_type(B[["age", "weight", "ward"]]), B.assign(ward=3)).own_values(listed)


def test_a_script_that_selects_by_type_may_have_an_empty_column_of_text():
    first = A[["age", "ward"]]
    own = first.assign(ward=np.nan)
    assert fit_together(by_type, [first, own]).fitted[1].transform(own).shape == (200, 4)


def test_a_list_cannot_have_several_histograms_of_one_column():
    rows = A[["weight"]].to_numpy()
    (listed,) = list_for(RobustScaler(), rows).transformers
    (branch,) = listed.branches
    shifted = branch.features[0].model_copy(update={"center": 70.0})
    doubled = branch.model_copy(update={"columns": ("0", "0"), "features": (*branch.features, shifted)})
    with pytest.raises(InvalidConfig, match="column '0' twice"):
        Fitting("inputs", RobustScaler(), rows).own_values(listed.model_copy(update={"branches": (doubled,)}))


def test_a_script_is_told_if_the_list_replaces_its_written_categories():
    def made(table):
        return OneHotEncoder(categories=[["a", "b", "x"] if len(table) == 200 else list("xba")])

    (text,) = fit_together(made, [A[["ward"]], B[["ward"]][:100]]).warnings
    assert "categories= for 'ward' differ from those that the job lists" in text


def test_no_more_is_summed_than_the_list_says():
    (listed,) = list_for(RobustScaler(), A[["age"]]).transformers
    understated = listed.model_copy(update={"branches": (listed.branches[0].model_copy(update={"summed": ("sum",)}),)})
    with pytest.raises(InvalidConfig, match="does not give the columns that the job lists"):
        Fitting("inputs", RobustScaler(), B[["age"]]).own_values(understated)


@pytest.mark.parametrize(
    ("step", "parts"),
    [
        (SimpleImputer(), "count sum"),
        (SimpleImputer(strategy="constant"), ""),
        (StandardScaler(), "count squares sum"),
        (StandardScaler(with_std=False), "count sum"),
        (RobustScaler(), "fractions histogram"),
        (MinMaxScaler(), "extremes fractions"),
    ],
)
def test_only_what_a_step_needs_is_summed(step, parts):
    assert sorted(fit_together(step, [A[["age"]]]).totals) == [f"inputs/{part}" for part in parts.split()]


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("note", np.arange(200)),
        ("who", np.arange(200) // 3),
        *((name, np.arange(200) // 8) for name in ("PatientID", "name", "first_name", "record_id", "holder_id")),
    ],
)
def test_an_id_is_not_listed(name, values):
    with pytest.raises(InvalidConfig, match=f"'{name}' has .* like an id"):
        list_for(OneHotEncoder(), A.assign(**{name: values.astype(str)})[[name]])


@pytest.mark.parametrize(
    "listed",
    [
        lambda rows: list_for(OneHotEncoder(categories=[rows.who.unique()]), rows[["who"]]),
        lambda rows: list_for(OneHotEncoder(categories=[rows.who.unique()]), rows[["who"]][:150]),
        lambda rows: list_for(LabelEncoder(), list(rows.who.unique())),
    ],
    ids=["categories", "training split", "classes"],
)
def test_a_list_that_the_script_takes_from_its_rows_is_checked_like_them(listed):
    with pytest.raises(InvalidConfig, match=r"'who' has .* like an id"):
        listed(A.assign(who=[f"p{number}" for number in range(200)]))
    with pytest.raises(ScriptStopped, match=r"fewer than 5 rows have 'rare' in .*a public list shows no row"):
        listed(A.assign(who=["rare"] * 4 + [*A.ward[4:]]))


@pytest.mark.parametrize(("name", "is_written"), [("state_name", False), ("itemId", False), ("river_name", True)])
def test_a_name_of_things_is_no_id(name, is_written):
    values = [f"v{number // 8}" for number in range(200)]
    encoder = OneHotEncoder(categories=[sorted(set(values))] if is_written else "auto")
    (feature,) = list_for(encoder, A.assign(**{name: values})[[name]]).features()
    assert len(feature.categories) == 25


@pytest.mark.parametrize("name", ["name", "patient_name", "record_id", "user"])
def test_a_written_list_of_persons_with_many_rows_is_an_id(name):
    rows = A.assign(**{name: [f"v{number // 8}" for number in range(200)]})[[name]]
    with pytest.raises(InvalidConfig, match=r"like an id.*another name"):
        list_for(OneHotEncoder(categories=[rows[name].unique()]), rows)


def test_public_lists_are_neither_ids_nor_rare():
    codes = [f"C{number}" for number in range(1000)]
    rows = A.assign(code=codes[:200], day=range(200))
    with warnings.catch_warnings(action="error"):
        list_for(OneHotEncoder(categories=[codes, range(365), ["a", "b", "x", "icu"]]), rows[["code", "day", "ward"]])
        for classes in (list(range(200)), ["a", "b", "x", "icu"]):
            list_for(LabelEncoder(), classes)


def test_a_rare_category_is_left_out_or_stops_an_encoder_that_needs_it():
    rows = A.assign(ward=["rare"] * 4 + [*A.ward[4:]])
    assert b"rare" not in list_for(usual(), rows).content()
    with pytest.raises(ScriptStopped, match=r"fewer than 5 rows have 'rare'.*--allow rare-category"):
        list_for(usual("error"), rows)
    p2pfl.allow("rare-category")
    with pytest.warns(ScriptWarning, match="fewer than 5 rows have 'rare'"):
        assert b"rare" in list_for(usual("error"), rows).content()


def test_the_list_has_no_row_s_own_number_and_no_unused_column():
    rows = A.assign(age=[123456.0] + [0.0] * 199)
    inputs = list_for(usual(), rows)
    assert [(each.center, each.scale) for each in inputs.features()][:2] == [(0, 0), (80, 16)]
    assert b"income" not in inputs.content()


def test_under_dp_the_list_has_only_what_the_script_has_written():
    written = make_column_transformer((OneHotEncoder(categories=[["a", "b", "x"]]), ["ward"]), remainder="passthrough")
    verify_public(list_for(written, A), "the job")
    verify_public(list_for(LabelEncoder(), ["no", "yes"]), "the job")
    for transformer, rows in ((OneHotEncoder(), A[["ward"]]), (LabelEncoder(), A.ward), (MinMaxScaler(), A[["age"]])):
        with pytest.raises(InvalidConfig, match="this job has DP"):
            verify_public(list_for(transformer, rows), "the job")


@pytest.mark.parametrize(
    ("old", "new"),
    [(b'"b"', b'"a"'), (b'"b"', b"1"), (b"80.0", b"NaN"), (b"16.0", b"-1"), (b'"b"', b'"' + b"b" * 201 + b'"'),
     (b"{", b"{" + b" " * MAX_BYTES), (b"{", b"[" * 10_000)],
    ids=["twice", "mixed", "nan", "negative", "long", "large", "deep"],
)  # fmt: skip
def test_an_invalid_list_is_refused(old, new):
    with pytest.raises(InvalidConfig, match="list of inputs"):
        parse_inputs(list_for(usual(), A).content().replace(old, new, 1), "inputs.json")
