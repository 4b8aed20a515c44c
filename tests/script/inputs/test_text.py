"""Text through `HashingVectorizer` and a pooled `TfidfTransformer`."""

import pickle

import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction.text import CountVectorizer, HashingVectorizer, TfidfTransformer, TfidfVectorizer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from tests.script.inputs.processes import member_after_trial
from tests.script.inputs.sites import dense, fit_together, patients

HASHING = HashingVectorizer(n_features=256, alternate_sign=False)


def notes(seed, rows=200):
    words = np.random.default_rng(seed).integers(20 * seed, 20 * seed + 60, (rows, 6))
    return [" ".join(f"word{number}" for number in each) for each in words]


@pytest.mark.parametrize(
    ("transformer", "given"),
    [
        (make_pipeline(HASHING, TfidfTransformer()), list),
        (make_pipeline(HashingVectorizer(n_features=8, dtype=np.float32), TfidfTransformer(smooth_idf=False)), tuple),
        (make_pipeline(HASHING, TfidfTransformer(sublinear_tf=True)), lambda texts: pd.Series(texts, name="note")),
        (HASHING, np.array),
        (TfidfTransformer(), HASHING.transform),
        (
            make_column_transformer((make_pipeline(HASHING, TfidfTransformer()), "note"), (StandardScaler(), ["size"])),
            lambda texts: pd.DataFrame({"size": [len(text) % 7 for text in texts], "note": texts}),
        ),
    ],
)
def test_all_members_get_the_fit_of_the_pooled_texts_and_no_word_is_listed(transformer, given):
    outcome = fit_together(transformer, [given(notes(seed)) for seed in range(3)])
    everything = given([note for seed in range(3) for note in notes(seed)])
    expected = dense(clone(transformer).fit(everything).transform(everything))
    for fitted in outcome.fitted:
        assert np.allclose(dense(fitted.transform(everything)), expected, atol=1e-6)
        assert b"p2pfl" not in pickle.dumps(fitted)
    assert not outcome.warnings
    assert b"word" not in outcome.inputs.content()


def test_a_few_texts_add_nothing():
    transformer = make_pipeline(HASHING, TfidfTransformer())
    without, with_few = (fit_together(transformer, sites).totals for sites in ([notes(0)], [notes(0), notes(1, 4)]))
    assert all(np.array_equal(without[name], with_few[name]) for name in without)


@pytest.mark.parametrize(
    ("transformer", "rows", "error"),
    [
        (CountVectorizer(), notes(0), r"own words.*make_pipeline\(HashingVectorizer\(.*TfidfTransformer\(\)\)"),
        (TfidfVectorizer(), notes(0), "own words"),
        (HASHING, pd.DataFrame({"note": notes(0)}), "one column of texts"),
        (make_pipeline(HASHING, TfidfTransformer()), [*notes(0), np.nan], "fillna"),
        (make_pipeline(HASHING, StandardScaler()), notes(0), "cannot follow HashingVectorizer"),
        (make_pipeline(HashingVectorizer(n_features=2**30), TfidfTransformer()), notes(0), "lower n_features"),
    ],
)
def test_what_cannot_be_pooled_is_refused_with_the_way(transformer, rows, error):
    with pytest.raises(InvalidConfig, match=error):
        fit_together(transformer, [rows])


def test_a_pooled_transformer_gets_no_warning_at_join(tmp_path):
    def script(rows):
        return p2pfl.fit(make_pipeline(clone(HASHING), TfidfTransformer()), notes(len(rows) // 100))

    with member_after_trial(tmp_path, script) as peer:
        words = script(patients(1, 100))
        peer.__init__(model := nn.Linear(words[1].n_features_in_, 1))
        del peer.terms
        with p2pfl.join(model=model):
            assert words[1].idf_.max() > 1
