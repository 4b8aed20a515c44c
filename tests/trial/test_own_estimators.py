"""An estimator that a copy fits after its loop is named as the site's own."""

import sys

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from p2pfl.script.trial import own_estimators

X, Y = np.eye(4), [0, 1, 0, 1]


@pytest.fixture
def named(monkeypatch):
    mistakes = []
    monkeypatch.setattr(own_estimators, "record", mistakes.append)
    monkeypatch.setattr(own_estimators, "_named", set())
    yield mistakes
    sys.monitoring.free_tool_id(own_estimators._TOOL)


def test_each_class_is_named_once_although_no_variable_holds_it(named):
    Ridge().fit(X, Y)
    own_estimators.name_later_estimators()
    for _ in range(2):
        LogisticRegression().fit(X, Y)
    make_pipeline(StandardScaler(), Ridge()).fit(X, Y)
    assert [each.problem.split()[1] for each in named] == ["LogisticRegression", "Pipeline"]
    assert "this site's own" in named[0].problem


def test_neither_a_prediction_nor_another_method_of_that_name_counts(named):
    class Trainer:
        def fit(self):
            pass

    head = Ridge().fit(X, Y)
    own_estimators.name_later_estimators()
    head.predict(X)
    Trainer().fit()
    assert not named
