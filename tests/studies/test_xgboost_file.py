"""XGBoost reads the files of trees, and users' data frames with them."""

import json

import numpy as np
import pandas as pd
import pytest
import xgboost

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.studies.boosting.xgboost_file import feature_names
from p2pfl.studies.models.fitted import load_fitted, read_fitted
from p2pfl.vertical.job.result import _xgboost_file
from p2pfl.vertical.models import Model
from p2pfl.vertical.tree_models import Trees
from tests.studies.tables import answer_of, members_of

NAMES = ["收入", "dose [mg]", "age<65", "job", "grade", "city"]
LEVELS = {"job": ["nurse", "clerk", "baker"], "grade": ["10", "2", "7"], "city": ["北京", "größe", "york"]}


@pytest.fixture(scope="module")
def grown(tmp_path_factory):
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.normal(size=(900, 3)), columns=NAMES[:3])
    table["y"] = table.sum(axis=1)
    for name, levels in LEVELS.items():
        codes = random.integers(3, size=900)
        table[name] = np.array(levels)[codes]
        table["y"] += 2 * codes
    study = studies.Trees(target="y", columns=NAMES, trees=6, rate=0.3)
    folder = tmp_path_factory.mktemp("trees")
    (folder / "model.json").write_bytes(dict(answer_of(study, table).files(plots=False))["model.json"])
    model = load_fitted(folder)
    (rows,) = members_of(study, [table]).values()
    return table, folder / "model.json", model, model.predict(rows)


def frame_of(table):
    positions = table.city.map(sorted(LEVELS["city"]).index)
    frame = table[NAMES].assign(grade=table.grade.astype(int), city=positions).astype(dict.fromkeys(LEVELS, "category"))
    return frame.set_axis(["收入", "dose (mg)", "age_lt_65", *LEVELS], axis=1)


def test_a_frame_with_other_codes_and_any_names_gets_the_same_predictions(grown):
    table, path, _, predictions = grown
    is_kept = (table.job != "baker") & (table.grade != "2") & (table.city != "größe")
    data = xgboost.DMatrix(frame_of(table[is_kept]), enable_categorical=True, nthread=1)
    np.testing.assert_allclose(xgboost.Booster(model_file=path).predict(data), predictions[is_kept], atol=1e-4)


def test_texts_outside_ascii_are_refused_because_xgboost_would_misread_them(grown):
    table, path, *_ = grown
    frame = frame_of(table).assign(city=table.city.astype("category"))
    with pytest.raises(xgboost.core.XGBoostError, match="data type"):
        xgboost.Booster(model_file=path).predict(xgboost.DMatrix(frame, enable_categorical=True, nthread=1))


def test_names_stay_distinct():
    assert feature_names(["a[1]", "a(1)", "a(1]"]) == ["a(1)_", "a(1)", "a(1)__"]


def test_a_file_without_levels_is_read_and_one_with_wrong_levels_is_not(grown):
    _, path, model, _ = grown
    assert read_fitted(model.to_json(), "model") == model
    document = json.loads(path.read_bytes())
    document["learner"]["gradient_booster"]["model"]["cats"]["enc"][4]["values"].reverse()
    with pytest.raises(InvalidConfig, match="no model"):
        read_fitted(document, "model")


def test_the_label_holders_file_has_levels_ranges_and_classes(grown):
    table, _, fitted, predictions = grown
    trees = Trees(xgboost=fitted.body.to_xgboost())
    model = Model(run="", id=("id",), columns=fitted.about.columns, target="y", classes=(), alone=trees)
    booster = xgboost.Booster(model_file=bytearray(_xgboost_file(model, trees)))
    about = json.loads(booster.attr("p2pfl"))
    assert (about["target"], about["classes"], about["columns"]["job"]["values"]) == ("y", [], sorted(LEVELS["job"]))
    is_kept = (table.job != "baker") & (table.city != "größe")
    data = xgboost.DMatrix(frame_of(table[is_kept]), enable_categorical=True, nthread=1)
    np.testing.assert_allclose(booster.predict(data), predictions[is_kept], atol=1e-4)
