"""Each form's common errors stand at a field of that form, and speak of it by its label."""

import html
import re

import pytest

from p2pfl.web import forms
from p2pfl.web.language import translate
from tests.living import BANKS, make_consortium
from tests.web.browser import Browser
from tests.web.chinese import is_chinese

TARGET = {"target": "default"}
MODEL = TARGET | {"inputs": ["age"], "family": "logistic"}
EVENTS = {"time": "age", "event": "default"}
VALID = {
    "describe": {"columns": ["age"]},
    "balance": {"by": "region", "weights": "age"},
    "crosstab": {"columns": ["region", "default"]},
    "compare": {"by": "region"},
    "correlation": {},
    "regression": MODEL,
    "mixed": {"target": "income", "inputs": ["debt"], "member_clusters": "on"},
    "meta": MODEL,
    "survival": EVENTS,
    "cox": EVENTS | {"inputs": ["debt"]},
    "iv": TARGET,
    "scorecard": TARGET,
    "evaluate": TARGET | {"score": "debt"},
    "trees": TARGET,
    "training": TARGET,
    "vertical": TARGET | {"action": "train", "options.id": ["age", "income", "debt"]},
}
OF_ALL = [("members", []), ("title", "x" * 201), ("note", "x" * 1001)]
OF_STUDIES = [("min_members", "9"), ("min_rows", "0"), ("where", "age >"), ("where", "agee > 3"), ("levels", "x")]
WITHOUT_CELLS = {
    "describe": [("members", ["bank-b"]), ("min_members", "2"), ("min_members", "9"), ("epsilon", "11")],
    "balance": [("weights", "")],
    "crosstab": [("columns", ["age"]), ("columns", ["age", "debt", "region"])],
    "regression": [("inputs", []), ("target", "")],
    "mixed": [("random_intercept", "region")],
    "cox": [("inputs", ["age"])],
    "scorecard": [("min_iv", "-1")],
    "trees": [("trees", "0"), ("depth", "99")],
    "training": [
        ("members", ["bank-b"]), ("min_members", "2"), ("min_members", "9"), ("epsilon", "abc"),
        ("training.rounds", "0"), ("training.rounds", "9" * 12), ("training.rounds", "x"),
    ],
}  # fmt: skip
OTHERS = {
    "describe": [("where", "age > 400"), ("weights", "region"), ("levels", "region = a, a"), ("columns", ["gone"])],
    "compare": [("columns", ["default"])],
    "correlation": [("columns", ["age"]), ("columns", ["age", "region"])],
    "regression": [
        ("target", "region"),
        ("family", "linear"),
        ("inputs", ["default"]),
        ("positive", "maybe"),
        ("propensity", "abc"),
    ],
    "meta": [("target", "region"), ("family", "poisson")],
    "survival": [("times", "abc"), ("event", "region"), ("event", "age"), ("time", "region"), ("competing", "7")],
    "iv": [("target", "region")],
    "evaluate": [("score", "region")],
    "trees": [("held_out", "2")],
    "training": [("target", "gone"), ("columns", ["age", "gone"])],
    "vertical": [("target", ""), ("held_out", "0.9"), ("partner_columns", "x"), ("held_out_from", "x"), ("steps", "0")],
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_consortium(tmp_path_factory.mktemp("banks"), BANKS[:3])["bank-a"]


def error_at(page, language, kind, key, value):
    """Send a form with one slip; check that the error is at that field, and return it."""
    reply = page.ask(f"{language}/propose/{kind}", {"members": BANKS[1:3]} | VALID[kind] | {key: value})
    error = html.unescape(re.search('role="alert">.*?<p>(.*?)</p>', reply.text)[1])
    [label] = [field.label for field in (*forms.FORMS[kind].fields, *forms.COMMON) if field.key == key]
    assert translate(language, label) in error, error
    marked = re.search(r'(?s)id="faulty">(.*?)id="fault"', reply.text)[1]
    assert f'aria-invalid="true" aria-describedby="fault" name="{key}"' in marked, error
    assert not re.search(r"[a-z]_[a-z]|averaging\.|--[a-z]|validation|required|input should", error)
    return error


@pytest.mark.parametrize("kind", forms.FORMS)
def test_common_errors_name_a_label_of_the_form(folder, kind):
    page = Browser(folder).enter()
    of_studies = () if kind in ("training", "vertical") else OF_STUDIES
    for key, value in (*OF_ALL, *of_studies, *WITHOUT_CELLS.get(kind, ()), *OTHERS.get(kind, ())):
        error_at(page, "en", kind, key, value)


def test_these_errors_are_chinese(folder):
    page = Browser(folder).enter()
    for kind, slips in (*WITHOUT_CELLS.items(), *OTHERS.items()):
        for key, value in slips:
            error = error_at(page, "zh", kind, key, value)
            assert is_chinese(error), error


def test_a_mere_proposer_reads_the_errors_that_depend_on_no_cell(folder):
    page = Browser(folder).enter_as("li", "proposer")
    for kind, slips in WITHOUT_CELLS.items():
        for key, value in slips:
            assert "may quote a cell" not in error_at(page, "en", kind, key, value)
    assert "can aim at single rows" in error_at(page, "en", "describe", "where", "age == 44")
    assert "can aim at single rows" in error_at(page, "en", "training", "with_contributions", "on")
    noisy = {"members": BANKS[1:3], "columns": "age", "epsilon": "1"}
    assert "Your dataset: the data set loans has no privacy budget" in page.ask("en/propose/describe", noisy).text
