"""Drawn tables, sites and transformers, against scikit-learn on the pooled rows."""

import warnings

import numpy as np
import pandas as pd
import pytest
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import (
    FunctionTransformer,
    MaxAbsScaler,
    MinMaxScaler,
    OneHotEncoder,
    OrdinalEncoder,
    RobustScaler,
    StandardScaler,
)

from p2pfl.core.errors import InvalidConfig
from tests.script.inputs.sites import dense, distance, fit_together, pooled

NUMBERS = {
    "normal": lambda random, rows, shift: random.normal(shift, 1, rows),
    "skewed": lambda random, rows, shift: random.lognormal(shift / 2, 1.2, rows),
    "counts": lambda random, rows, shift: random.poisson(3 + abs(shift), rows),
    "flag": lambda random, rows, shift: (random.random(rows) < 0.2 + shift / 20).astype(int),
    "mostly_zero": lambda random, rows, _: random.exponential(50, rows) * (random.random(rows) < 0.15),
    "constant": lambda _, rows, __: np.full(rows, 0.1),
    "seconds": lambda random, rows, shift: 1.7e9 + random.normal(shift, 1, rows) * 3600,
    "tiny": lambda random, rows, shift: random.uniform(shift, shift + 4, rows) * 1e-7,
}
CATEGORIES = {"text": np.array(["a", "B", "c c", "ü"], object), "code": np.array([3, 1, 20])}


def pick(random, *choices):
    return choices[random.integers(len(choices))]


def drawn_tables(random):
    numbers = list(map(str, random.choice(list(NUMBERS), 4, replace=False)))
    has_gaps = {name: pick(random, 0, 0, 0.5, 1) for name in [*numbers, "text"]}
    tables = []
    for _ in range(random.integers(2, 6)):
        rows = int(random.integers(80, 500))
        columns = {name: NUMBERS[name](random, rows, random.normal(0, 0.5)) for name in numbers}
        columns |= {name: random.choice(values, rows) for name, values in CATEGORIES.items()}
        table = pd.DataFrame(columns)
        for name, chance in has_gaps.items():
            if random.random() < chance:
                table[name] = table[name].mask(random.random(rows) < 0.1)
        tables.append(table[random.permutation(table.columns)])
    return tables, numbers


def drawn_numeric_steps(random):
    imputer = pick(random, None, "mean", "median", "constant")
    scaler = pick(
        random,
        None,
        StandardScaler(),
        StandardScaler(with_mean=False),
        RobustScaler(),
        RobustScaler(quantile_range=(10, 90), unit_variance=True),
        MinMaxScaler((-1, 1)),
        MaxAbsScaler(),
    )
    steps = [pick(random, None, None, FunctionTransformer(np.arcsinh))]
    steps += [imputer and SimpleImputer(strategy=imputer, add_indicator=random.random() < 0.2), scaler]
    has_cells = imputer == "median" or not isinstance(scaler, StandardScaler | None)
    return [step for step in steps if step is not None] or ["passthrough"], has_cells


def drawn_transformer(random, numbers):
    (first, of_first), (second, of_second) = drawn_numeric_steps(random), drawn_numeric_steps(random)
    encoder = pick(
        random,
        OneHotEncoder(),
        OneHotEncoder(handle_unknown="ignore", sparse_output=False),
        OneHotEncoder(drop="first"),
        OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1),
    )
    imputer = pick(random, "passthrough", SimpleImputer(strategy="most_frequent"), SimpleImputer(strategy="constant"))
    transformer = make_column_transformer(
        (make_pipeline(*first), numbers[:2]),
        (make_pipeline(imputer, encoder), list(CATEGORIES)),
        remainder=make_pipeline(*second),
    )
    return transformer, of_first or of_second


def rounding(fitted):
    """Return how far two roundings can move a scaler's output: that of its mean or scale, and that of the quotient.

    scikit-learn's own mean may be the neighbor of the correctly rounded one. For `arcsinh(seconds)`, that is over 1e-9.
    """
    scalers = [steps[-1] for _, steps, _ in fitted.transformers_ if isinstance(steps[-1], StandardScaler)]
    return 2 * np.finfo(float).eps * max(((abs(each.mean_) / each.scale_).max() for each in scalers), default=0.0)


def outcome_of(seed):
    """Return how a drawn case ends, and its distance from the pooled fit beyond rounding."""
    random = np.random.default_rng(seed)
    tables, numbers = drawn_tables(random)
    transformer, has_cells = drawn_transformer(random, numbers)
    try:
        outcome = fit_together(transformer, tables)
    except InvalidConfig as error:
        refusal = str(error)
    else:
        refusal = ""
    if refusal:
        assert any(repr(name) in refusal for name in tables[0].columns)
        return "refused", 0.0
    with warnings.catch_warnings(action="ignore"):
        outputs = [dense(fitted.transform(pooled(tables))).tobytes() for fitted in outcome.fitted]
        assert len(set(outputs)) == 1
        if any(word in text for text in outcome.warnings for word in ("may differ", "not list", "no indicator")):
            return "warned", 0.0
        away = distance(outcome.fitted[0], transformer, tables)
    return "cells" if has_cells else "exact", away - rounding(outcome.fitted[0])


@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(12, 300))])
def test_the_fit_is_the_pooled_one_or_says_why_not(seed):
    ending, away = outcome_of(seed)
    assert away <= (0.05 if ending == "cells" else 1e-9)


@pytest.mark.parametrize(("step", "most"), [(StandardScaler(), 1e-9), (RobustScaler(), 0.05), (MinMaxScaler(), 0.05)])
def test_a_table_of_several_blocks(step, most):
    tables = list(np.random.default_rng(0).normal(range(70), 1, (2, 2500, 70)))
    assert distance(fit_together(step, tables).fitted[1], step, tables) <= most


@pytest.mark.long
def test_most_drawn_cases_need_no_word():
    endings = [outcome_of(seed)[0] for seed in range(1000, 1060)]
    assert endings.count("cells") + endings.count("exact") >= 40
