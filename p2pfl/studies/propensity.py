"""The columns that `--propensity` adds: each row's probability of treatment by an earlier study's model, and weights.

The weights are those of Li, Morgan and Zaslavsky (2018), under the names that R's WeightIt has for their estimands.
"""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import ANSWER_FILE, Answer
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown
from p2pfl.studies.fitted import Additive, Fitted, load_fitted
from p2pfl.studies.rows import Column, Rows, count

SCORE, STABILIZED = "propensity", "ATE.stabilized"
PROPENSITY_COLUMNS = (SCORE, "ATE", STABILIZED, "ATT", "ATC", "ATO")
_TREATED = "\0treated"
"""A column that no study can name."""


def load_propensity_model(folder: Path, member: str | None = None) -> Fitted:
    """Return the logistic regression in the folder of an answer, with a member's own intercept if it has such.

    Raises:
        InvalidConfig: the folder has no such model.
    """
    model = load_fitted(folder)
    if model.about.kind != "regression" or not isinstance(model.body, Additive) or model.body.link != "logit":
        raise InvalidConfig("--propensity needs a regression of the treatment with --family logistic; fit one first")
    try:
        answer = Answer.from_json(json.loads((folder / ANSWER_FILE).read_bytes()))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise InvalidConfig(f"{folder}: has no {ANSWER_FILE}; give --propensity the folder of an answer") from error
    own_intercepts = {row[0]: row[1] for table in answer.tables if table.name == "intercept" for row in table.rows}
    if member is None or not own_intercepts:
        return model
    # A rehearsal's model has the intercept of its first table.
    if not isinstance(intercept := own_intercepts.get(member), float):
        raise InvalidConfig(f"the propensity model has no intercept for {member}; fit it on these very tables")
    return replace(model, body=model.body.model_copy(update={"intercept": intercept}))


def model_columns(model: Fitted) -> tuple[str, ...]:
    """Return the columns of a table that a propensity model reads, the treatment first."""
    return (model.about.target.column, *model.about.columns)


def propensity_columns(model: Fitted, rows: Rows) -> Rows:
    """Return the `PROPENSITY_COLUMNS` for rows with the `model_columns`. A row that lacks a value has none.

    The stabilized weights are those for the ATE, until `with_stabilized_weights` has the pooled share of the treated.
    """
    treated = model.truth(rows[model.about.target.column])
    log_odds = np.where(np.isnan(treated), np.nan, model.margins(model.inputs(rows), count(rows))[:, 0])
    # Nothing is subtracted from 1, so a score near 1 keeps the digits of its weight.
    with np.errstate(over="ignore", invalid="ignore"):
        score = 1 / (1 + np.exp(-log_odds))
        odds_of_other_group = np.exp(np.where(treated == 1, -log_odds, log_odds))
        one = np.where(np.isnan(log_odds), np.nan, 1.0)
        columns = {
            SCORE: score,
            "ATE": 1 + odds_of_other_group,
            STABILIZED: 1 + odds_of_other_group,
            "ATT": np.where(treated == 1, one, odds_of_other_group),
            "ATC": np.where(treated == 1, odds_of_other_group, one),
            "ATO": odds_of_other_group / (1 + odds_of_other_group),
            _TREATED: treated,
        }
    return {name: Column(name, values) for name, values in columns.items()}


def used_columns(made: Rows, names: tuple[str, ...]) -> Rows:
    """Return those of the `propensity_columns` that a study with these columns needs."""
    needed = (*names, _TREATED) if STABILIZED in names else names
    return {name: column for name, column in made.items() if name in needed}


def with_stabilized_weights(member: StudyMember, rows: Rows) -> Sums[Rows]:
    """Return the rows with each stabilized weight multiplied by the share of the row's group among all members' rows.

    Raises:
        NoAnswer: few rows are in one of the groups.
    """
    if _TREATED not in rows:
        return rows
    treated = rows[_TREATED].values
    sizes = yield from counts_shown(member, np.array([np.sum(treated == 0), np.sum(treated == 1)]))
    if (sizes == HIDDEN_COUNT).any() or not sizes.all():
        raise NoAnswer("too few rows are treated, or too few are not, to stabilize the weights; widen --where")
    shares = np.where(treated == 1, sizes[1], sizes[0]) / sizes.sum()
    return {**rows, STABILIZED: Column(STABILIZED, rows[STABILIZED].values * shares)}
