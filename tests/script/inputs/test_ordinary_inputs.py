"""Ordinary transformers and files, each of which is fitted as on the pooled rows or refused by name."""

import pickle

import numpy as np
import pandas as pd
import pytest
from scipy import sparse
from sklearn.base import clone
from sklearn.compose import ColumnTransformer, make_column_selector, make_column_transformer
from sklearn.decomposition import PCA
from sklearn.impute import SimpleImputer
from sklearn.pipeline import Pipeline, make_pipeline
from sklearn.preprocessing import (
    FunctionTransformer,
    LabelEncoder,
    MaxAbsScaler,
    MinMaxScaler,
    Normalizer,
    OneHotEncoder,
    OrdinalEncoder,
    PolynomialFeatures,
    RobustScaler,
    StandardScaler,
    TargetEncoder,
)

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import parse_inputs
from p2pfl.script.inputs.fitting import Fitting
from tests.script.inputs.sites import dense, distance, fit_together, list_for, patients, pooled, with_gaps

NUMBERS = ["age", "weight", "income"]
A, B, C = (patients(seed) for seed in range(3))
PLAIN = [A, B, C]
REORDERED = [A, B[B.columns[::-1]], C]
GAPS_AT_ONE = [A, with_gaps(B, "weight"), C]
GAPS_AT_FIRST = [with_gaps(A, "weight"), B, C]
LACKING_X = [A, B.assign(ward=B.ward.replace("x", "a")), C]
ENCODED = (OneHotEncoder(), ["ward"])


def of(columns, *steps, **options):
    return make_column_transformer((make_pipeline(*steps), columns), **options)


def constant(value, *others):
    return [A.assign(age=value), *(others or (B.assign(age=value), C.assign(age=value)))]


def only(columns, tables):
    return [table[[each for each in table.columns if each in columns]] for table in tables]


EXACT = {
    "passed remainder": (make_column_transformer(ENCODED, remainder="passthrough"), REORDERED),
    "scaled remainder": (make_column_transformer(ENCODED, remainder=StandardScaler()), REORDERED),
    "dropped column": (
        make_column_transformer(("drop", ["ward"]), remainder=StandardScaler()),
        REORDERED,
    ),
    "indicator": (of(NUMBERS, SimpleImputer(add_indicator=True), StandardScaler()), GAPS_AT_FIRST),
    "gaps at one site": (of(NUMBERS, SimpleImputer(), StandardScaler()), GAPS_AT_ONE),
    "gaps without an imputer": (of(NUMBERS, StandardScaler()), GAPS_AT_ONE),
    "code for gaps": (
        of(NUMBERS, SimpleImputer(missing_values=-999), StandardScaler()),
        [with_gaps(each, "age", -999) for each in PLAIN],
    ),
    "text for gaps": (
        of(["ward"], SimpleImputer(missing_values="?", strategy="most_frequent"), OneHotEncoder()),
        [A, with_gaps(B, "ward", "?"), C],
    ),
    "gaps as a category": (of(["ward"], OneHotEncoder()), [with_gaps(A, "ward"), B, C]),
    "constant fill at a site of integers": (
        of(["age"], SimpleImputer(strategy="constant", fill_value=-1), StandardScaler()),
        [with_gaps(A, "age"), B.astype({"age": int}), C],
    ),
    "encoded truth values with gaps at one site": (
        of(["smokes"], SimpleImputer(strategy="most_frequent"), OneHotEncoder()),
        [with_gaps(A, "smokes"), B, C],
    ),
    "imputed truth values with gaps at a later site": (
        of(["smokes"], SimpleImputer(strategy="constant", fill_value=False)),
        [A, with_gaps(B, "smokes"), C],
    ),
    "most frequent number": (
        of(["rooms"], SimpleImputer(strategy="most_frequent"), StandardScaler()),
        [with_gaps(each.assign(rooms=each.age // 30), "rooms") for each in PLAIN],
    ),
    "constant column": (of(NUMBERS, StandardScaler()), constant(0.1)),
    "constant column's range": (of(["age"], MinMaxScaler()), constant(0.1)),
    "constant column's quartiles": (of(["age"], RobustScaler()), constant(0.1)),
    "constant at the proposer": (of(NUMBERS, StandardScaler()), constant(50.0, B, C)),
    "whole median": (of(["age"], SimpleImputer(strategy="median")), [with_gaps(each, "age") for each in PLAIN]),
    "selector": (
        make_column_transformer(
            (StandardScaler(), make_column_selector(dtype_include="number")),
            (OneHotEncoder(), make_column_selector(dtype_exclude="number")),
        ),
        REORDERED,
    ),
    "positions": (make_column_transformer((StandardScaler(), [0, 2]), (OneHotEncoder(), slice(3, 4))), REORDERED),
    "truth values": (of(["smokes"], StandardScaler()), PLAIN),
    "no columns": (make_column_transformer((StandardScaler(), []), ENCODED), PLAIN),
    "empty at a member": (of(NUMBERS, SimpleImputer(), StandardScaler()), [A, B.assign(age=np.nan), C]),
    "dropped category": (of(["ward"], OneHotEncoder(drop=["x"])), LACKING_X),
    "written order": (of(["ward"], OrdinalEncoder(categories=[["x", "b", "a", "new"]])), LACKING_X),
    "other types": (
        make_column_transformer((make_pipeline(SimpleImputer(), StandardScaler()), NUMBERS), ENCODED),
        [A, with_gaps(B.astype({"age": "Int64", "ward": "category"}), "age"), C.astype({"weight": object})],
    ),
    "stateless steps": (
        of(NUMBERS, FunctionTransformer(np.log), PolynomialFeatures(), StandardScaler(), Normalizer()),
        REORDERED,
    ),
    "weights": (
        ColumnTransformer([("n", StandardScaler(), NUMBERS), ("c", *ENCODED)], transformer_weights={"n": 2}),
        PLAIN,
    ),
    "inside a pipeline": (make_pipeline(of(NUMBERS, StandardScaler()), Normalizer()), REORDERED),
    "one step": (StandardScaler(), only(NUMBERS, REORDERED)),
    "pipeline": (make_pipeline(SimpleImputer(), StandardScaler()), only(NUMBERS, [A, GAPS_AT_ONE[1], REORDERED[1]])),
    "array": (StandardScaler(), [each[NUMBERS].to_numpy() for each in PLAIN]),
    "array of objects": (
        make_column_transformer((StandardScaler(), [0, 1]), ("drop", [2]), (OneHotEncoder(), [3])),
        [each.to_numpy() for each in PLAIN],
    ),
}
WITH_CELLS = {
    "quantile range": (of(NUMBERS, RobustScaler(quantile_range=(10, 90))), PLAIN),
    "median": (of(NUMBERS, SimpleImputer(strategy="median", add_indicator=True), MinMaxScaler()), GAPS_AT_FIRST),
    "one value at each site": (of(["age"], MinMaxScaler()), constant(12.5, B.assign(age=340.2), C.assign(age=20.1))),
    "rare amounts": (MaxAbsScaler(), [np.r_[np.zeros(50_000), np.arange(1, 9) * 1.1e8][:, None]] * 2),
    "largest size": (of(NUMBERS, MaxAbsScaler()), PLAIN),
    "range of a column that is constant at the proposer": (
        of(["age"], MinMaxScaler()),
        constant(0.0, B.assign(age=B.income), C.assign(age=C.income)),
    ),
}


@pytest.mark.parametrize("case", [*EXACT, *WITH_CELLS])
def test_all_members_get_the_fit_of_the_pooled_rows(case):
    transformer, tables = (EXACT | WITH_CELLS)[case]
    p2pfl.allow("input-order")
    outcome = fit_together(transformer, tables)
    assert distance(outcome.fitted[0], transformer, tables) <= (1e-9 if case in EXACT else 0.05)
    warned = [text for text in outcome.warnings if "another order" not in text]
    assert not warned or "constant at the proposer" in case or "each site" in case
    for fitted, table in zip(outcome.fitted, tables, strict=True):
        in_first_order = table if isinstance(table, np.ndarray) else table[tables[0].columns]
        assert dense(fitted.transform(table)).tobytes() == dense(outcome.fitted[0].transform(in_first_order)).tobytes()
        assert b"p2pfl" not in pickle.dumps(fitted)


@pytest.mark.parametrize("transformer", [StandardScaler(), make_pipeline(SimpleImputer(), StandardScaler())])
def test_an_allowed_order_of_columns_gives_the_same_kind_of_object(transformer):
    p2pfl.allow("input-order")
    first, own = A[NUMBERS], B[["ward", *NUMBERS[::-1]]]
    expected = clone(transformer).fit(pooled([first, own]))
    given = clone(transformer)
    fitted = fit_together(lambda table: given if table is own else clone(transformer), [first, own]).fitted[1]
    assert fitted is given
    for each in (fitted, pickle.loads(pickle.dumps(fitted))):  # noqa: S301
        assert repr(each) == repr(expected)
        scaler = each[1] if type(each) is Pipeline else each
        assert scaler.mean_ == pytest.approx(pooled([first, own]).mean())
        assert each.transform(own) == pytest.approx(expected.transform(B[NUMBERS]))
        assert scaler.inverse_transform(each.transform(own)) == pytest.approx(B[NUMBERS].to_numpy())
        with pytest.raises(IndexError):  # Nothing tells an array's order.
            each.transform(own[NUMBERS[::-1]].to_numpy())
    assert fit_together(lambda _: given, [A[["age"]]]).fitted[0].transform(A[["age"]]).shape == (200, 1)


@pytest.mark.parametrize("wrapped", [clone, lambda imputer: of(["age", "weight"], imputer, StandardScaler())])
def test_a_fraction_may_be_imputed_where_a_file_has_integers_without_gaps(wrapped):
    transformer = wrapped(SimpleImputer(strategy="constant", fill_value=0.5)).set_output(transform="pandas")
    tables = [with_gaps(A, "age")[["age", "weight"]], B[["weight", "age"]].astype(int)]
    saved = pickle.dumps(fit_together(transformer, tables).fitted[1])
    assert b"p2pfl" not in saved
    expected = clone(transformer).fit(pooled(tables)).transform(tables[1][["age", "weight"]].astype(float))
    pd.testing.assert_frame_equal(pickle.loads(saved).transform(tables[1]), expected)  # noqa: S301


def test_names_and_frames_come_out_as_from_scikit_learn():
    transformer = make_column_transformer(
        (make_pipeline(SimpleImputer(add_indicator=True), StandardScaler()), NUMBERS),
        (OneHotEncoder(sparse_output=False), ["ward"]),
        remainder="passthrough",
        verbose_feature_names_out=False,
    ).set_output(transform="pandas")
    tables = [GAPS_AT_FIRST[0], *REORDERED[1:]]
    fitted = fit_together(transformer, tables).fitted[1]
    expected = clone(transformer).fit(pooled(tables))
    pd.testing.assert_frame_equal(fitted.transform(tables[1]), expected.transform(tables[1]))
    assert list(fitted.get_feature_names_out()) == list(expected.get_feature_names_out())
    assert fitted.output_indices_ == expected.output_indices_


@pytest.mark.parametrize(("values", "is_sparse"), [(3, False), (12, True)])
def test_the_output_is_sparse_at_all_members_or_at_none(values, is_sparse):
    first = A.assign(ward=np.arange(200) % values)
    outcome = fit_together(make_column_transformer((StandardScaler(), ["age"]), ENCODED), [first, B.assign(ward=0)])
    assert [sparse.issparse(fitted.transform(first)) for fitted in outcome.fitted] == [is_sparse] * 2


def test_a_script_may_find_its_columns_in_a_file_with_further_ones():
    def made(table):
        return of(list(table.select_dtypes("number")), StandardScaler())

    outcome = fit_together(made, [A, REORDERED[1].assign(height=1.8)])
    assert distance(outcome.fitted[1], made(A), [A, B]) < 1e-9


def test_labels_get_the_same_numbers_where_one_is_absent():
    outcome = fit_together(LabelEncoder(), [A.ward, B.ward[B.ward != "a"]])
    assert [list(fitted.transform(["b", "x"])) for fitted in outcome.fitted] == [[1, 2]] * 2
    assert not outcome.totals


def test_a_written_list_gives_classes_that_the_proposer_lacks():
    classes = list("zyxcba")
    assert list(fit_together(LabelEncoder(), [classes] * 2).fitted[1].classes_) == sorted(classes)


def centered(rows):
    return rows - rows.mean()


@pytest.mark.parametrize(
    ("transformer", "named"),
    [
        (PCA(), "PCA cannot"),
        (of(["ward"], TargetEncoder()), "TargetEncoder cannot"),
        (of(["ward"], OneHotEncoder(min_frequency=3)), "min_frequency"),
        (of(NUMBERS, SimpleImputer(strategy=np.max)), "strategy"),
        (of(NUMBERS, type("Mine", (StandardScaler,), {})()), "Mine cannot"),
        (of(["ward"], OrdinalEncoder(), StandardScaler()), "StandardScaler cannot follow OrdinalEncoder"),
        (of(NUMBERS, SimpleImputer(), FunctionTransformer(np.log), MinMaxScaler()), "MinMaxScaler cannot follow"),
        (of(NUMBERS, FunctionTransformer(centered)), "depends on the other rows"),
        (of(NUMBERS, StandardScaler(), FunctionTransformer(centered)), "depends on the other rows"),
        (Pipeline([("a", of(NUMBERS, SimpleImputer())), ("b", StandardScaler())]), "cannot follow a ColumnTransformer"),
        (of(["ward"], OneHotEncoder(drop=["y"])), "OneHotEncoder on the branch of 'ward'"),
        (of("age", StandardScaler()), r"write \['age'\]"),
    ],
)
def test_what_one_sum_cannot_fit_is_refused_by_name(transformer, named):
    with pytest.raises(InvalidConfig, match=named):
        fit_together(transformer, PLAIN)


def test_a_function_that_divides_by_the_maximum_is_refused_wherever_that_row_is():
    transformer = of(["income"], FunctionTransformer(lambda rows: rows / rows.max()))
    for is_ascending in (True, False):
        with pytest.raises(InvalidConfig, match="depends on the other rows"):
            fit_together(transformer, [each.sort_values("income", ascending=is_ascending) for each in PLAIN])


def test_columns_that_are_named_by_numbers_are_not_taken_by_position():
    years = A[["age", "weight"]].set_axis([2019, 2020], axis=1)
    with pytest.raises(InvalidConfig, match="the name of column 2019 is no text"):
        fit_together(StandardScaler(), [years, years[[2020, 2019]]])
    without_header = [each[NUMBERS].set_axis(range(3), axis=1) for each in PLAIN]
    transformer = of([1, 2], FunctionTransformer(np.log), StandardScaler())
    assert distance(fit_together(transformer, without_header).fitted[0], transformer, without_header) < 1e-9


def test_a_column_that_is_empty_at_the_proposer_is_refused_by_name():
    with pytest.raises(InvalidConfig, match="'age' has 0 values in the trial"):
        fit_together(of(NUMBERS, SimpleImputer()), constant(np.nan, B, C))


def test_a_median_is_refused_where_the_proposer_s_constant_column_gives_no_scale():
    with pytest.raises(InvalidConfig, match="'age' was constant in the job's trial"):
        fit_together(of(NUMBERS, RobustScaler()), constant(0.0, B.assign(age=B.income), C))


@pytest.mark.parametrize("step", [RobustScaler(), StandardScaler()])
def test_a_fit_that_the_list_s_center_has_blurred_says_so(step):
    tables = [each.assign(weight=each.weight + 1e6) for each in PLAIN]
    outcome = fit_together(of(["weight"], step), tables, trial=A)
    assert any("may differ from a fit on the pooled rows in column 'weight'" in each for each in outcome.warnings)


@pytest.mark.parametrize("scaler", [StandardScaler(with_mean=False), RobustScaler(with_centering=False)])
@pytest.mark.parametrize(("offset", "is_far"), [(-70, False), (1e6, True)])
def test_an_uncentered_scaler_says_when_a_distance_from_zero_magnifies_the_cells(scaler, offset, is_far):
    tables = [with_gaps(each.assign(weight=each.weight + offset), "weight") for each in PLAIN]
    transformer = of(["weight"], SimpleImputer(strategy="median"), scaler)
    outcome = fit_together(transformer, tables)
    assert (distance(outcome.fitted[0], transformer, tables) > 0.05) == is_far
    assert ["does not center" in each for each in outcome.warnings] == [True] * is_far


def test_no_training_row_is_scaled_beyond_the_range():
    tables = [table[NUMBERS] for table in (A, B, C)]
    outcome = fit_together(MinMaxScaler(), tables)
    fitting = Fitting("inputs", MinMaxScaler(), tables[0])
    fitting.own_values(outcome.inputs.transformers[0])
    as_summed = outcome.totals | {"inputs/extremes": np.nextafter(outcome.totals["inputs/extremes"], 0)}
    scaled = fitting.fitted(as_summed)[0].transform(pooled(tables))
    assert 0 <= scaled.min() < scaled.max() <= 1


def test_a_list_of_release_0_10_keeps_the_middles_of_the_cells():
    rows = A[["weight"]]
    stored = list_for(MinMaxScaler(), rows).content().replace(b'"has_outer_ends": true', b'"is_written": false')
    fitting = Fitting("inputs", MinMaxScaler(), rows)
    middles, _ = fitting.fitted(fitting.own_values(parse_inputs(stored, "the list").transformers[0]))
    (ends,) = fit_together(MinMaxScaler(), [rows]).fitted
    assert ends.data_min_ < middles.data_min_ < middles.data_max_ < ends.data_max_


@pytest.mark.parametrize(
    "function",
    [
        lambda rows: rows.apply(lambda column: column.astype("category").cat.codes),
        lambda rows: pd.factorize(rows.ward, sort=True)[0][:, None],
        pd.get_dummies,
    ],
)
def test_a_function_that_numbers_categories_is_refused(function):
    with pytest.raises(InvalidConfig, match="depends on the other rows"):
        fit_together(FunctionTransformer(function), [A[["ward"]]])


@pytest.mark.parametrize("columns", [["smokes"], ["age"], ["smokes", "age"]])
def test_nullable_columns_with_gaps_are_imputed(columns):
    rows = A.assign(age=A.age // 20)[columns].convert_dtypes()
    rows.iloc[50::9] = pd.NA
    transformer = make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder(handle_unknown="ignore"))
    (fitted,) = fit_together(transformer, [rows]).fitted
    assert np.array_equal(dense(fitted.transform(rows)), dense(clone(transformer).fit_transform(rows)))


def test_too_many_products_are_refused_before_they_are_computed():
    with pytest.raises(InvalidConfig, match="makes 1,373,701 columns"):
        fit_together(PolynomialFeatures(3), [np.zeros((50_000, 200), np.float32)])
