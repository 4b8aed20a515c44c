"""What is exported beside a model suffices to prepare a new row."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load, save
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MinMaxScaler, OneHotEncoder, RobustScaler, StandardScaler

from p2pfl.core.inputs import ListedUnion
from p2pfl.models import input_export
from tests.script.inputs.sites import fit_together, patients, pooled, with_gaps

TABLES = [with_gaps(patients(seed, level=np.linspace(1, 9 + seed, 200)), "age") for seed in range(3)]
ROWS = pooled(TABLES)


@pytest.fixture(scope="module")
def exported():
    transformer = make_column_transformer(
        (make_pipeline(SimpleImputer(), StandardScaler()), ["age"]),
        (make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder()), ["ward"]),
        (RobustScaler(), ["income"]),
        (MinMaxScaler(), ["level"]),
        (StandardScaler(), ["weight"]),
    )
    outcome = fit_together(transformer, TABLES)
    inputs = outcome.inputs.model_copy(update={"unions": (ListedUnion(name="classes", values=("cat", "dog")),)})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(input_export, "totals_content", lambda *_: save({**outcome.totals, "rows": np.array([600])}))
        patch.setattr(input_export, "inputs_of", lambda *_: inputs)
        job = SimpleNamespace(shared_statistics=True), None, None
        totals, described = load(input_export.exported_totals(*job)), json.loads(input_export.exported_inputs(*job))
    return SimpleNamespace(totals=totals, described=described, fitted=outcome.fitted[0])


def test_the_totals_are_those_of_the_rows(exported):
    numbers = ROWS[["age", "weight"]]
    assert exported.totals["inputs/sum"] == pytest.approx(numbers.sum().to_numpy(), rel=1e-12)
    assert exported.totals["inputs/squares"] == pytest.approx((numbers**2).sum().to_numpy(), rel=1e-12)
    assert exported.totals["rows"] == [600]
    assert not {"inputs/histogram", "inputs/extremes"} & exported.totals.keys()


def test_the_list_has_what_the_steps_were_fitted_with_and_the_classes(exported):
    (transformer,) = exported.described["transformers"]
    age, ward, income, level, weight = (each for branch in transformer["branches"] for each in branch["features"])
    _, _, robust, min_max, standard = (step for _, step, _ in exported.fitted.transformers_[:5])
    assert (age["mean"], age["count"], age["missing"]) == (pytest.approx(ROWS["age"].mean()), 540, 60)
    assert dict(zip(ward["categories"], ward["category_counts"], strict=False)) == dict(ROWS["ward"].value_counts())
    assert income["percentiles"][50] == robust.center_[0]
    assert income["percentiles"][75] - income["percentiles"][25] == pytest.approx(robust.scale_[0])
    assert (level["minimum"], level["maximum"]) == (min_max.data_min_[0], min_max.data_max_[0])
    assert (weight["mean"], weight["variance"]) == (standard.mean_[0], standard.var_[0])
    assert exported.described["unions"] == {"classes": ["cat", "dog"]}
