"""Boosted trees against XGBoost."""

import json

import numpy as np
import pandas as pd
import pytest
import xgboost

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.studies.boosting import bins
from p2pfl.studies.fitted import read_fitted
from p2pfl.studies.rows import held_out
from tests.studies.tables import answer_of, members_of, survey

INPUTS = ["gaps", "job", "educ", "yrs_married", "rate_marriage"]
OBJECTIVES = {"any": "binary:logistic", "religious": "multi:softprob", "affairs": "reg:squarederror"}
close = np.testing.assert_allclose


def grown(target, table=None, **terms):
    table = survey().head(2000) if table is None else table
    study = studies.Trees(**{"target": target, "columns": INPUTS, "trees": 12, "depth": 3, "rate": 0.3} | terms)
    answer = answer_of(study, table)
    document = json.loads(json.dumps(answer.models["model.json"]))
    model = read_fitted(document, "model")
    (rows,) = members_of(study, [table]).values()
    return answer, document, model, np.array([*model.inputs(rows).values()]).T, model.truth(rows[target])


def matrix(x, *more, **further):
    kinds = ["c" if name == "job" else "float" for name in INPUTS]
    return xgboost.DMatrix(x, *more, feature_names=INPUTS, feature_types=kinds, enable_categorical=True, **further)


@pytest.mark.parametrize("target", OBJECTIVES)
def test_xgboost_loads_the_file_and_predicts_and_explains_the_same(target):
    _, document, model, x, _ = grown(target)
    booster = xgboost.Booster({"nthread": 1}, model_file=bytearray(json.dumps(document).encode()))
    margins = model.body.margins(x)
    close(booster.predict(matrix(x), output_margin=True).reshape(margins.shape), margins, atol=1e-4)
    shap = booster.predict(matrix(x[:50]), pred_contribs=True).reshape(50, -1, 6)
    close(shap.sum(2), margins[:50], atol=1e-4)
    paths = booster.predict(matrix(x[:50]), pred_contribs=True, approx_contribs=True).reshape(50, -1, 6)
    close(model.body.effects(x[:50]), paths[..., :5].transpose(0, 2, 1), atol=1e-4)


@pytest.mark.parametrize(
    ("target", "more"),
    [("any", {}), ("religious", {}), ("affairs", {}), ("any", {"weights": "age"}), ("any", {"decreasing": ["gaps"]})],
)
def test_xgboost_grows_the_same_trees_on_the_same_bins(target, more):
    table = survey().head(2000).assign(gaps=survey().gaps.round(-1))
    trees = 15 if target == "religious" else 50
    _, _, model, x, y = grown(target, table, trees=trees, rate=0.1, leaf_rows=1, min_rows=1, bins=255, **more)
    forest = model.body
    start = np.log((np.bincount(y.astype(int)) + 0.5) / (len(y) + 1)) if forest.width > 1 else forest.start
    data = matrix(x, y, weight=table.age if "weights" in more else None, base_margin=np.zeros((len(y), 1)) + start)
    settings = {"objective": OBJECTIVES[target], "max_depth": 3, "eta": 0.1, "max_cat_to_onehot": 256, "nthread": 1}
    settings |= {"num_class": 4} if forest.width > 1 else {}
    settings |= {"monotone_constraints": "(-1,0,0,0,0)"} if "decreasing" in more else {}
    wanted = xgboost.train(settings, data, trees).predict(data, output_margin=True)
    close(forest.margins(x), wanted.reshape(len(y), -1), atol=1e-4)


@pytest.mark.parametrize("target", ["any", "affairs"])
def test_the_file_depends_neither_on_who_has_the_rows_nor_on_the_compiled_loop(target, monkeypatch):
    table = survey().head(1000).dropna()
    study = studies.Trees(target=target, columns=INPUTS, trees=4, held_out=0.2)
    alone = json.dumps(answer_of(study, table, 1).models)
    assert json.dumps(answer_of(study, table.sample(frac=1, random_state=1), 7).models) == alone
    monkeypatch.setattr(bins, "compiled", None)
    assert json.dumps(answer_of(study, table).models) == alone


def test_training_stops_at_the_lowest_held_out_loss():
    answer, _, model, x, y = grown("any", survey().head(2000).dropna(), trees=200, depth=6, rate=0.5, patience=4)
    losses, (kept,) = answer["losses"]["held-out log loss"], answer["fit"]["trees"]
    assert len(model.body.trees) == kept == np.argmin(losses) == len(losses) - 5
    is_held = held_out([*x.T], 0.2)
    assert answer["fit"]["held out"] == [is_held.sum()]
    assert 0.17 < is_held.mean() < 0.23
    margins = model.body.margins(x[is_held])[:, 0]
    close(losses[kept], np.mean(np.logaddexp(0, margins) - y[is_held] * margins), rtol=1e-5)


def test_a_monotone_column_never_lowers_the_prediction():
    _, _, model, x, _ = grown("any", increasing=["gaps"], depth=5)
    margins = np.array([model.body.margins(np.c_[np.full(99, age), x[:99, 1:]]) for age in range(15, 46)])
    assert (np.diff(margins, axis=0) >= 0).all()
    assert (margins[-1] > margins[0]).any()


def test_a_leaf_has_min_rows_also_if_leaf_rows_is_lower():
    table = pd.DataFrame({name: np.arange(200.0) for name in INPUTS} | {"y": np.arange(200.0) ** 4})
    answer, _, model, *_ = grown("y", table, leaf_rows=1, min_rows=15, depth=8, trees=2)
    assert min(node.hessian for tree in model.body.trees for node in tree) >= 15
    assert "at least 15 rows" in answer.notes[-1]


@pytest.mark.parametrize("key", ["left_children", "split_indices", "right_children"])
def test_a_damaged_file_is_refused(key):
    _, document, *_ = grown("any", survey().head(300), trees=1)
    document["learner"]["gradient_booster"]["model"]["trees"][0][key][0] = 99 * (key != "left_children")
    with pytest.raises(InvalidConfig, match="damaged"):
        read_fitted(document, "model")


@pytest.mark.skipif(bins.compiled is None, reason="the loop is not compiled")
def test_the_compiled_loop_checks_rows_and_lengths():
    data, slopes = bins.Binned([np.arange(4.0)], [np.float32([2])]), np.ones((4, 2), np.int64)
    for rows, given in [([4], slopes), ([-1], slopes), ([0], slopes[:3])]:
        with pytest.raises(ValueError, match="do not fit"):
            data.histogram(np.array(rows, np.int32), given)
    with pytest.raises(ValueError, match="do not fit"):
        bins.compiled.add(
            np.zeros((255, 3), np.int64), data.by_row, np.zeros(1, np.int64), slopes, np.zeros(1, np.int32)
        )
