"""The advice of noisy studies names the cause, and following it works."""

import numpy as np
import pytest

from p2pfl.studies import Regression, rehearse
from p2pfl.studies.noisy.needs import TooNoisy
from p2pfl.web.advice import for_people
from tests.studies.noisy import people as made_up
from tests.studies.noisy.people import STUDIES, answer_of, people, with_levels


@pytest.fixture
def random():
    return np.random.default_rng(0)


def logistic(formula, **terms):
    return with_levels(Regression(formula, family="logistic", epsilon=3, **terms))


def doubt_of(answer):
    return next(note for note in answer.notes if note.startswith("There are no errors"))


@pytest.mark.parametrize("kind", STUDIES)
def test_a_study_that_needs_a_column_of_unlisted_text_advises_levels(kind, random):
    columns = people(3000, random) | {"sex": np.full(3000, np.nan)}
    with pytest.raises(TooNoisy, match="text counts as missing in a column without --levels") as caught:
        answer_of(STUDIES[kind].changed(complete=["sex"]), columns, random)
    assert "missing" not in for_people("zh", str(caught.value))


def test_a_rehearsal_names_the_column_of_unlisted_text(random):
    tables = [{"y": random.integers(2, size=1000), "sex": random.choice(["F", "M"], 1000)} for _ in range(3)]
    study = Regression("y ~ sex", family="logistic", epsilon=5, levels={"y": ["0", "1"]})
    with pytest.raises(TooNoisy, match=r"no table has a number in sex; .* --levels sex="):
        rehearse(study, tables)
    listed = study.changed(levels={"y": ["0", "1"], "sex": ["F", "M"]})
    assert rehearse(listed, tables)["coefficients"]["estimate"]


@pytest.mark.parametrize("ones", [3, 60])
def test_a_rare_flag_is_to_be_listed_and_never_logged(ones, random, monkeypatch):
    columns = people(3000, random) | {"flag": (np.arange(3000) < ones).astype(float)}
    try:
        said = " ".join(answer_of(logistic("y ~ age + flag"), columns, random, noise=0).notes)
    except TooNoisy as refusal:
        said = str(refusal)
    assert "--levels flag=0,1" in said
    assert "log1p" not in said
    assert "only values" not in for_people("zh", said)
    monkeypatch.setitem(made_up.LEVELS, "flag", ["0", "1"])
    assert None not in answer_of(logistic("y ~ age + flag"), columns, random)["coefficients"]["error"]


def test_log1p_is_advised_only_for_a_skewed_column_that_is_not_logged_yet(random):
    columns = people(5000, random)
    columns["income"] = random.lognormal(10, 1.5, 5000)
    notes = answer_of(logistic("y ~ age + income"), columns, random, noise=0).notes
    assert "Take log1p() of income." in " ".join(notes)
    logged = answer_of(logistic("y ~ age + log1p(income)"), columns, random, noise=0)
    assert None not in logged["coefficients"]["error"]

    columns["income"][:75] = np.geomspace(1e15, 1e40, 75)
    answer = answer_of(logistic("y ~ age + log(income)"), columns, random, noise=0)
    assert "--where" in doubt_of(answer)
    assert "log1p" not in " ".join(answer.notes)
    limited = answer_of(logistic("y ~ age + log(income)", where="income < 10000000"), columns, random)
    assert None not in limited["coefficients"]["error"]


@pytest.mark.parametrize(("rows", "events", "has_errors"), [(2000, 62, False), (2000, 80, True), (500, 62, True)])
def test_a_rare_class_that_is_just_enough_for_a_fit_gets_no_errors(rows, events, has_errors, random):
    columns = people(rows, random) | {"y": (np.arange(rows) < events).astype(float)}
    answer = answer_of(logistic("y ~ age"), columns, random, noise=0)
    assert (None not in answer["coefficients"]["error"]) is has_errors
    if not has_errors:
        assert "so rare a class" in doubt_of(answer)
        assert "rows" not in for_people("zh", doubt_of(answer))
