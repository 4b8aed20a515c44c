"""A trial compares two models only in one unit."""

from types import SimpleNamespace

import numpy as np
import pytest
from sklearn.preprocessing import StandardScaler

from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.terms import TrainingTerms
from p2pfl.script.comparison import Comparison
from p2pfl.script.frameworks import weights_of
from p2pfl.script.links.alone.report import _other_unit
from p2pfl.script.units import measure_unit, metric_with_unit
from p2pfl.trial.copies import Record
from p2pfl.trial.results import NOT_COMPARABLE
from p2pfl.trial.units import unit_warnings

OWN = np.random.default_rng(0).normal(size=(100, 2))
POOLED = np.vstack([OWN, OWN + 5, OWN - 2])
"""Rows of an input and a target."""


def copy_with(rows, *, scales_target, restores=False):
    inputs, targets = StandardScaler().fit(rows[:, :1]), StandardScaler().fit(rows[:, 1:])
    x, y = inputs.transform(OWN[:, :1]), targets.transform(OWN[:, 1:]) if scales_target else OWN[:, 1:]
    model = {"w": np.full(1, 0.3, "f4")}

    def measure():
        pair = map(targets.inverse_transform, (x * model["w"], y)) if restores else (x * model["w"], y)
        return {"loss": float(np.square(np.subtract(*pair)).mean())}

    unit = measure_unit("loss", measure()["loss"], weights_of(model, []), measure)
    assert model["w"] == np.float32(0.3)
    return Record(unit=unit)


@pytest.mark.parametrize(
    ("script", "is_comparable"),
    [
        ({"scales_target": True}, False),
        ({"scales_target": False}, True),
        ({"scales_target": True, "restores": True}, True),
    ],
)
def test_only_an_error_in_a_scaled_target_is_not_comparable(script, is_comparable):
    warnings = unit_warnings([copy_with(OWN, **script)], [copy_with(POOLED, **script)], by_site=True)
    assert [each.startswith(NOT_COMPARABLE) for each in warnings] == ([] if is_comparable else [True])


def test_a_script_that_fails_on_a_constant_model_gets_its_weights_back():
    model = {"w": np.ones(1, "f4")}
    unit = measure_unit("loss", 1.0, weights_of(model, []), lambda: 1 / 0)
    assert model["w"] == 1
    assert not unit.equals(unit._replace(initial=2.0))


@pytest.mark.parametrize(("more", "metric"), [({}, "loss"), ({"r2": -0.2}, None), ({"accuracy": 0.5}, None)])
def test_the_scores_that_the_warning_advises_have_no_unit(more, metric):
    assert metric_with_unit({"loss": 1.0, **more}, modes_of(["loss", *more])) == metric


@pytest.mark.parametrize(("sums", "initial", "is_told"), [(True, 1.4, True), (True, 1.0, False), (False, 1.4, False)])
def test_a_run_alone_is_not_compared_if_its_own_totals_change_the_initial_error(sums, initial, is_told):
    rows = {"local-only": {0: {"loss": 1.0}, 4: {"loss": 0.2}}, "federated": {0: {"loss": initial}, 4: {"loss": 0.1}}}
    charter = SimpleNamespace(shared_statistics=sums, training=TrainingTerms())
    assert ("two units" in _other_unit(Comparison(rows), charter)) == is_told
