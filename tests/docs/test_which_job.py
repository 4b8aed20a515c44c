"""The threat model's table has every job, the verdicts that the program gives, and the figures of its sources."""

import re
from pathlib import Path
from typing import get_args

import pytest

from p2pfl import studies
from p2pfl.core.charter import Charter
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.node.jobs.survey.summary import JUDGMENT
from p2pfl.node.jobs.training.verdict import judge_training
from p2pfl.studies.catalog import STUDIES
from p2pfl.studies.noisy.catalog import NOISY
from p2pfl.studies.verdict import judge_study
from p2pfl.vertical.terms import Action, VerticalTerms
from p2pfl.vertical.verdict import judge_vertical
from tests.docs.pages import anchors_of
from tests.node.verdict_terms import NOISY_SUMS, PLAIN, SAFE
from tests.studies.noisy.banks import EACH

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "threat-model.md").read_text("utf-8")
VERDICTS = {Judgment(verdict, "").headline: verdict for verdict in Verdict}
ROWS = {row[1]: row[0].split(" | ") for row in re.finditer(r"^\| \*\*\[(.+?)\].*", PAGE, re.MULTILINE)}
"""The cells of each row, by the job's name."""
MEMBERS = 5

TRAININGS = {
    "Training with record-level DP": SAFE,
    "Training with member-level DP": NOISY_SUMS,
    "Training without DP": PLAIN,
    "Evaluation of a script's model": {
        **PLAIN,
        "task": {"source": "script", "sha256": "0" * 64},
        "training": {"rounds": 0},
        "shared": {"metrics": {"loss": {}}},
    },
}
SURVEY = "Survey of classes and categories"
STUDY_ROWS = {
    "DP analytics": [EACH[kind] for kind in NOISY],
    "Exact totals": [
        studies.Describe(),
        studies.Crosstab(columns=["a", "b"]),
        studies.Compare(by="a"),
        studies.Correlation(),
        studies.Balance(by="a", weights="w"),
        studies.InformationValue(target="y"),
        studies.Survival(time="days", event="died"),
        studies.MetaAnalysis("y ~ a"),
        studies.Evaluate(score="a", target="y"),
        studies.Regression("y ~ a + b"),
    ],
    "Exact models": [
        studies.Regression("y ~ a + b", family="logistic"),
        studies.Cox("days + died ~ a + b"),
        studies.Scorecard(target="y"),
        studies.Mixed("y ~ a + (1 | ward)"),
        studies.Evaluate(model="model.json", target="y"),
    ],
    "Boosted trees": [studies.Trees(target="y")],
}
VERTICAL_ROWS = {
    "Private set intersection": [{"action": "count"}, {"action": "match"}],
    "Information values": [{"action": "value", "target": "y"}],
    "Vertical scorecard or regression": [{"action": "train", "target": "y"}],
    "Vertical trees": [{"action": "train", "target": "y", "model": "trees", "needs_p2pfl_0_3": True}],
    "A model for the partner": [{"action": "transfer", "target": "y"}],
}


def names_in(job):
    """Return the words that a row's first cell shows as code, without options."""
    return set(re.findall(r"`([a-z]+)`", ROWS[job][0]))


def numbers_in(text):
    return set(re.findall(r"\d+(?:[.,]\d+)*", text))


def section_at(target):
    """Return the text below the heading that a link names, up to the next heading."""
    name, anchor = target.split("#")
    sections = re.split(r"^(?=#+ )", (DOCS / name).read_text("utf-8"), flags=re.MULTILINE)
    return next(section for section in sections if anchor in anchors_of(section))


def test_the_table_has_every_kind_of_study_and_every_vertical_action():
    assert ROWS.keys() == {*TRAININGS, SURVEY, *STUDY_ROWS, *VERTICAL_ROWS}
    assert {study.kind for row in STUDY_ROWS.values() for study in row} == STUDIES.keys()
    assert {terms["action"] for row in VERTICAL_ROWS.values() for terms in row} == set(get_args(Action))


@pytest.mark.parametrize("job", TRAININGS)
def test_the_verdict_of_a_training(job):
    assert judge_training(Charter.model_validate(TRAININGS[job])).verdict == VERDICTS[ROWS[job][1]]


def test_the_verdict_of_a_survey():
    assert JUDGMENT.verdict == VERDICTS[ROWS[SURVEY][1]]


@pytest.mark.parametrize("job", STUDY_ROWS)
def test_the_verdict_of_a_study(job):
    assert names_in(job) == {study.kind for study in STUDY_ROWS[job]}
    for study in STUDY_ROWS[job]:
        assert judge_study(study, MEMBERS).verdict == VERDICTS[ROWS[job][1]], study


@pytest.mark.parametrize("job", VERTICAL_ROWS)
def test_the_verdict_of_a_vertical_job(job):
    assert names_in(job) == {terms["action"] for terms in VERTICAL_ROWS[job]}
    for terms in VERTICAL_ROWS[job]:
        assert judge_vertical(VerticalTerms(holder="bank", most_ids=100, **terms)).verdict == VERDICTS[ROWS[job][1]], (
            terms
        )


@pytest.mark.parametrize("page", ["threat-model.md", "privacy.md"])
def test_a_figure_from_another_page_still_stands_there(page):
    links = re.findall(r"\[([^][]*\d[^][]*)\]\(([^)#]+#[^)]+)\)", (DOCS / page).read_text("utf-8"))
    assert links
    for text, target in links:
        assert numbers_in(text) <= numbers_in(section_at(target)), f"{target} no longer says: {text}"
