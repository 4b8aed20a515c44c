"""Runs each example of "Sites whose files differ" at two sites, as a trial does before it trains."""

import zlib

import pandas as pd
import pytest
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction.text import HashingVectorizer, TfidfTransformer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from torch import nn

import p2pfl
from tests.docs.handbook import blocks_of
from tests.docs.session import text_of
from tests.script.inputs.processes import Folders, trial_of_sites

IMPORTED = (make_column_transformer, make_pipeline, HashingVectorizer, TfidfTransformer, OneHotEncoder, StandardScaler)


def variables_at(values):
    rows = pd.DataFrame({"age": range(20), "code": values * 10, "item": values * 10, "user": range(20)})
    data = {"frame": rows, "ratings": rows, "notes": values * 10, "note": " ".join(values)}
    data |= {"train_set": Folders(*values), "test_set": Folders(*values)}
    return data | {"p2pfl": p2pfl, "nn": nn, "zlib": zlib} | {each.__name__: each for each in IMPORTED}


@pytest.mark.parametrize(
    ("number", "expression", "expected"),
    [
        (0, "x.shape", (20, 4)),
        (1, "classes, test_set[0]", (["ant", "cat", "dog"], ("cat", 1))),
        (2, "x.shape", (20, 2**14)),
        (3, "embedding.weight[tokens].shape", (2, 32)),
        (4, "items, model.user.num_embeddings", (["ant", "cat", "dog"], 20)),
    ],
)
def test_each_example_fits_all_sites(tmp_path, number, expression, expected):
    diff = list(blocks_of(text_of("train.md#Sites whose files differ")))[number].text

    def script(values):
        variables = variables_at(values)
        exec("\n".join(line[1:] for line in diff.splitlines() if line[0] != "-"), variables)  # noqa: S102
        return eval(expression, variables)  # noqa: S307

    assert trial_of_sites(tmp_path, script, {"a": ["cat", "dog"], "b": ["ant", "cat"]})[1] == expected
