"""The columns that `--propensity` adds to a study's rows: each row's probability of treatment, and weights from it.

The probability, or propensity score, comes from a logistic regression of the treatment that an earlier study has
fitted. Weighting rows by it makes the treated and the untreated comparable (Li, Morgan and Zaslavsky 2018). Each column
of weights is named after the effect that it estimates, as in R's WeightIt. ATE is the average treatment effect among
all rows, ATT that among the treated, ATC among the controls, and ATO where the two groups overlap.
"""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import ANSWER_FILE, Answer, Cell
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown
from p2pfl.studies.models.additive import Additive
from p2pfl.studies.models.fitted import Fitted, load_fitted
from p2pfl.studies.rows import Column, Rows, count

SCORE, STABILIZED = "propensity", "ATE.stabilized"
PROPENSITY_COLUMNS = (SCORE, "ATE", STABILIZED, "ATT", "ATC", "ATO")
_TREATED = "\0treated"
"""A helper column for `with_stabilized_weights`, 1 for a treated row. No user's column can have this name."""


def load_propensity_model(folder: Path, member: str | None = None) -> Fitted:
    """Return the logistic regression that is stored in the folder of an earlier study's answer.

    Args:
        folder: that of the answer.
        member: given only in a rehearsal, which plays all members on one machine. If each member has its own
            intercept, the rehearsal's model file holds only the first member's. This member's then replaces it.

    Raises:
        InvalidConfig: the folder has no such model.
    """
    model = load_fitted(folder)
    if model.about.kind != "regression" or not isinstance(model.body, Additive) or model.body.link != "logit":
        raise InvalidConfig(
            "--propensity needs a regression of the treatment with --family logistic; fit one first",
            settings=("propensity",),
        )
    try:
        answer = Answer.from_json(json.loads((folder / ANSWER_FILE).read_bytes()))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise InvalidConfig(f"{folder}: has no {ANSWER_FILE}; give --propensity the folder of an answer") from error
    intercepts = _intercepts_by_member(answer)
    if member is None or not intercepts:
        return model
    intercept = intercepts.get(member)
    if not isinstance(intercept, float):
        raise InvalidConfig(
            f"the propensity model has no intercept for {member}; fit it on these very tables", settings=("propensity",)
        )
    return replace(model, body=model.body.model_copy(update={"intercept": intercept}))


def _intercepts_by_member(answer: Answer) -> dict[Cell, Cell]:
    """Return the intercepts that a regression's answer lists by member; empty if all members share one."""
    intercepts = {}
    for table in answer.tables:
        if table.name == "intercept":
            for member, estimate, *_ in table.rows:
                intercepts[member] = estimate
    return intercepts


def model_columns(model: Fitted) -> tuple[str, ...]:
    """Return the columns of a table that a propensity model reads, the treatment first."""
    return (model.about.target.column, *model.about.columns)


def propensity_columns(model: Fitted, rows: Rows) -> Rows:
    """Return the `PROPENSITY_COLUMNS` for rows with the `model_columns`. They are NaN where an input is missing.

    The column `STABILIZED` is only a copy of the ATE weights here. `with_stabilized_weights` completes it later.
    """
    treated = model.truth(rows[model.about.target.column])  # 1, 0 or NaN
    predicted_log_odds = model.margins(model.inputs(rows), count(rows))[:, 0]
    log_odds = np.where(np.isnan(treated), np.nan, predicted_log_odds)
    # The weights are written with odds, as in 1 / score = 1 + (1 - score) / score. Computing 1 - score would lose
    # digits for a score near 1.
    with np.errstate(over="ignore", invalid="ignore"):
        score = 1 / (1 + np.exp(-log_odds))
        odds_of_other_group = np.exp(np.where(treated == 1, -log_odds, log_odds))
        one_or_nan = np.where(np.isnan(log_odds), np.nan, 1.0)
        columns = {
            SCORE: score,
            "ATE": 1 + odds_of_other_group,
            STABILIZED: 1 + odds_of_other_group,
            "ATT": np.where(treated == 1, one_or_nan, odds_of_other_group),
            "ATC": np.where(treated == 1, odds_of_other_group, one_or_nan),
            "ATO": odds_of_other_group / (1 + odds_of_other_group),
            _TREATED: treated,
        }
    return {name: Column(name, values) for name, values in columns.items()}


def used_columns(columns: Rows, names: tuple[str, ...]) -> Rows:
    """Return those of the `propensity_columns` that a study with these columns needs."""
    needed = (*names, _TREATED) if STABILIZED in names else names
    return {name: column for name, column in columns.items() if name in needed}


def with_stabilized_weights(member: StudyMember, rows: Rows) -> Sums[Rows]:
    """Stabilize the weights: multiply each by the share of its group, treated or control, among all members' rows.

    All members call this together. Like all that return `Sums`, it is a generator that yields to sum over members.

    Raises:
        NoAnswer: few rows are in one of the groups.
    """
    if _TREATED not in rows:
        return rows
    treated = rows[_TREATED].values
    sizes = yield from counts_shown(member, np.array([np.sum(treated == 0), np.sum(treated == 1)]))
    if (sizes == HIDDEN_COUNT).any() or not sizes.all():
        raise NoAnswer("too few rows are treated, or too few are not, to stabilize the weights; widen --where")
    control_rows, treated_rows = sizes
    shares = np.where(treated == 1, treated_rows, control_rows) / sizes.sum()
    return {**rows, STABILIZED: Column(STABILIZED, rows[STABILIZED].values * shares)}
