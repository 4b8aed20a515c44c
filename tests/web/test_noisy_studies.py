"""Studies with noise on the page."""

import re

import numpy as np
import pytest

from p2pfl.studies import Describe
from p2pfl.studies.noisy.catalog import NOISY
from p2pfl.web import forms
from p2pfl.web.advice import for_people
from p2pfl.web.language import translate
from p2pfl.web.mere_proposer import verify_request
from p2pfl.web.result_words import cell_text
from tests.studies.noisy.banks import EACH, NAMES, approved, offline_banks, signed
from tests.studies.noisy.people import STUDIES, answer_of, people
from tests.web.browser import Browser
from tests.web.chinese import is_chinese

DEFAULT = {"target": "default", "levels": "default = no, yes"}
FILLED = {
    "crosstab": {"columns": ["region", "default"], "levels": "default = no, yes\nregion = north, south"},
    "describe": {"columns": ["age"]},
    "survival": {"time": "months", "event": "default", "levels": DEFAULT["levels"]},
    "evaluate": DEFAULT | {"score": "debt"},
    "regression": DEFAULT | {"family": "logistic", "inputs": ["debt"]},
    "scorecard": DEFAULT | {"columns": ["debt"]},
}
ENGLISH = r"[a-z]+ [a-z]+ [a-z]+"


@pytest.fixture
def banks(tmp_path):
    return offline_banks(tmp_path)


def test_the_forms_of_the_six_studies_have_the_field():
    assert {kind for kind, form in forms.FORMS.items() if forms.NOISE in form.fields} == FILLED.keys() == NOISY.keys()


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=() if kind == "crosstab" else pytest.mark.long) for kind in NOISY]
)
def test_a_form_shows_both_epsilons_in_chinese(banks, kind):
    page = Browser(banks.folders["bank-a"]).enter()
    shown = page.ask(f"zh/propose/{kind}", FILLED[kind] | {"members": NAMES[1:], "epsilon": "1"})
    assert shown.status == 202, re.findall(r'role="alert">.*', shown.text)
    assert "其他 2 个成员全部联手时为 1.47" in shown.text
    assert "预算还剩 97%" in shown.text
    for line in re.findall(r'(?:<dd>|<dd class="reads">|class="judged">|<li>)(.*)', shown.text):
        assert not re.search(ENGLISH, line), "add this clause to zh.toml"


@pytest.mark.parametrize(("roles", "status"), [(("proposer", "approver"), 400), (("proposer",), 202)])
def test_only_an_approver_learns_that_a_filter_leaves_no_row(banks, roles, status):
    page = Browser(banks.folders["bank-a"]).enter()
    form = FILLED["describe"] | {"members": NAMES[1:], "epsilon": "1"}
    page.ask("en/propose/describe", page.ask("en/propose/describe", form).fields())  # confirms the table's format
    reply = page.enter_as("li", *roles).ask("en/propose/describe", form | {"where": "age > 400"})
    assert (reply.status, "no row of" in reply.text, "0 rows" in reply.text) == (status, status == 400, False)


def test_an_approver_reads_the_verdict_and_then_what_is_spent(banks):
    job = signed(banks)
    page = Browser(banks.folders["bank-b"]).enter()
    assert "differential privacy limits what this job can reveal" in page.ask(f"en/jobs/{job.id}").text
    overview = page.ask("en/").text
    assert "Studies with DP: 1, with ε 1 together, or 1.47 if all other members collude." in overview
    assert "97% of the budget is left" in overview


def test_a_regressions_result_names_its_limits_in_chinese(banks, monkeypatch):
    random = np.random.default_rng(0)
    answer = answer_of(STUDIES["regression"], people(3000, random), random)
    monkeypatch.setattr("p2pfl.studies.job.kind.agreed_answer", lambda _: answer)
    job = banks.run(approved(banks, EACH["regression"]))
    shown = Browser(banks.folders["bank-a"]).enter().ask(f"zh/jobs/{job.id}").text
    assert re.search(r"<h3>系数.只针对以下范围内的行.age in \[", shown)
    assert "within all listed limits" not in shown


@pytest.mark.parametrize("kind", STUDIES)
def test_the_usual_notes_of_an_answer_are_chinese(kind):
    random = np.random.default_rng(0)
    for note in answer_of(STUDIES[kind], people(3000, random), random).notes:
        assert not re.search("[a-z]+ [a-z]+ [a-z]+", for_people("zh", note)), "add this clause to zh.toml"


def test_the_notes_on_a_noisy_aucs_bands_and_ties_are_chinese():
    random = np.random.default_rng(0)
    columns = people(3000, random)
    columns["chance"] = np.where(columns["chance"] > np.median(columns["chance"]), 7.0, 3.0)
    notes = answer_of(STUDIES["evaluate"], columns, random).notes
    on_scores = [note for note in notes if re.search("band|calibrated", note)]
    assert len(on_scores) == 3
    for note in on_scores:
        assert not re.search("[a-z]", for_people("zh", note)), "add this clause to zh.toml"


def test_a_mere_proposer_may_list_values_only_with_noise():
    job = {"kind": "crosstab", "columns": ["name", "age"], "levels": {"name": ["Ada"]}}
    verify_request({"job": job | {"epsilon": 1.0}})
    with pytest.raises(Exception, match="can aim at single rows"):
        verify_request({"job": job})
    with pytest.raises(Exception, match="can aim at single rows"):
        verify_request({"job": job | {"epsilon": "none"}})


def test_a_summary_says_what_it_leaves_out_and_shows_no_digit_beyond_its_error():
    random = np.random.default_rng(0)
    answer = answer_of(Describe(columns=["age", "income"], epsilon=0.3), people(1500, random), random)
    intervals = answer["intervals"]
    lacking = [row[0] for row in intervals.rows if row[2] == "their deviation" and row[3] is None]
    [note] = [note for note in answer.notes if "standard deviation (SD) is left out" in note]
    assert lacking
    assert f"for {', '.join(lacking)};" in note
    assert is_chinese(for_people("zh", note))

    place = next(at for at, row in enumerate(intervals.rows) if row[0] == "income")
    mean, error = intervals.rows[place][3:5]
    shown = intervals.texts()[place][3]
    number = int(shown.replace(",", ""))
    assert (error > 300, number % 100, abs(number - mean) < error) == (True, 0, True)
    assert any(text.startswith(shown) for _, text in answer["table1"].rows)
    for table, column in ((answer["table1"], 0), (intervals, 1), (intervals, 2)):
        for row in table.rows:
            assert not re.search(
                "[a-z]", re.sub("age|income", "", cell_text("zh", {"rows"}, table, column, row[column]))
            )


def test_a_form_asks_for_values_without_the_command_line(banks):
    form = FILLED["crosstab"] | {"members": NAMES[1:], "epsilon": "1", "levels": ""}
    for language in ("en", "zh"):
        shown = Browser(banks.folders["bank-a"]).enter().ask(f"{language}/propose/crosstab", form).text
        assert 'aria-describedby="fault" name="levels"' in shown
        assert re.search('id="fault">(.*)</p>', shown)[1].count(translate(language, forms.LEVELS.label)) == 1
        assert "A,B" not in shown
